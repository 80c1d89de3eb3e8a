//! Ships the journal and the access log of this machine to the receiver of the setting `ship-logs`.
//!
//! ```text
//!   journal, access log ─▶ a batch ─▶ formats ─▶ delivery, until it is taken ─▶ the progress, in a file
//! ```
//! The two logs are the only buffer. So a receiver that hangs costs no memory, and lines only once those have dropped them.

mod delivery;
mod formats;

use std::io;
use std::path::Path;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::promises::{Promise, Row};
pub(crate) use crate::shipper::delivery::Delivery;
use crate::shipper::delivery::Refusal;
use crate::shipper::formats::Record;
use base::backoff::Backoff;
use base::clock::{Clock as _, SystemClock};
use base::durable_file::{self, Attributes};
use base::exit::chain;
use base::spool::{self, Position};
use base::tasks::blocking;
use fleet::daemon::logs::journal::{self, Entry};
use rpc::wire::requests::{ACCESS_LOG, Request};

pub(crate) const UNIT: &str = "corebox-log-shipper.service";
/// File with a line for each of its problems. It exists while the shipper runs.
const PROBLEMS: &str = "/run/corebox-log-shipper/problems";
const PROGRESS: &str = "/var/lib/corebox/log-shipper/progress.json";

/// Most lines of one delivery, and about its most bytes of the journal. Receivers take a few megabytes.
const BATCH_MAX: usize = 1_000;
const BATCH_BYTES: usize = 512 << 10;
/// Time for which lines gather. A machine that dies takes those along.
const PAUSE: Duration = Duration::from_millis(250);
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Interval between two saves of the progress. After a crash, the lines since the last one are shipped again.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which a loss is a problem.
const LOSS_TIME: Duration = Duration::from_hours(1);

/// End of the delivered lines.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Progress {
    cursor: Option<String>,
    /// Number of that entry of the journal.
    number: Option<u64>,
    requests: Position,
}

impl Progress {
    /// Moves behind an entry. Returns the number of those before it that the journal has dropped.
    fn pass(&mut self, entry: &Entry) -> u64 {
        let before = std::mem::replace(&mut self.number, entry.number());
        self.cursor = Some(entry.cursor.clone());
        self.number.zip(before).map_or(0, |(now, before)| now.saturating_sub(before + 1))
    }
}

/// Lines that will never arrive.
#[derive(Debug, Default)]
struct Losses {
    lines: u64,
    /// `true` if the access log has dropped an unknown number.
    has_requests: bool,
    last_at: Option<Instant>,
    /// Status with which the receiver has last refused some.
    refusal: Option<StatusCode>,
}

impl Losses {
    fn add(&mut self, lines: u64, has_requests: bool) {
        if lines > 0 || has_requests {
            self.lines += lines;
            self.has_requests |= has_requests;
            self.last_at = Some(Instant::now());
        } else if self.last_at.is_some_and(|at| at.elapsed() >= LOSS_TIME) {
            *self = Self::default();
        }
    }

    fn sentence(&self) -> Option<String> {
        let what = match (self.lines, self.has_requests) {
            (0, false) => return None,
            (0, true) => "a part of the access log".to_owned(),
            (lines, false) => format!("{lines} lines"),
            (lines, true) => format!("{lines} lines and a part of the access log"),
        };
        Some(match self.refusal {
            Some(status) => {
                format!("the receiver has missed {what}; it has refused some with {status}")
            }
            None => format!("the receiver has missed {what}, which it has not taken in time"),
        })
    }
}

#[derive(Debug)]
pub(crate) struct Shipper {
    delivery: Delivery,
    progress: Progress,
    saved: (Progress, Instant),
    losses: Losses,
    /// Content of [`PROBLEMS`].
    told: Option<String>,
}

impl Shipper {
    /// Goes on where an earlier one has ended, or else with the next line.
    pub(crate) async fn open(delivery: Delivery) -> io::Result<Self> {
        let saved =
            std::fs::read(PROGRESS).ok().and_then(|text| serde_json::from_slice(&text).ok());
        let mut progress = saved.clone().unwrap_or_else(|| Progress {
            requests: Position::behind(&spool::segments(Path::new(ACCESS_LOG))),
            ..Progress::default()
        });
        if saved.is_none()
            && let Some(last) = journal::last().await?
        {
            progress.pass(&last);
        }

        let saved = (saved.unwrap_or_default(), Instant::now());
        let mut shipper = Self { delivery, progress, saved, losses: Losses::default(), told: None };
        shipper.save();
        Ok(shipper)
    }

