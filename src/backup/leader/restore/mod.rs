//! Returns a stack, or some of its data, to one of its backups.
//!
//! ```text
//!   back up ─▶ fetch beside the live data ─▶ stop its units ─▶ back up the last writes ─▶ commit
//!     ─▶ remove the services ─▶ exchange or overwrite on all machines ─▶ deploy the saved services
//! ```
//! A failure before the commit changes nothing, and lets the units go on. For single data the services stay, as
//! for the files of another stack.

mod counterparts;
mod fetch;
mod find;
mod homes;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::Instant;

use crate::error::{Result, refused};
use crate::leader::handover::{self, insist};
use crate::leader::pace::Pace;
use crate::leader::restore::find::{Opened, is_sound};
use crate::leader::schedule::StackState;
use crate::leader::work::Work;
use crate::leader::{back_up, moving, places, services};
use crate::manifest::Manifest;
use crate::order::{Names, Step};
use base::clock::Timestamp;
use fleet_api::wire::backups::{Cause, Handover, Point, Question, Restore, Stranded, Unfinished};
use fleet_api::wire::built::ImageRequest;
use fleet_api::wire::data::Data;
use fleet_api::wire::lock;
use rpc::wire::report::sentence;

pub(super) use find::{Origin, find};

/// Time for fleet to see that the locks are gone, and the new copies there.
const LAG_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of the stranded copies that a catalog remembers.
const STRANDED_MAX: usize = 100;

pub(super) async fn run(work: &Work<'_>, state: &mut StackState, request: &Restore) -> Result<()> {
    let mut opened = find::open(work, state, request).await?;
    if request.only.is_empty() {
        let services = &mut opened.manifest.services;
        *services = Box::pin(services::for_this_cluster(work, services)).await?;
    }
    let homes = homes::place(work, state, &opened.manifest, request).await?;
    let mut handover = Handover { homes, copied: opened.manifest.names(), ..Handover::default() };
    refuse_foreign_data(work, state, &handover).await?;
    handover::refuse_one_offs(work, &handover.copied).await?;

    let replaced = state.holding.data.values().filter(|data| opened.manifest.point.has(&data.name));
    let is_away = |data: &&Data| !work.is_present(&data.machine);
    let stranded =
        |data: &Data| Stranded { name: data.name.clone(), machine: data.machine.clone() };
    handover.stranded = replaced.clone().filter(is_away).map(stranded).collect();
    let at_risk = replaced.filter(|data| is_sound(work, data) && !request.skips_backup);
    let at_risk: Names = at_risk.map(|data| data.name.clone()).collect();

    let early = save_present(work, state, &at_risk).await?;
    if request.only.is_empty() {
        fetch_images(work, &opened.manifest, request.is_foreign).await?;
    }
    let machines = by_machine(&handover, &handover.copied);
    let fetched =
        machines.iter().map(|(id, names)| fetch::run(work, (&opened, request), id, names));
    handover.overwritten = try_join_all(fetched).await?.into_iter().flatten().collect();
    // Nothing is put aside of these, so a backup must have even data that is in doubt or excluded.
    let is_unsaved =
        |name: &&String| !request.skips_backup && early.as_ref().is_none_or(|it| !it.has(name));
    if let Some(name) = handover.overwritten.iter().find(is_unsaved) {
        return ask_to_skip_backup(work, &format!("`{name}` is excluded or in doubt"));
    }

    handover::lock(work, &lock::of_stack(work.stack)).await?;
    if let Some(number) = services::release_under_way(work).await? {
        return refused(format!(
            "release {number} is being deployed; wait for it, or cancel it by a rollback"
        ));
    }
    try_join_all(machines.iter().map(|(machine, names)| stop(work, machine, names))).await?;
    handover.saved_in =
        save_last_writes(work, state, &at_risk, (early, &handover), request).await?;
    handover::commit(work, &handover).await?;
    Box::pin(finish(work, (&opened, request), &handover)).await
}

/// Backs up the stack. Fails with a question for the owner unless that has all data `at_risk`.
async fn save_present(
    work: &Work<'_>,
    state: &mut StackState,
    at_risk: &Names,
) -> Result<Option<Point>> {
    if at_risk.is_empty() {
        return Ok(None);
    }
    let made = Box::pin(back_up::make(work, state, Cause::Restore)).await;
    work.save(state).await?;

    let is_saved = |point: &Option<Point>, name: &String| {
        state.catalog.skipped.contains_key(name) || point.as_ref().is_some_and(|it| it.has(name))
    };
    let why = match made {
        Ok(made) if at_risk.iter().all(|name| is_saved(&made.point, name)) => return Ok(made.point),
        Ok(made) => made.failures.join("; "),
        Err(error) => error.sentence(),
    };
    ask_to_skip_backup(work, &why)
}

