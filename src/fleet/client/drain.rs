//! Moves the units of a machine to others, by fleet's API.
//!
//! The machine gets a mark in its metadata. Engines of CoreBox then move its units, one of each kind at a
//! time, and place no others there. Engines of CoreOS do not know the mark.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use crate::client::{FleetClient, FleetError, StateFilter};
use crate::wire::JobState;
use crate::wire::api::UnitState;
use crate::wire::registry::DRAIN;

/// Interval between two looks at the units.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Result of a drain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Drained {
    /// All units run elsewhere.
    Empty,
    /// These units are still here, or do not run elsewhere yet.
    Left(Vec<String>),
}

/// Marks a machine with a reason, and waits until its units run elsewhere. Units that no other machine can
/// run stay.
pub async fn drain(
    fleet: &FleetClient,
    machine: &str,
    reason: &str,
    limit: Duration,
) -> Result<Drained, FleetError> {
    let until = Instant::now() + limit;
    let here = units_on(fleet, machine).await?;
    let states = fleet.states(StateFilter::All).await?.into_iter();
    let running =
        states.filter(|it| it.systemd_active_state == "active").map(|it| it.name).collect();
    fleet.set_metadata(machine, DRAIN, Some(reason)).await?;
    let mut left = here.clone();
    let wait = async {
        loop {
            left = waiting(fleet, machine, &here, &running).await?;
            if !can_move(fleet, machine, &left).await? {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    if let Ok(ended) = timeout_at(until, wait).await {
        ended?;
    }
    Ok(if left.is_empty() { Drained::Empty } else { Drained::Left(left.into_iter().collect()) })
}

/// Lets a machine have units again.
pub async fn end(fleet: &FleetClient, machine: &str) -> Result<(), FleetError> {
    fleet.set_metadata(machine, DRAIN, None).await
}

/// Returns the units that are scheduled to a machine.
async fn units_on(fleet: &FleetClient, machine: &str) -> Result<BTreeSet<String>, FleetError> {
    let units = fleet.units().await?.into_iter();
    Ok(units.filter(|unit| unit.machine_id == machine).map(|unit| unit.name).collect())
}

/// Returns those of the units that are still on the machine, or not yet on another one. Those that were
/// `running` must have started there.
async fn waiting(
    fleet: &FleetClient,
    machine: &str,
    units: &BTreeSet<String>,
    running: &BTreeSet<String>,
) -> Result<BTreeSet<String>, FleetError> {
    let all = fleet.units().await?.into_iter();
    let states = fleet.states(StateFilter::All).await?.into_iter();
    let started: BTreeSet<String> =
        states.filter(|it| it.machine_id != machine && has_started(it)).map(|it| it.name).collect();
    let waits = all.filter(|unit| {
        let is_wanted = unit.desired_state.unwrap_or_default() != JobState::Inactive;
        // A unit counts as launched from the beginning of its start.
        let is_starting = unit.desired_state == Some(JobState::Launched)
            && running.contains(&unit.name)
            && !started.contains(&unit.name);
        let has_arrived =
            unit.machine_id != machine && unit.current_state == unit.desired_state && !is_starting;
        units.contains(&unit.name) && is_wanted && !has_arrived
    });
    Ok(waits.map(|unit| unit.name).collect())
}

/// Returns `true` if the start of a unit has ended, with success or not.
fn has_started(state: &UnitState) -> bool {
    matches!(&*state.systemd_active_state, "active" | "failed")
        || state.systemd_sub_state == "auto-restart"
}

/// Returns `true` if another machine can run one of the units.
async fn can_move(
    fleet: &FleetClient,
    machine: &str,
    units: &BTreeSet<String>,
) -> Result<bool, FleetError> {
    for unit in units {
        let verdicts = fleet.placement(unit).await?.map(|placement| placement.machines);
        let mut others = verdicts.unwrap_or_default().into_iter();
        if others.any(|verdict| verdict.ok && verdict.machine_id != machine) {
            return Ok(true);
        }
    }
    Ok(false)
}
