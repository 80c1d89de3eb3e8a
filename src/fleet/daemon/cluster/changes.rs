//! Applies the changes of the registry to the state of the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::daemon::agent::plan::DesiredUnits;
use crate::daemon::cluster::{Cluster, Impact, StoredFile, is_running};
use crate::daemon::job::{Job, Unit};
use fleet_api::wire::copies::Copies;
use fleet_api::wire::data::Home;
use fleet_api::wire::registry::{
    Feed, JobObject, JobState, Key, LeaseObject, MachineObject, RoomObject, StateObject, UnitObject,
};
use fleet_api::wire::vitals::Vitals;
use fleet_api::wire::{UnitFile, UnitHash, UnitName};
use rpc::mirror::{Change, Snapshot};
use rpc::wire::keys_v2::Action;

/// Number of own writes at which those are forgotten that the mirror has passed without delivering them.
const OWN_WRITES_MAX: usize = 16_384;

/// Number of machines whose orderly leave is remembered.
const LEFT_MAX: usize = 1_024;

/// Reason why a value of the registry is invalid.
type Invalid = Box<dyn std::error::Error>;

impl Cluster {
    /// Applies a change from the mirror.
    pub fn apply(&mut self, change: &Change) -> Impact {
        match change {
            Change::Listed(snapshot) => {
                self.relist(snapshot);
                Impact::Deciders
            }
            Change::Changed { index, path, value, action } => {
                if value.is_none() {
                    self.note_removal(path, *action);
                }
                self.mirrored_index = *index;
                if self.own_writes.get(path).is_some_and(|ours| ours > index) {
                    return Impact::None;
                }
                self.own_writes.remove(path);
                self.put(path, value.as_deref(), *index)
            }
            Change::Lost { .. } => Impact::None,
        }
    }

    fn note_removal(&mut self, path: &str, action: Action) {
        let Some(Key::Machine(id)) = self.paths.key(path) else { return };
        if self.left.len() >= LEFT_MAX {
            self.left.clear();
        }
        self.left.extend((action != Action::Expire).then_some(id));
    }

    /// Applies an own write, which has this index in the store.
    pub fn record_write(&mut self, path: &str, value: Option<&str>, index: u64) -> Impact {
        if self.feed.is_some() {
            return self.put(path, value, index);
        }
        if index < self.mirrored_index
            || self.own_writes.get(path).is_some_and(|written| *written > index)
        {
            return Impact::None;
        }
        if self.own_writes.len() >= OWN_WRITES_MAX {
            self.own_writes.retain(|_, ours| *ours > self.mirrored_index);
        }
        self.own_writes.insert(path.to_owned(), index);
        self.put(path, value, index)
    }

    /// Applies a write that has not happened, to a copy on which changes are tried.
    pub fn assume(&mut self, key: &Key, value: Option<&str>) {
        let path = self.paths.path(key);
        self.put(&path, value, 0);
    }

    /// The same for a JSON value.
    pub fn assume_json(&mut self, key: &Key, value: &impl serde::Serialize) {
        self.assume(key, Some(&serde_json::json!(value).to_string()));
    }

    /// Applies the removal of a unit.
    pub fn record_destroy(&mut self, unit: &str, index: u64) -> Impact {
        let owned = || unit.to_owned();
        for key in [
            Key::JobObject(owned()),
            Key::JobTarget(owned()),
            Key::JobTargetState(owned()),
            Key::JobHeartbeat(owned()),
            Key::Service(owned()),
        ] {
            let path = self.paths.path(&key);
            self.record_write(&path, None, index);
        }
        Impact::Deciders
    }

    /// Applies the feed of this machine. One that `is_new` after a gap makes the machine publish all states again.
    pub fn put_feed(
        &mut self,
        machine: &str,
        feed: &Feed,
        desired: DesiredUnits,
        states: usize,
        is_new: bool,
    ) -> Impact {
        if is_new {
            *self = Self { revision: self.revision, ..Self::new(self.paths.clone()) };
        }
        for unit in &feed.leftovers {
            if self.states.on(unit, machine).is_none() {
                self.states.put(unit, machine, Some(StateObject::default()));
            }
        }
        self.dynamic_metadata.insert(machine.to_owned(), feed.metadata.clone());
        self.feed = Some((desired, states));
        self.revision += 1;
        self.shared_revision = self.revision;
        Impact::Deciders
    }

    fn relist(&mut self, snapshot: &Snapshot) {
        let (revision, left) = (self.revision + 1, std::mem::take(&mut self.left));
        *self = Self {
            revision,
            left,
            mirrored_index: snapshot.index,
            ..Self::new(self.paths.clone())
        };
        // In this order, `unit/` comes before the jobs that need its files.
        for (path, entry) in snapshot.entries.iter().rev() {
            self.put(path, Some(&entry.value), entry.modified_index);
        }
        self.shared_revision = self.revision;
    }

