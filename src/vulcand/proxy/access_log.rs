//! Access log: a line for each request, in a spool for `corebox logs --access`, and as JSON in a file of the owner's
//! choice. A slow disk loses lines, and delays no request.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderValue, header};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::settings::{KeptLog, Settings};
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::free_space;
use base::metrics::Counter;
use base::spool::{self, Extent};
use base::tasks::blocking;
use rpc::wire::requests::{ACCESS_LOG_SECONDS_MAX, Request};

/// Maximum number of bytes that wait to be written.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// Size of the spool: about two million requests.
const SPOOL_BYTES_MAX: u64 = 256 << 20;
/// Longest field. Few servers take a longer path.
const FIELD_BYTES_MAX: usize = 2_048;
/// Shortest time between two writes.
const PAUSE: Duration = Duration::from_millis(100);
/// Interval between two looks at the setting, and at the age of the lines.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Status of a request whose client has left before the response, as nginx writes it.
const CLIENT_LEFT: u16 = 499;
/// Parameter by which Java's servers put a session into the path.
const SESSION: &str = ";jsessionid=";

/// Later text of a line, with its number among the texts of a [`Request`].
#[derive(Debug, Clone, Copy)]
pub(super) enum Field {
    Route = 5,
    Server = 6,
    Error = 7,
}

/// Line of a request that runs. It has no query, which may have secrets.
#[derive(Debug)]
pub(super) struct Line {
    pub(super) status: u16,
    pub(super) bytes: u64,
    /// The texts so far, each behind a tab.
    texts: Vec<u8>,
    count: u8,
}

impl Line {
    pub(super) fn of(head: &Parts, client: &HeaderValue) -> Self {
        let header = |name| head.headers.get(name).map_or(&[][..], HeaderValue::as_bytes);
        let host = head.uri.host().map_or_else(|| header(header::HOST), str::as_bytes);
        let host = host.rsplit(|byte| *byte == b'@').next().unwrap_or_default();

        let mut line =
            Self { status: CLIENT_LEFT, bytes: 0, texts: Vec::with_capacity(320), count: 0 };
        line.push(client.as_bytes());
        line.push(head.method.as_str().as_bytes());
        line.push(host);
        line.push(without_session(head.uri.path()).as_bytes());
        line.push(header(header::USER_AGENT));
        line
    }

    /// Sets a field, unless it or a later one is set.
    pub(super) fn set(&mut self, field: Field, text: &str) {
        while self.count < field as u8 {
            self.push(b"");
        }
        if self.count == field as u8 {
            self.push(text.as_bytes());
        }
    }

    fn push(&mut self, text: &[u8]) {
        let text = &text[..text.len().min(FIELD_BYTES_MAX)];
        self.texts.push(b'\t');
        self.texts.extend(text.iter().map(|byte| (*byte).max(b' ')));
        self.count += 1;
    }

    fn write(&self, lines: &mut Vec<u8>, took: Duration) {
        let now = SystemClock.now().as_nanos() / 1_000;
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        write!(lines, "{now}\t{}\t{}\t{micros}", self.status, self.bytes)
            .expect("a vector takes all bytes");
        lines.extend_from_slice(&self.texts);
        lines.push(b'\n');
    }
}

fn without_session(path: &str) -> &str {
    let is_session = |at: &usize| {
        path.get(*at..*at + SESSION.len()).is_some_and(|it| it.eq_ignore_ascii_case(SESSION))
    };
    path.match_indices(';').map(|(at, _)| at).find(is_session).map_or(path, |at| &path[..at])
}

/// Line of the owner's file.
#[derive(Serialize)]
struct JsonLine {
    time: String,
    client: String,
    method: String,
    host: String,
    path: String,
    status: u16,
    bytes: u64,
    seconds: f64,
    frontend: String,
    server: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    error: String,
    agent: String,
}

