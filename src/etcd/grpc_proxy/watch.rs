//! The service `Watch`: the watches of a client, each of which follows a feed.
//!
//! Responses are taken from the feeds when the connection can send, so a slow client needs no queue.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;

use futures_util::stream::{self, SelectAll};
use futures_util::{Stream, StreamExt as _};
use tokio::sync::Notify;
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::grpc_proxy::feed::{Feeds, Follower, Options, revision_of};
use crate::grpc_proxy::identity::Identity;
use crate::grpc_proxy::namespace::Namespace;
use crate::grpc_proxy::service::Proxy;
use crate::limits::WATCHES_MAX;
use crate::server::v3::{Responses, errors};
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::watch_request::RequestUnion;
use rpc::wire::v3::etcdserverpb::watch_server::Watch;
use rpc::wire::v3::mvccpb::Event;

/// Watch id of a response that concerns no watch, or all watches of the stream.
const NO_WATCH: i64 = -1;

#[tonic::async_trait]
impl Watch for Proxy {
    type WatchStream = Responses<pb::WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (identity, requests) = Identity::split(request);
        let client = ClientStream {
            proxy: self.clone(),
            identity,
            requests,
            requests_open: true,
            ready: VecDeque::new(),
            received: SelectAll::new(),
            watches: BTreeMap::new(),
            next_id: 0,
            header: pb::ResponseHeader::default(),
            progress_wanted: None,
        };
        let responses = stream::try_unfold(client, |mut client| async move {
            Ok(client.next().await?.map(|response| (response, client)))
        });
        Ok(Response::new(Box::pin(responses)))
    }
}

/// Stream of a client with its watches.
struct ClientStream {
    proxy: Proxy,
    identity: Identity,
    requests: Streaming<pb::WatchRequest>,
    /// `true` until the client closes its side of the stream.
    requests_open: bool,
    /// Responses to requests of the client; at most two.
    ready: VecDeque<pb::WatchResponse>,
    /// Progress of all watches.
    received: SelectAll<Pin<Box<dyn Stream<Item = Received> + Send>>>,
    watches: BTreeMap<i64, Watched>,
    next_id: i64,
    /// Last header of a member.
    header: pb::ResponseHeader,
    /// Revision of a requested progress notification. It is due when all watches have the events up
    /// to it.
    progress_wanted: Option<i64>,
}

/// State of a watch.
struct Watched {
    /// Last revision with all events received.
    revision: i64,
    progress_requested: Arc<Notify>,
    cancelled: CancellationToken,
}

impl ClientStream {
    /// Waits for the next response. Returns `None` at the end of the stream.
    async fn next(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        let stop = self.proxy.stop.clone();
        loop {
            if let Some(response) = self.ready.pop_front() {
                return Ok(Some(response));
            }
            if !self.requests_open && self.received.is_empty() {
                return Ok(None);
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return Err(errors::stopped()),
                request = self.requests.message(), if self.requests_open => match request? {
                    Some(request) => self.handle(request).await?,
                    None => self.requests_open = false,
                },
                received = self.received.next(), if !self.received.is_empty() => {
                    if let Some(received) = received {
                        self.receive(received);
                    }
                }
            }
        }
    }

