//! Turns what each machine says about itself into rows of its cluster. Pure.
//!
//! A worker may write anything into its report, so no command is taken from one.

use std::collections::{BTreeMap, BTreeSet};

use crate::https::Balancer;
use crate::names::listed;
use crate::own_rows::FAILED_REQUESTS_COMMAND;
use crate::promises::{Promise, Row};
use base::clock::Timestamp;
use rpc::wire::report::{Difference, LOOK_SECONDS, MachineState, Report, sentence};
use rpc::wire::settings::Settings;

/// Promises that only the machines can judge.
const OWN: [Promise; 7] = [
    Promise::Units,
    Promise::Config,
    Promise::Requests,
    Promise::Network,
    Promise::Kubernetes,
    Promise::Updates,
    Promise::Logs,
];
/// Age of a report that is no evidence any more. It allows for clocks that differ by some minutes.
const AGE_SECONDS_MAX: u64 = 5 * LOOK_SECONDS;
pub(crate) const SETTINGS_COMMAND: &str = "corebox cluster settings";

/// Machine that is registered.
#[derive(Debug, Default)]
pub(crate) struct Present<'a> {
    pub(crate) name: &'a str,
    /// Word for it in a command.
    pub(crate) typed: &'a str,
    pub(crate) address: &'a str,
    /// Empty if fleet does not tell it.
    pub(crate) boot_id: &'a str,
    /// Time at which fleet said that its trust agent runs.
    pub(crate) agent_seen_at: Option<Timestamp>,
    /// `true` if fleet says that it has started vulcand.
    pub(crate) has_balancer: bool,
    pub(crate) report: Option<Report>,
}

impl Present<'_> {
    /// Returns its state, unless that is from an earlier boot.
    pub(crate) fn state(&self) -> Option<&MachineState> {
        let state = self.report.as_ref()?.state.as_ref()?;
        (self.boot_id.is_empty() || state.boot_id == self.boot_id).then_some(state)
    }

    /// Returns its state with the time of that, or the words for the lack of a recent one.
    fn evidence(&self, now: Timestamp) -> Result<(&MachineState, Timestamp), &'static str> {
        let state = self.state().ok_or("has sent no readable report since its boot")?;
        let time = match &state.look {
            Some(look) if look.time == 0 => Err("has not looked at itself yet"),
            Some(look) if look.time.abs_diff(now.as_secs()) > AGE_SECONDS_MAX => {
                Err("has sent no report for five minutes, or its clock is wrong")
            }
            Some(look) => Ok(Timestamp::from_secs(look.time)),
            // 0.3.0 dates no report, but writes each change while its agent runs.
            None => self.agent_seen_at.ok_or("has a report, but its trust agent may not run"),
        };
        Ok((state, time?))
    }

    fn command(&self) -> String {
        format!("fleetctl ssh {} corebox status", self.typed)
    }

    fn difference(&self, settings: &Settings) -> Option<Difference> {
        let report = self.report.clone().unwrap_or_default();
        Report { state: self.state().cloned(), ..report }.difference(settings)
    }
}

/// Returns `Some` if a promise applies to a machine, with `false` if the daemon in question has not answered.
fn has_checked(state: &MachineState, promise: Promise) -> Option<bool> {
    match &state.look {
        Some(look) => look.checked.get(promise.name()).copied(),
        // 0.3.0 does not say which daemons it has asked.
        None => (!matches!(promise, Promise::Kubernetes | Promise::Requests | Promise::Logs))
            .then_some(true),
    }
}

