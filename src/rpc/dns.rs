//! Asks the member that keeps the cluster's DNS records, and waits for it.
//!
//! **Not here:** that member's program (the crate `dns`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use crate::document;
use crate::keys::{Keys, KeysFailure, Read, Write};
use crate::wire::dns::{Host, LISTED, QUESTIONS, Question, ROSTER, Roster, TTL_MAX};
use crate::wire::keys_v2::{Code, Node};
use crate::wire::settings::{SETTINGS, Settings};
use base::random::Random;
use base::wait;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const STORE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for the member to notice that a machine leaves. Another member may have to take its place first.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for the provider and its name servers to drop an address.
pub const REMOVAL_TIMEOUT: Duration = Duration::from_mins(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// Reason why visitors still come to a machine.
#[derive(Debug, thiserror::Error)]
pub enum StillListed {
    #[error("no other balancer serves")]
    IsLast,
    #[error("no member has reacted")]
    Unnoticed,
    #[error("the provider or the webhook has not taken the change")]
    NotRemoved,
    #[error("the store does not answer")]
    NoStore,
}

/// Step of a machine on its way out of DNS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Listed,
    Last,
    BeingRemoved,
    /// Only caches have it.
    Cached,
    Gone,
}

/// Waits until no visitor comes by DNS to a machine that is drained, or whose balancer stops. Returns at once in a cluster
/// that keeps no records. `on_wait` is called before the first pause.
pub async fn await_absence(
    keys: &dyn Keys,
    machine: &str,
    on_wait: impl FnOnce(),
) -> Result<(), StillListed> {
    let began = Instant::now();
    let mut on_wait = Some(on_wait);
    let mut answered_at = None;
    loop {
        let step = timeout(STORE_TIMEOUT, step_of(keys, machine)).await.ok().and_then(Result::ok);
        answered_at = step.map(|_| Instant::now()).or(answered_at);

        let waited = began.elapsed();
        let longest = NOTICE_TIMEOUT + REMOVAL_TIMEOUT;
        match step {
            Some(Step::Gone) => return Ok(()),
            Some(Step::Last) => return Err(StillListed::IsLast),
            Some(Step::Listed) if waited > NOTICE_TIMEOUT => return Err(StillListed::Unnoticed),
            Some(Step::BeingRemoved) if waited > longest => return Err(StillListed::NotRemoved),
            Some(Step::Cached) if waited > longest + Duration::from_secs(TTL_MAX.into()) => {
                return Err(StillListed::NotRemoved);
            }
            // An election must not end a wait that has begun.
            None if answered_at.is_none_or(|at| at.elapsed() > NOTICE_TIMEOUT) => {
                return Err(StillListed::NoStore);
            }
            Some(Step::Listed | Step::BeingRemoved | Step::Cached) | None => {}
        }

        if let Some(on_wait) = on_wait.take() {
            on_wait();
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn step_of(keys: &dyn Keys, machine: &str) -> Result<Step, KeysFailure> {
    let Some(listed) = node(keys, &format!("{LISTED}/{machine}")).await? else {
        return Ok(Step::Gone);
    };
    if !parsed::<Settings>(keys, SETTINGS).await?.follows_balancers() {
        return Ok(Step::Gone);
    }
    if listed.expiration.is_some() {
        return Ok(Step::Cached);
    }

    let Roster { balancers, left_out, .. } = parsed(keys, ROSTER).await?;
    Ok(match (balancers.contains_key(machine), left_out.contains_key(machine)) {
        (true, false) => Step::Listed,
        (true, true) => Step::Last,
        (false, _) => Step::BeingRemoved,
    })
}

/// Reads a key without a quorum, so that a machine can shut down without one.
async fn node(keys: &dyn Keys, path: &str) -> Result<Option<Node>, KeysFailure> {
    match keys.get(path, Read::default()).await {
        Err(failure) if failure.is(Code::KeyNotFound) => Ok(None),
        read => Ok(read?.event.node),
    }
}

async fn parsed<T: DeserializeOwned + Default>(
    keys: &dyn Keys,
    path: &str,
) -> Result<T, KeysFailure> {
    let text = node(keys, path).await?.and_then(|node| node.value);
    Ok(text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
}

/// Returns what the cluster would do with the records of some hosts; `None` if no member says it in time.
pub async fn ask(
    keys: &dyn Keys,
    hosts: BTreeSet<String>,
) -> Result<Option<BTreeMap<String, Host>>, KeysFailure> {
    let path = format!("{QUESTIONS}/{}", Random::from_system().hex(8));
    let question = Question { hosts, answers: None };
    keys.put(&path, Write::json(&question).with_ttl(2 * ANSWER_TIMEOUT)).await?;

    let look = || document::parsed::<Question>(keys, &path);
    let is_answered =
        |found: &Option<Question>| found.as_ref().is_none_or(|it| it.answers.is_some());
    Ok(wait::until(ANSWER_TIMEOUT, look, is_answered).await?.and_then(|found| found.answers))
}
