//! Asks the destinations every few seconds what they hold. Their answers are the evidence of `corebox status`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::error::{Result, refused};
use crate::leader::Leader;
use crate::leader::schedule::Overview;
use crate::place::remote::Repository;
use crate::place::{Held, Kind};
use fleet_api::wire::backups::{ROLL_CALL, Reply, RollCall, S3};
use rpc::keys::Write;

/// Time for which the answers count. It covers the choice of another leader.
const TTL: Duration = Duration::from_secs(45);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
/// The member that asks the bucket gives up before this, and tells why.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(20);
/// Seconds between two questions to a sound bucket, which bills each, and to a member without backups.
const BUCKET_INTERVAL: u64 = 30;
const IDLE_INTERVAL: u64 = 60;
/// Seconds between two measurements of a repository, on a member and in the bucket. Each lists all of its packs.
const MEASURE_INTERVAL: u64 = 30;
const BUCKET_MEASURE_INTERVAL: u64 = 3_600;
/// Seconds of failed questions after which work on a destination is given up.
const SILENCE_MAX: u64 = 20;
/// Number of a stack's lacking backups that a reply names.
const LACKING_MAX: usize = 3;

/// The destinations of one kind. A bucket that hangs must not delay the members' answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Group {
    Members,
    Bucket,
}

/// The last answers.
#[derive(Debug, Clone, Default)]
pub(super) struct Roll {
    pub(super) call: RollCall,
    /// Stacks without a catalog, by the destinations that have backups of them.
    unknown: BTreeMap<String, BTreeSet<String>>,
    /// The stack whose backups the bucket has listed last. Each has its turn.
    turn: String,
    /// Last measurements of the repositories, by their destinations and stacks.
    measurements: BTreeMap<(String, String), Measurement>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Measurement {
    /// Unix time.
    time: u64,
    /// `true` if the repository was smaller than its catalog says.
    has_shrunk: bool,
}

impl Roll {
    pub(super) fn answers(&self, id: &str) -> bool {
        self.call.answer_of(id).is_some()
    }

    /// Returns `true` if a destination has left fleet, or has failed several questions in a row.
    pub(super) fn has_lost(&self, id: &str) -> bool {
        self.call.replies.get(id).is_none_or(|reply| {
            reply.silent_since.is_some_and(|since| reply.asked_at >= since + SILENCE_MAX)
        })
    }

    /// Returns `true` if a repository may have lost files.
    pub(super) fn has_shrunk(&self, id: &str, stack: &str) -> bool {
        self.measurements.get(&(id.to_owned(), stack.to_owned())).is_some_and(|it| it.has_shrunk)
    }

    /// Returns the stacks that have backups, and no catalog.
    pub(super) fn unknown_stacks(&self) -> impl Iterator<Item = &String> {
        self.unknown.values().flatten()
    }

    /// Takes the word of a survey, which has asked all destinations for this stack.
    pub(super) fn forget(&mut self, stack: &str) {
        for stacks in self.unknown.values_mut() {
            stacks.remove(stack);
        }
        for reply in self.call.replies.values_mut() {
            reply.lacking.remove(stack);
        }
        for (_, measurement) in self.measurements.iter_mut().filter(|((_, own), _)| own == stack) {
            measurement.has_shrunk = false;
        }
    }

    /// Returns the stack whose repository in a destination is measured next, and the size that it should have.
    fn next_to_measure<'a>(
        &self,
        id: &str,
        overview: &'a Overview,
        now: u64,
    ) -> Option<(&'a String, u64)> {
        let age = |stack: &String| {
            let last = self.measurements.get(&(id.to_owned(), stack.clone()));
            last.map_or(u64::MAX, |last| now.abs_diff(last.time))
        };
        let all = overview.stacks.iter().filter_map(|(stack, state)| {
            let (_, place) = state.catalog.used().find(|(own, _)| *own == id)?;
            (place.stored_bytes > 0).then_some((stack, place.stored_bytes))
        });

        let interval = if id == S3 { BUCKET_MEASURE_INTERVAL } else { MEASURE_INTERVAL };
        all.max_by_key(|(stack, _)| age(stack)).filter(|(stack, _)| age(stack) >= interval)
    }

    fn is_due(&self, id: &str, overview: &Overview, now: u64) -> bool {
        let Some(reply) = self.call.answer_of(id) else { return true };
        let interval = match overview.stacks.values().any(|it| it.catalog.places.contains_key(id)) {
            false => IDLE_INTERVAL,
            true if id == S3 => BUCKET_INTERVAL,
            true => 0,
        };
        now.abs_diff(reply.asked_at) >= interval
    }

    fn record(&mut self, id: &str, answer: Result<Held>, overview: &Overview, asked_at: u64) {
        let reply = match answer {
            Ok(held) => {
                let has_points = |ids: &Option<BTreeSet<_>>| ids.iter().flatten().next().is_some();
                let stacks = held.iter().filter(|(_, ids)| has_points(ids)).map(|(stack, _)| stack);
                let unknown = stacks.filter(|stack| !overview.knows(stack));
                self.unknown.insert(id.to_owned(), unknown.cloned().collect());
                Reply { asked_at, lacking: lacking(id, &held, overview), ..Reply::default() }
            }
            Err(error) => {
                let earlier = self.call.replies.get(id).and_then(|reply| reply.silent_since);
                if earlier.is_none() {
                    tracing::warn!(id, why = error.sentence(), "destination does not answer");
                }
                let silent_since = earlier.or(Some(asked_at));
                Reply { asked_at, silent_since, failure: error.sentence(), ..Reply::default() }
            }
        };
        self.call.replies.insert(id.to_owned(), reply);
    }
}

