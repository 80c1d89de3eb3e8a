//! Waits until units reach their state, and reports obstacles.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use crate::arguments::WaitLimit;
use crate::columns::{Ids, machine_label};
use crate::session::{CommandResult, Session};
use base::exit::{Exit, report};
use fleet_api::client::{FleetError, StateFilter};
use fleet_api::wire::JobState;
use fleet_api::wire::api::{Placement, Unit, UnitState};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Delay before obstacles are printed. The engine usually needs less to start a unit.
const OBSTACLES_DELAY: Duration = Duration::from_secs(2);
/// Time for which all awaited units must be down before a wait without a limit ends. A state may still be
/// that of an earlier start.
const DOWN_MIN: Duration = Duration::from_secs(3);

/// State to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// The units are in this state.
    State(JobState),
    /// The units no longer exist.
    Gone,
}

/// Progress of one unit towards the goal.
#[derive(Debug)]
enum Progress {
    Reached,
    /// It is on its way. The state is that on its machine, if it is launched there.
    Waiting(Option<Box<UnitState>>),
}

/// Returns the state of a launched unit on its machine.
fn launched_state<'a>(unit: &Unit, states: &'a [UnitState]) -> Option<&'a UnitState> {
    let hash = unit.file().hash().to_string();
    let is_its = |state: &&UnitState| {
        state.machine_id == unit.machine_id && (state.hash.is_empty() || state.hash == hash)
    };
    states.iter().find(is_its).filter(|_| unit.current_state == Some(JobState::Launched))
}

/// Returns `true` if the start has failed, and systemd will not repeat it, or if the unit is not healthy.
pub(crate) fn is_down(state: &UnitState) -> bool {
    let active = state.systemd_active_state.as_str();
    active == "failed"
        || (active == "inactive" && !state.reason.is_empty())
        || state.health.as_ref().is_some_and(|health| health.condition.is_broken())
}

/// Says what is wrong with a launched unit.
fn trouble(state: &UnitState) -> Option<String> {
    let broken = state.health.as_ref().filter(|health| health.condition.is_broken());
    match broken {
        _ if !state.reason.is_empty() => {
            Some(format!("Unit {} does not run: {}", state.name, state.reason))
        }
        Some(health) => {
            Some(format!("Unit {} is not healthy: {}", state.name, health.last_failure))
        }
        None => None,
    }
}

pub(crate) fn reached(wanted: JobState, unit: &Unit, states: &[UnitState]) -> bool {
    if unit.current_state.unwrap_or_default() != wanted {
        return false;
    }
    let runs = |state: &UnitState| {
        let is_up = state.systemd_load_state == "loaded" && state.systemd_active_state == "active";
        state.health.as_ref().map_or(is_up || state.has_ended, |health| health.condition.is_ready())
    };
    wanted != JobState::Launched || launched_state(unit, states).is_some_and(runs)
}

/// Describes for each machine why it does not run the unit.
pub(crate) fn placement_lines(placement: &Placement) -> Vec<String> {
    if placement.machines.is_empty() {
        return vec![format!("Unit {} is on no machine: the cluster has none", placement.unit)];
    }
    let verdict = |verdict: &fleet_api::wire::api::MachineVerdict| {
        let machine = machine_label(&verdict.machine_id, &verdict.primary_ip, Ids::Short);
        format!("  {machine}: {}", verdict.reason)
    };
    let head = format!("Unit {} is on no machine yet:", placement.unit);
    std::iter::once(head).chain(placement.machines.iter().map(verdict)).collect()
}

/// Describes the state of a unit on its machine.
pub(crate) fn state_line(unit: &Unit, machine: &str, states: &[UnitState]) -> String {
    let name = &unit.name;
    match states.iter().find(|state| state.machine_id == unit.machine_id) {
        None => format!("Unit {name} is on {machine}, which has not reported its state"),
        Some(state) => format!(
            "Unit {name} on {machine} is {} {} {}",
            state.systemd_load_state, state.systemd_active_state, state.systemd_sub_state,
        ),
    }
}

