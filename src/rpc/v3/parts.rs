//! Reads a range in parts at one revision, for ranges that are too long for one response.

use std::cmp::Ordering;

use prost::Message as _;

use crate::v3::{Client, ClientError};
use crate::wire::v3::etcdserverpb as pb;
use crate::wire::v3::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::wire::v3::mvccpb::KeyValue;

/// Target size of a part: large enough to hide the round trip, small compared to the process.
const PART_BYTES: usize = 8 << 20;
/// Number of keys in the first part, whose sizes are unknown. With etcd's longest values, this is
/// 24 MiB.
const FIRST_KEYS: i64 = 16;
/// Maximum growth factor for the number of keys from one part to the next.
const GROWTH_MAX: i64 = 8;

/// Range that is read in parts, in the order of its keys.
///
/// Each part is the response to a separate request. All parts have the revision of the first one.
/// Only in the first part, `count` is the number of keys in the whole range.
#[derive(Debug)]
pub struct Parts {
    client: Client,
    /// Next request, without its limit.
    next: pb::RangeRequest,
    /// Number of keys until the limit of the range; `None` for no limit.
    left: Option<i64>,
    /// Number of keys in the next part.
    keys: i64,
    done: bool,
}

impl Parts {
    /// Returns `true` if the parts of `request` together are the same as a single response.
    pub fn are_possible(request: &pb::RangeRequest) -> bool {
        let by_key = request.sort_target() == SortTarget::Key;
        let in_order = by_key && request.sort_order() != SortOrder::Descend;
        !request.range_end.is_empty() && !request.count_only && in_order && !is_filtered(request)
    }

    /// Prepares to read `request`, for which [`Self::are_possible`] must return `true`.
    pub fn new(client: Client, request: pb::RangeRequest) -> Self {
        let left = Some(request.limit).filter(|limit| *limit > 0);
        Self { client, next: request, left, keys: FIRST_KEYS, done: false }
    }

    /// Reads the next part; `None` after the last one.
    pub async fn next(&mut self) -> Result<Option<pb::RangeResponse>, ClientError> {
        while !self.done {
            let limit = self.left.map_or(self.keys, |left| left.min(self.keys));
            let request = pb::RangeRequest { limit, ..self.next.clone() };
            match self.client.range(&request).await {
                Err(error) if error.is_too_long() && limit > 1 => {
                    self.keys = (limit / GROWTH_MAX).max(1);
                }
                Err(error) => return Err(error),
                Ok(part) => {
                    self.advance(&part, limit);
                    return Ok(Some(part));
                }
            }
        }
        Ok(None)
    }

    /// Prepares the request that follows `part`, which was read with `limit`.
    fn advance(&mut self, part: &pb::RangeResponse, limit: i64) {
        let count = i64::try_from(part.kvs.len()).unwrap_or(i64::MAX);
        self.left = self.left.map(|left| left - count);
        let Some(last) = part.kvs.last().filter(|_| part.more && self.left != Some(0)) else {
            self.done = true;
            return;
        };
        self.next.key.clone_from(&last.key);
        self.next.key.push(0);
        if self.next.revision == 0 {
            self.next.revision = part.header.map_or(0, |header| header.revision);
        }
        let key_bytes = part.encoded_len() / part.kvs.len();
        let fitting = i64::try_from(PART_BYTES / key_bytes.max(1)).unwrap_or(i64::MAX);
        self.keys = fitting.clamp(1, limit.saturating_mul(GROWTH_MAX));
    }
}

impl Client {
    /// Reads a range with one request.
    pub async fn range(
        &self,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, ClientError> {
        let get = |mut services: crate::v3::Services| {
            let request = request.clone();
            async move { services.kv.range(request).await }
        };
        self.read(get).await
    }

    /// Reads a whole range. If the response is too long for one message, the range is read in
    /// parts, and then filtered and sorted as in the server.
    pub async fn whole_range(
        &self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, ClientError> {
        match self.range(&request).await {
            Err(error) if error.is_too_long() && !request.range_end.is_empty() => {}
            answered => return answered,
        }
        let mut parts = Parts::new(self.clone(), unsorted(&request));
        let mut whole: Option<pb::RangeResponse> = None;
        while let Some(mut part) = parts.next().await? {
            part.kvs.retain(|kv| passes(&request, kv));
            match &mut whole {
                Some(whole) => whole.kvs.append(&mut part.kvs),
                None => whole = Some(part),
            }
        }
        let mut whole = whole.unwrap_or_default();
        sort(&request, &mut whole.kvs);
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
        let limit = limit.unwrap_or(usize::MAX);
        whole.more = whole.kvs.len() > limit;
        whole.kvs.truncate(limit);
        if request.keys_only {
            whole.kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        Ok(whole)
    }
}

fn is_filtered(request: &pb::RangeRequest) -> bool {
    let bounds = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    bounds.iter().any(|bound| *bound != 0)
}

/// Returns a request for the whole range of `request`, without its filter, order and limit.
fn unsorted(request: &pb::RangeRequest) -> pb::RangeRequest {
    pb::RangeRequest {
        key: request.key.clone(),
        range_end: request.range_end.clone(),
        revision: request.revision,
        serializable: request.serializable,
        keys_only: request.keys_only && request.sort_target() != SortTarget::Value,
        ..Default::default()
    }
}

/// Returns `true` if the revisions of a key are within the bounds of `request`.
fn passes(request: &pb::RangeRequest, kv: &KeyValue) -> bool {
    let within = |revision: i64, min: i64, max: i64| {
        (min == 0 || revision >= min) && (max == 0 || revision <= max)
    };
    within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && within(kv.create_revision, request.min_create_revision, request.max_create_revision)
}

/// Sorts `kvs` by the order of `request`. They must be sorted by key.
fn sort(request: &pb::RangeRequest, kvs: &mut [KeyValue]) {
    let compare = |a: &KeyValue, b: &KeyValue| -> Ordering {
        match request.sort_target() {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        }
    };
    match request.sort_order() {
        SortOrder::Descend => kvs.sort_by(|a, b| compare(b, a)),
        SortOrder::None | SortOrder::Ascend => kvs.sort_by(compare),
    }
}
