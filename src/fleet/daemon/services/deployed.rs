//! Deployed services, as the registry describes them.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::daemon::job::Unit;
use fleet_api::wire::image::Pin;
use fleet_api::wire::pace::Pace;
use fleet_api::wire::service_record::{RUN, ServiceRecord};
use fleet_api::wire::{ServiceOptions, UnitFile, UnitHash, UnitName};

/// Deployed service.
#[derive(Debug, Clone)]
pub struct Service {
    /// Name of its template or global unit.
    pub name: UnitName,
    /// Versions and deploy.
    pub record: ServiceRecord,
    /// Index of the record's last write.
    pub index: u64,
    /// Template or global unit of each version whose text has arrived.
    pub units: BTreeMap<UnitHash, Arc<Unit>>,
    /// Images of the versions, by their essences.
    pub images: BTreeMap<UnitHash, Pin>,
}

impl Service {
    /// Returns the version that is being deployed.
    pub fn next(&self) -> Option<&Arc<Unit>> {
        self.units.get(&self.record.next()?.hash)
    }

    pub fn stable(&self) -> Option<&Arc<Unit>> {
        self.units.get(&self.record.stable()?.hash)
    }

    /// Returns the latest version that is or was meant to run.
    pub fn latest(&self) -> Option<&Arc<Unit>> {
        self.next().or(self.stable()).or_else(|| self.units.get(&self.record.versions.last()?.hash))
    }

    /// Returns the options of [`Self::latest`].
    pub fn options(&self) -> ServiceOptions {
        self.latest().and_then(|unit| unit.service.as_deref().cloned()).unwrap_or_default()
    }

    /// Returns the pace of its deploy. A first deploy and a rollback have no pauses.
    pub fn pace(&self) -> Pace {
        let pace = self.options().pace;
        let versions = self.record.next().zip(self.record.stable());
        let is_update = versions.is_some_and(|(next, stable)| next.number > stable.number);
        if is_update { pace } else { Pace { parallelism: pace.parallelism, ..Pace::default() } }
    }

    /// Returns `true` once the texts of its stable and its next version have arrived.
    pub fn has_texts(&self) -> bool {
        let mut named = self.record.next().into_iter().chain(self.record.stable());
        named.all(|version| self.units.contains_key(&version.hash))
    }

    /// Returns the `Names=` of the versions that run, or are about to.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let versions = [self.stable(), self.next()].into_iter().flatten();
        versions
            .flat_map(|unit| &unit.service)
            .flat_map(|options| &options.names)
            .map(String::as_str)
    }

    /// Returns `true` if it runs once for each version.
    pub fn is_job(&self) -> bool {
        self.latest().is_some_and(|unit| unit.is(|options| options.is_job))
    }

    /// Returns `true` for a job that runs at certain times, and not in its deploys.
    pub fn has_schedule(&self) -> bool {
        self.latest().is_some_and(|unit| unit.is(|options| options.schedule.is_some()))
    }

    /// Returns `true` if it has an instance on each machine.
    pub fn is_global(&self) -> bool {
        !self.name.is_template()
    }
}

/// All services. One whose record has not arrived has no versions, and does not count.
#[derive(Debug, Clone, Default)]
pub struct Services(BTreeMap<String, Service>);

impl Services {
    /// Sets or removes the record of a service.
    pub fn put(&mut self, name: &UnitName, record: Option<ServiceRecord>, index: u64) {
        self.edit(name, |service| {
            service.record = record.unwrap_or_default();
            service.index = index;
        });
    }

    /// Sets or removes the text of a version.
    pub fn put_file(&mut self, name: &UnitName, hash: UnitHash, file: Option<UnitFile>) {
        self.edit(name, |service| {
            match file {
                Some(file) => service.units.insert(
                    hash,
                    Arc::new(Unit::with_hash(service.name.clone(), Arc::new(file), hash)),
                ),
                None => service.units.remove(&hash),
            };
        });
    }

