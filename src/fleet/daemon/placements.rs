//! Units on the registered machines, and the rules for adding one.
//!
//! Decisions change a [`Placements`] before they are written. It copies only the machines that change.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::daemon::cluster::Cluster;
use crate::daemon::data::rules::Standing;
use crate::daemon::index::MachineUnits;
use crate::daemon::job::Unit;
use crate::daemon::reject_reason::RejectReason;
use fleet_api::wire::isolation::CONTAINERS_MAX;
use fleet_api::wire::registry::{MachineObject, Resources};
use fleet_api::wire::service::ServiceOptions;

/// Checks that a machine may have the secrets of a unit that fits it otherwise. A worker can claim any metadata,
/// and choose the first digits of its id.
pub fn may_have_secrets(unit: &Unit, machine: &MachineObject) -> Result<(), RejectReason> {
    let requirements = &unit.requirements;
    if requirements.secrets.is_empty() {
        return Ok(());
    }
    if !machine.features.secrets {
        return Err(RejectReason::NoSecrets);
    }
    let is_proved = |key: &&String| {
        machine.assigned.contains(*key)
            && machine
                .metadata
                .get(*key)
                .is_some_and(|value| requirements.metadata[*key].contains(value))
    };
    let metadata = requirements.metadata.keys().find(|key| !is_proved(key));
    let metadata = metadata.map(|key| format!("`{key}`; give it that metadata by its token"));
    let id = requirements.machine_id.as_ref().filter(|id| **id != machine.id);
    let unproved = metadata.or_else(|| id.map(|_| "its short id; write all of it".to_owned()));
    unproved
        .filter(|_| machine.features.worker)
        .map_or(Ok(()), |requirement| Err(RejectReason::Unproved { requirement }))
}

/// Checks that a unit and its image are for the CPU of a machine.
pub fn suits_cpu(
    cluster: &Cluster,
    unit: &Unit,
    machine: &MachineObject,
) -> Result<(), RejectReason> {
    let board = machine.features.arch;
    if !unit.boards.contains(&board) {
        return Err(RejectReason::OtherCpu(board));
    }

    let services = cluster.services();
    let verdict = match unit.service.as_ref().and_then(|_| services.recorded_image(unit)) {
        Some(pin) => pin.variants.has(board),
        // 0.2.0 has recorded no images, and has known only amd64.
        None if !board.is_default() && unit.stack().is_some() => {
            let is_deployed =
                services.owner(&unit.name).or(services.get(unit.name.as_str())).is_some();
            (!is_deployed).then_some(true)
        }
        None => Some(true),
    };
    verdict.ok_or(RejectReason::UntriedCpu(board))?.ok_or(RejectReason::NoVariant(board))
}

fn knows_keys(unit: &Unit, machine: &MachineObject) -> bool {
    (machine.features.stacks || !unit.is(|options| options.needs_stacks))
        && (machine.features.sites
            || !unit.is(|options| options.frontend.is_unknown_to_old_balancers()))
}

/// State of a machine's disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Space {
    /// All have space.
    Enough,
    /// One is nearly full.
    Full,
}

impl Space {
    /// Both states, in the order in which their machines get units.
    pub const ALL: [Self; 2] = [Self::Enough, Self::Full];
}

/// Machine with its units.
#[derive(Debug)]
struct Candidate<'a> {
    machine: &'a MachineObject,
    scheduled: Cow<'a, MachineUnits>,
    global: Vec<&'a Arc<Unit>>,
}

