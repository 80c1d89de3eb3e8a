//! The queue of clients below a name, with which locks and elections are made of keys and leases.
//!
//! ```text
//!   name/2a   created at revision 5   ◀─ has the lock, or leads
//!   name/17   created at revision 6   waits until name/2a is gone
//! ```
//! The key of a client ends with the id of its lease, and goes when the lease ends. The service
//! `Lock`, the service `Election` and the commands of etcdctl send the requests from here. They are
//! etcd's, so clients of both can wait in one queue.

use crate::wire::v3::etcdserverpb as pb;
use crate::wire::v3::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::v3::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::wire::v3::etcdserverpb::request_op::Request;
use crate::wire::v3::etcdserverpb::response_op::Response;
use crate::wire::v3::mvccpb::KeyValue;

/// Place of a client in the queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    /// Key of the client.
    pub key: Vec<u8>,
    /// Revision that created the key. The smallest one is first.
    pub created: i64,
    /// Revision of the last request that asked for this place.
    pub written: i64,
}

/// Result of a look at the queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Turn {
    /// The client is first.
    First,
    /// The client waits for this key, the one before it.
    After(KeyValue),
    /// The place is gone, because its lease has ended or someone has removed the key.
    Lost,
}

/// Returns all keys of a queue, as the key and the end of a range.
pub fn range(name: &[u8]) -> (Vec<u8>, Vec<u8>) {
    // The byte after `/` ends the range.
    ([name, b"/"].concat(), [name, b"0"].concat())
}

/// Returns the request for a place. A client that asks again keeps the place that it has.
pub fn join(name: &[u8], lease: i64, value: Vec<u8>) -> pb::PutRequest {
    // Go prints a negative id with a sign.
    let sign = if lease < 0 { "-" } else { "" };
    let id = format!("/{sign}{:x}", lease.unsigned_abs());
    let key = [name, id.as_bytes()].concat();
    pb::PutRequest { key, value, lease, prev_kv: true, ..pb::PutRequest::default() }
}

/// Returns the request for the first key of a queue: that of the leader.
pub fn first(name: &[u8]) -> pb::RangeRequest {
    let (key, range_end) = range(name);
    pb::RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..pb::RangeRequest::default()
    }
}

impl Place {
    /// Reads the response to [`join`].
    pub fn joined(key: Vec<u8>, response: &pb::PutResponse) -> Self {
        let written = response.header.map_or(0, |header| header.revision);
        let created = response.prev_kv.as_ref().map_or(written, |kv| kv.create_revision);
        Self { key, created, written }
    }

    /// Returns the request for the state of the queue, which [`Place::turn`] reads.
    pub fn look(&self) -> pb::TxnRequest {
        let own = pb::RangeRequest { key: self.key.clone(), ..pb::RangeRequest::default() };
        // The id of a lease has no slash.
        let name = self.key.iter().rposition(|byte| *byte == b'/').unwrap_or_default();
        let before = pb::RangeRequest {
            // Never 0, which means no limit: the first write of a store has revision 2.
            max_create_revision: self.created - 1,
            sort_order: SortOrder::Descend.into(),
            ..first(&self.key[..name])
        };
        let read = |range| pb::RequestOp { request: Some(Request::RequestRange(keys_only(range))) };
        pb::TxnRequest { success: vec![read(own), read(before)], ..pb::TxnRequest::default() }
    }

    /// Reads the response to [`Place::look`].
    pub fn turn(&self, response: pb::TxnResponse) -> Turn {
        let mut found = response.responses.into_iter().map(|one| match one.response {
            Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
            Some(
                Response::ResponsePut(_)
                | Response::ResponseDeleteRange(_)
                | Response::ResponseTxn(_),
            )
            | None => None,
        });
        let own = found.next().flatten().filter(|own| own.create_revision == self.created);
        match (own, found.next().flatten()) {
            (None, _) => Turn::Lost,
            (Some(_), None) => Turn::First,
            (Some(_), Some(before)) => Turn::After(before),
        }
    }

