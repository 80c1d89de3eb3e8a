//! Writes fleet's registry. Each write is visible in this daemon's cluster view at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::daemon::engine::lease::{StoredLease, whole_seconds};
use crate::daemon::job::Unit;
use crate::daemon::metrics::Metrics;
use crate::daemon::services::directory::{self, Entry, Place};
use crate::daemon::view::ClusterView;
use fleet_api::wire::api::{MetadataChange, Move};
use fleet_api::wire::copies::{Copies, Newest};
use fleet_api::wire::data::Home;
use fleet_api::wire::image::Pin;
use fleet_api::wire::lock::{self, Lock};
use fleet_api::wire::registry::{
    JobObject, JobState, Key, LeaseObject, MachineObject, RegistryPaths, RoomObject, StateObject,
    Transit, UnitObject,
};
use fleet_api::wire::service_record::ServiceRecord;
use fleet_api::wire::stack_record::StackRecord;
use fleet_api::wire::vitals::Vitals;
use fleet_api::wire::{UnitFile, UnitHash, UnitName};
use rpc::keys::{Delete, Expect, Keys, KeysFailure, KeysResponse, Read, Write, leaves};
use rpc::wire::keys_v2::Code;
use rpc::wire::trust::WORKER_VALUE_BYTES_MAX;

/// Time after which a requested move is dropped. An engine of CoreOS never carries it out.
const MOVE_TTL: Duration = Duration::from_hours(1);

pub type WriteResult = Result<(), KeysFailure>;

/// Client for fleet's registry in the store.
#[derive(Debug, Clone)]
pub struct RegistryClient {
    keys: Arc<dyn Keys>,
    paths: RegistryPaths,
    view: Arc<ClusterView>,
    metrics: Arc<Metrics>,
}

impl RegistryClient {
    /// Returns a client that also updates `view`.
    pub fn new(keys: Arc<dyn Keys>, paths: RegistryPaths, view: Arc<ClusterView>) -> Self {
        Self { keys, paths, view, metrics: Arc::default() }
    }

    /// Returns the counters that all users of this client share.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Returns the client of the store.
    pub fn keys(&self) -> Arc<dyn Keys> {
        self.keys.clone()
    }

    pub fn view(&self) -> Arc<ClusterView> {
        self.view.clone()
    }

    pub fn paths(&self) -> &RegistryPaths {
        &self.paths
    }

    /// Returns `true` if the store is available.
    pub fn is_live(&self) -> bool {
        self.view.health().borrow().live()
    }

    /// Creates a launched unit. It exists only with the last write.
    pub async fn create(&self, unit: &Unit, machine: Option<&str>) -> WriteResult {
        self.set_target_state(unit.name.as_str(), JobState::Launched).await?;
        if let Some(machine) = machine {
            self.settle_data(unit, machine).await?;
            self.set(&Key::JobTarget(unit.name.to_string()), machine.to_owned()).await?;
        }
        self.save_unit(&unit.name, &unit.file).await
    }

    /// Gives the new data of a unit its machine. Fails if another machine has some of it.
    pub async fn settle_data(&self, unit: &Unit, machine: &str) -> WriteResult {
        for name in unit.data() {
            if self.view.read(|cluster| cluster.data().get(name).is_none_or(|id| id != machine)) {
                let home = to_json(&Home { machine: machine.to_owned() });
                self.swap(&Key::Data(name.to_owned()), home, None).await?;
            }
        }
        Ok(())
    }

    /// Changes or forgets the machine of data.
    pub async fn move_data(&self, name: &str, home: Option<&Home>) -> WriteResult {
        self.set_or_remove(&Key::Data(name.to_owned()), home.map(to_json)).await
    }

    /// Writes the record of data, if its last write has this index, or if there is none.
    pub async fn save_newest(
        &self,
        name: &str,
        record: &Newest,
        index: Option<u64>,
    ) -> WriteResult {
        self.swap(&Key::Newest(name.to_owned()), to_json(record), index).await
    }

