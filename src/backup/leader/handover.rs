//! The end of a restore and of a move: the locks that stop the units, and the choice of the new copies.
//!
//! These locks have no TTL. One that expired between two steps would let units write to a copy that is then given up.
//! Each leader removes those of jobs that are not committed.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::{BackupError, Result, refused};
use crate::leader::work::{RETRY_DELAY, Work};
use crate::order::Step;
use crate::store::Store;
use fleet_api::wire::backups::{Handover, JobPhase};
use fleet_api::wire::data::{Data, overlaps};
use fleet_api::wire::lock::{self, Lock};
use fleet_api::wire::{UnitName, one_off};
use rpc::document;
use rpc::wire::prefixes::FLEET;

/// Start of the holder of these locks. The id of the job follows.
const HOLDER: &str = "job-";
/// Time for which a committed step may fail before `corebox status` shows it.
const QUIET_TIME: Duration = Duration::from_secs(20);

fn own_lock(work: &Work<'_>) -> Lock {
    Lock {
        holder: format!("{HOLDER}{}", work.id),
        by: format!("a restore or move of {}", work.stack),
    }
}

/// Takes one of fleet's locks, unless the job has it.
pub(super) async fn lock(work: &Work<'_>, key: &str) -> Result<()> {
    let (path, own) = (format!("{FLEET}/locks/{key}"), own_lock(work));
    match work.store.document::<Lock>(&path).await? {
        Some(other) if other.holder == own.holder => Ok(()),
        Some(Lock { by, .. }) => refused(format!("a deploy or a transfer runs, by {by}")),
        None => {
            Ok(document::swap(&*work.store.keys, &path, &own, document::ABSENT).await.map(drop)?)
        }
    }
}

/// Stops the units of some data.
pub(super) async fn lock_data(work: &Work<'_>, names: &BTreeSet<String>) -> Result<()> {
    for name in names {
        lock(work, &lock::of_data(name)).await?;
    }
    Ok(())
}

/// Removes the locks of jobs that a rule selects by the job's id and the lock's key.
pub(super) async fn unlock(store: &Store, rule: impl Fn(&str, &str) -> bool + Sync) -> Result<()> {
    for (key, lock) in store.list::<Lock>(&format!("{FLEET}/locks")).await? {
        if lock.holder.strip_prefix(HOLDER).is_some_and(|id| rule(id, &key)) {
            store.remove(&format!("{FLEET}/locks/{key}")).await?;
        }
    }
    Ok(())
}

/// Returns the units that the locks of some data stop.
pub(super) async fn units_of(
    work: &Work<'_>,
    names: &BTreeSet<String>,
) -> Result<BTreeSet<String>> {
    Ok(units_among(&work.fleet.data().await?.unwrap_or_default(), names))
}

/// Returns the units whose data overlaps that with these names.
pub(super) fn units_among(all: &[Data], names: &BTreeSet<String>) -> BTreeSet<String> {
    let touched = all.iter().filter(|data| names.iter().any(|name| overlaps(name, &data.name)));
    touched.flat_map(|data| &data.units).cloned().collect()
}

/// Fails while a one-off command has some of this data. A transfer would kill it.
pub(super) async fn refuse_one_offs(work: &Work<'_>, names: &BTreeSet<String>) -> Result<()> {
    let is_one_off =
        |unit: &String| UnitName::parse(unit).is_ok_and(|it| one_off::time_of(&it).is_some());
    units_of(work, names)
        .await?
        .into_iter()
        .find(is_one_off)
        .map_or(Ok(()), |it| refused(one_off::obstacle(&it)))
}

/// Records the handover in the job. From then on, it is finished whatever fails.
pub(super) async fn commit(work: &Work<'_>, handover: &Handover) -> Result<()> {
    insist(work, || async {
        work.leader.confirm().await?;
        work.update(|job| job.phase = JobPhase::Committed(handover.clone())).await.map(drop)
    })
    .await
}

/// Returns the name of some data whose new copy a machine no longer has. A job may be as old as a restored store.
pub(super) async fn lost_copy(
    work: &Work<'_>,
    machine: &str,
    names: &BTreeSet<String>,
) -> Result<Option<String>> {
    let confirm = || async {
        work.state().await?;
        work.ask(machine, Step::Confirm(names.clone())).await
    };
    Ok(insist(work, confirm).await?.skipped.into_keys().next())
}

/// Makes the new copies the newest ones, and lets the units start on them.
pub(super) async fn complete(work: &Work<'_>, handover: &Handover) -> Result<()> {
    let own = own_lock(work);
    for (name, machine) in &handover.homes {
        insist(work, || async {
            work.leader.confirm().await?;
            Ok(work.fleet.move_data(name, Some(machine), Some(&own)).await?)
        })
        .await?;
    }
    commit(work, &Handover { is_complete: true, ..handover.clone() }).await
}

pub(super) async fn unlock_data(work: &Work<'_>) -> Result<()> {
    insist(work, || async {
        work.withdraw().await?;
        unlock(work.store, |id, key| id == work.id && lock::data_of(key).is_some()).await
    })
    .await
}

/// Repeats a step of a committed job until it succeeds, or the job is cancelled.
pub(super) async fn insist<T, F: Future<Output = Result<T>>>(
    work: &Work<'_>,
    step: impl Fn() -> F,
) -> Result<T> {
    let (began, mut is_shown) = (Instant::now(), false);
    loop {
        let why = match Box::pin(step()).await {
            Err(BackupError::Cancelled) => return Err(BackupError::Cancelled),
            Err(error) => error.sentence(),
            Ok(done) => {
                if is_shown {
                    work.amend(|catalog| catalog.obstacle.clear()).await.ok();
                }
                return Ok(done);
            }
        };

        work.step(format!("Waiting: {why}"));
        if !is_shown && began.elapsed() > QUIET_TIME {
            let obstacle = format!("{why}; `corebox data cancel {} --force` gives up", work.stack);
            is_shown = work.amend(|catalog| catalog.obstacle = obstacle).await.is_ok();
        }
        sleep(RETRY_DELAY).await;
    }
}
