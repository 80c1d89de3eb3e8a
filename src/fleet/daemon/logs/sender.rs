//! Sends the lines of this machine's units, and its history, to the member that keeps their copy.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter, split};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::daemon::history::History;
use crate::daemon::logs::journal::{self, Entry};
use crate::daemon::logs::shelf::spool_name;
use base::net::Io;
use base::tasks::blocking;
use fleet_api::wire::UnitName;
use fleet_api::wire::log_copies::{Piece, Wish};
use fleet_api::wire::logs::{Line, receive, send};
use fleet_api::wire::stack::is_helper;

/// Timeout for the member to take a piece. The journal keeps the rest for the next call.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes that the copy takes of one service within a window of the journal's time. So a flood costs the member little.
const WINDOW_BYTES_MAX: usize = 1 << 20;
const WINDOW_MICROS: u64 = 10_000_000;
/// Size of a line beside its text.
const LINE_BYTES: usize = 100;

#[derive(Debug)]
pub struct Sender {
    history: Arc<History>,
    boot_id: String,
    /// Directory with the files of the units that fleet has loaded.
    units: PathBuf,
    /// Number of the calls so far. Each ends the one before it, whose member may be dead.
    calls: watch::Sender<u64>,
}

/// Lines of the present window, by service. Pure.
#[derive(Debug, Default)]
struct Allowance(BTreeMap<String, Window>);

#[derive(Debug, Default)]
struct Window {
    number: u64,
    bytes: usize,
    left_out: u64,
}

impl Allowance {
    /// Returns the lines that the copy gets for one of a service.
    fn admit(&mut self, service: String, line: Line) -> Vec<Line> {
        let remark = |text: String| Line { text, is_of_systemd: true, ..line.clone() };
        let (window, number) = (self.0.entry(service).or_default(), line.time / WINDOW_MICROS);

        let mut lines = Vec::new();
        if window.number != number {
            let count = std::mem::replace(window, Window { number, ..Window::default() }).left_out;
            lines.extend(
                (count > 0).then(|| remark(format!("The copy of this log lacks {count} lines"))),
            );
        }

        window.bytes += LINE_BYTES + line.text.len();
        window.left_out += u64::from(window.bytes > WINDOW_BYTES_MAX);
        match window.left_out {
            0 => lines.push(line),
            1 => lines.push(remark("The service logs more than the copy of its log takes".into())),
            _ => {}
        }
        lines
    }
}

impl Sender {
    pub fn new(history: Arc<History>, boot_id: String, units: PathBuf) -> Arc<Self> {
        Arc::new(Self { history, boot_id, units, calls: watch::Sender::default() })
    }

    /// Serves one member, until that has gone or another one calls.
    pub async fn serve(self: Arc<Self>, io: Box<dyn Io>) {
        self.calls.send_modify(|count| *count += 1);
        let mut calls = self.calls.subscribe();
        let (reader, writer) = split(io);
        let (mut reader, mut writer) = (BufReader::new(reader), BufWriter::new(writer));

        let copy = async {
            send(&mut writer, &self.boot_id, TIMEOUT).await?;
            timeout(TIMEOUT, writer.flush()).await??;
            let wish = receive(&mut reader, TIMEOUT).await?;
            tokio::select! {
                biased;
                _ = reader.read_u8() => Ok(()),
                ended = self.send_all(&wish, &mut writer) => ended,
            }
        };
        tokio::select! {
            biased;
            _ = calls.changed() => {}
            ended = Box::pin(copy) => if let Err::<(), io::Error>(error) = ended {
                tracing::warn!(%error, "the copy of the logs is interrupted");
            },
        }
    }

    async fn send_all(
        &self,
        wish: &Wish,
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let mut samples = self.history.minutes();
        let (archive, after) = (self.history.archive.clone(), wish.sampled_at);
        for sample in blocking(move || archive.minutes_since(after + 1).collect::<Vec<_>>()).await {
            send(writer, &Piece::Sample(sample), TIMEOUT).await?;
        }

        let cursor = Some(&*wish.cursor).filter(|cursor| !cursor.is_empty());
        let mut entries = journal::follow(cursor, &["--boot", "--since=-1h"])?;
        let (mut known, mut allowance) = (self.loaded_services(), Allowance::default());
        loop {
            let mut next = async || {
                tokio::select! {
                    biased;
                    Ok(()) = samples.changed() => Ok(vec![Piece::Sample(samples.borrow_and_update().clone())]),
                    Some(entry) = entries.next() => entry.map(|it| self.pieces(&it, &mut known, &mut allowance)),
                }
            };

            let pieces = if let Some(ready) = next().now_or_never() {
                ready
            } else {
                timeout(TIMEOUT, writer.flush()).await??;
                next().await
            };
            for piece in pieces? {
                send(writer, &piece, TIMEOUT).await?;
            }
        }
    }

    fn loaded_services(&self) -> BTreeSet<String> {
        let files = base::directory::list(&self.units).unwrap_or_default();
        files.iter().filter_map(|path| spool_name(path.file_name()?.to_str()?)).collect()
    }

    /// `known` are the services that have had a unit here. The last lines of a unit come after its file has gone.
    fn pieces(
        &self,
        entry: &Entry,
        known: &mut BTreeSet<String>,
        allowance: &mut Allowance,
    ) -> Vec<Piece> {
        let is_errand = |unit: &str| UnitName::parse(unit).is_ok_and(|name| is_helper(&name));
        let unit = entry.unit().map(|(unit, _)| unit).filter(|unit| !is_errand(unit));
        let Some((unit, service)) = unit.and_then(|unit| Some((unit, spool_name(unit)?))) else {
            return Vec::new();
        };
        if !known.contains(&service) && !self.units.join(unit).exists() {
            return Vec::new();
        }

        known.insert(service.clone());
        let lines = entry.line(|_| true).map_or_default(|line| allowance.admit(service, line));
        lines.into_iter().map(|line| Piece::Line { line, cursor: entry.cursor.clone() }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_is_cut_and_counted_and_costs_no_other_service() {
        let mut allowance = Allowance::default();
        let mut admit = |service: &str, time| {
            let line = Line { time, text: "x".repeat(924), ..Line::default() };
            allowance.admit(service.to_owned(), line).into_iter().map(|line| line.text)
        };

        let flood: Vec<_> = (0..2_000).flat_map(|time| admit("loud", time)).collect();
        assert_eq!((flood.len(), flood[1_024].contains("logs more")), (1_025, true));
        assert_eq!(admit("quiet", 2_000).count(), 1);
        assert_eq!(
            admit("loud", WINDOW_MICROS).next().unwrap(),
            "The copy of this log lacks 976 lines"
        );
    }
}
