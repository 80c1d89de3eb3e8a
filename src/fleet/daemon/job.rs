//! One unit of the cluster, as the registry describes it.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::board::Board;
use fleet_api::wire::registry::JobState;
use fleet_api::wire::registry::Resources;
use fleet_api::wire::service::SECTION;
use fleet_api::wire::stack::STACK_KEY;
use fleet_api::wire::{Requirements, ServiceOptions, UnitFile, UnitHash, UnitName, boards, built};

/// Unit with its file.
#[derive(Debug, PartialEq, Eq)]
pub struct Unit {
    pub name: UnitName,
    /// Hash of the unit file.
    pub hash: UnitHash,
    /// Hash of the file without `Instances=`. Instances with the same one need no replacement.
    pub essence: UnitHash,
    pub file: Arc<UnitFile>,
    /// Scheduling requirements from its `[X-Fleet]` section.
    pub requirements: Requirements,
    /// Its `[X-Service]` section. One with a mistake, which only fleet 1.0 stores, counts as none.
    pub service: Option<Box<ServiceOptions>>,
    /// Digests of its images, of those that the members keep.
    pub images: BTreeSet<String>,
    /// Boards that its file allows.
    pub boards: BTreeSet<Board>,
}

impl Unit {
    /// Returns a unit and parses its requirements.
    pub fn new(name: UnitName, file: Arc<UnitFile>) -> Self {
        let hash = file.hash();
        Self::with_hash(name, file, hash)
    }

    /// The same for a file whose hash is known.
    pub fn with_hash(name: UnitName, file: Arc<UnitFile>, hash: UnitHash) -> Self {
        let service = ServiceOptions::read(&name, &file).ok().flatten().map(Box::new);
        let is_counted = service.as_ref().is_some_and(|options| options.instances.is_some());
        let essence = if is_counted { file.without(SECTION, "Instances").hash() } else { hash };
        let (requirements, images) =
            (Requirements::read(&name, &file), built::images_of(file.options()));
        let boards = boards::allowed_by(&file);
        Self { name, hash, essence, file, requirements, service, images, boards }
    }

    #[must_use]
    pub fn instance(&self, number: u32) -> Self {
        Self::with_hash(self.name.with_instance(number), self.file.clone(), self.hash)
    }

    /// Returns `true` if it has `[X-Service]`, and that fulfils `rule`.
    pub fn is(&self, rule: impl FnOnce(&ServiceOptions) -> bool) -> bool {
        self.service.as_deref().is_some_and(rule)
    }

    /// Returns the name of its stack.
    pub fn stack(&self) -> Option<&str> {
        self.file.values("Unit", STACK_KEY).last()
    }

    /// Returns the names of its `Data=`.
    pub fn data(&self) -> impl Iterator<Item = &str> {
        self.service.iter().flat_map(|options| &options.data).map(String::as_str)
    }

    /// Returns the names of its `Networks=`.
    pub fn networks(&self) -> impl Iterator<Item = &str> {
        self.service.iter().flat_map(|options| &options.membership.networks).map(String::as_str)
    }

    pub fn is_isolated(&self) -> bool {
        self.networks().next().is_some()
    }

    /// Returns a `Data=` that another unit has too.
    pub fn shared_data(&self, other: &Self) -> Option<&str> {
        self.data().find(|name| other.is(|options| options.data.contains(*name)))
    }

    /// Returns `true` if it does no harm that more of its instances run than it should have.
    pub fn may_overlap(&self) -> bool {
        let is_single =
            |it: &ServiceOptions| it.stays() || it.is_job || it.has_peers || it.stops_first;
        !self.requirements.fence && !self.is(is_single)
    }

    /// Returns `true` if a machine may have room for another one only after this one has stopped.
    pub fn takes_room(&self) -> bool {
        let reserves = |options: &ServiceOptions| {
            options.machine_ports().next().is_some() || options.needs != Resources::default()
        };
        !self.requirements.conflicts.is_empty() || self.is(reserves)
    }

    /// Returns `true` if it has a say in which other units its machine gets.
    pub fn is_constraining(&self) -> bool {
        let Requirements { conflicts, replaces, peers, .. } = &self.requirements;
        !(conflicts.is_empty() && replaces.is_empty() && peers.is_empty()) || self.service.is_some()
    }
}

/// Registry entries of one unit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Job {
    /// Hash of the unit file; `None` until the job object arrives.
    pub hash: Option<UnitHash>,
    /// Unit; `None` until its file arrives.
    pub unit: Option<Arc<Unit>>,
    /// Machine that the engine chose.
    pub target: Option<String>,
    /// Desired state.
    pub target_state: JobState,
    /// Machine that reports the unit as launched.
    pub heartbeat: Option<String>,
}

impl Job {
    /// Returns `true` if the unit runs on every suitable machine.
    pub fn is_global(&self) -> bool {
        self.unit.as_ref().is_some_and(|unit| unit.requirements.global)
    }

    /// Returns `true` if the unit should be on one machine.
    pub fn needs_machine(&self) -> bool {
        let is_placeable = |unit: &Unit| !unit.requirements.global && !unit.name.is_template();
        self.target_state != JobState::Inactive && self.unit.as_deref().is_some_and(is_placeable)
    }
}
