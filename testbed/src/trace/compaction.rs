//! Compaction protocol of apiservers. In each round, the one that increments the version of a
//! shared key compacts to the revision of the previous round.

use std::time::Duration;

use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use rpc::wire::v3::etcdserverpb::request_op::Request as Op;
use rpc::wire::v3::etcdserverpb::response_op::Response as OpAnswer;
use tokio::time::Instant;

use crate::etcd_v3::{Client, put, revision};
use crate::trace::api_server::ApiServer;
use crate::trace::report::RequestKind;
use crate::trace::workload::Workload;

/// Compacts in rounds until the task is aborted.
pub(super) async fn keep(server: ApiServer, every: Duration) {
    let mut rounds = tokio::time::interval_at(Instant::now() + every, every);
    let mut compactor = Compactor { version: 0, revision: 0 };
    loop {
        let due = rounds.tick().await;
        compactor.round(&server, due).await;
    }
}

/// State of a compactor after its last round.
#[derive(Debug, Clone, Copy)]
struct Compactor {
    /// Version of the shared key.
    version: i64,
    /// Revision of the store.
    revision: i64,
}

impl Compactor {
    async fn round(&mut self, server: &ApiServer, due: Instant) {
        let request = compete(*self);
        let call = |mut client: Client| async move { client.kv.txn(request).await };
        let Some(answer) = server.call(RequestKind::Agree, due, call).await else { return };
        let before = std::mem::replace(&mut self.revision, revision(answer.header.as_ref()));
        if !answer.succeeded {
            self.version = version_in(answer);
            return;
        }
        let checked = server.state().checker.compactor_won(self.version);
        server.state().record(checked);
        self.version += 1;
        if before == 0 {
            return;
        }
        let request = pb::CompactionRequest { revision: before, physical: false };
        let call = |mut client: Client| async move { client.kv.compact(request).await };
        server.call(RequestKind::Compact, Instant::now(), call).await;
    }
}

/// Returns the transaction that increments the key's version if it is still `state.version`, and
/// reads the key otherwise.
fn compete(state: Compactor) -> pb::TxnRequest {
    let key = Workload::compactors_key().into_bytes();
    let is_known = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Version.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::Version(state.version)),
        range_end: Vec::new(),
    };
    let value = state.revision.to_string().into_bytes();
    let put = Op::RequestPut(pb::PutRequest { key: key.clone(), value, ..put() });
    let get = Op::RequestRange(pb::RangeRequest { key, ..pb::RangeRequest::default() });
    let op = |request| vec![pb::RequestOp { request: Some(request) }];
    pb::TxnRequest { compare: vec![is_known], success: op(put), failure: op(get) }
}

/// Returns the key's version from the response to a compactor that lost the round.
fn version_in(answer: pb::TxnResponse) -> i64 {
    match answer.responses.into_iter().next().and_then(|answer| answer.response) {
        Some(OpAnswer::ResponseRange(range)) => range.kvs.first().map_or(0, |kv| kv.version),
        _ => 0,
    }
}
