//! Client of the v3 API for tests, generated from the product's own definitions.

use std::future::Future;
use std::net::SocketAddrV4;

use futures_util::stream;
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::cluster_client::ClusterClient;
use rpc::wire::v3::etcdserverpb::kv_client::KvClient;
use rpc::wire::v3::etcdserverpb::lease_client::LeaseClient;
use rpc::wire::v3::etcdserverpb::maintenance_client::MaintenanceClient;
use rpc::wire::v3::etcdserverpb::watch_client::WatchClient;
use rpc::wire::v3::etcdserverpb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

use crate::error::LabError;
use crate::etcd::ANSWER;

/// Clients of all services of one member.
#[derive(Debug, Clone)]
pub struct Client {
    pub kv: KvClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub watch: WatchClient<Channel>,
    /// Members of the cluster.
    pub cluster: ClusterClient<Channel>,
    /// Status and maintenance.
    pub maintenance: MaintenanceClient<Channel>,
}

/// Size of the queue of watch requests.
const REQUESTS_AHEAD: usize = 64;

impl Client {
    /// Creates a client that connects on first use, and again after a failure. Needs a runtime, see
    /// [`run`].
    ///
    /// # Panics
    ///
    /// Never: every address makes a valid URL.
    pub fn new(member: SocketAddrV4) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{member}"));
        let channel = endpoint.expect("an address is a URL").connect_lazy();
        Self {
            kv: KvClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            watch: WatchClient::new(channel.clone()),
            cluster: ClusterClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel),
        }
    }

    /// Puts a key and returns the revision.
    pub async fn put(&self, key: &str, value: &str) -> Result<i64, Status> {
        self.put_with(pb::PutRequest { key: key.into(), value: value.into(), ..put() }).await
    }

    /// Sends a put request and returns the revision.
    pub async fn put_with(&self, request: pb::PutRequest) -> Result<i64, Status> {
        let answer = self.kv.clone().put(request).await?.into_inner();
        Ok(revision(answer.header.as_ref()))
    }

    /// Reads one key with a quorum. Returns an empty text if there is no such key.
    pub async fn get(&self, key: &str) -> Result<String, Status> {
        let answer = self.kv.clone().range(range(key)).await?.into_inner();
        let value = answer.kvs.into_iter().next().map_or_default(|kv| kv.value);
        Ok(String::from_utf8_lossy_owned(value))
    }

    /// Opens a stream of watches.
    pub async fn stream(&self) -> Result<WatchStream, Status> {
        self.stream_from(None, &[]).await
    }

    /// Opens a stream of watches with its first request, since etcd itself sends nothing before
    /// that.
    pub async fn stream_with(&self, first: RequestUnion) -> Result<WatchStream, Status> {
        self.stream_from(Some(first), &[]).await
    }

    /// Like [`Self::stream_with`], for a client that requires a leader: the member ends the stream
    /// when it has none.
    pub async fn stream_with_leader(&self, first: RequestUnion) -> Result<WatchStream, Status> {
        self.stream_from(Some(first), &[("hasleader", "true")]).await
    }

    async fn stream_from(
        &self,
        first: Option<RequestUnion>,
        headers: &[(&'static str, &'static str)],
    ) -> Result<WatchStream, Status> {
        let (requests, outgoing) = mpsc::channel(REQUESTS_AHEAD);
        if let Some(first) = first {
            // The queue is empty, and its receiver exists.
            requests.send(pb::WatchRequest { request_union: Some(first) }).await.ok();
        }
        let outgoing = stream::unfold(outgoing, |mut outgoing: mpsc::Receiver<_>| async move {
            outgoing.recv().await.map(|request| (request, outgoing))
        });
        let mut outgoing = tonic::Request::new(outgoing);
        for (name, value) in headers {
            outgoing.metadata_mut().insert(*name, MetadataValue::from_static(value));
        }
        let answers = self.watch.clone().watch(outgoing).await?.into_inner();
        Ok(WatchStream { requests, answers })
    }

    /// Opens a stream with one watch.
    pub async fn watch(&self, request: pb::WatchCreateRequest) -> Result<WatchStream, Status> {
        let mut stream = self.stream_with(RequestUnion::CreateRequest(request)).await?;
        let created = stream.next().await?;
        if created.created && !created.canceled {
            Ok(stream)
        } else {
            Err(Status::aborted(created.cancel_reason))
        }
    }
}

/// Stream of watches.
#[derive(Debug)]
pub struct WatchStream {
    requests: mpsc::Sender<pb::WatchRequest>,
    answers: Streaming<pb::WatchResponse>,
}

impl WatchStream {
    pub async fn ask(&self, request: RequestUnion) {
        // If the stream has ended, the next response has the reason.
        self.requests.send(pb::WatchRequest { request_union: Some(request) }).await.ok();
    }

    /// Waits for the next response.
    pub async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        let next = tokio::time::timeout(ANSWER, self.answers.message()).await;
        let late = |_| Status::deadline_exceeded("no answer on the watch stream");
        next.map_err(late)??.ok_or_else(|| Status::aborted("the watch stream has ended"))
    }

    /// Waits for `count` events. Returns for each `true` if it is a put, the key and the revision.
    pub async fn events(&mut self, count: usize) -> Result<Vec<(bool, String, i64)>, Status> {
        let mut events = Vec::new();
        while events.len() < count {
            for event in self.next().await?.events {
                let put = event.r#type == 0;
                let kv = event.kv.unwrap_or_default();
                let key = String::from_utf8_lossy(&kv.key).into_owned();
                events.push((put, key, kv.mod_revision));
            }
        }
        Ok(events)
    }
}

/// Returns the revision in a header.
pub fn revision(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Put request with default values.
#[must_use]
pub fn put() -> pb::PutRequest {
    pb::PutRequest::default()
}

/// Range request for one key.
#[must_use]
pub fn range(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..pb::RangeRequest::default() }
}

/// End of the range of all keys that begin with `prefix`, which must not end with 0xff.
#[must_use]
pub fn end_of(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

/// Runs a future that uses clients, on a new runtime.
pub fn run<T>(work: impl Future<Output = T>) -> Result<T, LabError> {
    let failed = |source| LabError::Request { target: "tokio for a runtime".to_owned(), source };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.map_err(failed)?.block_on(work))
}
