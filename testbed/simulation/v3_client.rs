//! Client of the v3 keys in the simulated cluster: the product's own, over gRPC.
//!
//! [`crate::guarantees`] checks its responses at the end of the run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::tasks::Tasks;
use rpc::v3::{Client as Store, ClientError, Services, Settings};
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use rpc::wire::v3::etcdserverpb::request_op::Request;
use testbed::etcd_v3::revision;
use tonic::Code;

use crate::context::ClientContext;
use crate::guarantees::{LeaseRenewal, V3Call, V3Request, V3Response};
use crate::model::Fact;
use crate::net::TurmoilNet;

/// Timeout for a call. Longer than the timeout of a member, so that its error arrives.
const CALL_TIMEOUT: Duration = Duration::from_millis(1_200);
/// Timeout for opening a connection.
const DIAL: Duration = Duration::from_millis(300);
/// Silence on a connection before a keepalive ping, and timeout for its acknowledgement.
const SILENCE: Duration = Duration::from_millis(700);
/// Range of the clients' keys: their prefix, and the end of the range.
const PREFIX: (&[u8], &[u8]) = (b"c", b"d");
/// TTL that is requested for leases, in seconds. Members may grant more.
const TTL: i64 = 1;

/// Creates a client for each member, by the client URLs.
///
/// # Panics
///
/// If a URL is not valid.
pub fn stores(urls: &BTreeMap<u64, String>) -> BTreeMap<u64, Store> {
    let tasks = Tasks::default();
    let store = |url: &String| {
        let url = url.parse().expect("the simulation makes valid URLs");
        let settings = Settings {
            dial: DIAL,
            command: CALL_TIMEOUT,
            ping_interval: SILENCE,
            ping_timeout: SILENCE,
            ..Settings::of(vec![url])
        };
        Store::new(Arc::new(TurmoilNet), tasks.clone(), settings)
    };
    urls.iter().map(|(number, url)| (*number, store(url))).collect()
}

/// Client with one call at a time, to any member.
#[derive(Debug)]
pub struct V3Client {
    context: ClientContext,
    members: BTreeMap<u64, Store>,
    written: u64,
    /// Last revision that this client has seen of each key.
    known: BTreeMap<Vec<u8>, i64>,
    newest: i64,
    lease: Option<i64>,
    leases: i64,
}

impl V3Client {
    pub fn new(context: ClientContext) -> Self {
        Self {
            members: stores(&context.urls),
            context,
            written: 0,
            known: BTreeMap::new(),
            newest: 0,
            lease: None,
            leases: 0,
        }
    }

    /// Sends requests until `stop` is `true`.
    pub async fn work(mut self, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            let member = self.context.any_member();
            let store = self.members[&member].clone();
            if self.context.random.one_in(6) {
                self.use_lease(&store).await;
            } else {
                self.call(member, &store).await;
            }
            self.context.pause(0, 100).await;
        }
    }

    async fn call(&mut self, member: u64, store: &Store) {
        let request = self.next_request();
        let at = self.context.recorder.begin_v3(V3Call {
            client: self.context.number,
            member,
            incarnation: self.context.recorder.incarnation(member),
            request: request.clone(),
            response: V3Response::Nothing,
            start: 0,
            end: u64::MAX,
        });
        let response = send(store, &request).await;
        let response = response.unwrap_or_else(|error| classify(store, &error));
        match &response {
            V3Response::Full => self.make_room(store).await,
            V3Response::Read { revision, facts } => {
                self.newest = self.newest.max(*revision);
                self.known = facts.iter().map(|fact| (fact.key.clone(), fact.revision)).collect();
            }
            V3Response::Done { revision } => self.newest = self.newest.max(*revision),
            V3Response::Differs { .. }
            | V3Response::Compacted
            | V3Response::No
            | V3Response::Nothing => {}
        }
        self.context.recorder.end_v3(at, response);
    }

    fn next_request(&mut self) -> V3Request {
        let number = usize::try_from(self.context.random.below(3)).unwrap_or_default();
        let key = [b"c0", b"c1", b"c2"][number].to_vec();
        match self.context.random.below(20) {
            0..5 => V3Request::Put { key, value: self.value() },
            5..8 => {
                let found = self.known.get(&key).copied().unwrap_or(0);
                V3Request::Swap { key, found, value: self.value() }
            }
            8 => V3Request::Delete { key },
            9 => V3Request::Compact {
                revision: self.newest - self.context.random.below(10).cast_signed(),
            },
            10..13 => V3Request::Stale,
            13..15 => V3Request::Past {
                revision: self.newest - self.context.random.below(10).cast_signed(),
            },
            _ => V3Request::Read,
        }
    }

    fn value(&mut self) -> Vec<u8> {
        self.written += 1;
        format!("v{}-{}", self.context.number, self.written).into_bytes()
    }

    /// Compacts and clears the alarm, like an operator after the keys have exceeded their quota.
    async fn make_room(&mut self, store: &Store) {
        let revision = self.newest;
        let compact = pb::CompactionRequest { revision, physical: false };
        let compacted = store.write(|mut one| async move { one.kv.compact(compact).await }).await;
        let disarm = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Deactivate.into(),
            member_id: 0,
            alarm: pb::AlarmType::Nospace.into(),
        };
        let disarmed =
            store.write(|mut one| async move { one.maintenance.alarm(disarm).await }).await;
        let (compacted, disarmed) = (compacted.is_ok(), disarmed.is_ok());
        self.context
            .note(format_args!("compacted at {revision}: {compacted}, disarmed: {disarmed}"));
    }

    /// Grants a lease, renews the current one, or abandons it.
    async fn use_lease(&mut self, store: &Store) {
        let start_us = now_us();
        let Some(id) = self.lease else {
            self.leases += 1;
            let id = self.context.number.cast_signed() * 1_000 + self.leases;
            let request = pb::LeaseGrantRequest { id, ttl: TTL };
            let granted =
                store.write(|mut one| async move { one.lease.lease_grant(request).await });
            if let Ok(granted) = granted.await {
                self.lease = Some(id);
                self.renewed(LeaseRenewal { id, start_us, ttl: granted.ttl });
                let key = format!("leased{id}").into_bytes();
                let put = pb::PutRequest { key, lease: id, ..pb::PutRequest::default() };
                // The put may fail; no check needs the key.
                store.write(|mut one| async move { one.kv.put(put).await }).await.ok();
            }
            return;
        };
        if self.context.random.one_in(5) {
            // The lease expires by itself.
            self.lease = None;
            return;
        }
        let request = pb::LeaseKeepAliveRequest { id };
        let renewed = async {
            let (_requests, mut answers) = store.keep_alive(request).await.ok()?;
            answers.message().await.ok()?
        };
        if let Ok(Some(answer)) = tokio::time::timeout(CALL_TIMEOUT, renewed).await {
            self.renewed(LeaseRenewal { id, start_us, ttl: answer.ttl });
            self.lease = (answer.ttl > 0).then_some(id);
        } else {
            store.switch_endpoint();
        }
    }

    fn renewed(&self, renewal: LeaseRenewal) {
        let LeaseRenewal { id, start_us, ttl } = renewal;
        self.context.note(format_args!("Kept {{ id: {id}, start_us: {start_us}, ttl: {ttl} }}"));
        self.context.recorder.inner().renewals.push(renewal);
    }
}

