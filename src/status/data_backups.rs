//! The promise `backup`: the backups of the stacks' data. Pure.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::names::Names;
use crate::promises::{Promise, Row};
use base::clock::Timestamp;
use fleet::daemon::api::inventory::Inventory;
use fleet::wire::backups::{Catalog, age};
use fleet::wire::data::Data;
use rpc::mirror::Values;
use rpc::wire::report::sentence;
use rpc::wire::settings::Settings;

/// Key with the last answers of the backups' destinations.
pub(crate) const ROLL_CALL: &str = "/_corebox/backups/roll-call";

/// All that the row follows from. Each part was current at `read_at`.
#[derive(Debug)]
#[expect(dead_code, reason = "the row does not use the roll call yet")]
pub(crate) struct Sources<'a> {
    pub(crate) catalogs: &'a Values,
    pub(crate) roll_call: &'a Values,
    pub(crate) inventory: &'a Inventory,
    pub(crate) names: &'a Names,
    pub(crate) settings: &'a Settings,
    pub(crate) is_secured: bool,
    pub(crate) read_at: Timestamp,
    pub(crate) now: Timestamp,
}

/// Returns `None` if no stack has data.
pub(crate) fn row(sources: &Sources<'_>) -> Option<Row> {
    let catalogs = Catalogs::parse(sources.catalogs.by_path.iter());
    let mut row = Row::seen(
        Promise::Backup,
        format!("{} stacks have data", catalogs.of_stacks().len()),
        sources.read_at,
    );
    catalogs.add_to(&mut row, sources.now.as_secs());
    catalogs.add_restores(&mut row, sources);
    (!catalogs.of_stacks().is_empty() || !row.problems.is_empty()).then_some(row)
}

/// Catalogs by their stacks.
#[derive(Debug, Default)]
pub(crate) struct Catalogs(BTreeMap<String, Catalog>);

/// Backups of a stack that has data.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DataBackup {
    pub(crate) stack: String,
    /// Seconds between two; 0 without a schedule.
    pub(crate) every: u64,
    /// Unix time of the last whole one.
    pub(crate) last: Option<u64>,
    /// Unix time since which it has its schedule.
    pub(crate) since: u64,
}

impl Catalogs {
    /// Reads keys, each with its path or its name.
    pub(crate) fn parse<'a>(keys: impl Iterator<Item = (&'a String, &'a String)>) -> Self {
        let entry = |(path, text): (&String, &String)| {
            Some((sentence(path.rsplit('/').next()?), serde_json::from_str(text).ok()?))
        };
        Self(keys.filter_map(entry).collect())
    }

    pub(crate) fn of(&self, stack: &str) -> Option<&Catalog> {
        self.0.get(stack)
    }

    pub(crate) fn of_stacks(&self) -> Vec<DataBackup> {
        let with_data = self.0.iter().filter(|(_, catalog)| catalog.has_data());
        let backup = |(stack, catalog): (&String, &Catalog)| DataBackup {
            stack: stack.clone(),
            every: catalog.every,
            last: catalog.newest().map(|point| point.time),
            since: catalog.since,
        };
        with_data.map(backup).collect()
    }

    /// Stacks without a schedule are only a remark.
    fn add_to(&self, row: &mut Row, now: u64) {
        let (planned, others): (Vec<_>, Vec<_>) =
            self.of_stacks().into_iter().partition(|it| it.every > 0);
        row.summary.extend(planned.iter().min_by_key(|it| it.last).map(
            |DataBackup { stack, last, .. }| {
                let last = last.map_or("not yet".to_owned(), |time| age(time, now));
                let rest = if planned.len() > 1 { ", all other data later" } else { "" };
                format!("; the data of {stack} {last}{rest}")
            },
        ));
        row.summary.extend(others.first().map(|DataBackup { stack, .. }| {
            let rest = if others.len() > 1 {
                format!(" and {} more", others.len() - 1)
            } else {
                String::new()
            };
            format!("; none are scheduled for the data of {stack}{rest}")
        }));

        for (stack, catalog) in &self.0 {
            for problem in catalog.problems(stack, now) {
                row.problem(
                    problem.replace(char::is_control, " "),
                    format!("corebox data backups {stack}"),
                );
            }
        }
    }

    /// Names the restore of each stack whose units wait for data that has a backup.
    fn add_restores(&self, row: &mut Row, sources: &Sources<'_>) {
        let (Inventory { data, machines, .. }, now) = (sources.inventory, sources.now.as_secs());
        let is_away = |data: &Data| machines.iter().all(|machine| machine.id != data.machine);
        let waiting = data.iter().filter(|it| !it.machine.is_empty() && !it.units.is_empty());
        let waiting: Vec<_> = waiting.filter(|it| is_away(it) || !it.problem.is_empty()).collect();

        for (stack, catalog) in &self.0 {
            let is_saved =
                |name| catalog.data.contains(name) && !catalog.skipped.contains_key(name);
            let Some(lost) = waiting.iter().find(|data| is_saved(&data.name)) else { continue };
            let Some(point) = catalog.newest().or_else(|| catalog.newest_of(&lost.name)) else {
                continue;
            };
            let (name, age) = (&lost.name, age(point.time, now));
            row.problem(
                format!("{stack} waits for the data `{name}`; if that is lost, its last backup is from {age}"),
                format!("corebox data restore {stack}"),
            ).caused_by(sources.names.lost_id(&lost.machine));
        }
    }
}
