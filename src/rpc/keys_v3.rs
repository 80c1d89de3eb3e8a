//! Keys of the v3 API behind the interface of the v2 keys, for daemons that can use both.
//!
//! There are no directories: a key is only below another one by its name. Each key with a time to live has a
//! lease of its own.
//!
//! **Not here:** hidden keys, and the exact time left of a lease.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;

use crate::keys::{Call, Delete, Expect, Keys, KeysFailure, KeysResponse, Read, Write};
use crate::v3::{Client, ClientError, Stream};
use crate::wire::keys_v2::{Action, Code, Event, KeysError, Node};
use crate::wire::v3::etcdserverpb as pb;
use crate::wire::v3::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::v3::etcdserverpb::watch_request::RequestUnion;
use crate::wire::v3::mvccpb::event::EventType;
use crate::wire::v3::mvccpb::{self, KeyValue};

#[derive(Debug)]
pub struct KeysV3 {
    client: Client,
    endpoints: String,
    /// Open watches, by their paths. One event at a time is taken from each.
    watches: Mutex<BTreeMap<String, Arc<AsyncMutex<Option<Watch>>>>>,
}

#[derive(Debug)]
struct Watch {
    /// Index of the last event that was returned.
    seen: u64,
    stream: Stream<pb::WatchRequest, pb::WatchResponse>,
    events: VecDeque<Event>,
}

impl KeysV3 {
    /// Creates a client. `endpoints` is their list for error messages.
    pub fn new(client: Client, endpoints: String) -> Self {
        Self { client, endpoints, watches: Mutex::default() }
    }

    fn failure(&self, error: &ClientError) -> KeysFailure {
        let (endpoint, why) = (self.endpoints.clone(), error.to_string());
        match error {
            ClientError::Unreachable { .. } => {
                KeysFailure::Unreachable { endpoints: endpoint, why }
            }
            ClientError::TimedOut | ClientError::Refused { .. } => {
                KeysFailure::Unknown { endpoint, why }
            }
        }
    }

    async fn change(
        &self,
        path: &str,
        expect: &Expect,
        change: pb::request_op::Request,
    ) -> Result<(pb::TxnResponse, Option<KeyValue>), KeysFailure> {
        let op = |request| pb::RequestOp { request: Some(request) };
        let read = pb::RangeRequest { key: path.into(), ..pb::RangeRequest::default() };
        let read = || op(pb::request_op::Request::RequestRange(read.clone()));
        let request = pb::TxnRequest {
            compare: compare(path, expect).into_iter().collect(),
            success: vec![read(), op(change)],
            failure: vec![read()],
        };
        let sent = self.client.write(|mut services| async move { services.kv.txn(request).await });
        let answer = sent.await.map_err(|error| self.failure(&error))?;
        let found = answer.responses.first().and_then(|response| match &response.response {
            Some(pb::response_op::Response::ResponseRange(range)) => range.kvs.first().cloned(),
            _ => None,
        });
        if answer.succeeded {
            return Ok((answer, found));
        }
        let code = match (expect, found) {
            (Expect::Absent, _) => Code::NodeExist,
            (_, None) => Code::KeyNotFound,
            (_, Some(_)) => Code::TestFailed,
        };
        Err(KeysError::new(code, path, index_of(answer.header.as_ref())).into())
    }

    async fn lease(&self, write: &Write) -> Result<i64, KeysFailure> {
        let Some(ttl) = write.ttl else { return Ok(0) };
        let ttl = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX);
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        let granted = self
            .client
            .write(|mut services| async move { services.lease.lease_grant(request).await });
        granted.await.map(|granted| granted.id).map_err(|error| self.failure(&error))
    }

    async fn open(&self, path: &str, after: u64) -> Result<Watch, KeysFailure> {
        let (key, range_end) = range(path);
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: i64::try_from(after.saturating_add(1)).unwrap_or(i64::MAX),
            ..pb::WatchCreateRequest::default()
        };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let stream =
            self.client.watch(vec![request]).await.map_err(|error| self.failure(&error))?;
        Ok(Watch { seen: after, stream, events: VecDeque::new() })
    }
}

