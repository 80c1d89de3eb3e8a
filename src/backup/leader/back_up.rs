//! Makes one backup.
//!
//! ```text
//!   stage ─▶ freeze all machines ─▶ capture and thaw ─▶ save in one place ─▶ copy to the others, each with the manifest
//! ```
//! No machine thaws before all have frozen, so their copies are of one moment. Replicas need that too: one that is
//! saved later than its primary has writes that the primary never made, and cannot follow it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::time::Instant;

use crate::error::{BackupError, Result, refused};
use crate::images::members::MemberClient;
use crate::leader::places::{self, Site};
use crate::leader::schedule::StackState;
use crate::leader::services;
use crate::leader::work::Work;
use crate::manifest::{FORMAT, Manifest, Part, Saved};
use crate::order::{Names, Outcome, Step};
use crate::store::{new_id, now};
use base::clock::Timestamp;
use fleet::client::holdings::Holding;
use fleet::wire::backups::{Catalog, Cause, Point, S3, size};
use fleet::wire::built::ImageRequest;
use fleet::wire::data::overlaps;
use rpc::wire::report::sentence;

/// Attempts at a pause, which a service that starts or ends makes void.
const ATTEMPTS_MAX: usize = 3;
/// A void pause of more than this is not repeated.
const SHORT_PAUSE: Duration = Duration::from_secs(5);

/// Names of data by their machines. They are frozen together.
type Round = BTreeMap<String, Names>;

struct Backup<'a> {
    work: &'a Work<'a>,
    holding: &'a Holding,
    max_pause: u64,
    point: Point,
    /// Reasons why data is missing, and why data is never saved.
    failures: Vec<String>,
    skipped: BTreeMap<String, String>,
    /// Directories that are saved as a part of others.
    nested: BTreeMap<String, String>,
    /// For each snapshot: its place, its id, its machine and its data.
    saved: Vec<(&'a Site, String, String, BTreeMap<String, Saved>)>,
}

pub(super) async fn run(work: &Work<'_>, state: &mut StackState, cause: Cause) -> Result<()> {
    if state.holding.data.is_empty() {
        return refused(format!(
            "no stack or service {} has data; see `corebox data list`",
            work.stack
        ));
    }
    if cause == Cause::Schedule && services::is_deploying(work).await? {
        return work.save(state).await;
    }

    state.catalog.tried_at = now();
    work.save(state).await?;
    let made = Box::pin(make(work, state, cause)).await;

    let failure = made.as_ref().err().map(BackupError::sentence).unwrap_or_default();
    if !failure.is_empty() && state.catalog.failure.is_empty() {
        work.warn_all(format!("has a failed backup: {failure}")).await;
    }
    state.catalog.failure = failure;
    work.save(state).await.and(made)
}

async fn make(work: &Work<'_>, state: &mut StackState, cause: Cause) -> Result<()> {
    let sites = places::survey(work, state).await?;
    let StackState { holding, policy, stored, catalog, .. } = state;
    let ready = places::ready(&sites, catalog).await;
    if ready.is_empty() {
        return refused(format!("no place takes it: {}", places::failures(catalog).join("; ")));
    }

    let described = services::describe(work).await?;
    let names: Names =
        holding.data.keys().filter(|name| !policy.exclude.contains(*name)).cloned().collect();
    let point = Point { cause, ..Point::default() };
    let (failures, skipped, saved) = (Vec::new(), BTreeMap::new(), Vec::new());
    let (max_pause, nested) = (policy.max_pause, BTreeMap::new());
    let mut backup = Backup { work, holding, max_pause, point, failures, skipped, nested, saved };

    let round = backup.present(&names);
    for (machine, Outcome { data, .. }) in backup.capture(round).await? {
        backup.save(&ready, catalog, machine, data).await?;
    }
    work.withdraw().await?;
    catalog.skipped.retain(|name, _| policy.exclude.contains(name));
    catalog.skipped.append(&mut backup.skipped);
    if backup.saved.is_empty() && backup.failures.is_empty() {
        let why = catalog.skipped.iter().map(|(name, why)| format!("`{name}`: {why}"));
        let why = format!("there is nothing to save: {}", why.collect::<Vec<_>>().join("; "));
        return if cause == Cause::Command { refused(why) } else { Ok(()) };
    }
    if backup.saved.is_empty() {
        return refused(backup.failures.join("; "));
    }

    let (parts, secrets) = (backup.parts().await?, services::secrets(work, &described).await?);
    if services::describe(work)
        .await?
        .iter()
        .map(|it| &it.options)
        .ne(described.iter().map(|it| &it.options))
    {
        return refused("a deploy has changed the stack meanwhile");
    }
    let point = Point { nested: backup.nested.keys().cloned().collect(), ..backup.point.clone() };
    let manifest = Manifest {
        format: FORMAT,
        point,
        parts,
        nested: backup.nested,
        services: described,
        secrets,
        policy: stored.clone(),
    };
    list(work, &manifest, &ready, catalog).await?;

    if backup.failures.is_empty() {
        return Ok(());
    }
    refused(format!("it is partial: {}", backup.failures.join("; ")))
}

