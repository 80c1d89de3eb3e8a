//! Records a run: a hash of its trace, and the calls of its clients.
//!
//! The trace has the `Debug` text of requests and responses. So a variant or field that gets
//! another name changes the hash of every seed.

use std::collections::BTreeMap;
use std::fmt;

use parking_lot::{Mutex, MutexGuard};

use crate::guarantees::{LeaseRenewal, V3Call, V3Response, WatchHistory};
use crate::linearizability::{V2Call, V2Request, V2Response};

/// Initial value of a [`fold`].
pub const FOLD: u64 = 0xcbf2_9ce4_8422_2325;

/// Adds bytes to an FNV-1a hash, which is the same in every process.
pub fn fold(hash: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(hash, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

/// Trace of a run and history of its clients.
#[derive(Debug)]
pub struct Recorder {
    inner: Mutex<Content>,
    keep_lines: bool,
}

/// Content of a [`Recorder`].
#[derive(Debug, Default)]
pub struct Content {
    /// Hash of all lines so far.
    pub hash: u64,
    /// Number of lines. Calls use it as their logical time.
    pub events: u64,
    /// Simulated time outside any host, in microseconds.
    pub now_us: u128,
    /// Lines of the trace, if the recorder keeps them.
    pub lines: Vec<String>,
    pub v2_calls: Vec<V2Call>,
    pub v3_calls: Vec<V3Call>,
    /// Watches of v3 clients.
    pub watches: Vec<WatchHistory>,
    /// Lease grants and renewals that clients received.
    pub renewals: Vec<LeaseRenewal>,
    /// Number of crashes of each member.
    pub incarnations: BTreeMap<u64, u64>,
}

impl Recorder {
    /// Creates an empty recorder.
    pub fn new(keep_lines: bool) -> Self {
        Self { inner: Mutex::new(Content { hash: FOLD, ..Content::default() }), keep_lines }
    }

    /// Locks the content.
    pub fn inner(&self) -> MutexGuard<'_, Content> {
        self.inner.lock()
    }

    /// Returns the number of crashes of a member.
    pub fn incarnation(&self, member: u64) -> u64 {
        self.inner().incarnations.get(&member).copied().unwrap_or_default()
    }

    /// Adds a line to the trace.
    pub fn note(&self, subject: u64, event: fmt::Arguments<'_>) {
        let mut inner = self.inner();
        let now = turmoil::sim_elapsed().map_or(inner.now_us, |elapsed| elapsed.as_micros());
        let line = format!("{now} {subject} {event}");
        inner.hash = fold(inner.hash, line.as_bytes());
        inner.events += 1;
        if self.keep_lines {
            inner.lines.push(line);
        }
    }

    /// Records the request of a v2 client, and returns the call's index.
    pub fn begin_v2(&self, client: u64, member: u64, request: &V2Request) -> usize {
        self.note(client, format_args!("asks {member} {request:?}"));
        let mut inner = self.inner();
        let start = inner.events;
        let response = V2Response::Unknown;
        inner.v2_calls.push(V2Call { request: request.clone(), response, start, end: None });
        inner.v2_calls.len() - 1
    }

    /// Records the response to a v2 client.
    pub fn end_v2(&self, at: usize, client: u64, response: V2Response) {
        self.note(client, format_args!("is told {response:?}"));
        let mut inner = self.inner();
        let end = inner.events;
        let operation = &mut inner.v2_calls[at];
        operation.response = response;
        operation.end = Some(end);
    }

    /// Records the request of a v3 client, and returns the call's index.
    pub fn begin_v3(&self, call: V3Call) -> usize {
        self.note(call.client, format_args!("asks {} {:?}", call.member, call.request));
        let mut inner = self.inner();
        let start = inner.events;
        inner.v3_calls.push(V3Call { start, ..call });
        inner.v3_calls.len() - 1
    }

    /// Records the response to a v3 client.
    pub fn end_v3(&self, at: usize, response: V3Response) {
        let client = self.inner().v3_calls[at].client;
        self.note(client, format_args!("is told {response:?}"));
        let mut inner = self.inner();
        let end = inner.events;
        let call = &mut inner.v3_calls[at];
        call.response = response;
        call.end = end;
    }

    /// Adds a watch, and returns its index.
    pub fn add_watch(&self, watch: WatchHistory) -> usize {
        let mut inner = self.inner();
        inner.watches.push(watch);
        inner.watches.len() - 1
    }
}
