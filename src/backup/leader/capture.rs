//! Takes the state of a stack's data at one moment, and saves it in a place.
//!
//! ```text
//!   stage ─▶ freeze all machines ─▶ capture and thaw ─▶ save
//!   without room for a staging copy:   prime ─▶ freeze all machines ─▶ save and thaw
//! ```
//! No machine thaws before all have frozen, so their copies are of one moment. Replicas need that too: one that is
//! saved later than its primary has writes that the primary never made, and cannot follow it.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::time::Instant;

use crate::error::{Result, refused};
use crate::leader::handover::units_among;
use crate::leader::pace::Pace;
use crate::leader::schedule::StackState;
use crate::leader::site::Site;
use crate::leader::work::Work;
use crate::manifest::Part;
use crate::order::{Names, Outcome, Step};
use crate::place::remote::Repository;
use crate::store::new_id;
use base::clock::Timestamp;
use fleet_api::wire::backups::{Cause, Point, S3};
use rpc::wire::report::sentence;

/// Attempts at a pause, which a service that starts or ends makes void.
const ATTEMPTS_MAX: usize = 3;
/// A void pause of more than this is not repeated.
const SHORT_PAUSE: Duration = Duration::from_secs(5);

/// Names of data by their machines. They are frozen together.
type Round = BTreeMap<String, Names>;

/// Snapshots of one moment, which no manifest lists yet.
#[derive(Debug, Default)]
pub(super) struct Captured {
    pub(super) point: Point,
    pub(super) parts: Vec<Part>,
    /// Reasons why data is missing, and why data is never saved.
    pub(super) failures: Vec<String>,
    pub(super) skipped: BTreeMap<String, String>,
    /// Directories that are saved as a part of others.
    pub(super) nested: BTreeMap<String, String>,
}

struct Capture<'a> {
    work: &'a Work<'a>,
    state: &'a StackState,
    /// Places in the order in which they are tried.
    ready: Vec<&'a Site>,
    /// Machines whose live files are read, each with the place that has had them once.
    primed: BTreeMap<String, &'a Site>,
    result: Captured,
}

