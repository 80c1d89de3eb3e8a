//! Proxies and the gateway, as stock clients see them.

use std::net::SocketAddrV4;

use serde_json::{Value, json};
use testbed::etcd::{ANSWER, Member, START, TestEnv};
use testbed::http::{self, HttpResponse};
use testbed::process::Outcome;
use testbed::wait;

/// Makes a proxy whose `--initial-cluster` lists these members.
fn proxy(test_env: &TestEnv, members: &[Member], mode: &str) -> Member {
    let proxy = Member::new(test_env, "proxy").unwrap();
    proxy.flag("proxy", mode).flag("initial-cluster", super::initial_cluster(members))
}

/// Runs a stock client that knows only this endpoint.
fn etcdctl(at: SocketAddrV4, api: &str, words: &[&str]) -> Outcome {
    let program = crate::stock_etcdctl(api).arg(format!("--endpoints=http://{at}"));
    let program = if api == "2" { program.arg("--no-sync") } else { program };
    program.args(words).finish(ANSWER).unwrap()
}

/// Returns the output of a command that succeeds.
fn output_of(at: SocketAddrV4, api: &str, words: &[&str]) -> String {
    let outcome = etcdctl(at, api, words);
    assert!(outcome.status.success(), "{words:?}: {}", outcome.stderr);
    outcome.stdout
}

/// Waits until a stock v3 client reads `value` from a key.
fn wait_for_key(at: SocketAddrV4, key: &str, value: &str) {
    wait::until("a client to get a key", START, || {
        let outcome = etcdctl(at, "3", &["get", key, "--print-value-only"]);
        if outcome.stdout.trim() == value { Ok(()) } else { Err(outcome.stderr) }
    })
    .unwrap();
}

/// Parses the body of an error answer.
fn json_of(answer: &HttpResponse) -> Value {
    serde_json::from_str(&answer.body).unwrap_or_default()
}

