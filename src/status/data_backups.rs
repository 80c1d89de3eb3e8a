//! Adds the backups of the stacks' data to the area `backup`. Pure.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::areas::Area;
use fleet::wire::api::Machine;
use fleet::wire::backups::{Catalog, age};
use fleet::wire::data::Data;
use rpc::wire::report::sentence;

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
    pub(crate) fn add_to(&self, area: &mut Area, now: u64) {
        let (planned, others): (Vec<_>, Vec<_>) =
            self.of_stacks().into_iter().partition(|it| it.every > 0);
        area.summary.extend(planned.iter().min_by_key(|it| it.last).map(
            |DataBackup { stack, last, .. }| {
                let last = last.map_or("not yet".to_owned(), |time| age(time, now));
                let rest = if planned.len() > 1 { ", all other data later" } else { "" };
                format!("; the data of {stack} {last}{rest}")
            },
        ));
        area.summary.extend(others.first().map(|DataBackup { stack, .. }| {
            let rest = if others.len() > 1 {
                format!(" and {} more", others.len() - 1)
            } else {
                String::new()
            };
            format!("; none are scheduled for the data of {stack}{rest}")
        }));

        for (stack, catalog) in &self.0 {
            for problem in catalog.problems(stack, now) {
                area.problem(
                    problem.replace(char::is_control, " "),
                    format!("corebox data backups {stack}"),
                );
            }
        }
    }

    /// Names the restore of each stack whose units wait for data that has a backup.
    pub(crate) fn add_restores(
        &self,
        area: &mut Area,
        data: &[Data],
        machines: &[Machine],
        now: u64,
    ) {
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
            area.problem(
                format!("{stack} waits for the data `{name}`; if that is lost, its last backup is from {age}"),
                format!("corebox data restore {stack}"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_machine_names_the_restore_and_no_schedule_is_only_a_remark() {
        let (path, text) =
            ("/x/shop".to_owned(), r#"{"data": ["db"], "points": [{"time": 0}]}"#.to_owned());
        let (catalogs, mut area) =
            (Catalogs::parse([(&path, &text)].into_iter()), Area::new("backup", "none"));
        let data = [Data {
            name: "db".into(),
            machine: "m".into(),
            units: vec!["db".into()],
            ..Data::default()
        }];

        catalogs.add_to(&mut area, 7_200);
        catalogs.add_restores(
            &mut area,
            &data,
            &[Machine { id: "m".into(), ..Machine::default() }],
            7_200,
        );
        assert_eq!(
            (&*area.summary, area.problems.len()),
            ("none; none are scheduled for the data of shop", 0)
        );

        catalogs.add_restores(&mut area, &data, &[], 7_200);
        assert!(area.problems[0].text.ends_with("its last backup is from 2 hours ago"));
        assert_eq!(area.problems[0].command, "corebox data restore shop");
    }
}
