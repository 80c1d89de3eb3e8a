//! The JSON gateway of the v3 API: replays a recording of etcd 3.5.30, and follows streams.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};
use testbed::etcd::{ANSWER, Member};
use testbed::etcd_v3::{Client, run};
use testbed::http::HttpResponse;

use super::golden::{Exchange, exchanges};

const RECORDING: &str = include_str!("../../golden/etcd-v3.txt");
/// Fields whose values depend on the cluster or the run.
const VOLATILE: &[&str] = &[
    "cluster_id",
    "member_id",
    "raft_term",
    "dbSize",
    "dbSizeInUse",
    "leader",
    "raftIndex",
    "raftTerm",
    "raftAppliedIndex",
    "ID",
    "name",
    "peerURLs",
    "clientURLs",
];
/// Fields that 3.5.30 does not have. `error` belongs to older releases, the others to the status of
/// 3.6.
const NOT_RECORDED: &[&str] = &["dbSizeQuota", "storageVersion", "downgradeInfo", "error"];

fn post(member: &Member, path: &str, body: &str) -> HttpResponse {
    super::ask_json(member, "POST", path, body)
}

/// Removes the parts of an answer that differ between clusters.
fn comparable(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let own = |name: &str| VOLATILE.contains(&name);
            let field = |(name, value): (String, Value)| {
                let value = if own(&name) { Value::Null } else { comparable(value) };
                (name, value)
            };
            let kept =
                fields.into_iter().filter(|(name, _)| !NOT_RECORDED.contains(&name.as_str()));
            Value::Object(kept.map(field).collect())
        }
        Value::Array(values) => values.into_iter().map(comparable).collect(),
        plain @ (Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_)) => plain,
    }
}

#[test]
fn json_answers_match_the_recording() {
    let member = super::one_member("json-golden");
    let mut replayed = 0;
    for Exchange { command: typed, status, body: recorded } in exchanges(RECORDING) {
        let (path, body) = typed.split_once(" -d ").unwrap_or((&typed, ""));
        let answer = match body {
            "" => member.get(path).unwrap(),
            body => post(&member, path, body),
        };
        assert_eq!(answer.status, status, "{typed}: {}", answer.body);
        match serde_json::from_str(&recorded) {
            Ok(recorded) => {
                let seen = serde_json::from_str(&answer.body).unwrap();
                assert_eq!(comparable(seen), comparable(recorded), "{typed}");
                assert_eq!(answer.header("content-type"), Some("application/json"));
            }
            Err(_) => assert_eq!(answer.body, recorded, "{typed}"),
        }
        replayed += 1;
    }
    assert_eq!(replayed, 17, "the recording has that many");
}

#[test]
fn bad_json_requests_are_refused() {
    let member = super::one_member("json-bad");
    for (path, body, status, code, text) in [
        ("/v3/kv/put", "{", 400, 3, "the body is not JSON: EOF while parsing an object"),
        ("/v3/kv/put", "{\"key\":\"%\"}", 400, 3, "`key` is not in base64"),
        ("/v3/kv/put", "", 400, 3, "etcdserver: key is not provided"),
        ("/v3beta/kv/put", "{}", 400, 3, "etcdserver: key is not provided"),
        ("/v3/kv/nothing", "{}", 404, 5, "Not Found"),
        ("/v3/cluster/member/add", "{}", 400, 3, "etcdserver: given member URLs"),
        ("/v3/watch", "[]", 400, 3, "the body is not JSON: an object was expected"),
        ("/v3/maintenance/downgrade", "{}", 501, 12, "corebox: `Downgrade` is not supported yet"),
    ] {
        let answer = post(&member, path, body);
        assert_eq!(answer.status, status, "{path} {body}: {}", answer.body);
        let error: Value = serde_json::from_str(&answer.body).unwrap();
        let error = error.get("error").filter(|error| error.is_object()).unwrap_or(&error);
        assert_eq!(error["code"], code, "{path} {body}");
        assert!(error["message"].as_str().unwrap().starts_with(text), "{path} {body}: {error}");
    }
    assert_eq!(member.get("/v3/kv/range").unwrap().status, 501);
    let large = format!("{{\"key\":\"YQ==\",\"value\":\"{}\"}}", "A".repeat(2_400_000));
    let refused = post(&member, "/v3/kv/put", &large);
    assert_eq!((refused.status, refused.json().is_err()), (400, true));
    assert!(refused.body.contains("etcdserver: request is too large"), "{}", refused.body);
    let huge = format!("{{\"key\":\"YQ==\",\"value\":\"{}\"}}", "A".repeat(4_190_000));
    let refused = post(&member, "/v3/kv/put", &huge);
    assert_eq!(refused.status, 429, "{}", refused.body);
}

