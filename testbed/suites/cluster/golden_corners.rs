//! Replays a recording of corner cases in etcd 3.4.23's v2 API: malformed forms, senseless
//! parameters, unknown methods and paths, and every header.

use std::collections::BTreeMap;

use serde_json::Value;
use testbed::etcd::Member;
use testbed::http::{HttpResponse, Request};

use super::golden::{
    Difference, RECORDED_CLUSTER, RECORDED_PORTS, recorded_member, relocated, without_expiration,
};

const RECORDING: &str = include_str!("../../golden/etcd-v2-corners.txt");
/// Headers that every HTTP answer has, or that depend on its length.
const NOT_RECORDED: &[&str] = &[
    "Date",
    "Content-Length",
    "Connection",
    "Access-Control-Allow-Headers",
    "Access-Control-Allow-Methods",
    "Access-Control-Allow-Origin",
];

const UNCLEAN: &str = "a path is cleaned without sending the client to another place";
const SUPERSET: &str = "the version whose behaviour clients can expect is 3.5";

const DIFFERENCES: &[Difference] = &[
    Difference { request: "GET /v2/keys//a", reason: UNCLEAN, status: 200, body: A },
    Difference { request: "GET /v2/keys/./a", reason: UNCLEAN, status: 200, body: A },
    Difference { request: "GET /v2/keys/x/../a", reason: UNCLEAN, status: 200, body: A },
    Difference {
        request: "GET /version",
        reason: SUPERSET,
        status: 200,
        body: r#"{"etcdserver":"3.5.30","etcdcluster":"3.5.0"}"#,
    },
    Difference {
        request: "GET /health",
        reason: SUPERSET,
        status: 200,
        body: r#"{"health":"true","reason":""}"#,
    },
];

/// The last recorded value of the key `/a`.
const A: &str = "{\"action\":\"get\",\"node\":{\"key\":\"/a\",\"value\":\"2\",\
                 \"modifiedIndex\":22,\"createdIndex\":19}}\n";

/// A recorded request and its answer.
struct Exchange {
    request: String,
    status: u16,
    headers: BTreeMap<String, String>,
    body: String,
}

/// Parses the recording; its first lines describe the format.
fn exchanges() -> Vec<Exchange> {
    let (_, recorded) = RECORDING.split_once("\n\n").unwrap();
    recorded.trim_end().split("\n\n").map(exchange).collect()
}

fn exchange(text: &str) -> Exchange {
    let mut lines = text.lines();
    let request = lines.next().unwrap().strip_prefix("> ").unwrap().to_owned();
    let status = lines.next().unwrap().strip_prefix("< ").unwrap().parse().unwrap();
    let (mut headers, mut body) = (BTreeMap::new(), String::new());
    for line in lines {
        match line.split_at(2) {
            ("< ", header) => {
                let (name, value) = header.split_once(": ").unwrap();
                headers.insert(name.to_owned(), value.to_owned());
            }
            ("= ", text) => body = format!("{text}\n"),
            ("~ ", text) => text.clone_into(&mut body),
            other => panic!("{other:?} is not a line of a recording"),
        }
    }
    Exchange { request, status, headers, body }
}

/// Sends a recorded request.
fn ask(member: &Member, request: &str) -> HttpResponse {
    let mut words = request.splitn(3, ' ');
    let (method, path) = (words.next().unwrap(), words.next().unwrap());
    let body = words.next().map(|body| match body.strip_prefix('[') {
        Some(rest) => {
            let (kind, body) = rest.split_once(']').unwrap();
            (kind, body.trim_prefix(' '))
        }
        None => ("application/x-www-form-urlencoded", body),
    });
    member.ask(&Request { method, path, body }).unwrap()
}

/// Returns the headers that a recording would contain.
fn headers(answer: &HttpResponse) -> BTreeMap<String, String> {
    let pairs = answer.head.lines().filter_map(|line| line.split_once(": "));
    let kept = pairs.filter(|(name, _)| !NOT_RECORDED.contains(name));
    kept.map(|(name, value)| {
        let value = if name.starts_with("X-Raft-") { "N" } else { value };
        (name.to_owned(), value.to_owned())
    })
    .collect()
}

/// Parses a body as JSON: etcd escapes a few characters that need no escape.
fn comparable(body: &str) -> Result<Value, String> {
    let parsed = serde_json::from_str(&without_expiration(body));
    parsed.map(with_initial_ttls).map_err(|_| body.to_owned())
}

/// Rounds TTLs up to their initial values, which are all multiples of 100.
fn with_initial_ttls(value: Value) -> Value {
    match value {
        Value::Array(list) => list.into_iter().map(with_initial_ttls).collect(),
        Value::Object(fields) => fields
            .into_iter()
            .map(|(name, value)| match value.as_u64().filter(|_| name == "ttl") {
                Some(left) => (name, left.next_multiple_of(100).into()),
                None => (name, with_initial_ttls(value)),
            })
            .collect(),
        plain @ (Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_)) => plain,
    }
}

#[test]
fn corner_cases_match_the_recording() {
    let test_env = super::test_env("corners");
    let (member, id) = recorded_member(&test_env);
    let cluster = member.get("/v2/members").unwrap();
    let cluster = cluster.header("X-Etcd-Cluster-Id").unwrap().to_owned();
    if member.client.port() == RECORDED_PORTS.0 {
        assert_eq!(cluster, RECORDED_CLUSTER, "the number follows from the URL");
    }
    let mut wrong = Vec::new();
    for exchange in exchanges() {
        let request = relocated(&exchange.request, &member, &id);
        let known = DIFFERENCES.iter().find(|known| known.request == exchange.request);
        let status = known.map_or(exchange.status, |known| known.status);
        let body = known.map_or(exchange.body, |known| known.body.to_owned());
        let body = relocated(&body, &member, &id);
        let expected = exchange.headers;
        let answer = ask(&member, &request);
        let got = headers(&answer);
        let same_headers = known.is_some() || relocated_headers(&expected, &cluster) == got;
        // The final newline counts: some of etcd's answers have one, others do not.
        let same_end = answer.body.ends_with('\n') == body.ends_with('\n');
        if answer.status != status
            || comparable(&answer.body) != comparable(&body)
            || !same_headers
            || !same_end
        {
            wrong.push(format!(
                "{request}\n  recorded: {status} {expected:?} {body:?}\n  got: {} {got:?} {:?}",
                answer.status, answer.body,
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn relocated_headers(
    recorded: &BTreeMap<String, String>,
    cluster: &str,
) -> BTreeMap<String, String> {
    let place = |(name, value): (&String, &String)| {
        (name.clone(), value.replace(RECORDED_CLUSTER, cluster))
    };
    recorded.iter().map(place).collect()
}

#[test]
fn known_corner_differences_still_differ() {
    let recorded = exchanges();
    assert!(recorded.len() > 200, "only {} lines were recorded", recorded.len());
    for known in DIFFERENCES {
        let found = recorded.iter().find(|exchange| exchange.request == known.request);
        known.check(found.map(|found| (found.status, found.body.as_str())));
    }
}
