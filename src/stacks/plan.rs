//! Decides the steps of a deploy. Pure.

use crate::compose::{self, Secret, Stack};
use crate::gather::Facts;
use crate::state::{ClusterState, options_of};
use fleet_api::client::holdings::data_of;
use fleet_api::wire::api::Machine;
use fleet_api::wire::backups::Policy;
use fleet_api::wire::image::PinRequest;
use fleet_api::wire::service_api::Deploy;
use fleet_api::wire::stack::STACK_KEY;
use fleet_api::wire::stack_api::{Commit, CommittedService};
use fleet_api::wire::{UnitFile, UnitName};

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
    /// Stores the text of a unit for the commit.
    StoreText {
        stack: &'a str,
        unit: &'a UnitName,
        file: &'a UnitFile,
    },
    /// Removes services with their instances, side by side.
    Remove(Vec<&'a str>),
    /// Begins the rollout of a version, or of the `smaller` one if the cluster refuses it.
    Deploy {
        unit: &'a str,
        deploy: Deploy,
        smaller: Option<Deploy>,
    },
    /// Waits for the rollout of a service.
    Follow(&'a str),
    /// Begins to change the number of instances. A refusal is only a warning.
    Scale {
        unit: &'a str,
        count: u32,
    },
    /// Brings the image of each service that can move to a machine without an instance, for a failover.
    SupplySpares(&'a Facts),
    /// Removes the secrets of this stack's forgotten versions.
    RemoveUnusedSecrets(&'a str),
    /// Removes the releases and the secrets of a stack, unless it has a service.
    ForgetIfEmpty(&'a str),
}

/// Returns the steps before the commit.
pub fn preparation(facts: &Facts) -> Vec<Step<'_>> {
    let Facts { stack, state, images, .. } = facts;
    let mut steps = Vec::new();
    for service in facts.changed() {
        let files = [&service.file].into_iter().chain(&service.fallback);
        steps.extend(files.map(|file| Step::StoreText {
            stack: &stack.name,
            unit: &service.unit,
            file,
        }));
    }
    if let Some(known) = &facts.secrets {
        let all = stack.services.iter().flat_map(|service| &service.secrets);
        let new = all.filter(|(name, _)| !known.contains(*name));
        // A text is refused without its secrets.
        steps.splice(..0, new.map(|(name, value)| Step::SetSecret { name, value: value.clone() }));
        let policy = Step::SetPolicy { stack: &stack.name, policy: stack.backup.as_ref() };
        steps.extend(facts.has_files.then_some(policy));
    }

    let records = images.records(stack, state).into_iter();
    steps.extend(records.map(|(unit, request)| Step::RecordImage { unit: unit.clone(), request }));
    steps.extend(homes(stack, state));
    steps
}

/// Returns the request that commits the release.
pub fn commit(facts: &Facts) -> Commit {
    let Facts { stack, state, .. } = facts;
    let scales = if state.switches(stack) { state.scales(stack) } else { Vec::new() };
    let committed = |service: &compose::Service| {
        let unit = service.unit.to_string();
        let given = service.variables.iter().filter(|(_, has_value)| **has_value);
        CommittedService {
            hash: service.file.hash(),
            fallback: service
                .fallback
                .as_ref()
                .filter(|_| state.is_changed(service))
                .map(UnitFile::hash),
            instances: scales.iter().find(|(name, _)| *name == unit).map(|(_, count)| *count),
            variables: given.map(|(name, _)| name.clone()).collect(),
            is_confined: service.privileges.is_empty(),
            unit,
        }
    };

    let [removed_first, removed_last] = state.removals(stack, facts.prunes);
    Commit {
        after: facts.history.last_number(),
        origin: facts.origin.clone(),
        returns_to: facts.returns_to,
        removed_first,
        services: facts.submitted().map(committed).collect(),
        removed_last,
        shared: stack.services.iter().flat_map(|service| &service.shared).cloned().collect(),
    }
}

/// Returns the steps after a release has succeeded. A later one takes them too.
pub fn follow_up(facts: &Facts) -> Vec<Step<'_>> {
    let Facts { stack, state, prunes, .. } = facts;
    let has_changed =
        facts.changed().next().is_some() || facts.history.record.next().is_some() || *prunes;
    let secrets = facts.secrets.as_ref().filter(|_| has_changed);

    let left = state.taken.iter().filter_map(|old| old.file.values("Unit", STACK_KEY).last());
    let mut steps = vec![Step::SupplySpares(facts)];
    steps.extend(secrets.map(|_| Step::RemoveUnusedSecrets(&stack.name)));
    steps.extend(left.map(Step::ForgetIfEmpty));
    steps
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

impl Facts {
    /// Returns the services that the release names.
    pub fn submitted(&self) -> impl Iterator<Item = &compose::Service> {
        let switches = self.state.switches(&self.stack);
        self.stack.services.iter().filter(move |service| switches || !self.state.is_off(service))
    }

    /// Returns `true` if the release that is under way is this very one, as after Ctrl-C.
    pub fn is_under_way(&self) -> bool {
        let record = &self.history.record;
        let deployed = record.rollout.iter().flat_map(|rollout| &rollout.steps.deployed);
        let own = self.submitted().map(|service| (service.unit.as_str(), service.file.hash()));

        record.next().is_some_and(|next| next.failure.is_empty())
            && deployed.map(|target| (&*target.unit, target.hash)).eq(own)
    }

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
