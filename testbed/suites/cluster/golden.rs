//! Replays a recording of etcd 3.4.23 and compares every answer.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};

use testbed::etcd::{ANSWER, Member};
use testbed::http::{self, HttpResponse, Request};
use testbed::wait;

const RECORDING: &str = include_str!("../../golden/etcd-v2.txt");
/// Client and peer port of the recorded member.
pub(super) const RECORDED_PORTS: (u16, u16) = (12379, 12380);
/// Id of the recorded member, which follows from its URL.
const RECORDED_MEMBER: &str = "ddd67b312462fd7b";
/// Id of the recorded cluster, which follows from its URL.
pub(super) const RECORDED_CLUSTER: &str = "a7ef944b95711739";

/// Users of the recording, and the headers that prove them.
const LOGINS: &[(&str, &str)] = &[("root:x", "Basic cm9vdDp4"), ("bob:b", "Basic Ym9iOmI=")];

/// Commands of the recording that this test skips.
const SKIPPED: &[&str] = &[
    // Numbers that change with time; the suite's module `operator` checks them.
    "/v2/stats/",
    "/debug/",
];

/// An answer that differs from the recording on purpose.
pub(super) struct Difference {
    pub(super) request: &'static str,
    pub(super) reason: &'static str,
    pub(super) status: u16,
    pub(super) body: &'static str,
}

impl Difference {
    /// Checks that the request was recorded, and with another status or body.
    pub(super) fn check(&self, recorded: Option<(u16, &str)>) {
        let Self { request, reason, status, body } = *self;
        let recorded = recorded.unwrap_or_else(|| panic!("{request} is not recorded"));
        assert_ne!(recorded, (status, body), "{request}: {reason}");
    }
}

const DIFFERENCES: &[Difference] = &[
    Difference {
        request: "/v2/keys/a/b -u bob:b",
        reason: "users and roles are not keys, so their changes do not raise the index",
        status: 404,
        body: "{\"errorCode\":100,\"message\":\"Key not found\",\"cause\":\"/a\",\"index\":1114}\n",
    },
    Difference {
        request: "/version",
        reason: "the version is that of the behaviour that clients can expect",
        status: 200,
        body: r#"{"etcdserver":"3.5.30","etcdcluster":"3.5.0"}"#,
    },
    Difference {
        request: "/health",
        reason: "it has a reason, as in 3.5",
        status: 200,
        body: r#"{"health":"true","reason":""}"#,
    },
    Difference {
        request: "/v2/keys -XGET",
        reason: "a listing is always sorted; etcd's order is random",
        status: 200,
        body: "{\"action\":\"get\",\"node\":{\"dir\":true,\"nodes\":[\
               {\"key\":\"/dir\",\"dir\":true,\"modifiedIndex\":6,\"createdIndex\":6},\
               {\"key\":\"/o\",\"value\":\"1100\",\"modifiedIndex\":1113,\"createdIndex\":1113},\
               {\"key\":\"/q\",\"dir\":true,\"modifiedIndex\":8,\"createdIndex\":8}]}}\n",
    },
];

/// A recorded command and its answer.
pub(super) struct Exchange {
    pub(super) command: String,
    pub(super) status: u16,
    pub(super) body: String,
}

/// Parses a recording: the status follows the body, on its own line if the body ends with a
/// newline.
pub(super) fn exchanges(recording: &str) -> Vec<Exchange> {
    let mut found = Vec::new();
    let mut open: Option<(String, String)> = None;
    for line in recording.lines() {
        if let Some(command) = line.strip_prefix("$ curl http://127.0.0.1:12379") {
            open = Some((command.to_owned(), String::new()));
            continue;
        }
        let Some((command, body)) = &mut open else { continue };
        let status = line.strip_suffix(']').and_then(|line| line.rsplit_once('['));
        let status = status.and_then(|(text, code)| Some((text, code.parse::<u16>().ok()?)));
        if let Some((text, status)) = status {
            body.push_str(text.trim_suffix(' '));
            found.push(Exchange { command: command.clone(), status, body: body.clone() });
            open = None;
        } else {
            body.push_str(line);
            body.push('\n');
        }
    }
    found
}

/// Sends the request of a recorded `curl` command.
fn ask(member: &Member, command: &str) -> HttpResponse {
    let mut words = command.split(' ');
    let path = words.next().unwrap();
    let (mut method, mut kind, mut form) = ("GET", "application/x-www-form-urlencoded", Vec::new());
    let mut login = None;
    while let Some(word) = words.next() {
        match word {
            "-d" => form.push(words.next().unwrap()),
            "-H" => kind = words.by_ref().nth(1).unwrap(),
            "-u" => {
                let user = words.next().unwrap();
                login = LOGINS.iter().find(|(known, _)| *known == user).map(|(_, header)| *header);
                assert!(login.is_some(), "{user} is unknown");
            }
            "--max-time" => drop(words.next()),
            _ => method = word.strip_prefix("-X").unwrap(),
        }
    }
    let form = form.join("&");
    let body = (!form.is_empty()).then_some((kind, form.as_str()));
    http::ask_local_as(member.client, login, &Request { method, path, body }, ANSWER).unwrap()
}