    /// Returns the request that gives the place back, unless the client has asked for it again. It
    /// does that on a new connection after the first one broke.
    pub fn leave(&self) -> pb::TxnRequest {
        let unchanged =
            equal(&self.key, CompareTarget::Mod, TargetUnion::ModRevision(self.written));
        pb::TxnRequest {
            compare: vec![unchanged],
            success: vec![delete(&self.key)],
            ..pb::TxnRequest::default()
        }
    }
}

/// Returns the request that changes the value of a key, if it still is the key of this revision.
pub fn proclaim(key: &[u8], created: i64, lease: i64, value: Vec<u8>) -> pb::TxnRequest {
    let put = pb::PutRequest { key: key.to_vec(), value, lease, ..pb::PutRequest::default() };
    pb::TxnRequest {
        compare: vec![equal(key, CompareTarget::Create, TargetUnion::CreateRevision(created))],
        success: vec![pb::RequestOp { request: Some(Request::RequestPut(put)) }],
        ..pb::TxnRequest::default()
    }
}

/// Returns the request that removes a key, if it still is the key of this revision.
pub fn resign(key: &[u8], created: i64) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: vec![equal(key, CompareTarget::Create, TargetUnion::CreateRevision(created))],
        success: vec![delete(key)],
        ..pb::TxnRequest::default()
    }
}

fn keys_only(range: pb::RangeRequest) -> pb::RangeRequest {
    pb::RangeRequest { keys_only: true, ..range }
}

fn equal(key: &[u8], target: CompareTarget, value: TargetUnion) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.to_vec(),
        target_union: Some(value),
        ..pb::Compare::default()
    }
}

fn delete(key: &[u8]) -> pb::RequestOp {
    let request = pb::DeleteRangeRequest { key: key.to_vec(), ..pb::DeleteRangeRequest::default() };
    pb::RequestOp { request: Some(Request::RequestDeleteRange(request)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(key: &str, create_revision: i64) -> KeyValue {
        KeyValue { key: key.into(), create_revision, ..KeyValue::default() }
    }

    fn looked(found: [Option<KeyValue>; 2]) -> pb::TxnResponse {
        let response = |kv: Option<KeyValue>| {
            let range =
                pb::RangeResponse { kvs: kv.into_iter().collect(), ..pb::RangeResponse::default() };
            pb::ResponseOp { response: Some(Response::ResponseRange(range)) }
        };
        let responses = found.into_iter().map(response).collect();
        pb::TxnResponse { responses, ..pb::TxnResponse::default() }
    }

    #[test]
    fn keys_are_those_of_etcd() {
        assert_eq!(join(b"a", 0x2a, Vec::new()).key, b"a/2a");
        assert_eq!(join(b"a/b", -0x2a, Vec::new()).key, b"a/b/-2a");
        assert_eq!(range(b"a/b"), (b"a/b/".to_vec(), b"a/b0".to_vec()));
    }

    #[test]
    fn second_request_keeps_the_place() {
        let header = Some(pb::ResponseHeader { revision: 9, ..pb::ResponseHeader::default() });
        let first = Place::joined(b"a/1".into(), &pb::PutResponse { header, prev_kv: None });
        assert_eq!((first.created, first.written), (9, 9));
        let prev_kv = Some(kv("a/1", 5));
        let again = Place::joined(b"a/1".into(), &pb::PutResponse { header, prev_kv });
        assert_eq!((again.created, again.written), (5, 9));
    }

    #[test]
    fn smallest_creation_revision_is_first() {
        let place = Place { key: b"a/b/1".into(), created: 7, written: 7 };
        let Some(Request::RequestRange(before)) = place.look().success[1].request.clone() else {
            panic!("the second request is a range");
        };
        assert_eq!((before.key, before.range_end), range(b"a/b"));
        assert_eq!(before.max_create_revision, 6);
        let own = || Some(kv("a/b/1", 7));
        assert_eq!(place.turn(looked([own(), None])), Turn::First);
        let other = kv("a/b/2", 5);
        assert_eq!(place.turn(looked([own(), Some(other.clone())])), Turn::After(other));
        assert_eq!(place.turn(looked([None, None])), Turn::Lost);
        assert_eq!(place.turn(looked([Some(kv("a/b/1", 8)), None])), Turn::Lost);
    }
}
