//! Accepted differences between our member and etcd, each with its reason and the requests that it
//! concerns. Any other difference is a bug.

use serde_json::Value;

use crate::differential::v2::waits;
use crate::differential::{ApiRequest, ApiResponse, each_field};

struct AcceptedDifference {
    #[expect(dead_code, reason = "documents the entry")]
    why: &'static str,
    /// Returns `true` for the requests that it concerns.
    applies: fn(&ApiRequest) -> bool,
    /// Makes two responses equal, ours and theirs, if they have no other difference.
    normalize: fn(&ApiRequest, &mut ApiResponse, &mut ApiResponse),
}

const KNOWN: &[AcceptedDifference] = &[
    AcceptedDifference {
        why: "without `sorted`, etcd lists a directory in the random order of a map of Go",
        applies: |request| {
            let listed = request.path.starts_with("/v2/keys") && !waits(request);
            listed && !request.path.contains("sorted=true")
        },
        normalize: |_, ours, theirs| {
            for seen in [ours, theirs] {
                each_field(&mut seen.body, &mut |name, value| {
                    if let ("nodes", Value::Array(nodes)) = (name, value) {
                        nodes.sort_by_key(|node| node["key"].to_string());
                    }
                });
            }
        },
    },
    AcceptedDifference {
        why: "etcd sends the removal of a key twice to a stream of exactly that key",
        applies: |request| waits(request) && streams(request),
        normalize: |_, _, theirs| {
            if let Some(events) = theirs.body.as_array_mut() {
                events.dedup_by(|event, before| event == before && is_removal(event));
            }
        },
    },
    AcceptedDifference {
        why: "a request that waits below a removed directory receives the removal. In etcd this needs \
              an existing key, except for events from the history; our member cannot know that",
        applies: waits,
        normalize: |request, ours, theirs| {
            let (Some(events), Some(sent)) = (ours.body.as_array_mut(), theirs.body.as_array_mut())
            else {
                return;
            };
            let before = events.len();
            let index = |event: &Value| event["node"]["modifiedIndex"].clone();
            events.retain(|event| {
                !is_removal_above(event, waited_key(request))
                    || sent.iter().any(|one| index(one) == index(event))
            });
            if events.len() < before && !streams(request) {
                // The request has ended at our member, but still waits at etcd.
                sent.clear();
            }
        },
    },
    AcceptedDifference {
        why: "etcd sends old events of hidden keys to requests that wait above them, but no new \
              events; our member sends neither",
        applies: waits,
        normalize: |request, ours, theirs| {
            let first = theirs.body[0]["node"]["key"].as_str().unwrap_or_default();
            if is_from_history(theirs) && is_hidden(first, waited_key(request)) {
                ours.body = theirs.body.clone();
            }
        },
    },
    AcceptedDifference {
        why: "a stream whose first event is from the history receives no more events from etcd, \
              although the connection stays open; our member continues",
        applies: |request| waits(request) && streams(request),
        normalize: |_, ours, theirs| {
            if let Some(events) = ours.body.as_array_mut()
                && is_from_history(theirs)
            {
                events.truncate(1);
            }
        },
    },
    AcceptedDifference {
        why: "etcd sorts leases by expiration, which only the leader knows here; our member sorts them \
              by id",
        applies: |request| request.path == "/v3/lease/leases",
        normalize: |_, ours, theirs| {
            for seen in [ours, theirs] {
                if let Some(Value::Array(leases)) = seen.body.get_mut("leases") {
                    leases.sort_by_key(|lease| lease["ID"].to_string());
                }
            }
        },
    },
    AcceptedDifference {
        why: "etcd lists the keys of a lease in the random order of a map of Go",
        applies: |request| request.path == "/v3/lease/timetolive",
        normalize: |_, ours, theirs| {
            for seen in [ours, theirs] {
                if let Some(Value::Array(keys)) = seen.body.get_mut("keys") {
                    keys.sort_by_key(Value::to_string);
                }
            }
        },
    },
    AcceptedDifference {
        why: "3.5.1 refuses to hash at exactly the compacted revision; later versions compare members \
              there",
        applies: |request| request.path == "/etcdserverpb.Maintenance/HashKV",
        normalize: |_, ours, theirs| {
            let refused =
                theirs.body["message"] == "etcdserver: mvcc: required revision has been compacted";
            if refused && ours.body["hash_revision"] == ours.body["compact_revision"] {
                theirs.body = ours.body.clone();
            }
        },
    },
    AcceptedDifference {
        why: "the response to `HashKV` has `hash_revision` since 3.6, and ours has it too",
        applies: |request| request.path == "/etcdserverpb.Maintenance/HashKV",
        normalize: |_, ours, theirs| {
            for seen in [ours, theirs] {
                if let Some(fields) = seen.body.as_object_mut() {
                    fields.remove("hash_revision");
                }
            }
        },
    },
];

/// Removes the accepted differences from two responses.
pub(super) fn normalize(request: &ApiRequest, ours: &mut ApiResponse, theirs: &mut ApiResponse) {
    for known in KNOWN.iter().filter(|known| (known.applies)(request)) {
        (known.normalize)(request, ours, theirs);
    }
}

/// Returns the key that a request waits for.
fn waited_key(request: &ApiRequest) -> &str {
    let path = request.path.split('?').next().unwrap_or_default();
    path.strip_prefix("/v2/keys").unwrap_or_default().trim_end_matches('/')
}

fn streams(request: &ApiRequest) -> bool {
    request.path.contains("stream=true")
}

/// Returns `true` if the first change of a response is older than the request.
fn is_from_history(seen: &ApiResponse) -> bool {
    let begun: Option<i64> = seen.headers.get("x-etcd-index").and_then(|index| index.parse().ok());
    let first = seen.body[0]["node"]["modifiedIndex"].as_i64();
    first.is_some_and(|first| begun.is_some_and(|begun| first <= begun))
}

fn is_removal(event: &Value) -> bool {
    matches!(event["action"].as_str(), Some("delete" | "compareAndDelete"))
}

/// Returns `true` if the event removed a directory above `path`.
fn is_removal_above(event: &Value, path: &str) -> bool {
    let key = event["node"]["key"].as_str().unwrap_or_default();
    let below = path.strip_prefix(key).is_some_and(|rest| rest.starts_with('/'));
    below && is_removal(event) && event["prevNode"]["dir"] == true
}

/// Returns `true` if a key is hidden from requests for `path`.
fn is_hidden(key: &str, path: &str) -> bool {
    key.strip_prefix(path).is_some_and(|rest| rest.contains("/_"))
}