    async fn handle(&mut self, request: pb::WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                let created = self.create(create).await?;
                self.ready.push_back(created);
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                if let Some(watched) = self.watches.remove(&cancel.watch_id) {
                    watched.cancelled.cancel();
                    let response =
                        pb::WatchResponse { canceled: true, ..self.about(cancel.watch_id) };
                    self.ready.push_back(response);
                }
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.read_header(b"\0".into()).await?;
                self.progress_wanted = Some(self.header.revision);
                for watched in self.watches.values() {
                    watched.progress_requested.notify_one();
                }
                self.notify_progress();
            }
            None => {}
        }
        Ok(())
    }

    /// Adds a watch. Returns the response to the client.
    async fn create(
        &mut self,
        mut create: pb::WatchCreateRequest,
    ) -> Result<pb::WatchResponse, Status> {
        if create.watch_id != 0 && self.watches.contains_key(&create.watch_id) {
            return Ok(self.refuse("mvcc: duplicate watch ID provided on the WatchStream"));
        }
        if self.watches.len() >= WATCHES_MAX {
            let text = "corebox: the stream has as many watches as it can have; open another";
            return Ok(self.refuse(text));
        }
        if create.key.is_empty() {
            create.key = b"\0".into();
        }
        self.proxy.namespace.add_to_range(&mut create.key, &mut create.range_end)?;
        match self.read_header(create.key.clone()).await {
            Err(status) if status.code() == Code::PermissionDenied => {
                let text =
                    format!("rpc error: code = PermissionDenied desc = {}", status.message());
                return Ok(self.refuse(&text));
            }
            read => read?,
        }
        let options = Options {
            identity: self.identity.clone(),
            key: create.key,
            range_end: create.range_end,
            filters: create.filters,
            prev_kv: create.prev_kv,
            progress_notify: create.progress_notify,
        };
        let feeds = self.proxy.feeds.clone();
        let (follower, after) = if create.start_revision == 0 {
            let follower = feeds.follow_from_now(&options, self.header.revision);
            // A shared feed may have sent later events already, or not yet all earlier ones.
            self.header.revision = self.header.revision.max(follower.after);
            (follower, self.header.revision)
        } else {
            let after = create.start_revision - 1;
            (feeds.follow_after(&options, after), after)
        };
        let id = if create.watch_id == 0 { self.free_id() } else { create.watch_id };
        let watched = Watched {
            revision: after,
            progress_requested: Arc::default(),
            cancelled: CancellationToken::new(),
        };
        let watch = ClientWatch {
            id,
            namespace: self.proxy.namespace.clone(),
            feeds,
            options,
            follower,
            after,
            progress_requested: watched.progress_requested.clone(),
        };
        let received = stream::unfold(Some(watch), ClientWatch::next);
        let received = received.take_until(watched.cancelled.clone().cancelled_owned());
        self.received.push(Box::pin(received));
        self.watches.insert(id, watched);
        Ok(pb::WatchResponse { created: true, ..self.about(id) })
    }

    /// Reads the header of a member, with its revision. The client needs permission for the key.
    async fn read_header(&mut self, key: Vec<u8>) -> Result<(), Status> {
        let range =
            pb::RangeRequest { key, serializable: true, keys_only: true, ..Default::default() };
        let read = self.proxy.client.read(|mut services| {
            let request = self.identity.request(range.clone());
            async move { services.kv.range(request).await }
        });
        let read = read.await.map_err(|error| self.proxy.failed(error))?;
        self.header = read.header.unwrap_or_default();
        Ok(())
    }

    fn free_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn receive(&mut self, received: Received) {
        let Some(watched) = self.watches.get_mut(&received.id) else { return };
        watched.revision = watched.revision.max(received.revision);
        if let Some(response) = received.response {
            if response.canceled {
                self.watches.remove(&received.id);
            }
            self.ready.push_back(response);
        }
        self.notify_progress();
    }

    /// Adds the requested progress notification, if it is due.
    fn notify_progress(&mut self) {
        let Some(wanted) = self.progress_wanted else { return };
        if self.watches.is_empty() {
            self.progress_wanted = None;
        } else if self.watches.values().all(|watched| watched.revision >= wanted) {
            self.progress_wanted = None;
            self.header.revision = wanted;
            self.ready.push_back(self.about(NO_WATCH));
        }
    }

    fn about(&self, watch_id: i64) -> pb::WatchResponse {
        pb::WatchResponse { header: Some(self.header), watch_id, ..Default::default() }
    }

    fn refuse(&self, reason: &str) -> pb::WatchResponse {
        let cancel_reason = reason.to_owned();
        pb::WatchResponse { created: true, canceled: true, cancel_reason, ..self.about(NO_WATCH) }
    }
}

/// Progress of a watch, and the response for the client if there is one.
struct Received {
    id: i64,
    revision: i64,
    response: Option<pb::WatchResponse>,
}

/// Reader of a feed for one watch.
struct ClientWatch {
    id: i64,
    namespace: Namespace,
    feeds: Feeds,
    options: Options,
    follower: Follower,
    /// The client has the events up to this revision.
    after: i64,
    progress_requested: Arc<Notify>,
}

impl ClientWatch {
    /// Waits for the next response of the feed. Returns it with the watch, or without if the watch
    /// has ended.
    async fn next(watch: Option<Self>) -> Option<(Received, Option<Self>)> {
        let mut watch = watch?;
        loop {
            let response = tokio::select! {
                biased;
                response = watch.follower.responses.recv() => response,
                () = watch.progress_requested.notified() => {
                    watch.follower.feed.request_progress();
                    continue;
                }
            };
            match response {
                Ok(response) => {
                    let received = watch.receive(&response);
                    return Some((received, (!response.canceled).then_some(watch)));
                }
                Err(RecvError::Lagged(_)) => {
                    watch.follower = watch.feeds.follow_after(&watch.options, watch.after);
                    // The other feed may have had a request for the client.
                    watch.follower.feed.request_progress();
                }
                Err(RecvError::Closed) => return None,
            }
        }
    }

    fn receive(&mut self, response: &pb::WatchResponse) -> Received {
        let is_new =
            |event: &&Event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision > self.after);
        let mut events: Vec<_> = response.events.iter().filter(is_new).cloned().collect();
        for event in &mut events {
            self.namespace.remove_from(event.kv.as_mut_slice());
            self.namespace.remove_from(event.prev_kv.as_mut_slice());
        }
        let revision = revision_of(response);
        let is_progress = response.events.is_empty() && revision >= self.after;
        let is_sent =
            !events.is_empty() || response.canceled || is_progress && self.options.progress_notify;
        self.after = self.after.max(revision);
        let response = is_sent.then(|| pb::WatchResponse {
            header: response.header,
            watch_id: self.id,
            canceled: response.canceled,
            cancel_reason: response.cancel_reason.clone(),
            compact_revision: response.compact_revision,
            events,
            ..Default::default()
        });
        Received { id: self.id, revision: self.after, response }
    }
}
