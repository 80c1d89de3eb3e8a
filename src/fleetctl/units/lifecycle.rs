//! Stores plain units, changes their desired states, and destroys them.

use std::collections::BTreeSet;

use crate::arguments::{Replace, WaitLimit};
use crate::columns::is_global;
use crate::services::guarding::guarded_unit;
use crate::session::{CommandResult, Session};
use crate::units::content::{self, FileError, UnitSource};
use crate::units::waiting::{Goal, is_down};
use base::exit::Hint;
use fleet_api::client::{FleetError, StateFilter};
use fleet_api::wire::api::Unit;
use fleet_api::wire::names::{NameError, mangle};
use fleet_api::wire::requirements::{ignored_metadata, unknown_keys};
use fleet_api::wire::service::{self, BadOption};
use fleet_api::wire::unit_file::FLEET_SECTION;
use fleet_api::wire::{JobState, ServiceOptions, UnitFile, UnitName};

/// A unit cannot be stored, moved or restarted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnitError {
    #[error(transparent)]
    Fleet(FleetError),
    #[error("unable to find Unit({0}) in Registry or on filesystem")]
    Unknown(String),
    #[error("no local file to replace Unit({0}) by; the one in the registry stays")]
    NoReplacement(String),
    #[error("the file of {0} has no options below a section such as `[Service]`")]
    Empty(String),
    #[error(transparent)]
    File(FileError),
    #[error(transparent)]
    Name(NameError),
    #[error(transparent)]
    Service(BadOption),
}

impl Hint for UnitError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Fleet(error) => error.hint(),
            Self::Unknown(_)
            | Self::NoReplacement(_)
            | Self::Empty(_)
            | Self::File(_)
            | Self::Name(_)
            | Self::Service(_) => None,
        }
    }
}

/// Result of storing a unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StoreResult {
    /// The stored unit is unchanged.
    Unchanged,
    /// The unit or its text is new.
    Written,
}

/// Returns the command for a desired state, and its participle.
const fn verbs(to: JobState) -> (&'static str, &'static str) {
    match to {
        JobState::Inactive => ("submit", "submitting"),
        JobState::Loaded => ("load", "loading"),
        JobState::Launched => ("start", "starting"),
    }
}

impl Session {
    pub(crate) async fn cat(&mut self, units: &[String]) -> CommandResult {
        let [typed] = units else { return Err(self.refuse("One unit file must be provided")) };
        let name =
            self.service_meant(typed).await?.map_or_else(|| mangle(typed), |service| service.name);
        let unit = self.named_unit(&name).await?;
        let unit = unit.ok_or_else(|| self.refuse(format_args!("Unit {name} not found")))?;
        self.output.text(unit.file().canonical());
        Ok(())
    }

    pub(crate) async fn raise(
        &mut self,
        units: &[String],
        to: JobState,
        replace: Replace,
        wait_limit: WaitLimit,
    ) -> CommandResult {
        let (verb, doing) = verbs(to);
        let mut written = BTreeSet::new();
        for typed in units {
            match self.store(typed, to, replace).await {
                Ok(StoreResult::Unchanged) => {}
                Ok(StoreResult::Written) => {
                    written.insert(mangle(typed));
                }
                Err(error) => {
                    if matches!(error, UnitError::Unknown(_)) {
                        self.refuse_stacks(verb, std::slice::from_ref(typed)).await?;
                    }
                    return Err(self.failed("Error creating units", &error));
                }
            }
        }
        if to == JobState::Inactive {
            return Ok(());
        }
        let mut waiting = Vec::new();
        for name in names(units) {
            match self.set_desired_state(&name, to, written.contains(&name)).await {
                Err(error) => return Err(self.failed(&format!("Error {doing} units"), &error)),
                Ok(None) => {}
                Ok(Some(unit)) if is_global(&unit) => {
                    self.output.line(format_args!("Triggered global unit {name} {verb}"));
                }
                Ok(Some(_)) => waiting.push(name),
            }
        }
        self.wait_for(waiting, Goal::State(to), verb, wait_limit).await
    }

    /// Sets the desired state of a unit. Returns `None` if the unit has reached it already, which
    /// does not hold for a unit whose text was just `written`.
    async fn set_desired_state(
        &self,
        name: &str,
        to: JobState,
        written: bool,
    ) -> Result<Option<Unit>, UnitError> {
        let unit = self.client.unit(name).await.map_err(UnitError::Fleet)?;
        let unit = unit.ok_or_else(|| UnitError::Unknown(name.to_owned()))?;
        if unit.desired_state == Some(to) && !written {
            let has_reached = is_global(&unit) || unit.current_state == Some(to);
            let states =
                self.client.states(StateFilter::Unit(name)).await.map_err(UnitError::Fleet)?;
            let has_failed =
                to == JobState::Launched && !is_global(&unit) && states.iter().any(is_down);
            return Ok((!has_reached || has_failed).then_some(unit));
        }
        self.client.set_desired(name, to).await.map_err(UnitError::Fleet)?;
        Ok(Some(unit))
    }

