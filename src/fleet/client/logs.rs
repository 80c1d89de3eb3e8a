//! Reads the logs of units from many machines: the earlier lines in the order of time, and then each new one as it comes.
//!
//! It holds one line of each machine, and the last lines that the query asks for.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, Stream, StreamExt as _, stream};
use serde::Serialize;
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::wire::logs::{ALIVE_INTERVAL, Line, Query, Reply, plain, read_line};
use base::clock::{Clock as _, SystemClock};
use base::net::Io;
use rpc::calls::{CallError, Caller};
use rpc::wire::calls::Topic;
use rpc::wire::report::sentence;

/// Most machines of one reader.
pub const MACHINES_MAX: usize = 64;
const SILENCE_MAX: Duration = ALIVE_INTERVAL.saturating_mul(4);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Most lines that a machine sends of the time in which it was out of reach.
const MISSED_LINES_MAX: u32 = 10_000;
/// Lines between the machines and the reader.
const QUEUED_MAX: usize = 64;

/// Names of the machines to ask, by their ids.
pub type Sources = BTreeMap<String, String>;

/// Result for the reader. Its texts have no control characters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "camelCase")]
pub enum LogNews {
    Line {
        machine: String,
        #[serde(flatten)]
        line: Line,
    },
    /// Lines of this machine are missing.
    Gap { machine: String, why: String },
    /// The reader may not have any. Nothing follows.
    Refused { why: String },
    /// The earlier lines are complete.
    Present,
}

/// Connection to one machine.
struct Tap {
    name: String,
    reader: BufReader<Box<dyn Io>>,
    /// Time of the machine up to which its lines have arrived.
    seen: u64,
}

/// Chooses among machines, each with its id, its name and `true` if it has an instance. Former instances may have been
/// on any machine.
pub fn sources(all: impl Iterator<Item = (String, String, bool)>) -> Sources {
    let mut all: Vec<_> = all.collect();
    all.sort_by_key(|(_, _, has_instance)| !has_instance);
    all.into_iter().take(MACHINES_MAX).map(|(id, name, _)| (id, name)).collect()
}

/// Returns the lines of a query. While it follows, `sources` may change.
pub fn read(
    caller: Caller,
    query: Query,
    sources: watch::Receiver<Sources>,
) -> impl Stream<Item = LogNews> + Send + 'static {
    let (news, mut received) = mpsc::channel(QUEUED_MAX);
    let work = Box::pin(Reader { caller, query, sources, news }.run());
    let received = stream::poll_fn(move |context| received.poll_recv(context));
    stream::select(received, work.into_stream().filter_map(async |()| None))
}

struct Reader {
    caller: Caller,
    query: Query,
    sources: watch::Receiver<Sources>,
    news: mpsc::Sender<LogNews>,
}

impl Reader {
    async fn run(self) {
        let began = SystemClock.now().as_nanos() / 1_000;
        let first = self.sources.borrow().clone();
        let opened =
            join_all(first.iter().map(|(id, name)| self.open(id, name, &self.query))).await;

        let mut taps = BTreeMap::new();
        for ((id, name), tap) in first.iter().zip(opened) {
            match tap {
                Ok(tap) => drop(taps.insert(id.clone(), tap)),
                Err(CallError::Refused(why)) => return self.tell(LogNews::Refused { why }).await,
                Err(error) => self.gap(name, error.to_string()).await,
            }
        }

        self.merge(&mut taps).await;
        self.tell(LogNews::Present).await;
        if self.query.follows {
            self.follow_all(taps, first.into_keys().collect(), began).await;
        }
    }

    async fn tell(&self, news: LogNews) {
        self.news.send(news).await.ok();
    }

    async fn gap(&self, machine: &str, why: String) {
        self.tell(LogNews::Gap { machine: machine.to_owned(), why }).await;
    }

    async fn open(&self, id: &str, name: &str, query: &Query) -> Result<Tap, CallError> {
        let mut io = self.caller.call(id, Topic::Logs).await?;
        let line = format!("{}\n", serde_json::json!(query));
        let sent = async { io.write_all(line.as_bytes()).await.and(io.flush().await) };
        match timeout(SILENCE_MAX, sent).await {
            Ok(Ok(())) => Ok(Tap { name: name.to_owned(), reader: BufReader::new(io), seen: 0 }),
            Ok(Err(_)) | Err(_) => Err(CallError::Silent),
        }
    }

