//! Rules for the requests that change a service: each gives a new record, or a refusal. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::daemon::cluster::Cluster;
use crate::daemon::engine::orders::Order;
use crate::daemon::job::Unit;
use crate::daemon::placements::Placements;
use crate::daemon::reject_reason::RejectReason;
use crate::daemon::services::Service;
use crate::daemon::services::claims;
use crate::daemon::services::placing::group;
pub use crate::daemon::services::refusal::Refusal;
use crate::daemon::services::survey::{self, Member};
use crate::daemon::stacks::sharing;
use fleet_api::wire::isolation::docker_network;
use fleet_api::wire::service::INSTANCES_MAX;
use fleet_api::wire::service_api::{Condition, ServiceChange};
use fleet_api::wire::service_record::{Hold, ServiceRecord};
use fleet_api::wire::{JobState, ServiceOptions, UnitName};

/// New record of a service, and the texts that it needs.
#[derive(Debug)]
pub struct Release {
    pub record: ServiceRecord,
    pub texts: Vec<Arc<Unit>>,
}

impl Release {
    fn of(record: ServiceRecord) -> Self {
        Self { record, texts: Vec::new() }
    }

    /// Gives the stable version another file, while a deploy replaces its instances.
    #[must_use]
    pub fn with_fallback(mut self, unit: &Arc<Unit>) -> Self {
        let stable = self.record.stable.filter(|_| self.record.rollout.is_some());
        if let Some(version) = self.record.versions.iter_mut().find(|it| Some(it.number) == stable)
        {
            version.hash = unit.hash;
            self.texts.push(unit.clone());
        }
        self
    }

    /// Returns its writes: the texts, the record, and then the removal of the versions that have left the history.
    pub fn orders(self, cluster: &Cluster, name: &UnitName) -> Vec<Order> {
        let Self { record, texts } = self;
        let service = cluster.services().get(name.as_str());
        let template = texts.first().filter(|_| cluster.job(name.as_str()).is_none());
        let forgotten = service.map_or_default(|service| forgotten(service, &record, &texts));

        let mut orders: Vec<_> = texts.iter().cloned().map(Order::AddVersion).collect();
        orders.extend(template.cloned().map(Order::SetFile));
        orders.push(Order::Save(name.to_string(), Box::new(record), service.map(|it| it.index)));
        orders.extend(forgotten);
        orders
    }
}

/// Removes the texts that a new record does not name, and their images unless another version has those.
fn forgotten(service: &Service, record: &ServiceRecord, added: &[Arc<Unit>]) -> Vec<Order> {
    let name = || service.name.to_string();
    let (kept, gone): (Vec<_>, Vec<_>) =
        service.units.values().partition(|unit| record.version_of(unit.hash).is_some());
    let was_known = |unit: &&Arc<Unit>| service.record.version_of(unit.hash).is_some();

    let mut orders = Vec::new();
    for unit in gone.into_iter().filter(was_known) {
        if kept.iter().copied().chain(added).all(|other| other.essence != unit.essence) {
            orders.push(Order::SetImage(name(), unit.essence, None));
        }
        orders.push(Order::RemoveVersion(name(), unit.hash));
    }
    orders
}

/// Circumstances of a deploy.
#[derive(Debug, Clone, Copy, Default)]
pub struct Intent<'a> {
    /// Unix time of its version.
    pub time: u64,
    pub hold: Option<Hold>,
    pub direction: Direction,
    /// Services that go once this one is healthy. It may take their names and routes.
    pub replaced: &'a [String],
    /// Data that other stacks may write to as well. `None` stands for any.
    pub shared: Option<&'a BTreeSet<String>>,
    /// Number of instances in place of that in its file, if the service is new or that number has changed.
    pub instances: Option<u32>,
}

/// Kind of a deploy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Direction {
    #[default]
    Forward,
    /// The file has run before. It gets its earlier number, a job does not run again, and a stopped service stays so.
    Back,
}

