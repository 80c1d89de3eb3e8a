//! Compares our member with a real etcd: both get the same random requests, and must return the
//! same responses.
//!
//! ```text
//!   random ─▶ v2, v3: next request ─▶ session_v2, _v3, _users: send it to both members
//!                                      │   long_polls_v2, watches_v3: responses that stay open
//!      known: accepted differences ─▶ difference: everything else is equal, field by field
//! ```
//! Requests of the v3 API are JSON through the gateway, except for watches and `HashKV`, which use
//! gRPC.
//!
//! **Not here:** behaviour that depends on time, such as a lease that expires; clusters of several
//! members.

mod known;
mod long_polls_v2;
pub mod random;
mod session_users;
mod session_v2;
mod session_v3;
pub mod v2;
pub mod v3;
mod watches_v3;

use std::collections::{BTreeMap, VecDeque};
use std::fmt::{self, Debug};
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::differential::random::SeededRandom;
use crate::error::LabError;
use crate::etcd::{Member, TestEnv};
use crate::http::{HttpResponse, Request};

/// API to compare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Api {
    /// v2 API, compared with etcd 3.4.23.
    V2,
    /// v3 API, compared with etcd 3.5.1.
    V3,
    /// The same with users and roles.
    Users,
}

impl Api {
    pub const ALL: [Self; 3] = [Self::V2, Self::V3, Self::Users];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::V2 => "v2",
            Self::V3 => "v3",
            Self::Users => "users",
        }
    }

    /// Returns the directory of the etcd binary to compare with.
    fn peer(self) -> &'static str {
        match self {
            Self::V2 => "debian",
            Self::V3 | Self::Users => "pypi",
        }
    }
}

/// HTTP request of either API. For a gRPC call, the path is the method and the body has its fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiRequest {
    pub method: &'static str,
    /// Path and query.
    pub path: String,
    /// Content type and body.
    pub body: Option<(&'static str, String)>,
}

/// Compared parts of a response.
#[derive(Debug, Clone, PartialEq)]
pub struct ApiResponse {
    pub status: u16,
    /// Compared headers; empty if only their presence counts.
    pub headers: BTreeMap<String, String>,
    /// Body; a string if it is not JSON.
    pub body: Value,
}

/// Headers with compared values.
const HEADERS: &[&str] = &["content-type", "x-etcd-index", "allow"];
/// Headers that must be present in both responses or in neither, with any value.
const PRESENCE_HEADERS: &[&str] = &["x-etcd-cluster-id", "x-raft-index", "x-raft-term"];
/// Fields that must be present in both responses or in neither, with any value: the responding
/// member and its term.
const PRESENCE_FIELDS: &[&str] = &["cluster_id", "member_id", "raft_term"];

impl ApiResponse {
    /// Extracts the compared parts of a response with this body.
    #[must_use]
    pub fn of(answer: &HttpResponse, mut body: Value) -> Self {
        let mut headers = BTreeMap::new();
        for name in HEADERS.iter().chain(PRESENCE_HEADERS) {
            if let Some(value) = answer.header(name) {
                let own = PRESENCE_HEADERS.contains(name);
                headers.insert((*name).to_owned(), if own { "" } else { value }.to_owned());
            }
        }
        each_field(&mut body, &mut |name, value| {
            if PRESENCE_FIELDS.contains(&name) {
                *value = Value::Null;
            }
        });
        Self { status: answer.status, headers, body }
    }

    /// Wraps a body that did not come over HTTP.
    fn body(body: Value) -> Self {
        Self { status: 200, headers: BTreeMap::new(), body }
    }
}

/// Most characters of a body that are printed.
const SHOWN_CHARS: usize = 3000;

impl fmt::Display for ApiResponse {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let body = self.body.to_string();
        let shown: String = body.chars().take(SHOWN_CHARS).collect();
        let more = if shown.len() < body.len() { " …" } else { "" };
        write!(to, "{} {:?} {shown}{more}", self.status, self.headers)
    }
}

/// Parses a body; text that is not JSON becomes a string.
fn json(body: &str) -> Value {
    serde_json::from_str(body).unwrap_or_else(|_| Value::from(body))
}

/// Describes the first difference of two responses, unless all differences are known.
///
/// `apart_s` is the longest time between the two requests in seconds. Remaining and absolute times
/// may differ by that much.
#[must_use]
pub fn difference(
    request: &ApiRequest,
    ours: &ApiResponse,
    theirs: &ApiResponse,
    apart_s: i64,
) -> Option<String> {
    let (mut left, mut right) = (ours.clone(), theirs.clone());
    known::normalize(request, &mut left, &mut right);
    let counts = request.path.starts_with("/v2/") || request.path == "/v3/lease/timetolive";
    let apart_s = if counts { apart_s } else { 0 };
    let found = if (left.status, &left.headers) == (right.status, &right.headers) {
        first_difference("", &left.body, &right.body, apart_s)?
    } else {
        "status or headers".to_owned()
    };
    Some(format!("{request:?}\ndiffer in {found}\n  ours:   {ours}\n  theirs: {theirs}"))
}