/// Takes those directories out of some names that their machine has found inside the others. A worker may claim anything.
pub(super) fn take_nested(
    names: &mut Names,
    claimed: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut nested = claimed.clone();
    nested.retain(|inner, outer| {
        names.contains(outer)
            && !claimed.contains_key(outer)
            && Path::new(inner).starts_with(outer)
            && names.remove(inner)
    });
    nested
}

/// Gives a place the images of a backup. The data is saved without them too.
async fn add_images(work: &Work<'_>, manifest: &Manifest, site: &Site, catalog: &Catalog) {
    let member = MemberClient::at(work.store, site.remote.repository.host.clone());
    for image in &manifest.images() {
        if let Err(error) =
            member.order(ImageRequest::Copy { image, to_bucket: site.id == S3 }).await
        {
            let place = catalog.labels([&site.id]);
            return work.warn(format!("{place} lacks the image {image:.12}: {}", error.sentence()));
        }
    }
}

/// Puts a backup into all places, and into the catalog.
async fn list(
    work: &Work<'_>,
    manifest: &Manifest,
    ready: &[&Site],
    catalog: &mut Catalog,
) -> Result<()> {
    work.step("Copying it to the other places");
    join_all(ready.iter().map(|site| add_images(work, manifest, site, catalog))).await;
    let manifests = [manifest];
    let filled = join_all(ready.iter().map(|site| site.fill(&manifests, ready))).await;

    let mut point = manifest.point.clone();
    for (site, (_, result)) in ready.iter().zip(filled) {
        match result {
            Ok(()) => drop(point.places.insert(site.id.clone())),
            Err(error) => {
                catalog.places.entry(site.id.clone()).or_default().failure = error.sentence();
            }
        }
    }
    let failures = places::failures(catalog);
    if point.places.is_empty() {
        return refused(format!("no place takes it: {}", failures.join("; ")));
    }

    for failure in failures {
        work.warn(format!("the backup is not on {failure}"));
    }
    let text = format!(
        "is backed up to {}: {}, with a pause of {} ms",
        catalog.labels(&point.places),
        size(point.bytes()),
        point.pause_ms
    );
    work.say(format!("{} {text}", work.stack));
    // Hourly ones would displace all other events.
    if point.cause != Cause::Schedule || !catalog.failure.is_empty() || catalog.points.is_empty() {
        work.tell_all(text).await;
    }
    catalog.points.push(point);
    Ok(())
}

impl<'a> Backup<'a> {
    /// Returns that part of some data which a machine has now.
    fn present(&mut self, names: &Names) -> Round {
        let mut round = Round::new();
        for name in names {
            let data = &self.holding.data[name];
            if !self.work.machines.lock().contains_key(&data.machine) {
                self.miss([name.clone()].into(), format!("the machine of `{name}` is away"));
            } else if !data.problem.is_empty() {
                self.miss([name.clone()].into(), data.problem.clone());
            } else {
                round.entry(data.machine.clone()).or_default().insert(name.clone());
            }
        }
        round
    }

    fn miss(&mut self, names: Names, why: String) {
        self.point.missing.extend(names);
        self.failures.push(why);
    }

    /// Returns the outcomes by machine.
    async fn capture(&mut self, mut round: Round) -> Result<BTreeMap<String, Outcome>> {
        let mut attempts = 0;
        let outcomes = loop {
            round = self.stage(round).await;
            attempts += 1;

            let began = Instant::now();
            match self.pause(&round).await {
                Err(error) if attempts < ATTEMPTS_MAX && began.elapsed() < SHORT_PAUSE => {
                    tracing::info!(
                        stack = self.work.stack,
                        why = error.sentence(),
                        "repeating a pause"
                    );
                }
                paused => break paused?,
            }
        };

        self.point.time = now();
        let time = Timestamp::from_secs(self.point.time).rfc3339().replace(['-', ':'], "");
        self.point.id = format!("{time}-{:.4}", new_id());
        for ((machine, names), outcome) in round.iter().zip(&outcomes) {
            if !outcome.data.keys().eq(names) {
                return refused(format!(
                    "{} has copied other data than it should",
                    self.work.label(machine)
                ));
            }
            self.point
                .sizes
                .extend(outcome.data.iter().map(|(name, saved)| (name.clone(), saved.bytes)));
            self.point.pause_ms = self.point.pause_ms.max(outcome.pause_ms);
            for mount in &outcome.mounts {
                self.work.warn(format!("the file system on `{}` is not saved", sentence(mount)));
            }
        }
        Ok(round.into_keys().zip(outcomes).collect())
    }