impl<'a> Candidate<'a> {
    /// Returns a machine with its scheduled units, and the global ones that fit beside them.
    fn of(cluster: &'a Cluster, machine: &'a MachineObject) -> Self {
        let index = cluster.index();
        let scheduled = index.scheduled.get(&machine.id).map_or_default(Cow::Borrowed);
        let mut candidate = Self { machine, scheduled, global: Vec::new() };
        for unit in
            index.global.values().map(|unit| cluster.services().global_on(unit, &machine.id))
        {
            if unit.requirements.unmet_metadata(&machine.metadata).is_none()
                && suits_cpu(cluster, unit, machine).is_ok()
                && may_have_secrets(unit, machine).is_ok()
                && knows_keys(unit, machine)
                && (machine.features.networks || !unit.is_isolated())
                && candidate.conflict(unit).is_none()
                && candidate.has_room(&[unit]).is_ok()
            {
                candidate.global.push(unit);
            }
        }
        candidate
    }

    /// Checks the ports, addresses, memory and CPUs for units that come together.
    fn has_room(&self, group: &[&Unit]) -> Result<(), RejectReason> {
        let wanted = || group.iter().filter_map(|unit| unit.service.as_deref());
        let Some(mut free) = self.machine.room.filter(|_| wanted().next().is_some()) else {
            return Ok(());
        };
        let ports: BTreeSet<_> = wanted().flat_map(ServiceOptions::machine_ports).collect();
        let (joining, mut isolated) = (group.iter().filter(|unit| unit.is_isolated()).count(), 0);
        let others = self.scheduled.constrained.values().chain(self.global.iter().copied());
        for other in others.filter(|other| group.iter().all(|unit| unit.name != other.name)) {
            let Some(theirs) = &other.service else { continue };
            isolated += usize::from(other.is_isolated());
            if let Some(port) = theirs.machine_ports().find(|port| ports.contains(port)) {
                return Err(RejectReason::Port { port: port.number, unit: other.name.to_string() });
            }
            free.memory = free.memory.saturating_sub(theirs.needs.memory);
            free.milli_cpus = free.milli_cpus.saturating_sub(theirs.needs.milli_cpus);
        }
        if joining > 0 && isolated + joining > CONTAINERS_MAX {
            return Err(RejectReason::NoAddress);
        }

        let sum = |part: fn(Resources) -> u64| {
            wanted().map(|options| part(options.needs)).fold(0, u64::saturating_add)
        };
        let needs = Resources {
            memory: sum(|needs| needs.memory),
            milli_cpus: sum(|needs| needs.milli_cpus),
        };
        let fits = needs.memory <= free.memory && needs.milli_cpus <= free.milli_cpus;
        if fits { Ok(()) } else { Err(RejectReason::Resources { needs, free }) }
    }
    fn load(&self) -> usize {
        self.scheduled.names.len() + self.global.len()
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        let global = self.global.iter().map(|unit| unit.name.as_str());
        self.scheduled.names.iter().map(String::as_str).chain(global)
    }

    fn has(&self, name: &str) -> bool {
        self.scheduled.names.contains(name)
            || self.global.iter().any(|unit| unit.name.as_str() == name)
    }

    /// Returns another unit than `unit` whose own requirements fulfil `rule`.
    fn opposing_unit(&self, unit: &Unit, rule: impl Fn(&Unit) -> bool) -> Option<&str> {
        let mut others = self.scheduled.constrained.values().chain(self.global.iter().copied());
        others.find(|other| other.name != unit.name && rule(other)).map(|other| other.name.as_str())
    }

    /// Returns a unit on the machine that conflicts with `unit`.
    fn conflict(&self, unit: &Unit) -> Option<&str> {
        let name = unit.name.as_str();
        let requirements = &unit.requirements;
        let own =
            || self.names().find(|other| *other != name && requirements.conflicts_with(other));
        let theirs = self.opposing_unit(unit, |other| other.requirements.conflicts_with(name));
        theirs.or_else(|| if requirements.conflicts.is_empty() { None } else { own() })
    }
}

/// Returns the global units of a machine. They yield to scheduled units, and to those whose names sort first.
pub fn globals_on<'a>(cluster: &'a Cluster, machine: &'a MachineObject) -> Vec<&'a Arc<Unit>> {
    Candidate::of(cluster, machine).global
}

