//! State of the cluster, as the registry describes it.
//!
//! Pure. The input is the changes from the store's mirror, and this daemon's own writes, which take
//! effect before the mirror delivers them. Each unit file is parsed once.
//!
//! **Not here:** decisions, which belong to `schedule` and `plan`.

mod changes;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use crate::daemon::agent::plan::DesiredUnits;
use crate::daemon::data::catalog::Catalog;
use crate::daemon::index::JobIndex;
use crate::daemon::job::{Job, Unit};
use crate::daemon::services::responses::Suspicion;
use crate::daemon::services::{Service, Services};
use crate::daemon::stacks::Stacks;
use crate::daemon::states::States;
use fleet_api::wire::events::Attendance;
use fleet_api::wire::registry::{
    JobState, LeaseObject, MachineObject, RegistryPaths, RoomObject, StateObject, Transit,
};
use fleet_api::wire::vitals::Vitals;
use fleet_api::wire::{UnitFile, UnitHash};

/// Number of witnesses that must agree. A single one may have a broken link.
const WITNESSES_MIN: usize = 2;

/// Tasks that a change triggers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impact {
    /// None.
    None,
    /// None, but the API shows the change.
    Readers,
    /// The engine, the agent and the publisher, which may have to act.
    Deciders,
}

/// Unit file in the registry.
#[derive(Debug, Clone)]
pub struct StoredFile {
    pub file: Arc<UnitFile>,
    /// Index of its last write.
    pub index: u64,
}

/// State of the cluster.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    paths: RegistryPaths,
    jobs: BTreeMap<String, Job>,
    files: BTreeMap<UnitHash, StoredFile>,
    index: JobIndex,
    machine_objects: BTreeMap<String, MachineObject>,
    dynamic_metadata: BTreeMap<String, BTreeMap<String, String>>,
    rooms: BTreeMap<String, RoomObject>,
    /// Machine objects merged with their rooms and dynamic metadata.
    machines: BTreeMap<String, MachineObject>,
    /// Machines whose registration was removed before it expired.
    left: BTreeSet<String>,
    /// Machines that do not answer a witness, by its id.
    testimonies: BTreeMap<String, BTreeSet<String>>,
    /// Deploys whose new instances answer worse than the old ones, by service. Only the leader knows them.
    suspicions: BTreeMap<String, Suspicion>,
    states: States,
    /// Requested moves: machines by unit.
    moves: BTreeMap<String, String>,
    /// Moves under way, by unit.
    transits: BTreeMap<String, Transit>,
    catalog: Catalog,
    /// Units that restarts have not made healthy.
    wanting_to_move: BTreeSet<String>,
    services: Services,
    stacks: Stacks,
    /// Units of this machine, and the number of all states. If this is set, the rest has only own writes.
    feed: Option<(DesiredUnits, usize)>,
    /// Number of changes that may need a decision.
    revision: u64,
    /// Revision of the last change of each machine or of its units.
    machine_revisions: BTreeMap<String, u64>,
    /// Revision of the last change that concerns all machines.
    shared_revision: u64,
    /// Index of the last change from the mirror.
    mirrored_index: u64,
    leader: Option<LeaseObject>,
    engine_version: u64,
    /// Index of each own write that the mirror has not delivered yet.
    own_writes: BTreeMap<String, u64>,
}

impl Cluster {
    pub fn new(paths: RegistryPaths) -> Self {
        Self { paths, ..Self::default() }
    }

    /// Returns all existing units, by name.
    pub fn jobs(&self) -> impl Iterator<Item = (&str, &Job)> {
        self.jobs_after("")
    }

    /// Returns the existing units whose names follow this one.
    pub fn jobs_after(&self, name: &str) -> impl Iterator<Item = (&str, &Job)> {
        let jobs = self.jobs.range::<str, _>((Excluded(name), Unbounded));
        jobs.filter(|(_, job)| job.hash.is_some()).map(|(name, job)| (&**name, job))
    }

    /// Returns the existing units whose files have arrived.
    pub fn units(&self) -> impl Iterator<Item = &Arc<Unit>> {
        self.jobs().filter_map(|(_, job)| job.unit.as_ref())
    }

    /// Returns a unit, if it exists.
    pub fn job(&self, name: &str) -> Option<&Job> {
        self.jobs.get(name).filter(|job| job.hash.is_some())
    }

