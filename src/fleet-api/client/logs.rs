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

use crate::wire::logs::{ALIVE_INTERVAL, Line, Query, Reply, plain, read_line, send};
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
/// Different lines of one time that are compared.
const REPEATS_MAX: usize = 4_096;

/// Machines and units whose lines are wanted now.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// By their ids.
    pub machines: BTreeMap<String, Source>,
    /// Units beside those of the query, such as a stack's new services.
    pub units: Vec<String>,
}

/// Machine that can be asked.
#[derive(Debug, Clone, Default)]
pub struct Source {
    pub name: String,
    /// `true` if it runs one of the wanted units.
    pub has_instance: bool,
    /// `true` for a member, which has copies of other machines' lines. No other one may speak for those.
    pub keeps_copies: bool,
}

/// Lines of one time that were passed on. A machine's journal and the copies of it may have the same ones.
#[derive(Debug, Default)]
struct Repeats {
    time: u64,
    /// For a machine, a unit and a text: how often each connection has brought it.
    counts: BTreeMap<[String; 3], BTreeMap<String, usize>>,
}

impl Repeats {
    /// Returns `false` for a line that another connection has brought.
    fn is_new(&mut self, tap: &str, line: &Line) -> bool {
        if self.time != line.time || self.counts.len() >= REPEATS_MAX {
            *self = Self { time: line.time, counts: BTreeMap::new() };
        }

        let machine = line.origin.as_ref().map_or(tap, |origin| &origin.id);
        let counts = self.counts.entry([machine, &line.unit, &line.text].map(str::to_owned));
        let counts = counts.or_default();
        let passed = counts.values().max().copied().unwrap_or(0);
        let own = counts.entry(tap.to_owned()).or_default();
        *own += 1;
        *own > passed
    }
}

/// Place in the journal of a machine. All lines of one write have the same time.
#[derive(Debug, Clone, Copy, Default)]
struct Position {
    time: u64,
    /// Number of the lines with that time that have arrived.
    count: usize,
}

/// One connection's share of a query: the id of a machine, and the number of a group of units.
type Share = (String, usize);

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
    source: Source,
    reader: BufReader<Box<dyn Io>>,
    seen: Position,
    /// Number of the lines with the time of `seen` that an earlier connection has brought.
    repeated: usize,
}