/// Classifies a failed call: it had no effect, or it may have been applied.
fn classify(store: &Store, error: &ClientError) -> V3Response {
    match error {
        ClientError::Unreachable { .. } => V3Response::No,
        ClientError::TimedOut => {
            // A partition may have silenced the connection for good.
            store.switch_endpoint();
            V3Response::Nothing
        }
        ClientError::Refused { status } => match status.code() {
            Code::OutOfRange if status.message().contains("compacted") => V3Response::Compacted,
            Code::ResourceExhausted if status.message().contains("space") => V3Response::Full,
            Code::OutOfRange
            | Code::InvalidArgument
            | Code::NotFound
            | Code::ResourceExhausted
            | Code::FailedPrecondition => V3Response::No,
            Code::Ok
            | Code::Cancelled
            | Code::Unknown
            | Code::DeadlineExceeded
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::Aborted
            | Code::Unimplemented
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss
            | Code::Unauthenticated => V3Response::Nothing,
        },
    }
}

/// Returns the simulated time in microseconds.
fn now_us() -> u64 {
    let elapsed = turmoil::sim_elapsed().unwrap_or_default();
    u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX)
}

fn range(revision: i64, serializable: bool) -> pb::RangeRequest {
    pb::RangeRequest {
        key: PREFIX.0.to_vec(),
        range_end: PREFIX.1.to_vec(),
        revision,
        serializable,
        ..pb::RangeRequest::default()
    }
}

fn put(key: &[u8], value: &[u8]) -> pb::RequestOp {
    let (key, value) = (key.to_vec(), value.to_vec());
    let put = pb::PutRequest { key, value, ..pb::PutRequest::default() };
    pb::RequestOp { request: Some(Request::RequestPut(put)) }
}

async fn send(store: &Store, request: &V3Request) -> Result<V3Response, ClientError> {
    match request {
        V3Request::Read => read(store, range(0, false)).await,
        V3Request::Stale => read(store, range(0, true)).await,
        V3Request::Past { revision } => read(store, range(*revision, false)).await,
        V3Request::Put { key, value } => {
            // Both keys change in one revision.
            let success = vec![put(key, value), put(b"cboth", value)];
            txn(store, pb::TxnRequest { success, ..pb::TxnRequest::default() }).await
        }
        V3Request::Swap { key, found, value } => {
            let compare = pb::Compare {
                result: CompareResult::Equal.into(),
                target: CompareTarget::Mod.into(),
                key: key.clone(),
                range_end: Vec::new(),
                target_union: Some(TargetUnion::ModRevision(*found)),
            };
            let (compare, success) = (vec![compare], vec![put(key, value)]);
            txn(store, pb::TxnRequest { compare, success, ..pb::TxnRequest::default() }).await
        }
        V3Request::Delete { key } => {
            let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
            let answer =
                store.write(|mut one| async move { one.kv.delete_range(delete).await }).await?;
            let revision = revision(answer.header.as_ref());
            Ok(if answer.deleted > 0 {
                V3Response::Done { revision }
            } else {
                V3Response::Differs { revision }
            })
        }
        V3Request::Compact { revision: at } => {
            let compact = pb::CompactionRequest { revision: *at, physical: false };
            store.write(|mut one| async move { one.kv.compact(compact).await }).await?;
            Ok(V3Response::Done { revision: *at })
        }
    }
}

async fn read(store: &Store, range: pb::RangeRequest) -> Result<V3Response, ClientError> {
    let answer = store.write(|mut one: Services| async move { one.kv.range(range).await }).await?;
    let revision = revision(answer.header.as_ref());
    Ok(V3Response::Read {
        revision,
        facts: answer.kvs.iter().map(|kv| Fact::from_wire(kv, false)).collect(),
    })
}

async fn txn(store: &Store, txn: pb::TxnRequest) -> Result<V3Response, ClientError> {
    let answer = store.write(|mut one: Services| async move { one.kv.txn(txn).await }).await?;
    let revision = revision(answer.header.as_ref());
    Ok(if answer.succeeded {
        V3Response::Done { revision }
    } else {
        V3Response::Differs { revision }
    })
}
