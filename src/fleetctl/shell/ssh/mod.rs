//! SSH client, on the crate `russh`.
//!
//! ```text
//!   connect ─▶ known_hosts: is this the host? ─▶ agent: signs ─┬─▶ command: runs a program or a shell
//!                                                              └─▶ tunnel: the host's network as a `Net`
//! ```
//! **Not here:** passwords and key files, since the agent has the keys; questions to the user.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use russh::Channel;
use russh::client::{self, Handle, Msg};
use russh::keys::agent::AgentIdentity;
use russh::keys::agent::client::AgentClient;
use russh::keys::{PublicKey, PublicKeyOrCertificate};

use crate::shell::ssh::known_hosts::HostKeys;
use base::exit::Hint;
use base::net::{Address, Io, Net, dial};
use base::tasks::Tasks;

pub(crate) mod command;
pub(crate) mod known_hosts;
mod tunnel;

/// Default port.
pub(crate) const PORT: u16 = 22;
/// Interval between checks of a silent server. Three without an answer end the connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Server to log in to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Server {
    /// Name or address.
    pub host: String,
    pub port: u16,
}

impl fmt::Display for Server {
    /// Formats the server as in a file of known hosts.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            PORT => f.write_str(&self.host),
            port => write!(f, "[{}]:{port}", self.host),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SshSettings {
    /// User on the server.
    pub user: String,
    /// Socket of the agent.
    pub agent: Option<PathBuf>,
    /// `true` if the server may use the agent.
    pub forwards_agent: bool,
    /// File with the keys of servers; `None` to accept any key.
    pub known_hosts: Option<PathBuf>,
    /// Timeout for the connection and the login.
    pub deadline: Duration,
}

/// Failed login or command.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SshError {
    #[error("SSH_AUTH_SOCK environment variable is not set")]
    NoAgent,
    #[error("cannot use the SSH agent")]
    Agent(#[source] io::Error),
    #[error("cannot connect to {0}")]
    Connect(Server, #[source] io::Error),
    /// The file of known hosts cannot be read or written.
    #[error("cannot use `{}`", .0.display())]
    KnownHosts(PathBuf, #[source] io::Error),
    #[error("cannot write the command's output")]
    Output(#[source] io::Error),
    #[error("the key of {0} is not known")]
    UnknownHost(Server, Box<PublicKey>),
    /// The file has another key of this server, or has revoked this one.
    #[error("HOST KEY MISMATCH: line {line} of `{}` contradicts the key of {server}, {fingerprint}", file.display())]
    WrongHostKey {
        server: Server,
        /// Fingerprint of the key that it showed.
        fingerprint: String,
        /// File of known hosts.
        file: PathBuf,
        /// Line in it, from 1.
        line: usize,
    },
    #[error("{0} accepts no key of the agent for the user `{1}`")]
    Denied(Server, String),
    /// The command was refused, was killed, or lost its connection.
    #[error("the command ended without an exit status")]
    NoStatus,
    #[error("the SSH connection failed")]
    Protocol(#[from] russh::Error),
}

impl Hint for SshError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::NoAgent | Self::Agent(_) => {
                "start `ssh-agent` and run `ssh-add`, or log in here with `ssh -A`"
            }
            Self::Denied(..) => {
                "`ssh-add -l` lists the keys; `fleetctl --ssh-username` names another user"
            }
            Self::WrongHostKey { .. } => {
                "somebody may intercept the connection; remove the line only if the machine has a new key"
            }
            Self::Connect(..)
            | Self::KnownHosts(..)
            | Self::Output(_)
            | Self::UnknownHost(..)
            | Self::NoStatus
            | Self::Protocol(_) => return None,
        };
        Some(hint.to_owned())
    }
}

/// Logs in to servers.
#[derive(Debug, Clone)]
pub(crate) struct SshClient {
    pub settings: SshSettings,
    /// Network of this machine, with the agent.
    pub local: Arc<dyn Net>,
    /// Network with the servers: that of this machine, or a tunnel.
    pub route: Arc<dyn Net>,
    /// Owner of forwarded connections to the agent.
    pub tasks: Tasks,
}

/// Connection after a login. It ends when it and its channels are dropped.
pub(crate) struct Connection {
    handle: Handle<Callbacks>,
    client: SshClient,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").finish_non_exhaustive()
    }
}

impl SshClient {
    /// Connects, checks the server's key and logs in.
    pub(crate) async fn connect(&self, server: &Server) -> Result<Connection, SshError> {
        let login = async {
            let agent = self.agent().await?;
            let mut handle = self.handshake(server).await?;
            if !self.log_in(&mut handle, agent).await? {
                return Err(SshError::Denied(server.clone(), self.settings.user.clone()));
            }
            Ok(Connection { handle, client: self.clone() })
        };
        let ended = tokio::time::timeout(self.settings.deadline, Box::pin(login)).await;
        ended.map_err(|late| SshError::Connect(server.clone(), late.into()))?
    }