/// Chooses among machines by their ids. Former instances may have been on any machine.
pub fn machines(all: impl Iterator<Item = (String, Source)>) -> BTreeMap<String, Source> {
    let mut all: Vec<_> = all.collect();
    all.sort_by_key(|(_, source)| (!source.keeps_copies, !source.has_instance));
    all.into_iter().take(MACHINES_MAX).collect()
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
        let first = self.sources.borrow().machines.clone();
        let calls = join_all(first.keys().map(|id| self.caller.call(id, Topic::Logs))).await;
        let answering = first.keys().zip(&calls).filter(|(_, call)| call.is_ok());
        let answering = Some(answering.map(|(id, _)| id.clone()).collect());
        let query = Query { answering, ..self.query.clone() };

        let mut taps = BTreeMap::new();
        for ((id, source), call) in first.iter().zip(calls) {
            match Tap::open(call, source, &query, Position::default()).await {
                Ok(tap) => drop(taps.insert(id.clone(), tap)),
                Err(CallError::Refused(why)) => return self.tell(LogNews::Refused { why }).await,
                Err(error) => self.gap(&source.name, error.to_string()).await,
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

    /// Passes on the earlier lines of all machines, and removes the connections that fail.
    async fn merge(&self, taps: &mut BTreeMap<String, Tap>) {
        let (mut heads, mut last) = (BTreeMap::new(), VecDeque::new());
        let mut due: Vec<_> = taps.keys().cloned().collect();
        let mut repeats = Repeats::default();
        loop {
            for id in std::mem::take(&mut due) {
                let Some(tap) = taps.get_mut(&id) else { continue };
                match tap.next().await {
                    Ok(Some(line)) => drop(heads.insert((line.time, id), line)),
                    Ok(None) => {}
                    Err(why) => {
                        self.gap(&tap.source.name, why).await;
                        taps.remove(&id);
                    }
                }
            }

            let Some(((_, id), line)) = heads.pop_first() else { break };
            let is_new = line.request.is_some() || repeats.is_new(&id, &line);
            let line = taps[&id].news(line);
            due.push(id);
            match self.query.lines {
                _ if !is_new => {}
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
        let mut groups = vec![self.query.units.clone()];
        // The shares that are followed, and the positions of those that were.
        let (mut followed, mut paused) = (BTreeSet::new(), BTreeMap::new());
        loop {
            let Sources { machines, mut units } = sources.borrow_and_update().clone();
            units.retain(|unit| !groups.iter().any(|group| group.contains(unit)));
            groups.extend(Some(units).filter(|new| !new.is_empty()));

            for (id, source) in &machines {
                for (number, units) in groups.iter().enumerate() {
                    let share = (id.clone(), number);
                    if !followed.insert(share.clone()) {
                        continue;
                    }
                    let (tap, seen) = (taps.remove(id), paused.remove(&share));
                    let is_told = tap.is_none() && (seen.is_some() || first.contains(id));
                    let seen = seen.unwrap_or(Position { time: began, count: 0 });
                    running.push(self.follow(
                        share,
                        (source.clone(), units.clone()),
                        tap,
                        seen,
                        is_told,
                    ));
                }
            }

            tokio::select! {
                biased;
                Some(ended) = running.next() => match ended {
                    Ok((share, seen)) => drop((followed.remove(&share), paused.insert(share, seen))),
                    Err(why) => return self.tell(LogNews::Refused { why }).await,
                },
                Ok(()) = sources.changed() => {}
                else => return,
            }
        }
    }

    /// Passes on the new lines of a machine, also after an interruption, until it is no source any more. Returns where it
    /// has ended, or a refusal. `is_told` is `true` if the reader knows of an interruption.
    async fn follow(
        &self,
        share: Share,
        (source, units): (Source, Vec<String>),
        mut tap: Option<Tap>,
        mut seen: Position,
        mut is_told: bool,
    ) -> Result<(Share, Position), String> {
        let mut missed = Query { units, lines: Some(MISSED_LINES_MAX), ..self.query.clone() };
        while self.sources.borrow().machines.contains_key(&share.0) {
            missed.since = Some(seen.time);
            let opened = if let Some(tap) = tap.take() {
                Ok(tap)
            } else {
                let call = self.caller.call(&share.0, Topic::Logs).await;
                Tap::open(call, &source, &missed, seen).await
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
                self.gap(&source.name, why).await;
            }
            sleep(RETRY_DELAY).await;
        }
        Ok((share, seen))
    }
}

impl Tap {
    async fn open(
        call: Result<Box<dyn Io>, CallError>,
        source: &Source,
        query: &Query,
        seen: Position,
    ) -> Result<Self, CallError> {
        let mut io = call?;
        let sent = async { send(&mut io, query, SILENCE_MAX).await.and(io.flush().await) };
        timeout(SILENCE_MAX, sent).await.ok().and_then(Result::ok).ok_or(CallError::Silent)?;
        Ok(Self { source: source.clone(), reader: BufReader::new(io), seen, repeated: seen.count })
    }

    /// Returns the next line, or `None` after the last of the earlier ones.
    async fn next(&mut self) -> Result<Option<Line>, String> {
        loop {
            let line = match timeout(SILENCE_MAX, read_line(&mut self.reader)).await {
                Ok(Ok(Some(line))) => line,
                Ok(Ok(None) | Err(_)) => return Err("the connection has ended".to_owned()),
                Err(_) => return Err("the machine has fallen silent".to_owned()),
            };

            match serde_json::from_slice(&line) {
                Ok(Reply::Line(line)) if line.origin.is_some() && self.source.keeps_copies => {
                    return Ok(Some(tamed(line)));
                }
                Ok(Reply::Line(line)) if line.time == self.seen.time && self.repeated > 0 => {
                    self.repeated -= 1;
                }
                Ok(Reply::Line(line)) => {
                    self.reach(line.time);
                    self.seen.count += usize::from(line.time == self.seen.time);
                    return Ok(Some(tamed(Line { origin: None, ..line })));
                }
                Ok(Reply::Present(time)) => {
                    self.reach(time);
                    return Ok(None);
                }
                Ok(Reply::Alive) => {}
                Ok(Reply::Failed(why)) => return Err(sentence(&why)),
                Err(_) => return Err("its answer cannot be read".to_owned()),
            }
        }
    }

    fn reach(&mut self, time: u64) {
        if time > self.seen.time {
            (self.seen, self.repeated) = (Position { time, count: 0 }, 0);
        }
    }

    fn news(&self, mut line: Line) -> LogNews {
        let of_copy = line.origin.take().map(|origin| sentence(&origin.name));
        LogNews::Line { machine: of_copy.unwrap_or_else(|| self.source.name.clone()), line }
    }
}

fn tamed(mut line: Line) -> Line {
    for text in line.request.iter_mut().flat_map(|request| request.texts()) {
        *text = plain(text);
    }
    Line { unit: sentence(&line.unit), text: plain(&line.text), ..line }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::AsyncBufReadExt as _;

    use super::*;
    use crate::wire::logs::Origin;
    use base::net::{Address, MemoryNet, Net as _};

    /// Returns the first news from the machines `a` and `b`. A member answers each call with the lines that `script` gives
    /// for the machine and the query, and then closes the connection.
    async fn heard(
        query: Query,
        count: usize,
        script: fn(char, &Query) -> Vec<Reply>,
    ) -> Vec<String> {
        let net = Arc::new(MemoryNet::default());
        let mut incoming = net.bind(&Address::Tcp(([127, 0, 0, 1], 1).into())).await.unwrap();
        let serve = async |io| {
            let (mut io, mut lines) = (BufReader::new(io), String::new());
            while !lines.ends_with("\r\n\r\n") {
                io.read_line(&mut lines).await.unwrap();
            }
            io.write_all(b"HTTP/1.1 101 Yes\r\n\r\n").await.unwrap();
            let query =
                serde_json::from_slice(&read_line(&mut io).await.unwrap().unwrap()).unwrap();
            for reply in script(if lines.contains("/a/") { 'a' } else { 'b' }, &query) {
                io.write_all(format!("{}\n", serde_json::json!(reply)).as_bytes()).await.unwrap();
            }
        };
        let calls = stream::unfold(&mut incoming, async |incoming| {
            Some((incoming.accept().await.unwrap().0, incoming))
        });
        let member = async {
            calls.for_each_concurrent(None, |io| serve(io)).await;
            unreachable!()
        };

        let source =
            |id: &str| Source { name: id.into(), keeps_copies: id == "a", has_instance: false };
        let machines = ["a", "b"].map(|id| (id.to_owned(), source(id))).into();
        let (_sender, sources) = watch::channel(Sources { machines, units: vec!["new".into()] });
        let caller = Caller::new(net.clone(), vec!["http://127.0.0.1:1".parse().unwrap()]);
        let texts = read(caller, query, sources).filter_map(async |news| match news {
            LogNews::Line { machine, line } => Some(machine + &line.text),
            LogNews::Gap { .. } | LogNews::Refused { .. } | LogNews::Present => None,
        });
        tokio::select! {
            biased;
            texts = timeout(Duration::from_mins(9), texts.take(count).collect()) => texts.unwrap(),
            never = member => never,
        }
    }

    fn line(time: u64, text: &str) -> Reply {
        Reply::Line(Line { time, text: text.to_owned(), ..Line::default() })
    }

    #[tokio::test(start_paused = true)]
    async fn last_lines_of_all_machines_come_in_the_order_of_time() {
        let script = |machine, _: &Query| match machine {
            'a' => vec![line(1, "1"), line(3, "3"), line(4, "\x07"), Reply::Present(9)],
            _ => vec![line(2, "2"), Reply::Alive, line(5, "5"), Reply::Present(9)],
        };
        let query = Query { lines: Some(4), ..Query::default() };
        assert_eq!(heard(query, 9, script).await, ["b2", "a3", r"a\u{7}", "b5"]);
    }

    #[tokio::test(start_paused = true)]
    async fn copy_adds_only_the_lines_that_a_journal_lacks() {
        let script = |machine, _: &Query| {
            let of = |id: &str, time, text: &str| {
                let origin = Some(Origin { id: id.into(), name: id.into() });
                Reply::Line(Line { time, text: text.into(), origin, ..Line::default() })
            };
            let lines = match machine {
                'a' => {
                    vec![of("b", 1, "x"), of("b", 1, "x"), of("b", 2, "last"), of("c", 3, "lost")]
                }
                _ => vec![line(1, "x"), line(1, "x"), of("a", 4, "forged")],
            };
            lines.into_iter().chain([Reply::Present(9)]).collect()
        };
        assert_eq!(
            heard(Query::default(), 9, script).await,
            ["bx", "bx", "blast", "clost", "bforged"]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn interruption_within_a_write_loses_and_repeats_no_line() {
        let script = |machine, query: &Query| match (machine, &*query.units[0], query.since) {
            ('a', "old", None) => vec![Reply::Present(1), line(7, "1"), line(7, "2")],
            ('a', "old", Some(7)) => {
                vec![line(7, "1"), line(7, "2"), line(7, "3"), Reply::Present(8)]
            }
            ('b', "new", Some(since)) if since < u64::MAX => vec![line(u64::MAX, "new")],
            _ => vec![Reply::Present(1)],
        };
        let query = Query { units: vec!["old".into()], follows: true, ..Query::default() };
        assert_eq!(heard(query, 4, script).await, ["a1", "a2", "bnew", "a3"]);
    }
}