    /// Takes or renews a lock. Returns that of another command, if one has it.
    pub async fn lock(&self, key: &str, own: &Lock) -> Result<Option<Lock>, KeysFailure> {
        let key = Key::Lock(key.to_owned());
        let found = self.get(&key).await?;
        let other = found.as_ref().and_then(|(text, ..)| serde_json::from_str(text).ok());
        if let Some(other) = other.filter(|other: &Lock| other.holder != own.holder) {
            return Ok(Some(other));
        }

        let expect = found.map_or(Expect::Absent, |(_, index, _)| Expect::Index(index));
        let write = Write::set(to_json(own)).with_ttl(lock::TTL).expecting(expect);
        self.write(&key, write).await.map(|()| None)
    }

    /// Frees a lock, unless another command has it.
    pub async fn unlock(&self, key: &str, own: &Lock) -> WriteResult {
        self.remove_own(&Key::Lock(key.to_owned()), to_json(own)).await
    }

    /// Records or removes the image of a service's version.
    pub async fn set_image(&self, unit: &str, essence: UnitHash, pin: Option<&Pin>) -> WriteResult {
        let key = Key::Image { unit: unit.to_owned(), essence };
        self.set_or_remove(&key, pin.map(to_json)).await
    }

    /// Writes the record of a service, if its last write has this index, or if there is none.
    pub async fn save_service(
        &self,
        unit: &str,
        record: &ServiceRecord,
        index: Option<u64>,
    ) -> WriteResult {
        self.swap(&Key::Service(unit.to_owned()), to_json(record), index).await
    }

    /// The same for the record of a stack.
    pub async fn save_stack(
        &self,
        name: &str,
        record: &StackRecord,
        index: Option<u64>,
    ) -> WriteResult {
        self.swap(&Key::Stack(name.to_owned()), to_json(record), index).await
    }

    pub async fn remove_stack(&self, name: &str) -> WriteResult {
        self.remove(&Key::Stack(name.to_owned()), Expect::Anything).await
    }

    /// Writes the text of a service's version.
    pub async fn save_version(&self, unit: &str, file: &UnitFile) -> WriteResult {
        let key = Key::Version { unit: unit.to_owned(), hash: file.hash() };
        self.set(&key, to_json(&UnitObject { raw: file.canonical() })).await
    }

    /// Removes the text of a service's version.
    pub async fn remove_version(&self, unit: &str, hash: UnitHash) -> WriteResult {
        self.remove(&Key::Version { unit: unit.to_owned(), hash }, Expect::Anything).await
    }

    /// Reads the text of a unit, or of a version of it.
    pub async fn file(&self, unit: &str, hash: UnitHash) -> Result<Option<UnitFile>, KeysFailure> {
        for key in [Key::Unit(hash), Key::Version { unit: unit.to_owned(), hash }] {
            if let Some((value, _, _)) = self.get(&key).await? {
                return Ok(serde_json::from_str(&value)
                    .ok()
                    .and_then(|object: UnitObject| UnitFile::parse(&object.raw).ok()));
            }
        }
        Ok(None)
    }

    /// Begins or ends the move of a unit.
    pub async fn set_transit(&self, unit: &str, transit: Option<&Transit>) -> WriteResult {
        let key = Key::Transit(unit.to_owned());
        match transit {
            Some(transit) => {
                self.write(&key, Write::set(to_json(transit)).with_ttl(MOVE_TTL * 3)).await
            }
            None => self.remove(&key, Expect::Anything).await,
        }
    }

    /// Publishes the address of a healthy instance.
    pub async fn list(&self, place: &Place, entry: &Entry) -> WriteResult {
        self.keys.put(&directory::path(place), Write::set(entry.to_json())).await.map(drop)
    }