    async fn agent(&self) -> Result<Box<dyn Io>, SshError> {
        let path = self.settings.agent.clone().ok_or(SshError::NoAgent)?;
        self.local.connect(&Address::Unix(path)).await.map_err(SshError::Agent)
    }

    async fn handshake(&self, server: &Server) -> Result<Handle<Callbacks>, SshError> {
        let file = self.settings.known_hosts.as_deref();
        let known = file.map(|file| HostKeys::read(file, server)).transpose()?;
        // A server has several keys, and must show one of a type that the file has.
        let mut config = client::Config::default();
        config.preferred.key.to_mut().sort_by_key(|algorithm| {
            !known.as_ref().is_some_and(|known| known.has_type(algorithm))
        });
        config.keepalive_interval = Some(KEEPALIVE_INTERVAL);

        let io = dial(&*self.route, &server.host, server.port, None).await;
        let io = io.map_err(|source| SshError::Connect(server.clone(), source))?;
        client::connect_stream(Arc::new(config), io, Callbacks { known, client: self.clone() })
            .await
    }

    /// Offers each key of the agent. Returns `true` if the server accepts one.
    async fn log_in(
        &self,
        handle: &mut Handle<Callbacks>,
        agent: Box<dyn Io>,
    ) -> Result<bool, SshError> {
        let mut agent = AgentClient::connect(agent);
        let user = &self.settings.user;
        let identities = agent.request_identities().await;
        for identity in identities.map_err(|error| SshError::Agent(io::Error::other(error)))? {
            let is_rsa = identity.public_key().algorithm().is_rsa();
            let hash =
                if is_rsa { handle.best_supported_rsa_hash().await?.flatten() } else { None };
            let answer = match identity {
                AgentIdentity::PublicKey { key, .. } => {
                    handle.authenticate_publickey_with(user, key, hash, &mut agent).await
                }
                AgentIdentity::Certificate { certificate, .. } => {
                    handle.authenticate_certificate_with(user, certificate, hash, &mut agent).await
                }
            };
            if answer.map_err(|error| SshError::Agent(io::Error::other(error)))?.success() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Answers to the questions of `russh`.
struct Callbacks {
    known: Option<HostKeys>,
    client: SshClient,
}

impl client::Handler for Callbacks {
    type Error = SshError;

    async fn check_server_key(&mut self, shown: &PublicKeyOrCertificate) -> Result<bool, SshError> {
        // The client asks for no certificates.
        let PublicKeyOrCertificate::PublicKey { key, .. } = shown else { return Ok(false) };
        self.known.as_ref().map_or(Ok(()), |known| known.check(key)).map(|()| true)
    }

    async fn server_channel_open_agent_forward(
        &mut self,
        channel: Channel<Msg>,
        reply: client::ChannelOpenHandle,
        _: &mut client::Session,
    ) -> Result<(), SshError> {
        // A server can ask without an offer. Dropping the reply refuses.
        if self.client.settings.forwards_agent
            && let Ok(mut agent) = self.client.agent().await
        {
            reply.accept().await;
            self.client.tasks.spawn_until_stopped("agent", async move {
                tokio::io::copy_bidirectional(&mut channel.into_stream(), &mut agent).await.ok();
            });
        }
        Ok(())
    }
}
