//! Client that watches the v3 keys. After its stream ends, it resumes at another member from the
//! next revision.
//!
//! [`crate::guarantees`] checks the events at the end of the run.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use rpc::v3::{Client as Store, Stream};
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::watch_create_request::FilterType;
use rpc::wire::v3::etcdserverpb::watch_request::RequestUnion;
use rpc::wire::v3::mvccpb::event::EventType;

use crate::context::ClientContext;
use crate::guarantees::{WatchFilter, WatchHistory, WatchObservation};
use crate::model::Fact;
use crate::v3_client::stores;

/// Silence after which the client requests the progress of the stream.
const SILENCE: Duration = Duration::from_millis(400);
/// Number of silences after which the client leaves the member.
const SILENCES_MAX: u32 = 3;

/// Client that watches one range of keys.
#[derive(Debug)]
pub struct Watcher {
    context: ClientContext,
    members: BTreeMap<u64, Store>,
    /// Index of its watch in the recorder.
    at: usize,
    filter: WatchFilter,
    /// Revision to resume from.
    next: i64,
}

impl Watcher {
    /// Creates a client with a random range and random filters.
    pub fn new(context: ClientContext) -> Self {
        let members = stores(&context.urls);
        let ClientContext { number, recorder, random, .. } = &context;
        let key = |key: &[u8], end: &[u8]| (key.to_vec(), end.to_vec());
        let range = match random.below(3) {
            0 => key(b"\0", b"\0"),
            1 => key(b"c", b"d"),
            _ => key(b"cboth", b""),
        };
        let filter = WatchFilter {
            range,
            no_put: random.one_in(8),
            no_delete: random.one_in(8),
            prev: random.one_in(2),
        };
        let at = recorder.add_watch(WatchHistory {
            client: *number,
            filter: filter.clone(),
            observations: Vec::new(),
        });
        Self { context, members, at, filter, next: 1 }
    }

    /// Watches until it has received all events up to the revision `last`, which is 0 while the run
    /// has faults.
    pub async fn work(mut self, last: &AtomicI64) {
        let done = |next: i64| {
            let last = last.load(Ordering::Relaxed);
            last > 0 && next > last
        };
        while !done(self.next) {
            let member = self.context.any_member();
            let store = self.members[&member].clone();
            self.observed(WatchObservation::Asked { from: self.next });
            if let Ok((requests, answers)) = store.watch(vec![self.create()]).await {
                self.receive((requests, answers), &done).await;
            }
            store.switch_endpoint();
            self.context.pause(1, 100).await;
        }
    }

    fn create(&self) -> pb::WatchRequest {
        let filters = [
            (self.filter.no_put, FilterType::Noput),
            (self.filter.no_delete, FilterType::Nodelete),
        ];
        let filters = filters.into_iter().filter(|(wanted, _)| *wanted);
        let create = pb::WatchCreateRequest {
            key: self.filter.range.0.clone(),
            range_end: self.filter.range.1.clone(),
            start_revision: self.next,
            filters: filters.map(|(_, filter)| filter.into()).collect(),
            prev_kv: self.filter.prev,
            ..pb::WatchCreateRequest::default()
        };
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    }

    async fn receive(
        &mut self,
        stream: Stream<pb::WatchRequest, pb::WatchResponse>,
        done: &impl Fn(i64) -> bool,
    ) {
        let (requests, mut answers) = stream;
        let mut silences = 0;
        while silences < SILENCES_MAX && !done(self.next) && !self.context.random.one_in(40) {
            let Ok(answer) = tokio::time::timeout(SILENCE, answers.message()).await else {
                silences += 1;
                let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                let request = pb::WatchRequest { request_union: Some(progress) };
                if requests.send(request).await.is_err() {
                    return;
                }
                continue;
            };
            let Ok(Some(answer)) = answer else { return };
            silences = 0;
            if !self.handle(&answer) {
                return;
            }
        }
    }

    /// Records a response. Returns `false` if the server canceled the watch.
    fn handle(&mut self, answer: &pb::WatchResponse) -> bool {
        let revision = answer.header.as_ref().map_or(0, |header| header.revision);
        if answer.canceled {
            self.observed(WatchObservation::Lost { compacted: answer.compact_revision });
            self.next = self.next.max(answer.compact_revision);
            return false;
        }
        if answer.created {
            return true;
        }
        if answer.events.is_empty() {
            self.observed(WatchObservation::Progress { revision });
            self.next = self.next.max(revision + 1);
            return true;
        }
        let facts = answer.events.iter().map(|event| {
            let kv = event.kv.clone().unwrap_or_default();
            let fact = Fact::from_wire(&kv, event.r#type == i32::from(EventType::Delete));
            (fact, event.prev_kv.as_ref().map(|kv| Fact::from_wire(kv, false)))
        });
        let facts: Vec<_> = facts.collect();
        self.next = facts.last().map_or(self.next, |(fact, _)| fact.revision + 1);
        self.observed(WatchObservation::Events { revision, facts });
        true
    }

    fn observed(&self, observation: WatchObservation) {
        self.context.note(format_args!("{observation:?}"));
        self.context.recorder.inner().watches[self.at].observations.push(observation);
    }
}