    /// Passes on the earlier lines of all machines, and removes the connections that fail.
    async fn merge(&self, taps: &mut BTreeMap<String, Tap>) {
        let (mut heads, mut last) = (BTreeMap::new(), VecDeque::new());
        let mut due: Vec<_> = taps.keys().cloned().collect();
        loop {
            for id in std::mem::take(&mut due) {
                let Some(tap) = taps.get_mut(&id) else { continue };
                match tap.next().await {
                    Ok(Some(line)) => drop(heads.insert((line.time, id), tap.news(line))),
                    Ok(None) => {}
                    Err(why) => {
                        self.gap(&tap.name, why).await;
                        taps.remove(&id);
                    }
                }
            }

            let Some(((_, id), line)) = heads.pop_first() else { break };
            due.push(id);
            match self.query.lines {
                None => self.tell(line).await,
                Some(count) => {
                    last.push_back(line);
                    last.drain(..last.len().saturating_sub(count as usize));
                }
            }
        }
        for line in last {
            self.tell(line).await;
        }
    }

    /// `first` are the machines that were asked before, and `taps` those of them that have answered.
    async fn follow_all(
        &self,
        mut taps: BTreeMap<String, Tap>,
        first: BTreeSet<String>,
        began: u64,
    ) {
        let (mut sources, mut running) = (self.sources.clone(), FuturesUnordered::new());
        // The machines that nothing follows now, each with the time of its last line.
        let (mut followed, mut paused) = (BTreeSet::new(), BTreeMap::new());
        loop {
            for (id, name) in sources.borrow_and_update().clone() {
                if followed.insert(id.clone()) {
                    let (tap, seen) = (taps.remove(&id), paused.remove(&id));
                    let is_told = tap.is_none() && (seen.is_some() || first.contains(&id));
                    running.push(self.follow(id, name, tap, seen.unwrap_or(began), is_told));
                }
            }
            tokio::select! {
                biased;
                Some(ended) = running.next() => match ended {
                    Ok((id, seen)) => drop((followed.remove(&id), paused.insert(id, seen))),
                    Err(why) => return self.tell(LogNews::Refused { why }).await,
                },
                Ok(()) = sources.changed() => {}
                else => return,
            }
        }
    }

    /// Passes on the new lines of a machine, also after an interruption, until it is no source any more. Returns its id
    /// and the time of its last line, or a refusal. `is_told` is `true` if the reader knows of an interruption.
    async fn follow(
        &self,
        id: String,
        name: String,
        mut tap: Option<Tap>,
        mut seen: u64,
        mut is_told: bool,
    ) -> Result<(String, u64), String> {
        while self.sources.borrow().contains_key(&id) {
            let since = Some(seen.saturating_add(1));
            let missed = Query { since, lines: Some(MISSED_LINES_MAX), ..self.query.clone() };
            let opened = match tap.take() {
                Some(tap) => Ok(tap),
                None => self.open(&id, &name, &missed).await.map(|tap| Tap { seen, ..tap }),
            };

            let why = match opened {
                Err(CallError::Refused(why)) => return Err(why),
                Err(error) => error.to_string(),
                Ok(mut tap) => loop {
                    let next = tap.next().await;
                    seen = tap.seen;
                    match next {
                        Ok(Some(line)) => self.tell(tap.news(line)).await,
                        Ok(None) => is_told = false,
                        Err(why) => break why,
                    }
                },
            };
            if !std::mem::replace(&mut is_told, true) {
                self.gap(&name, why).await;
            }
            sleep(RETRY_DELAY).await;
        }
        Ok((id, seen))
    }
}

impl Tap {
    /// Returns the next line, or `None` after the last of the earlier ones.
    async fn next(&mut self) -> Result<Option<Line>, String> {
        loop {
            let line = match timeout(SILENCE_MAX, read_line(&mut self.reader)).await {
                Ok(Ok(Some(line))) => line,
                Ok(Ok(None) | Err(_)) => return Err("the connection has ended".to_owned()),
                Err(_) => return Err("the machine has fallen silent".to_owned()),
            };

            match serde_json::from_slice(&line) {
                Ok(Reply::Line(line)) => {
                    self.seen = self.seen.max(line.time);
                    return Ok(Some(Line {
                        unit: sentence(&line.unit),
                        text: plain(&line.text),
                        ..line
                    }));
                }
                Ok(Reply::Present(time)) => {
                    self.seen = self.seen.max(time);
                    return Ok(None);
                }
                Ok(Reply::Alive) => {}
                Ok(Reply::Failed(why)) => return Err(sentence(&why)),
                Err(_) => return Err("its answer cannot be read".to_owned()),
            }
        }
    }

    fn news(&self, line: Line) -> LogNews {
        LogNews::Line { machine: self.name.clone(), line }
    }
}
