//! The service `KV`: the members read and write, and the cache answers serializable reads.

use std::sync::Arc;

use futures_util::StreamExt as _;
use prost::Message as _;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::grpc_proxy::cache::{Cache, CacheKey};
use crate::grpc_proxy::identity::Identity;
use crate::grpc_proxy::service::Proxy;
use crate::server::v3::Responses;
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::kv_server::Kv;
use rpc::wire::v3::etcdserverpb::request_op::Request as Op;

#[tonic::async_trait]
impl Kv for Proxy {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let (identity, mut range) = Identity::split(request);
        self.namespace.add_to_range(&mut range.key, &mut range.range_end)?;
        if !range.serializable {
            return self.read(&identity, &range).await.map(Response::new);
        }
        let key = cache_key(&identity, &range);
        let (cached, writes) = {
            let mut cache = self.cache();
            (cache.get(&key, Instant::now()), cache.writes())
        };
        if let Some(cached) = cached {
            return Ok(Response::new(pb::RangeResponse::clone(&cached)));
        }
        let response = Arc::new(self.read(&identity, &range).await?);
        self.cache().insert(key, &range, response.clone(), writes, Instant::now());
        Ok(Response::new(Arc::unwrap_or_clone(response)))
    }

    type RangeStreamStream = Responses<pb::RangeStreamResponse>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (identity, mut range) = Identity::split(request);
        self.namespace.add_to_range(&mut range.key, &mut range.range_end)?;
        let parts = self.client.read(|mut services| {
            let request = identity.request(range.clone());
            async move { services.kv.range_stream(request).await }
        });
        let parts = parts.await.map_err(|error| self.failed(error))?;
        let namespace = self.namespace.clone();
        let parts = parts.map(move |part| {
            part.map(|mut part| {
                if let Some(range) = &mut part.range_response {
                    namespace.remove_from(&mut range.kvs);
                }
                part
            })
        });
        Ok(Response::new(Box::pin(parts)))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let (identity, mut put) = Identity::split(request);
        self.namespace.add(&mut put.key)?;
        let key = put.key.clone();
        let request = identity.request(put);
        let done =
            self.client.call_once(|mut services| async move { services.kv.put(request).await });
        let done = done.await;
        // A write that failed may have been applied.
        self.cache().written(&key, b"");
        let mut response = done.map_err(|error| self.failed(error))?;
        self.namespace.remove_from(response.prev_kv.as_mut_slice());
        Ok(Response::new(response))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let (identity, mut delete) = Identity::split(request);
        self.namespace.add_to_range(&mut delete.key, &mut delete.range_end)?;
        let (key, range_end) = (delete.key.clone(), delete.range_end.clone());
        let request = identity.request(delete);
        let done = self
            .client
            .call_once(|mut services| async move { services.kv.delete_range(request).await });
        let done = done.await;
        self.cache().written(&key, &range_end);
        let mut response = done.map_err(|error| self.failed(error))?;
        self.namespace.remove_from(&mut response.prev_kvs);
        Ok(Response::new(response))
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let (identity, mut txn) = Identity::split(request);
        self.namespace.add_to_txn(&mut txn)?;
        let written = written(&txn);
        let request = identity.request(txn);
        let done =
            self.client.call_once(|mut services| async move { services.kv.txn(request).await });
        let done = done.await;
        drop_written(&mut self.cache(), &written);
        let mut response = done.map_err(|error| self.failed(error))?;
        self.namespace.remove_from_txn(&mut response);
        Ok(Response::new(response))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let (identity, compaction) = Identity::split(request);
        let request = identity.request(compaction);
        let done =
            self.client.call_once(|mut services| async move { services.kv.compact(request).await });
        let done = done.await;
        // Old revisions are gone.
        self.cache().clear();
        done.map(Response::new).map_err(|error| self.failed(error))
    }
}

impl Proxy {
    /// Reads a range of the members' keys, and returns the keys as clients see them.
    async fn read(
        &self,
        identity: &Identity,
        range: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Status> {
        let read = self.client.read(|mut services| {
            let request = identity.request(range.clone());
            async move { services.kv.range(request).await }
        });
        let mut response = read.await.map_err(|error| self.failed(error))?;
        self.namespace.remove_from(&mut response.kvs);
        Ok(response)
    }
}

fn cache_key(identity: &Identity, range: &pb::RangeRequest) -> CacheKey {
    let mut key = Vec::new();
    identity.encode(&mut key);
    key.extend(range.encode_length_delimited_to_vec());
    key
}

/// Returns the ranges that a transaction may write.
fn written(txn: &pb::TxnRequest) -> Vec<(Vec<u8>, Vec<u8>)> {
    let of_op = |op: &pb::RequestOp| match &op.request {
        Some(Op::RequestPut(put)) => vec![(put.key.clone(), Vec::new())],
        Some(Op::RequestDeleteRange(delete)) => {
            vec![(delete.key.clone(), delete.range_end.clone())]
        }
        Some(Op::RequestTxn(txn)) => written(txn),
        Some(Op::RequestRange(_)) | None => Vec::new(),
    };
    txn.success.iter().chain(&txn.failure).flat_map(of_op).collect()
}

fn drop_written(cache: &mut Cache, written: &[(Vec<u8>, Vec<u8>)]) {
    for (key, range_end) in written {
        cache.written(key, range_end);
    }
}
