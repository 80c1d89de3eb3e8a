//! The promise `services`: the stacks, the deployed services, the plain units, and the data that they need. Pure.

use std::collections::{BTreeMap, BTreeSet};

use crate::names::Names;
use crate::promises::{Promise, Row};
use base::clock::Timestamp;
use fleet::daemon::api::inventory::Inventory;
use fleet_api::wire::api::{Unit, UnitState};
use fleet_api::wire::service_api::{Phase, Service};
use fleet_api::wire::stack::is_helper;
use fleet_api::wire::{JobState, UnitName, one_off};

/// Number of services that the summary names.
const NAMED_MAX: usize = 3;
const LIST_COMMAND: &str = "corebox ps --all";

/// Returns `true` for a unit that only carries out a command, which reports its result itself.
pub(crate) fn is_errand(unit: &str) -> bool {
    UnitName::parse(unit).is_ok_and(|name| is_helper(&name) || one_off::time_of(&name).is_some())
}

/// Returns the row for the states that the machines had published at `seen_at`.
pub(crate) fn row(inventory: &Inventory, names: &Names, seen_at: Timestamp) -> Row {
    let services: Vec<_> = inventory.services.iter().filter(|one| !is_errand(&one.name)).collect();
    let units = inventory.units.iter().filter(|unit| !is_errand(&unit.name));
    let units: BTreeMap<_, _> = units.map(|unit| (&*unit.name, unit)).collect();
    let mut row = Row::seen(Promise::Services, summary(&services, &units), seen_at);

    let in_use = || inventory.data.iter().filter(|data| !data.units.is_empty());
    let of_data = in_use().map(|data| &data.problem).filter(|problem| !problem.is_empty());
    let of_data: BTreeSet<_> = of_data.collect();
    for problem in &of_data {
        row.problem(*problem, "corebox data list --all");
    }

    for problem in inventory.stacks.iter().flat_map(|stack| &stack.problems) {
        row.problem(&problem.text, &problem.command);
    }

    // Lost machines, by the units that wait for their data.
    let mut causes = BTreeMap::new();
    for data in in_use() {
        let lost = names.lost_id(&data.machine);
        causes.extend(data.units.iter().filter_map(|unit| Some((&**unit, lost?))));
    }
    for service in services.iter().filter(|service| !of_data.contains(&service.problem)) {
        let cause = service.instances.iter().find_map(|instance| {
            causes.get(&*instance.unit).copied().or_else(|| names.lost_id(&instance.machine_id))
        });
        add_service(&mut row, service, cause);
    }

    let deployed = services.iter().flat_map(|service| &service.instances);
    let deployed: BTreeSet<_> = deployed.map(|instance| &*instance.unit).collect();
    for (name, what) in troubled(&units, &deployed, &inventory.states) {
        row.problem(format!("{name} {what}"), format!("corebox why '{name}'"))
            .caused_by(causes.get(name).copied());
    }
    row
}

fn is_launched(unit: &Unit) -> bool {
    unit.desired_state == Some(JobState::Launched)
}

fn summary(services: &[&Service], units: &BTreeMap<&str, &Unit>) -> String {
    let launched = units.values().filter(|unit| is_launched(unit)).count();
    let mut parts = vec![format!("{launched} units launched")];
    parts.extend(services.iter().take(NAMED_MAX).map(|service| {
        // A deploy starts an instance before it stops one.
        let healthy = service.healthy.min(service.wanted);
        format!("{} {healthy}/{} {}", service.name, service.wanted, service.shown_phase())
    }));
    let more = services.len().saturating_sub(NAMED_MAX);
    parts.extend((more > 0).then(|| format!("{more} more")));
    parts.join("; ")
}