    /// Sets or removes the image of a version.
    pub fn put_image(&mut self, name: &UnitName, essence: UnitHash, pin: Option<Pin>) {
        self.edit(name, |service| {
            service.images.remove(&essence);
            service.images.extend(pin.map(|pin| (essence, pin)));
        });
    }

    fn edit(&mut self, name: &UnitName, how: impl FnOnce(&mut Service)) {
        let empty = || Service {
            name: name.clone(),
            record: ServiceRecord::default(),
            index: 0,
            units: BTreeMap::new(),
            images: BTreeMap::new(),
        };
        let mut service = self.0.remove(name.as_str()).unwrap_or_else(empty);
        how(&mut service);
        let Service { record, units, images, .. } = &service;
        if !(record.versions.is_empty() && units.is_empty() && images.is_empty()) {
            self.0.insert(name.to_string(), service);
        }
    }

    /// Returns the services, by name.
    pub fn all(&self) -> impl Iterator<Item = &Service> {
        self.0.values().filter(|service| !service.record.versions.is_empty())
    }

    /// Returns the service with this template or global unit.
    pub fn get(&self, name: &str) -> Option<&Service> {
        self.0.get(name).filter(|service| !service.record.versions.is_empty())
    }

    /// Returns the service that `shop`, `shop@`, `shop.service` or `shop@.service` stands for.
    pub fn named(&self, typed: &str) -> Option<&Service> {
        let short = typed.trim_suffix(".service").trim_end_matches('@');
        self.get(typed).or_else(|| {
            self.all().find(|service| service.name.prefix().eq_ignore_ascii_case(short))
        })
    }

    /// Returns the services of a stack.
    pub fn of_stack<'a>(&'a self, stack: &'a str) -> impl Iterator<Item = &'a Service> {
        let named = self.all().filter(move |service| service.name.prefix().ends_with(stack));
        named.filter(move |service| service.latest().and_then(|unit| unit.stack()) == Some(stack))
    }

    /// Returns the image of a version or of one of its instances, also before its first deploy.
    pub fn recorded_image(&self, unit: &Unit) -> Option<&Pin> {
        self.image(unit.name.template().as_ref().unwrap_or(&unit.name), unit.essence)
    }

    /// Returns the image that is recorded for an essence of a unit.
    pub fn image(&self, name: &UnitName, essence: UnitHash) -> Option<&Pin> {
        self.0.get(name.as_str())?.images.get(&essence)
    }

    /// Returns the service that keeps this instance.
    pub fn owner(&self, unit: &UnitName) -> Option<&Service> {
        if self.0.is_empty() {
            return None;
        }
        let service = self.get(unit.template()?.as_str())?;
        let is_run = unit.instance() == Some(RUN) && service.record.runs.is_some();
        (is_run || unit.number().is_some()).then_some(service)
    }

    /// Returns the version of a global unit for one machine.
    pub fn global_on<'a>(&'a self, unit: &'a Arc<Unit>, machine: &str) -> &'a Arc<Unit> {
        let Some(service) = self.get(unit.name.as_str()) else { return unit };
        let rollout = service.record.rollout.as_ref();
        let is_reached = rollout.is_some_and(|rollout| machine <= rollout.up_to.as_str());
        service.next().filter(|_| is_reached).or(service.stable()).unwrap_or(unit)
    }

    /// Returns the image of an instance or a global unit.
    pub fn image_of(&self, unit: &Unit) -> Option<&Pin> {
        let service = self.owner(&unit.name).or_else(|| self.get(unit.name.as_str()))?;
        service.images.get(&unit.essence)
    }

    /// Returns `true` for an instance that may serve before it is healthy, since others of its version have been.
    pub fn vouches_for(&self, unit: &Unit) -> bool {
        unit.is(ServiceOptions::serves_early)
            && self.owner(&unit.name).is_some_and(|service| service.record.is_proven(unit.hash))
    }

    /// Returns `true` if clients should not find an instance.
    pub fn hides(&self, unit: &Unit) -> bool {
        let version =
            self.owner(&unit.name).and_then(|service| service.record.version_of(unit.hash));
        version.is_some_and(|version| version.is_hidden)
    }
}
