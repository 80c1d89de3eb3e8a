//! Sends the requests of the workload, and passes the responses to the checker.

use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use rpc::wire::v3::etcdserverpb::request_op::Request as Op;
use rpc::wire::v3::etcdserverpb::response_op::Response as OpAnswer;
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::etcd::ANSWER;
use crate::etcd_v3::{Client, end_of, put, range, revision};
use crate::http;
use crate::trace::api_server::ApiServer;
use crate::trace::checker::{AcknowledgedWrite, ReadContent, ReadResponse, ResourceId};
use crate::trace::history::{Value, Version};
use crate::trace::listing::{Listing, version};
use crate::trace::report::RequestKind;
use crate::trace::workload::{Change, GeneratedRequest};

/// TTL of event leases in seconds, as an apiserver has it.
const TTL: i64 = 3660;

impl ApiServer {
    /// Sends a request that was due at `due`.
    pub(super) async fn send(self, request: GeneratedRequest, due: Instant) {
        match request {
            GeneratedRequest::Get(of, key) => self.get(of, key, due).await,
            GeneratedRequest::List(of) => drop(self.list(of, due).await),
            GeneratedRequest::Count(of) => self.count(of, due).await,
            GeneratedRequest::Change(change) => self.change(change, due).await,
            GeneratedRequest::Grant => self.grant(due).await,
            GeneratedRequest::Status => self.status(due).await,
            GeneratedRequest::Health => self.health(due).await,
        }
    }

    async fn get(&self, of: ResourceId, key: String, due: Instant) {
        let floor = self.state().checker.newest();
        let request = range(&key);
        let call = |mut client: Client| async move { client.kv.range(request).await };
        let Some(answer) = self.call(RequestKind::Get, due, call).await else { return };
        let read = one_key(floor, &key, &answer);
        let mut state = self.state();
        state.workload.observe(of, &key, modified(&read));
        let checked = state.checker.read(of, read);
        state.record(checked);
    }

    /// Lists a resource, and returns its revision and keys.
    pub(super) async fn list(
        &self,
        of: ResourceId,
        due: Instant,
    ) -> Option<(i64, Vec<(String, Version)>)> {
        let (floor, prefix) = {
            let state = self.state();
            (state.checker.newest(), state.checker.prefix(of).to_owned())
        };
        let (revision, found) = self.pages(&prefix, due).await?;
        let mut state = self.state();
        let all = ReadContent::All(found.clone());
        let checked = state.checker.read(of, ReadResponse { floor, revision, found: all });
        state.record(checked);
        Some((revision, found))
    }

    /// Reads all pages of a prefix, and returns their revision and keys.
    pub(super) async fn pages(
        &self,
        prefix: &str,
        mut due: Instant,
    ) -> Option<(i64, Vec<(String, Version)>)> {
        let mut listing = Listing::new(prefix);
        loop {
            let request = listing.request();
            let call = |mut client: Client| async move { client.kv.range(request).await };
            let answer = self.call(RequestKind::List, due, call).await?;
            match listing.add(&answer) {
                Ok(true) => return Some(listing.finish()),
                Ok(false) => due = Instant::now(),
                Err(violation) => {
                    self.state().record(Err(violation));
                    return None;
                }
            }
        }
    }

    async fn count(&self, of: ResourceId, due: Instant) {
        let (floor, prefix) = {
            let state = self.state();
            (state.checker.newest(), state.checker.prefix(of).to_owned())
        };
        let range_end = end_of(&prefix);
        let request = pb::RangeRequest { range_end, count_only: true, ..range(&prefix) };
        let call = |mut client: Client| async move { client.kv.range(request).await };
        let Some(answer) = self.call(RequestKind::Count, due, call).await else { return };
        let (revision, found) =
            (revision(answer.header.as_ref()), ReadContent::Count(answer.count));
        let mut state = self.state();
        let checked = state.checker.read(of, ReadResponse { floor, revision, found });
        state.record(checked);
    }