/// Returns the path of the first difference of two values, starting with `path`.
fn first_difference(path: &str, ours: &Value, theirs: &Value, apart_s: i64) -> Option<String> {
    match (ours, theirs) {
        (Value::Object(ours), Value::Object(theirs)) => {
            let names = ours.keys().chain(theirs.keys().filter(|name| !ours.contains_key(*name)));
            let mut found = names.filter_map(|name| {
                let path = format!("{path}.{name}");
                match (ours.get(name), theirs.get(name)) {
                    (Some(ours), Some(theirs)) => first_difference(&path, ours, theirs, apart_s),
                    _ => Some(path),
                }
            });
            found.next()
        }
        (Value::Array(ours), Value::Array(theirs)) => {
            let both = ours.iter().zip(theirs).enumerate();
            let mut found = both.filter_map(|(at, (ours, theirs))| {
                first_difference(&format!("{path}.{at}"), ours, theirs, apart_s)
            });
            let longer = || format!("{path}.{}", ours.len().min(theirs.len()));
            found.next().or_else(|| (ours.len() != theirs.len()).then(longer))
        }
        _ => {
            let name = path.rsplit('.').next().unwrap_or_default();
            let equal =
                ours == theirs || (apart_s > 0 && nearly_equal(name, ours, theirs, apart_s));
            (!equal).then(|| format!("{path}: {ours} and {theirs}"))
        }
    }
}

/// Returns `true` if both values are remaining lifetimes or expiration times that differ by at most
/// `apart_s`.
fn nearly_equal(name: &str, ours: &Value, theirs: &Value, apart_s: i64) -> bool {
    let seconds = |value: &Value| match name {
        "ttl" => value.as_i64(),
        "TTL" => value.as_str()?.parse().ok(),
        "expiration" => seconds_of(value.as_str()?),
        _ => None,
    };
    match (seconds(ours), seconds(theirs)) {
        (Some(ours), Some(theirs)) => (ours - theirs).abs() <= apart_s,
        _ => false,
    }
}

/// Converts a time such as `2026-11-24T10:47:42.1Z` to seconds since an arbitrary day.
fn seconds_of(text: &str) -> Option<i64> {
    let whole = text.strip_suffix('Z')?.split('.').next()?;
    let numbers: Option<Vec<i64>> =
        whole.split(['-', 'T', ':']).map(|number| number.parse().ok()).collect();
    let [year, month, day, hour, minute, second] = numbers?[..] else { return None };
    // With March as the first month, the days before a month follow a linear formula.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let leaps = year / 4 - year / 100 + year / 400;
    let days = 365 * year + leaps + (153 * month + 2) / 5 + day;
    Some(((days * 24 + hour) * 60 + minute) * 60 + second)
}

/// Calls `change` for each field of each object.
fn each_field(value: &mut Value, change: &mut impl FnMut(&str, &mut Value)) {
    match value {
        Value::Object(fields) => {
            fields.iter_mut().for_each(|(name, value)| change(name, value));
            fields.values_mut().for_each(|value| each_field(value, change));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| each_field(item, change)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Sends the requests of a seed to a new member of each implementation. Returns the first
/// difference.
pub fn compare(
    api: Api,
    peers: &Path,
    test_env: &TestEnv,
    seed: u64,
    requests: usize,
) -> Result<Option<String>, LabError> {
    let mut pair = Pair::start(api, peers, test_env)?;
    let random = SeededRandom::new(seed);
    let mut recent = RecentRequests::default();
    let found = match api {
        Api::V2 => session_v2::run(&mut pair, random, requests, &mut recent)?,
        Api::V3 => session_v3::run(&mut pair, random, requests, &mut recent)?,
        Api::Users => session_users::run(&mut pair, random, requests, &mut recent)?,
    };
    Ok(found.map(|found| {
        let number = recent.number;
        let before: Vec<_> = recent.last.into();
        let name = api.name();
        format!(
            "{name}, seed {seed}: first difference at request {number}, after these:\n  {}\n{found}\n\
             `cargo xtask differential --api {name} --seeds {seed}..{} --requests {}` repeats it",
            before.join("\n  "),
            seed + 1,
            number + 1,
        )
    }))
}

/// Number of requests that are printed with a difference.
const SHOWN: usize = 10;

/// Last requests, for the report of a difference.
#[derive(Debug, Default)]
struct RecentRequests {
    number: usize,
    last: VecDeque<String>,
}

impl RecentRequests {
    fn add(&mut self, number: usize, request: &impl Debug) {
        if self.last.len() == SHOWN {
            self.last.pop_front();
        }
        self.number = number;
        self.last.push_back(format!("{number}: {request:?}"));
    }
}

/// Our member and the etcd to compare with.
#[derive(Debug)]
struct Pair {
    ours: Member,
    theirs: Member,
    /// Longest time that one request to both members took.
    longest: Duration,
}

impl Pair {
    fn start(api: Api, peers: &Path, test_env: &TestEnv) -> Result<Self, LabError> {
        let program = peers.join(api.peer()).join("etcd");
        if !program.exists() {
            let missing =
                format!("{} is missing\nhint: run `cargo xtask test cluster`", program.display());
            return Err(LabError::Missing(missing));
        }
        let alone = |name| test_env.cluster(&[name]).map(|mut members| members.remove(0));
        let alone = |name| alone(name).map(|member| member.flag("bcrypt-cost", "4"));
        let mut ours = alone("ours")?;
        let mut theirs = alone("theirs")?.by(&program).flag("enable-v2", "true");
        ours.start()?;
        theirs.start_healthy()?;
        ours.healthy()?;
        Ok(Self { ours, theirs, longest: Duration::ZERO })
    }

    /// Sends a request to both members, one after the other.
    fn send(&mut self, request: &ApiRequest) -> Result<[HttpResponse; 2], LabError> {
        let start = Instant::now();
        let body = request.body.as_ref().map(|(kind, body)| (*kind, body.as_str()));
        let request = Request { method: request.method, path: &request.path, body };
        let answers = [self.ours.ask(&request)?, self.theirs.ask(&request)?];
        self.longest = self.longest.max(start.elapsed());
        Ok(answers)
    }

    /// Returns the longest time between two requests in seconds, with one second for rounding.
    fn apart_s(&self) -> i64 {
        1 + i64::try_from(self.longest.as_millis().div_ceil(1000)).unwrap_or(i64::MAX - 1)
    }
}

#[cfg(test)]
mod tests;
