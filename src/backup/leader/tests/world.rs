//! A cluster in memory, and the actions of its owner and of its fate.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::leader::tests::cluster::{Cluster, Deployed, Files, Host};
use crate::leader::tests::daemon::Daemon;
use crate::leader::tests::shelves::{Fault, Shelf};
use crate::leader::tests::{fleetd, machine};
use crate::leader::{Leader, contend};
use crate::store::Store;
use base::clock::{Clock, ManualClock, Timestamp, TokioClock};
use base::http::client::HttpClient;
use base::net::{Address, MemoryNet, Net as _};
use base::tasks::Tasks;
use base::url::{Origin, Url};
use fleet_api::client::FleetClient;
use fleet_api::wire::UnitFile;
use fleet_api::wire::backups::{CATALOGS, Catalog, LEADER, S3};
use rpc::document;
use rpc::keys::{Keys as _, Write};
use rpc::trust_http::TrustClient;
use rpc::wire::report::Report;
use rpc::wire::settings::{DATA_BACKUPS, Key, SETTINGS, Settings};
use rpc::wire::trust::REPORTS;
use store::memory_keys::MemoryKeys;

/// A noon, so that no test meets the nightly backup by chance.
const START: Timestamp = Timestamp::from_secs(1_800_014_400);
const FLEET_PORT: u16 = 49_153;
const FLEET_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Clock of the machines. A test can skip days of it, which the store's TTLs do not see.
#[derive(Debug)]
struct Calendar {
    running: TokioClock,
    skipped: ManualClock,
}

impl Clock for Calendar {
    fn now(&self) -> Timestamp {
        self.running.now().plus(self.skipped.now().since(Timestamp::EPOCH))
    }
}

pub(super) struct World {
    pub(super) keys: Arc<MemoryKeys>,
    calendar: Arc<Calendar>,
    cluster: Arc<Mutex<Cluster>>,
    /// By the ids of their machines.
    daemons: BTreeMap<String, Arc<Daemon>>,
}

impl World {
    /// Starts machines with the ids `m1`, `m2` and so on, the members first. The first one leads.
    pub(super) fn new(members: u8, workers: u8) -> Self {
        let keys = Arc::new(MemoryKeys::new(Arc::new(TokioClock::starting_at(START))));
        let (running, skipped) = (TokioClock::starting_at(START), ManualClock::default());
        let mut world = Self {
            calendar: Arc::new(Calendar { running, skipped }),
            cluster: Arc::new(Mutex::new(Cluster::new(keys.clone()))),
            daemons: BTreeMap::new(),
            keys,
        };

        world.set(&DATA_BACKUPS, true);
        for number in 1..=members + workers {
            world.install(&format!("m{number}"), Host::new(number, number > members));
        }
        world
    }

    pub(super) fn with_bucket(self) -> Self {
        self.cluster().bucket = Some(Shelf::default());
        self
    }

