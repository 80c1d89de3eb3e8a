//! Keeps the [`Ledger`] of this machine in step with its units, the store and flanneld, and passes its policy on.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use crate::daemon::isolation::ledger::Ledger;
use crate::daemon::isolation::policy::{Claim, Policy, Ranges, leased_addresses};
use crate::daemon::isolation::request;
use crate::daemon::job::Unit;
use crate::daemon::services::directory::Directory;
use base::backoff::Backoff;
use base::durable_file::WriteError;
use base::exit::chain;
use base::interfaces::Interfaces;
use base::net::Net;
use base::tasks::Tasks;
use base::url::Url;
use fleet_api::wire::ServiceOptions;
use fleet_api::wire::isolation::{BRIDGE, reachable_ports};
use rpc::keys::{Keys, Write};
use rpc::members_http::{Member, MembersClient};
use rpc::mirror;
use rpc::wire::keys_v2::Code;

/// Interval between two looks at flanneld's files and the machine's addresses.
const INTERVAL: Duration = Duration::from_secs(2);
/// The same while a unit waits.
const SHORT_INTERVAL: Duration = Duration::from_millis(200);
/// First delay after a failed write. A worker's grant may follow its unit by a moment.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Interval between two readings of the store's members.
const MEMBERS_INTERVAL: Duration = Duration::from_mins(1);
/// Time for which the claims of a machine outlast its daemon, and the interval of their renewal.
const TTL: Duration = Duration::from_hours(7 * 24);
const RENEWAL_INTERVAL: Duration = Duration::from_hours(6);
/// Starts of the names of devices whose addresses only their own machine reaches.
const LOCAL_DEVICES: [&str; 5] = [BRIDGE, "br-", "kube-", "veth", "rkt"];

/// Services that [`Networks::run`] uses.
#[derive(Debug)]
pub struct NetworksContext {
    pub keys: Arc<dyn Keys>,
    /// Directory of the claims in the store.
    pub folder: String,
    pub directory: Arc<Directory>,
    pub interfaces: Arc<dyn Interfaces>,
    /// Network with the keeper's socket.
    pub net: Arc<dyn Net>,
    pub members: Option<(MembersClient, Vec<Url>)>,
}

/// Isolated containers of this machine.
#[derive(Debug)]
pub struct Networks {
    machine: String,
    /// Directory of the machine that is in memory.
    run: PathBuf,
    /// The ledger, and the policy that the file has.
    state: Mutex<(Ledger, Policy)>,
    changed: Notify,
    /// Signals that the file has changed.
    saved: Notify,
}

impl Networks {
    pub fn new(machine: &str, run: PathBuf) -> Arc<Self> {
        let policy = Policy::read(&run).unwrap_or_else(|error| {
            tracing::error!(%error, "the addresses of isolated containers are lost; restart those");
            Policy::default()
        });
        let state = Mutex::new((Ledger::new(machine, policy.clone()), policy));
        let [changed, saved] = [(); 2].map(|()| Notify::new());
        Arc::new(Self { machine: machine.to_owned(), run, state, changed, saved })
    }

    /// Claims an address for a unit with `Networks=`, and announces the published ports of any unit.
    pub fn declare(&self, unit: &Unit) -> Result<(), WriteError> {
        self.change(|ledger| declare(ledger, unit))
    }

    /// Takes over the units of an earlier daemon.
    pub fn adopt(&self, units: impl Iterator<Item = Unit>) -> Result<(), WriteError> {
        self.change(|ledger| {
            units.for_each(|unit| declare(ledger, &unit));
            ledger.remove_undeclared();
        })
    }

    /// Ends the claim of a unit. When this returns, no start of that name finds it.
    pub fn remove(&self, unit: &str) -> Result<(), WriteError> {
        self.change(|ledger| ledger.remove(unit))
    }

    fn change(&self, change: impl FnOnce(&mut Ledger)) -> Result<(), WriteError> {
        change(&mut self.state.lock().0);
        self.changed.notify_one();
        self.save()
    }

    fn save(&self) -> Result<(), WriteError> {
        let (ledger, saved) = &mut *self.state.lock();
        if ledger.policy() != saved {
            ledger.policy().write(&self.run)?;
            saved.clone_from(ledger.policy());
            self.saved.notify_one();
        }
        Ok(())
    }

    fn settle(&self) {
        self.state.lock().0.settle();
        if let Err(error) = self.save() {
            tracing::error!(why = %chain(&error), "the rules of isolated containers stay as they are");
        }
    }

    /// Never returns. It leaves the store and the kernel alone until flanneld routes the range.
    pub async fn run(self: Arc<Self>, context: NetworksContext, tasks: Tasks) {
        while Ranges::read(&self.run).is_none() {
            self.settle();
            self.pause().await;
        }

        tokio::join!(
            biased;
            self.follow_members(&context),
            self.keep_claims(&context, &tasks),
            self.keep_rules(&*context.net),
        );
    }

