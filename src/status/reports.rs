//! Adds what each machine says about itself to the areas of its cluster. Pure.
//!
//! A worker may write anything into its report, so no command is taken from one.

use std::collections::{BTreeMap, BTreeSet};

use crate::areas::Area;
use crate::conditions::listed;
use rpc::wire::report::{Difference, MachineState, Report, sentence};
use rpc::wire::settings::Settings;

/// Areas that only the machines can see.
const OWN_AREAS: [&str; 5] = ["units", "config", "network", "kubernetes", "updates"];
pub(crate) const SETTINGS_COMMAND: &str = "corebox cluster settings";

/// Machine that is registered.
#[derive(Debug, Default)]
pub(crate) struct Present<'a> {
    pub(crate) id: &'a str,
    pub(crate) name: &'a str,
    pub(crate) address: &'a str,
    /// Empty if fleet does not tell it.
    pub(crate) boot_id: &'a str,
    pub(crate) report: Option<Report>,
}

impl Present<'_> {
    /// Returns its state, unless that is from an earlier boot.
    pub(crate) fn state(&self) -> Option<&MachineState> {
        let state = self.report.as_ref()?.state.as_ref()?;
        (self.boot_id.is_empty() || state.boot_id == self.boot_id).then_some(state)
    }

    fn difference(&self, settings: &Settings) -> Option<Difference> {
        let report = self.report.clone().unwrap_or_default();
        Report { state: self.state().cloned(), ..report }.difference(settings)
    }
}

/// Adds the problems of the machines, and the areas that `areas` lacks.
pub(crate) fn add(areas: &mut Vec<Area>, machines: &[Present<'_>], settings: &Settings) {
    let states: Vec<_> = machines.iter().filter_map(|it| Some((it, it.state()?))).collect();
    // flannel may use another address than fleet.
    let reported = machines.iter().flat_map(|it| &it.report).flat_map(|report| &report.addresses);
    let registered = machines.iter().map(|machine| machine.address.to_owned());
    let addresses: BTreeSet<_> = reported.map(ToString::to_string).chain(registered).collect();

    let mut found = BTreeMap::<(&str, String), Vec<&Present<'_>>>::new();
    for (machine, state) in &states {
        // The lease of a machine that has left lasts for a day.
        let counts = |peer: &str| peer.is_empty() || addresses.contains(peer);
        for problem in state.problems.iter().filter(|problem| counts(&problem.peer)) {
            let area = OWN_AREAS.into_iter().find(|name| *name == problem.area).unwrap_or("units");
            found.entry((area, sentence(&problem.text))).or_default().push(machine);
        }
    }

    let silent: Vec<_> =
        machines.iter().filter(|it| it.state().is_none()).map(|it| it.name).collect();
    let coverage = match (states.len(), machines.len()) {
        (0, _) => "unknown: no machine reports it".to_owned(),
        (some, all) if some == all => format!("as {all} of {all} machines report it"),
        _ => format!("unknown on {}; the other machines report it", listed(&silent)),
    };
    for name in OWN_AREAS {
        let has_problems = found.keys().any(|(area, _)| *area == name);
        if has_problems || name == "network" {
            area(areas, name, &coverage);
        }
    }
    for ((name, text), finders) in found {
        let names: Vec<_> = finders.iter().map(|machine| machine.name).collect();
        let command = format!("fleetctl ssh {} corebox status", finders[0].id);
        area(areas, name, &coverage).problem(format!("{}: {text}", listed(&names)), command);
    }

    if states.iter().any(|(_, state)| state.has_local_backups) {
        area(areas, "backup", "").summary += "; they are only on the members' own disks";
    }
    areas.extend(of_settings(machines, settings));
}

/// Returns an area, which is added with this summary if it is missing.
fn area<'a>(areas: &'a mut Vec<Area>, name: &'static str, summary: &str) -> &'a mut Area {
    let at = areas.iter().position(|area| area.name == name).unwrap_or_else(|| {
        areas.push(Area::new(name, summary));
        areas.len() - 1
    });
    &mut areas[at]
}

/// Returns `None` while the configs decide everything.
fn of_settings(machines: &[Present<'_>], settings: &Settings) -> Option<Area> {
    let mut differing = BTreeMap::<String, Vec<&str>>::new();
    for machine in machines {
        if let Some(difference) = machine.difference(settings) {
            differing.entry(difference.to_string()).or_default().push(machine.name);
        }
    }
    if differing.is_empty() && settings.for_machine(true).0.is_empty() {
        return None;
    }

    let agreeing = machines.len() - differing.values().map(Vec::len).sum::<usize>();
    let summary = format!("{agreeing} of {} machines have them", machines.len());
    let mut area = Area::new("settings", summary);
    for (why, names) in differing {
        area.problem(format!("{} {why}", listed(&names)), SETTINGS_COMMAND);
    }
    Some(area)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rpc::wire::report::OwnProblem;
    use rpc::wire::settings::UPDATE_SERVER;

    fn machine(name: &'static str, problems: &[(&str, &str, &str)]) -> Present<'static> {
        let problems = problems.iter().map(|(area, text, peer)| OwnProblem {
            area: (*area).to_owned(),
            text: (*text).to_owned(),
            peer: (*peer).to_owned(),
        });
        let boot_id = "now".to_owned();
        let state = MachineState { boot_id, problems: problems.collect(), ..Default::default() };
        let report = Some(Report { state: Some(state), ..Report::default() });
        Present { id: name, name, address: name, boot_id: "now", report }
    }

    fn problems(machines: &[Present<'_>], settings: &Settings) -> Vec<String> {
        let mut areas = Vec::new();
        add(&mut areas, machines, settings);
        let each = |area: &Area| {
            area.problems.iter().map(|it| format!("{}: {}", area.name, it.text)).collect::<Vec<_>>()
        };
        areas.iter().flat_map(each).collect()
    }

    #[test]
    fn problem_is_shown_once_unless_its_boot_or_its_peer_is_gone() {
        let lost = ("network", "lost", "c");
        let machines = [
            machine("a", &[lost, ("network", "left", "gone"), ("own", "a\x1b[2J", "")]),
            machine("b", &[lost]),
            Present { boot_id: "later", ..machine("c", &[("units", "old", "")]) },
        ];

        let found = problems(&machines, &Settings::default());
        assert_eq!(found, ["units: a: a [2J", "network: a, b: lost"]);
    }

    #[test]
    fn machine_that_differs_is_named_also_after_a_rollback() {
        let mut settings = Settings::default();
        settings.set(&UPDATE_SERVER, &String::new(), 1);
        let mut machines = ["a", "b", "c"].map(|name| machine(name, &[]));
        for follower in &mut machines[1..] {
            let state = follower.report.as_mut().unwrap().state.as_mut().unwrap();
            state.settings = settings.digest();
        }
        machines[2].boot_id = "later";
        assert_eq!(problems(&[Present::default()], &settings).len(), 1);

        let found = problems(&machines, &settings);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].starts_with("settings: a has not taken"), "{found:?}");
        assert!(found[1].starts_with("settings: c is too old"), "{found:?}");
    }

    #[test]
    fn network_is_unknown_without_reports() {
        for machines in [vec![Present::default()], vec![Present::default(), machine("a", &[])]] {
            let mut areas = Vec::new();
            add(&mut areas, &machines, &Settings::default());
            assert!(areas[0].is_unknown(), "{areas:?}");
        }
    }
}