impl From<Request> for JsonLine {
    fn from(request: Request) -> Self {
        let Request { client, method, host, path, status, bytes, server, error, agent, .. } =
            request;
        let began = request.time.saturating_sub(request.micros).saturating_mul(1_000);
        Self {
            time: Timestamp::from_nanos(began).rfc3339(),
            seconds: Duration::from_micros(request.micros).as_secs_f64(),
            frontend: request.route,
            client,
            method,
            host,
            path,
            status,
            bytes,
            server,
            error,
            agent,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct AccessLog {
    file: Option<PathBuf>,
    kept: Option<KeptLog>,
    /// Seconds for which the spool keeps a line; 0 without a spool.
    kept_seconds: AtomicU64,
    waiting: Mutex<Vec<u8>>,
    added: Notify,
    writing: Mutex<()>,
    /// Number of lines that were not written, and of those that the spool tells of.
    pub(crate) lost: Counter,
    told: AtomicU64,
}

impl AccessLog {
    pub(crate) fn new(settings: &Settings) -> io::Result<Self> {
        settings.access_log.as_deref().map(open).transpose()?;
        let log = Self {
            file: settings.access_log.clone(),
            kept: settings.kept_log.clone(),
            ..Self::default()
        };
        log.keep_up();
        Ok(log)
    }

    pub(super) fn is_on(&self) -> bool {
        self.file.is_some() || self.kept_seconds.load(Relaxed) > 0
    }

    pub(super) fn add(&self, line: &Line, took: Duration) {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= WAITING_BYTES_MAX {
            return self.lost.add(1);
        }
        if waiting.is_empty() {
            self.added.notify_one();
        }
        line.write(&mut waiting, took);
    }

    /// Writes the lines as they come. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut kept_up_at = Instant::now();
        loop {
            if timeout(UPKEEP_INTERVAL, self.added.notified()).await.is_ok() {
                self.flush().await;
                sleep(PAUSE).await;
            }
            if self.kept.is_some() && kept_up_at.elapsed() >= UPKEEP_INTERVAL {
                let log = self.clone();
                blocking(move || log.keep_up()).await;
                kept_up_at = Instant::now();
            }
        }
    }

    /// Returns once all lines so far are written, also those of an earlier call that was cancelled.
    pub(crate) async fn flush(self: &Arc<Self>) {
        let log = self.clone();
        blocking(move || log.write_waiting()).await;
    }

    fn write_waiting(&self) {
        let _turn = self.writing.lock();
        let lines = std::mem::take(&mut *self.waiting.lock());
        if lines.is_empty() {
            return;
        }

        let results = [self.write_file(&lines), self.write_spool(&lines)];
        if let Some(error) = results.into_iter().find_map(Result::err) {
            if self.lost.get() == 0 {
                tracing::warn!(%error, "access log not written");
            }
            self.lost.add(spool::lines(&lines).count() as u64);
        }
    }

    /// Opens the file anew each time, so that it can be rotated without a signal.
    fn write_file(&self, lines: &[u8]) -> io::Result<()> {
        let Some(path) = &self.file else { return Ok(()) };
        let mut json = Vec::new();
        for request in spool::lines(lines).filter_map(Request::parse) {
            serde_json::to_writer(&mut json, &JsonLine::from(request))?;
            json.push(b'\n');
        }
        open(path)?.write_all(&json)
    }

    fn write_spool(&self, lines: &[u8]) -> io::Result<()> {
        let extent = Extent { bytes: SPOOL_BYTES_MAX, seconds: self.kept_seconds.load(Relaxed) };
        let Some(KeptLog { spool, .. }) = self.kept.as_ref().filter(|_| extent.seconds > 0) else {
            return Ok(());
        };
        if free_space::is_full(spool) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let append = |lines| spool::append(spool, extent, lines, SystemClock.now().as_secs());
        append(lines)?;

        let (lost, mut remark) = (self.lost.get(), Vec::new());
        let untold = lost - self.told.load(Relaxed).min(lost);
        if untold > 0 {
            let mut line = Line { status: 0, bytes: 0, texts: Vec::new(), count: 0 };
            let why =
                format!("{untold} earlier requests are not logged: the disk was slow or full");
            line.set(Field::Error, &why);
            line.write(&mut remark, Duration::ZERO);
            append(&remark)?;
            self.told.store(lost, Relaxed);
        }
        Ok(())
    }

    /// Reads the setting, and removes the lines that are older. One that cannot be read keeps none.
    fn keep_up(&self) {
        let Some(KeptLog { spool, setting }) = &self.kept else { return };
        let seconds = match std::fs::read_to_string(setting) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => ACCESS_LOG_SECONDS_MAX,
            read => read.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0),
        };

        self.kept_seconds.store(seconds, Relaxed);
        if let Err(error) = spool::expire(spool, seconds, SystemClock.now().as_secs()) {
            tracing::warn!(%error, "old lines of the access log not removed");
        }
    }
}

fn open(path: &Path) -> io::Result<Box<dyn Write>> {
    if path == Path::new("-") {
        return Ok(Box::new(io::stdout()));
    }
    Ok(Box::new(File::options().create(true).append(true).mode(0o640).open(path)?))
}