    /// Applies a value. An invalid one changes nothing, so that it stops no unit.
    fn put(&mut self, path: &str, value: Option<&str>, index: u64) -> Impact {
        let Some(key) = self.paths.key(path) else { return Impact::None };
        let impact = self.put_key(key, value, index).unwrap_or_else(|why| {
            tracing::warn!(key = %path, %why, "invalid value in the registry; ignored");
            Impact::None
        });
        self.revision += u64::from(impact == Impact::Deciders);
        impact
    }

    fn put_key(&mut self, key: Key, value: Option<&str>, index: u64) -> Result<Impact, Invalid> {
        let text = || value.map(str::to_owned);
        match key {
            Key::JobObject(name) => {
                let hash = parsed::<JobObject>(value)?.map(|object| object.unit_hash);
                let unit = hash.map(|hash| self.unit(&name, hash)).transpose()?.flatten();
                self.edit_job(name, |job| (job.hash, job.unit) = (hash, unit));
            }
            Key::JobTarget(unit) => self.edit_job(unit, |job| job.target = text()),
            Key::JobTargetState(unit) => {
                let state = value.and_then(JobState::parse).unwrap_or_default();
                self.edit_job(unit, |job| job.target_state = state);
            }
            Key::JobHeartbeat(unit) if value.is_some() => {
                self.jobs.entry(unit).or_default().heartbeat = text();
                return Ok(Impact::Readers);
            }
            Key::JobHeartbeat(unit) => self.edit_job(unit, |job| job.heartbeat = None),
            Key::Unit(hash) => return self.put_file(hash, parsed(value)?, index),
            Key::LegacyState(unit) => {
                self.states.put_legacy(&unit, parsed(value)?);
                return Ok(Impact::Readers);
            }
            Key::State { unit, machine } => {
                return Ok(self.put_state(&unit, &machine, parsed(value)?));
            }
            Key::Machine(id) => {
                let object = parsed::<MachineObject>(value)?;
                if object.as_ref().is_some_and(|object| object.id != id) {
                    return Err("`ID` differs from the key".into());
                }
                if object.is_some() {
                    self.left.remove(&id);
                }
                if object.is_some() != self.machine_objects.contains_key(&id) {
                    self.mark_homes_changed(self.catalog.reported_by(&id).cloned().collect());
                }
                replace(&mut self.machine_objects, id.clone(), object);
                return Ok(self.merge_metadata(&id));
            }
            Key::Room(id) => return Ok(self.put_room(&id, parsed(value)?)),
            Key::Metadata { machine, key } => {
                replace(self.dynamic_metadata.entry(machine.clone()).or_default(), key, text());
                return Ok(self.merge_metadata(&machine));
            }
            Key::Witness(id) => replace(&mut self.testimonies, id, parsed(value)?),
            Key::Move(unit) => replace(&mut self.moves, unit, text()),
            Key::Transit(unit) => replace(&mut self.transits, unit, parsed(value)?),
            Key::Data(name) => {
                let machine = parsed::<Home>(value)?.map(|home| home.machine);
                self.catalog.put_home(&name, machine, index);
                self.shared_revision = self.revision + 1;
            }
            Key::Newest(name) => {
                self.catalog.put_record(&name, parsed(value)?, index);
                self.mark_homes_changed(vec![name]);
            }
            Key::Lock(key) => {
                if !self.catalog.put_lock(&key, parsed(value)?) {
                    return Ok(Impact::None);
                }
                self.shared_revision = self.revision + 1;
            }
            Key::Image { unit, essence } => {
                self.services.put_image(&unit.parse()?, essence, parsed(value)?);
                self.shared_revision = self.revision + 1;
            }
            Key::Service(unit) => {
                self.services.put(&unit.parse()?, parsed(value)?, index);
                self.shared_revision = self.revision + 1;
            }
            Key::Version { unit, hash } => {
                let file = parsed::<UnitObject>(value)?
                    .map(|object| UnitFile::parse(&object.raw))
                    .transpose()?;
                self.services.put_file(&unit.parse()?, hash, file);
            }
            Key::Stack(name) => self.stacks.put(name, parsed(value)?, index),
            Key::EngineLeader => return Ok(self.put_leader(value)),
            Key::EngineVersion => {
                self.engine_version = value.and_then(|text| text.trim().parse().ok()).unwrap_or(0);
            }
        }
        Ok(Impact::Deciders)
    }