    /// Returns only if the journal cannot be read.
    pub(crate) async fn run(&mut self) -> io::Result<!> {
        let mut entries = journal::follow(self.progress.cursor.as_deref(), &[])?;
        // An empty delivery shows at once whether the receiver is there.
        self.deliver(&[]).await;
        loop {
            let mut reached = self.progress.clone();
            let mut records = self.of_journal(&mut entries, &mut reached).await?;
            records.extend(self.of_access_log(&mut reached).await);

            for batch in records.chunks(BATCH_MAX) {
                self.deliver(batch).await;
            }
            self.progress = reached;
            self.tell(None);
            if self.saved.1.elapsed() >= SAVE_INTERVAL {
                self.save();
            }
        }
    }

    async fn of_journal(
        &mut self,
        entries: &mut (impl Stream<Item = io::Result<Entry>> + Unpin),
        reached: &mut Progress,
    ) -> io::Result<Vec<Record>> {
        let (mut records, mut bytes, mut dropped) = (Vec::new(), 0, 0);
        let gather = async {
            while records.len() < BATCH_MAX
                && bytes < BATCH_BYTES
                && let Some(entry) = entries.next().await.transpose()?
            {
                dropped += reached.pass(&entry);
                bytes += records.push_mut(Record::from(&entry)).text.len();
            }
            io::Result::Ok(())
        };
        timeout(PAUSE, gather).await.unwrap_or(Ok(()))?;

        self.losses.add(dropped, false);
        Ok(records)
    }

    async fn of_access_log(&mut self, reached: &mut Progress) -> Vec<Record> {
        let mut position = reached.requests;
        let (chunk, position) =
            blocking(move || (position.read(Path::new(ACCESS_LOG)), position)).await;
        reached.requests = position;

        self.losses.add(0, chunk.has_gap);
        spool::lines(&chunk.lines).filter_map(Request::parse).map(Record::from).collect()
    }

    async fn deliver(&mut self, records: &[Record]) {
        let mut backoff = Backoff::new(RETRY_DELAYS.0, RETRY_DELAYS.1);
        loop {
            let error = match self.delivery.send(records).await {
                Ok(None) => return,
                Ok(Some(Refusal { lines, status })) => {
                    self.losses.refusal = Some(status);
                    return self.losses.add(lines, false);
                }
                Err(error) => error,
            };

            let host = self.delivery.receiver.host();
            self.tell(Some(format!("logs do not reach {host}: {}", chain(&error))));
            sleep(backoff.next_wait().max(error.wanted_pause())).await;
        }
    }

    /// Logs only that problems begin or end. Each line is shipped too, so one for each loss would cause the next.
    fn tell(&mut self, failure: Option<String>) {
        let problems: Vec<_> = failure.into_iter().chain(self.losses.sentence()).collect();
        let text = problems.join("\n");
        if self.told.as_ref().is_none_or(|told| told.is_empty() != text.is_empty()) {
            tracing::info!(problems = text, "shipping logs");
        }
        if self.told.as_ref() != Some(&text) && write(PROBLEMS, text.as_bytes()) {
            self.told = Some(text);
        }
    }

    pub(crate) fn save(&mut self) {
        let text = serde_json::json!(self.progress).to_string();
        if self.progress == self.saved.0 || write(PROGRESS, text.as_bytes()) {
            self.saved.0 = self.progress.clone();
        }
        self.saved.1 = Instant::now();
    }
}

fn write(path: &str, text: &[u8]) -> bool {
    durable_file::replace(Path::new(path), text, Attributes::mode(0o644)).is_ok()
}

/// Returns the promise of a machine on which the shipper should run.
pub(crate) fn row() -> Row {
    let command = format!("journalctl -u {UNIT}");
    let Ok(problems) = std::fs::read_to_string(PROBLEMS) else {
        return Row::unknown(Promise::Logs, "the receiver has not answered yet", &command);
    };

    let mut row = Row::seen(Promise::Logs, "this machine ships its logs", SystemClock.now());
    for text in problems.lines() {
        row.problem(text, &command);
    }
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_that_the_journal_has_dropped_are_counted() {
        let mut progress = Progress::default();
        let entry =
            |number: u8| serde_json::from_str(&format!(r#"{{"__SEQNUM": "{number}"}}"#)).unwrap();
        assert_eq!([7, 8, 12, 1, 2].map(|number| progress.pass(&entry(number))), [0, 0, 3, 0, 0]);
    }
}
