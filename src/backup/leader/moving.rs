//! Moves data to another machine, with all that has to be on the same one.
//!
//! ```text
//!   copy while the units run ─▶ stop them ─▶ copy the changes ─▶ sync, put in place ─▶ commit ─▶ choose the new copies
//! ```
//! Until the commit, a failure lets the units go on with the old copies. Those are never removed.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::{Result, refused};
use crate::leader::work::Work;
use crate::leader::{capture, handover, leftovers, services};
use crate::order::{Names, Outcome, Step};
use crate::place::Kind;
use crate::place::remote::Repository;
use base::board::Board;
use fleet_api::client::StateFilter;
use fleet_api::wire::api::UnitState;
use fleet_api::wire::backups::Handover;
use fleet_api::wire::data::{Data, overlaps};
use fleet_api::wire::registry::DRAIN;
use rpc::wire::report::sentence;

/// Most machines that are tried for data that may go anywhere.
const CANDIDATES_MAX: usize = 20;
const NO_TARGET: &str =
    "no other machine can take it; one with another CPU does only if it is named";
/// A pass that takes longer is repeated, so that the stop has only the changes of a short one.
const SHORT_PASS: Duration = Duration::from_secs(10);
const PASSES_MAX: usize = 3;
const START_TIMEOUT: Duration = Duration::from_mins(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns machines with a CPU that may get data, those with the least first. The files of a database may depend on it.
pub(super) fn candidates(work: &Work<'_>, all: &[Data], board: Board) -> Vec<String> {
    let machines = work.machines.lock();
    let open = machines.values().filter(|it| {
        it.arch == board && it.reports_data && it.metadata.get(DRAIN).is_none_or(String::is_empty)
    });
    let mut ids: Vec<_> = open.map(|machine| machine.id.clone()).collect();
    ids.sort_by_cached_key(|id| all.iter().filter(|data| data.machine == *id).count());
    ids.truncate(CANDIDATES_MAX);
    ids
}

/// Returns some data, and all that shares a unit or a directory with it on its machine.
fn connected<'a>(first: &'a Data, all: &'a [Data]) -> Vec<&'a Data> {
    let mut found = vec![first];
    let joins = |one: &Data, other: &Data| {
        overlaps(&one.name, &other.name) || one.units.iter().any(|unit| other.units.contains(unit))
    };
    while let Some(next) = all.iter().filter(|it| it.machine == first.machine).find(|it| {
        found.iter().all(|own| own.name != it.name) && found.iter().any(|own| joins(own, it))
    }) {
        found.push(next);
    }
    found
}

pub(super) async fn run(work: &Work<'_>, name: &str, wanted: Option<&str>) -> Result<()> {
    let all = work.fleet.data().await?.unwrap_or_default();
    let Some(first) = all.iter().find(|data| data.name == name && !data.machine.is_empty()) else {
        return refused(format!("no machine has the data `{name}`"));
    };
    let (from, moved) = (&*first.machine, connected(first, &all));
    if wanted == Some(from) {
        work.say(format!("{name} is on {} already", work.label(from)));
        return Ok(());
    }
    if !work.is_present(from) {
        return refused(format!(
            "the machine of `{name}` is offline; `corebox data restore` takes a backup"
        ));
    }
    if let Some(data) = moved.iter().find(|data| !data.problem.is_empty()) {
        return refused(data.problem.clone());
    }

    let names: Names = moved.iter().map(|data| data.name.clone()).collect();
    handover::refuse_one_offs(work, &names).await?;
    let mut machines =
        wanted.map_or_else(|| candidates(work, &all, work.board(from)), |id| vec![id.to_owned()]);
    machines.retain(|id| id != from);
    let to = target(work, &names, machines).await?;

    let copied = prepare(work, from, &to, names.clone()).await?;
    let (running, stopped_at) = Box::pin(copy(work, (from, &to), &names, &copied)).await?;

    let homes = names.iter().map(|name| (name.clone(), to.clone())).collect();
    let handover = Handover { homes, copied, ..Handover::default() };
    handover::commit(work, &handover).await?;
    finish(work, handover).await?;

    until_started(work, &running, &to).await?;
    if !running.is_empty() {
        work.say(format!("It was stopped for {:.1} s", stopped_at.elapsed().as_secs_f64()));
    }
    work.say(format!("The old copy stays on {} until you remove it", work.label(from)));
    Ok(())
}

/// Returns the first of some machines on which the units of the data fit.
async fn target(work: &Work<'_>, names: &Names, machines: Vec<String>) -> Result<String> {
    let mut first = None;
    for machine in machines {
        let homes = names.iter().map(|name| (name.clone(), machine.clone())).collect();
        match services::obstacle(work, None, &homes).await? {
            None => return Ok(machine),
            Some(why) => drop(first.get_or_insert(format!("on {}, {why}", work.label(&machine)))),
        }
    }
    refused(first.unwrap_or_else(|| NO_TARGET.to_owned()))
}

/// Makes room on the new machine. Returns the names of the data that gets a copy of its own.
async fn prepare(work: &Work<'_>, from: &str, to: &str, mut names: Names) -> Result<Names> {
    work.step(format!("Preparing {}", work.label(to)));
    let Outcome { data, skipped, nested, mounts, .. } =
        work.ask(from, Step::Measure(names.clone())).await?;
    if let Some((name, why)) = skipped.first_key_value() {
        let why = sentence(&format!("`{name}` cannot be copied, since {why}"));
        return refused(format!("{why}; `corebox data use` or `forget` gives it another machine"));
    }
    if let Some(mount) = mounts.first() {
        return refused(format!("the file system on `{}` would stay behind", sentence(mount)));
    }

    let images = services::images(&services::describe(work).await?, &names);
    capture::take_nested(&mut names, &nested);
    let sizes =
        names.iter().map(|name| (name.clone(), data.get(name).map_or(0, |it| it.bytes))).collect();
    work.ask(to, Step::Stop { names: names.clone(), units: BTreeSet::new() }).await?;
    if let Some(image) = work.ask(to, Step::Prepare { sizes, images }).await?.lost_images.first() {
        return refused(format!(
            "its registry has lost the image {}; deploy with `--pull` first",
            sentence(image)
        ));
    }
    Ok(names)
}

/// Copies the data, and leaves its units stopped. Returns those that ran, and the time of their stop.
async fn copy(
    work: &Work<'_>,
    (from, to): (&str, &str),
    locked: &Names,
    names: &Names,
) -> Result<(BTreeSet<String>, Instant)> {
    let relay =
        Repository { host: work.own_address()?, kind: Kind::Relay, stack: work.stack.to_owned() };
    let send = |stopped| {
        work.ask(from, Step::Send { names: names.clone(), relay: relay.clone(), stopped })
    };

    let passes = async {
        work.step(format!("Copying to {} while the data is in use", work.label(to)));
        for _ in 0..PASSES_MAX {
            let began = Instant::now();
            send(None).await?;
            if began.elapsed() < SHORT_PASS {
                break;
            }
        }

        work.step("Copying the last changes");
        handover::refuse_one_offs(work, locked).await?;
        let states = work.fleet.states(StateFilter::All).await?;
        let stopped_at = Instant::now();
        handover::lock_data(work, locked).await?;

        // An import may have come before the locks.
        let now = work.fleet.data().await?.unwrap_or_default();
        if now.iter().any(|data| locked.contains(&data.name) && data.machine != from) {
            return refused("the data has changed its machine meanwhile");
        }
        let units = handover::units_of(work, locked).await?;
        send(Some(units.clone())).await?;

        let running = states.into_iter().filter(|state| units.contains(&state.name) && runs(state));
        Ok((running.map(|state| state.name).collect(), stopped_at))
    };
    let copied = tokio::select! {
        biased;
        ended = work.ask(to, Step::Receive(relay.clone())) => return ended.and_then(|_| refused("the copy has broken off")),
        copied = Box::pin(passes) => copied?,
    };

    work.ask(to, Step::Settle).await?;
    exchange(work, to, names, None).await?;
    Ok(copied)
}

/// Puts the new copies of a machine in place. `saved_in` is a backup with the files that they replace.
pub(super) async fn exchange(
    work: &Work<'_>,
    machine: &str,
    names: &Names,
    saved_in: Option<&str>,
) -> Result<()> {
    work.step(format!("Replacing the data on {}", work.label(machine)));
    let stopped = handover::units_of(work, names).await?;
    work.leader.confirm().await?;

    let mut aside = work.ask(machine, Step::Exchange { names: names.clone(), stopped }).await?.data;
    aside.retain(|name, _| names.contains(name));
    leftovers::record(work, machine, aside, saved_in).await
}

/// Finishes a committed move.
async fn finish(work: &Work<'_>, handover: Handover) -> Result<()> {
    if !handover.is_complete {
        handover::complete(work, &handover).await?;
    }
    handover::unlock_data(work).await?;

    for (name, machine) in &handover.homes {
        let text = format!("{name} is on {}", work.label(machine));
        work.tell_all(format!("has moved: {text}")).await;
        work.say(text);
    }
    Ok(())
}

/// Continues a move that another member has committed.
pub(super) async fn resume(work: &Work<'_>, handover: Handover) -> Result<()> {
    if let Some(machine) = handover.homes.values().next().filter(|_| !handover.is_complete)
        && handover::lost_copy(work, machine, &handover.copied).await?.is_some()
    {
        return refused("the new copy is gone; `corebox data list --all` shows the others");
    }
    finish(work, handover).await
}

fn runs(state: &UnitState) -> bool {
    state.systemd_active_state == "active"
        && state.health.as_ref().is_none_or(|it| !it.condition.is_broken())
}

pub(super) async fn until_started(
    work: &Work<'_>,
    units: &BTreeSet<String>,
    machine: &str,
) -> Result<()> {
    let until = Instant::now() + START_TIMEOUT;
    for unit in units {
        work.step(format!("Waiting for {unit}"));
        let is_there = |state: &UnitState| state.machine_id == machine && runs(state);
        while !work.fleet.states(StateFilter::Unit(unit)).await?.iter().any(is_there) {
            if Instant::now() > until {
                return refused(format!(
                    "the data is in place, but {unit} does not start; see `corebox why {unit}`"
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_takes_along_what_its_units_and_directories_need() {
        let data = |name: &str, units: &[&str]| Data {
            name: name.to_owned(),
            units: units.iter().map(|&unit| unit.to_owned()).collect(),
            ..Data::default()
        };
        let all = [
            data("/up/a", &["thumbs"]),
            data("db", &["db"]),
            data("/up", &["web"]),
            data("cache", &["web"]),
        ];
        let names: Vec<_> = connected(&all[3], &all).iter().map(|data| &*data.name).collect();
        assert_eq!(names, ["cache", "/up", "/up/a"]);
    }
}
