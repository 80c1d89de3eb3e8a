//! All that the API shows of a cluster, for a reader that follows the registry itself.

use crate::daemon::api::{data_handlers, entities, service_handlers};
use crate::daemon::cluster::Cluster;
use crate::daemon::placements::globals_on;
use crate::daemon::services::survey::Member;
use crate::daemon::stacks::promises;
use fleet_api::wire::data::Data;
use fleet_api::wire::service_api::{Instance, Service};
use fleet_api::wire::stack_api::StackStatus;
use fleet_api::wire::{JobState, api};

/// Entities of the API at one moment.
#[derive(Debug, Default)]
pub struct Inventory {
    pub machines: Vec<api::Machine>,
    pub conditions: Vec<api::MachineConditions>,
    pub services: Vec<Service>,
    pub stacks: Vec<StackStatus>,
    pub data: Vec<Data>,
    /// Units without their options, which may have secrets.
    pub units: Vec<api::Unit>,
    pub states: Vec<api::UnitState>,
    /// Units on their machines, deployed or not.
    pub instances: Vec<Instance>,
}

impl Inventory {
    pub fn of(cluster: &Cluster) -> Self {
        let unit = |(name, job)| entities::bare_unit(cluster, name, job);
        let state = |(name, state)| entities::state(cluster, name, state);
        let service = |service| service_handlers::entity(cluster, service);
        let machine = |machine| entities::machine(cluster, machine);
        Self {
            data: data_handlers::entities(cluster),
            machines: cluster.machines().values().map(machine).collect(),
            conditions: entities::conditions(cluster),
            services: cluster.services().all().map(service).collect(),
            stacks: promises::all(cluster),
            units: cluster.jobs().map(unit).collect(),
            states: cluster.states().starting_at("").map(state).collect(),
            instances: instances(cluster),
        }
    }
}

fn instances(cluster: &Cluster) -> Vec<Instance> {
    let placed = cluster.jobs().filter(|(_, job)| job.target_state != JobState::Inactive);
    let placed = placed
        .filter(|(_, job)| !job.is_global())
        .filter_map(|(_, job)| Some(Member::on(cluster, job.unit.as_ref()?, job.target.as_ref()?)));
    let global = cluster.machines().values().flat_map(|machine| {
        globals_on(cluster, machine).into_iter().map(|unit| Member::on(cluster, unit, &machine.id))
    });
    let instance = |member: Member<'_>| {
        let (services, name) = (cluster.services(), &member.unit.name);
        let service = services.owner(name).or_else(|| services.get(name.as_str()));
        service_handlers::instance(&member, service.map(|service| &service.record))
    };
    placed.chain(global).map(instance).collect()
}