fn add_service(row: &mut Row, service: &Service, cause: Option<&str>) {
    let Service { name, problem, .. } = service;
    let logs = UnitName::parse(name).map(|name| format!("corebox logs {}", name.prefix()));
    let logs = logs.unwrap_or_else(|_| LIST_COMMAND.to_owned());
    let has_crashed = service.has_failed_run()
        || service.instances.iter().any(|instance| instance.condition.is_broken());
    let given_up = service.versions.last().filter(|last| {
        service.stable.is_none() && service.next.is_none() && !last.failure.is_empty()
    });

    if let Some(last) = given_up {
        row.problem(format!("{name}: version {} is given up: {}", last.number, last.failure), logs);
    } else if !problem.is_empty() {
        let command = if has_crashed { &logs } else { LIST_COMMAND };
        row.problem(format!("{name}: {problem}"), command).caused_by(cause);
    } else if let Some(next) = service.next.filter(|_| is_down(service)) {
        // Its stop is planned, but nothing shows yet that it serves again.
        row.doubt(format!("{name}: version {next} is starting"), LIST_COMMAND);
    } else if is_down(service) {
        row.problem(format!("{name}: no instance is healthy yet"), LIST_COMMAND);
    }
}

/// Returns `true` for a service that has served, and whose instances all start again.
fn is_down(service: &Service) -> bool {
    let should_serve = service.stable.is_some() && service.wanted > 0 && !service.is_job;
    should_serve && service.healthy == 0 && service.phase != Phase::Healthy
}

/// Returns the units with a problem that no service tells, each with the words for it.
fn troubled<'a>(
    units: &BTreeMap<&'a str, &Unit>,
    deployed: &BTreeSet<&str>,
    states: &'a [UnitState],
) -> BTreeMap<&'a str, String> {
    let mut all = BTreeMap::new();
    for (name, unit) in units.iter().filter(|(name, _)| !deployed.contains(*name)) {
        if is_launched(unit) && unit.current_state.is_some() && unit.machine_id.is_empty() {
            all.insert(*name, "has no machine".to_owned());
        }
    }

    for state in states.iter().filter(|state| should_run(state, units)) {
        let health = state.health.as_ref();
        let is_broken = state.systemd_active_state == "failed"
            || !state.reason.is_empty()
            || health.is_some_and(|health| health.condition.is_broken());

        if is_broken && !deployed.contains(&*state.name) {
            all.insert(&state.name, "does not work".to_owned());
        } else if let Some(health) = health.filter(|health| health.keeps_failing && !is_broken) {
            all.insert(&state.name, format!("fails again and again: {}", health.last_failure));
        }
    }
    all
}