    fn put_room(&mut self, id: &str, mut room: Option<RoomObject>) -> Impact {
        room.iter_mut().flat_map(|room| &mut room.vitals).for_each(Vitals::tame);
        let mut report = room.as_mut().and_then(|room| room.copies.take());
        report.iter_mut().for_each(Copies::tame);
        replace(&mut self.rooms, id.to_owned(), room);

        let impact = self.merge_metadata(id);
        let Some(names) = self.catalog.put_report(id, report) else { return impact };
        self.mark_homes_changed(names);
        Impact::Deciders
    }

    /// Marks the machines of some data as changed by the next revision.
    fn mark_homes_changed(&mut self, names: Vec<String>) {
        for home in names.into_iter().filter_map(|name| self.catalog.homes().get(&name)) {
            self.machine_revisions.insert(home.clone(), self.revision + 1);
        }
    }

    fn edit_job(&mut self, unit: String, how: impl FnOnce(&mut Job)) {
        let mut job = self.jobs.remove(&unit).unwrap_or_default();
        self.mark_changed(&unit, &job);
        self.index.remove(&unit, &job);
        how(&mut job);
        self.index.insert(&unit, &job);
        self.mark_changed(&unit, &job);
        if job != Job::default() {
            self.jobs.insert(unit, job);
        }
    }

    /// Marks the machines that a job concerns as changed by the next revision.
    fn mark_changed(&mut self, unit: &str, job: &Job) {
        if self.index.global.contains_key(unit) || self.index.replacing.contains_key(unit) {
            self.shared_revision = self.revision + 1;
        } else if let Some(machine) = &job.target {
            self.machine_revisions.insert(machine.clone(), self.revision + 1);
        }
    }

    /// Returns a unit; `None` if its file has not arrived.
    fn unit(&self, name: &str, hash: UnitHash) -> Result<Option<Arc<Unit>>, Invalid> {
        let name = UnitName::parse(name)?;
        Ok(self
            .files
            .get(&hash)
            .map(|stored| Arc::new(Unit::with_hash(name, stored.file.clone(), hash))))
    }

    fn put_file(
        &mut self,
        hash: UnitHash,
        object: Option<UnitObject>,
        index: u64,
    ) -> Result<Impact, Invalid> {
        let Some(object) = object else {
            // Jobs keep their copy.
            self.files.remove(&hash);
            return Ok(Impact::None);
        };
        self.files
            .insert(hash, StoredFile { file: Arc::new(UnitFile::parse(&object.raw)?), index });
        let of_this = |name: &&String| self.jobs[*name].hash == Some(hash);
        let arrived: Vec<String> = self.index.incomplete.iter().filter(of_this).cloned().collect();
        for name in &arrived {
            let unit = self.unit(name, hash)?;
            self.edit_job(name.clone(), |job| job.unit = unit);
        }
        Ok(if arrived.is_empty() { Impact::None } else { Impact::Deciders })
    }

    fn put_state(&mut self, unit: &str, machine: &str, state: Option<StateObject>) -> Impact {
        let before = self.states.on(unit, machine);
        // A unit that has stopped may start elsewhere, and a deleted state may have to return.
        let needs_action = state.as_ref().is_none_or(|state| {
            (before.is_some_and(is_running) && !is_running(state))
                || before.and_then(|before| before.health.as_ref()) != state.health.as_ref()
        });
        let health = state.as_ref().and_then(|state| state.health.as_ref());
        if health.is_some_and(|report| report.wants_to_move) {
            self.wanting_to_move.insert(unit.to_owned());
        } else {
            self.wanting_to_move.remove(unit);
        }
        if needs_action {
            self.machine_revisions.insert(machine.to_owned(), self.revision + 1);
        }
        self.states.put(unit, machine, state);
        if needs_action { Impact::Deciders } else { Impact::Readers }
    }

    fn put_leader(&mut self, value: Option<&str>) -> Impact {
        let leader = value.map(LeaseObject::parse);
        if leader == self.leader {
            return Impact::None;
        }
        self.leader = leader;
        Impact::Deciders
    }

    fn merge_metadata(&mut self, id: &str) -> Impact {
        let none = BTreeMap::new();
        let dynamic = self.dynamic_metadata.get(id).unwrap_or(&none);
        let room = self.rooms.get(id);
        let merged = self.machine_objects.get(id).map(|object| MachineObject {
            room: room.map(|object| object.room),
            conditions: room.map_or_default(|object| object.conditions.clone()),
            features: room.map_or_default(|object| object.features),
            assigned: dynamic.keys().cloned().collect(),
            ..object.clone().with_metadata(dynamic)
        });
        if self.machines.get(id) == merged.as_ref() {
            return Impact::None;
        }
        replace(&mut self.machines, id.to_owned(), merged);
        self.machine_revisions.insert(id.to_owned(), self.revision + 1);
        Impact::Deciders
    }
}