/// Begins to deploy a template or a global unit. The file that is being deployed, or is stable, changes nothing.
pub fn deploy(
    cluster: &Cluster,
    unit: &Arc<Unit>,
    intent: &Intent<'_>,
) -> Result<Release, Refusal> {
    check_file(cluster, unit, intent.replaced)?;
    let service = cluster.services().get(unit.name.as_str());
    let Release { mut record, mut texts } = service.map_or_else(
        || adopted(cluster, unit, intent.time),
        |service| Release::of(service.record.clone()),
    );
    let goes_back = intent.direction == Direction::Back;
    if !goes_back {
        record.resume();
    }
    let current = record.next().or(record.stable());
    if current.is_some_and(|version| version.hash == unit.hash && version.failure.is_empty()) {
        record.has_returned = false;
        return Ok(Release { record, texts });
    }

    check_idle(&record)?;
    check_successor(cluster, (unit, service), intent)?;
    let stable = service.and_then(Service::stable);
    check_hold(unit, stable, intent.hold, &record)?;
    let is_same = stable.is_some_and(|stable| stable.essence == unit.essence);
    let awaits = awaited(cluster, unit, intent.direction)?;

    let earlier = record.versions.iter().rfind(|it| it.hash == unit.hash && it.failure.is_empty());
    let earlier = earlier.filter(|_| goes_back).map(|version| version.number);
    let number = earlier.unwrap_or_else(|| record.add(unit.hash, intent.time));
    record.begin(number, intent.hold.filter(|_| !is_same));
    if let Some(rollout) = &mut record.rollout {
        (rollout.awaits, rollout.goes_back) = (awaits, goes_back);
    }
    texts.push(unit.clone());

    if unit.is(|options| options.is_job) {
        if goes_back {
            record.finish();
        }
    } else if !unit.requirements.global {
        count_instances(&mut record, (unit, stable), intent.instances);
        if record.instances == 0 && record.stable.is_some() && !is_same && !goes_back {
            return Err(Refusal::NoInstances);
        }
    }
    // Instances that share data do so already, or the file says how many.
    if stable.is_none_or(|stable| shared_data(stable).is_none()) {
        check_writers(unit, record.instances)?;
    }
    check_rollout(cluster, unit, &record)?;
    Ok(Release { record, texts })
}

/// Refuses a version that cannot follow the stable one, or that takes what another service has.
fn check_successor(
    cluster: &Cluster,
    (unit, service): (&Unit, Option<&Service>),
    intent: &Intent<'_>,
) -> Result<(), Refusal> {
    claims::check_route(cluster, (unit, service), intent.replaced)?;
    claims::check_cluster_ports(cluster, (unit, service), intent.replaced)?;
    if let Some(shared) = intent.shared
        && let Some((name, stack)) = sharing::other_writer(cluster, unit, shared)
    {
        return Err(Refusal::DataTaken { name, stack });
    }

    let Some(stable) = service.and_then(Service::stable) else { return Ok(()) };
    if unit.is(|options| options.is_job) != stable.is(|options| options.is_job) {
        return Err(Refusal::OtherKind);
    }
    let joins_all = !unit.is_isolated() && docker_network(&unit.file).is_none();
    if joins_all && stable.is_isolated() && stable.stack().is_some() {
        return Err(Refusal::EndsIsolation);
    }
    Ok(())
}

/// Gives a deploy its number of instances. `scale` holds until the file names another one.
fn count_instances(
    record: &mut ServiceRecord,
    (unit, stable): (&Unit, Option<&Arc<Unit>>),
    given: Option<u32>,
) {
    let declared = |unit: &Unit| unit.service.as_ref()?.instances;
    let count = if record.stable.is_none() {
        Some(given.or(declared(unit)).unwrap_or(1))
    } else {
        let other = declared(unit).filter(|it| Some(*it) != stable.and_then(|old| declared(old)));
        other.map(|count| given.unwrap_or(count))
    };

    if let Some(count) = count.filter(|_| record.stopped.is_none()) {
        record.instances = record.instances.max(count);
        record.rollout.iter_mut().for_each(|rollout| rollout.instances_after = Some(count));
    }
}

fn check_hold(
    unit: &Unit,
    stable: Option<&Arc<Unit>>,
    hold: Option<Hold>,
    record: &ServiceRecord,
) -> Result<(), Refusal> {
    let data = unit.data().chain(stable.into_iter().flat_map(|stable| stable.data())).next();
    match (hold, data) {
        (Some(Hold::Canary(0)), _) => Err(Refusal::EmptyCanary),
        (Some(Hold::BlueGreen), _) if unit.requirements.global => Err(Refusal::GlobalBlueGreen),
        (Some(Hold::BlueGreen), Some(name)) => Err(Refusal::DataBlueGreen(name.to_owned())),
        (Some(_), _) if unit.is(|options| options.is_job) => Err(Refusal::JobInstances),
        (Some(_), _) if record.stable.is_none() => Err(Refusal::HoldOnFirstDeploy),
        _ => Ok(()),
    }
}

/// Returns a `Data=` that all instances of a template have.
fn shared_data(template: &Unit) -> Option<String> {
    template.shared_data(&template.instance(2)).map(str::to_owned)
}

