//! Decides the steps of a deploy. Pure.

use crate::compose::{self, Secret, Stack};
use crate::gather::Facts;
use crate::images::Images;
use crate::state::{ClusterState, options_of};
use fleet_api::client::holdings::data_of;
use fleet_api::wire::UnitName;
use fleet_api::wire::api::Machine;
use fleet_api::wire::backups::Policy;
use fleet_api::wire::image::PinRequest;
use fleet_api::wire::service_api::Deploy;

/// One change of the cluster. Each can be repeated.
#[derive(Debug)]
pub enum Step<'a> {
    /// Stores the settings of a stack's backups, or removes them.
    SetPolicy {
        stack: &'a str,
        policy: Option<&'a Policy>,
    },
    SetSecret {
        name: &'a str,
        value: Secret,
    },
    /// Records the image of a version.
    RecordImage {
        unit: UnitName,
        request: PinRequest,
    },
    /// Moves the files that would go with some containers to the data that keeps them from now on.
    Rescue {
        service: &'a compose::Service,
        containers: Vec<(String, &'a Machine)>,
    },
    /// Gives data its machine, where the engine would not know it.
    SetHome {
        data: &'a str,
        machine: &'a str,
    },
    /// Removes a service with its instances.
    Remove(&'a str),
    /// Begins the rollout of a version, or of the `smaller` one if the cluster refuses it.
    Deploy {
        unit: &'a str,
        deploy: Deploy,
        smaller: Option<Deploy>,
    },
    /// Waits for these services, also after one of them has failed.
    Follow(Vec<&'a str>),
    /// Begins to change the number of instances. With `if_they_fit`, a refusal is only a warning.
    Scale {
        unit: &'a str,
        count: u32,
        if_they_fit: bool,
    },
    /// Brings the image of each service that can move to a machine without an instance, for a failover.
    SupplySpares(&'a Facts),
    /// Removes the secrets of this stack's forgotten versions.
    RemoveUnusedSecrets(&'a str),
}

/// Returns the steps of a deploy. Unless it `waits`, it ends once the rollouts have begun.
pub fn plan(facts: &Facts, waits: bool) -> Vec<Step<'_>> {
    let Facts { stack, state, images, .. } = facts;
    let mut steps = Vec::new();
    if let Some(known) = &facts.secrets {
        steps.push(Step::SetPolicy { stack: &stack.name, policy: stack.backup.as_ref() });
        let all = stack.services.iter().flat_map(|service| &service.secrets);
        let new = all.filter(|(name, _)| !known.contains(*name));
        steps.extend(new.map(|(name, value)| Step::SetSecret { name, value: value.clone() }));
    }
    steps.extend(records(stack, images, state));
    steps.extend(homes(stack, state));

    let removed = if state.switches(stack) {
        steps.extend(switch(facts, waits));
        state.members.iter().map(|member| member.name.as_str()).collect()
    } else {
        let rivals = state.rivals(stack);
        steps.extend(rivals.iter().copied().map(Step::Remove));
        steps.extend(rollouts(stack, state, waits));
        rivals
    };

    steps.extend(waits.then_some(Step::SupplySpares(facts)));
    let departed = state.departed(stack).map(|member| member.name.as_str());
    steps.extend(departed.filter(|name| facts.prunes && !removed.contains(name)).map(Step::Remove));
    steps.extend(facts.secrets.as_ref().map(|_| Step::RemoveUnusedSecrets(&stack.name)));
    steps
}

/// Removes all services, and deploys them as new ones. So no rollback returns to a version that reaches nothing.
fn switch(Facts { stack, state, images, .. }: &Facts, waits: bool) -> Vec<Step<'_>> {
    let mut steps: Vec<_> =
        state.members.iter().map(|old| Step::Remove(old.name.as_str())).collect();
    let emptied = ClusterState { machines: state.machines.clone(), ..ClusterState::default() };
    steps.extend(records(stack, images, &emptied));

    // A service can be scaled only after its deploy.
    let scales = state.scales(stack);
    steps.extend(rollouts(stack, &emptied, waits || !scales.is_empty()));
    for (unit, count) in scales {
        steps.push(Step::Scale { unit, count, if_they_fit: false });
        steps.extend(waits.then(|| Step::Follow(vec![unit])));
    }
    steps
}

fn records(stack: &Stack, images: &Images, state: &ClusterState) -> Vec<Step<'static>> {
    let all = images.records(stack, state).into_iter();
    all.map(|(unit, request)| Step::RecordImage { unit: unit.clone(), request }).collect()
}

/// Gives a machine to an empty external volume, to a required directory, and to data that takes over the files of a
/// running container.
fn homes<'a>(stack: &'a Stack, state: &'a ClusterState) -> Vec<Step<'a>> {
    let external = state.unsettled(stack).into_iter();
    let mut homes: Vec<_> = external.filter_map(|(name, at)| Some((name, at?))).collect();

    let mut steps = Vec::new();
    for service in stack.services.iter().filter(|service| !service.rescued.is_empty()) {
        let containers = state.containers(service);
        let new = state.rescues(service).into_iter();
        homes.extend(new.filter_map(|(_, name)| Some((name, containers.first()?.1))));
        steps.push(Step::Rescue { service, containers });
    }

    steps.extend(homes.into_iter().map(|(data, at)| Step::SetHome { data, machine: &at.id }));
    steps
}

fn rollouts<'a>(stack: &'a Stack, state: &ClusterState, waits: bool) -> Vec<Step<'a>> {
    let submitted = || stack.services.iter().filter(|service| !state.is_off(service));
    let begin = |service: &'a compose::Service| {
        let fallback = service.fallback.as_ref().map_or_default(|file| file.options().to_vec());
        let deploy = Deploy { fallback, ..Deploy::of(&service.file) };
        Step::Deploy { unit: service.unit.as_str(), deploy, smaller: None }
    };

    let follow = Step::Follow(submitted().map(|service| service.unit.as_str()).collect());
    submitted().map(begin).chain(waits.then_some(follow)).collect()
}

impl Facts {
    /// Returns the services that are new, or get another version.
    pub fn changed(&self) -> impl Iterator<Item = &compose::Service> {
        self.stack.services.iter().filter(|service| self.state.is_changed(service))
    }

    /// Returns `true` if the stack has data, and runs a job or replaces a service with data.
    pub fn endangers_data(&self) -> bool {
        let options = |service: &compose::Service| options_of(service.unit.as_str(), &service.file);
        let exists =
            |name: &String| self.state.data.get(name).is_some_and(|data| !data.machine.is_empty());
        let has_data = |service: &compose::Service| options(service).data.iter().any(exists);
        let touches_data = |service| {
            (options(service).is_job || has_data(service)) && options(service).schedule.is_none()
        };

        !self.state.members.is_empty()
            && self.stack.services.iter().any(has_data)
            && self.changed().any(touches_data)
    }

    /// Returns `true` if a new or changed service has data.
    pub fn brings_data(&self) -> bool {
        self.changed().any(|service| data_of(&service.unit, &service.file).next().is_some())
    }
}
