//! Client for operations on keys over gRPC, with messages from the product's own definitions.

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use http::Uri;
use prost::Message;
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use rpc::wire::v3::etcdserverpb::request_op;
use testbed::error::LabError;
use testbed::etcd_v3;
use testbed::latencies::Latencies;

use crate::etcd::load::{self, Client};
use crate::etcd::rows::{LISTED, Op, READ, VALUE_BYTES};
use crate::etcd::servers::refused;
use crate::etcd::unary::{Access, Connection, method};

/// Minimum number of connections. With more than 100 clients, ten share a connection.
const CONNECTIONS: usize = 10;
/// Number of clients that fill a store.
const FILLERS: usize = 500;
/// Size of a large value in bytes, and the number of keys in a page.
const LARGE_BYTES: usize = 4096;
const PAGE: u64 = 500;
/// Multiplier that spreads numbers over keys: the wrapped digits of the golden ratio.
const SPREAD: u64 = 0x9E37_79B9_7F4A_7C15;

/// Client for one kind of operation.
#[derive(Debug, Clone)]
pub(crate) struct KeysClient {
    connection: Connection,
    methods: Arc<Methods>,
    op: Op,
    value: Vec<u8>,
}

/// URIs of the gRPC methods.
#[derive(Debug)]
struct Methods {
    put: Uri,
    range: Uri,
    txn: Uri,
}

/// `RangeResponse` whose keys are counted, not decoded or copied.
#[derive(Clone, PartialEq, Message)]
struct Listing {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    kvs: Vec<Bytes>,
    #[prost(int64, tag = "4")]
    count: i64,
}

/// Creates clients that share plain connections.
pub(crate) fn clients(address: SocketAddrV4, op: Op, count: usize) -> Vec<KeysClient> {
    clients_as(&Access::default(), address, op, count)
}

/// Creates clients that share connections.
pub(crate) fn clients_as(
    access: &Access,
    address: SocketAddrV4,
    op: Op,
    count: usize,
) -> Vec<KeysClient> {
    let connections = (count / 10).max(CONNECTIONS).min(count);
    let connections: Vec<_> = (0..connections).map(|_| Connection::new(address, access)).collect();
    let methods = Arc::new(Methods {
        put: method(address, "/etcdserverpb.KV/Put"),
        range: method(address, "/etcdserverpb.KV/Range"),
        txn: method(address, "/etcdserverpb.KV/Txn"),
    });
    let value = vec![b'x'; VALUE_BYTES];
    let of = |connection: &Connection| {
        let (connection, methods, value) = (connection.clone(), methods.clone(), value.clone());
        KeysClient { connection, methods, op, value }
    };
    connections.iter().cycle().take(count).map(of).collect()
}

/// Creates clients that put large values over `keys` keys.
pub(super) fn large_clients(address: SocketAddrV4, keys: u64, count: usize) -> Vec<KeysClient> {
    let large = |client| KeysClient { value: vec![b'x'; LARGE_BYTES], ..client };
    clients(address, Op::Put { keys }, count).into_iter().map(large).collect()
}

/// Puts `count` keys, numbered from 0, and returns the revision after them.
pub(crate) async fn fill(address: SocketAddrV4, op: Op, count: u64) -> Result<i64, LabError> {
    let fillers = FILLERS.min(usize::try_from(count).unwrap_or(FILLERS));
    load::times(clients(address, op, fillers), count).await?;
    let last = etcd_v3::Client::new(address).put("the last", "").await;
    last.map_err(|status| refused(address, &status))
}

impl KeysClient {
    /// Reads the first `keys` keys at a revision, one page after the other.
    pub(super) async fn pages(&self, keys: u64, revision: i64) -> Result<Latencies, String> {
        let mut took = Vec::new();
        for first in (0..keys / PAGE).map(|page| page * PAGE) {
            let (key, range_end, limit) = (key(first), key(keys), PAGE.cast_signed());
            let request =
                pb::RangeRequest { key, range_end, limit, revision, ..Default::default() };
            let start = Instant::now();
            let answer: Listing = self.call(&self.methods.range, &request).await?;
            took.push(u32::try_from(start.elapsed().as_micros()).unwrap_or(u32::MAX));

            let whole = answer.kvs.iter().filter(|kv| kv.len() > self.value.len()).count() as u64;
            if [whole, answer.count.cast_unsigned()] != [PAGE, keys - first] {
                return Err(format!("the page from key {first}: not what was put"));
            }
        }
        Ok(Latencies::new(took))
    }

    async fn get(&self, number: u64) -> Result<bool, String> {
        let key = key((number.wrapping_mul(SPREAD) >> 20) % READ);
        let request = pb::RangeRequest { key, ..pb::RangeRequest::default() };
        let answer: pb::RangeResponse = self.call(&self.methods.range, &request).await?;
        Ok(answer.kvs.first().is_some_and(|kv| kv.value.len() == VALUE_BYTES))
    }

    async fn list(&self) -> Result<bool, String> {
        let (key, range_end) = (key(0), key(LISTED));
        let request = pb::RangeRequest { key, range_end, ..pb::RangeRequest::default() };
        let answer: Listing = self.call(&self.methods.range, &request).await?;
        let whole = answer.kvs.iter().all(|kv| kv.len() > VALUE_BYTES);
        Ok(whole && [answer.kvs.len() as u64, answer.count.cast_unsigned()] == [LISTED; 2])
    }

    async fn put(&self, number: u64) -> Result<bool, String> {
        let answer: pb::PutResponse = self.call(&self.methods.put, &self.request(number)).await?;
        Ok(answer.header.is_some_and(|header| header.revision > 1))
    }

    fn request(&self, number: u64) -> pb::PutRequest {
        let (key, value) = (key(number), self.value.clone());
        pb::PutRequest { key, value, ..pb::PutRequest::default() }
    }

    async fn txn(&self, number: u64) -> Result<bool, String> {
        let is_new = pb::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Create.into(),
            key: key(number),
            target_union: Some(TargetUnion::CreateRevision(0)),
            range_end: Vec::new(),
        };
        let put = request_op::Request::RequestPut(self.request(number));
        let request = pb::TxnRequest {
            compare: vec![is_new],
            success: vec![pb::RequestOp { request: Some(put) }],
            failure: Vec::new(),
        };
        let answer: pb::TxnResponse = self.call(&self.methods.txn, &request).await?;
        Ok(answer.succeeded)
    }

    async fn call<A: Message + Default>(
        &self,
        method: &Uri,
        request: &impl Message,
    ) -> Result<A, String> {
        let answer = self.connection.call(method, request).await?;
        A::decode(answer).map_err(|error| error.to_string())
    }
}

impl Client for KeysClient {
    async fn once(&mut self, number: u64) -> Result<(), String> {
        let good = match self.op {
            Op::Put { keys } => self.put(number % keys).await?,
            Op::Get => self.get(number).await?,
            Op::List => self.list().await?,
            Op::Txn => self.txn(number).await?,
            Op::PutV2 | Op::GetV2 => return Err("not an operation of v3".to_owned()),
        };
        if good { Ok(()) } else { Err(format!("{:?} number {number}: not what was put", self.op)) }
    }
}

/// Encodes a key that sorts like its number.
fn key(number: u64) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}