/// Each machine saves to the first of the `ready` places that takes its data.
pub(super) async fn run(
    work: &Work<'_>,
    state: &StackState,
    ready: &[&Site],
    cause: Cause,
) -> Result<Captured> {
    let result = Captured { point: Point { cause, ..Point::default() }, ..Captured::default() };
    let mut capture =
        Capture { work, state, ready: ready.to_vec(), primed: BTreeMap::new(), result };

    let (round, mut saved) = (capture.present(), Vec::new());
    for (machine, Outcome { data, snapshot, .. }) in capture.capture(round).await? {
        let (site, snapshot) = if let Some(site) = capture.primed.get(&machine) {
            (*site, snapshot)
        } else {
            capture.save(&machine, Step::Save).await?
        };
        saved.push((site, snapshot, machine, data));
    }

    // A worker's word does not count.
    for (site, snapshot, machine, data) in saved {
        let Some(tree) = site.trees().await?.remove(&snapshot) else {
            return refused(format!(
                "the snapshot of {} is not in its place",
                work.label(&machine)
            ));
        };
        capture.result.parts.push(Part { arch: work.board(&machine), machine, tree, data });
    }
    capture.result.point.nested = capture.result.nested.keys().cloned().collect();
    Ok(capture.result)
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

impl<'a> Capture<'a> {
    /// Returns the data that a machine has now.
    fn present(&mut self) -> Round {
        let (StackState { holding, policy, .. }, mut round) = (self.state, Round::new());
        for (name, data) in holding.data.iter().filter(|(name, _)| !policy.exclude.contains(*name))
        {
            if !self.work.is_present(&data.machine) {
                self.miss([name.clone()].into(), format!("the machine of `{name}` is offline"));
            } else if !data.problem.is_empty() {
                self.miss([name.clone()].into(), data.problem.clone());
            } else {
                round.entry(data.machine.clone()).or_default().insert(name.clone());
            }
        }
        round
    }

    fn miss(&mut self, names: Names, why: String) {
        self.result.point.missing.extend(names);
        self.result.failures.push(why);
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
                    let (stack, why) = (self.work.stack, error.sentence());
                    tracing::info!(stack, why, "repeating a pause");
                }
                paused => break paused?,
            }
        };

        let point = &mut self.result.point;
        point.time = self.work.now();
        let time = Timestamp::from_secs(point.time).rfc3339().replace(['-', ':'], "");
        point.id = format!("{time}-{:.4}", new_id());
        for ((machine, names), outcome) in round.iter().zip(&outcomes) {
            if !outcome.data.keys().eq(names) {
                let label = self.work.label(machine);
                return refused(format!("{label} has copied other data than it should"));
            }
            point
                .sizes
                .extend(outcome.data.iter().map(|(name, saved)| (name.clone(), saved.bytes)));
            point.pause_ms = point.pause_ms.max(outcome.pause_ms);
            for mount in &outcome.mounts {
                self.work.warn(format!("the file system on `{}` is not saved", sentence(mount)));
            }
        }
        Ok(round.into_keys().zip(outcomes).collect())
    }

    /// Returns the part of a round that is ready for the pause.
    async fn stage(&mut self, round: Round) -> Round {
        self.work.step("Copying the data while it is in use");
        let asked =
            round.iter().map(|(machine, names)| self.work.ask(machine, Step::Stage(names.clone())));
        let outcomes = join_all(asked).await;

        let mut staged = Round::new();
        self.primed.clear();
        for ((machine, mut names), outcome) in round.into_iter().zip(outcomes) {
            let Outcome { skipped, nested, cramped, .. } = match outcome {
                Ok(outcome) => outcome,
                Err(error) => {
                    self.miss(names, error.sentence());
                    continue;
                }
            };
            if !cramped.is_empty() {
                match self.save(&machine, Step::Prime).await {
                    Ok((site, _)) => drop(self.primed.insert(machine.clone(), site)),
                    Err(error) => {
                        self.miss(names, error.sentence());
                        continue;
                    }
                }
            }

            let skipped = skipped.into_iter().filter(|(name, _)| names.remove(name));
            self.result.skipped.extend(skipped.map(|(name, why)| (name, sentence(&why))));
            self.result.nested.extend(take_nested(&mut names, &nested));
            staged.extend((!names.is_empty()).then_some((machine, names)));
        }
        staged
    }

    async fn pause(&self, round: &Round) -> Result<Vec<Outcome>> {
        self.work.step("Copying the last changes");
        let all = self.work.fleet.data().await?.unwrap_or_default();
        let is_alone = round.len() == 1 && self.primed.is_empty();
        let max_pause = self.state.policy.max_pause;

        let freezes = round.iter().map(|(machine, names)| {
            let units = units_among(&all, names);
            self.work.ask(machine, Step::Freeze { units, max_pause, is_alone })
        });
        let frozen = try_join_all(freezes).await?;
        if is_alone {
            return Ok(frozen);
        }

        let captures = round.keys().map(|machine| {
            let primed = self.primed.get(machine);
            let step = primed.map_or(Step::Capture, |site| Step::SaveFrozen(site.at.clone()));
            self.work.ask(machine, step)
        });
        try_join_all(captures).await
    }

    /// Lets a machine write to the first place that takes its data. Returns that, and the id of the snapshot.
    async fn save(
        &mut self,
        machine: &str,
        step: fn(Repository) -> Step,
    ) -> Result<(&'a Site, String)> {
        let mut failure = refused("no member takes it, and a worker does not write to the bucket");
        // A worker could spoil a repository, and `restic copy` verifies what it passes on.
        let is_worker = self.work.machines.lock().get(machine).is_none_or(|it| it.is_worker);
        let mut sites = self.ready.clone();
        sites.retain(|site| !is_worker || site.id != S3);

        for (number, &site) in (1..).zip(&sites) {
            let label = self.state.catalog.labels([&site.id]);
            self.work.step(format!("Saving the data of {} on {label}", self.work.label(machine)));
            let saving = site.while_answering(self.work.ask(machine, step(site.at.clone())));
            let is_hurried = Pace::of(self.result.point.cause) == Pace::Hurried;
            let saved = if is_hurried && number < sites.len() {
                site.while_writable(saving).await
            } else {
                saving.await
            };

            match saved {
                Ok(Outcome { snapshot, .. }) => return Ok((site, snapshot)),
                Err(error) => {
                    self.work.warn(format!("saving on {label} has failed: {}", error.sentence()));
                    self.ready.sort_by_key(|other| other.id == site.id);
                    failure = Err(error);
                }
            }
        }
        failure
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
