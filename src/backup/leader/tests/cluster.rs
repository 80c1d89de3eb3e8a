//! The true state of a cluster: its disks, its services with their writes, and the invariants that it has seen broken.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::FutureExt as _;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::leader::tests::shelves::Shelf;
use fleet_api::client::holdings::data_of;
use fleet_api::wire::backups::{JOBS, Job, JobPhase};
use fleet_api::wire::lock::{self, Lock};
use fleet_api::wire::{UnitFile, UnitName};
use rpc::document;
use rpc::wire::prefixes::FLEET;
use store::memory_keys::MemoryKeys;

pub(super) const MIB: u64 = 1 << 20;
/// Size of a disk, unless a test changes it.
const DISK_BYTES: u64 = 1_000 * MIB;

/// Numbers of the last writes, by the names of their data.
pub(super) type Versions = BTreeMap<String, u64>;

/// One copy of some data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Files {
    /// Number of its last write. No two writes have the same.
    pub(super) version: u64,
    pub(super) bytes: u64,
    /// `true` if it was read during writes, or is written in part.
    pub(super) is_torn: bool,
}

/// New copy beside the live data. It outlasts the daemon.
#[derive(Debug, Clone, Default)]
pub(super) struct Incoming {
    pub(super) bytes: u64,
    pub(super) files: Option<Files>,
    pub(super) is_synced: bool,
    pub(super) is_exchanged: bool,
}

#[derive(Debug, Default)]
pub(super) struct Host {
    /// Last part of its address and of its hostname. A reinstalled machine has the same.
    pub(super) number: u8,
    pub(super) is_worker: bool,
    /// Time at which it has lost power.
    pub(super) off_since: Option<Instant>,
    pub(super) is_drained: bool,
    pub(super) capacity: u64,
    pub(super) live: BTreeMap<String, Files>,
    /// By the job and the name.
    pub(super) incoming: BTreeMap<(String, String), Incoming>,
    /// Earlier files with the names of their data, by their paths.
    pub(super) leftovers: BTreeMap<String, (String, Files)>,
    /// Units with the latest end of their pause.
    pub(super) frozen: BTreeMap<String, Instant>,
    pub(super) shelf: Shelf,
}

/// Service with at most one instance, which writes to its data all the time.
#[derive(Debug, Clone)]
pub(super) struct Deployed {
    pub(super) file: UnitFile,
    pub(super) instance: String,
    pub(super) data: Vec<String>,
    pub(super) is_wanted: bool,
    pub(super) runs_on: Option<String>,
}

#[derive(Debug)]
pub(super) struct Cluster {
    keys: Arc<MemoryKeys>,
    /// By their ids.
    pub(super) hosts: BTreeMap<String, Host>,
    pub(super) bucket: Option<Shelf>,
    /// By the names of their templates.
    pub(super) services: BTreeMap<String, Deployed>,
    /// Machines by the names of their data.
    pub(super) homes: BTreeMap<String, String>,
    /// Jobs of the moves whose machine receives, with that machine.
    pub(super) receivers: BTreeMap<String, String>,
    /// Versions of which a machine has read a whole backup without writing it.
    pub(super) verified: BTreeSet<u64>,
    /// `true` while the services get no requests.
    pub(super) is_idle: bool,
    /// Last acknowledged writes.
    pub(super) acknowledged: Versions,
    /// All states that `kill -9` could have left.
    moments: Vec<Versions>,
    /// Copies on which a service has started although they lack acknowledged writes.
    pub(super) returns: Versions,
    pub(super) violations: Vec<String>,
    numbers: u64,
}

impl Host {
    pub(super) fn new(number: u8, is_worker: bool) -> Self {
        Self { number, is_worker, capacity: DISK_BYTES, ..Self::default() }
    }

    pub(super) fn address(&self) -> String {
        format!("10.0.0.{}", self.number)
    }

    pub(super) fn hostname(&self) -> String {
        format!("node{}", self.number)
    }

    pub(super) const fn is_on(&self) -> bool {
        self.off_since.is_none()
    }

    pub(super) fn is_frozen(&self, unit: &str) -> bool {
        self.frozen.get(unit).is_some_and(|until| Instant::now() < *until)
    }

    pub(super) fn free_bytes(&self) -> u64 {
        let files = self.live.values().chain(self.leftovers.values().map(|(_, files)| files));
        let waiting = self.incoming.values().filter(|it| !it.is_exchanged).map(|it| it.bytes);
        self.capacity.saturating_sub(files.map(|it| it.bytes).chain(waiting).sum())
    }
}

impl Deployed {
    pub(super) fn new(template: &str, file: UnitFile) -> Self {
        let instance = UnitName::parse(template).unwrap().with_instance(1);
        let data = data_of(&instance, &file).collect();
        Self { file, instance: instance.to_string(), data, is_wanted: true, runs_on: None }
    }
}

impl Cluster {
    pub(super) const fn new(keys: Arc<MemoryKeys>) -> Self {
        Self {
            keys,
            hosts: BTreeMap::new(),
            bucket: None,
            services: BTreeMap::new(),
            homes: BTreeMap::new(),
            receivers: BTreeMap::new(),
            verified: BTreeSet::new(),
            is_idle: false,
            acknowledged: BTreeMap::new(),
            moments: Vec::new(),
            returns: BTreeMap::new(),
            violations: Vec::new(),
            numbers: 0,
        }
    }

    /// Takes the bucket of a lost cluster, with the history of its data.
    pub(super) fn inherit(&mut self, lost: &Self) {
        self.bucket.clone_from(&lost.bucket);
        self.moments.clone_from(&lost.moments);
        self.numbers = lost.numbers;
    }