fn check_writers(template: &Unit, count: u32) -> Result<(), Refusal> {
    let is_meant = template.is(|options| options.instances.is_some_and(|count| count > 1));
    let shared = shared_data(template).filter(|_| count > 1 && !is_meant);
    shared.map_or(Ok(()), |name| Err(Refusal::SharedData(name)))
}

/// Returns the deploys of the services that a unit needs. They have begun earlier, so none waits in a circle.
/// The way back is open whatever has become of them.
fn awaited(
    cluster: &Cluster,
    unit: &Unit,
    direction: Direction,
) -> Result<BTreeMap<String, u32>, Refusal> {
    let mut all = BTreeMap::new();
    for name in unit.service.iter().flat_map(|options| &options.after) {
        let other = cluster.services().named(name).filter(|other| other.name != unit.name);
        let Some(Service { name, record, .. }) = other else {
            if direction == Direction::Back {
                continue;
            }
            return Err(Refusal::UnknownNeed(name.clone()));
        };
        let has_failed = record.has_returned || record.next().or(record.stable()).is_none();
        if has_failed && direction == Direction::Forward {
            return Err(Refusal::FailedNeed(name.clone()));
        }
        let next = record.next().filter(|next| next.failure.is_empty());
        all.extend(next.map(|next| (name.to_string(), next.number)));
    }
    Ok(all)
}

/// Checks that the version of a deploy fits. While machines are down, it only has to replace what runs.
fn check_rollout(
    cluster: &Cluster,
    unit: &Arc<Unit>,
    record: &ServiceRecord,
) -> Result<(), Refusal> {
    let Some(rollout) = &record.rollout else { return Ok(()) };
    let mut running = survey::instances(cluster, &unit.name);
    let is_stopped = |old: &&Member<'_>| {
        old.condition == Condition::Stopped && old.unit.is(ServiceOptions::is_replaced_in_place)
    };
    if let Some(old) = running.iter().find(is_stopped) {
        return Err(Refusal::Stopped(old.unit.name.clone()));
    }
    running.retain(|member| member.condition != Condition::Unplaced && !member.machine.is_empty());
    let count = if unit.is(|options| options.is_job) { 1 } else { record.instances };
    match check_capacity(cluster, unit, count, rollout.hold) {
        Err(Refusal::NoCapacity { placed, .. })
            if rollout.hold.is_none()
                && record.instances <= rollout.instances_before
                && placed as usize >= running.len().max(1) => {}
        checked => checked?,
    }
    if rollout.hold == Some(Hold::BlueGreen) || !unit.is(ServiceOptions::stays) {
        return Ok(());
    }
    let mut placements = Placements::with_transits(cluster);
    let behind =
        running.iter().filter(|old| old.unit.is(|options| options.keeps_state)).find(|old| {
            let group = group(cluster, unit, old.unit.name.number().unwrap_or_default());
            !placements.accepts_instead(&group, old.unit, old.machine)
        });
    behind.map_or(Ok(()), |old| Err(Refusal::StateBehind(old.unit.name.clone())))
}

/// Scales, promotes or rolls back. A job has no instance at rest, and runs again if it is scaled to one.
pub fn change(
    cluster: &Cluster,
    service: &Service,
    change: ServiceChange,
) -> Result<Release, Refusal> {
    let mut record = service.record.clone();
    let has_schedule = service.has_schedule() && record.stable.is_some();
    match change {
        ServiceChange::Scale(_) | ServiceChange::Stop | ServiceChange::Start
            if service.is_global() =>
        {
            return Err(Refusal::GlobalScale);
        }
        ServiceChange::Stop => record.stop(),
        ServiceChange::Scale(0) if has_schedule => record.stop(),
        ServiceChange::Start if record.stopped.is_some() || service.is_job() => record.resume(),
        ServiceChange::Start if record.instances > 0 => {}
        ServiceChange::Start => {
            let count = service.options().instances.unwrap_or(1).max(1);
            return self::change(cluster, service, ServiceChange::Scale(count));
        }
        ServiceChange::Scale(1) if has_schedule && record.stopped.is_some() => {
            return Err(Refusal::Suspended);
        }
        ServiceChange::Scale(1) if has_schedule => {
            record.runs.get_or_insert_default().is_asked = true;
        }
        ServiceChange::Scale(1) if service.is_job() => run_again(cluster, service, &mut record)?,
        ServiceChange::Scale(2..) if service.is_job() => return Err(Refusal::JobInstances),
        ServiceChange::Scale(count) if count > INSTANCES_MAX => {
            return Err(Refusal::TooManyInstances);
        }
        ServiceChange::Scale(count) => {
            let template = service.next().or(service.stable()).ok_or(Refusal::NeverHealthy)?;
            if count > record.instances {
                service
                    .stable()
                    .into_iter()
                    .chain([template])
                    .try_for_each(|unit| check_writers(unit, count))?;
                check_capacity(cluster, template, count, None)?;
            }
            if count == 0 && record.stable.is_some() {
                record.cancel("cancelled by scaling to 0");
            }
            (record.instances, record.stopped) = (count, None);
            if let Some(rollout) = &mut record.rollout {
                rollout.instances_before = count;
                rollout.instances_after = None;
            }
        }
        ServiceChange::Promote if record.promote() => {}
        ServiceChange::Promote => return Err(Refusal::NothingToPromote),
        ServiceChange::Rollback(None)
            if record.rollout.as_ref().is_some_and(|rollout| !rollout.is_returning) =>
        {
            record.cancel("cancelled by rollback");
        }
        // The engine was faster. Whoever asks wants the version before the failed one.
        ServiceChange::Rollback(None) if record.has_returned && record.stable.is_some() => {
            record.has_returned = false;
        }
        ServiceChange::Rollback(number) => return_to(cluster, service, number, &mut record)?,
    }
    Ok(Release::of(record))
}