    pub(super) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.try_lock().expect("a statement locks the cluster only once")
    }

    /// Returns the Unix time.
    pub(super) fn now(&self) -> u64 {
        self.calendar.now().as_secs()
    }

    pub(super) fn skip(&self, time: Duration) {
        self.calendar.skipped.advance(time);
    }

    pub(super) fn text(&self, path: &str) -> Option<String> {
        document::read(&*self.keys, path).now_or_never().unwrap().unwrap().map(|(text, _)| text)
    }

    pub(super) fn put_text(&self, path: &str, text: &str) {
        self.keys.put(path, Write::set(text)).now_or_never().unwrap().unwrap();
    }

    pub(super) fn put(&self, path: &str, value: &impl Serialize) {
        self.put_text(path, &serde_json::json!(value).to_string());
    }

    pub(super) fn remove(&self, path: &str) {
        document::remove(&*self.keys, path).now_or_never().unwrap().unwrap();
    }

    pub(super) fn set(&self, key: &Key<bool>, value: bool) {
        let mut settings = self.cluster().read::<Settings>(SETTINGS).unwrap_or_default();
        settings.set(key, &value, self.now());
        self.put(SETTINGS, &settings);
    }

    pub(super) fn catalog(&self, stack: &str) -> Catalog {
        self.cluster().read(&format!("{CATALOGS}/{stack}")).unwrap_or_default()
    }

    /// Deploys a service with one new volume, `STACK_NAME`, on a machine.
    pub(super) fn deploy(&self, volume: &str, machine: &str, bytes: u64) {
        let (stack, name) = volume.split_once('_').unwrap();
        let text = format!("[Unit]\nX-Stack={stack}\n[X-Service]\nInstances=1\nData={volume}\n");
        let template = format!("{name}.{stack}@.service");
        let service = Deployed::new(&template, UnitFile::parse(&text).unwrap());

        let mut cluster = self.cluster();
        cluster.services.insert(template, service);
        cluster.homes.insert(volume.to_owned(), machine.to_owned());
        cluster.host(machine).live.insert(volume.to_owned(), Files { bytes, ..Files::default() });
        cluster.tick();
    }

    /// Removes the services of a stack. Its data stays.
    pub(super) fn destroy(&self, stack: &str) {
        self.cluster().services.retain(|name, _| !name.ends_with(&format!(".{stack}@.service")));
    }

    pub(super) fn resize(&self, volume: &str, bytes: u64) {
        let mut cluster = self.cluster();
        let home = cluster.homes[volume].clone();
        cluster.host(&home).live.get_mut(volume).unwrap().bytes = bytes;
    }

    /// Changes the destination with an id of the catalog.
    pub(super) fn shelf<T>(&self, id: &str, change: impl FnOnce(&mut Shelf) -> T) -> T {
        let mut cluster = self.cluster();
        change(if id == S3 {
            cluster.bucket.as_mut().unwrap()
        } else {
            &mut cluster.host(id).shelf
        })
    }

    pub(super) fn set_fault(&self, id: &str, fault: Option<Fault>) {
        self.shelf(id, |shelf| shelf.fault = fault);
    }

    /// Returns the daemon of the member that leads, or has led last.
    pub(super) fn leader(&self) -> Arc<Daemon> {
        self.daemons[&self.text(LEADER).unwrap()].clone()
    }

    pub(super) fn install(&mut self, id: &str, host: Host) {
        let report =
            Report { hostname: host.hostname(), has_secret: !host.is_worker, ..Report::default() };
        self.put(&format!("{REPORTS}/{id}"), &report);
        self.cluster().hosts.insert(id.to_owned(), host);
        self.power_on(id);
    }

    pub(super) fn power_on(&mut self, id: &str) {
        self.cluster().host(id).off_since = None;
        let is_worker = self.cluster().hosts[id].is_worker;
        let daemon = self.start_daemon(id);
        if !is_worker {
            daemon.tasks.spawn_until_stopped("leader", lead(daemon.clone(), self.calendar.clone()));
        }
    }

    /// Starts a daemon that obeys orders, and does not lead.
    pub(super) fn start_daemon(&mut self, id: &str) -> Arc<Daemon> {
        let daemon = Arc::new(Daemon {
            id: id.to_owned(),
            cluster: self.cluster.clone(),
            keys: self.keys.clone(),
            tasks: Tasks::default(),
            writes_left: Mutex::default(),
            last_write: Mutex::default(),
        });
        daemon.tasks.spawn_until_stopped("machine", machine::obey(daemon.clone()));
        self.daemons.insert(id.to_owned(), daemon.clone());
        daemon
    }

    pub(super) fn power_off(&self, id: &str) {
        self.daemons[id].tasks.stop();
        self.cluster().host(id).off_since.get_or_insert_with(Instant::now);
    }

    /// Gives a machine an empty disk. Returns its new id. fleet lists the old one for a while.
    pub(super) fn reinstall(&mut self, id: &str) -> String {
        self.retire(id);
        let (number, is_worker) = {
            let old = &self.cluster().hosts[id];
            (old.number, old.is_worker)
        };

        let new = format!("{id}x");
        self.install(&new, Host::new(number, is_worker));
        new
    }

    /// Takes a machine out of the cluster, whatever it has.
    pub(super) fn retire(&self, id: &str) {
        self.power_off(id);
        self.remove(&format!("{REPORTS}/{id}"));
    }

    /// Lets time pass, in which the services write.
    pub(super) async fn pass(&self, time: Duration) {
        self.cluster().tick();
        sleep(time).await;
        self.cluster().tick();
    }

    /// Waits for a state, and returns the time that it has taken.
    pub(super) async fn until(
        &self,
        what: &str,
        limit: Duration,
        has_come: impl Fn() -> bool,
    ) -> Duration {
        let began = Instant::now();
        while !has_come() {
            assert!(began.elapsed() < limit, "no {what} within {limit:?}: {}", self.dump());
            sleep(POLL_INTERVAL).await;
        }
        began.elapsed()
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.daemons.values().for_each(|daemon| daemon.tasks.stop());
        if !std::thread::panicking() {
            assert_eq!(self.cluster().violations, [""; 0]);
        }
    }
}

/// Serves a member's fleet, on a network of its own, and contends for the lead.
async fn lead(daemon: Arc<Daemon>, clock: Arc<Calendar>) {
    let net = Arc::new(MemoryNet::default());
    let address = Address::Tcp(SocketAddr::from((Ipv4Addr::LOCALHOST, FLEET_PORT)));
    let incoming = net.bind(&address).await.unwrap();
    base::http::listen::serve(incoming, fleetd::router(daemon.clone()), &daemon.tasks);

    let http = HttpClient::new(net.clone());
    let endpoint = Url { origin: Origin::tcp("127.0.0.1", FLEET_PORT), target: "/".to_owned() };
    let fleet = FleetClient::new(http.clone(), endpoint, FLEET_TIMEOUT);
    let trust = TrustClient { http, endpoints: Vec::new().into() };

    let store = Store { keys: daemon.clone(), trust, net };
    contend(Arc::new(Leader::new(daemon.id.clone(), store, fleet, daemon, clock))).await;
}
