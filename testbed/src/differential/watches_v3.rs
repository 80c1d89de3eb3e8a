//! Watches of the v3 API on one stream, and the events that each one received.

use std::collections::{BTreeMap, VecDeque};

use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::watch_create_request::FilterType;
use rpc::wire::v3::etcdserverpb::watch_request::RequestUnion;
use rpc::wire::v3::mvccpb;
use rpc::wire::v3::mvccpb::event::EventType;
use serde_json::{Value, json};
use store::mvcc::KeyRange;
use tonic::Status;

use crate::differential::ApiResponse;
use crate::etcd_v3::{Client, WatchStream, revision};

/// Id of a watch of all keys. Its events show which events the others must receive.
const EVERYTHING: i64 = 0;

/// Stream to one member.
#[derive(Debug)]
pub(super) struct Watches {
    stream: WatchStream,
    by_id: BTreeMap<i64, Watch>,
    /// Responses without events, in their order.
    responses: VecDeque<pb::WatchResponse>,
    /// All events, in their order.
    changes: Vec<mvccpb::Event>,
    /// Id of the last watch that was created.
    newest: i64,
}

/// Watch with its received events.
#[derive(Debug)]
struct Watch {
    request: pb::WatchCreateRequest,
    /// First revision to receive.
    start: i64,
    /// `true` if the start revision is compacted, so that the server will cancel the watch.
    is_compacted: bool,
    /// Number of events that the watch must receive, among the first `checked` ones.
    expected: usize,
    checked: usize,
    /// Events of each response, with fragments joined.
    received: Vec<Vec<mvccpb::Event>>,
    /// `true` if the next response continues the last fragment.
    is_fragment: bool,
    /// Response with which the server canceled the watch.
    cancellation: Option<Value>,
    canceled: bool,
}

impl Watches {
    /// Opens the stream, with a watch of all keys.
    pub(super) async fn open(client: &Client) -> Result<Self, Status> {
        let request = pb::WatchCreateRequest {
            key: b"\0".to_vec(),
            range_end: b"\0".to_vec(),
            ..pb::WatchCreateRequest::default()
        };
        let first = RequestUnion::CreateRequest(request.clone());
        let stream = client.stream_with(first).await?;
        let (by_id, responses, changes) = (BTreeMap::new(), VecDeque::new(), Vec::new());
        let mut watches = Self { stream, by_id, responses, changes, newest: EVERYTHING };
        watches.handle_creation(&request, 0).await?;
        Ok(watches)
    }

    /// Creates a watch in a store that is compacted at `compacted`.
    pub(super) async fn create(
        &mut self,
        request: &pb::WatchCreateRequest,
        compacted: i64,
    ) -> Result<ApiResponse, Status> {
        self.stream.ask(RequestUnion::CreateRequest(request.clone())).await;
        self.handle_creation(request, compacted).await
    }

    async fn handle_creation(
        &mut self,
        request: &pb::WatchCreateRequest,
        compacted: i64,
    ) -> Result<ApiResponse, Status> {
        let answer = self.answer().await?;
        self.newest = answer.watch_id;
        let start = match request.start_revision {
            0 => revision(answer.header.as_ref()) + 1,
            start => start,
        };
        if !answer.canceled {
            let watch = Watch {
                request: request.clone(),
                start,
                is_compacted: start < compacted,
                expected: 0,
                checked: 0,
                received: Vec::new(),
                is_fragment: false,
                cancellation: None,
                canceled: false,
            };
            self.by_id.insert(answer.watch_id, watch);
        }
        Ok(ApiResponse::body(shown(&answer)))
    }

    /// Returns `true` if the newest watch is active and has no events yet.
    pub(super) fn newest_is_silent(&self) -> bool {
        let newest = self.by_id.get(&self.newest);
        newest.is_some_and(|watch| watch.is_active() && watch.received() == 0)
    }

    /// Returns `true` if the server canceled the watch.
    pub(super) fn was_canceled_by_server(&self, id: i64) -> bool {
        self.by_id.get(&id).is_some_and(|watch| watch.cancellation.is_some())
    }

    /// Cancels the watch at this position, in the order of ids. Returns `None` if it has ended.
    pub(super) async fn cancel(&mut self, place: usize) -> Result<Option<ApiResponse>, Status> {
        let found = self.by_id.iter_mut().nth(place);
        let Some((id, watch)) = found.filter(|(id, watch)| **id != EVERYTHING && watch.is_active())
        else {
            return Ok(None);
        };
        watch.canceled = true;
        let cancel = pb::WatchCancelRequest { watch_id: *id };
        self.stream.ask(RequestUnion::CancelRequest(cancel)).await;
        Ok(Some(ApiResponse::body(shown(&self.answer().await?))))
    }

    /// Requests the progress of the stream.
    pub(super) async fn progress(&mut self) -> Result<ApiResponse, Status> {
        self.stream.ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
        Ok(ApiResponse::body(shown(&self.answer().await?)))
    }

