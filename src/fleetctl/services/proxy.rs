//! `corebox proxy`: a port of this computer leads to one of an instance, through ssh to its machine.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use crate::services::instances::Located;
use crate::session::{CommandResult, Session};
use crate::shell::ssh::Connection;
use base::exit::chain;
use base::net::{Address, Io, Net as _, TokioNet};
use base::shell::quoted;

/// Timeout for a connection from the machine to the instance, and for the question about its address.
const TIMEOUT: Duration = Duration::from_secs(5);
const CONNECTIONS_MAX: usize = 1_000;
/// Template that prints the addresses of a container that runs: loopback for one in the network of its machine.
const ADDRESSES: &str = concat!(
    r#"{{if .State.Running}}{{if eq .HostConfig.NetworkMode "host"}}127.0.0.1{{end}}"#,
    "{{range .NetworkSettings.Networks}} {{.IPAddress}}{{end}}{{end}}",
);

/// `[LOCAL:]PORT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ports {
    /// 0 for any free one.
    local: u16,
    remote: u16,
}

#[derive(Debug, thiserror::Error)]
#[error("write `PORT` or `LOCAL:PORT`, as in `15432:5432`")]
pub(crate) struct BadPorts;

impl FromStr for Ports {
    type Err = BadPorts;

    fn from_str(text: &str) -> Result<Self, BadPorts> {
        let (local, remote) = text.split_once(':').unwrap_or((text, text));
        let ports = local.parse().ok().zip(remote.parse().ok().filter(|port| *port > 0));
        ports.map(|(local, remote)| Self { local, remote }).ok_or(BadPorts)
    }
}

/// Login at the machine of an instance.
struct Way {
    unit: String,
    container: Option<String>,
    machine: Arc<Connection>,
}

impl Way {
    async fn dial(&self, port: u16) -> io::Result<Box<dyn Io>> {
        let dialing = async {
            let address = SocketAddr::new(self.address().await?, port);
            self.machine.connect(&Address::Tcp(address)).await
        };
        timeout(TIMEOUT, dialing).await?
    }

    /// Asks each time: after a restart, another container may have the last address.
    async fn address(&self) -> io::Result<IpAddr> {
        let Some(container) = &self.container else { return Ok(Ipv4Addr::LOCALHOST.into()) };
        let line = format!("sudo docker inspect -f {} {}", quoted(ADDRESSES), quoted(container));
        let mut printed = Vec::new();
        let streams = (&mut printed, tokio::io::sink());
        self.machine.pipe(&line, tokio::io::empty(), streams).await.map_err(io::Error::other)?;

        let first =
            String::from_utf8_lossy(&printed).split_whitespace().find_map(|word| word.parse().ok());
        first.ok_or_else(|| io::Error::other("its container does not run, or has no network"))
    }
}

impl Session {
    /// Serves until the process ends. After a deploy or a move, new connections go to the new instance.
    pub(crate) async fn proxy(
        &mut self,
        name: &str,
        Ports { local, remote }: Ports,
    ) -> CommandResult {
        let mut way = self.way_to(name).await?;
        if let Err(error) = way.dial(remote).await {
            return Err(self.refuse(format_args!(
                "{} takes no connection at port {remote}: {}",
                way.unit,
                chain(&error)
            )));
        }

        let listening =
            TokioNet::default().bind(&Address::Tcp((Ipv4Addr::LOCALHOST, local).into())).await;
        let mut incoming = listening.map_err(|error| {
            self.refuse(format_args!("Cannot listen on port {local}: {error}\nhint: `LOCAL:{remote}` names another one, and `0:{remote}` takes any"))
        })?;
        self.output.line(format_args!(
            "{} leads to port {remote} of {}; Ctrl-C ends that",
            incoming.local(),
            way.unit
        ));

        let mut open = FuturesUnordered::new();
        loop {
            let accepted = tokio::select! {
                biased;
                Some(()) = open.next() => continue,
                accepted = incoming.accept(), if open.len() < CONNECTIONS_MAX => accepted,
            };
            let (mut near, _) = accepted.map_err(|error| {
                self.refuse(format_args!("Cannot accept a connection: {error}"))
            })?;

            // The open connections go on meanwhile.
            let far = tokio::select! {
                biased;
                far = Box::pin(self.dial_instance(name, &mut way, remote)) => far,
                never = async {
                    while open.next().await.is_some() {}
                    std::future::pending().await
                } => never,
            };
            if let Some(mut far) = far {
                let machine = way.machine.clone();
                open.push(async move {
                    tokio::io::copy_bidirectional(&mut near, &mut far).await.ok();
                    drop(machine);
                });
            }
        }
    }

    /// Looks for the instance anew if the last one fails. Returns `None` after it has named a failure.
    async fn dial_instance(&mut self, name: &str, way: &mut Way, port: u16) -> Option<Box<dyn Io>> {
        if let Ok(far) = way.dial(port).await {
            return Some(far);
        }

        let before = std::mem::replace(way, self.way_to(name).await.ok()?).unit;
        if way.unit != before {
            self.output.line(format_args!("New connections go to {}", way.unit));
        }
        let far = way.dial(port).await;
        far.inspect_err(|error| {
            self.output.complain(format_args!(
                "{} takes no connection: {}",
                way.unit,
                chain(error)
            ));
        })
        .ok()
    }

    async fn way_to(&mut self, name: &str) -> CommandResult<Way> {
        let Located { unit, container, machine } = self.locate(name).await?;
        let connected = self.shells.connect(&machine, &mut self.output).await;
        let machine =
            connected.map_err(|error| self.failed("Unable to SSH to remote host", &error))?;
        Ok(Way { unit, container, machine: Arc::new(machine) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_port_is_the_same_unless_it_is_named() {
        let ports = |text: &str| text.parse().ok().map(|Ports { local, remote }| [local, remote]);
        assert_eq!(["5432", "0:80"].map(ports), [Some([5432; 2]), Some([0, 80])]);
        assert_eq!(["0", "db:5432", "1:2:3", ""].map(ports), [None; 4]);
    }
}
