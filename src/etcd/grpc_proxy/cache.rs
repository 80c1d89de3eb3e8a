//! Responses to serializable reads, for other clients with the same request. Pure.
//!
//! A write through the proxy drops the responses that it could change. Writes of other clients show
//! after at most a second.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use tokio::time::Instant;

use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::prefix::EVERYTHING;

/// Time until a response is read again. A member that lags behind the others is as late.
const AGE_MAX: Duration = Duration::from_secs(1);
/// Number of responses, as in etcd's proxy. Each write examines all of them.
const RESPONSES_MAX: usize = 2_048;
/// Total size of the responses and their requests, in bytes.
const BYTES_MAX: usize = 32 << 20;

/// Request and identity of a client, encoded.
pub type CacheKey = Vec<u8>;

/// Number of writes before a read. The response to a read that overlaps a write is not kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Writes(u64);

#[derive(Debug, Default)]
pub struct Cache {
    responses: BTreeMap<CacheKey, Cached>,
    bytes: usize,
    writes: u64,
    /// Number of reads with a cached response.
    pub hits: u64,
    /// Number of reads without one.
    pub misses: u64,
}

#[derive(Debug)]
struct Cached {
    key: Vec<u8>,
    range_end: Vec<u8>,
    response: Arc<pb::RangeResponse>,
    bytes: usize,
    read: Instant,
    used: Instant,
}

impl Cache {
    /// Returns the response to a request, if it is recent.
    pub fn get(&mut self, key: &CacheKey, now: Instant) -> Option<Arc<pb::RangeResponse>> {
        let found = self.responses.get_mut(key);
        let found = found.filter(|cached| now.duration_since(cached.read) < AGE_MAX);
        let response = found.map(|cached| {
            cached.used = now;
            cached.response.clone()
        });
        let count = if response.is_some() { &mut self.hits } else { &mut self.misses };
        *count += 1;
        response
    }

    /// Returns the number of writes, for [`Cache::insert`] after the read.
    pub fn writes(&self) -> Writes {
        Writes(self.writes)
    }

    /// Returns the number of responses.
    pub fn count(&self) -> usize {
        self.responses.len()
    }

    /// Adds the response to a request that was sent after `writes`.
    pub fn insert(
        &mut self,
        key: CacheKey,
        request: &pb::RangeRequest,
        response: Arc<pb::RangeResponse>,
        writes: Writes,
        now: Instant,
    ) {
        let bytes = key.len() + response.encoded_len();
        if writes != self.writes() || bytes > BYTES_MAX {
            return;
        }
        self.remove(&key);
        while self.responses.len() >= RESPONSES_MAX || self.bytes + bytes > BYTES_MAX {
            let oldest = self.responses.iter().min_by_key(|(_, cached)| cached.used);
            let Some(oldest) = oldest.map(|(key, _)| key.clone()) else { break };
            self.remove(&oldest);
        }
        self.bytes += bytes;
        let (start, range_end) = (request.key.clone(), request.range_end.clone());
        let cached = Cached { key: start, range_end, response, bytes, read: now, used: now };
        self.responses.insert(key, cached);
    }

    fn remove(&mut self, key: &CacheKey) {
        self.bytes -= self.responses.remove(key).map_or(0, |cached| cached.bytes);
    }

    /// Drops the responses that a write to a range could change.
    pub fn written(&mut self, key: &[u8], range_end: &[u8]) {
        self.writes += 1;
        let bytes = &mut self.bytes;
        self.responses.retain(|_, cached| {
            let keep = !overlaps((&cached.key, &cached.range_end), (key, range_end));
            *bytes -= if keep { 0 } else { cached.bytes };
            keep
        });
    }

    /// Drops all responses.
    pub fn clear(&mut self) {
        self.written(EVERYTHING, EVERYTHING);
    }
}

/// Returns `true` if two ranges have a key in common. Each is a key and the end of its range.
fn overlaps(one: (&[u8], &[u8]), other: (&[u8], &[u8])) -> bool {
    starts_before_end(one.0, other) && starts_before_end(other.0, one)
}

fn starts_before_end(start: &[u8], (key, range_end): (&[u8], &[u8])) -> bool {
    match range_end {
        [] => start <= key,
        EVERYTHING => true,
        end => start < end,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rpc::wire::v3::mvccpb::KeyValue;

    fn request(key: &str, range_end: &str) -> pb::RangeRequest {
        pb::RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
    }

    fn response(bytes: usize) -> Arc<pb::RangeResponse> {
        let kv = KeyValue { value: vec![0; bytes], ..Default::default() };
        pb::RangeResponse { kvs: vec![kv], ..Default::default() }.into()
    }

    fn add(cache: &mut Cache, key: &str, range_end: &str, bytes: usize, now: Instant) {
        let writes = cache.writes();
        cache.insert(key.into(), &request(key, range_end), response(bytes), writes, now);
    }

    #[tokio::test(start_paused = true)]
    async fn writes_drop_the_responses_that_they_change() {
        let (mut cache, now) = (Cache::default(), Instant::now());
        for (key, range_end) in [("a", ""), ("b", ""), ("b0", "c"), ("d", "\0")] {
            add(&mut cache, key, range_end, 1, now);
        }
        let left = |cache: &Cache| {
            let keys = cache.responses.keys().map(|key| String::from_utf8_lossy(key).into_owned());
            keys.collect::<Vec<_>>().join(" ")
        };
        cache.written(b"b", b"");
        assert_eq!(left(&cache), "a b0 d");
        cache.written(b"e", b"");
        assert_eq!(left(&cache), "a b0");
        cache.written(b"a0", b"b1");
        assert_eq!(left(&cache), "a");
        cache.clear();
        assert_eq!((left(&cache).as_str(), cache.bytes), ("", 0));
    }

    #[tokio::test(start_paused = true)]
    async fn reads_that_overlap_a_write_are_not_kept() {
        let (mut cache, now) = (Cache::default(), Instant::now());
        let writes = cache.writes();
        cache.written(b"x", b"");
        cache.insert(b"a".into(), &request("a", ""), response(1), writes, now);
        assert_eq!(cache.count(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn size_and_age_are_limited() {
        let (mut cache, now) = (Cache::default(), Instant::now());
        add(&mut cache, "a", "", BYTES_MAX / 2, now);
        add(&mut cache, "b", "", BYTES_MAX / 4, now);
        let later = now + AGE_MAX / 2;
        assert!(cache.get(&b"a".to_vec(), later).is_some());
        add(&mut cache, "c", "", BYTES_MAX / 3, later);
        assert!(cache.get(&b"b".to_vec(), later).is_none(), "the least recently used one is left");
        assert!(cache.get(&b"a".to_vec(), later).is_some());
        assert!(cache.get(&b"a".to_vec(), now + AGE_MAX).is_none());
        assert!(cache.get(&b"c".to_vec(), now + AGE_MAX).is_some());
        assert_eq!((cache.hits, cache.misses), (3, 2));
        for number in 0..=RESPONSES_MAX {
            add(&mut cache, &number.to_string(), "", 1, later);
        }
        assert_eq!(cache.count(), RESPONSES_MAX);
    }
}
