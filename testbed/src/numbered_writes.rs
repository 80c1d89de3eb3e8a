//! Clients that write during faults, and the check that no acknowledged write is lost.
//!
//! Each client writes the numbers from 1 on to a key of its own, through any member, and goes on with the next
//! number whatever came of the last one. In the end, the history of the store must have each acknowledged write
//! once, at the revision that the answer named.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use base::random::Random;
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::watch_request::RequestUnion;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::error::{LabError, chain};
use crate::etcd::Member;
use crate::etcd_v3::{Client, end_of};

const CLIENTS: u64 = 4;
/// Timeout for one write before a client goes on.
const WRITE: Duration = Duration::from_millis(800);
/// Timeout for acknowledged writes after a fault.
const PROGRESS: Duration = Duration::from_secs(30);
/// Beginning of all keys.
const PREFIX: &str = "client-";
/// Key of the last event.
const END: &str = "client-end";

/// Acknowledged writes of a client: number and revision.
type Acknowledged = Vec<(u64, i64)>;

/// Clients that write until they are verified or dropped.
#[derive(Debug)]
pub struct NumberedWrites {
    clients: JoinSet<(u64, Acknowledged)>,
    stop: Arc<AtomicBool>,
    written: Arc<AtomicU64>,
}

impl NumberedWrites {
    /// Starts the clients on the current runtime.
    pub fn start(members: &[Member], random: &Random) -> Self {
        let (stop, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let mut clients = JoinSet::new();
        for number in 0..CLIENTS {
            let all: Vec<_> = members.iter().map(|member| Client::new(member.client)).collect();
            let (random, stop, written) = (random.fork(), stop.clone(), written.clone());
            clients.spawn(
                async move { (number, write(number, &all, &random, &stop, &written).await) },
            );
        }
        Self { clients, stop, written }
    }

    /// Waits until `count` more writes are acknowledged.
    pub async fn progress(&self, count: u64) -> Result<(), LabError> {
        let goal = self.written.load(Ordering::Relaxed) + count;
        let progress = async {
            while self.written.load(Ordering::Relaxed) < goal {
                sleep(Duration::from_millis(2)).await;
            }
        };
        let late = |_| LabError::Missing(format!("no {count} writes within {PROGRESS:?}"));
        timeout(PROGRESS, progress).await.map_err(late)
    }

    /// Stops the clients and checks the history of each member. Returns the number of acknowledged writes.
    pub async fn verify(mut self, members: &mut [Member]) -> Result<usize, LabError> {
        self.stop.store(true, Ordering::Relaxed);
        let mut acknowledged = BTreeMap::new();
        while let Some(client) = self.clients.join_next().await {
            let (number, writes) = client.map_err(|error| LabError::Missing(chain(&error)))?;
            acknowledged.insert(key(number), writes);
        }
        members.iter_mut().try_for_each(Member::healthy)?;
        let refused = |status: Status| LabError::Missing(status.to_string());
        Client::new(members[0].client).put(END, "0").await.map_err(refused)?;
        for member in members {
            let history = history(&Client::new(member.client)).await.map_err(refused)?;
            compare(&acknowledged, &history)
                .map_err(|why| LabError::Missing(format!("{}: {why}", member.name)))?;
        }
        Ok(acknowledged.values().map(Vec::len).sum())
    }
}

fn key(client: u64) -> String {
    format!("{PREFIX}{client}")
}

async fn write(
    number: u64,
    members: &[Client],
    random: &Random,
    stop: &AtomicBool,
    written: &AtomicU64,
) -> Acknowledged {
    let mut acknowledged = Vec::new();
    for value in 1.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let member = &members[usize::try_from(random.below(3)).unwrap_or_default()];
        match timeout(WRITE, member.put(&key(number), &value.to_string())).await {
            Ok(Ok(revision)) => {
                acknowledged.push((value, revision));
                written.fetch_add(1, Ordering::Relaxed);
            }
            // The member is away, or there is no leader.
            Ok(Err(_)) | Err(_) => sleep(Duration::from_millis(5)).await,
        }
    }
    acknowledged
}

/// Returns the values of all keys by revision, up to [`END`].
async fn history(client: &Client) -> Result<BTreeMap<i64, (String, u64)>, Status> {
    let create = pb::WatchCreateRequest {
        key: PREFIX.into(),
        range_end: end_of(PREFIX),
        start_revision: 1,
        ..pb::WatchCreateRequest::default()
    };
    let mut stream = client.stream_with(RequestUnion::CreateRequest(create)).await?;
    let mut history = BTreeMap::new();
    loop {
        for kv in stream.next().await?.events.into_iter().filter_map(|event| event.kv) {
            let key = String::from_utf8_lossy(&kv.key).into_owned();
            if key == END {
                return Ok(history);
            }
            let value = String::from_utf8_lossy(&kv.value).parse().unwrap_or_default();
            history.insert(kv.mod_revision, (key, value));
        }
    }
}

/// Compares the acknowledged writes with the history.
fn compare(
    acknowledged: &BTreeMap<String, Acknowledged>,
    history: &BTreeMap<i64, (String, u64)>,
) -> Result<(), String> {
    let mut seen = std::collections::BTreeSet::new();
    if let Some(twice) = history.values().find(|write| !seen.insert(*write)) {
        return Err(format!("{twice:?} is in the history twice"));
    }
    for (key, writes) in acknowledged {
        if let Some(pair) = writes.windows(2).find(|pair| pair[0].1 >= pair[1].1) {
            return Err(format!("{key}: {pair:?} are not in order"));
        }
        for (value, revision) in writes {
            if history.get(revision) != Some(&(key.clone(), *value)) {
                let found = history.get(revision);
                return Err(format!("{key}: {value} at revision {revision} is lost: {found:?}"));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_doubled_and_reordered_writes_are_found() {
        let check = |acknowledged: &[(u64, i64)], history: &[(i64, u64)]| {
            let history = history.iter().map(|(revision, value)| (*revision, ("a".into(), *value)));
            compare(&[("a".to_owned(), acknowledged.to_vec())].into(), &history.collect())
        };
        check(&[(1, 5), (3, 7)], &[(5, 1), (6, 2), (7, 3)]).unwrap();
        assert!(check(&[(1, 5), (3, 7)], &[(5, 1)]).unwrap_err().contains("is lost"));
        assert!(check(&[(1, 5)], &[(5, 1), (6, 1)]).unwrap_err().contains("twice"));
        let swapped = check(&[(1, 6), (2, 5)], &[(5, 2), (6, 1)]).unwrap_err();
        assert!(swapped.contains("not in order"), "{swapped}");
    }
}
