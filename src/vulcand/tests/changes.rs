//! Servers, keys and the store come and go.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{PROXY, Rig, VANISHED, echo, name, settings, settle};
use crate::settings::Settings;
use base::exit::Exit;
use rpc::balancers::is_used;

#[tokio::test(start_paused = true)]
async fn clients_notice_no_change_of_servers_and_routes() {
    let rig = Rig::routed(&[9001]).await;
    let is_over = Cell::new(false);
    let changes = async {
        for (round, port) in (0..50).zip(9100..) {
            let kill = rig.serve(port, |request| echo("new", request)).await;
            rig.server(1 + round % 3, port).await;
            rig.frontend(&format!(r#"{{"Hostname":"round{round}"}}"#)).await;
            sleep(Duration::from_millis(80)).await;
            kill.cancel();
        }
        is_over.set(true);
    };
    let client = async |line: &str| {
        let mut client = rig.connect(PROXY).await.unwrap();
        let mut new = 0;
        while !is_over.get() {
            let (status, text) = client.ask(line, "hello").await;
            assert!(status == 200 && text.ends_with("body=hello\n"), "{line}: {status} {text}");
            new += usize::from(text.starts_with("new"));
            sleep(Duration::from_millis(7)).await;
        }
        new
    };
    let ((), puts, posts) = tokio::join!(changes, client("PUT /"), client("POST /"));
    assert!(puts > 50 && posts > 50, "{puts} and {posts}");
}

#[tokio::test(start_paused = true)]
async fn only_safe_requests_are_repeated_after_a_kill() {
    for (settings, line, expected) in [
        ("{}", "GET /slow", "a"),
        ("{}", "PUT /slow", "a"),
        ("{}", "POST /slow", "502"),
        (r#"{"Stream":true}"#, "PUT /slow", "502"),
        (r#"{"FailoverPredicate":"IsNetworkError() && Attempts() <= 1"}"#, "POST /slow", "a"),
        (r#"{"FailoverPredicate":"RequestMethod() == \"HEAD\""}"#, "GET /slow", "502"),
    ] {
        let rig = Rig::routed(&[9100, 9001]).await;
        rig.frontend(settings).await;
        let kill = rig.serve(9100, |request| echo("killed", request)).await;
        let (answer, ()) = tokio::join!(rig.ask(line, "x"), async {
            settle().await;
            kill.cancel();
        });
        assert_eq!(name(answer), expected, "{line} with {settings}");
    }
}

#[tokio::test(start_paused = true)]
async fn predicate_repeats_after_a_status() {
    let rig = Rig::routed(&[9004, 9001]).await;
    rig.frontend(r#"{"FailoverPredicate":"ResponseCode() == 500"}"#).await;
    assert_eq!(rig.who("/", &[]).await, "a");
    rig.delete("backends/b/servers/1").await;
    assert!(rig.ask("GET /", "").await.1.starts_with("bad: "));
}

/// Returns a rig with the server `a`, and one at [`VANISHED`] that hangs while its machine is off.
async fn vanishing(name: &'static str) -> Rig {
    let rig = Rig::routed(&[VANISHED, 9001]).await;
    let net = rig.net.clone();
    rig.serve(VANISHED, move |request| {
        let is_off = net.1.load(Ordering::Relaxed);
        async move { if is_off { std::future::pending().await } else { echo(name, request).await } }
    })
    .await;
    rig
}

#[tokio::test(start_paused = true)]
async fn vanished_machine_is_left_out_until_it_is_back() {
    let rig = vanishing("back").await;
    let two = async || [rig.who("/", &[]).await, rig.who("/", &[]).await];
    assert_eq!(two().await, ["back", "a"]);
    rig.net.1.store(true, Ordering::Relaxed);
    let began = Instant::now();
    assert_eq!([two().await, two().await], [["a", "a"], ["a", "a"]]);
    assert!(began.elapsed() < Duration::from_secs(4), "{:?}", began.elapsed());
    let metrics = rig.api("GET /metrics", "").await.1;
    assert!(metrics.contains("vulcand_server_up{backend=\"b\",server=\"0\"} 0\n"), "{metrics}");
    assert!(
        metrics.contains("vulcand_frontend_responses_total{frontend=\"f\",code=\"200\"} 6\n"),
        "{metrics}"
    );
    for _ in 0..20 {
        sleep(Duration::from_secs(2)).await;
        let began = Instant::now();
        assert_eq!(two().await, ["a", "a"]);
        assert!(began.elapsed() < Duration::from_secs(1), "a request waited for the machine");
    }
    rig.net.1.store(false, Ordering::Relaxed);
    sleep(Duration::from_secs(20)).await;
    two().await;
    settle().await;
    assert!(two().await.iter().any(|name| name == "back"));
}

#[tokio::test(start_paused = true)]
async fn vanished_machine_gets_requests_for_less_than_a_second() {
    for has_connection in [false, true] {
        let rig = vanishing("on").await;
        if has_connection {
            assert_eq!(rig.who("/", &[]).await, "on");
        }
        rig.net.1.store(true, Ordering::Relaxed);
        let has_waited = async |ms| {
            sleep(Duration::from_millis(ms)).await;
            let began = Instant::now();
            assert_eq!(rig.who("/", &[]).await, "a");
            (began.elapsed() > Duration::from_millis(500)).then_some(ms)
        };
        let all = futures_util::future::join_all((0..8000).step_by(50).map(&has_waited)).await;
        let last = all.into_iter().flatten().max().unwrap();
        assert!(last < 1000, "{last} ms; with a connection: {has_connection}");
    }
}

#[tokio::test(start_paused = true)]
async fn last_configuration_outlasts_the_store_and_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let saving = || Settings { saved: Some(folder.path().join("keys.json")), ..settings() };
    let mut rig = Rig::with(saving()).await;
    rig.route(&[9001]).await;
    rig.put("frontends/f/frontend", "{broken").await;
    rig.put("frontends/g/frontend", r#"{"BackendId":"b","Route":"Path(`/admin`)"}"#).await;
    rig.put("frontends/g/middlewares/auth", "{broken").await;
    rig.keys.set_reachable(false);
    // A request that runs at the stop gets its response.
    let (answer, ()) = tokio::join!(rig.ask("GET /slow", ""), async {
        settle().await;
        rig.stop().await;
    });
    assert_eq!(name(answer), "a");
    rig.start(settings()).await;
    assert_eq!(rig.who("/", &[]).await, "503");
    rig.stop().await;
    rig.start(saving()).await;
    assert_eq!(rig.who("/", &[]).await, "a");
    assert_eq!(rig.who("/admin", &[]).await, "503");
    assert!(rig.status().await.contains("the configuration may be outdated"));
    assert_eq!(rig.vctl(&["backend", "upsert", "-id", "x"]).await.0, Exit::Failure);
    rig.keys.set_reachable(true);
    rig.server(0, 9002).await;
    sleep(Duration::from_secs(6)).await;
    assert_eq!(rig.who("/", &[]).await, "b");
}

#[tokio::test(start_paused = true)]
async fn service_is_served_and_its_leaving_instance_is_used_to_the_end() {
    let rig = Rig::with(settings()).await;
    let instance =
        |port| format!(r#"{{"host":"127.0.0.1","port":{port},"unit":"u","route":"Host(`shop`)"}}"#);
    rig.put("/services/shop/1", &instance(9001)).await;
    rig.put("/services/shop/2", &instance(9002)).await;
    rig.put("/services/db/1", r#"{"host":"127.0.0.1","port":9003}"#).await;
    assert!(rig.vctl(&["backend", "ls"]).await.1.ends_with("Type\nshop     http\n"));

    let used = async || {
        sleep(Duration::from_millis(100)).await;
        [
            is_used(&*rig.keys, &[String::from("127.0.0.1:9001")]).await.unwrap(),
            is_used(&*rig.keys, &[String::from("127.0.0.1:9002")]).await.unwrap(),
        ]
    };
    let (answer, ()) = tokio::join!(rig.ask("GET shop/slow", ""), async {
        settle().await;
        rig.delete("/services/shop/1").await;
        assert_eq!(used().await, [true, true]);
        assert_eq!(rig.who("shop/", &[]).await, "b");
    });
    assert_eq!((name(answer), used().await), ("a".to_owned(), [false, true]));
    rig.vctl(&["auth", "upsert", "-f", "shop", "-id", "a", "-user", "u", "-pass", "secret"]).await;
    assert_eq!(rig.vctl(&["frontend", "rm", "-id", "shop"]).await.0, Exit::Failure);
    assert_eq!(rig.who("shop/", &[]).await, "401");
    assert!(
        !rig.vctl(&["frontend", "show", "-id", "shop", "-output", "json"])
            .await
            .1
            .contains("secret")
    );
    rig.stop().await;
    assert_eq!(used().await, [false, false]);
}

#[tokio::test(start_paused = true)]
async fn listener_keeps_its_connections_and_finishes_its_requests() {
    let rig = Rig::routed(&[9001]).await;
    let upsert = async |address, scope| {
        rig.vctl(&["listener", "upsert", "-id", "l", "-addr", address, "-scope", scope]).await
    };
    let (exit, text) = upsert("127.0.0.1:9002", "").await;
    assert!(exit == Exit::Failure && text.contains("cannot listen on `127.0.0.1:9002`"), "{text}");
    assert_eq!(upsert("127.0.0.1:8500", "").await.0, Exit::Ok);
    let mut client = rig.connect(8500).await.unwrap();
    assert_eq!(name(client.ask("GET /", "").await), "a");
    upsert("127.0.0.1:8500", "Path(`/slow`)").await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(name(client.ask("GET /", "").await), "404");
    let (answer, ()) = tokio::join!(client.ask("GET /slow", ""), async {
        settle().await;
        rig.delete("listeners/l").await;
    });
    assert_eq!(name(answer), "a");
    assert!(rig.connect(8500).await.is_err());
}