#[test]
fn proxy_serves_stock_clients_after_losing_a_member() {
    let test_env = super::test_env("proxy");
    let mut members = super::started(&test_env, &["a", "b", "c"]);
    let mut proxy = proxy(&test_env, &members, "on");
    proxy.start_healthy().unwrap();
    assert_eq!(output_of(proxy.client, "2", &["set", "/k", "two"]), "two\n");
    assert_eq!(output_of(proxy.client, "2", &["get", "/k"]), "two\n");
    assert_eq!(output_of(proxy.client, "3", &["put", "k", "three"]), "OK\n");
    assert_eq!(output_of(proxy.client, "3", &["get", "k"]), "k\nthree\n");

    let order = || {
        let listed = proxy.json("/v2/config/local/proxy").unwrap();
        let listed = listed["endpoints"].as_array().unwrap().clone();
        listed.iter().map(|url| url.as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let before = order();
    assert_eq!(before.len(), 3);
    let first = members.iter().position(|member| before[0].ends_with(&member.client.to_string()));
    let first = first.unwrap();

    // The member that the proxy asks first is killed while a client waits there.
    let path = "/v2/keys/w?wait=true&stream=true";
    let mut waiting = http::follow_local(proxy.client, path, ANSWER).unwrap();
    proxy.set("/w", "1").unwrap();
    assert!(waiting.next().unwrap().unwrap().contains("\"value\":\"1\""));
    members[first].kill();
    assert!(!matches!(waiting.next(), Some(Ok(_))), "the answer breaks off");
    wait::until("a write without the member", START, || {
        let answer = proxy.put("/w", "value=2").map_err(|error| error.to_string())?;
        if answer.status == 200 { Ok(()) } else { Err(answer.body) }
    })
    .unwrap();
    assert_eq!(order(), before[1..]);
    wait_for_key(proxy.client, "k", "three");

    let metrics = proxy.get("/metrics").unwrap().body;
    assert!(metrics.contains("etcd_proxy_requests_total{method=\"PUT\"}"), "{metrics}");
    members[first].start_healthy().unwrap();
    wait::until("the proxy to use the member again", START, || {
        let order = order();
        if order == before { Ok(()) } else { Err(format!("{order:?}")) }
    })
    .unwrap();
    proxy.terminate().unwrap();
    assert!(proxy.ended(ANSWER).unwrap().success());
}

#[test]
fn read_only_proxy_refuses_writes() {
    let test_env = super::test_env("proxy-readonly");
    let member = super::alone(&test_env);
    member.set("/k", "1").unwrap();
    let metrics = test_env.ports(1).unwrap()[0];
    let mut proxy = proxy(&test_env, std::slice::from_ref(&member), "readonly")
        .flag("listen-metrics-urls", format!("http://{metrics}"));
    proxy.start_healthy().unwrap();
    for (path, status) in [("/health", 200), ("/metrics", 200), ("/v2/keys/k", 404)] {
        assert_eq!(super::get_at(metrics, path).unwrap().status, status, "{path}");
    }
    assert_eq!(output_of(proxy.client, "2", &["get", "/k"]), "1\n");
    let refused = proxy.put("/k", "value=2").unwrap();
    assert_eq!((refused.status, refused.body.as_str()), (501, ""));
    let refused = etcdctl(proxy.client, "3", &["put", "k", "2"]);
    assert!(!refused.status.success());
    assert!(refused.stderr.contains("proxy: read-only"), "{}", refused.stderr);
}

#[test]
fn proxy_reports_missing_members_and_recovers() {
    let test_env = super::test_env("proxy-first");
    let mut member = super::unstarted(&test_env, "one");
    let mut proxy = proxy(&test_env, std::slice::from_ref(&member), "on");
    proxy.start().unwrap();
    let refused = wait::until("an answer", START, || proxy.get("/v2/keys/")).unwrap();
    let message = json!({ "message": "proxy: zero endpoints currently available" });
    assert_eq!((refused.status, json_of(&refused)), (503, message));
    let refused = etcdctl(proxy.client, "3", &["--dial-timeout=1s", "put", "k", "1"]);
    assert!(!refused.status.success());
    member.start_healthy().unwrap();
    proxy.healthy().unwrap();
    member.kill();
    let refused = proxy.put("/k", "value=1").unwrap();
    let message = json!({ "message": "proxy: unable to get response from 1 endpoint(s)" });
    assert_eq!((refused.status, json_of(&refused)), (502, message));
}

#[test]
fn data_directory_selects_the_proxy_mode() {
    let test_env = super::test_env("proxy-data");
    let member = super::alone(&test_env);
    let mut first = proxy(&test_env, std::slice::from_ref(&member), "on");
    first.start_healthy().unwrap();
    let saved = first.data.join("proxy/cluster");
    let peers = format!("{{\"PeerURLs\":[\"http://{}\"]}}", member.peer);
    super::file_is("the peer URLs to be saved", START, &saved, &peers);
    first.kill();
    // With its data it starts as a proxy, without any flag.
    let mut again = first.flag("proxy", "off").flag("initial-cluster", "");
    again = again.flag("discovery", "http://127.0.0.1:1/gone");
    again.start_healthy().unwrap();
    assert!(again.log().unwrap().contains("the discovery URL has no effect"));
    again.kill();
    std::fs::create_dir_all(again.data.join("member/wal")).unwrap();
    let (code, message) = again.refused().unwrap();
    assert_eq!(code, Some(1));
    assert!(message.contains("both member and proxy directories exist"), "{message}");
}

#[test]
fn data_of_a_real_proxy_is_taken_over() {
    let test_env = super::test_env("proxy-real");
    let real = testbed::peers().join("debian/etcd");
    let theirs = super::unstarted(&test_env, "theirs").by(&real).flag("enable-v2", "true");
    for mut member in [theirs, super::unstarted(&test_env, "ours")] {
        member.start_healthy().unwrap();
        member.set("/k", "1").unwrap();
        let mut proxy = proxy(&test_env, std::slice::from_ref(&member), "on").by(&real);
        proxy = proxy.flag("enable-v2", "true");
        proxy.start_healthy().unwrap();
        assert_eq!(proxy.value("/k").unwrap(), "1");
        let before = proxy.get("/v2/config/local/proxy").unwrap().body;
        proxy.kill();
        let mut proxy = proxy.by_corebox(None).flag("proxy", "off").flag("initial-cluster", "");
        proxy.start_healthy().unwrap();
        assert_eq!(proxy.value("/k").unwrap(), "1");
        assert_eq!(proxy.get("/v2/config/local/proxy").unwrap().body, before);
        proxy.kill();
        std::fs::remove_dir_all(&proxy.data).unwrap();
    }
}

#[test]
fn gateway_connects_stock_clients_to_running_members() {
    let test_env = super::test_env("gateway");
    let mut members = super::started(&test_env, &["a", "b", "c"]);
    let endpoints = format!("--endpoints={}", super::endpoints(&members));
    let (mut running, address) = super::forwarder(&test_env, &["gateway", "start", &endpoints]);
    assert_eq!(output_of(address, "3", &["put", "k", "1"]), "OK\n");
    assert_eq!(output_of(address, "2", &["set", "/k", "1"]), "1\n");
    members[1].kill();
    // The gateway connects to the members in turn.
    for _ in 0..3 {
        wait_for_key(address, "k", "1");
    }
    running.terminate().unwrap();
    assert!(running.wait(wait::GENEROUS).unwrap().success());
}
