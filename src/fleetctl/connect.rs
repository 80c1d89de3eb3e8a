//! Connections of `fleetctl`: to the API or to the store, directly or through a tunnel.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::io::AsyncWriteExt as _;

use crate::settings::{Driver, Settings};
use crate::shell::ssh::{SshClient, SshError};
use crate::shell::{Shells, log_in};
use base::cli::environment;
use base::cli::output::Output;
use base::exit::Hint;
use base::host::{Host as _, Linux};
use base::http::client::{HttpClient, Login};
use base::net::tls::Trust;
use base::net::{Address, Net};
use base::tasks::Tasks;
use fleet::daemon::api::direct;
use fleet_api::client::FleetClient;
use fleet_api::wire::RegistryPaths;
use rpc::keys_http::KeysClient;
use rpc::trust_http::TrustClient;
use rpc::wire::trust::OWNER;
use stacks::cluster::Vault;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("Unable to initialize client")]
    Tunnel(#[source] SshError),
    #[error("Unable to initialize client")]
    Store(#[source] io::Error),
    #[error("cannot use the certificates")]
    Certificates(#[source] io::Error),
    #[error("cannot read `{}`", .0.display())]
    TokenFile(PathBuf, #[source] io::Error),
    #[error("`{}` must contain one token, and nothing else", .0.display())]
    BadToken(PathBuf),
}

impl Hint for ConnectError {
    fn hint(&self) -> Option<String> {
        if let Self::Tunnel(error) = self { error.hint() } else { None }
    }
}

/// Clients of a command.
#[derive(Debug)]
pub(crate) struct Connections {
    pub(crate) client: FleetClient,
    pub(crate) shells: Shells,
    /// `None` unless the endpoints are those of a store with TLS.
    pub(crate) vault: Option<Vault>,
}

pub(crate) async fn open(
    settings: Settings,
    net: Arc<dyn Net>,
    tasks: &Tasks,
    output: &mut Output,
) -> Result<Connections, ConnectError> {
    let (http, ssh) = route(&settings, net, tasks, output).await?;
    let is_secured = settings.is_secured();
    let is_direct = is_secured && settings.tunnel.is_none();
    let members = if is_direct { settings.endpoints.clone() } else { Vec::new() };
    let shells = Shells { ssh: Some(ssh), port: settings.ssh_port, members };

    let vault = vault(&settings, http);
    let client = client(settings, &vault, tasks).await?;
    Ok(Connections { client, shells, vault: is_secured.then_some(vault) })
}

/// Returns clients of HTTP and SSH that go through the tunnel, if there is one.
pub(crate) async fn route(
    settings: &Settings,
    net: Arc<dyn Net>,
    tasks: &Tasks,
    output: &mut Output,
) -> Result<(HttpClient, SshClient), ConnectError> {
    let mut ssh = SshClient {
        settings: settings.ssh.clone(),
        local: net.clone(),
        route: net,
        tasks: tasks.clone(),
    };
    if let Some(server) = &settings.tunnel {
        let tunnel = log_in(&ssh, server, output).await;
        ssh.route = Arc::new(tunnel.map_err(ConnectError::Tunnel)?);
    }
    let net = settings.tls.clone().secure(ssh.route.clone(), Trust::Known);
    let net = net.map_err(ConnectError::Certificates)?;
    let login = settings.token.as_deref().map(token).transpose()?.map(Login::Token);
    Ok((HttpClient::new(net).with_login(login.as_ref()), ssh))
}

/// Returns the client of fleet. It asks the same member first as the `vault`.
pub(crate) async fn client(
    settings: Settings,
    vault: &Vault,
    tasks: &Tasks,
) -> Result<FleetClient, ConnectError> {
    let (author, delegates) = (author(&settings), settings.delegates());
    let is_standard = settings.driver == Driver::Etcd(RegistryPaths::default());
    let caller = (is_standard && settings.is_secured()).then(|| vault.caller());

    let (TrustClient { http, endpoints }, deadline) = (vault.trust.clone(), settings.deadline);
    let client = match settings.driver {
        Driver::Etcd(paths) if !delegates => {
            // One request leaves time for several members.
            let keys = Arc::new(KeysClient::new(http, endpoints).with_deadline(deadline / 4));
            let direct = Box::pin(direct::client(keys, caller, paths, deadline, tasks));
            direct.await.map_err(ConnectError::Store)?
        }
        // The role `deploy` may not follow the registry. Its session asks nothing of this client, which connects lazily.
        Driver::Api | Driver::Etcd(_) => FleetClient::new(http, endpoints[0].clone(), deadline),
    };
    Ok(client.with_author(author))
}

/// Returns the [`login`], after the name in the certificate of a colleague or a CI job.
fn author(settings: &Settings) -> String {
    let holder = settings.tls.holder().filter(|holder| holder.role.is_some());
    let name = holder.map(|holder| holder.subject.name).filter(|name| name != OWNER);
    name.map_or_else(login, |name| format!("{name} ({})", login()))
}

/// Returns `USER@HOSTNAME`.
pub(crate) fn login() -> String {
    let user = ["SUDO_USER", "USER", "LOGNAME"].into_iter().find_map(environment::variable);
    user.map_or_default(|user| format!("{user}@"))
        + &Linux::default().hostname().unwrap_or_default()
}

/// Reads the token in a file.
fn token(path: &Path) -> Result<String, ConnectError> {
    let text = std::fs::read_to_string(path);
    let text = text.map_err(|error| ConnectError::TokenFile(path.to_owned(), error))?;
    let token = text.trim();
    if token.is_empty() || token.contains(char::is_whitespace) {
        return Err(ConnectError::BadToken(path.to_owned()));
    }
    Ok(token.to_owned())
}

/// Connects standard input and output to a socket until its server closes it. The `fleetctl` of CoreOS
/// runs this at the other end of its tunnel.
pub(crate) async fn forward(net: &dyn Net, socket: &Path) -> io::Result<()> {
    let (mut reader, mut writer) =
        tokio::io::split(net.connect(&Address::Unix(socket.to_owned())).await?);
    let mut input = tokio::io::stdin();
    let mut output = tokio::io::stdout();
    let send = async {
        tokio::io::copy(&mut input, &mut writer).await.ok();
        writer.shutdown().await.ok();
        std::future::pending().await
    };
    tokio::select! {
        biased;
        received = tokio::io::copy(&mut reader, &mut output) => received.map(drop),
        never = send => never,
    }
}

/// Returns the clients for the secrets in the store.
pub(crate) fn vault(settings: &Settings, http: HttpClient) -> Vault {
    let trust = TrustClient { http: http.clone(), endpoints: settings.endpoints.clone().into() };
    let keys = KeysClient::new(http, trust.endpoints.clone());
    Vault { keys: Arc::new(keys.with_deadline(settings.deadline)), trust }
}
