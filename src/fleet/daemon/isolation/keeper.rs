//! The process that holds the table, and answers the requests of fleetd.

use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use ipnet::Ipv4Net;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use crate::daemon::isolation::kernel::{Table, run};
use crate::daemon::isolation::policy::Policy;
use crate::daemon::isolation::request::read_line;
use base::exit::chain;
use base::host::Host;
use base::net::Incoming;
use fleet_api::wire::isolation::BRIDGE;

/// Timeout for the line of a client that has connected.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Chain of iptables that Docker leaves to others, and enters before it separates its bridges.
const DOCKER_USER: &str = "DOCKER-USER";

#[derive(Debug, thiserror::Error)]
pub enum KeeperError {
    #[error("cannot read the policy")]
    Policy(#[source] io::Error),
    #[error("the address is no longer claimed")]
    Unclaimed,
    #[error("cannot load the table, which needs Linux 6.12")]
    Load(#[source] io::Error),
    #[error("cannot change the table")]
    Update(#[source] io::Error),
    #[error("cannot remove the connections of the last container")]
    Connections(#[source] io::Error),
    #[error("cannot let the packets pass Docker's rules")]
    Docker(#[source] io::Error),
}

#[derive(Debug)]
pub struct Keeper<'a> {
    host: &'a dyn Host,
    /// Directory of the machine that is in memory.
    run: &'a Path,
    table: Option<Table>,
}

impl<'a> Keeper<'a> {
    pub const fn new(host: &'a dyn Host, run: &'a Path) -> Self {
        Self { host, run, table: None }
    }

    /// Answers requests until the socket fails.
    pub async fn serve(mut self, mut incoming: Box<dyn Incoming>) -> io::Error {
        if let Err(error) = self.prepare(None).await {
            tracing::error!(why = %chain(&error), "the rules of isolated containers are not loaded");
        }

        loop {
            let mut io = match incoming.accept().await {
                Ok((io, _)) => io,
                Err(error) => return error,
            };
            let Ok(Ok(line)) = timeout(REQUEST_TIMEOUT, read_line(&mut io)).await else { continue };

            let failure = self.prepare(line.parse().ok()).await.err();
            let why = failure.map_or_default(|error| chain(&error).replace('\n', " "));
            io.write_all(format!("{why}\n").as_bytes()).await.ok();
        }
    }

    /// Loads the policy of the file.
    pub async fn prepare(&mut self, starting: Option<Ipv4Addr>) -> Result<(), KeeperError> {
        let policy = Policy::read(self.run).map_err(KeeperError::Policy)?;
        if starting.is_some_and(|address| policy.claims.values().all(|it| it.address != address)) {
            return Err(KeeperError::Unclaimed);
        }
        let Some(ranges) = policy.ranges else { return Ok(()) };

        // After a failure the content is unknown. Only a table without an owner takes other rules.
        let has_rules = |table: &Table| {
            table.policy.ranges == policy.ranges && table.policy.open == policy.open
        };
        let table = match self.table.take().filter(has_rules) {
            Some(mut table) => table.update(policy).map(|()| table).map_err(KeeperError::Update)?,
            None => Table::load(self.host, &ranges, policy).await.map_err(KeeperError::Load)?,
        };
        let table = self.table.insert(table);

        let Some(address) = starting else { return Ok(()) };
        table.forget_connections(address).map_err(KeeperError::Connections)?;
        open_docker(self.host, ranges.isolated).await.map_err(KeeperError::Docker)
    }
}

/// Exempts isolated containers and published ports from the separation of Docker's bridges, which still closes its other
/// networks to them. The owner's rules in the chain come first.
async fn open_docker(host: &dyn Host, range: Ipv4Net) -> io::Result<()> {
    let iptables = async |words: &str| {
        run(host, "iptables", &words.split(' ').collect::<Vec<_>>(), String::new()).await
    };
    let listed = match iptables(&format!("-w -S {DOCKER_USER}")).await {
        // A Docker without the chain separates nothing.
        Err(_) if !iptables("-w -S FORWARD").await?.contains(DOCKER_USER) => return Ok(()),
        listed => listed?,
    };
    // The first line names the chain, so the others have the numbers of their rules.
    let end = listed.lines().position(|line| line == format!("-A {DOCKER_USER} -j RETURN"));
    let end = end.unwrap_or_else(|| listed.lines().count());

    for rule in [
        format!("-d {range} -i {BRIDGE}+ -j ACCEPT"),
        format!("-s {range} -o {BRIDGE}+ -j ACCEPT"),
        format!("-i {BRIDGE}+ -m conntrack --ctstate DNAT -j ACCEPT"),
        format!("-o {BRIDGE}+ -m conntrack --ctstate DNAT -j ACCEPT"),
    ] {
        if !listed.contains(&format!("-A {DOCKER_USER} {rule}")) {
            iptables(&format!("-w -I {DOCKER_USER} {end} {rule}")).await?;
        }
    }
    Ok(())
}