    /// Waits until every watch has received all its events up to `revision`.
    pub(super) async fn settle(&mut self, revision: i64) -> Result<(), Status> {
        loop {
            let there = self.changes.last().map_or(1, mod_revision) >= revision;
            let late = self.by_id.iter_mut().find_map(|(id, watch)| {
                let late = !watch.has_all_of(&self.changes);
                late.then_some(*id)
            });
            if there && late.is_none() {
                return Ok(());
            }
            if let Err(status) = self.receive().await {
                let id = late.unwrap_or(EVERYTHING);
                let what = self
                    .by_id
                    .get(&id)
                    .map(|watch| (&watch.request, watch.expected, watch.received()));
                let why = format!("{status}; watch {id} lacks events: {what:?}");
                return Err(Status::aborted(why));
            }
        }
    }

    /// Returns the events of each watch.
    pub(super) fn received(&self) -> impl Iterator<Item = (&i64, ApiResponse)> {
        self.by_id.iter().map(|(id, watch)| (id, ApiResponse::body(watch.shown())))
    }

    /// Waits for the next response without events.
    async fn answer(&mut self) -> Result<pb::WatchResponse, Status> {
        loop {
            match self.responses.pop_front() {
                Some(answer) => return Ok(answer),
                None => self.receive().await?,
            }
        }
    }

    /// Waits for the next response.
    async fn receive(&mut self) -> Result<(), Status> {
        let answer = self.stream.next().await?;
        let Some(watch) = self.by_id.get_mut(&answer.watch_id).filter(|_| !answer.created) else {
            self.responses.push_back(answer);
            return Ok(());
        };
        if answer.canceled && !watch.canceled {
            watch.cancellation = Some(shown(&answer));
        } else if answer.events.is_empty() {
            self.responses.push_back(answer);
        } else {
            if answer.watch_id == EVERYTHING {
                self.changes.extend(answer.events.iter().cloned());
            }
            watch.add(answer)?;
        }
        Ok(())
    }
}

impl Watch {
    fn is_active(&self) -> bool {
        !self.canceled && self.cancellation.is_none()
    }

    fn add(&mut self, answer: pb::WatchResponse) -> Result<(), Status> {
        let last = answer.events.last().map_or(0, mod_revision);
        if revision(answer.header.as_ref()) < last {
            return Err(Status::aborted(format!(
                "events after the revision of the response: {answer:?}"
            )));
        }
        match self.received.last_mut().filter(|_| self.is_fragment) {
            Some(events) => events.extend(answer.events),
            None => self.received.push(answer.events),
        }
        self.is_fragment = answer.fragment;
        Ok(())
    }

    /// Returns `true` if the watch has received all its events.
    fn has_all_of(&mut self, changes: &[mvccpb::Event]) -> bool {
        if !self.is_active() {
            return true;
        }
        let new = changes.get(self.checked..).unwrap_or_default();
        let (start, request) = (self.start, &self.request);
        self.expected += new.iter().filter(|event| matches(request, start, event)).count();
        self.checked = changes.len();
        !self.is_compacted && self.received() >= self.expected
    }

    /// Returns the number of received events.
    fn received(&self) -> usize {
        self.received.iter().map(Vec::len).sum()
    }

    /// Returns the received events, grouped by revision. A response may have several revisions, but
    /// a revision is never split.
    fn shown(&self) -> Value {
        let mut revisions: Vec<Value> = Vec::new();
        for events in &self.received {
            let of_one = events.chunk_by(|one, next| mod_revision(one) == mod_revision(next));
            revisions.extend(of_one.map(|events| events.iter().map(event).collect()));
        }
        json!({ "revisions": revisions, "end": self.cancellation })
    }
}

/// Returns `true` if a watch must receive an event.
fn matches(request: &pb::WatchCreateRequest, start: i64, event: &mvccpb::Event) -> bool {
    let key: &[u8] = if request.key.is_empty() { b"\0" } else { &request.key };
    let unwanted = match event.r#type() {
        EventType::Put => FilterType::Noput,
        EventType::Delete => FilterType::Nodelete,
    };
    let range = KeyRange::from_wire(key, &request.range_end);
    mod_revision(event) >= start
        && event.kv.as_ref().is_some_and(|kv| range.contains(&kv.key))
        && !request.filters.contains(&unwanted.into())
}

fn mod_revision(event: &mvccpb::Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

fn event(event: &mvccpb::Event) -> Value {
    let shown = |kv: &mvccpb::KeyValue| {
        json!({
            "key": String::from_utf8_lossy(&kv.key),
            "create_revision": kv.create_revision,
            "mod_revision": kv.mod_revision,
            "version": kv.version,
            "value": String::from_utf8_lossy(&kv.value),
            "lease": kv.lease,
        })
    };
    json!({
        "type": event.r#type().as_str_name(),
        "kv": event.kv.as_ref().map(shown),
        "prev_kv": event.prev_kv.as_ref().map(shown),
    })
}

fn shown(answer: &pb::WatchResponse) -> Value {
    json!({
        "revision": revision(answer.header.as_ref()),
        "watch_id": answer.watch_id,
        "created": answer.created,
        "canceled": answer.canceled,
        "cancel_reason": answer.cancel_reason,
        "compact_revision": answer.compact_revision,
        "fragment": answer.fragment,
    })
}