    /// Returns the registered machines with all metadata, by id.
    pub fn machines(&self) -> &BTreeMap<String, MachineObject> {
        &self.machines
    }

    /// Returns `true` if several machines say that a registered one does not answer.
    pub fn is_silent(&self, id: &str) -> bool {
        let witnesses = self.testimonies.values().filter(|silent| silent.contains(id));
        witnesses.count() >= WITNESSES_MIN && self.machines.contains_key(id)
    }

    /// Returns `true` for a machine that copies the logs of others. It has to follow the whole registry.
    pub fn keeps_copies(&self, machine: &MachineObject) -> bool {
        let feeding = self.leader.as_ref().and_then(|lease| lease.feeding.as_ref());
        machine.features.history
            && !machine.features.worker
            && machine.may_lead()
            && feeding.is_none_or(|feeding| feeding.engines.contains(&machine.id))
    }

    /// Returns the suspicion against the version of a service that is being deployed.
    pub fn suspicion(&self, service: &Service) -> Option<&Suspicion> {
        let next = service.record.next()?.number;
        self.suspicions.get(service.name.as_str()).filter(|it| it.version == next)
    }

    pub fn set_suspicions(&mut self, all: BTreeMap<String, Suspicion>) -> Impact {
        if self.suspicions == all {
            return Impact::None;
        }
        self.suspicions = all;
        self.revision += 1;
        Impact::Deciders
    }

    /// Returns the way in which an absent machine has gone. It is lost unless it was seen to leave.
    pub fn absence_of(&self, id: &str) -> Attendance {
        if self.left.contains(id) { Attendance::Left } else { Attendance::Lost }
    }

    /// Returns the report of a machine about itself. Older daemons have none.
    pub fn vitals(&self, id: &str) -> Option<&Vitals> {
        self.rooms.get(id)?.vitals.as_ref()
    }

    /// Returns the dynamic metadata of a machine, even if it is not registered.
    pub fn dynamic_metadata(&self, id: &str) -> Option<&BTreeMap<String, String>> {
        self.dynamic_metadata.get(id)
    }

    /// Returns the units by their place.
    pub fn index(&self) -> &JobIndex {
        &self.index
    }

    /// Returns the requested moves: machines by unit.
    pub fn moves(&self) -> &BTreeMap<String, String> {
        &self.moves
    }

    /// Returns the moves under way, by unit.
    pub fn transits(&self) -> &BTreeMap<String, Transit> {
        &self.transits
    }

    /// Returns the machines by the names of the data that they have.
    pub fn data(&self) -> &BTreeMap<String, String> {
        self.catalog.homes()
    }

    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Returns the machine of data. A new directory belongs to the machine of one above or below it.
    pub fn home_of(&self, name: &str) -> Option<&String> {
        let homes = self.data();
        let above = name.rmatch_indices('/').find_map(|(end, _)| homes.get(&name[..end]));
        let start = format!("{name}/");
        let below =
            homes.range(start.clone()..).next().filter(|(other, _)| other.starts_with(&start));
        homes.get(name).or(above).or(below.map(|(_, home)| home))
    }

    /// Returns the units that restarts have not made healthy.
    pub fn wanting_to_move(&self) -> &BTreeSet<String> {
        &self.wanting_to_move
    }

    pub fn services(&self) -> &Services {
        &self.services
    }

    pub fn stacks(&self) -> &Stacks {
        &self.stacks
    }

    /// Returns the units of this machine, if only its feed is known.
    pub fn feed(&self) -> Option<&DesiredUnits> {
        self.feed.as_ref().map(|(desired, _)| desired)
    }

    /// Returns the number of states in the registry.
    pub fn state_count(&self) -> usize {
        self.feed.as_ref().map_or_else(|| self.states.count(), |(_, states)| *states)
    }

    /// Returns the machine that reports a unit as launched.
    pub fn heartbeat(&self, unit: &str) -> Option<&str> {
        self.jobs.get(unit)?.heartbeat.as_deref()
    }

    /// Returns the number of changes so far that may need a decision.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the revision of the last change that concerns a machine or its units.
    pub fn revision_of(&self, machine: &str) -> u64 {
        self.machine_revisions.get(machine).copied().unwrap_or(0).max(self.shared_revision)
    }

