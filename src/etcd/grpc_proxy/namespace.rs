//! Puts a prefix before every key of requests, and removes it from responses. Pure.
//!
//! Clients see only the keys below the prefix, as if there were no others.

use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::request_op::Request;
use rpc::wire::v3::etcdserverpb::response_op::Response;
use rpc::wire::v3::mvccpb::KeyValue;
use rpc::wire::v3::prefix::{self, EVERYTHING};

/// Prefix of all keys that clients see; nothing changes if it is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Namespace(Vec<u8>);

/// A request names no key. With the prefix it would.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoKey;

impl Namespace {
    /// Creates a namespace of the keys that begin with `prefix`.
    pub fn new(prefix: impl Into<Vec<u8>>) -> Self {
        Self(prefix.into())
    }

    /// Adds the prefix to a key.
    pub fn add(&self, key: &mut Vec<u8>) -> Result<(), NoKey> {
        if key.is_empty() {
            return Err(NoKey);
        }
        self.add_to_name(key);
        Ok(())
    }

    /// Adds the prefix to the name of a lock or an election, which may be empty.
    pub fn add_to_name(&self, name: &mut Vec<u8>) {
        name.splice(..0, self.0.iter().copied());
    }

    /// Adds the prefix to a key and the end of its range.
    pub fn add_to_range(&self, key: &mut Vec<u8>, range_end: &mut Vec<u8>) -> Result<(), NoKey> {
        self.add(key)?;
        if self.0.is_empty() || range_end.is_empty() {
            return Ok(());
        }
        if range_end == EVERYTHING {
            *range_end = prefix::end(&self.0);
        } else {
            self.add_to_name(range_end);
        }
        Ok(())
    }

    /// Adds the prefix to all keys of a transaction.
    pub fn add_to_txn(&self, txn: &mut pb::TxnRequest) -> Result<(), NoKey> {
        for compare in &mut txn.compare {
            self.add_to_range(&mut compare.key, &mut compare.range_end)?;
        }
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(Request::RequestRange(range)) => {
                    self.add_to_range(&mut range.key, &mut range.range_end)?;
                }
                Some(Request::RequestPut(put)) => self.add(&mut put.key)?,
                Some(Request::RequestDeleteRange(delete)) => {
                    self.add_to_range(&mut delete.key, &mut delete.range_end)?;
                }
                Some(Request::RequestTxn(txn)) => self.add_to_txn(txn)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Removes the prefix from a key.
    pub fn remove(&self, key: &mut Vec<u8>) {
        if key.starts_with(&self.0) {
            key.drain(..self.0.len());
        }
    }

    /// Removes the prefix from keys with their values.
    pub fn remove_from(&self, kvs: &mut [KeyValue]) {
        if !self.0.is_empty() {
            for kv in kvs {
                self.remove(&mut kv.key);
            }
        }
    }

    /// Removes the prefix from the response to a transaction.
    pub fn remove_from_txn(&self, txn: &mut pb::TxnResponse) {
        for op in &mut txn.responses {
            match &mut op.response {
                Some(Response::ResponseRange(range)) => self.remove_from(&mut range.kvs),
                Some(Response::ResponsePut(put)) => self.remove_from(put.prev_kv.as_mut_slice()),
                Some(Response::ResponseDeleteRange(delete)) => {
                    self.remove_from(&mut delete.prev_kvs);
                }
                Some(Response::ResponseTxn(txn)) => self.remove_from_txn(txn),
                None => {}
            }
        }
    }

    /// Removes keys outside the namespace, and the prefix from the others.
    pub fn filter(&self, keys: &mut Vec<Vec<u8>>) {
        keys.retain(|key| key.starts_with(&self.0));
        for key in keys {
            self.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mapped(namespace: &str, key: &str, end: &str) -> Result<(String, String), NoKey> {
        let (mut key, mut end) = (key.as_bytes().to_vec(), end.as_bytes().to_vec());
        Namespace::new(namespace).add_to_range(&mut key, &mut end)?;
        Ok((String::from_utf8(key).unwrap(), String::from_utf8(end).unwrap()))
    }

    #[test]
    fn ranges_stay_inside_the_namespace() {
        let check = |key: &str, end: &str, expected: (&str, &str)| {
            let (key, end) = mapped("ns/", key, end).unwrap();
            assert_eq!((key.as_str(), end.as_str()), expected);
        };
        check("a", "", ("ns/a", ""));
        check("a", "b", ("ns/a", "ns/b"));
        check("a", "\0", ("ns/a", "ns0"));
        check("\0", "\0", ("ns/\0", "ns0"));
        assert_eq!(mapped("ns/", "", "b"), Err(NoKey));
        assert_eq!(mapped("", "a", "\0"), Ok(("a".to_owned(), "\0".to_owned())));
    }

    #[test]
    fn transactions_are_mapped_at_every_depth() {
        let namespace = Namespace::new("n/");
        let op = |request| pb::RequestOp { request: Some(request) };
        let put = pb::PutRequest { key: b"a".into(), ..Default::default() };
        let inner =
            pb::TxnRequest { success: vec![op(Request::RequestPut(put))], ..Default::default() };
        let mut txn = pb::TxnRequest {
            compare: vec![pb::Compare { key: b"c".into(), ..Default::default() }],
            failure: vec![op(Request::RequestTxn(inner))],
            ..Default::default()
        };
        namespace.add_to_txn(&mut txn).unwrap();
        assert_eq!(txn.compare[0].key, b"n/c");
        let Some(Request::RequestTxn(inner)) = &txn.failure[0].request else { panic!("a txn") };
        let Some(Request::RequestPut(put)) = &inner.success[0].request else { panic!("a put") };
        assert_eq!(put.key, b"n/a");

        let op = |response| pb::ResponseOp { response: Some(response) };
        let kv = KeyValue { key: b"n/a".into(), ..Default::default() };
        let put = pb::PutResponse { prev_kv: Some(kv), ..Default::default() };
        let inner = pb::TxnResponse {
            responses: vec![op(Response::ResponsePut(put))],
            ..Default::default()
        };
        let mut txn = pb::TxnResponse {
            responses: vec![op(Response::ResponseTxn(inner))],
            ..Default::default()
        };
        namespace.remove_from_txn(&mut txn);
        let Some(Response::ResponseTxn(inner)) = &txn.responses[0].response else {
            panic!("a txn")
        };
        let Some(Response::ResponsePut(put)) = &inner.responses[0].response else {
            panic!("a put")
        };
        assert_eq!(put.prev_kv.as_ref().unwrap().key, b"a");
    }

    #[test]
    fn other_keys_of_a_lease_are_hidden() {
        let mut keys = vec![b"n/a".to_vec(), b"other".to_vec()];
        Namespace::new("n/").filter(&mut keys);
        assert_eq!(keys, [b"a"]);
    }
}