fn ask_to_skip_backup<T>(work: &Work<'_>, why: &str) -> Result<T> {
    work.result.lock().question = Some(Question::SkipBackup);
    refused(format!("the present data cannot be backed up: {why}"))
}

/// Backs up the stopped data, in place of an `early` backup. Returns the id of a backup with just the present files.
async fn save_last_writes(
    work: &Work<'_>,
    state: &mut StackState,
    at_risk: &Names,
    (early, handover): (Option<Point>, &Handover),
    request: &Restore,
) -> Result<Option<String>> {
    let Some(early) = early else { return Ok(None) };
    let last = match save_present(work, state, at_risk).await {
        // The files that are put aside still have those writes.
        Err(error) if handover.overwritten.is_empty() => {
            work.result.lock().question = None;
            work.warn(format!(
                "the last writes are only in the earlier files: {}",
                error.sentence()
            ));
            None
        }
        saved => saved?,
    };

    if last.as_ref().is_some_and(|last| last.missing.is_subset(&early.missing)) {
        withdraw_backup(work, state, &early).await?;
    }
    let time = Timestamp::from_secs(last.as_ref().unwrap_or(&early).time).rfc3339();
    let mut undo = format!("corebox data restore {} --at {time}", work.stack);
    undo.extend(request.only.intersection(at_risk).map(|name| format!(" --only {name}")));
    work.say(format!("The state before is backed up; `{undo}` returns to it"));
    Ok(last.map(|point| point.id))
}

/// Removes a backup from its places. One that does not answer keeps it.
async fn withdraw_backup(work: &Work<'_>, state: &mut StackState, point: &Point) -> Result<()> {
    for site in places::survey(work, state, Pace::Hurried).await? {
        if site.points.contains(&point.id)
            && site.destinations.remove(&site.at, &point.id).await.is_ok()
        {
            for own in state.catalog.points.iter_mut().filter(|own| own.id == point.id) {
                own.places.remove(&site.id);
            }
        }
    }
    state.catalog.points.retain(|own| !own.places.is_empty());
    work.save(state).await
}

/// Gives two members the images of a backup. Its data is restored without them too.
async fn fetch_images(work: &Work<'_>, manifest: &Manifest, is_foreign: bool) -> Result<()> {
    let (destinations, host) = (&work.leader.destinations, work.own_address()?);
    for image in &manifest.images() {
        work.step("Reading its images");
        let restored = is_foreign.then_some(work.stack);
        if let Err(error) =
            destinations.order_image(&host, ImageRequest::Keep { image, restored }).await
        {
            work.warn(format!(
                "the image {image:.12} may be lost, and `corebox deploy` builds it again: {}",
                error.sentence()
            ));
        }
    }
    Ok(())
}

/// Refuses to replace a directory in which other units have their data.
async fn refuse_foreign_data(
    work: &Work<'_>,
    state: &StackState,
    handover: &Handover,
) -> Result<()> {
    let is_replaced = |data: &Data| {
        handover
            .homes
            .iter()
            .any(|(name, home)| *home == data.machine && Path::new(&data.name).starts_with(name))
    };
    let is_foreign =
        |data: &Data| !data.units.is_empty() && !state.holding.data.contains_key(&data.name);

    let all = work.fleet.data().await?.unwrap_or_default();
    match all.iter().find(|data| {
        is_replaced(data) && is_foreign(data) && !handover.homes.contains_key(&data.name)
    }) {
        Some(Data { name, units, .. }) => refused(format!(
            "it would replace `{name}` of {} too; destroy that first, or give it another directory",
            units.join(", ")
        )),
        None => Ok(()),
    }
}

/// Stops the units of some data, and waits until nothing has that on a machine.
async fn stop(work: &Work<'_>, machine: &str, names: &Names) -> Result<()> {
    work.step("Stopping the units of the data");
    handover::refuse_one_offs(work, names).await?;
    let units = handover::units_of(work, names).await?;
    handover::lock_data(work, names).await?;
    work.ask(machine, Step::Stop { names: names.clone(), units }).await.map(drop)
}

/// Continues a restore that another member has committed.
pub(super) async fn resume(work: &Work<'_>, request: &Restore, handover: Handover) -> Result<()> {
    for (machine, names) in by_machine(&handover, &handover.copied) {
        if let Some(name) = handover::lost_copy(work, &machine, &names).await? {
            return refused(format!("the new copy of `{}` is gone", sentence(&name)));
        }
    }
    let opened = insist(work, || reopen(work, request)).await?;
    Box::pin(finish(work, (&opened, request), &handover)).await
}

