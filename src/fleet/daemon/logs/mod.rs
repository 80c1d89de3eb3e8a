//! Answers calls for the logs of units, and keeps a copy of each machine's last lines on another one.
//!
//! ```text
//!   a reader ◀─ this file ◀─┬─ journal                                another machine
//!                           └─ spooled ◀─┬─ vulcand's access log
//!                                        └─ shelf ◀─ keeper ◀─ call ─ sender ◀─ journal, history
//! ```
//! **Not here:** the merging of several machines' lines (`fleet_api::client::logs`), and their shipping (`status`).

pub mod journal;
pub mod keeper;
pub mod sender;
pub mod shelf;
mod spooled;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter, split};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use crate::daemon::logs::journal::Entry;
use crate::daemon::logs::shelf::Shelf;
use crate::daemon::logs::spooled::{Lines, Pick};
use crate::daemon::registry::RegistryClient;
use base::clock::{Clock as _, SystemClock};
use base::net::Io;
use base::spool::{self, Position};
use base::tasks::blocking;
use fleet_api::wire::UnitName;
use fleet_api::wire::logs::{ALIVE_INTERVAL, Filter, Line, Query, Reply, read_line, send};
use rpc::document;
use rpc::wire::calls::Rank;
use rpc::wire::requests::{ACCESS_LOG, Request};

/// Admins at once, and as many others. Each has a journalctl.
const READERS_MAX: usize = 32;
/// Most units of a query: all services of the largest stack.
const UNITS_MAX: usize = 500;
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a reader may take nothing, as behind a pager.
const WRITE_TIMEOUT: Duration = Duration::from_mins(10);
/// Lines between journalctl and the connection.
const QUEUED_MAX: usize = 64;

type Replies = mpsc::Sender<Reply>;

/// Server of this machine's logs.
#[derive(Debug)]
pub struct Logs {
    registry: RegistryClient,
    shelf: Option<Arc<Shelf>>,
    /// Places of admins, and of the others.
    readers: [Semaphore; 2],
}

impl Logs {
    pub fn new(registry: RegistryClient, shelf: Option<Arc<Shelf>>) -> Arc<Self> {
        Arc::new(Self { registry, shelf, readers: [READERS_MAX; 2].map(Semaphore::new) })
    }

    /// Serves one reader, until that has all or has gone.
    pub async fn serve(self: Arc<Self>, io: Box<dyn Io>, rank: Rank) {
        let (reader, writer) = split(io);
        let mut reader = BufReader::new(reader);
        // The caller first waits for the other machines.
        let limit = QUERY_TIMEOUT + rpc::calls::CALL_TIMEOUT * 3;
        let Ok(Ok(Some(query))) = timeout(limit, read_line(&mut reader)).await else { return };

        let (sender, replies) = mpsc::channel(QUEUED_MAX);
        let produce = async move {
            if let Err(error) = self.answer(&query, rank, &sender).await {
                sender.send(Reply::Failed(error.to_string())).await.ok();
            }
            drop(sender);
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            _ = reader.read_u8() => {}
            _ = write_all(replies, BufWriter::new(writer)) => {}
            () = Box::pin(produce) => {}
        }
    }

    async fn answer(&self, query: &[u8], rank: Rank, replies: &Replies) -> io::Result<()> {
        let place = self.readers[usize::from(rank == Rank::Reader)].try_acquire();
        let _place =
            place.map_err(|_| io::Error::other(format!("it has {READERS_MAX} readers already")))?;
        let query = self.of_fleet(serde_json::from_slice(query)?).await?;
        let filter = query.filter().map_err(io::Error::other)?;

        if query.access {
            answer_with_requests(query, filter, replies).await;
            return Ok(());
        }
        let copied = self.copied(&query, &filter).await;
        answer_with_journal(&query, &filter, copied, replies).await
    }

    /// Returns the earlier lines that only this member may have.
    async fn copied(&self, query: &Query, filter: &Filter) -> Lines {
        let Some((copies, answering)) = self.shelf.clone().zip(query.answering.as_ref()) else {
            return spooled::merged(Vec::new());
        };
        let running: BTreeSet<_> = self.registry.view().read(|cluster| {
            answering.iter().filter_map(|id| Some(cluster.vitals(id)?.boot_id.clone())).collect()
        });
        let units = query.units.clone();

        let spools = blocking(move || copies.spools(&units, &running)).await;
        let lines = spools.into_iter().map(|(origin, segments)| {
            let (own, filter) = (query.clone(), filter.clone());
            let pick = move |text: &[u8]| {
                let line =
                    Line { origin: Some(origin.clone()), ..serde_json::from_slice(text).ok()? };
                Some(line).filter(|line| own.covers(&line.unit) && filter.passes(line))
            };
            spooled::earlier(segments, query.lines, Arc::new(pick))
        });
        spooled::merged(lines.collect())
    }