/// A request whose body is still open while its answer arrives.
struct Stream {
    answers: BufReader<TcpStream>,
}

impl Stream {
    fn open(member: &Member, path: &str) -> Self {
        let mut stream = TcpStream::connect(member.client).unwrap();
        stream.set_read_timeout(Some(ANSWER)).unwrap();
        let head = format!("POST {path} HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n");
        stream.write_all(head.as_bytes()).unwrap();
        Self { answers: BufReader::new(stream) }
    }

    fn say(&mut self, text: &str) {
        let chunk = format!("{:x}\r\n{text}\r\n", text.len());
        self.answers.get_mut().write_all(chunk.as_bytes()).unwrap();
    }

    /// Ends the request body; the answer continues.
    fn end_request(&mut self) {
        self.answers.get_mut().write_all(b"0\r\n\r\n").unwrap();
    }

    /// Waits for the next line of JSON.
    fn next(&mut self) -> Value {
        loop {
            let mut line = String::new();
            assert!(self.answers.read_line(&mut line).unwrap() > 0, "the answer has ended");
            if line.starts_with('{') {
                return serde_json::from_str(&line).unwrap();
            }
        }
    }
}

#[test]
fn json_watch_continues_after_the_request_ends() {
    let member = super::one_member("json-watch");
    let put =
        |value: &str| run(async { Client::new(member.client).put("foo", value).await.unwrap() });
    let mut stream = Stream::open(&member, "/v3/watch");
    stream.say("{\"create_request\": {\"key\":\"Zm9v\",");
    stream.say("\"prev_kv\":true}}");
    let created = stream.next();
    assert_eq!(created["result"]["created"], true, "{created}");
    assert_eq!(created["result"]["header"]["revision"], "1");
    put("1").unwrap();
    let response = stream.next();
    let kv = json!({
        "key": "Zm9v", "create_revision": "2", "mod_revision": "2", "version": "1", "value": "MQ=="
    });
    assert_eq!(response["result"]["events"], json!([{ "kv": kv }]));
    stream.say("{\"progress_request\":{}}\n{\"cancel_request\":{\"watch_id\":\"7\"}}");
    let progress = stream.next();
    assert_eq!(progress["result"]["watch_id"], "-1", "{progress}");
    stream.end_request();
    put("2").unwrap();
    let response = stream.next();
    assert_eq!(response["result"]["events"][0]["prev_kv"]["value"], "MQ==", "{response}");
}

#[test]
fn json_lease_stream_reports_bad_requests() {
    let member = super::one_member("json-lease");
    let granted = post(&member, "/v3/lease/grant", r#"{"TTL":600,"ID":7}"#).json().unwrap();
    assert_eq!((&granted["ID"], &granted["TTL"]), (&json!("7"), &json!("600")));
    let kept = post(&member, "/v3/lease/keepalive", r#"{"ID":"7"}"#);
    let kept: Value = serde_json::from_str(kept.body.trim()).unwrap();
    assert_eq!(kept["result"]["TTL"], "600");
    for path in ["/v3/lease/timetolive", "/v3/kv/lease/timetolive"] {
        let left = post(&member, path, r#"{"ID":"7","keys":true}"#).json().unwrap();
        assert_eq!(left["grantedTTL"], "600", "{path}");
    }
    let mut stream = Stream::open(&member, "/v3/lease/keepalive");
    stream.say(r#"{"ID":7}"#);
    assert_eq!(stream.next()["result"]["ID"], "7");
    stream.say(r#"{"ID":"seven"}"#);
    let error = stream.next();
    assert_eq!(error["error"]["code"], 3);
    assert_eq!(error["error"]["message"], "`ID` is not a number of 64 bits");
}