/// Returns the range with a key and all keys below it. It also has a few others.
fn range(path: &str) -> (Vec<u8>, Vec<u8>) {
    // `0` follows `/`.
    (path.into(), format!("{path}0").into())
}

fn is_at_or_below(key: &[u8], path: &str) -> bool {
    let rest = key.strip_prefix(path.as_bytes());
    rest.is_some_and(|rest| rest.is_empty() || rest[0] == b'/')
}

fn compare(path: &str, expect: &Expect) -> Option<pb::Compare> {
    let (result, target, union) = match expect {
        Expect::Anything => return None,
        Expect::Present => {
            (CompareResult::NotEqual, CompareTarget::Create, TargetUnion::CreateRevision(0))
        }
        Expect::Absent => {
            (CompareResult::Equal, CompareTarget::Create, TargetUnion::CreateRevision(0))
        }
        Expect::Value(value) => (
            CompareResult::Equal,
            CompareTarget::Value,
            TargetUnion::Value(value.clone().into_bytes()),
        ),
        Expect::Index(index) => (
            CompareResult::Equal,
            CompareTarget::Mod,
            TargetUnion::ModRevision(i64::try_from(*index).unwrap_or(i64::MAX)),
        ),
    };
    Some(pb::Compare {
        result: result.into(),
        target: target.into(),
        key: path.into(),
        target_union: Some(union),
        ..pb::Compare::default()
    })
}

fn index_of(header: Option<&pb::ResponseHeader>) -> u64 {
    header.and_then(|header| u64::try_from(header.revision).ok()).unwrap_or_default()
}

fn node(kv: &KeyValue) -> Node {
    Node {
        key: String::from_utf8_lossy(&kv.key).into_owned(),
        value: Some(String::from_utf8_lossy(&kv.value).into_owned()),
        // The time is with the lease, so only its existence is known here.
        expiration: (kv.lease != 0).then(String::new),
        modified_index: u64::try_from(kv.mod_revision).unwrap_or_default(),
        created_index: u64::try_from(kv.create_revision).unwrap_or_default(),
        ..Node::default()
    }
}

fn event(event: &mvccpb::Event) -> Option<Event> {
    let mut node = node(event.kv.as_ref()?);
    let action = match event.r#type() {
        EventType::Put => Action::Set,
        EventType::Delete => {
            node.value = None;
            Action::Delete
        }
    };
    Some(Event { action, node: Some(node), prev_node: event.prev_kv.as_ref().map(self::node) })
}

impl Keys for KeysV3 {
    fn get<'a>(&'a self, path: &'a str, read: Read) -> Call<'a, KeysResponse> {
        Box::pin(async move {
            let (key, range_end) = range(path);
            let serializable = !read.quorum;
            let request =
                pb::RangeRequest { key, range_end, serializable, ..pb::RangeRequest::default() };
            let answer = self.client.range(&request).await;
            let answer = answer.map_err(|error| self.failure(&error))?;
            let index = index_of(answer.header.as_ref());
            let mut nodes = answer.kvs.iter().filter(|kv| is_at_or_below(&kv.key, path)).map(node);
            let node = match nodes.next() {
                None => return Err(KeysError::new(Code::KeyNotFound, path, index).into()),
                Some(node) if node.key == path => node,
                Some(first) => {
                    let nodes = std::iter::once(first).chain(nodes).collect();
                    Node { key: path.to_owned(), dir: true, nodes, ..Node::default() }
                }
            };
            let event = Event { action: Action::Get, node: Some(node), prev_node: None };
            Ok(KeysResponse { event, index })
        })
    }