/// Deploys the stable version of a job once more, or the last one if none has succeeded.
fn run_again(
    cluster: &Cluster,
    service: &Service,
    record: &mut ServiceRecord,
) -> Result<(), Refusal> {
    check_idle(record)?;
    // Its result would count as that of the new run.
    if !survey::instances(cluster, &service.name).is_empty() {
        return Err(Refusal::JobRemains);
    }

    let version = record.stable().or(record.versions.last()).ok_or(Refusal::NeverHealthy)?;
    let unit = service.units.get(&version.hash).ok_or(Refusal::MissingText)?;
    record.begin(version.number, None);
    check_rollout(cluster, unit, record)
}

fn return_to(
    cluster: &Cluster,
    service: &Service,
    number: Option<u32>,
    record: &mut ServiceRecord,
) -> Result<(), Refusal> {
    check_idle(record)?;
    let version = match number {
        None => record.previous().ok_or(Refusal::NoEarlierVersion)?,
        Some(number) => record.version(number).ok_or(Refusal::UnknownVersion(number))?,
    };
    let unit = service.units.get(&version.hash).ok_or(Refusal::MissingText)?;
    let (number, was_given_up) = (version.number, !version.failure.is_empty());
    record.has_returned = false;
    if record.stable().is_some_and(|stable| stable.hash == unit.hash) {
        return Ok(());
    }
    let is_job = unit.is(|options| options.is_job);
    if is_job != service.is_job() {
        return Err(Refusal::OtherKind);
    }
    record.begin(number, None);
    record.rollout.iter_mut().for_each(|rollout| rollout.goes_back = true);
    if is_job {
        // A job that has done its work is not repeated.
        if !was_given_up {
            record.finish();
        }
    } else if record.stable.is_none() {
        record.instances = unit.service.as_ref().and_then(|options| options.instances).unwrap_or(1);
    } else if was_given_up && record.instances == 0 && !service.is_global() {
        return Err(Refusal::NoInstances);
    }
    check_writers(unit, record.instances)?;
    check_rollout(cluster, unit, record)
}

/// Refuses a file that cannot be deployed.
fn check_file(cluster: &Cluster, unit: &Unit, replaced: &[String]) -> Result<(), Refusal> {
    let name = &unit.name;
    let prefix = unit.name.prefix();
    let options = unit.service.as_ref().ok_or_else(|| Refusal::NoSection(name.clone()))?;
    if name.instance().is_some() || name.is_template() == unit.requirements.global {
        return Err(Refusal::WrongKind(prefix.to_owned()));
    }
    if let Some(peer) = unit.requirements.peers.iter().find(|peer| peer.contains("@.")) {
        return Err(Refusal::Companion { name: name.clone(), peer: peer.clone() });
    }
    claims::check_names(cluster, (unit, options), replaced)
}

/// Refuses a service with a deploy under way.
pub fn check_idle(record: &ServiceRecord) -> Result<(), Refusal> {
    match &record.rollout {
        None => Ok(()),
        Some(rollout) if rollout.is_returning => Err(Refusal::Returning(rollout.version)),
        Some(rollout) if rollout.hold.is_some() => Err(Refusal::Held(rollout.version)),
        Some(rollout) => Err(Refusal::Deploying(rollout.version)),
    }
}

