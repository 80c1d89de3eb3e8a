//! Ends a stack whose time is over: its services, the data that it has created, its backups and its variables.
//!
//! Each step can be repeated, and the [`Expiry`] goes last. A job that has failed is ordered again when its result has expired.

use std::collections::BTreeSet;

use crate::error::{BackupError, Result, refused};
use crate::leader::work::Work;
use crate::leader::{Leader, handover, removal, services};
use crate::order::Step;
use crate::store::new_id;
use base::clock::Timestamp;
use fleet_api::wire::backups::{Action, EXPIRIES, Expiry, JOBS, Job, JobPhase, WAITING_TTL};
use fleet_api::wire::data::Data;
use fleet_api::wire::lock;
use rpc::document;
use rpc::keys::{Expect, Write};
use rpc::wire::trust::SECRETS;

/// Gives each stack that has expired its job.
pub(super) async fn order_due(leader: &Leader) -> Result<()> {
    let keys = &*leader.store.keys;
    let all = leader.store.list::<Expiry>(EXPIRIES).await?;
    for (stack, Expiry { at, .. }) in all.into_iter().filter(|(_, it)| it.at <= leader.now()) {
        let path = format!("{JOBS}/{stack}");
        let by = format!("its expiry at {}", Timestamp::from_secs(at).rfc3339());
        let expect = match document::get::<Job, BackupError>(keys, &path).await? {
            Some((job, _)) if !job.has_ended() || job.by == by => continue,
            Some((_, index)) => Expect::Index(index),
            None => Expect::Absent,
        };

        let job = Job {
            id: new_id(),
            by,
            action: Action::End,
            phase: JobPhase::Waiting,
            progress: String::new(),
        };
        keys.put(&path, Write::json(&job).with_ttl(WAITING_TTL).expecting(expect)).await?;
    }
    Ok(())
}

pub(super) async fn run(work: &Work<'_>) -> Result<()> {
    // A deploy may have given it more time.
    handover::lock(work, &lock::of_stack(work.stack)).await?;
    let path = format!("{EXPIRIES}/{}", work.stack);
    let expiry = work.store.document::<Expiry>(&path).await?;
    let Some(Expiry { data, .. }) = expiry.filter(|it| it.at <= work.now()) else { return Ok(()) };

    let stopped = handover::units_of(work, &data).await?;
    services::destroy_stack(work).await?;
    work.store.remove(&format!("{SECRETS}/{}", stacks::variables::secret_name(work.stack))).await?;

    let all = work.fleet.data().await?.unwrap_or_default();
    let mut state = work.state().await?;
    for own in all.iter().filter(|it| data.contains(&it.name)) {
        let users = Vec::from_iter(handover::units_among(&all, &[own.name.clone()].into()));
        if users.is_empty() {
            erase(work, own, (&state.roster.known, &stopped)).await?;
            state.catalog.leftovers.retain(|it| it.name != own.name);
        } else {
            work.warn_all(format!("leaves `{}` to {}", own.name, users.join(", "))).await;
        }
    }

    if !state.catalog.points.is_empty() {
        removal::purge(work, &mut state, None, true).await?;
    }
    work.save(&mut state).await?;
    work.store.remove(&work.policy_path()).await?;
    work.store.remove(&path).await?;
    work.tell_all("has expired, and is removed with its own data".to_owned()).await;
    Ok(())
}

/// Removes all copies of some data, and its record. It waits for a machine that is `known` to return.
async fn erase(
    work: &Work<'_>,
    data: &Data,
    (known, stopped): (&BTreeSet<String>, &BTreeSet<String>),
) -> Result<()> {
    work.step(format!("Erasing {}", data.name));
    let holders = data.copies.iter().map(|copy| &copy.machine).chain([&data.machine]);
    for machine in holders.collect::<BTreeSet<_>>() {
        if work.is_present(machine) {
            work.ask(machine, Step::Erase { name: data.name.clone(), stopped: stopped.clone() })
                .await?;
        } else if known.contains(machine) {
            return refused(format!("{} has `{}`, and is offline", work.label(machine), data.name));
        }
    }

    if !data.machine.is_empty() {
        work.fleet.move_data(&data.name, None, None).await?;
    }
    Ok(())
}
