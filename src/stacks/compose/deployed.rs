//! Keeps a deployed unit if its Compose file has not changed, although the translation has.
//!
//! A stack is translated in each [`Edition`]. A service that runs the result of an earlier one keeps it, unless it loses
//! data. Its next change brings the present edition.

use std::collections::{BTreeMap, BTreeSet};

use crate::compose::draft::{Context, Finished};
use crate::compose::{Notes, Service, owners};
use fleet_api::wire::isolation::STRANGER_KEY;
use fleet_api::wire::service::SECTION;
use fleet_api::wire::stack::STOP_FIRST_KEY;
use fleet_api::wire::{UnitFile, UnitOption, image, pace};

/// Key of `[Unit]` that tells a version from one with the same tag.
pub(crate) const STAMP_KEY: &str = "X-Pulled";

/// Rules of a translation. Only a rule that changes the unit of a file that an earlier release accepts has to ask for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Edition {
    /// Those of release 0.2.0.
    First,
    /// Those of 0.3.0, which leaves private values in commands and copies, rounds the times of a check, and drops some
    /// of Traefik's middlewares.
    Second,
    Present,
}

/// Additions by which the deployed version finds the files that a deploy moves out of its container.
#[derive(Debug, Default)]
pub(super) struct Amendment {
    /// Values of `--mount`, by their paths.
    pub(super) mounts: BTreeMap<String, String>,
    /// Values of `ExecStartPre=`.
    pub(super) preparations: Vec<String>,
    pub(super) data: BTreeSet<String>,
}

impl Amendment {
    /// Returns the amended unit; `None` if there is nothing to add.
    pub(super) fn apply(&self, file: &UnitFile) -> Option<UnitFile> {
        self.mounts.first_key_value()?;
        let mut lines = file.options().to_vec();
        let at = lines.iter().rposition(|line| line.name == "ExecStart")?;
        lines[at].value = file.run_line()?.with_mounts(&self.mounts);

        let preparation = |command| UnitOption::new("Service", "ExecStartPre", command);
        lines.splice(at..at, self.preparations.iter().map(preparation));
        let is_new = |name: &&String| file.values(SECTION, "Data").all(|own| own != *name);
        let data = self.data.iter().filter(is_new);
        lines.extend(data.map(|name| UnitOption::new(SECTION, "Data", name)));
        UnitFile::from_options(lines).ok()
    }
}

impl<'a> Context<'a> {
    /// Returns the deployed unit of a service.
    pub(super) fn deployed(&self, key: &str) -> Option<&'a UnitFile> {
        let name = self.name_of(key);
        ["@", ""].iter().find_map(|end| self.known.deployed.get(&format!("{name}{end}.service")))
    }

    /// Returns `true` if the deployed service has several instances, also by `scale`.
    pub(super) fn is_scaled(&self, key: &str) -> bool {
        self.known.scaled.contains(&format!("{}@.service", self.name_of(key)))
    }

    /// Returns the words of a service's deployed `ExecStart=`, split at each space.
    pub(super) fn deployed_words(&self, key: &str) -> Vec<&'a str> {
        let line = self.deployed(key).and_then(|file| file.values("Service", "ExecStart").next());
        line.unwrap_or_default().split_whitespace().filter(|word| *word != "\\").collect()
    }

    /// Returns the value of `X-Pulled=` for a service.
    pub(super) fn stamp(&self, key: &str) -> Option<&'a str> {
        let of_image = self.known.images.get(key).and_then(|image| image.stamp.as_deref());
        let given = of_image.or(self.request.stamp.as_deref());
        let stamp = given.or_else(|| self.deployed(key)?.values("Unit", STAMP_KEY).next());
        stamp.filter(|stamp| !stamp.is_empty())
    }
}

/// Returns the service to deploy. `first` is its unit in the first edition, and `second` the service in the second.
pub(super) fn choose(
    context: &Context<'_>,
    present: Finished<'_>,
    (first, second): (Option<UnitFile>, Option<Finished<'_>>),
    notes: &mut Notes,
) -> Service {
    if let Some(second) = second
        && let Some(lack) = present.lack_of_second
        && let Some(deployed) = context.deployed(&present.service.key)
    {
        let mut own = Notes::default();
        let open = choose_among(context, second, first.clone(), &mut own);
        if is_same(deployed, &open.file) && open.rescued.is_empty() {
            notes.warnings.extend(own.warnings);
            notes.warn(present.item.note(format!(
                "its deployed unit stays, so that it does not restart; {lack} until its next change, such as a new label",
            )));
            return open;
        }
    }
    choose_among(context, present, first, notes)
}

fn choose_among(
    context: &Context<'_>,
    Finished { mut service, improvements, item, .. }: Finished<'_>,
    first: Option<UnitFile>,
    notes: &mut Notes,
) -> Service {
    let Some(deployed) = context.known.deployed.get(service.unit.as_str()) else {
        return service;
    };
    if is_same(deployed, &service.file) || !service.rescued.is_empty() {
        return service;
    }

    // A container that gains nothing as its machine becomes a stranger with its next restart.
    let unordered = |file: &UnitFile| pace::without(file).without("Unit", STOP_FIRST_KEY);
    let unguarded = unordered(&service.file).without("Unit", STRANGER_KEY);
    if is_same(&pace::without(deployed), &pace::without(&service.file)) {
        // A new pace is no reason for an update. The next change has it.
        service.file = with_commands_of(deployed, &service.file);
    } else if is_same(deployed, &unordered(&service.file)) {
        // The order counts from the next change on, which has the key.
        service.file = unordered(&service.file);
    } else if is_same(deployed, &unguarded)
        && !context.known.privileged.contains(service.unit.as_str())
    {
        service.file = unguarded;
    } else if let Some(first) =
        first.map(|first| unordered(&first)).filter(|it| is_same(deployed, it))
    {
        service.file = first;
        service.kept.clear();
        if !improvements.is_empty() {
            notes.warn(item.note(format!(
                "its deployed unit stays, so that it does not restart; with its next change, such as a new label, {}",
                Vec::from_iter(improvements).join(", and ")
            )));
        }
    } else if is_same(&without_owners(deployed), &without_owners(&service.file)) {
        service.file = with_commands_of(deployed, &service.file);
        notes.warn(item.note("the owners or modes of your files differ from the deployed ones, which stay until its next change"));
    }
    service
}

/// Returns `true` if a deploy of one unit replaces no instance of the other.
fn is_same(one: &UnitFile, other: &UnitFile) -> bool {
    image::essence(one) == image::essence(other)
}

fn without_owners(file: &UnitFile) -> UnitFile {
    let is_kept =
        |line: &&UnitOption| line.name != "ExecStartPre" || !owners::is_own_command(&line.value);
    UnitFile::from_options(file.options().iter().filter(is_kept).cloned().collect())
        .unwrap_or_else(|_| file.clone())
}

/// Returns a unit whose `[X-Service]` is that of `new`, and whose other sections are the deployed ones.
fn with_commands_of(deployed: &UnitFile, new: &UnitFile) -> UnitFile {
    let commands = deployed.options().iter().filter(|line| line.section != SECTION);
    let options = new.options().iter().filter(|line| line.section == SECTION);
    UnitFile::from_options(commands.chain(options).cloned().collect())
        .unwrap_or_else(|_| new.clone())
}
