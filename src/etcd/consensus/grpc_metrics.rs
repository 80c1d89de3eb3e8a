//! Metrics of gRPC calls by method, for `/metrics`.
//!
//! Counting takes no lock: each method has its own atomic counters, and a call looks them up once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use base::metrics::{Counter, Histogram, Traffic};
use rpc::wire::v3::json;

/// Upper bound of the first bucket for durations of calls.
const CALL_BUCKET: Duration = Duration::from_millis(1);
/// Names of the gRPC status codes by number, as in Go.
pub const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
const CANCELED: usize = 1;
const UNKNOWN: usize = 2;
/// Methods outside etcd's own services, and their kinds.
const OTHERS: [(&str, &str); 2] =
    [("/grpc.health.v1.Health/Check", "unary"), ("/grpc.health.v1.Health/Watch", "server_stream")];

/// Metrics of all methods.
#[derive(Debug)]
pub struct GrpcMetrics {
    methods: BTreeMap<&'static str, Arc<MethodMetrics>>,
}

#[derive(Debug)]
pub struct MethodMetrics {
    /// `unary`, `client_stream`, `server_stream` or `bidi_stream`.
    pub kind: &'static str,
    /// Number of started calls.
    pub started: Counter,
    /// Number of finished calls by status code.
    pub handled: [Counter; CODES.len()],
    pub messages: Traffic,
    /// Bytes of messages.
    pub bytes: Traffic,
    /// Durations of calls.
    pub took: Histogram,
}

impl MethodMetrics {
    fn new(kind: &'static str) -> Self {
        Self {
            kind,
            started: Counter::default(),
            handled: Default::default(),
            messages: Traffic::default(),
            bytes: Traffic::default(),
            took: Histogram::new(CALL_BUCKET),
        }
    }
}

impl Default for GrpcMetrics {
    fn default() -> Self {
        let kind = |method: &json::Method| match (method.client_streaming, method.server_streaming)
        {
            (false, false) => "unary",
            (true, false) => "client_stream",
            (false, true) => "server_stream",
            (true, true) => "bidi_stream",
        };
        let own = json::methods().iter().map(|method| (method.path, kind(method)));
        let methods =
            own.chain(OTHERS).map(|(path, kind)| (path, Arc::new(MethodMetrics::new(kind))));
        Self { methods: methods.collect() }
    }
}

impl GrpcMetrics {
    /// Returns the path and the metrics of each method.
    pub fn methods(&self) -> impl Iterator<Item = (&'static str, &MethodMetrics)> {
        self.methods.iter().map(|(path, method)| (*path, &**method))
    }

    /// Counts the start of a call; returns `None` if there is no such method.
    pub fn begin(&self, path: &str) -> Option<Call> {
        let method = self.methods.get(path)?.clone();
        method.started.add(1);
        Some(Call { method, started_at: Instant::now(), over: false })
    }
}

/// Running call. If it is dropped before its end, the client has cancelled it.
#[derive(Debug)]
pub struct Call {
    method: Arc<MethodMetrics>,
    started_at: Instant,
    over: bool,
}

impl Call {
    pub fn method(&self) -> &Arc<MethodMetrics> {
        &self.method
    }

    /// Counts the end of the call with a status code. Only the first call of this function counts.
    pub fn end(&mut self, code: usize) {
        if !std::mem::replace(&mut self.over, true) {
            self.method.handled[if code < CODES.len() { code } else { UNKNOWN }].add(1);
            self.method.took.observe(self.started_at.elapsed());
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.end(CANCELED);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dropped_calls_count_as_canceled() {
        let calls = GrpcMetrics::default();
        assert!(calls.begin("/etcdserverpb.KV/Nothing").is_none());
        let path = "/etcdserverpb.KV/Range";
        calls.begin(path).unwrap().end(0);
        calls.begin(path).unwrap().end(99);
        drop(calls.begin(path));
        let (_, method) = calls.methods().find(|(known, _)| *known == path).unwrap();
        assert_eq!((method.kind, method.started.get()), ("unary", 3));
        let handled: Vec<_> = method.handled.iter().map(Counter::get).collect();
        assert_eq!(handled[..4], [1, 1, 1, 0]);
        assert_eq!(handled.iter().sum::<u64>(), 3);
    }
}
