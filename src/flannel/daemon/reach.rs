//! Regular echo requests to the other nodes, to see whether packets of the full MTU arrive.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::echo::Echo;
use crate::wire::status::Path;
use base::backoff::Backoff;

/// Time before the first round, and before the next one if a node did not answer. It doubles up to the period.
const FIRST: Duration = Duration::from_secs(2);
/// Time between two rounds: the longest, the shortest, and the share of each node.
const PERIOD: Duration = Duration::from_secs(30);
const PERIOD_MIN: Duration = Duration::from_secs(4);
const PERIOD_PER_NODE: Duration = Duration::from_millis(100);
/// Length of a packet that every network carries.
const SHORT_BYTES: u32 = 68;

/// Result for a node.
#[derive(Debug, Clone, Copy, Default)]
pub struct Reach {
    /// Packets that arrive.
    pub path: Path,
    /// Time until the last answer.
    pub round_trip: Option<Duration>,
    /// Time of the last answer.
    pub seen: Option<Instant>,
}

impl fmt::Debug for Reachability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reachability").field("nodes", &self.nodes).finish_non_exhaustive()
    }
}

type Answers = BTreeMap<Ipv4Addr, (Path, Duration)>;

/// Echo requests, and their results.
pub struct Reachability {
    echo: Arc<dyn Echo>,
    next: Instant,
    retries: Backoff,
    round: Option<BoxFuture<'static, (Vec<Ipv4Addr>, Answers)>>,
    nodes: BTreeMap<Ipv4Addr, Reach>,
}

impl Reachability {
    /// Prepares the first round.
    pub fn new(echo: Arc<dyn Echo>) -> Self {
        let (next, retries) = (Instant::now() + FIRST, Backoff::new(FIRST, PERIOD));
        Self { echo, next, retries, round: None, nodes: BTreeMap::new() }
    }

    /// Asks all nodes when it is time. The future can be dropped at any moment; call this again soon.
    pub async fn update(&mut self, nodes: impl Fn() -> Vec<Ipv4Addr>, mtu: u32) {
        if self.round.is_none() {
            tokio::time::sleep_until(self.next).await;
            self.round = Some(ask(self.echo.clone(), nodes(), mtu).boxed());
        }
        let Some(round) = &mut self.round else { return };
        let (asked, answers) = round.await;
        self.round = None;
        let open = answers.values().filter(|(path, _)| *path == Path::Open);
        let pause = if open.count() < asked.len() {
            // The other node may have joined a moment ago.
            self.retries.next_wait()
        } else {
            self.retries.reset();
            PERIOD
        };
        let period = PERIOD_PER_NODE.saturating_mul(asked.len().try_into().unwrap_or(u32::MAX));
        self.next = Instant::now() + pause.min(period.max(PERIOD_MIN));
        let before = std::mem::take(&mut self.nodes);
        for node in asked {
            let reach = match answers.get(&node) {
                Some((path, round_trip)) => {
                    Reach { path: *path, round_trip: Some(*round_trip), seen: Some(Instant::now()) }
                }
                None => Reach {
                    path: Path::Closed,
                    round_trip: None,
                    seen: before.get(&node).and_then(|reach| reach.seen),
                },
            };
            self.nodes.insert(node, reach);
        }
    }

    /// Returns the result for a node.
    pub fn of(&self, node: IpAddr) -> Reach {
        match node {
            IpAddr::V4(node) => self.nodes.get(&node).copied().unwrap_or_default(),
            IpAddr::V6(_) => Reach::default(),
        }
    }
}

async fn ask(echo: Arc<dyn Echo>, nodes: Vec<Ipv4Addr>, mtu: u32) -> (Vec<Ipv4Addr>, Answers) {
    let mut answers = Answers::new();
    for (bytes, path) in [(mtu, Path::Open), (SHORT_BYTES, Path::ShortOnly)] {
        let left: Vec<_> =
            nodes.iter().filter(|node| !answers.contains_key(*node)).copied().collect();
        if left.is_empty() {
            break;
        }
        match echo.ask(&left, bytes).await {
            Ok(found) => {
                answers.extend(found.into_iter().map(|(node, took)| (node, (path, took))));
            }
            Err(why) => {
                tracing::warn!(%why, "cannot ask the other nodes for an echo");
                return (Vec::new(), Answers::new());
            }
        }
    }
    (nodes, answers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::echo::MemoryEcho;

    #[tokio::test(start_paused = true)]
    async fn path_tells_which_packets_arrive() {
        let nodes = [1, 2, 3].map(|number| Ipv4Addr::new(10, 42, number, 0));
        let echo = MemoryEcho { nodes: [(nodes[0], 1450), (nodes[1], 1400)].into() };
        let mut reachability = Reachability::new(Arc::new(echo));
        let path =
            |reachability: &Reachability| nodes.map(|node| reachability.of(node.into()).path);
        assert_eq!(path(&reachability), [Path::Unknown; 3]);
        reachability.update(|| nodes.to_vec(), 1450).await;
        assert_eq!(path(&reachability), [Path::Open, Path::ShortOnly, Path::Closed]);
        reachability.echo = Arc::new(MemoryEcho::default());
        reachability.update(|| nodes.to_vec(), 1450).await;
        let reach = reachability.of(nodes[0].into());
        assert_eq!(reach.path, Path::Closed);
        assert_eq!(reach.seen.unwrap().elapsed(), FIRST, "the time of the last answer stays");
        reachability.update(|| nodes.to_vec(), 1450).await;
        let reach = reachability.of(nodes[0].into());
        assert_eq!(reach.seen.unwrap().elapsed(), 3 * FIRST, "silent nodes are asked less often");
    }
}