    pub(super) fn host(&mut self, id: &str) -> &mut Host {
        self.hosts.get_mut(id).unwrap()
    }

    /// Returns a number that is higher than all before it.
    pub(super) const fn next_number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// Notes a broken invariant. A panic would only end one task.
    pub(super) fn require(&mut self, holds: bool, violation: impl FnOnce() -> String) {
        self.violations.extend((!holds).then(violation));
    }

    pub(super) fn read<T: DeserializeOwned>(&self, path: &str) -> Option<T> {
        document::parsed(&*self.keys, path).now_or_never().unwrap().unwrap()
    }

    pub(super) fn list<T: DeserializeOwned>(&self, directory: &str) -> BTreeMap<String, T> {
        document::all_parsed(&*self.keys, directory).now_or_never().unwrap().unwrap()
    }

    /// Returns fleet's locks by their keys.
    pub(super) fn locks(&self) -> BTreeMap<String, Lock> {
        self.list(&format!("{FLEET}/locks"))
    }

    pub(super) fn is_committed(&self, stack: &str) -> bool {
        let job = self.read::<Job>(&format!("{JOBS}/{stack}"));
        job.is_some_and(|job| matches!(job.phase, JobPhase::Committed(_)))
    }

    /// Returns the instances that have some data open on a machine.
    pub(super) fn users(&self, machine: &str, name: &str) -> Vec<&str> {
        let here = self.services.values().filter(|it| it.runs_on.as_deref() == Some(machine));
        here.filter(|it| it.data.iter().any(|own| own == name)).map(|it| &*it.instance).collect()
    }

    /// Returns a copy of live files, as a reader gets it now.
    pub(super) fn copy_of(&self, machine: &str, name: &str) -> Option<Files> {
        let host = &self.hosts[machine];
        let is_written = self.users(machine, name).iter().any(|unit| !host.is_frozen(unit));
        host.live.get(name).map(|files| Files { is_torn: files.is_torn || is_written, ..*files })
    }

    /// Returns `true` if some data has had these versions at one time.
    pub(super) fn was_a_moment(&self, versions: &Versions) -> bool {
        let fits = |moment: &Versions| versions.iter().all(|(it, own)| moment.get(it) == Some(own));
        self.moments.iter().rev().any(fits)
    }

    /// Lets each running service write once, and then fleet act. So a service writes once more after its lock.
    pub(super) fn tick(&mut self) {
        self.write();

        let locked: BTreeSet<_> = self.locks().keys().filter_map(|it| lock::data_of(it)).collect();
        for name in self.services.keys().cloned().collect::<Vec<_>>() {
            let machine = self.machine_for(&self.services[&name], &locked);
            let service = self.services.get_mut(&name).unwrap();
            if std::mem::replace(&mut service.runs_on, machine.clone()) != machine
                && let Some(machine) = machine
            {
                service.data.clone().iter().for_each(|data| self.open(&machine, data));
            }
        }

        if self.moments.last() != Some(&self.acknowledged) {
            self.moments.push(self.acknowledged.clone());
        }
    }

    fn write(&mut self) {
        let version = self.next_number();
        for service in self.services.values().filter(|_| !self.is_idle) {
            let host = service.runs_on.as_ref().and_then(|id| self.hosts.get_mut(id));
            let Some(host) = host.filter(|it| it.is_on() && !it.is_frozen(&service.instance))
            else {
                continue;
            };
            for name in &service.data {
                host.live.entry(name.clone()).or_default().version = version;
                self.acknowledged.insert(name.clone(), version);
            }
        }
    }

    fn machine_for(&self, service: &Deployed, locked: &BTreeSet<String>) -> Option<String> {
        let id = self.homes.get(service.data.first()?)?;
        let host = self.hosts.get(id).filter(|host| host.is_on() && !host.is_drained)?;
        let is_ready = |name: &String| {
            self.homes.get(name) == Some(id)
                && !locked.contains(name)
                && host.live.contains_key(name)
        };
        (service.is_wanted && service.data.iter().all(is_ready)).then(|| id.clone())
    }

    fn open(&mut self, machine: &str, name: &str) {
        let files = self.hosts[machine].live[name];
        self.require(!files.is_torn, || format!("a service starts on torn files of {name}"));
        if self.acknowledged.insert(name.to_owned(), files.version) > Some(files.version) {
            self.returns.insert(name.to_owned(), files.version);
        }
    }

    /// Returns all destinations that have power, by their ids in a catalog.
    pub(super) fn shelves(&self) -> impl Iterator<Item = (&str, &Shelf)> {
        let hosts = self.hosts.iter().filter(|(_, host)| host.is_on());
        let bucket = self.bucket.iter().map(|shelf| (fleet_api::wire::backups::S3, shelf));
        hosts.map(|(id, host)| (&**id, &host.shelf)).chain(bucket)
    }

    /// Returns the destinations from which a backup of some data could be restored.
    pub(super) fn holders(&self, name: &str) -> BTreeSet<&str> {
        let has_it = |shelf: &Shelf| shelf.restorable().any(|(_, all)| all.contains_key(name));
        self.shelves().filter(|(_, shelf)| has_it(shelf)).map(|(id, _)| id).collect()
    }

    /// Returns the contents of the backups that could be restored, by their ids.
    pub(super) fn backups(&self) -> BTreeMap<String, Versions> {
        self.shelves().flat_map(|(_, shelf)| shelf.restorable()).collect()
    }
}