/// Returns the rows that rest on the reports. Each has its evidence only if no machine is silent.
pub(crate) fn rows(machines: &[Present<'_>], now: Timestamp) -> Vec<Row> {
    let problems = problems(machines);
    let row = |promise| {
        let mut row = Row::new(promise, "");
        for ((_, text), finders) in problems.iter().filter(|((own, _), _)| *own == promise) {
            let names: Vec<_> = finders.iter().map(|machine| machine.name).collect();
            // It is the site's problem, whichever balancers have noticed it.
            if promise == Promise::Requests {
                row.problem(text, FAILED_REQUESTS_COMMAND);
            } else {
                row.problem(format!("{}: {text}", listed(&names)), finders[0].command());
            }
        }

        let applies = add_evidence(&mut row, machines, now);
        let is_universal = matches!(promise, Promise::Units | Promise::Config);
        (applies || is_universal || !row.problems.is_empty()).then_some(row)
    };
    OWN.into_iter().filter_map(row).collect()
}

/// Returns each problem once, with the machines that have found it.
fn problems<'a>(machines: &'a [Present<'a>]) -> BTreeMap<(Promise, String), Vec<&'a Present<'a>>> {
    // flannel may use another address than fleet.
    let reports = machines.iter().flat_map(|machine| &machine.report);
    let reported = reports.flat_map(|report| &report.addresses).map(ToString::to_string);
    let registered = machines.iter().map(|machine| machine.address.to_owned());
    let addresses: BTreeSet<_> = reported.chain(registered).collect();
    // The lease of a machine that has left lasts for a day.
    let counts = |peer: &str| peer.is_empty() || addresses.contains(peer);

    let mut found = BTreeMap::<_, Vec<_>>::new();
    for machine in machines {
        let own = machine.state().into_iter().flat_map(|state| &state.problems);
        for problem in own.filter(|problem| counts(&problem.peer)) {
            let promise = Promise::named(&problem.area).filter(|promise| OWN.contains(promise));
            let key = (promise.unwrap_or(Promise::Units), sentence(&problem.text));
            found.entry(key).or_default().push(machine);
        }
    }
    found
}

/// Adds the evidence or the silence of each machine. Returns `true` if the promise applies to any.
fn add_evidence(row: &mut Row, machines: &[Present<'_>], now: Timestamp) -> bool {
    let (mut heard, mut silent) = (0, BTreeMap::<&str, Vec<&Present<'_>>>::new());
    let mut applies = false;
    for machine in machines {
        let checked = machine.state().map(|state| has_checked(state, row.promise));
        applies |= checked.flatten().is_some();
        match (machine.evidence(now), checked.flatten()) {
            (Err(why), _) => silent.entry(why).or_default().push(machine),
            (Ok(_), Some(false)) => silent.entry("could not check it").or_default().push(machine),
            (Ok((_, time)), Some(true)) => {
                row.confirm(time);
                heard += 1;
            }
            (Ok(_), None) => {}
        }
    }

    let all = heard + silent.values().map(Vec::len).sum::<usize>();
    row.summary = match heard {
        0 => "unknown: no machine reports it".to_owned(),
        _ if heard == all => format!("as {all} of {all} machines report it"),
        _ => format!("unknown on {} of {all} machines", all - heard),
    };
    for (why, machines) in silent {
        let names: Vec<_> = machines.iter().map(|machine| machine.name).collect();
        row.doubt(format!("{} {why}", listed(&names)), machines[0].command());
    }
    applies
}

/// Returns the machines that are meant to serve TLS, or may be.
pub(crate) fn balancers<'a>(machines: &'a [Present<'a>], now: Timestamp) -> Vec<Balancer<'a>> {
    let balancer = |machine: &'a Present<'a>| {
        let handshakes = match machine.evidence(now).map(|(state, _)| &state.look) {
            Ok(Some(look)) => {
                look.checked.get(Promise::Https.name())?;
                look.handshakes.as_ref().ok_or("has no results from its balancer")
            }
            Ok(None) | Err(_) if !machine.has_balancer => return None,
            Ok(None) => Err("is too old to try handshakes; update it"),
            Err(why) => Err(why),
        };
        Some(Balancer { name: machine.name, command: machine.command(), handshakes })
    };
    machines.iter().filter_map(balancer).collect()
}

/// Returns `None` while the configs decide everything.
pub(crate) fn of_settings(
    machines: &[Present<'_>],
    settings: &Settings,
    now: Timestamp,
) -> Option<Row> {
    let mut differing = BTreeMap::<String, Vec<&str>>::new();
    let mut row = Row::new(Promise::Settings, "");
    for machine in machines {
        match (machine.difference(settings), machine.evidence(now)) {
            (Some(difference), _) => {
                differing.entry(difference.to_string()).or_default().push(machine.name);
            }
            (None, Ok((_, time))) => row.confirm(time),
            (None, Err(why)) => row.doubt(format!("{} {why}", machine.name), machine.command()),
        }
    }
    if differing.is_empty() && settings.for_machine(true).0.is_empty() {
        return None;
    }

    let agreeing = machines.len() - differing.values().map(Vec::len).sum::<usize>();
    row.summary = format!("{agreeing} of {} machines have them", machines.len());
    for (why, names) in differing {
        row.problem(format!("{} {why}", listed(&names)), SETTINGS_COMMAND);
    }
    Some(row)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::promises::Verdict;
    use rpc::wire::report::{Look, OwnProblem};
    use rpc::wire::settings::UPDATE_SERVER;

    const NOW: Timestamp = Timestamp::from_secs(1_000);

    fn machine(name: &'static str, problems: &[(&str, &str, &str)]) -> Present<'static> {
        let problems = problems.iter().map(|(area, text, peer)| OwnProblem {
            area: (*area).to_owned(),
            text: (*text).to_owned(),
            peer: (*peer).to_owned(),
        });
        let checked = ["units", "config"].map(|name| (name.to_owned(), true)).into();
        let look = Some(Look { time: NOW.as_secs(), checked, ..Look::default() });
        let (boot_id, problems) = ("now".to_owned(), problems.collect());
        let state = MachineState { boot_id, problems, look, ..MachineState::default() };
        let report = Some(Report { state: Some(state), ..Report::default() });
        Present { name, typed: name, address: name, boot_id: "now", report, ..Present::default() }
    }

    fn changed(edit: impl FnOnce(&mut Option<Look>)) -> Present<'static> {
        let mut machine = machine("b", &[]);
        edit(&mut machine.report.as_mut().unwrap().state.as_mut().unwrap().look);
        machine
    }

    #[test]
    fn problem_is_shown_once_unless_its_boot_or_its_peer_is_gone() {
        let lost = ("network", "lost", "c");
        let machines = [
            machine("a", &[lost, ("network", "left", "gone"), ("store", "a\x1b[2J", "")]),
            machine("b", &[lost]),
            Present { boot_id: "later", ..machine("c", &[("units", "old", "")]) },
        ];

        let rows = rows(&machines, NOW);
        let found: Vec<_> = rows.iter().map(|row| (row.promise.name(), row.texts())).collect();
        assert_eq!(
            found,
            [("units", vec!["a: a [2J"]), ("config", vec![]), ("network", vec!["a, b: lost"])]
        );
    }

    #[test]
    fn promise_is_kept_only_with_a_recent_report_of_each_machine() {
        let verdict = |other| rows(&[machine("a", &[]), other], NOW)[0].verdict();
        let dated = |time| changed(|look| look.as_mut().unwrap().time = time);
        let of_released = |agent_seen_at| Present { agent_seen_at, ..changed(|look| *look = None) };

        assert_eq!([dated(900), of_released(Some(NOW))].map(verdict), [Verdict::Kept; 2]);
        let silent = [
            Present::default(),
            dated(0),
            dated(600),
            dated(9_000),
            of_released(None),
            changed(|look| look.as_mut().unwrap().checked = [("units".into(), false)].into()),
        ];
        assert_eq!(silent.map(verdict), [Verdict::Unknown; 6]);
    }

    #[test]
    fn balancer_of_a_released_version_has_no_evidence() {
        let old = Present {
            agent_seen_at: Some(NOW),
            has_balancer: true,
            ..changed(|look| *look = None)
        };
        let machines = [machine("a", &[]), old];
        let found: Vec<_> = balancers(&machines, NOW)
            .iter()
            .map(|one| (one.name, one.handshakes.is_ok()))
            .collect();
        assert_eq!(found, [("b", false)]);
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

        let row = of_settings(&machines, &settings, NOW).unwrap();
        let [first, second] = row.texts()[..] else { panic!("{row:?}") };
        assert!(
            first.starts_with("a has not taken") && second.starts_with("c has reported no"),
            "{row:?}"
        );
    }
}
