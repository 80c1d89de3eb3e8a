//! Turns the failure of a request into an answer on which restic ends, and remembers the reason.
//!
//! restic repeats a request for 15 minutes unless the status is 401, 403, 404 or 416, and it shows no body. So each of
//! its runs has an id in `User-Agent`, by which its caller asks for the reason afterwards.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use axum::response::Response;
use http::request::Parts;
use http::{Method, StatusCode, header};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::error::{BackupError, Result};
use crate::place::rights::{Route, Target};
use crate::place::{DAMAGED, Kind, POINTS, plain, shelf};
use base::s3::S3Error;

/// Start of the id of a run.
pub(crate) const RUN_PREFIX: &str = "corebox-";

/// Timeout for a small request. The client of a busy bucket gives up after 15.5 s, and ours waits 20 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(17);
/// Timeout for an inventory, and for the trial of a bucket.
const PROBE_TIMEOUT: Duration = Duration::from_secs(9);
/// Time for which restic may repeat a request whose failure can pass.
const REPEAT_TIME: Duration = Duration::from_secs(12);
/// Time without a failure after which the next one is a new outage.
const CALM_TIME: Duration = Duration::from_mins(2);
/// Number of failed runs that are remembered for each repository.
const RUNS_MAX: usize = 8;

/// The latest outages, by kind and stack.
#[derive(Debug, Default)]
pub(super) struct Failures(Mutex<BTreeMap<(&'static str, String), VecDeque<Outage>>>);

/// Failed requests of one run.
#[derive(Debug)]
struct Outage {
    run: String,
    /// Reason for the first one. restic then tries to remove what it could not write.
    why: String,
    began: Instant,
    last: Instant,
    has_hung: bool,
}

impl Failures {
    /// Answers a request with the result of some work, or with the reason why that has failed or hangs.
    pub(super) async fn guard(
        &self,
        head: &Parts,
        route: Route<'_>,
        work: impl Future<Output = Result<Response>>,
    ) -> Response {
        let agent = head.headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
        let run = agent.unwrap_or_default();

        // A check would otherwise wait for each further file.
        let hang = self.find(route, run, |outage| outage.has_hung);
        if let Some(why) = hang.filter(|_| run.starts_with(RUN_PREFIX)) {
            return plain(StatusCode::FORBIDDEN, why);
        }

        let result = match timeout_of(&head.method, route) {
            Some(limit) => timeout(limit, work).await.unwrap_or_else(|_| {
                Err(BackupError::Hung { what: shelf::description(route.kind), limit })
            }),
            None => work.await,
        };
        result.unwrap_or_else(|error| {
            tracing::warn!(path = head.uri.path(), why = error.sentence(), "request failed");
            plain(self.note(route, run, &error), error.sentence())
        })
    }

    /// Returns the reason why a request of a run has failed.
    pub(super) fn reason(&self, route: Route<'_>, run: &str) -> Option<String> {
        self.find(route, run, |_| true)
    }

    fn find(&self, route: Route<'_>, run: &str, counts: fn(&Outage) -> bool) -> Option<String> {
        let all = self.0.lock();
        let mut outages = all.get(&key(route))?.iter().rev();
        outages.find(|outage| outage.run == run && counts(outage)).map(|outage| outage.why.clone())
    }

    /// Records a failure, and returns the status for it.
    fn note(&self, route: Route<'_>, run: &str, error: &BackupError) -> StatusCode {
        if matches!(error, BackupError::Damaged(_)) {
            return DAMAGED;
        }

        let (mut all, now) = (self.0.lock(), Instant::now());
        let outages = all.entry(key(route)).or_default();
        let present = outages.iter().position(|it| it.run == run && now - it.last < CALM_TIME);
        let mut outage = present.and_then(|at| outages.remove(at)).unwrap_or_else(|| Outage {
            run: run.to_owned(),
            why: error.sentence(),
            began: now,
            last: now,
            has_hung: false,
        });
        outage.last = now;
        outage.has_hung |= matches!(error, BackupError::Hung { .. });

        let may_repeat = may_pass(error) && now - outage.began < REPEAT_TIME;
        outages.push_back(outage);
        if outages.len() > RUNS_MAX {
            outages.pop_front();
        }
        if may_repeat { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::FORBIDDEN }
    }
}

fn key(route: Route<'_>) -> (&'static str, String) {
    (route.kind.word(), route.stack.to_owned())
}

/// Returns `true` for a lost connection to the bucket, and for a failure of the cluster's store.
const fn may_pass(error: &BackupError) -> bool {
    matches!(
        error,
        BackupError::Bucket(S3Error::Http(_)) | BackupError::Store(_) | BackupError::Secret(_)
    )
}

/// Returns `None` for a request that may be long. Each of its calls to a bucket has a timeout too.
fn timeout_of(method: &Method, Route { kind, target, .. }: Route<'_>) -> Option<Duration> {
    match target {
        Target::Inventory => Some(PROBE_TIMEOUT),
        Target::Room if kind != Kind::Disk => Some(PROBE_TIMEOUT),
        Target::File("locks", _) if method == Method::DELETE => Some(REQUEST_TIMEOUT),
        Target::Room
        | Target::Config
        | Target::Password
        | Target::Manifest(_)
        | Target::Listing(POINTS | "locks") => Some(REQUEST_TIMEOUT),
        Target::Repository
        | Target::Failure
        | Target::Listing(_)
        | Target::File(..)
        | Target::Send
        | Target::Receive => None,
    }
}
