//! The settings that a service gives its routes and ports, and the loss of an instance's machine.

use std::io::Read as _;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use futures_util::{StreamExt as _, stream};
use http::{Request, Response};
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep};

use super::{Rig, VANISHED_HOST, at, echo, name, read, sealing, settings, settle};
use crate::settings::Settings;
use base::net::{Address, Net as _};
use rpc::balancers::{LEAVING, PROBE_HOST, SERVING};

pub(super) const NEAR: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

impl Rig {
    /// Deploys the service `web` for the host `h`, with further settings.
    pub(super) async fn deploy(&self, mut frontend: Value, instances: &[(IpAddr, u16)]) {
        frontend["route"] = "Host(`h`)".into();
        self.put("/_coreos.com/fleet/_routes/web", &frontend.to_string()).await;
        frontend.as_object_mut().unwrap().remove("downPage");
        for (number, (host, port)) in (1..).zip(instances) {
            let entry = json!({"host": host, "port": port, "frontend": frontend});
            self.put(&format!("/services/web/{number}"), &entry.to_string()).await;
        }
    }

    /// Starts the server `far`, which hangs while its machine is off.
    async fn serve_far(&self) {
        let net = self.net.clone();
        self.serve_at(Address::Tcp((VANISHED_HOST, 9001).into()), move |request| {
            let is_off = net.1.load(Ordering::Relaxed);
            async move { if is_off { std::future::pending().await } else { echo("far", request).await } }
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn further_routes_have_their_own_port_guards_and_redirects() {
    let rig = Rig::with(settings()).await;
    let redirect = json!({"pattern": "^http://www.h/(.*)", "replacement": "http://h/${1}", "isPermanent": true});
    let further = json!({
        "admin": {"route": "Host(`admin.h`)", "port": 9002, "bodyBytesMax": 3},
        "staff": {"route": "Host(`h`) && Path(`/staff`)", "allow": ["10.0.0.1/32"]},
        "redirect.1": {"route": "Host(`www.h`, `odd.h`)", "redirects": [redirect], "onlyRedirects": true},
    });
    rig.deploy(json!({"further": further}), &[(NEAR, 9001)]).await;

    for (url, who) in [("h/", "a"), ("admin.h/", "b"), ("h/staff", "403"), ("odd.h/", "503")] {
        assert_eq!(rig.who(url, &[]).await, who, "{url}");
    }
    assert_eq!(
        [rig.ask("POST admin.h/", "long").await.0, rig.ask("POST h/", "long").await.0],
        [413, 200]
    );
    let moved = rig.get("www.h/x?y", &[]).await;
    assert_eq!(
        (moved.status().as_u16(), moved.headers()["location"].to_str().unwrap()),
        (308, "http://h/x?y")
    );

    rig.deploy(json!({}), &[(NEAR, 9001)]).await;
    assert_eq!([rig.who("admin.h/", &[]).await, rig.who("www.h/", &[]).await], ["404", "404"]);
}

#[tokio::test(start_paused = true)]
async fn slow_request_runs_once_and_an_event_stream_may_rest() {
    let rig = Rig::with(settings()).await;
    let count = Arc::<AtomicUsize>::default();
    for port in [9100, 9101] {
        let count = count.clone();
        rig.serve(port, move |request: Request<_>| {
            count.fetch_add(1, Ordering::Relaxed);
            async move {
                if request.uri().path() != "/events" {
                    sleep(Duration::from_secs(55)).await;
                    return echo("slow", request).await;
                }
                let late = stream::once(sleep(Duration::from_hours(1)))
                    .map(|()| Ok::<_, std::io::Error>("data"));
                Response::builder()
                    .header("content-type", "text/event-stream")
                    .body(Body::from_stream(late))
                    .unwrap()
            }
        })
        .await;
    }
    let instances = [(NEAR, 9100), (NEAR, 9101)];

    rig.deploy(json!({}), &instances).await;
    assert_eq!((rig.who("h/", &[]).await, count.load(Ordering::Relaxed)), ("504".to_owned(), 1));
    assert_eq!(read(rig.get("h/events", &[]).await).await, (200, "data".to_owned()));

    rig.deploy(json!({"timeoutMs": 60_000}), &instances).await;
    assert_eq!(rig.who("h/", &[]).await, "slow");
}

#[tokio::test(start_paused = true)]
async fn text_is_compressed_piece_by_piece_for_those_who_take_it() {
    let rig = Rig::with(settings()).await;
    rig.serve(9100, async |request: Request<_>| {
        let pieces = stream::iter([0, 30]).then(|pause| sleep(Duration::from_secs(pause)));
        let body =
            Body::from_stream(pieces.map(|()| Ok::<_, std::io::Error>("word ".repeat(1_000))));
        let kind = &request.uri().path()[1..];
        Response::builder().header("content-type", kind).header("etag", "\"1\"").body(body).unwrap()
    })
    .await;
    rig.deploy(json!({"compresses": true}), &[(NEAR, 9100)]).await;

    let began = Instant::now();
    let (head, mut body) =
        rig.get("h/text/html", &["accept-encoding: br, GZIP;q=0.5"]).await.into_parts();
    assert_eq!(
        ["content-encoding", "vary", "etag"].map(|it| head.headers[it].clone()),
        ["gzip", "Accept-Encoding", "W/\"1\""]
    );
    let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
    assert!(began.elapsed() < Duration::from_secs(1));

    let (bytes, mut text) =
        ([first, body.collect().await.unwrap().to_bytes()].concat(), String::new());
    flate2::read::GzDecoder::new(&bytes[..]).read_to_string(&mut text).unwrap();
    assert!(text == "word ".repeat(2_000) && bytes.len() < 300);

    for (url, coding) in [
        ("h/image/png", "gzip"),
        ("h/text/event-stream", "gzip"),
        ("h/text/html", "gzip;q=0"),
        ("h/text/html", "br"),
    ] {
        let response = rig.get(url, &[&format!("accept-encoding: {coding}")]).await;
        assert!(!response.headers().contains_key("content-encoding"), "{url} with {coding}");
    }
}

#[tokio::test(start_paused = true)]
async fn browser_that_passes_the_guards_gets_the_page_of_a_site_that_is_down() {
    let rig = Rig::with(settings()).await;
    let further = json!({"staff": {"route": "Host(`staff.h`)", "allow": ["10.0.0.1/32"]}});
    rig.deploy(json!({"downPage": "<p>Back soon", "further": further}), &[]).await;
    let ask = async |url, accept| read(rig.get(url, &[accept]).await).await;

    assert_eq!(ask("h/", "accept: text/html").await, (503, "<p>Back soon".to_owned()));
    assert!(ask("h/", "accept: */*").await.1.starts_with("{\"error\""));
    assert!(!ask("staff.h/", "accept: text/html").await.1.contains("Back soon"));
}

#[tokio::test(start_paused = true)]
async fn request_to_a_lost_machine_fails_over_within_a_second_and_a_half() {
    // With an open connection, and without one. A request that was never sent may be of any kind.
    for (warm_ups, line) in [(2, "GET h/"), (0, "GET h/"), (0, "POST h/")] {
        let rig = Rig::with(settings()).await;
        rig.serve_far().await;
        rig.deploy(json!({}), &[(VANISHED_HOST, 9001), (NEAR, 9001)]).await;
        for _ in 0..warm_ups {
            rig.ask("GET h/slow", "").await;
        }

        rig.net.1.store(true, Ordering::Relaxed);
        let began = Instant::now();
        assert_eq!(name(rig.ask(line, "").await), "a");
        assert!(
            (500..1_500).contains(&began.elapsed().as_millis()),
            "{line}: {:?}",
            began.elapsed()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_cannot_be_repeated_does_not_wait_long_for_a_lost_machine() {
    let rig = Rig::with(settings()).await;
    rig.serve_far().await;
    rig.deploy(json!({}), &[(VANISHED_HOST, 9001)]).await;
    assert_eq!(rig.who("h/", &[]).await, "far");

    rig.net.1.store(true, Ordering::Relaxed);
    let began = Instant::now();
    assert_eq!(rig.ask("POST h/", "").await.0, 502);
    assert!((2..5).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn cluster_port_leads_to_an_instance_that_answers() {
    let rig = Rig::with(settings()).await;
    let mut incoming = rig.net.bind(&at(9100)).await.unwrap();
    let ports = json!({"clusterPorts": [{"number": 2525, "isUdp": false, "target": 9100, "namesClient": true}]});
    rig.deploy(ports, &[(VANISHED_HOST, 1), (NEAR, 1)]).await;
    rig.net.1.store(true, Ordering::Relaxed);

    let mut greeting = async || {
        let mut client = rig.dial(2525).await;
        client.write_all(b"EHLO").await.unwrap();
        client.shutdown().await.unwrap();
        let mut text = String::new();
        incoming.accept().await.unwrap().0.read_to_string(&mut text).await.unwrap();
        text
    };
    let began = Instant::now();
    for _ in 0..4 {
        assert_eq!(greeting().await, "PROXY TCP4 127.0.0.1 0.0.0.0 1 2525\r\nEHLO");
    }
    assert!(began.elapsed() < Duration::from_millis(500));

    rig.put("/services/web@unhealthy/2", &json!({"host": NEAR}).to_string()).await;
    rig.delete("/services/web").await;
    assert!(greeting().await.ends_with("EHLO"));

    rig.delete("/_coreos.com/fleet/_routes/web").await;
    assert!(rig.net.connect(&at(2525)).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn cluster_port_ends_a_connection_to_a_lost_machine_and_names_a_taken_port() {
    let rig = Rig::with(settings()).await;
    let _far = rig.net.bind(&Address::Tcp((VANISHED_HOST, 9100).into())).await.unwrap();
    let port =
        |number| json!({"number": number, "isUdp": false, "target": 9100, "namesClient": false});
    rig.deploy(json!({"clusterPorts": [port(5432), port(9001)]}), &[(VANISHED_HOST, 1)]).await;
    assert!(rig.status().await.contains("web:9001"));

    let mut client = rig.dial(5432).await;
    settle().await;
    rig.net.1.store(true, Ordering::Relaxed);
    rig.delete("/services/web").await;
    let ended = tokio::time::timeout(Duration::from_secs(10), client.read_u8()).await;
    assert!(ended.unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn probe_learns_whether_visitors_may_come() {
    let directory = tempfile::tempdir().unwrap();
    let mark = directory.path().join("stopping");
    let rig = Rig::with(Settings { stop_mark: Some(mark.clone()), ..sealing("1") }).await;
    rig.route(&[9001]).await;
    let line = format!("GET {PROBE_HOST}/");
    assert_eq!(rig.ask(&line, "").await.1, SERVING);

    rig.put("issuers/default", r#"{"Email": "on", "DirectoryURL": "https://127.0.0.1:1/"}"#).await;
    let at_port_80 = async || rig.connect(80).await.unwrap().ask(&line, "").await.1;
    assert_eq!((rig.ask(&line, "").await.0, at_port_80().await), (503, SERVING.to_owned()));

    std::fs::create_dir(mark).unwrap();
    assert_eq!(at_port_80().await, LEAVING);
}
