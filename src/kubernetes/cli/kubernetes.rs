//! `corebox kubernetes`: the agent of a node, and its part in a reboot.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command};
use tokio::sync::watch;

use crate::GATEWAY_PORT;
use crate::SETTINGS;
use crate::agent::Agent;
use crate::api::Api;
use crate::apiservers::{self, View};
use crate::files::ADMIN;
use crate::gateway;
use crate::reboot::Reboot;
use base::cli::local_store::TLS_FOLDER;
use base::cli::output::Output;
use base::cli::runtime::on_this_thread;
use base::cli::{BINARY, daemon};
use base::exit::{Exit, chain};
use base::host::{Host as _, Linux};
use base::http::client::HttpClient;
use base::limits::STOP_GRACE;
use base::net::tls::{Authorities, ClientTls, ClientTlsOptions, KeyPair, SecureNet};
use base::net::{Address, Net, TokioNet};
use base::systemd::DbusSystemd;
use base::tasks::Tasks;
use base::url::{Origin, Url};
use provision::cloudinit::Root;
use provision::extensions::Store;

pub const NAME: &str = "kubernetes";

pub fn command() -> Command {
    let timeout = Arg::new("timeout")
        .long("timeout")
        .value_name("SECONDS")
        .default_value("600")
        .value_parser(clap::value_parser!(u64).range(..=86_400))
        .help("Give up after this time");
    Command::new(NAME)
        .about("Run Kubernetes on this machine, as its cloud-config says")
        .subcommand(
            Command::new("run").about("Run the agent; corebox-kubernetes.service does this"),
        )
        .subcommand(
            Command::new("drain")
                .about("Cordon this node and evict its pods, for a reboot")
                .arg(&timeout),
        )
        .subcommand(
            Command::new("resume")
                .about("Undo `drain`; after a boot, once the node is ready")
                .arg(timeout),
        )
        .subcommand_required(true)
}

pub fn run(matches: &ArgMatches, output: &mut Output) -> Exit {
    let mut fail = |text: &str| {
        output.complain(format_args!("{BINARY}: {text}"));
        Exit::Failure
    };
    if !Path::new(SETTINGS).exists() {
        return fail("the cloud-config of this machine has no section `kubernetes`");
    }
    if !rustix::process::geteuid().is_root() {
        return fail("only root may do this; use `sudo`");
    }
    daemon::start_logging("info");
    let Some((verb @ ("drain" | "resume"), matches)) = matches.subcommand() else { return agent() };
    let timeout = Duration::from_secs(matches.get_one("timeout").copied().unwrap_or_default());
    let reboot = Reboot::new(Root::new("/"), Linux::default().boot_id(), timeout);
    let ended = if verb == "drain" {
        on_this_thread(reboot.drain())
    } else {
        on_this_thread(reboot.resume())
    };
    ended.map_or_else(|error| fail(&chain(&error)), |()| Exit::Ok)
}

fn agent() -> Exit {
    daemon::run(|stop| async move {
        let tasks = Tasks::default();
        let net: Arc<dyn Net> = Arc::new(TokioNet::default());
        let root = Root::new("/");
        let address =
            Address::Tcp(format!("127.0.0.1:{GATEWAY_PORT}").parse().expect("it is an address"));
        let incoming = match net.bind(&address).await {
            Ok(incoming) => incoming,
            Err(error) => {
                tracing::error!(%error, "cannot listen on {address}");
                return Exit::Failure;
            }
        };
        let (sender, view) = watch::channel(View::default());
        gateway::serve(incoming, net.clone(), view.clone(), root.clone(), &tasks);
        let (store, local) = local_store(net);
        let agent = Agent {
            host: Arc::new(Linux::default()),
            systemd: Arc::new(DbusSystemd::system(&tasks)),
            store: store.clone(),
            api: Api::new(&root, ADMIN),
            extensions: Store(root.clone()),
            root,
            view,
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = apiservers::follow(store, (local, crate::has_token(&agent.root)), agent.api.clone(), sender) => {}
            () = Box::pin(agent.run()) => {}
        }
        if let Err(error) = tasks.drain(STOP_GRACE).await {
            tracing::warn!("{error}");
        }
        Exit::Ok
    })
}

/// Returns a client and the address of the member or proxy on this machine.
fn local_store(net: Arc<dyn Net>) -> (HttpClient, Url) {
    let file = |name| Path::new(TLS_FOLDER).join(name);
    let tls = ClientTls::new(ClientTlsOptions {
        authorities: Authorities::File(file("ca.pem")),
        identity: Some(KeyPair { certificate: file("client.pem"), key: file("client-key.pem") }),
        ..ClientTlsOptions::default()
    });
    let url = Url { origin: Origin::tcp("127.0.0.1", 2379).with_tls(), target: "/".to_owned() };
    (HttpClient::new(Arc::new(SecureNet::new(net, tls))), url)
}