async fn reopen(work: &Work<'_>, request: &Restore) -> Result<Opened> {
    find::open(work, &mut work.state().await?, request).await
}

/// Sorts some of the data of a handover by its new machines.
fn by_machine(handover: &Handover, names: &Names) -> BTreeMap<String, Names> {
    let mut all = BTreeMap::<_, Names>::new();
    for (name, machine) in handover.homes.iter().filter(|(name, _)| names.contains(*name)) {
        all.entry(machine.clone()).or_default().insert(name.clone());
    }
    all
}

/// Each step can be repeated.
async fn finish(
    work: &Work<'_>,
    (opened, request): (&Opened, &Restore),
    handover: &Handover,
) -> Result<()> {
    let manifest = &opened.manifest;
    insist(work, || work.amend(|catalog| catalog.restore = Some(Unfinished::Running))).await?;
    if !handover.is_complete {
        if request.only.is_empty() {
            insist(work, || services::destroy(work)).await?;
        }
        replace(work, request, handover).await?;
        insist(work, || record(work, &manifest.point, handover)).await?;
        handover::complete(work, handover).await?;
    }
    handover::unlock_data(work).await?;

    for (name, machine) in handover.homes.iter().filter(|(name, _)| handover.copied.contains(*name))
    {
        work.say(format!("{name} is restored on {}", work.label(machine)));
    }
    let time = Timestamp::from_secs(manifest.point.time).rfc3339();
    let text = if request.only.is_empty() {
        redeploy(work, manifest).await?;
        format!("is restored to its backup of {time}")
    } else {
        for (machine, names) in by_machine(handover, &handover.copied) {
            moving::until_started(work, &services::lasting_units(work, &names).await?, &machine)
                .await?;
        }
        let names = Vec::from_iter(request.only.clone()).join(", ");
        match &request.of {
            Some(source) => format!("has {names} filled from the backup of {source} of {time}"),
            None => format!("has {names} restored to its backup of {time}"),
        }
    };
    insist(work, || work.amend(|catalog| catalog.restore = None)).await?;
    work.say(format!("{} {text}", work.stack));
    work.tell_all(text).await;
    Ok(())
}

/// Puts the restored files in place on all machines.
async fn replace(work: &Work<'_>, request: &Restore, handover: &Handover) -> Result<()> {
    let names = handover.homes.keys().cloned().collect();
    insist(work, || handover::lock_data(work, &names)).await?;

    let exchanged = handover.copied.difference(&handover.overwritten).cloned().collect();
    for (machine, names) in by_machine(handover, &exchanged) {
        insist(work, || moving::exchange(work, &machine, &names, handover.saved_in.as_deref()))
            .await?;
    }
    for (machine, names) in by_machine(handover, &handover.overwritten) {
        // The places may have changed since the last attempt.
        insist(work, || async {
            fetch::overwrite(work, &reopen(work, request).await?, &machine, &names).await
        })
        .await?;
    }
    Ok(())
}

/// Makes the restored state the newest one, and remembers the copies that are left behind.
async fn record(work: &Work<'_>, point: &Point, handover: &Handover) -> Result<()> {
    let names = point.sizes.keys().chain(&point.nested).cloned().collect();
    work.amend(|catalog| {
        catalog.note_restore(&point.id, &names, work.now());
        let is_replaced = |old: &Stranded| handover.homes.get(&old.name) == Some(&old.machine);
        catalog.stranded.retain(|old| !is_replaced(old) && !handover.stranded.contains(old));
        catalog.stranded.splice(..0, handover.stranded.clone());
        catalog.stranded.truncate(STRANDED_MAX);
    })
    .await
}

/// Deploys the saved services, and waits for them.
async fn redeploy(work: &Work<'_>, manifest: &Manifest) -> Result<()> {
    for saved in manifest.services.iter().filter(|saved| saved.instances == Some(0)) {
        work.warn(format!("{} was scaled to 0 at that time, so it has no instances", saved.name));
    }

    let began = Instant::now();
    let start = || async {
        match services::deploy(work, manifest).await {
            Err(error) if !services::is_refusal(&error) || began.elapsed() < LAG_TIMEOUT => {
                Err(error)
            }
            ended => Ok(ended),
        }
    };
    if let Err(error) = insist(work, start).await? {
        return refused(format!(
            "the data is restored, but deploy the stack again: {}",
            error.sentence()
        ));
    }
    Ok(())
}