/// Replaces the expiration times.
pub(super) fn without_expiration(body: &str) -> String {
    let mut parts = body.split("\"expiration\":\"");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        text.push_str("\"expiration\":\"T\"");
        text.push_str(part.split_once('"').map_or("", |(_, rest)| rest));
    }
    text
}

/// Starts a member at the recorded address, or at another one if that is taken. Returns it with its id.
pub(super) fn recorded_member(test_env: &testbed::etcd::TestEnv) -> (Member, String) {
    let place = |port| SocketAddrV4::new(Ipv4Addr::LOCALHOST, port);
    let (client, peer) = (place(RECORDED_PORTS.0), place(RECORDED_PORTS.1));
    let free = TcpListener::bind(client).is_ok() && TcpListener::bind(peer).is_ok();
    let member = if free {
        Member::at(&test_env.dir, "default", client, peer)
    } else {
        Member::new(test_env, "default").unwrap()
    };
    let listed = member.listed();
    let mut member = member.flag("initial-cluster", listed);
    member.start_healthy().unwrap();
    let members = member.json("/v2/members").unwrap();
    let id = members["members"][0]["id"].as_str().unwrap().to_owned();
    (member, id)
}

/// Replaces the recorded addresses and member id with those of `member`.
pub(super) fn relocated(text: &str, member: &Member, own_id: &str) -> String {
    text.replace("127.0.0.1:12379", &member.client.to_string())
        .replace("127.0.0.1:12380", &member.peer.to_string())
        .replace(RECORDED_MEMBER, own_id)
}

/// Returns the names of the headers, as spelled.
fn names(head: &str) -> BTreeSet<&str> {
    head.lines().filter_map(|line| Some(line.split_once(": ")?.0)).collect()
}

#[test]
fn v2_answers_match_the_recording() {
    let test_env = super::test_env("golden");
    let (member, id) = recorded_member(&test_env);
    if member.client.port() == RECORDED_PORTS.0 {
        assert_eq!(id, RECORDED_MEMBER, "the number follows from the URL");
    }
    check_headers_of_the_first_response(&member);
    let (mut wrong, mut replayed) = (Vec::new(), 0);
    for exchange in exchanges(RECORDING) {
        let Exchange { command, status, body } = &exchange;
        if SKIPPED.iter().any(|part| command.contains(part)) {
            continue;
        }
        if command.contains("waitIndex=8") {
            for number in 1..=1100 {
                member.set("/o", &number.to_string()).unwrap();
            }
        }
        let body = without_expiration(&relocated(body, &member, &id));
        let difference = DIFFERENCES.iter().find(|known| known.request == *command);
        let (status, body) = match difference {
            Some(known) => (known.status, known.body.to_owned()),
            None => (*status, body),
        };
        let same = |answer: &HttpResponse| {
            answer.status == status && without_expiration(&answer.body) == body
        };
        let mut answer = ask(&member, command);
        if command == "/v2/keys/t" && status == 404 {
            answer = wait::until("the key with no time to live to go", ANSWER, || {
                let answer = ask(&member, command);
                if same(&answer) { Ok(answer) } else { Err(answer.body) }
            })
            .unwrap();
        } else if command == "/v2/keys/t" && answer.status == 404 {
            // etcd removes expired keys twice a second; CoreBox may have removed it immediately.
            continue;
        }
        if command.contains("waitIndex=8") {
            check_headers_of_the_refusal(&answer);
        }
        if !same(&answer) {
            let reason = difference.map_or("", |known| known.reason);
            let got = format!("{} {}", answer.status, without_expiration(&answer.body));
            wrong.push(format!("{command} {reason}\n  recorded: {status} {body}\n  got: {got}"));
        }
        replayed += 1;
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(replayed > 50, "only {replayed} lines were replayed");
}

fn check_headers_of_the_first_response(member: &Member) {
    // The recording keeps the CRLF line ends of the headers.
    let (recorded, body) = RECORDING.split_once("\r\n\r\n").unwrap();
    let answer = member.put("/message", "value=Hello").unwrap();
    assert_eq!(answer.status, 201);
    assert_eq!(answer.body.lines().next(), body.lines().next());
    assert_eq!(names(&answer.head), names(recorded));
    assert_eq!(answer.header("X-Etcd-Index"), Some("4"));
    assert_eq!(answer.header("Content-Type"), Some("application/json"));
    if member.client.port() == RECORDED_PORTS.0 {
        assert_eq!(answer.header("X-Etcd-Cluster-Id"), Some(RECORDED_CLUSTER));
    }
}

fn check_headers_of_the_refusal(answer: &HttpResponse) {
    let recorded = RECORDING.split("HTTP/1.1 400 Bad Request").nth(1).unwrap();
    let recorded = recorded.split("$ curl").next().unwrap();
    assert_eq!(names(&answer.head), names(recorded));
    assert_eq!(answer.header("X-Etcd-Index"), Some("1113"));
}

#[test]
fn known_differences_still_differ() {
    let recorded = exchanges(RECORDING);
    for known in DIFFERENCES {
        let found = recorded.iter().find(|exchange| exchange.command == known.request);
        known.check(found.map(|found| (found.status, found.body.as_str())));
    }
}
