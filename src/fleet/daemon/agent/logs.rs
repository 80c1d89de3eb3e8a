//! Answers calls for the logs of units, from this machine's journal.
//!
//! journalctl expands a pattern only at its start, so it would miss new instances. For new lines it therefore prints the
//! whole journal, and this file picks the lines. A slow reader only holds journalctl up.

use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use serde::Deserialize;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader, BufWriter, split};
use tokio::process::Child;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use crate::daemon::registry::RegistryClient;
use base::clock::{Clock as _, SystemClock};
use base::net::Io;
use fleet_api::wire::UnitName;
use fleet_api::wire::logs::{ALIVE_INTERVAL, Line, Query, Reply, plain, read_line};
use fleet_api::wire::stack::CONTAINER;
use rpc::document;
use rpc::wire::calls::Rank;

/// Admins at once, and as many others. Each has a journalctl.
const READERS_MAX: usize = 32;
/// Most units of a query: all services of the largest stack.
const UNITS_MAX: usize = 500;
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a reader may take nothing, as behind a pager.
const WRITE_TIMEOUT: Duration = Duration::from_mins(10);
/// Lines between journalctl and the connection.
const QUEUED_MAX: usize = 64;

/// Server of this machine's logs.
#[derive(Debug)]
pub struct Logs {
    registry: RegistryClient,
    /// Places of admins, and of the others.
    readers: [Semaphore; 2],
}

/// Entry as journalctl prints it. A field is a text, a list of bytes, or a list of several values.
#[derive(Deserialize)]
struct Entry {
    #[serde(rename = "__CURSOR")]
    cursor: String,
    #[serde(rename = "__REALTIME_TIMESTAMP")]
    time: String,
    #[serde(rename = "_PID", default)]
    pid: Value,
    #[serde(rename = "_SYSTEMD_UNIT", default)]
    writer: Value,
    #[serde(rename = "UNIT", default)]
    subject: Value,
    #[serde(rename = "MESSAGE", default)]
    message: Value,
}

impl Entry {
    fn micros(&self) -> u64 {
        self.time.parse().unwrap_or(0)
    }

    /// Any program can set `UNIT`, so that counts only from systemd.
    fn line(&self, query: &Query) -> Option<Line> {
        let is_of_systemd = self.pid == "1";
        let unit = if is_of_systemd { &self.subject } else { &self.writer }.as_str()?;
        if !query.covers(unit) {
            return None;
        }

        let bytes = || Vec::<u8>::deserialize(&self.message).unwrap_or_default();
        let text =
            self.message.as_str().map_or_else(|| plain(&String::from_utf8_lossy(&bytes())), plain);
        let line = Line { time: self.micros(), unit: unit.to_owned(), text, is_of_systemd };
        Some(line).filter(|line| !is_tidying(line))
    }
}

/// Returns `true` for Docker's word that a unit has no container to remove. It comes with each start and stop.
fn is_tidying(Line { unit, text, .. }: &Line) -> bool {
    let container = text.strip_prefix("Error response from daemon: No such container: ");
    container
        .is_some_and(|name| UnitName::parse(unit).is_ok_and(|unit| unit.expand(CONTAINER) == name))
}

impl Logs {
    pub fn new(registry: RegistryClient) -> Arc<Self> {
        Arc::new(Self { registry, readers: [READERS_MAX; 2].map(Semaphore::new) })
    }