    /// Stores a unit if necessary.
    async fn store(
        &mut self,
        typed: &str,
        to: JobState,
        replace: Replace,
    ) -> Result<StoreResult, UnitError> {
        let name = mangle(typed);
        let stored = self.client.unit(&name).await.map_err(UnitError::Fleet)?;
        let mut source = content::read(content::path_of(typed)).map_err(UnitError::File)?;
        if source.is_none() {
            match &stored {
                Some(unit) if replace == Replace::Never => self.compare_with_template(unit, typed),
                _ => source = self.template(&name, typed, replace).await?,
            }
        }
        let old = stored.as_ref().map(Unit::file);
        if let Some(source) = &mut source
            && old.as_ref().is_none_or(|old| old.hash() != source.file.hash())
        {
            let files = (old.as_ref(), source.file.clone());
            source.file = self.with_guards(&name, files).await.map_err(UnitError::Fleet)?;
        }

        match content::decide(stored.as_ref(), source, to, replace) {
            content::StoreAction::Keep => {}
            content::StoreAction::KeepDifferent(path) => self.output.complain(format_args!(
                "WARNING: Unit {name} in registry differs from local unit file {path}. Add --replace to override."
            )),
            content::StoreAction::Same => self
                .output
                .line(format_args!("Found same Unit({name}) in Registry, nothing to do")),
            content::StoreAction::NoSource => return Err(UnitError::NoReplacement(name)),
            content::StoreAction::Forbidden(state) => self.output.complain(format_args!(
                "WARNING: can not replace Unit({name}) in state '{state}', use the appropriate command"
            )),
            content::StoreAction::Unknown => return Err(UnitError::Unknown(name)),
            content::StoreAction::Write(file, desired) => {
                self.write(name, &file, desired).await?;
                return Ok(StoreResult::Written);
            }
        }
        Ok(StoreResult::Unchanged)
    }

    async fn write(
        &mut self,
        name: String,
        file: &UnitFile,
        desired: JobState,
    ) -> Result<(), UnitError> {
        if file.options().is_empty() {
            return Err(UnitError::Empty(name));
        }
        // A daemon of CoreOS would store the mistake.
        if let Ok(name) = UnitName::parse(&name) {
            ServiceOptions::read(&name, file).map_err(UnitError::Service)?;
        }
        self.warn_of_requirements(&name, file);
        self.warn_of_secrets(&name, file).await;
        let options = file.options().to_vec();
        let unit = Unit { name, options, desired_state: Some(desired), ..Unit::default() };
        self.client.put_unit(&unit).await.map_err(UnitError::Fleet)?;
        if desired == JobState::Inactive {
            self.output.line(format_args!("Unit {} {desired}", unit.name));
        }
        Ok(())
    }

    pub(crate) fn warn_of_requirements(&mut self, name: &str, file: &UnitFile) {
        for key in unknown_keys(file) {
            self.output.complain(format_args!(
                "WARNING: Unit {name}: unrecognized requirement in [{FLEET_SECTION}] section: {key:?}"
            ));
        }
        for why in UnitName::parse(name).map_or_default(|name| service::warnings(&name, file)) {
            self.output.complain(format_args!("WARNING: Unit {name}: {why}"));
        }
        for value in ignored_metadata(file) {
            self.output.complain(format_args!(
                "WARNING: Unit {name}: `MachineMetadata={value}` has no effect; write `key=value`"
            ));
        }
    }

    /// Finds the template of an instance: in the registry, or as a file beside `typed`. To replace, the file wins.
    async fn template(
        &mut self,
        name: &str,
        typed: &str,
        replace: Replace,
    ) -> Result<Option<UnitSource>, UnitError> {
        let name = UnitName::parse(name).map_err(UnitError::Name)?;
        let Some(template) = name.instance().and_then(|_| name.template()) else { return Ok(None) };
        let local = || {
            content::read(content::path_of(typed).with_file_name(template.as_str()))
                .map_err(UnitError::File)
        };
        if replace == Replace::Allowed
            && let Some(file) = local()?
        {
            return Ok(Some(file));
        }
        let stored = self.client.unit(template.as_str()).await.map_err(UnitError::Fleet)?;
        if let Some(unit) = stored {
            self.compare_with_template(&unit, typed);
            return Ok(Some(UnitSource { from: template.to_string(), file: unit.file() }));
        }
        local()
    }