/// Returns `false` for the state that a planned stop leaves. Many containers end one with an error, such as 143.
fn should_run(state: &UnitState, units: &BTreeMap<&str, &Unit>) -> bool {
    let Some(unit) = units.get(&*state.name) else { return false };
    let timer = state.name.strip_suffix(".service").map(|stem| format!("{stem}.timer"));
    let has_timer =
        timer.and_then(|name| units.get(&*name)).is_some_and(|timer| is_launched(timer));

    let is_global = unit.current_state.is_none();
    (is_launched(unit) || has_timer) && (is_global || unit.machine_id == state.machine_id)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::names::tests::{LOST, fact};
    use crate::promises::Verdict;
    use fleet_api::wire::data::Data;
    use fleet_api::wire::events::Attendance;

    fn of(inventory: &Inventory) -> Row {
        row(inventory, &Names::new(&[], vec![fact(Attendance::Lost)]), Timestamp::EPOCH)
    }

    fn with_service(fields: Value) -> Inventory {
        let mut service = json!({
            "name": "web@.service", "phase": "changing", "wanted": 2, "healthy": 0, "problem": "",
            "patience": 1, "versions": [], "instances": [],
        });
        let Value::Object(fields) = fields else { unreachable!() };
        service.as_object_mut().unwrap().extend(fields);
        Inventory {
            services: vec![serde_json::from_value(service).unwrap()],
            ..Inventory::default()
        }
    }

    fn unit(name: &str, desired: JobState, machine: &str) -> Unit {
        let (desired_state, current_state) = (Some(desired), Some(JobState::Inactive));
        Unit {
            name: name.into(),
            desired_state,
            current_state,
            machine_id: machine.into(),
            ..Unit::default()
        }
    }

    fn failed(name: &str) -> UnitState {
        let [name, machine_id, systemd_active_state, reason] =
            [name, "m", "failed", "status 143"].map(str::to_owned);
        UnitState { name, machine_id, systemd_active_state, reason, ..UnitState::default() }
    }

    #[test]
    fn unit_is_named_if_it_fails_or_has_no_machine_but_not_after_a_planned_stop() {
        let helper = "pull.app.shop@x756e3c8b.service";
        let units = vec![
            unit("broken.service", JobState::Launched, "m"),
            unit("cron.service", JobState::Loaded, "m"),
            unit("cron.timer", JobState::Launched, "m"),
            unit("moved.service", JobState::Launched, "other"),
            unit("stopped.service", JobState::Loaded, "m"),
            unit("waits.service", JobState::Launched, ""),
            unit(helper, JobState::Launched, "m"),
        ];
        let names = [
            "broken.service",
            "cron.service",
            "moved.service",
            "stopped.service",
            "web@1.service",
            helper,
        ];
        let row =
            of(&Inventory { units, states: names.map(failed).into(), ..Inventory::default() });

        assert_eq!(
            row.texts(),
            [
                "broken.service does not work",
                "cron.service does not work",
                "waits.service has no machine"
            ]
        );
        assert_eq!(row.summary, "4 units launched");
    }

    #[test]
    fn instance_that_keeps_failing_is_a_problem_while_it_is_healthy() {
        let instance = json!({"unit": "web@1.service", "machineID": "m", "condition": "healthy", "failure": ""});
        let mut inventory =
            with_service(json!({"phase": "healthy", "healthy": 3, "instances": [instance]}));
        let health =
            json!({"condition": "healthy", "lastFailure": "status 1", "keepsFailing": true});
        let state = json!({"name": "web@1.service", "machineID": "m", "health": health});
        inventory.units.push(unit("web@1.service", JobState::Launched, "m"));
        inventory.states.push(serde_json::from_value(state).unwrap());

        let row = of(&inventory);
        assert_eq!(row.texts(), ["web@1.service fails again and again: status 1"]);
        assert!(row.summary.ends_with("2/2 healthy"), "{row:?}");
    }

    #[test]
    fn service_without_a_healthy_instance_is_a_problem_only_outside_a_deploy() {
        let verdicts = [json!({"stable": 1}), json!({"stable": 1, "next": 2}), json!({"next": 1})]
            .map(|fields| of(&with_service(fields)).verdict());
        assert_eq!(verdicts, [Verdict::Broken, Verdict::Unknown, Verdict::Kept]);
    }

    #[test]
    fn version_that_is_given_up_and_a_failed_run_lead_to_the_logs() {
        let version =
            json!({"number": 1, "hash": "0".repeat(40), "time": 0, "failure": "status 1"});
        let first = of(&with_service(json!({"problem": "status 1", "versions": [version]})));
        assert_eq!(first.texts(), ["web@.service: version 1 is given up: status 1"]);

        let runs = json!({"failure": "status 3"});
        let job = of(&with_service(
            json!({"phase": "healthy", "stable": 1, "problem": "status 3", "runs": runs}),
        ));
        assert!(job.summary.ends_with("degraded"), "{job:?}");
        assert_eq!(
            [first, job].map(|mut row| row.problems.remove(0).command),
            ["corebox logs web"; 2]
        );
    }

    #[test]
    fn data_counts_while_a_unit_names_it_and_its_lost_machine_is_the_cause() {
        let orphan = Data { problem: "it is missing".into(), ..Data::default() };
        let used = Data { units: vec!["db@1.service".into()], ..orphan.clone() };
        let with = |data| of(&Inventory { data: vec![data], ..Inventory::default() });
        assert_eq!(with(orphan).verdict(), Verdict::Kept);
        assert_eq!(with(used.clone()).texts(), ["it is missing"]);

        let away = Data { machine: LOST.into(), problem: String::new(), ..used };
        let units = vec![unit("db@1.service", JobState::Launched, "")];
        let row = of(&Inventory { data: vec![away], units, ..Inventory::default() });
        assert_eq!(row.problems[0].lost_machine.as_deref(), Some(LOST));
    }
}