/// Placement of all units, including the decisions so far.
#[derive(Debug)]
pub struct Placements<'a> {
    cluster: &'a Cluster,
    /// Machines of the data that the decisions create.
    new_data: BTreeMap<String, String>,
    candidates: BTreeMap<&'a str, Candidate<'a>>,
    /// Machines that accept new units, by their number of units.
    by_load: BTreeSet<(usize, &'a str)>,
    /// Scheduled units that replace others.
    replacing: BTreeMap<String, Arc<Unit>>,
}

impl<'a> Placements<'a> {
    /// Returns the present placement.
    pub fn of(cluster: &'a Cluster) -> Self {
        let index = cluster.index();
        let candidate =
            |machine: &'a MachineObject| (machine.id.as_str(), Candidate::of(cluster, machine));
        let candidates: BTreeMap<_, _> = cluster.machines().values().map(candidate).collect();
        let open = candidates.iter().filter(|(_, candidate)| !candidate.machine.is_drained());
        let by_load = open.map(|(id, candidate)| (candidate.load(), *id)).collect();
        let replacing = index.replacing.clone();
        Self { cluster, new_data: BTreeMap::new(), candidates, by_load, replacing }
    }

    /// Returns the present placement, with the units that are between two machines at their destination.
    pub fn with_transits(cluster: &'a Cluster) -> Self {
        let mut placements = Self::of(cluster);
        for (name, transit) in cluster.transits() {
            if let Some(unit) = cluster
                .job(name)
                .filter(|job| job.target.is_none())
                .and_then(|job| job.unit.as_ref())
            {
                placements.add(unit, &transit.to);
            }
        }
        placements
    }

    /// Returns `true` if a machine is registered.
    pub fn has(&self, machine: &str) -> bool {
        self.candidates.contains_key(machine)
    }

    /// Returns the number of units on a machine.
    pub fn load(&self, machine: &str) -> usize {
        self.candidates.get(machine).map_or(0, Candidate::load)
    }

    /// Returns `true` if a machine has an instance of a unit's template.
    pub fn has_sibling(&self, unit: &Unit, machine: &str) -> bool {
        let start = format!("{}@", unit.name.prefix());
        let candidate = self.candidates.get(machine);
        candidate.is_some_and(|candidate| candidate.names().any(|name| name.starts_with(&start)))
    }