    async fn change(&self, change: Change, due: Instant) {
        let floor = self.state().checker.newest();
        let (kind, request) = (RequestKind::of(&change), txn(&change));
        let call = |mut client: Client| async move { client.kv.txn(request).await };
        let Some(answer) = self.call(kind, due, call).await else { return };
        let Change { resource, key, base, value, lease } = change;
        let revision = revision(answer.header.as_ref());
        let mut state = self.state();
        if answer.succeeded {
            state.workload.observe(resource, &key, value.as_ref().map(|_| revision));
            let value = value.map(|value| (Value::of(&value), lease));
            let checked =
                state.checker.wrote(resource, revision, AcknowledgedWrite { key, base, value });
            return state.record(checked);
        }
        state.report.conflicts += 1;
        let op = answer.responses.into_iter().next().and_then(|answer| answer.response);
        let found = match op {
            Some(OpAnswer::ResponseRange(range)) => range,
            _ => pb::RangeResponse::default(),
        };
        // The inner response has no header of its own.
        let read = ReadResponse { revision, ..one_key(floor, &key, &found) };
        state.workload.observe(resource, &key, modified(&read));
        let checked = state.checker.conflict(resource, base, read);
        state.record(checked);
    }

    async fn grant(&self, due: Instant) {
        let request = pb::LeaseGrantRequest { ttl: TTL, id: 0 };
        let call = |mut client: Client| async move { client.lease.lease_grant(request).await };
        let answer = self.call(RequestKind::Grant, due, call).await;
        self.state().workload.granted(answer.map(|answer| answer.id));
    }

    async fn status(&self, due: Instant) {
        let call = |mut client: Client| async move {
            client.maintenance.status(pb::StatusRequest {}).await
        };
        let Some(answer) = self.call(RequestKind::Status, due, call).await else { return };
        self.state().report.versions.insert(answer.version);
    }

    async fn health(&self, due: Instant) {
        let (_, address, _) = self.member();
        let request = tokio::task::spawn_blocking(move || {
            let request = http::Request { method: "GET", path: "/health", body: None };
            http::ask_local(address, &request, ANSWER)
        });
        let call = |_| async move {
            match request.await {
                Ok(Ok(answer)) if answer.status == 200 => Ok(Response::new(())),
                Ok(Ok(answer)) => Err(Status::unavailable(answer.body)),
                Ok(Err(error)) => Err(Status::unavailable(crate::error::chain(&error))),
                Err(error) => Err(Status::internal(error.to_string())),
            }
        };
        self.call(RequestKind::Health, due, call).await;
    }
}

/// Converts the response to a read of one key.
fn one_key(floor: i64, key: &str, answer: &pb::RangeResponse) -> ReadResponse {
    let found = ReadContent::Key(key.to_owned(), answer.kvs.first().map(version));
    ReadResponse { floor, revision: revision(answer.header.as_ref()), found }
}

/// Returns the mod revision of the key that was read.
fn modified(read: &ReadResponse) -> Option<i64> {
    match &read.found {
        ReadContent::Key(_, version) => version.as_ref().map(|version| version.modified),
        ReadContent::All(_) | ReadContent::Count(_) => None,
    }
}

/// Returns the transaction that changes a key at its expected revision, and reads it otherwise.
fn txn(change: &Change) -> pb::TxnRequest {
    let key = change.key.clone().into_bytes();
    let has_base = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(change.base)),
        range_end: Vec::new(),
    };
    let then = match &change.value {
        Some(value) => {
            let (value, lease) = (value.clone(), change.lease);
            Op::RequestPut(pb::PutRequest { key, value, lease, ..put() })
        }
        None => Op::RequestDeleteRange(pb::DeleteRangeRequest {
            key,
            ..pb::DeleteRangeRequest::default()
        }),
    };
    let op = |request| vec![pb::RequestOp { request: Some(request) }];
    let otherwise = op(Op::RequestRange(range(&change.key)));
    pb::TxnRequest { compare: vec![has_base], success: op(then), failure: otherwise }
}
