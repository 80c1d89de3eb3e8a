//! The deployed services of a stack: their order, and their removal.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::error::{Result, StackError};
use base::wait;
use fleet_api::wire::api::Unit;
use fleet_api::wire::image::{self, Pin};
use fleet_api::wire::names::short_name;
use fleet_api::wire::service_api::{Phase, Service, ServiceChange};
use fleet_api::wire::stack::{STACK_KEY, stack_in_name};
use fleet_api::wire::{ServiceOptions, UnitFile, UnitName, one_off};

/// Interval between two looks at a service.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time beyond the engine's own limit, for a change of the leader.
pub const SLACK: Duration = Duration::from_mins(1);

/// Deployed service of a stack.
#[derive(Debug)]
pub struct Member {
    pub name: UnitName,
    pub service: Service,
    /// File of its stable version, or else of its first one.
    pub file: UnitFile,
}

/// Groups services in the order in which they stop: each before those that it needs, and a group at once.
pub fn in_groups(members: impl IntoIterator<Item = Member>) -> Vec<Vec<Member>> {
    let with_needs = |member: Member| {
        let options = ServiceOptions::read(&member.name, &member.file).ok().flatten();
        (options.unwrap_or_default().after, member)
    };
    let mut left: Vec<_> = members.into_iter().map(with_needs).collect();

    let mut groups = Vec::new();
    while !left.is_empty() {
        let needed: BTreeSet<_> = left.iter().flat_map(|(needs, _)| needs).cloned().collect();
        let free = left.extract_if(.., |(_, member)| !needed.contains(member.name.prefix()));
        let mut group: Vec<_> = free.map(|(_, member)| member).collect();
        // Services of different deploys may need each other.
        if group.is_empty() {
            group.push(left.remove(0).1);
        }
        groups.push(group);
    }
    groups
}

/// Sorts services as [`in_groups`] does.
pub fn in_order(members: impl IntoIterator<Item = Member>) -> Vec<Member> {
    in_groups(members).into_iter().flatten().collect()
}

impl Cluster {
    /// Returns the services that a Compose file has made for a stack, [`in_order`].
    pub async fn members(&self, stack: &str) -> Result<Vec<Member>> {
        let (services, units) =
            (self.services_named_after(stack).await?, self.units_named_after(stack).await?);
        let member = |service: Service| {
            let file = units.iter().find(|unit| unit.name == service.name)?.file();
            let is_own = file.values("Unit", STACK_KEY).any(|own| own == stack);
            Some(Member {
                name: UnitName::parse(&service.name).ok().filter(|_| is_own)?,
                service,
                file,
            })
        };
        Ok(in_order(services.into_iter().filter_map(member)))
    }

    /// Returns the services of all stacks, and those without one.
    pub(crate) async fn all_members(&self) -> Result<Vec<Member>> {
        let mut files = self.files().await?;
        let member = |service: Service| {
            let (name, file) = files.remove_entry(&UnitName::parse(&service.name).ok()?)?;
            Some(Member { name, service, file })
        };
        Ok(self.services().await?.into_iter().filter_map(member).collect())
    }

    /// Returns those of them whose file has a recorded image.
    pub(crate) async fn pinned(&self) -> Result<Vec<(Member, Pin)>> {
        let with_pin = |member: Member| {
            let pin = member.service.images.get(&image::essence(&member.file).to_string())?.clone();
            Some((member, pin))
        };
        Ok(self.all_members().await?.into_iter().filter_map(with_pin).collect())
    }

    /// Returns the units of `run` that belong to these services.
    pub async fn commands_of<'a>(
        &self,
        services: &'a [Service],
    ) -> Result<Vec<(Unit, &'a Service)>> {
        let with_service = |unit: Unit| {
            let name =
                UnitName::parse(&unit.name).ok().filter(|name| one_off::time_of(name).is_some())?;
            let own = name.prefix().strip_prefix(one_off::PREFIX)?;
            Some((unit, services.iter().find(|service| short_name(&service.name) == own)?))
        };

        let stacks: BTreeSet<_> = services.iter().map(|it| stack_in_name(&it.name)).collect();
        let units = match Vec::from_iter(stacks)[..] {
            [stack] => self.units_named_after(stack).await?,
            _ => self.units().await?,
        };
        Ok(units.into_iter().filter_map(with_service).collect())
    }

    /// Removes the instances of a template, if it is a deployed service.
    pub async fn empty(&self, name: &str) -> Result<()> {
        let Some(service) = self.service(name).await? else { return Ok(()) };
        let cancel = service.next.map(|_| ServiceChange::Rollback(None));
        for change in cancel.into_iter().chain(service.stable.map(|_| ServiceChange::Scale(0))) {
            let changed = self.fleet.change_service(name, change).await;
            changed.map_err(StackError::fleet(format!("Error with service {name}")))?;
        }

        // It changes until the removed instances have stopped.
        let is_empty = |now: &Option<Service>| {
            now.as_ref().is_none_or(|now| now.instances.is_empty() && now.phase != Phase::Changing)
        };
        let timeout = Duration::from_secs(service.patience) + SLACK;
        wait::until(timeout, || self.service(name), is_empty).await.map(drop)
    }

    /// Removes a unit, or a service with its instances, if it exists.
    pub async fn remove(&self, name: &str) -> Result<()> {
        if name.contains("@.") {
            self.empty(name).await?;
        }
        let removed = self.fleet.destroy(name).await;
        removed.map(drop).map_err(StackError::fleet(format!("Error destroying {name}")))
    }
}