    /// Serves one reader, until that has all or has gone.
    pub async fn serve(self: Arc<Self>, io: Box<dyn Io>, rank: Rank) {
        let (reader, writer) = split(io);
        let mut reader = BufReader::new(reader);
        let Ok(Ok(Some(query))) = timeout(QUERY_TIMEOUT, read_line(&mut reader)).await else {
            return;
        };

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

    async fn answer(
        &self,
        query: &[u8],
        rank: Rank,
        replies: &mpsc::Sender<Reply>,
    ) -> io::Result<()> {
        let place = self.readers[usize::from(rank == Rank::Reader)].try_acquire();
        let _place =
            place.map_err(|_| io::Error::other(format!("it has {READERS_MAX} readers already")))?;
        let query = self.of_fleet(serde_json::from_slice(query)?).await?;

        let now = SystemClock.now().as_nanos() / 1_000;
        let mut last = Box::pin(journalctl(&["--lines=1".to_owned()])?).next().await.transpose()?;
        let mut earlier = Box::pin(journalctl(&earlier_lines(&query))?);
        while let Some(entry) = earlier.next().await.transpose()? {
            if let Some(line) = entry.line(&query) {
                replies.send(Reply::Line(line)).await.ok();
            }
            // All lines of one write have the same time.
            if last.as_ref().is_none_or(|last| last.micros() <= entry.micros()) {
                last = Some(entry);
            }
        }
        replies.send(Reply::Present(now)).await.ok();
        if !query.follows {
            return Ok(());
        }

        let start = last.map(|last| format!("--after-cursor={}", last.cursor));
        let words: Vec<_> =
            ["--follow", "--lines=all"].map(str::to_owned).into_iter().chain(start).collect();
        let mut later = Box::pin(journalctl(&words)?);
        while let Some(entry) = later.next().await.transpose()? {
            if let Some(line) = entry.line(&query) {
                replies.send(Reply::Line(line)).await.ok();
            }
        }
        Err(io::Error::other("journalctl has ended"))
    }

    /// Leaves out the units that fleet does not have. The logs of the system are only for those who can log in.
    async fn of_fleet(&self, mut query: Query) -> io::Result<Query> {
        if query.units.len() > UNITS_MAX {
            return Err(io::Error::other(format!("a query has at most {UNITS_MAX} units")));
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

/// Returns the arguments of journalctl for the lines that exist. It fails if it has only patterns, and none matches.
fn earlier_lines(Query { units, lines, since, .. }: &Query) -> Vec<String> {
    let patterns =
        units.iter().filter(|unit| unit.contains("@.")).map(|unit| unit.replace("@.", "@*."));
    let units = units.iter().cloned().chain(patterns).map(|unit| format!("--unit={unit}"));
    let since = since.map(|time| format!("--since=@{}.{:06}", time / 1_000_000, time % 1_000_000));
    units
        .chain(since)
        .chain(lines.map(|count| format!("--lines={}", count.min(i32::MAX.cast_unsigned()))))
        .collect()
}

/// Returns the entries that journalctl prints. It ends when the stream is dropped.
#[expect(clippy::disallowed_methods, reason = "`Host::run` has no endless output")]
fn journalctl(words: &[String]) -> io::Result<impl Stream<Item = io::Result<Entry>> + use<>> {
    let mut command = tokio::process::Command::new("journalctl");
    command.args([
        "--quiet",
        "--all",
        "--output=json",
        "--output-fields=MESSAGE,UNIT,_SYSTEMD_UNIT,_PID",
    ]);
    command.args(words).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command
        .spawn()
        .map_err(|error| io::Error::other(format!("cannot run journalctl: {error}")))?;
    let output = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);

    Ok(stream::try_unfold((child, output), async |(mut child, mut output): (Child, _)| {
        while let Some(line) = read_line(&mut output).await? {
            if let Ok(entry) = serde_json::from_slice(&line) {
                return Ok(Some((entry, (child, output))));
            }
        }
        let status = child.wait().await?;
        if status.success() {
            Ok(None)
        } else {
            Err(io::Error::other(format!("journalctl: {status}")))
        }
    }))
}

async fn write_all(
    mut replies: mpsc::Receiver<Reply>,
    mut writer: BufWriter<impl tokio::io::AsyncWrite + Unpin>,
) -> io::Result<()> {
    while let Some(reply) =
        timeout(ALIVE_INTERVAL, replies.recv()).await.unwrap_or(Some(Reply::Alive))
    {
        let mut line = serde_json::to_vec(&reply)?;
        line.push(b'\n');
        timeout(WRITE_TIMEOUT, writer.write_all(&line)).await??;
        if replies.is_empty() {
            timeout(WRITE_TIMEOUT, writer.flush()).await??;
        }
    }
    timeout(WRITE_TIMEOUT, writer.shutdown()).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_belongs_to_its_writer_unless_systemd_names_a_unit() {
        let query = Query { units: vec!["web@.service".into()], ..Query::default() };
        let line = |fields: &str| {
            let text = format!(r#"{{"__CURSOR": "", "__REALTIME_TIMESTAMP": "7", {fields}}}"#);
            let line = serde_json::from_str::<Entry>(&text).unwrap().line(&query)?;
            Some((line.text, line.is_of_systemd))
        };

        let own =
            r#""_PID": "9", "_SYSTEMD_UNIT": "web@1.service", "MESSAGE": [27, 91, 109, 97, 255]"#;
        assert_eq!(line(own), Some(("a\u{fffd}".into(), false)));
        let about = r#""_PID": "1", "_SYSTEMD_UNIT": "init.scope", "UNIT": "web@1.service", "MESSAGE": "b""#;
        assert_eq!(line(about), Some(("b".into(), true)));
        assert_eq!(line(&about.replace(r#""1""#, r#""9""#)), None);
    }
}
