//! Random requests of the v3 API, for few keys, so that they conflict.
//!
//! Left out, because 3.5.1 differs or because the result depends on time:
//!
//! - compactions without `physical`, during which 3.5.1 returns other hashes;
//! - watches from a negative revision, which 3.5.1 treats as the first and later versions refuse;
//! - watches with the id of a watch that a compaction has ended, which 3.5.1 never frees;
//! - leases that expire during a session.

use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::watch_create_request::FilterType;
use serde_json::{Value, json};

use crate::differential::ApiRequest;
use crate::differential::random::SeededRandom;

/// Keys in base64, for the gateway: empty, `\0`, `a`, `aa`, `ab`, `b`, `bc`, `c`.
const KEYS: &[&str] = &["", "AA==", "YQ==", "YWE=", "YWI=", "Yg==", "YmM=", "Yw=="];
/// The same keys, for gRPC.
const RAW_KEYS: &[&str] = &["", "\0", "a", "aa", "ab", "b", "bc", "c"];
const TARGETS: &[&str] = &["KEY", "VERSION", "CREATE", "MOD", "VALUE"];

/// Operation on both members.
#[derive(Debug, Clone, PartialEq)]
pub enum V3Operation {
    /// Sends an HTTP request.
    Http(ApiRequest),
    /// Creates a watch on the shared stream.
    Watch(pb::WatchCreateRequest),
    /// Cancels the watch at this position, if there is one.
    Cancel(usize),
    /// Requests the progress of the stream.
    Progress,
    /// Reads the hash of the keys at a revision.
    Hash(i64),
}

/// Returns the next operation for a store at this revision.
pub fn operation(random: &mut SeededRandom, revision: i64) -> V3Operation {
    match random.below(100) {
        0..3 => V3Operation::Watch(watch(random, revision)),
        3 if random.once_in(3) => {
            V3Operation::Cancel(usize::try_from(random.below(40)).unwrap_or(0))
        }
        4 if random.once_in(3) => V3Operation::Progress,
        5 | 6 => V3Operation::Hash(if random.once_in(3) { 0 } else { random.revision(revision) }),
        _ => V3Operation::Http(request(random, revision)),
    }
}

/// Returns the next HTTP request for a store at this revision.
pub(super) fn request(random: &mut SeededRandom, revision: i64) -> ApiRequest {
    let (path, body) = match random.below(20) {
        0..6 => ("/v3/kv/put", put(random)),
        6..11 => ("/v3/kv/range", range(random, revision)),
        11..13 => ("/v3/kv/deleterange", delete(random)),
        13..16 => ("/v3/kv/txn", txn(random, revision, 0)),
        16 if random.below(6) == 0 => (
            "/v3/kv/compaction",
            json!({ "revision": random.revision(revision), "physical": true }),
        ),
        16 | 17 => (
            "/v3/lease/grant",
            json!({ "ID": 1 + random.below(4), "TTL": 3000 + 1000 * random.below(3) }),
        ),
        18 if random.below(2) == 0 => ("/v3/lease/revoke", json!({ "ID": 1 + random.below(5) })),
        18 => ("/v3/lease/timetolive", json!({ "ID": 1 + random.below(5), "keys": true })),
        _ if random.below(2) == 0 => ("/v3/lease/keepalive", json!({ "ID": 1 + random.below(5) })),
        _ => ("/v3/lease/leases", json!({})),
    };
    ApiRequest {
        method: "POST",
        path: path.to_owned(),
        body: Some(("application/json", body.to_string())),
    }
}

fn watch(random: &mut SeededRandom, revision: i64) -> pb::WatchCreateRequest {
    let mut request = pb::WatchCreateRequest {
        key: random.one_of(RAW_KEYS).into(),
        prev_kv: random.once_in(2),
        progress_notify: random.once_in(4),
        fragment: random.once_in(4),
        ..pb::WatchCreateRequest::default()
    };
    if !random.once_in(3) {
        request.range_end = random.one_of(RAW_KEYS).into();
    }
    if random.once_in(2) {
        request.start_revision = random.revision(revision);
    }
    if random.once_in(6) {
        // Above the ids that the members assign.
        request.watch_id = 1000 + random.number(10);
    }
    for filter in [FilterType::Noput, FilterType::Nodelete] {
        if random.once_in(5) {
            request.filters.push(filter.into());
        }
    }
    if request.start_revision > 0 {
        // A watch with both filters receives no events, so its position is unknown.
        request.filters.truncate(1);
    }
    request
}