    fn put<'a>(&'a self, path: &'a str, write: Write) -> Call<'a, KeysResponse> {
        Box::pin(async move {
            let lease = self.lease(&write).await?;
            let value = write.value.clone().into_bytes();
            let put =
                pb::PutRequest { key: path.into(), value, lease, ..pb::PutRequest::default() };
            let put = pb::request_op::Request::RequestPut(put);
            let (answer, before) = match self.change(path, &write.expect, put).await {
                Ok(changed) => changed,
                Err(failure) => {
                    if lease != 0 && matches!(failure, KeysFailure::Refused(_)) {
                        let request = pb::LeaseRevokeRequest { id: lease };
                        let revoke = self.client.write(|mut services| async move {
                            services.lease.lease_revoke(request).await
                        });
                        // Otherwise it ends by itself.
                        revoke.await.ok();
                    }
                    return Err(failure);
                }
            };
            let index = index_of(answer.header.as_ref());
            let written = Node {
                key: path.to_owned(),
                value: Some(write.value),
                expiration: write.ttl.map(|_| String::new()),
                ttl: write.ttl.map_or(0, |ttl| i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX)),
                modified_index: index,
                created_index: before.as_ref().map_or(index, |kv| node(kv).created_index),
                ..Node::default()
            };
            let action = match write.expect {
                Expect::Anything => Action::Set,
                Expect::Present => Action::Update,
                Expect::Absent => Action::Create,
                Expect::Value(_) | Expect::Index(_) => Action::CompareAndSwap,
            };
            let prev_node = before.as_ref().map(node);
            Ok(KeysResponse { event: Event { action, node: Some(written), prev_node }, index })
        })
    }

    fn delete<'a>(&'a self, path: &'a str, delete: Delete) -> Call<'a, KeysResponse> {
        Box::pin(async move {
            let request = if delete.recursive {
                let range_end = format!("{path}/0").into();
                pb::DeleteRangeRequest { key: format!("{path}/").into(), range_end, prev_kv: false }
            } else {
                let key = path.into();
                pb::DeleteRangeRequest { key, ..pb::DeleteRangeRequest::default() }
            };
            let is_free = delete.expect == Expect::Anything && !delete.recursive;
            let expect = if is_free { Expect::Present } else { delete.expect };
            let change = pb::request_op::Request::RequestDeleteRange(request);
            let (answer, before) = self.change(path, &expect, change).await?;
            let index = index_of(answer.header.as_ref());
            let removed = Node { key: path.to_owned(), modified_index: index, ..Node::default() };
            let action = match expect {
                Expect::Value(_) | Expect::Index(_) => Action::CompareAndDelete,
                Expect::Anything | Expect::Present | Expect::Absent => Action::Delete,
            };
            let prev_node = before.as_ref().map(node);
            Ok(KeysResponse { event: Event { action, node: Some(removed), prev_node }, index })
        })
    }

    fn watch<'a>(&'a self, path: &'a str, after: u64) -> Call<'a, Event> {
        Box::pin(async move {
            let watch = {
                let mut watches = self.watches.lock();
                watches.entry(path.to_owned()).or_default().clone()
            };
            // The stream stays here if this future is dropped, so that no event is lost.
            let mut place = watch.lock().await;
            let open = match place.take().filter(|open| open.seen == after) {
                Some(open) => place.insert(open),
                None => place.insert(self.open(path, after).await?),
            };
            loop {
                if let Some(event) = open.events.pop_front() {
                    open.seen = event.node.as_ref().map_or(open.seen, |node| node.modified_index);
                    return Ok(event);
                }
                let (_, answers) = &mut open.stream;
                let why = match answers.message().await {
                    Ok(Some(answer)) if answer.compact_revision > 0 => {
                        *place = None;
                        let index = index_of(answer.header.as_ref());
                        return Err(KeysError::new(Code::EventIndexCleared, path, index).into());
                    }
                    Ok(Some(answer)) if !answer.canceled => {
                        let is_ours = |event: &&mvccpb::Event| {
                            event.kv.as_ref().is_some_and(|kv| is_at_or_below(&kv.key, path))
                        };
                        open.events.extend(answer.events.iter().filter(is_ours).filter_map(event));
                        continue;
                    }
                    Ok(Some(answer)) => answer.cancel_reason,
                    Ok(None) => "the watch has ended".to_owned(),
                    Err(status) => status.message().to_owned(),
                };
                *place = None;
                return Err(KeysFailure::Unknown { endpoint: self.endpoints.clone(), why });
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_only_begin_alike_are_not_below() {
        for (key, expected) in
            [("/a", true), ("/a/b", true), ("/a-b", false), ("/ab", false), ("/b", false)]
        {
            assert_eq!(is_at_or_below(key.as_bytes(), "/a"), expected, "{key}");
        }
    }
}