/// Returns the record of a new service. Units that were started by hand are its first version.
fn adopted(cluster: &Cluster, unit: &Arc<Unit>, time: u64) -> Release {
    let instances = survey::instances(cluster, &unit.name);
    let global = cluster
        .job(unit.name.as_str())
        .filter(|job| job.is_global() && job.target_state == JobState::Launched);
    let running =
        global.and_then(|job| job.unit.as_ref()).or(instances.first().map(|member| member.unit));
    let mut record = ServiceRecord::default();
    let Some(running) = running else { return Release::of(record) };
    let template = Unit::with_hash(unit.name.clone(), running.file.clone(), running.hash);
    record.stable = Some(record.add(running.hash, time));
    record.instances = u32::try_from(instances.len()).unwrap_or(INSTANCES_MAX);
    Release { record, texts: vec![Arc::new(template)] }
}

/// Checks that `count` instances fit the cluster: instead of the present ones, or beside them for blue-green.
pub fn check_capacity(
    cluster: &Cluster,
    template: &Arc<Unit>,
    count: u32,
    hold: Option<Hold>,
) -> Result<(), Refusal> {
    let beside = hold == Some(Hold::BlueGreen);
    let mut placements = Placements::with_transits(cluster);
    let reason = |placements: &mut Placements<'_>, group: &[Arc<Unit>]| {
        let home = group[0].data().find_map(|name| Some((name, cluster.home_of(name)?)));
        if let Some((name, id)) = home.filter(|(_, id)| !cluster.machines().contains_key(*id)) {
            return RejectReason::Data { name: name.into(), machine: id.clone(), is_away: true }
                .to_string();
        }
        let mut machines = cluster
            .machines()
            .values()
            .filter(|machine| home.is_none_or(|(_, id)| *id == machine.id));
        match machines.find_map(|machine| {
            Some((placements.accepts(group, &machine.id).err()?, &machine.public_ip))
        }) {
            Some((why, address)) => format!("on {address}, {why}"),
            None => "the cluster has no machines".to_owned(),
        }
    };
    if template.requirements.global {
        let suits = cluster.machines().values().any(|machine| {
            machine.room.is_some() && placements.fits(template, &machine.id).is_ok()
        });
        let why = reason(&mut placements, std::slice::from_ref(template));
        return if suits { Ok(()) } else { Err(Refusal::NoMachine { why }) };
    }
    // A deploy needs one more number, or as many again.
    let last = template.name.with_instance(if beside { count * 2 } else { count + 1 });
    ServiceOptions::read(&last, &template.file)
        .map_err(|error| Refusal::BadInstance(last, error))?;
    let instances = survey::instances(cluster, &template.name);
    for old in instances.iter().filter(|_| !beside) {
        for unit in placements.group(old.unit, old.machine) {
            placements.remove(unit.name.as_str(), old.machine);
        }
    }
    let taken: BTreeSet<_> =
        instances.iter().filter(|_| beside).map(|member| member.unit.name.number()).collect();
    let numbers = (1..u32::MAX).filter(|number| !taken.contains(&Some(*number)));
    let (mut placed, mut obstacle) = (0, None);
    for number in numbers.take(count as usize) {
        let group = group(cluster, template, number);
        if placements.relocate(&group, "", |_, _| true).is_some() {
            placed += 1;
            continue;
        }
        obstacle.get_or_insert_with(|| reason(&mut placements, &group));
        // The next number may have its data on another machine.
        if !group[0].data().any(|name| cluster.data().contains_key(name)) {
            break;
        }
    }
    obstacle.map_or(Ok(()), |why| Err(Refusal::NoCapacity { placed, count, beside, why }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fleet_api::wire::UnitFile;

    #[test]
    fn refusals_name_the_obstacle() {
        let refusal = |text: &str, hold| {
            let file = Arc::new(UnitFile::parse(text).unwrap());
            let unit = Arc::new(Unit::new("shop@.service".parse().unwrap(), file));
            deploy(&Cluster::default(), &unit, &Intent { hold, ..Intent::default() })
                .unwrap_err()
                .to_string()
        };
        let two = "[X-Service]\nInstances=2";
        assert_eq!(
            refusal("[Service]\nType=simple", None),
            "shop@.service has no section [X-Service]"
        );
        assert_eq!(refusal(two, Some(Hold::Canary(0))), "a canary has at least one instance");
        assert_eq!(refusal(two, None), "only 0 of 2 instances fit: the cluster has no machines");
    }
}