impl Session {
    /// Waits until the goal is reached, or the timeout is over. Without a limit, it also ends when the
    /// remaining units have failed. With [`WaitLimit::None`] it only prints that `action` was triggered.
    pub(crate) async fn wait_for(
        &mut self,
        mut names: Vec<String>,
        goal: Goal,
        action: &str,
        wait_limit: WaitLimit,
    ) -> CommandResult {
        let deadline = match wait_limit {
            WaitLimit::None => {
                for name in names {
                    self.output.line(format_args!("Triggered unit {name} {action}"));
                }
                return Ok(());
            }
            WaitLimit::AtMost(time) => Some(Instant::now() + time),
            WaitLimit::Endless => None,
        };
        let report_at = Instant::now() + OBSTACLES_DELAY;
        let mut obstacles_printed = false;
        let mut last_error = String::new();
        let mut told = BTreeSet::new();
        let mut down_since = None;
        loop {
            let states = self.drop_reached(&mut names, goal, &mut last_error).await;
            if names.is_empty() {
                return Ok(());
            }
            if !obstacles_printed && Instant::now() >= report_at {
                obstacles_printed = true;
                self.print_obstacles(&names, goal).await;
            }
            for line in states.iter().filter(|_| obstacles_printed).filter_map(trouble) {
                if told.insert(line.clone()) {
                    self.output.complain(line);
                }
            }
            let are_down = states.len() == names.len() && states.iter().all(is_down);
            down_since = are_down.then(|| down_since.unwrap_or_else(Instant::now));
            if deadline.is_none() && down_since.is_some_and(|since| since.elapsed() >= DOWN_MIN) {
                return self.report_failed(&names);
            }
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return self.give_up(&names, goal);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Removes the units that have reached the goal. Returns the states of the launched ones that remain.
    async fn drop_reached(
        &mut self,
        names: &mut Vec<String>,
        goal: Goal,
        last_error: &mut String,
    ) -> Vec<UnitState> {
        let mut states = Vec::new();
        for name in std::mem::take(names) {
            match self.progress(&name, goal).await {
                Ok(Progress::Reached) => continue,
                Ok(Progress::Waiting(state)) => states.extend(state.map(|state| *state)),
                Err(error) => {
                    let error = report(&format!("Error retrieving Unit({name})"), &error);
                    if *last_error != error {
                        self.output.complain(&error);
                        *last_error = error;
                    }
                }
            }
            names.push(name);
        }
        states
    }

    /// Checks a unit, and reports it if it has reached the goal.
    async fn progress(&mut self, name: &str, goal: Goal) -> Result<Progress, FleetError> {
        let unit = self.client.unit(name).await?;
        let (wanted, unit) = match (goal, unit) {
            (Goal::Gone, None) => return Ok(Progress::Reached),
            (Goal::Gone, Some(_)) | (Goal::State(_), None) => return Ok(Progress::Waiting(None)),
            (Goal::State(wanted), Some(unit)) => (wanted, unit),
        };
        let states = match wanted {
            JobState::Launched => self.client.states(StateFilter::Unit(name)).await?,
            JobState::Inactive | JobState::Loaded => Vec::new(),
        };
        if !reached(wanted, &unit, &states) {
            return Ok(Progress::Waiting(launched_state(&unit, &states).cloned().map(Box::new)));
        }
        let machine = self.machine_label(&unit.machine_id).await;
        let place = machine.map_or_default(|machine| format!(" on {machine}"));
        self.output.line(format_args!("Unit {name} {wanted}{place}"));
        Ok(Progress::Reached)
    }

    async fn print_obstacles(&mut self, names: &[String], goal: Goal) {
        if goal == Goal::Gone || goal == Goal::State(JobState::Inactive) {
            return;
        }
        for name in names {
            // The loop of `wait_for` reports a failure.
            for line in self.obstacles(name).await.unwrap_or_default() {
                self.output.complain(line);
            }
        }
    }

    async fn obstacles(&mut self, name: &str) -> Result<Vec<String>, FleetError> {
        let Some(unit) = self.client.unit(name).await? else {
            return Ok(vec![format!("Unit {name} is not in the registry any more")]);
        };
        if unit.machine_id.is_empty() {
            let placement = self.client.placement(name).await?;
            return Ok(placement.as_ref().map_or_default(placement_lines));
        }
        let states = self.client.states(StateFilter::Unit(name)).await?;
        // A unit that waits for `HealthyAfter` has no obstacle.
        if states
            .iter()
            .any(|state| state.systemd_active_state == "active" && state.health.is_some())
        {
            return Ok(Vec::new());
        }
        let machine = self.machine_label(&unit.machine_id).await;
        let machine = machine.unwrap_or_else(|| machine_label(&unit.machine_id, "", Ids::Short));
        Ok(vec![state_line(&unit, &machine, &states)])
    }

    fn report_failed(&mut self, names: &[String]) -> CommandResult {
        for name in names {
            self.output
                .complain(format_args!("Error waiting for units: unit {name} failed to start"));
        }
        Err(Exit::Failure)
    }

    fn give_up(&mut self, names: &[String], goal: Goal) -> CommandResult {
        let goal = match goal {
            Goal::State(state) => format!("to report state {state}"),
            Goal::Gone => "to be gone".to_owned(),
        };
        for name in names {
            self.output.complain(format_args!(
                "Error waiting for units: timed out waiting for unit {name} {goal}"
            ));
        }
        Err(Exit::Failure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fleet_api::wire::api::MachineVerdict;

    fn unit(current: Option<JobState>) -> Unit {
        Unit { current_state: current, machine_id: "m1".into(), ..Unit::default() }
    }

    fn state(machine: &str, load: &str, active: &str, hash: &str) -> UnitState {
        UnitState {
            name: "a.service".into(),
            hash: hash.into(),
            machine_id: machine.into(),
            systemd_load_state: load.into(),
            systemd_active_state: active.into(),
            systemd_sub_state: "x".into(),
            ..UnitState::default()
        }
    }

    #[test]
    fn launched_unit_must_run_the_stored_file() {
        let launched = unit(Some(JobState::Launched));
        let hash = launched.file().hash().to_string();
        let runs = |state: UnitState| reached(JobState::Launched, &launched, &[state]);
        assert!(runs(state("m1", "loaded", "active", &hash)));
        assert!(runs(state("m1", "loaded", "active", "")));
        assert!(!runs(state("m1", "loaded", "active", "another")));
        assert!(!runs(state("m2", "loaded", "active", &hash)));
        assert!(!runs(state("m1", "loaded", "activating", &hash)));
        assert!(!runs(state("m1", "not-found", "active", &hash)));
        assert!(!reached(JobState::Launched, &launched, &[]));
        assert!(!reached(JobState::Launched, &unit(Some(JobState::Loaded)), &[]));
    }

    #[test]
    fn other_states_need_no_state_in_systemd() {
        assert!(reached(JobState::Loaded, &unit(Some(JobState::Loaded)), &[]));
        assert!(!reached(JobState::Loaded, &unit(Some(JobState::Launched)), &[]));
        assert!(reached(JobState::Inactive, &unit(None), &[]));
    }

    #[test]
    fn obstacles_are_listed_for_each_machine() {
        let verdict = |id: &str, reason: &str| MachineVerdict {
            machine_id: id.into(),
            primary_ip: "10.0.0.1".into(),
            ok: false,
            reason: reason.into(),
            wants_other_machine: None,
        };
        let machines = vec![verdict("0123456789", "disk is not ssd"), verdict("1123456789", "b")];
        let placement = Placement { is_moving: false, unit: "a.service".into(), machines };
        assert_eq!(
            placement_lines(&placement),
            [
                "Unit a.service is on no machine yet:",
                "  01234567.../10.0.0.1: disk is not ssd",
                "  11234567.../10.0.0.1: b",
            ]
        );
        let none = Placement { is_moving: false, unit: "a.service".into(), machines: vec![] };
        assert_eq!(
            placement_lines(&none),
            ["Unit a.service is on no machine: the cluster has none"]
        );
        let failed = state("m1", "loaded", "failed", "");
        let named = Unit { name: "a.service".into(), ..unit(None) };
        assert_eq!(
            state_line(&named, "m1...", &[failed]),
            "Unit a.service on m1... is loaded failed x"
        );
    }
}