    async fn pause(&self) {
        let interval = if self.state.lock().0.has_waiting() { SHORT_INTERVAL } else { INTERVAL };
        tokio::time::timeout(interval, self.changed.notified()).await.ok();
    }

    async fn keep_claims(&self, context: &NetworksContext, tasks: &Tasks) {
        let mut changes = mirror::follow(context.keys.clone(), &context.folder, tasks);
        let mut backoff = Backoff::new(RETRY_DELAY, INTERVAL);
        let [mut look_at, mut write_at, mut renew_at] = [Instant::now(); 3];
        loop {
            let now = Instant::now();
            if now >= look_at {
                look_at = now + INTERVAL;
                self.look_at_addresses(context).await;
            }
            if now >= renew_at {
                renew_at = now + RENEWAL_INTERVAL;
                self.state.lock().0.renew();
            }
            if let Some(ranges) = Ranges::read(&self.run) {
                self.state.lock().0.assign(ranges, |claim| is_vacant(claim, &context.directory));
            }

            if now >= write_at {
                if self.write(context).await {
                    backoff.reset();
                } else {
                    write_at = Instant::now() + backoff.next_wait();
                }
            }
            self.settle();

            tokio::select! {
                biased;
                Some(first) = changes.recv() => {
                    let ledger = &mut self.state.lock().0;
                    let others = std::iter::from_fn(|| changes.try_recv().ok());
                    [first].into_iter().chain(others).for_each(|change| ledger.follow(change));
                }
                () = sleep_until(write_at), if write_at > now => {}
                () = self.pause() => {}
            }
        }
    }

    async fn look_at_addresses(&self, context: &NetworksContext) {
        if let Ok(addresses) = own_addresses(&*context.interfaces).await {
            self.state.lock().0.addresses = addresses;
        }
        if let Some(addresses) = leased_addresses(&self.run) {
            self.state.lock().0.leased = addresses;
        }
        let open = super::policy::openings(&self.run);
        self.state.lock().0.set_openings(open);
    }

    /// Writes the claims if they have changed. Returns `false` if that fails.
    async fn write(&self, context: &NetworksContext) -> bool {
        let Some((claims, expect)) = self.state.lock().0.next_write() else { return true };
        let write = Write::json(&claims).with_ttl(TTL).expecting(expect);
        let written =
            context.keys.put(&format!("{}/{}", context.folder, self.machine), write).await;

        let ledger = &mut self.state.lock().0;
        match written.map(|answer| answer.event.node.unwrap_or_default().modified_index) {
            Ok(index) => ledger.wrote(index, claims),
            Err(why) => {
                tracing::debug!(%why, "isolated addresses not claimed; retrying");
                ledger.failed(why.to_string(), why.is(Code::Unauthorized));
                return false;
            }
        }
        true
    }

    /// Tells the keeper of each change of the file. The first request starts it.
    async fn keep_rules(&self, net: &dyn Net) {
        loop {
            match request::ask(net, &self.run, None).await {
                Ok(()) => self.saved.notified().await,
                Err(why) => {
                    tracing::warn!(%why, "the rules of isolated containers are not current; retrying");
                    sleep(INTERVAL).await;
                }
            }
        }
    }

    async fn follow_members(&self, context: &NetworksContext) {
        let Some((client, endpoints)) = &context.members else { return };
        loop {
            let Ok(members) = client.list(endpoints).await else {
                sleep(INTERVAL).await;
                continue;
            };

            let mut addresses = BTreeSet::new();
            for url in members.iter().flat_map(Member::urls) {
                let found = context.net.resolve(url.origin.server_name()).await;
                addresses.extend(found.unwrap_or_default().into_iter().filter_map(only_v4));
            }
            self.state.lock().0.members = addresses;
            sleep(MEMBERS_INTERVAL).await;
        }
    }
}

fn declare(ledger: &mut Ledger, unit: &Unit) {
    if let Some(options) = unit.service.as_deref() {
        let published = reachable_ports(&options.published, &unit.file);
        ledger.declare(unit.name.as_str(), &ServiceOptions { published, ..options.clone() });
    }
}

/// Returns `true` if the address has no container left that would get the new rights, and no name leads to it.
fn is_vacant(claim: &Claim, directory: &Directory) -> bool {
    let ports = std::fs::read_dir(format!("/sys/class/net/{BRIDGE}{}/brif", claim.bridge()));
    !ports.is_ok_and(|mut all| all.next().is_some())
        && !directory.has_host(&claim.address.to_string())
}

async fn own_addresses(interfaces: &dyn Interfaces) -> std::io::Result<BTreeSet<Ipv4Addr>> {
    let mut links = interfaces.links().await?;
    links.retain(|link| link.physical || !LOCAL_DEVICES.iter().any(|it| link.name.starts_with(it)));

    let all = interfaces.addresses().await?.into_iter();
    let reached = all.filter(|at| at.global && links.iter().any(|link| link.index == at.link));
    Ok(reached.filter_map(|at| only_v4(at.ip)).collect())
}

const fn only_v4(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}