    /// Returns the machines that accept new units, those with the fewest first.
    pub fn open_machines(&self) -> impl DoubleEndedIterator<Item = &'a str> {
        self.by_load.iter().map(|(_, id)| *id)
    }

    /// Returns `true` if a disk of a registered machine is nearly full.
    fn is_full(&self, machine: &str) -> bool {
        self.candidates[machine].machine.is_full()
    }

    /// Puts a unit on a machine.
    pub fn add(&mut self, unit: &Arc<Unit>, machine: &str) {
        self.edit(machine, |units| units.insert(unit.name.as_str(), Some(unit)));
        for name in unit.data() {
            self.new_data.entry(name.to_owned()).or_insert_with(|| machine.to_owned());
        }
        if !unit.requirements.replaces.is_empty() {
            self.replacing.insert(unit.name.to_string(), unit.clone());
        }
    }

    /// Takes a unit off a machine.
    pub fn remove(&mut self, name: &str, machine: &str) {
        self.edit(machine, |units| units.remove(name));
        self.replacing.remove(name);
    }

    fn edit(&mut self, machine: &str, how: impl FnOnce(&mut MachineUnits)) {
        let Some(candidate) = self.candidates.get_mut(machine) else { return };
        let id = candidate.machine.id.as_str();
        let is_open = self.by_load.remove(&(candidate.load(), id));
        how(candidate.scheduled.to_mut());
        if is_open {
            self.by_load.insert((candidate.load(), id));
        }
    }

    /// Checks that a registered machine can run a unit, which may already be there.
    pub fn fits(&self, unit: &Unit, machine: &str) -> Result<(), RejectReason> {
        let candidate = &self.candidates[machine];
        let name = unit.name.as_str();
        let requirements = &unit.requirements;
        self.has_data(unit, machine)?;
        if !requirements.accepts_id(&candidate.machine.id) {
            let wanted = requirements.machine_id.clone().unwrap_or_default();
            return Err(RejectReason::OtherMachine { wanted });
        }
        if let Some(key) = requirements.unmet_metadata(&candidate.machine.metadata) {
            return Err(RejectReason::Metadata {
                key: key.to_owned(),
                wanted: requirements.metadata[key].iter().cloned().collect(),
                found: candidate.machine.metadata.get(key).cloned(),
            });
        }
        match suits_cpu(self.cluster, unit, candidate.machine) {
            // A lack of knowledge stops no unit.
            Err(RejectReason::UntriedCpu(_)) if candidate.scheduled.names.contains(name) => {}
            verdict => verdict?,
        }
        may_have_secrets(unit, candidate.machine)?;
        if let Some(peer) = requirements.peers.iter().find(|peer| !candidate.has(peer)) {
            return Err(RejectReason::Peer { unit: peer.clone() });
        }
        if let Some(other) = candidate.conflict(unit) {
            return Err(RejectReason::Conflict { unit: other.to_owned() });
        }
        if let Some(other) =
            candidate.opposing_unit(unit, |other| other.requirements.replaces(name))
        {
            return Err(RejectReason::ReplacedBy { unit: other.to_owned() });
        }
        if unit.service.is_some() && !requirements.global && candidate.machine.room.is_none() {
            return Err(RejectReason::NoChecks);
        }
        if !knows_keys(unit, candidate.machine) {
            return Err(RejectReason::NoStacks);
        }
        if unit.is_isolated() && !candidate.machine.features.networks {
            return Err(RejectReason::NoNetworks);
        }
        if requirements.fence && !candidate.machine.features.fences {
            return Err(RejectReason::NoFences);
        }
        if !unit.images.is_empty() && !candidate.machine.features.calls {
            return Err(RejectReason::NoImages);
        }
        // A unit keeps its room, also if the machine returns with less.
        if !candidate.scheduled.names.contains(name) {
            candidate.has_room(&[unit])?;
        }
        let mutual = self.replacing.iter().find(|(other, replacing)| {
            *other != name && requirements.replaces(other) && replacing.requirements.replaces(name)
        });
        mutual.map_or(Ok(()), |(other, _)| {
            Err(RejectReason::ReplaceEachOther { unit: other.clone() })
        })
    }

    /// Checks that all data of a unit is on a machine, or may begin there.
    fn has_data(&self, unit: &Unit, machine: &str) -> Result<(), RejectReason> {
        for name in unit.data() {
            let home = self.cluster.home_of(name).or_else(|| self.new_data.get(name));
            if let Some(home) = home.filter(|home| *home != machine) {
                let is_away = !self.has(home);
                let name = name.to_owned();
                return Err(RejectReason::Data { name, machine: home.clone(), is_away });
            }
            if !self.cluster.data().contains_key(name) {
                Standing::of(self.cluster, name).may_settle(machine)?;
            }
        }
        Ok(())
    }

    /// Chooses a machine: the preferred one, one with a unit to replace, or the one with the fewest units. A
    /// machine with a full disk comes last.
    pub fn choose(&self, unit: &Unit, preferred: Option<&str>) -> Option<&'a str> {
        let requirements = &unit.requirements;
        let first = |rule: &dyn Fn(&str) -> bool| {
            self.open_machines().find(|id| rule(id) && self.fits(unit, id).is_ok())
        };
        if let Some(id) = preferred.and_then(|preferred| first(&|id| id == preferred)) {
            return Some(id);
        }
        if !requirements.replaces.is_empty()
            && let Some(id) =
                first(&|id| self.candidates[id].names().any(|other| requirements.replaces(other)))
        {
            return Some(id);
        }
        first(&|id| !self.is_full(id)).or_else(|| first(&|id| self.is_full(id)))
    }

    /// Returns a unit, and then the units on `home` that follow it, also through others.
    pub fn group(&self, unit: &Arc<Unit>, home: &str) -> Vec<Arc<Unit>> {
        let mut group = vec![unit.clone()];
        let Some(home) = self.candidates.get(home) else { return group };
        let mut others: Vec<_> =
            home.scheduled.constrained.values().filter(|other| other.name != unit.name).collect();
        let mut next = 0;
        while let Some(peer) = group.get(next).cloned() {
            let followers = others
                .extract_if(.., |other| other.requirements.peers.contains(peer.name.as_str()));
            group.extend(followers.cloned());
            next += 1;
        }
        group
    }

    /// Checks that a registered machine accepts a [`Self::group`] from another one. Changes nothing.
    pub fn accepts(&mut self, group: &[Arc<Unit>], machine: &str) -> Result<(), RejectReason> {
        if let Some(why) = self.candidates[machine].machine.drain_reason() {
            return Err(RejectReason::Drained { why: why.to_owned() });
        }
        self.fits(&group[0], machine)?;
        if group.iter().any(|unit| self.has_state_elsewhere(unit, machine)) {
            return Err(RejectReason::State);
        }
        if group.len() == 1 {
            return Ok(());
        }
        self.candidates[machine].has_room(&group.iter().map(|unit| &**unit).collect::<Vec<_>>())?;
        self.edit(machine, |units| {
            for unit in group {
                units.insert(unit.name.as_str(), Some(unit));
            }
        });
        let rejected = group[1..].iter().find(|unit| self.fits(unit, machine).is_err());
        self.edit(machine, |units| {
            for unit in group {
                units.remove(unit.name.as_str());
            }
        });
        rejected.map_or(Ok(()), |unit| Err(RejectReason::Follower { unit: unit.name.to_string() }))
    }

    fn has_state_elsewhere(&self, unit: &Unit, machine: &str) -> bool {
        let name = unit.name.as_str();
        let home = || self.candidates.get(self.cluster.job(name)?.target.as_deref()?);
        unit.is(|options| options.keeps_state)
            && home().is_some_and(|home| home.machine.id != machine && home.has(name))
    }

    /// Returns `true` if a machine accepts a group in the place of a unit and its followers. Changes nothing.
    pub fn accepts_instead(&mut self, group: &[Arc<Unit>], old: &Arc<Unit>, machine: &str) -> bool {
        let old = self.group(old, machine);
        for unit in &old {
            self.remove(unit.name.as_str(), machine);
        }
        let is_accepted = self.has(machine) && self.accepts(group, machine).is_ok();
        for unit in &old {
            self.add(unit, machine);
        }
        is_accepted
    }

    /// Moves a group to the emptiest machine that accepts it and that `rule` allows, by its id and its
    /// number of units. A machine with a full disk comes last.
    pub fn relocate(
        &mut self,
        group: &[Arc<Unit>],
        home: &str,
        rule: impl Fn(&str, usize) -> bool,
    ) -> Option<&'a str> {
        Space::ALL.into_iter().find_map(|space| self.relocate_among(space, group, home, &rule))
    }

    /// Like [`Self::relocate`], among the machines with or without space on their disks.
    pub fn relocate_among(
        &mut self,
        space: Space,
        group: &[Arc<Unit>],
        home: &str,
        rule: impl Fn(&str, usize) -> bool,
    ) -> Option<&'a str> {
        let mut tried = self.by_load.first().copied()?;
        while tried.1 == home
            || self.is_full(tried.1) != (space == Space::Full)
            || !rule(tried.1, tried.0)
            || self.accepts(group, tried.1).is_err()
        {
            tried = *self.by_load.range(tried..).nth(1)?;
        }
        for unit in group {
            self.remove(unit.name.as_str(), home);
            self.add(unit, tried.1);
        }
        Some(tried.1)
    }
}
