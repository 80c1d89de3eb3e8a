//! The services of the dashboard, with their loads, and the releases and volumes of their stacks. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::data_backups::Catalogs;
use crate::findings::Findings;
use crate::names::Names;
use fleet::daemon::cluster::Cluster;
use fleet::daemon::services::releases;
use fleet_api::client::holdings::stack_of;
use fleet_api::wire::built;
use fleet_api::wire::data::Data;
use fleet_api::wire::events::Certificate;
use fleet_api::wire::outdated::ImageUpdate;
use fleet_api::wire::service_api::{Instance, Service, ServiceChange};
use fleet_api::wire::stack::service_key;
use fleet_api::wire::stack_record::{StackRecord, StackRelease};
use fleet_api::wire::vitals::Load;

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ServiceState {
    pub(crate) short_name: String,
    /// A service outside of stacks has its own name here.
    pub(crate) stack: String,
    image_label: String,
    /// URLs of the hosts in its route.
    sites: BTreeSet<String>,
    /// Sum over its containers; `None` if no machine reports one.
    pub(crate) load: Option<Load>,
    /// Those of its present instances.
    pub(crate) restarts: u32,
    pub(crate) image_update: Option<ImageUpdate>,
    /// Author of the last command.
    asked_by: String,
    /// Number of ready instances of the version that is being deployed.
    updated: usize,
    /// `true` if the cluster would take a rollback, and a further instance.
    can_roll_back: bool,
    can_grow: bool,
    /// The service without its instances, which the machines have.
    #[serde(flatten)]
    pub(crate) service: Service,
}

/// Release of a stack.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct Release {
    number: u32,
    time: u64,
    by: String,
    commit: String,
    /// The versions that it has begun, or the release that it repeats.
    changes: String,
    state: String,
    #[serde(rename = "hasFailed")]
    has_failed: bool,
}

/// Data that a unit names.
#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Volume {
    name: String,
    stack: String,
    /// Id of its machine.
    machine: String,
    /// Size in its last backup, and the Unix time of that.
    bytes: Option<u64>,
    last_backup: Option<u64>,
    /// Reason why it is in no backup.
    skipped: Option<String>,
}

pub(crate) fn service(
    findings: &Findings,
    names: &Names,
    certificates: &[Certificate],
    mut service: Service,
) -> ServiceState {
    let own = findings.cluster.services().get(&service.name);
    let unit = own.and_then(|own| own.latest());
    let instances = std::mem::take(&mut service.instances);
    (service.phase, service.problem) = (service.shown_phase(), names.put_into(&service.problem));
    for version in &mut service.versions {
        version.failure = names.put_into(&version.failure);
    }

    let takes =
        |change| own.is_some_and(|own| releases::change(&findings.cluster, own, change).is_ok());
    let one_more = u32::try_from(service.wanted + 1).map(ServiceChange::Scale);
    let is_updated = |it: &&Instance| it.version == service.next && it.condition.is_ready();

    let route = unit.and_then(|unit| unit.service.as_ref()).map_or("", |it| &it.frontend.route);
    let add = |sum: Load, own: Load| Load {
        cpu: sum.cpu.saturating_add(own.cpu),
        memory: sum.memory.saturating_add(own.memory),
    };
    ServiceState {
        short_name: own.map_or_default(|own| own.name.prefix().to_owned()),
        stack: unit.map_or_default(|unit| stack_of(&unit.name, &unit.file)),
        image_label: built::label(&service.image),
        sites: findings.entrances.urls(route, certificates),
        restarts: instances.iter().filter_map(|it| it.starts.restarts).fold(0, u32::saturating_add),
        image_update: None,
        load: instances.iter().filter_map(|it| load(&findings.cluster, it)).reduce(add),
        asked_by: own.map_or_default(|own| own.record.asked_by.clone()),
        can_roll_back: takes(ServiceChange::Rollback(None)),
        can_grow: !service.is_job && one_more.is_ok_and(takes),
        updated: instances.iter().filter(is_updated).count(),
        service,
    }
}

fn load(cluster: &Cluster, instance: &Instance) -> Option<Load> {
    let unit = cluster.job(&instance.unit)?.unit.as_ref()?;
    let named = unit.service.as_ref()?.container.clone();
    let container = named.unwrap_or_else(|| unit.name.expand(fleet_api::wire::stack::CONTAINER));
    cluster.vitals(&instance.machine_id)?.containers.get(&container).copied()
}

pub(crate) fn volumes(cluster: &Cluster, catalogs: &Catalogs, all: &[Data]) -> Vec<Volume> {
    let mut stacks = BTreeMap::new();
    for service in cluster.services().all().filter_map(|it| it.latest()) {
        stacks.extend(service.data().map(|name| (name, stack_of(&service.name, &service.file))));
    }

    let volume = |data: &Data| {
        // Each of some peers has data of its own.
        let of_instance = || data.units.iter().find_map(|name| cluster.job(name)?.unit.as_ref());
        let stack = stacks
            .get(&*data.name)
            .cloned()
            .or_else(|| of_instance().map(|it| stack_of(&it.name, &it.file)))?;
        let catalog = catalogs.of(&stack);
        let point = catalog.and_then(|catalog| catalog.newest_of(&data.name));
        Some(Volume {
            name: data.name.clone(),
            machine: data.machine.clone(),
            bytes: point.and_then(|point| point.sizes.get(&data.name).copied()),
            last_backup: point.map(|point| point.time),
            skipped: catalog.and_then(|catalog| catalog.skipped.get(&data.name).cloned()),
            stack,
        })
    };
    all.iter().filter_map(volume).collect()
}

/// Returns the releases of each stack, the newest first.
pub(crate) fn releases(cluster: &Cluster, names: &Names) -> BTreeMap<String, Vec<Release>> {
    let of_stack = |record: &StackRecord| {
        let release = |own: &StackRelease| {
            let begun = own
                .versions
                .iter()
                .map(|(unit, number)| format!("{} v{number}", service_key(unit)));
            let back = own.returns_to.map(|number| format!("back to release {number}"));
            Release {
                number: own.number,
                time: own.time,
                by: own.by.clone(),
                commit: own.origin.as_ref().map_or_default(|origin| origin.commit.clone()),
                changes: back.unwrap_or_else(|| begun.collect::<Vec<_>>().join(", ")),
                state: names.put_into(&record.state_of(own, "runs")),
                has_failed: !own.failure.is_empty(),
            }
        };
        record.releases.iter().rev().map(release).collect()
    };
    cluster.stacks().all().map(|(name, record)| (name.to_owned(), of_stack(record))).collect()
}