    /// Removes the address of an instance, unless another machine has replaced it.
    pub async fn unlist(&self, place: &Place, entry: &Entry) -> WriteResult {
        let delete =
            Delete { recursive: false, dir: false, expect: Expect::Value(entry.to_json()) };
        match self.keys.delete(&directory::path(place), delete).await {
            Err(failure) if !failure.is_conflict() => Err(failure),
            _ => Ok(()),
        }
    }

    /// Returns `true` if a load balancer uses one of some addresses. A user who may not know does not wait.
    pub async fn is_balanced(&self, addresses: &[String]) -> Result<bool, KeysFailure> {
        match rpc::balancers::is_used(&*self.keys, addresses).await {
            Err(failure) if failure.is(Code::Unauthorized) => {
                tracing::warn!(why = %failure, "cannot read `/balancers`; not waiting for requests");
                Ok(false)
            }
            used => used,
        }
    }

    /// Reads the values in a directory, by name.
    pub async fn texts(&self, folder: &str) -> Result<BTreeMap<String, String>, KeysFailure> {
        let found = rpc::document::list(&*self.keys, folder).await?.into_iter();
        Ok(found.map(|(name, node)| (name, node.value.unwrap_or_default())).collect())
    }

    /// Reads all feeds, by machine.
    pub async fn feeds(&self) -> Result<BTreeMap<String, String>, KeysFailure> {
        let folder = match self.keys.list(&self.paths.feeds()).await {
            Err(failure) if failure.is(Code::KeyNotFound) => return Ok(BTreeMap::new()),
            answer => answer?.event.node.unwrap_or_default(),
        };
        let feed = |(path, text): (&str, &str)| {
            Some((path.rsplit_once('/')?.1.to_owned(), text.to_owned()))
        };
        Ok(leaves(&folder).into_iter().filter_map(feed).collect())
    }

    pub async fn has_feed(&self, machine: &str) -> Result<bool, KeysFailure> {
        Ok(rpc::document::read(&*self.keys, &self.paths.feed(machine)).await?.is_some())
    }

    /// Writes or removes the feed of a machine.
    pub async fn set_feed(&self, machine: &str, text: Option<&str>) -> WriteResult {
        let path = self.paths.feed(machine);
        let delete = Delete { recursive: false, dir: false, expect: Expect::Anything };
        let written = match text {
            Some(text) => self.keys.put(&path, Write::set(text)).await,
            None => self.keys.delete(&path, delete).await,
        };
        written
            .map(drop)
            .or_else(|failure| if failure.is(Code::KeyNotFound) { Ok(()) } else { Err(failure) })
    }

    /// Returns `true` if a machine has reported a unit as launched.
    pub async fn is_launched(&self, unit: &str, machine: &str) -> bool {
        if self.view.read(|cluster| cluster.feed().is_none()) {
            return self.view.read(|cluster| cluster.heartbeat(unit) == Some(machine));
        }
        let found = self.get(&Key::JobHeartbeat(unit.to_owned())).await;
        found.ok().flatten().is_some_and(|(id, _, _)| id == machine)
    }

    /// Creates or updates a unit and its file.
    pub async fn save_unit(&self, name: &UnitName, file: &UnitFile) -> WriteResult {
        let hash = file.hash();
        let is_in_use = self.view.read(|cluster| {
            cluster.files().contains_key(&hash) && cluster.index().file_users.contains_key(&hash)
        });
        if !is_in_use {
            self.save_file(file).await?;
        }
        let object = JobObject { name: name.to_string(), unit_hash: hash };
        self.set(&Key::JobObject(name.to_string()), to_json(&object)).await
    }

    /// Writes a unit file. If it exists, its new index keeps the collector from removing it.
    pub async fn save_file(&self, file: &UnitFile) -> WriteResult {
        self.set(&Key::Unit(file.hash()), to_json(&UnitObject { raw: file.canonical() })).await
    }

    /// Removes a unit file, unless it was written after `index`.
    pub async fn remove_file(&self, hash: UnitHash, index: u64) -> WriteResult {
        self.remove(&Key::Unit(hash), Expect::Index(index)).await
    }

