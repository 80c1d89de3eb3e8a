//! The client port as stock clients, scripts and dashboards see it.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddrV4, TcpStream};

use testbed::etcd::{ANSWER, Member};
use testbed::etcd_v3::{Client, run};
use testbed::wait;

fn etcdctl(endpoint: &str, words: &[&str]) -> String {
    crate::stock_etcdctl("3")
        .arg(format!("--endpoints={endpoint}"))
        .args(words)
        .run(ANSWER)
        .unwrap()
}

/// Sends a `GET` over HTTP/1.1; the answer may be chunked.
fn get(member: SocketAddrV4, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(member).unwrap();
    stream.set_read_timeout(Some(ANSWER)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: lab\r\n\r\n").unwrap();
    stream
}

/// Reads until the text ends with `end`.
fn read_until(stream: &mut TcpStream, end: &str) -> String {
    let (mut text, mut byte) = (String::new(), [0]);
    while !text.ends_with(end) {
        stream.read_exact(&mut byte).unwrap();
        text.push(byte[0].into());
    }
    text
}

#[test]
fn stock_etcdctl_may_name_an_endpoint_by_url_or_socket() {
    let test_env = super::test_env("authority");
    let socket = format!("unix://{}", test_env.dir.join("s").display());
    let members = super::started_with(&test_env, &["a", "b"], |member| {
        let urls = format!("http://{}", member.client);
        let urls = if member.name == "a" { format!("{urls},{socket}") } else { urls };
        member.flag("listen-client-urls", urls)
    });
    let leader = members[0].leader().unwrap();
    let (leads, other): (Vec<_>, Vec<_>) = members.iter().partition(|one| one.name == leader);
    for endpoint in [format!("http://{}", members[0].client), socket] {
        assert_eq!(etcdctl(&endpoint, &["put", "k", "1"]), "OK\n");
        assert_eq!(etcdctl(&endpoint, &["get", "k"]), "k\n1\n");
        assert!(etcdctl(&endpoint, &["endpoint", "status"]).starts_with(&endpoint));
        assert!(etcdctl(&endpoint, &["endpoint", "hashkv"]).starts_with(&endpoint));
        let defragmented = format!("Finished defragmenting etcd member[{endpoint}]\n");
        assert_eq!(etcdctl(&endpoint, &["defrag"]), defragmented);
    }
    let to = other[0].json("/v2/stats/self").unwrap()["id"].as_str().unwrap().to_owned();
    let moved = etcdctl(&format!("http://{}", leads[0].client), &["move-leader", &to]);
    assert!(moved.starts_with("Leadership transferred from "), "{moved}");
}

#[test]
fn member_survives_a_closed_log_pipe() {
    let words = ["bash", "-c", "exec \"$@\" 2> >(head -1)", "--"].map(String::from);
    let member = super::started_with(&super::test_env("log-reader"), &["one"], |member| {
        member.within(&words)
    })
    .remove(0);
    let answer = super::ask_json(&member, "PUT", "/config/local/log", r#"{"Level":"DEBUG"}"#);
    assert_eq!(answer.status, 204);
    member.set("/k", "1").unwrap();
    assert_eq!(member.value("/k").unwrap(), "1");
}

#[test]
fn calls_wait_while_a_leader_is_elected() {
    let mut members = super::three_members("elected");
    members.iter_mut().for_each(Member::kill);
    for member in &mut members {
        member.start().unwrap();
    }
    wait::until("the port to be open", ANSWER, || members[0].get("/version")).unwrap();
    let mut refused = Vec::new();
    run(async {
        let client = Client::new(members[0].client);
        loop {
            let mut request = tonic::Request::new(super::v3::all("k"));
            request.metadata_mut().insert("hasleader", "true".parse().unwrap());
            match client.kv.clone().range(request).await {
                Ok(_) => break,
                Err(status) => refused.push(status.message().to_owned()),
            }
            assert!(refused.len() < 5, "{refused:?}");
        }
    })
    .unwrap();
}

#[test]
fn long_poll_breaks_off_when_the_member_stops() {
    let mut member = super::one_member("broken-poll");
    let mut polls =
        ["", "&stream=true"].map(|more| get(member.client, &format!("/v2/keys/k?wait=true{more}")));
    for poll in &mut polls {
        assert!(read_until(poll, "\r\n\r\n").starts_with("HTTP/1.1 200 OK\r\n"));
    }
    member.terminate().unwrap();
    for mut poll in polls {
        let mut rest = Vec::new();
        // The connection may be closed or reset. Either way the final empty chunk is missing.
        poll.read_to_end(&mut rest).ok();
        assert_eq!(String::from_utf8(rest).unwrap(), "");
    }
    assert!(member.ended(ANSWER).unwrap().success());
}

#[test]
fn silent_connections_are_probed() {
    let member = super::one_member("keepalive");
    let mut poll = get(member.client, "/v2/keys/k?wait=true");
    read_until(&mut poll, "\r\n\r\n");
    let shown = |address: SocketAddrV4| {
        let ip = u32::from_ne_bytes(address.ip().octets());
        format!("{ip:08X}:{:04X}", address.port())
    };
    let std::net::SocketAddr::V4(client) = poll.local_addr().unwrap() else { panic!("not IPv4") };
    let ends = format!("{} {}", shown(member.client), shown(client));
    wait::until("a keep-alive timer", ANSWER, || {
        let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let line = table.lines().find(|line| line.contains(&ends)).unwrap().to_owned();
        // The kind of the running timer: 2 is keep-alive (`proc_net_tcp`).
        let timer = line.split_whitespace().nth(5).unwrap();
        if timer.starts_with("02:") { Ok(()) } else { Err(line) }
    })
    .unwrap();
}

/// Metrics of the dashboard and the alert rules in etcd's repository, without those of bbolt.
const EXPECTED: &[&str] = &[
    "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"}",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_mvcc_delete_total 1",
    "etcd_mvcc_put_total 2",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_network_peer_received_bytes_total{From=\"",
    "etcd_network_peer_round_trip_time_seconds_bucket{To=\"",
    "etcd_network_peer_sent_bytes_total{To=\"",
    "etcd_network_peer_sent_failures_total{To=\"",
    "etcd_server_has_leader 1",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_failed_total",
    "etcd_server_proposals_pending",
    "etcd_server_quota_backend_bytes 2147483648",
    "process_resident_memory_bytes",
];

#[test]
fn metrics_fill_the_dashboard_of_etcd() {
    let members = super::started(&super::test_env("dashboard"), &["a", "b"]);
    let leader = members[0].leader().unwrap();
    let member = members.iter().find(|member| member.name == leader).unwrap();
    let endpoint = member.client.to_string();
    etcdctl(&endpoint, &["put", "k", "1"]);
    etcdctl(&endpoint, &["put", "k", "2"]);
    etcdctl(&endpoint, &["del", "k"]);
    let page = member.get("/metrics").unwrap().body;
    for name in EXPECTED {
        let line = page.lines().find(|line| line.starts_with(name));
        let value = line.and_then(|line| line.rsplit_once(' ')).map(|(_, value)| value);
        assert!(value.is_some(), "{name} is missing");
        let traffic = name.contains("_bytes_total");
        assert!(!traffic || value != Some("0"), "{name} is 0");
    }
    let put = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
    for line in [
        format!("grpc_server_started_total{{{put}}} 2"),
        format!("grpc_server_handled_total{{grpc_code=\"OK\",{put}}} 2"),
        format!("grpc_server_handled_total{{grpc_code=\"Unavailable\",{put}}} 0"),
        format!("grpc_server_msg_received_total{{{put}}} 2"),
        format!("grpc_server_msg_sent_total{{{put}}} 2"),
        format!("grpc_server_handling_seconds_count{{{put}}} 2"),
    ] {
        assert!(page.lines().any(|found| found == line), "{line} is missing in {page}");
    }
}

#[test]
fn stock_etcdctl_shows_why_users_cannot_be_enabled() {
    let member = super::one_member("no-root");
    let program = crate::stock_etcdctl("2");
    let endpoint = format!("--endpoints=http://{}", member.client);
    let refused = program.arg(endpoint).args(["auth", "enable"]).finish(ANSWER).unwrap();
    let output = refused.stdout + &refused.stderr;
    assert_eq!(output.trim(), "auth: No root user available, please create one");
}

#[test]
fn duplicate_url_is_accepted() {
    let twice = |member: Member| {
        let (client, peer) = (member.client, member.peer);
        let member = member.flag("listen-client-urls", format!("http://{client},http://{client}"));
        member.flag("listen-peer-urls", format!("http://{peer},http://{peer}"))
    };
    let member = super::started_with(&super::test_env("twice"), &["one"], twice).remove(0);
    member.set("/k", "1").unwrap();
}

#[test]
fn members_compare_their_data() {
    let members = super::started_with(&super::test_env("compared"), &["a", "b", "c"], |member| {
        let member = member.flag("experimental-initial-corrupt-check", "true");
        member.flag("experimental-corrupt-check-time", "200ms").flag("log-level", "debug")
    });
    run(async { Client::new(members[0].client).put("k", "1").await.unwrap() }).unwrap();
    wait::until("two others to be compared", ANSWER, || {
        let output: Vec<_> = members.iter().map(|member| member.log().unwrap()).collect();
        let compared = |output: &String| output.contains("revision=2 compared=2");
        if output.iter().any(compared) { Ok(()) } else { Err(output.concat()) }
    })
    .unwrap();
    assert_eq!(members[0].get("/health").unwrap().status, 200);
}

#[test]
fn names_of_v2_users_and_roles_are_decoded() {
    let member = super::one_member("v2-names");
    for (path, body) in [
        ("/v2/auth/users/Build%20Robot", r#"{"user":"Build Robot","password":"pw"}"#),
        ("/v2/auth/roles/caf%C3%A9", r#"{"role":"café"}"#),
    ] {
        assert_eq!(super::ask_json(&member, "PUT", path, body).status, 201, "{path}");
        assert_eq!(member.get(path).unwrap().status, 200, "{path}");
    }
}

#[test]
fn learner_says_that_it_is_one() {
    let test_env = super::test_env("learner-status");
    let one =
        super::started_with(&test_env, &["one"], |one| one.flag("strict-reconfig-check", "0"));
    let two = Member::new(&test_env, "two").unwrap();
    let add = format!(r#"{{"peerURLs":["http://{}"],"isLearner":true}}"#, two.peer);
    let post =
        |member: &Member, path, body| super::ask_json(member, "POST", path, body).json().unwrap();
    post(&one[0], "/v3/cluster/member/add", &add);
    let listed = format!("{},{}", one[0].listed(), two.listed());
    let mut two = two.flag("initial-cluster", listed).flag("initial-cluster-state", "existing");
    two.start_healthy().unwrap();
    for (member, is_learner, status) in [(&one[0], None, 200), (&two, Some(true), 503)] {
        assert_eq!(post(member, "/v3/maintenance/status", "{}")["isLearner"].as_bool(), is_learner);
        assert_eq!(member.get("/readyz/non_learner").unwrap().status, status);
    }
}