/// Returns a put and a delete of a watched key.
pub fn touch(key: &[u8]) -> Vec<ApiRequest> {
    let place = RAW_KEYS.iter().position(|raw| raw.as_bytes() == key).unwrap_or_default();
    // A watch treats an empty key as `\0`.
    let key = json!({ "key": KEYS[place.max(1)] });
    let ask = |path: &str| ApiRequest {
        method: "POST",
        path: path.to_owned(),
        body: Some(("application/json", key.to_string())),
    };
    vec![ask("/v3/kv/put"), ask("/v3/kv/deleterange")]
}

fn put(random: &mut SeededRandom) -> Value {
    let mut body = json!({ "key": random.one_of(KEYS), "prev_kv": random.below(2) == 0 });
    match random.below(8) {
        0 => body["ignore_value"] = json!(true),
        1 => body["ignore_lease"] = json!(true),
        2 => body["lease"] = json!(1 + random.below(5)),
        _ => {}
    }
    if random.below(6) > 0 {
        body["value"] = json!(random.one_of(&["MQ==", "Mg==", "Mw=="]));
    }
    body
}

fn range(random: &mut SeededRandom, revision: i64) -> Value {
    let mut body = json!({ "key": random.one_of(KEYS) });
    if random.below(3) > 0 {
        body["range_end"] = json!(random.one_of(KEYS));
    }
    for name in ["limit", "revision", "min_mod_revision", "max_mod_revision"] {
        if random.below(6) == 0 {
            body[name] = json!(random.revision(revision));
        }
    }
    for name in ["min_create_revision", "max_create_revision"] {
        if random.below(10) == 0 {
            body[name] = json!(random.revision(revision));
        }
    }
    for name in ["count_only", "keys_only", "serializable"] {
        body[name] = json!(random.below(6) == 0);
    }
    body["sort_order"] = json!(random.one_of(&["NONE", "ASCEND", "DESCEND"]));
    body["sort_target"] = json!(random.one_of(TARGETS));
    body
}

fn delete(random: &mut SeededRandom) -> Value {
    let mut body = json!({ "key": random.one_of(KEYS), "prev_kv": random.below(2) == 0 });
    if random.below(3) == 0 {
        body["range_end"] = json!(random.one_of(KEYS));
    }
    body
}

fn txn(random: &mut SeededRandom, revision: i64, depth: u64) -> Value {
    let compare: Vec<_> = (0..random.below(3)).map(|_| compare(random, revision)).collect();
    let success: Vec<_> =
        (0..random.below(4)).map(|_| txn_operation(random, revision, depth)).collect();
    let failure: Vec<_> =
        (0..random.below(4)).map(|_| txn_operation(random, revision, depth)).collect();
    json!({ "compare": compare, "success": success, "failure": failure })
}

fn txn_operation(random: &mut SeededRandom, revision: i64, depth: u64) -> Value {
    match random.below(7) {
        0..3 => json!({ "request_put": put(random) }),
        3 | 4 => json!({ "request_range": range(random, revision) }),
        5 => json!({ "request_delete_range": delete(random) }),
        _ if depth < 2 => json!({ "request_txn": txn(random, revision, depth + 1) }),
        _ => json!({ "request_put": put(random) }),
    }
}

fn compare(random: &mut SeededRandom, revision: i64) -> Value {
    let (target, field) = [
        ("VERSION", "version"),
        ("CREATE", "create_revision"),
        ("MOD", "mod_revision"),
        ("LEASE", "lease"),
        ("VALUE", "value"),
    ][usize::try_from(random.below(5)).unwrap_or_default()];
    let result = random.one_of(&["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]);
    let mut body = json!({ "key": random.one_of(KEYS), "target": target, "result": result });
    body[field] = match field {
        "value" => json!("MQ=="),
        "create_revision" | "mod_revision" if random.once_in(2) => json!(random.revision(revision)),
        _ => json!(random.below(5)),
    };
    if random.below(4) == 0 {
        body["range_end"] = json!(random.one_of(KEYS));
    }
    body
}