    /// Asks the engine to move a unit.
    pub async fn request_move(&self, request: &Move) -> WriteResult {
        self.write(&Key::Move(request.unit.clone()), Write::set(&request.to).with_ttl(MOVE_TTL))
            .await
    }

    /// Removes the request to move a unit.
    pub async fn end_move(&self, unit: &str) -> WriteResult {
        self.remove(&Key::Move(unit.to_owned()), Expect::Anything).await
    }

    /// Sets the desired state of a unit.
    pub async fn set_target_state(&self, unit: &str, state: JobState) -> WriteResult {
        self.set(&Key::JobTargetState(unit.to_owned()), state.to_string()).await
    }

    /// Removes a unit. Returns `false` if it does not exist.
    pub async fn destroy(&self, unit: &str) -> Result<bool, KeysFailure> {
        let delete = Delete { recursive: true, dir: true, expect: Expect::Anything };
        match self.keys.delete(&self.paths.job(unit), delete).await {
            Ok(answer) => {
                self.view.update(|cluster| cluster.record_destroy(unit, answer.index));
                Ok(true)
            }
            Err(failure) if failure.is(Code::KeyNotFound) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Assigns a unit to a machine, if it has none.
    pub async fn schedule(&self, unit: &str, machine: &str) -> WriteResult {
        if let Some(unit) = self.view.read(|cluster| cluster.job(unit)?.unit.clone()) {
            self.settle_data(&unit, machine).await?;
        }
        self.swap(&Key::JobTarget(unit.to_owned()), machine.to_owned(), None).await
    }

    /// Removes a unit from a machine, if it is assigned to it.
    pub async fn unschedule(&self, unit: &str, machine: &str) -> WriteResult {
        self.remove(&Key::JobTarget(unit.to_owned()), Expect::Value(machine.to_owned())).await
    }

    /// Reports a unit as launched on `machine`.
    pub async fn heartbeat(&self, unit: &str, machine: &str, ttl: Duration) -> WriteResult {
        let key = Key::JobHeartbeat(unit.to_owned());
        if self.view.read(|cluster| cluster.heartbeat(unit) == Some(machine)) {
            return self.renew(&key, machine, ttl).await;
        }
        self.write(&key, Write::set(machine).with_ttl(whole_seconds(ttl))).await
    }

    /// Removes this report, unless another machine has replaced it.
    pub async fn clear_heartbeat(&self, unit: &str, machine: &str) -> WriteResult {
        self.remove_own(&Key::JobHeartbeat(unit.to_owned()), machine.to_owned()).await
    }

    /// Publishes the state of a unit.
    pub async fn save_state(&self, unit: &str, state: &StateObject, ttl: Duration) -> WriteResult {
        let machine = state.machine_state.id.clone();
        let value = to_json(state);
        let is_unchanged =
            self.view.read(|cluster| cluster.states().on(unit, &machine) == Some(state));
        for key in
            [Key::State { unit: unit.to_owned(), machine }, Key::LegacyState(unit.to_owned())]
        {
            if is_unchanged {
                self.renew(&key, &value, ttl).await?;
            } else {
                self.write(&key, Write::set(&value).with_ttl(whole_seconds(ttl))).await?;
            }
        }
        Ok(())
    }

    /// Removes all that a machine has published about a unit.
    pub async fn remove_state(&self, unit: &str, machine: &str) -> WriteResult {
        self.clear_heartbeat(unit, machine).await?;
        if self.view.read(|cluster| cluster.states().legacy(unit, machine).is_some()) {
            match self.remove(&Key::LegacyState(unit.to_owned()), Expect::Anything).await {
                // A worker learns in this way that another machine has replaced it.
                Err(failure) if failure.is(Code::TestFailed) => {}
                removed => removed?,
            }
        }
        let key = Key::State { unit: unit.to_owned(), machine: machine.to_owned() };
        self.remove(&key, Expect::Anything).await?;
        if self.view.read(|cluster| cluster.states().current(unit).is_empty()) {
            // Directories never expire. The store keeps this one if another machine has written to it.
            let empty = Delete { recursive: false, dir: true, expect: Expect::Anything };
            self.keys.delete(&self.paths.states(unit), empty).await.ok();
        }
        Ok(())
    }

    pub async fn register(
        &self,
        machine: &MachineObject,
        ttl: Duration,
        expect: Expect,
    ) -> WriteResult {
        let write = Write::set(to_json(machine)).with_ttl(whole_seconds(ttl)).expecting(expect);
        self.put(&Key::Machine(machine.id.clone()), write).await.map(drop)
    }

    /// Writes or renews the room of a machine. It must come before the registration, and outlast it.
    pub async fn save_room(
        &self,
        machine: &MachineObject,
        vitals: Option<Vitals>,
        copies: Option<Copies>,
        ttl: Duration,
    ) -> WriteResult {
        let Some(room) = machine.room else { return Ok(()) };
        let mut object = RoomObject {
            room,
            conditions: machine.conditions.clone(),
            features: machine.features,
            vitals,
            copies,
        };
        // The store would refuse a worker's key, and the machine would lose its units.
        if to_json(&object).len() > WORKER_VALUE_BYTES_MAX {
            object.vitals.iter_mut().for_each(|vitals| vitals.containers.clear());
        }
        self.renew(&Key::Room(machine.id.clone()), &to_json(&object), ttl * 2).await
    }

    /// Names the machines that do not answer a witness, for some time.
    pub async fn testify(
        &self,
        witness: &str,
        silent: &BTreeSet<String>,
        ttl: Duration,
    ) -> WriteResult {
        let key = Key::Witness(witness.to_owned());
        if silent.is_empty() {
            return self.remove(&key, Expect::Anything).await;
        }
        self.renew(&key, &to_json(silent), ttl).await
    }

    /// Renews the registration of a machine, or registers it again.
    pub async fn renew_presence(&self, machine: &MachineObject, ttl: Duration) -> WriteResult {
        self.renew(&Key::Machine(machine.id.clone()), &to_json(machine), ttl).await
    }

    /// Reads the registration of a machine and the index of its last write.
    pub async fn presence(&self, id: &str) -> Result<Option<(MachineObject, u64)>, KeysFailure> {
        let found = self.get(&Key::Machine(id.to_owned())).await?;
        Ok(found.and_then(|(value, index, _)| Some((serde_json::from_str(&value).ok()?, index))))
    }

    /// Removes the registration of a machine.
    pub async fn unregister(&self, id: &str) -> WriteResult {
        self.delete(&Key::Machine(id.to_owned()), Expect::Anything).await?;
        self.delete(&Key::Room(id.to_owned()), Expect::Anything).await.map(drop)
    }

    /// Changes dynamic metadata. An empty value hides the configured one.
    pub async fn set_metadata(&self, change: &MetadataChange) -> WriteResult {
        let key = Key::Metadata { machine: change.machine.clone(), key: change.key.clone() };
        self.set(&key, change.value.clone().unwrap_or_default()).await
    }

    /// Reads the engine's lease.
    pub async fn lease(&self) -> Result<Option<StoredLease>, KeysFailure> {
        let found = self.get(&Key::EngineLeader).await?;
        Ok(found.map(|(value, index, left)| StoredLease {
            lease: LeaseObject::parse(&value),
            index,
            left,
        }))
    }

    /// Writes the engine's lease and returns its index.
    pub async fn take_lease(
        &self,
        lease: &LeaseObject,
        ttl: Duration,
        expect: Expect,
    ) -> Result<u64, KeysFailure> {
        let write = Write::set(to_json(lease)).with_ttl(ttl).expecting(expect);
        let answer = self.put(&Key::EngineLeader, write).await?;
        self.record_write(&Key::EngineLeader, Some(&to_json(lease)), &answer);
        Ok(index_of(&answer))
    }

    /// Releases the engine's lease.
    pub async fn drop_lease(&self, index: u64) -> WriteResult {
        self.delete(&Key::EngineLeader, Expect::Index(index)).await.map(drop)
    }

    /// Raises the engine version, unless it has changed since.
    pub async fn raise_engine_version(&self, from: u64, to: u64) -> WriteResult {
        let found = self.get(&Key::EngineVersion).await?;
        let expect = match found {
            Some((value, _, _)) if value.trim().parse::<u64>().unwrap_or(0) > from => return Ok(()),
            Some((_, index, _)) => Expect::Index(index),
            None => Expect::Absent,
        };
        let write = Write::set(to.to_string()).expecting(expect);
        self.write(&Key::EngineVersion, write).await
    }

    async fn set(&self, key: &Key, value: String) -> WriteResult {
        self.write(key, Write::set(value)).await
    }

    async fn set_or_remove(&self, key: &Key, value: Option<String>) -> WriteResult {
        match value {
            Some(value) => self.set(key, value).await,
            None => self.remove(key, Expect::Anything).await,
        }
    }

    async fn swap(&self, key: &Key, value: String, index: Option<u64>) -> WriteResult {
        let expect = index.map_or(Expect::Absent, Expect::Index);
        self.write(key, Write::set(value).expecting(expect)).await
    }

    async fn write(&self, key: &Key, write: Write) -> WriteResult {
        let value = write.value.clone();
        let answer = self.put(key, write).await?;
        self.record_write(key, Some(&value), &answer);
        Ok(())
    }

    async fn renew(&self, key: &Key, value: &str, ttl: Duration) -> WriteResult {
        self.keys.renew(&self.paths.path(key), value, whole_seconds(ttl)).await.map(drop)
    }

    async fn remove(&self, key: &Key, expect: Expect) -> WriteResult {
        if let Some(answer) = self.delete(key, expect).await? {
            self.record_write(key, None, &answer);
        }
        Ok(())
    }

    /// Removes a key, unless another value has replaced this one.
    async fn remove_own(&self, key: &Key, value: String) -> WriteResult {
        match self.remove(key, Expect::Value(value)).await {
            Err(failure) if failure.is(Code::TestFailed) => Ok(()),
            removed => removed,
        }
    }

    fn record_write(&self, key: &Key, value: Option<&str>, answer: &KeysResponse) {
        let path = self.paths.path(key);
        self.view.update(|cluster| cluster.record_write(&path, value, index_of(answer)));
    }

    async fn put(&self, key: &Key, write: Write) -> Result<KeysResponse, KeysFailure> {
        self.keys.put(&self.paths.path(key), write).await
    }

    /// Deletes a key. Returns `None` if it does not exist.
    async fn delete(&self, key: &Key, expect: Expect) -> Result<Option<KeysResponse>, KeysFailure> {
        let delete = Delete { recursive: false, dir: false, expect };
        match self.keys.delete(&self.paths.path(key), delete).await {
            Ok(answer) => Ok(Some(answer)),
            Err(failure) if failure.is(Code::KeyNotFound) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Reads the value, index and remaining TTL of a key, with a quorum read.
    async fn get(&self, key: &Key) -> Result<Option<(String, u64, Duration)>, KeysFailure> {
        let answer = match self.keys.get(&self.paths.path(key), Read::QUORUM).await {
            Ok(answer) => answer,
            Err(failure) if failure.is(Code::KeyNotFound) => return Ok(None),
            Err(failure) => return Err(failure),
        };
        let node = answer.event.node.unwrap_or_default();
        let left = Duration::from_secs(u64::try_from(node.ttl).unwrap_or(0));
        Ok(node.value.map(|value| (value, node.modified_index, left)))
    }
}

/// Returns the index of the write, or the store's index if the answer has none.
fn index_of(answer: &KeysResponse) -> u64 {
    answer.event.node.as_ref().map_or(answer.index, |node| node.modified_index)
}

fn to_json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("values of the registry have string keys only")
}