    /// Warns if a stored instance or template differs from the template file beside `typed`.
    fn compare_with_template(&mut self, stored: &Unit, typed: &str) {
        let template = UnitName::parse(&mangle(typed)).ok().and_then(|name| name.template());
        let path = template.map(|name| content::path_of(typed).with_file_name(name.as_str()));
        let old = stored.file();
        // The file is not used, so its faults do not matter.
        if let Some(Ok(Some(local))) = path.map(content::read)
            && local.file.hash() != old.hash()
            && guarded_unit(&stored.name, (Some(&old), local.file), true).hash() != old.hash()
        {
            self.output.complain(format_args!(
                "WARNING: Unit {} in registry differs from local template unit file {}. Add --replace to override.",
                stored.name, local.from,
            ));
        }
    }

    pub(crate) async fn lower(
        &mut self,
        units: &[String],
        to: JobState,
        wait_limit: WaitLimit,
    ) -> CommandResult {
        let (verb, done) = match to {
            JobState::Inactive => ("unload", "unloaded"),
            JobState::Loaded | JobState::Launched => ("stop", "stopped"),
        };
        for typed in units {
            if let Some(service) = self.service_meant(typed).await? {
                return Err(self.refuse(format_args!(
                    "Unable to {verb} {}, which is a deployed service\nhint: `fleetctl scale {typed} 0` stops its instances",
                    service.name
                )));
            }
        }
        self.refuse_stacks(verb, units).await?;

        let mut found = Vec::new();
        for name in names(units) {
            found.extend(self.named_unit(&name).await?);
        }
        if found.is_empty() {
            self.output.complain("Units not found in registry");
            return Ok(());
        }
        let mut waiting = Vec::new();
        for unit in found {
            let (is_global, current) = (is_global(&unit), unit.current_state.unwrap_or_default());
            // A unit on no machine cannot be stopped.
            if !is_global && to == JobState::Loaded && current == JobState::Inactive {
                let name = &unit.name;
                return Err(
                    self.refuse(format_args!("Unable to {verb} unit {name} in state {current}"))
                );
            }
            if !is_global && current == to && unit.desired_state.unwrap_or_default() <= to {
                continue;
            }

            if let Err(error) = self.client.set_desired(&unit.name, to).await {
                return Err(self.failed(&format!("Error: cannot {verb} {}", unit.name), &error));
            }
            if is_global {
                self.output.line(format_args!("Triggered global unit {} {verb}", unit.name));
            } else {
                waiting.push(unit.name);
            }
        }
        let list = waiting.join(" ");
        let waited = self.wait_for(waiting, Goal::State(to), verb, wait_limit).await;
        self.output.complain(match waited {
            Ok(()) => format!("Successfully {done} units [{list}]."),
            Err(exit) => format!("Failed to {verb} units [{list}]. exitVal: {}", exit.code()),
        });
        waited
    }

    pub(crate) async fn destroy(
        &mut self,
        units: &[String],
        wait_limit: WaitLimit,
    ) -> CommandResult {
        self.refuse_stacks("destroy", units).await?;

        let mut ended = Ok(());
        let mut has_found = false;
        // A job with an invalid value is not listed, and can be removed all the same.
        for mut name in names(units) {
            if let (Ok(None), Ok(Some(service))) =
                (self.client.unit(&name).await, self.client.service(&name).await)
            {
                name = service.name;
            }
            if name.contains("@.") {
                self.told(self.cluster().empty(&name).await)?;
            }
            match self.client.destroy(&name).await {
                Ok(false) => continue,
                Ok(true) => has_found = true,
                Err(error) => {
                    ended = Err(self.failed("Error destroying units", &error));
                    continue;
                }
            }
            if wait_limit != WaitLimit::None
                && let Err(exit) =
                    self.wait_for(vec![name.clone()], Goal::Gone, "destroy", wait_limit).await
            {
                ended = Err(exit);
                continue;
            }
            self.output.line(format_args!("Destroyed {name}"));
        }
        if !has_found && ended.is_ok() {
            self.output.complain("Units not found in registry");
        }
        ended
    }
}

/// Returns the unit names for the arguments, without duplicates, in their order.
pub(crate) fn names(typed: &[String]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    typed.iter().map(|typed| mangle(typed)).filter(|name| seen.insert(name.clone())).collect()
}