    /// Returns the part of a round that has staging copies.
    async fn stage(&mut self, round: Round) -> Round {
        self.work.step("Copying the data while it is in use");
        let asked =
            round.iter().map(|(machine, names)| self.work.ask(machine, Step::Stage(names.clone())));
        let outcomes = join_all(asked).await;

        let mut staged = Round::new();
        for ((machine, mut names), outcome) in round.into_iter().zip(outcomes) {
            match outcome {
                Err(error) => self.miss(names, error.sentence()),
                Ok(Outcome { skipped, nested, .. }) => {
                    let skipped = skipped.into_iter().filter(|(name, _)| names.remove(name));
                    self.skipped.extend(skipped.map(|(name, why)| (name, sentence(&why))));
                    self.nested.extend(take_nested(&mut names, &nested));
                    staged.extend((!names.is_empty()).then_some((machine, names)));
                }
            }
        }
        staged
    }

    async fn pause(&self, round: &Round) -> Result<Vec<Outcome>> {
        self.work.step("Copying the last changes");
        let all = self.work.fleet.data().await?.unwrap_or_default();
        let is_alone = round.len() == 1;
        let freeze = |names: &Names| {
            let touched =
                all.iter().filter(|data| names.iter().any(|name| overlaps(name, &data.name)));
            let units: BTreeSet<_> = touched.flat_map(|data| data.units.clone()).collect();
            Step::Freeze { units, max_pause: self.max_pause, is_alone }
        };

        let frozen = try_join_all(
            round.iter().map(|(machine, names)| self.work.ask(machine, freeze(names))),
        )
        .await?;
        if is_alone {
            return Ok(frozen);
        }
        try_join_all(round.keys().map(|machine| self.work.ask(machine, Step::Capture))).await
    }

    /// Lets a machine save its copies in the first place that takes them.
    async fn save(
        &mut self,
        ready: &[&'a Site],
        catalog: &mut Catalog,
        machine: String,
        data: BTreeMap<String, Saved>,
    ) -> Result<()> {
        let mut failure = refused("no member takes it, and a worker does not write to the bucket");
        // A worker could spoil a repository, and `restic copy` verifies what it passes on.
        let is_worker = self.work.machines.lock().get(&machine).is_none_or(|it| it.is_worker);
        for site in ready.iter().filter(|site| !is_worker || site.id != S3) {
            let label = catalog.labels([&site.id]);
            self.work.step(format!("Saving the data of {} on {label}", self.work.label(&machine)));
            match self.work.ask(&machine, Step::Save(site.remote.repository.clone())).await {
                Ok(Outcome { snapshot, .. }) => {
                    self.saved.push((site, snapshot, machine, data));
                    return Ok(());
                }
                Err(error) => {
                    self.work.warn(format!("saving on {label} has failed: {}", error.sentence()));
                    failure = Err(error);
                }
            }
        }
        failure
    }

    /// Asks the places for the snapshots. A worker's word does not count.
    async fn parts(&self) -> Result<Vec<Part>> {
        let mut parts = Vec::new();
        for (site, snapshot, machine, data) in &self.saved {
            let Some(tree) = site.tree_of(snapshot).await? else {
                return refused(format!(
                    "the snapshot of {} is not in its place",
                    self.work.label(machine)
                ));
            };
            parts.push(Part { machine: machine.clone(), tree, data: data.clone() });
        }
        Ok(parts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_can_only_claim_a_directory_that_is_inside_saved_data() {
        let mut names = ["/a", "/a-b", "/a/b", "/a/b/c", "/d/e"].map(String::from).into();
        let claims =
            [("/a/b", "/a"), ("/a-b", "/a"), ("/a/b/c", "/a/b"), ("/d/e", "/d"), ("/a/x", "/a")];
        let claims = claims.map(|(inner, outer)| (inner.to_owned(), outer.to_owned()));

        assert_eq!(take_nested(&mut names, &claims.clone().into()), [claims[0].clone()].into());
        assert_eq!(Vec::from_iter(names), ["/a", "/a-b", "/a/b/c", "/d/e"]);
    }
}