/// Returns the newest backups that the catalogs list in a destination, and that it does not hold.
fn lacking(id: &str, held: &Held, overview: &Overview) -> BTreeMap<String, BTreeSet<String>> {
    let mut all = BTreeMap::new();
    for (stack, state) in &overview.stacks {
        let is_gone = |point: &String| {
            held.get(stack).is_none_or(|ids| ids.as_ref().is_some_and(|ids| !ids.contains(point)))
        };
        let listed = state.catalog.points.iter().rev().filter(|point| point.places.contains(id));
        let gone = listed.map(|point| point.id.clone()).filter(is_gone).take(LACKING_MAX);
        all.insert(stack.clone(), gone.collect::<BTreeSet<_>>());
    }
    all.retain(|_, ids| !ids.is_empty());
    all
}

/// Returns the members that serve the destinations of a group, by the ids of these.
fn hosts<'a>(leader: &Leader, overview: &'a Overview, group: Group) -> BTreeMap<&'a str, &'a str> {
    let present = overview.roster.present();
    match group {
        Group::Members => present.map(|(id, host)| (&**id, &**host)).collect(),
        Group::Bucket => {
            let own = present.filter(|(id, _)| **id == leader.id && overview.roster.has_bucket);
            own.map(|(_, host)| (S3, &**host)).collect()
        }
    }
}

/// Asks those of a group whose turn it is.
pub(super) async fn ask(leader: &Leader, overview: &Overview, group: Group) {
    let (hosts, now) = (hosts(leader, overview, group), leader.now());
    let due: Vec<_> = {
        let mut roll = leader.roll.lock();
        let stays =
            |id: &String| (id == S3) != (group == Group::Bucket) || hosts.contains_key(&**id);
        roll.call.replies.retain(|id, _| stays(id));
        roll.unknown.retain(|id, _| stays(id));
        hosts.iter().filter(|(id, _)| roll.is_due(id, overview, now)).collect()
    };

    let ask = async |(id, host): (&&str, &&str)| {
        let answer = match group {
            Group::Members => timeout(ANSWER_TIMEOUT, ask_member(leader, id, host)).await,
            Group::Bucket => timeout(BUCKET_TIMEOUT, ask_bucket(leader, overview, host)).await,
        };
        let answer = answer.unwrap_or_else(|_| refused("it does not answer"));
        leader.roll.lock().record(id, answer, overview, now);
    };
    join_all(due.into_iter().map(ask)).await;
}

/// Measures one repository in each destination of a group that answers. The lists of backups show no lost packs.
pub(super) async fn measure(leader: &Leader, overview: &Overview, group: Group) {
    let now = leader.now();
    leader.roll.lock().measurements.retain(|(id, stack), _| {
        overview.stacks.get(stack).is_some_and(|state| state.catalog.places.contains_key(id))
    });

    let measure = async |(id, host): (&str, &str)| {
        let next = {
            let roll = leader.roll.lock();
            roll.next_to_measure(id, overview, now).filter(|_| roll.answers(id))
        };
        let Some((stack, expected)) = next else { return };
        let kind = if id == S3 { Kind::S3 } else { Kind::Disk };
        let at = Repository { host: host.to_owned(), kind, stack: stack.clone() };

        // Without a result, the next backup measures it.
        let has_shrunk =
            leader.destinations.stored_bytes(&at).await.is_ok_and(|bytes| bytes < expected);
        let key = (id.to_owned(), stack.clone());
        leader.roll.lock().measurements.insert(key, Measurement { time: now, has_shrunk });
    };
    join_all(hosts(leader, overview, group).into_iter().map(measure)).await;
}

/// Writes the answers to the store.
pub(super) async fn publish(leader: &Leader) -> Result<()> {
    let call = RollCall { time: leader.now(), ..leader.roll.lock().call.clone() };
    let write = Write::json(&call).with_ttl(TTL);
    leader.store.keys.put(ROLL_CALL, write).await?;
    Ok(())
}

async fn ask_member(leader: &Leader, id: &str, host: &str) -> Result<Held> {
    let inventory = leader.destinations.inventory(host, Kind::Disk).await?;
    if inventory.machine != id && !inventory.machine.is_empty() {
        return refused("another machine has its address");
    }
    Ok(inventory.stacks)
}

/// Lists the stacks, and the backups of one of them.
async fn ask_bucket(leader: &Leader, overview: &Overview, host: &str) -> Result<Held> {
    let mut held = leader.destinations.inventory(host, Kind::S3).await?.stacks;
    let last = leader.roll.lock().turn.clone();
    let turn = held.keys().find(|stack| **stack > last).or(held.keys().next()).cloned();
    leader.roll.lock().turn = turn.clone().unwrap_or_default();

    let is_listed = |stack: &String| Some(stack) == turn.as_ref() || !overview.knows(stack);
    for (stack, ids) in held.iter_mut().filter(|(stack, _)| is_listed(stack)) {
        let at = Repository { host: host.to_owned(), kind: Kind::S3, stack: stack.clone() };
        *ids = Some(leader.destinations.points(&at).await?);
    }
    Ok(held)
}