    /// Leaves out the units that fleet does not have. The logs of the system are only for those who can log in.
    async fn of_fleet(&self, mut query: Query) -> io::Result<Query> {
        if query.units.len() > UNITS_MAX {
            return Err(io::Error::other(format!("a query has at most {UNITS_MAX} units")));
        }
        if query.access {
            return Ok(query);
        }

        for name in std::mem::take(&mut query.units) {
            let name = UnitName::parse(&name).map_err(io::Error::other)?;
            for own in [Some(name.clone()), name.template()].into_iter().flatten() {
                let path = self.registry.paths().job(own.as_str());
                let found = document::read(&*self.registry.keys(), &path).await;
                if found.map_err(io::Error::other)?.is_some() {
                    query.units.push(name.to_string());
                    break;
                }
            }
        }
        if query.units.is_empty() {
            Err(io::Error::other("the cluster has no such unit"))
        } else {
            Ok(query)
        }
    }
}

fn now() -> u64 {
    SystemClock.now().as_nanos() / 1_000
}

async fn pass_on(lines: impl futures_util::Stream<Item = Line>, replies: &Replies) {
    lines.for_each(async |line| drop(replies.send(Reply::Line(line)).await)).await;
}

async fn answer_with_journal(
    query: &Query,
    filter: &Filter,
    copied: Lines,
    replies: &Replies,
) -> io::Result<()> {
    let wanted =
        |entry: &Entry| entry.line(|unit| query.covers(unit)).filter(|it| filter.passes(it));
    let mut copied = pin!(copied.peekable());
    let began = now();
    let mut last = journal::last().await?;

    let mut earlier = journal::earlier(query, filter).await?;
    while let Some(entry) = earlier.next().await.transpose()? {
        if let Some(line) = wanted(&entry) {
            while let Some(before) = copied.as_mut().next_if(|it| it.time < line.time).await {
                replies.send(Reply::Line(before)).await.ok();
            }
            replies.send(Reply::Line(line)).await.ok();
        }
        // All lines of one write have the same time.
        if last.as_ref().is_none_or(|last| last.micros() <= entry.micros()) {
            last = Some(entry);
        }
    }
    pass_on(copied, replies).await;
    replies.send(Reply::Present(began)).await.ok();
    if !query.follows {
        return Ok(());
    }

    let mut later = journal::follow(last.as_ref().map(|last| &*last.cursor), &[])?;
    while let Some(entry) = later.next().await.transpose()? {
        if let Some(line) = wanted(&entry) {
            replies.send(Reply::Line(line)).await.ok();
        }
    }
    Ok(())
}

async fn answer_with_requests(query: Query, filter: Filter, replies: &Replies) {
    let Query { lines, since, follows, .. } = query;
    let pick: Pick = Arc::new(move |text: &[u8]| {
        let is_wanted = |it: &Request| it.is_remark() || query.covers_route(&it.route);
        Some(Request::parse(text).filter(is_wanted)?.into()).filter(|line| filter.passes(line))
    });

    let began = now();
    let (segments, position) = blocking(move || {
        let segments = spool::segments_since(Path::new(ACCESS_LOG), since.unwrap_or(0) / 1_000_000);
        let position = Position::behind(&segments);
        (segments, position)
    })
    .await;
    pass_on(spooled::earlier(segments, lines, pick.clone()), replies).await;
    replies.send(Reply::Present(began)).await.ok();

    if follows {
        pass_on(spooled::later(Path::new(ACCESS_LOG), position, pick), replies).await;
    }
}

async fn write_all(
    mut replies: mpsc::Receiver<Reply>,
    mut writer: BufWriter<impl AsyncWrite + Unpin>,
) -> io::Result<()> {
    while let Some(reply) =
        timeout(ALIVE_INTERVAL, replies.recv()).await.unwrap_or(Some(Reply::Alive))
    {
        send(&mut writer, &reply, WRITE_TIMEOUT).await?;
        if replies.is_empty() {
            timeout(WRITE_TIMEOUT, writer.flush()).await??;
        }
    }
    timeout(WRITE_TIMEOUT, writer.shutdown()).await?
}