fn parsed<T: serde::de::DeserializeOwned>(value: Option<&str>) -> serde_json::Result<Option<T>> {
    value.map(serde_json::from_str).transpose()
}

fn replace<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::cluster::build;
    use fleet_api::wire::RegistryPaths;

    fn changed(path: &str, value: Option<&str>, index: u64) -> Change {
        let action = Action::Set;
        Change::Changed { index, path: path.into(), value: value.map(str::to_owned), action }
    }

    #[test]
    fn unit_may_arrive_before_its_file() {
        let file = UnitFile::parse("[X-Fleet]\nGlobal=true\n").unwrap();
        let raw = serde_json::to_string(&UnitObject { raw: file.canonical() }).unwrap();
        let object = JobObject { name: "a.service".into(), unit_hash: file.hash() };
        let object = serde_json::to_string(&object).unwrap();
        let keys = [(Key::Unit(file.hash()), raw), (Key::JobObject("a.service".into()), object)];
        for order in [[0, 1], [1, 0]] {
            let mut cluster = Cluster::default();
            for at in order {
                cluster.assume(&keys[at].0, Some(&keys[at].1));
            }
            assert!(cluster.job("a.service").unwrap().is_global());
        }
    }

    #[test]
    fn older_change_does_not_undo_an_own_write() {
        let mut cluster = Cluster::default();
        build::unit(&mut cluster, "a.service", "");
        let path = RegistryPaths::default().path(&Key::JobTarget("a.service".into()));
        cluster.record_write(&path, Some("m2"), 10);
        cluster.apply(&changed(&path, Some("m1"), 8));
        assert_eq!(cluster.job("a.service").unwrap().target.as_deref(), Some("m2"));
        cluster.apply(&changed(&path, None, 11));
        assert_eq!(cluster.job("a.service").unwrap().target, None);
    }

    #[test]
    fn late_answer_does_not_undo_a_newer_change() {
        let mut cluster = Cluster::default();
        build::unit(&mut cluster, "a.service", "");
        let path = RegistryPaths::default().path(&Key::JobTarget("a.service".into()));
        cluster.apply(&changed(&path, None, 11));
        cluster.record_write(&path, Some("m2"), 10);
        assert_eq!(cluster.job("a.service").unwrap().target, None);
    }

    #[test]
    fn current_state_follows_target_state_and_heartbeat() {
        let mut cluster = Cluster::default();
        build::unit(&mut cluster, "a.service", "");
        let current = |cluster: &Cluster| {
            cluster.current_state("a.service", cluster.job("a.service").unwrap()).unwrap()
        };
        assert_eq!(current(&cluster), JobState::Inactive);
        build::target(&mut cluster, "a.service", Some("m1"));
        assert_eq!(current(&cluster), JobState::Inactive);
        build::state(&mut cluster, "a.service", "m1", Some("inactive"));
        assert_eq!(current(&cluster), JobState::Loaded);
        cluster.assume(&Key::JobHeartbeat("a.service".into()), Some("m2"));
        assert_eq!(current(&cluster), JobState::Loaded);
        cluster.assume(&Key::JobHeartbeat("a.service".into()), Some("m1"));
        assert_eq!(current(&cluster), JobState::Launched);
    }

    #[test]
    fn renewed_lease_or_presence_wakes_no_task() {
        let paths = RegistryPaths::default();
        let mut cluster = Cluster::default();
        build::machine(&mut cluster, "m1", &[]);
        let leader = paths.path(&Key::EngineLeader);
        let lease = r#"{"MachineID":"m1","Version":1}"#;
        assert_eq!(cluster.apply(&changed(&leader, Some(lease), 1)), Impact::Deciders);
        assert_eq!(cluster.apply(&changed(&leader, Some(lease), 2)), Impact::None);
        let object = serde_json::to_string(&cluster.machines()["m1"]).unwrap();
        let presence = paths.path(&Key::Machine("m1".into()));
        assert_eq!(cluster.apply(&changed(&presence, Some(&object), 3)), Impact::None);
        assert_eq!(cluster.apply(&changed(&presence, None, 4)), Impact::Deciders);
    }

    #[test]
    fn destroyed_unit_is_gone_at_once() {
        let mut cluster = Cluster::default();
        build::unit(&mut cluster, "a.service", "");
        cluster.record_destroy("a.service", 9);
        assert!(cluster.job("a.service").is_none());
        assert_eq!(cluster.jobs().count(), 0);
    }
}