    pub fn states(&self) -> &States {
        &self.states
    }

    pub fn state(&self, unit: &str, machine: &str) -> Option<&StateObject> {
        self.states.on(unit, machine).or_else(|| self.states.legacy(unit, machine))
    }

    /// Returns the registered machines on which a unit runs, starts or stops.
    pub fn running_on(&self, unit: &str) -> impl Iterator<Item = &str> {
        let running = self.states.current(unit).iter().filter(|state| is_running(state));
        running
            .map(|state| state.machine_state.id.as_str())
            .filter(|id| self.machines.contains_key(*id))
    }

    /// Returns the current state of a unit; `None` for a global one.
    pub fn current_state(&self, name: &str, job: &Job) -> Option<JobState> {
        if job.is_global() {
            return None;
        }
        let Some(target) = &job.target else { return Some(JobState::Inactive) };
        Some(match self.state(name, target) {
            None => JobState::Inactive,
            Some(_) if job.heartbeat.as_ref() == Some(target) => JobState::Launched,
            Some(_) => JobState::Loaded,
        })
    }

    /// Returns the holder of the engine's lease.
    pub fn leader(&self) -> Option<&LeaseObject> {
        self.leader.as_ref()
    }

    /// Returns the engine version in the registry.
    pub fn engine_version(&self) -> u64 {
        self.engine_version
    }

    /// Returns the unit files in the registry.
    pub fn files(&self) -> &BTreeMap<UnitHash, StoredFile> {
        &self.files
    }
}

fn is_running(state: &StateObject) -> bool {
    !matches!(state.active_state.as_str(), "inactive" | "failed" | "")
}

/// Builds clusters for tests from registry entries.
#[cfg(test)]
pub(crate) mod build {
    use super::*;
    use fleet_api::wire::registry::{JobObject, Key, UnitObject};

    pub(crate) fn machine(cluster: &mut Cluster, id: &str, metadata: &[(&str, &str)]) {
        let metadata = metadata.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        cluster.assume(&Key::Room(id.into()), Some(r#"{"Memory":0,"MilliCPUs":0,"Stacks":true}"#));
        let object = MachineObject { id: id.into(), metadata, ..MachineObject::default() };
        cluster.assume_json(&Key::Machine(id.into()), &object);
    }

    /// Fills the disk of a machine.
    pub(crate) fn full_disk(cluster: &mut Cluster, id: &str) {
        let room = r#"{"Memory":0,"MilliCPUs":0,"Conditions":{"fullDisks":[{"path":"/","bytesPercent":97}]}}"#;
        cluster.assume(&Key::Room(id.into()), Some(room));
    }

    /// Adds a launched unit with these lines in `[X-Fleet]`.
    pub(crate) fn unit(cluster: &mut Cluster, name: &str, fleet: &str) -> UnitHash {
        let text = format!("[Service]\nExecStart=/bin/true\n[X-Fleet]\n{fleet}\n");
        let file = UnitFile::parse(&text).unwrap();
        cluster.assume_json(&Key::Unit(file.hash()), &UnitObject { raw: file.canonical() });
        let object = JobObject { name: name.into(), unit_hash: file.hash() };
        cluster.assume_json(&Key::JobObject(name.into()), &object);
        target_state(cluster, name, JobState::Launched);
        file.hash()
    }

    /// Sets the desired state of a unit.
    pub(crate) fn target_state(cluster: &mut Cluster, name: &str, state: JobState) {
        cluster.assume(&Key::JobTargetState(name.into()), Some(state.as_str()));
    }

    /// Sets the machine of a unit.
    pub(crate) fn target(cluster: &mut Cluster, name: &str, machine: Option<&str>) {
        cluster.assume(&Key::JobTarget(name.into()), machine);
    }

    /// Sets the state of a unit on a machine.
    pub(crate) fn state(cluster: &mut Cluster, unit: &str, machine: &str, active: Option<&str>) {
        let state = active.map(|active| StateObject {
            active_state: active.into(),
            machine_state: MachineObject { id: machine.into(), ..MachineObject::default() },
            ..StateObject::default()
        });
        let key = Key::State { unit: unit.into(), machine: machine.into() };
        cluster.assume(&key, state.map(|state| serde_json::to_string(&state).unwrap()).as_deref());
    }
}
