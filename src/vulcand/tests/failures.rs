//! Servers that hang or hang up, streams that stall, and a stop.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::future::join_all;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep};

use super::{PROXY, Rig, at, echo, name, read, request, settings, settle};
use crate::settings::Settings;
use base::net::Net as _;

impl Rig {
    /// Starts a server that reads once, sends `answer` and closes. Returns the number of its connections.
    async fn serve_raw(&self, port: u16, answer: &'static str) -> Arc<AtomicUsize> {
        let (mut incoming, count) =
            (self.net.bind(&at(port)).await.unwrap(), Arc::<AtomicUsize>::default());
        let counted = count.clone();
        self.tasks.spawn_short(async move {
            while let Ok((mut io, _)) = incoming.accept().await {
                counted.fetch_add(1, Ordering::Relaxed);
                assert!(io.read(&mut [0; 1024]).await.unwrap() > 0);
                io.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        count
    }

    async fn left_out(&self) -> usize {
        let metrics = self.api("GET /metrics", "").await.1;
        metrics
            .lines()
            .filter(|line| line.starts_with("vulcand_server_up") && line.ends_with(" 0"))
            .count()
    }

    /// Returns `true` if a request takes more than a second.
    async fn waits(&self) -> bool {
        let began = Instant::now();
        let who = self.who("/", &[]).await;
        let has_waited = began.elapsed() > Duration::from_secs(1);
        assert_eq!(who, if has_waited { "504" } else { "a" });
        has_waited
    }
}

#[tokio::test(start_paused = true)]
async fn hung_server_is_left_out() {
    let rig = Rig::routed(&[9100, 9001]).await;
    rig.serve(9100, async |_| std::future::pending().await).await;
    // One request a second, for longer than four timeouts.
    let requests = (0..240).map(async |second| {
        sleep(Duration::from_secs(second)).await;
        rig.waits().await
    });
    let waited = join_all(requests).await.into_iter().filter(|waited| *waited).count();
    assert!(waited <= 8, "{waited}");
    assert_eq!(rig.left_out().await, 1);
}

#[tokio::test(start_paused = true)]
async fn request_that_fails_everywhere_leaves_no_server_out() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let rig = Rig::with(Settings { access_log: Some(log.clone()), ..settings() }).await;
    rig.route(&[9100, 9101]).await;
    let counts = [rig.serve_raw(9100, "").await, rig.serve_raw(9101, "").await];
    assert_eq!(rig.who("/", &[]).await, "502");
    assert_eq!(
        (counts.map(|count| count.load(Ordering::Relaxed)), rig.left_out().await),
        ([1, 1], 0)
    );
    rig.stop().await;
    let line = std::fs::read_to_string(log).unwrap();
    assert!(
        line.contains(r#""server":"http://127.0.0.1:9101","error":"connection closed"#),
        "{line}"
    );
}

#[tokio::test(start_paused = true)]
async fn unusual_response_is_passed_on_whole_or_not_at_all() {
    for (answer, status) in [
        ("HTTP/1.1 200 OK\r\nX-A : b\r\nContent-Length: 0\r\n\r\n", 200),
        ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nok", 200),
        ("HTTP/1.1 204 OK\r\nContent-Length: 2\r\n\r\n", 204),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", 502),
        ("HTTP/1.1 101 OK\r\nUpgrade: websocket\r\n\r\n", 502),
    ] {
        let rig = Rig::routed(&[9100]).await;
        rig.serve_raw(9100, answer).await;
        let get = Request::get("http://h/").body(()).unwrap();
        let response = rig.http2().await.send_request(get, true).unwrap().0.await.unwrap();
        let lengths = response.headers().get_all("content-length").iter().count();
        assert_eq!(
            (response.status().as_u16(), lengths),
            (status, usize::from(status != 204)),
            "{answer}"
        );
    }
    let rig = Rig::routed(&[9100]).await;
    let head = Request::head("http://h/").body(()).unwrap();
    let refused = rig.http2().await.send_request(head, true).unwrap().0.await.unwrap();
    assert!(refused.status() == 502 && refused.body().is_end_stream());
    rig.serve_raw(9100, "HTTP/1.1 200 OK\r\n\r\nuntil the end").await;
    let answer = rig.raw("GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n").await;
    assert!(answer.ends_with("the end") && !answer.contains("keep-alive"), "{answer}");
}

#[tokio::test(start_paused = true)]
async fn early_answer_to_an_upload_reaches_the_client() {
    let rig = Rig::routed(&[9100]).await;
    rig.serve_raw(9100, "HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n").await;
    assert_eq!((rig.ask("POST /", &"x".repeat(3 << 20)).await.0, rig.left_out().await), (413, 0));
    let asks = "POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 2\r\nExpect: 100-continue\r\n\r\n";
    assert!(rig.raw(asks).await.starts_with("HTTP/1.1 413"));

    rig.server(0, 9001).await;
    let (mut io, began, mut interim) = (rig.dial(PROXY).await, Instant::now(), [0; 12]);
    io.write_all(asks.as_bytes()).await.unwrap();
    io.read_exact(&mut interim).await.unwrap();
    assert_eq!((&interim, began.elapsed().as_secs()), (b"HTTP/1.1 100", 0));
}

#[tokio::test(start_paused = true)]
async fn upload_that_moves_outlasts_an_early_head() {
    let rig = Rig::routed(&[9100]).await;
    rig.serve(9100, async |request: Request<_>| {
        let whole = futures_util::stream::once(async {
            request.collect().await.map(http_body_util::Collected::to_bytes)
        });
        Response::new(Body::from_stream(whole))
    })
    .await;
    let (mut near, far) = tokio::io::duplex(64);
    let upload = request("POST /").body(Body::from_stream(tokio_util::io::ReaderStream::new(far)));
    let download = rig.connect(PROXY).await.unwrap().send(upload.unwrap()).await;
    for _ in 0..4 {
        near.write_all(b"x").await.unwrap();
        sleep(Duration::from_secs(40)).await;
    }
    drop(near);
    assert_eq!(read(download).await, (200, "xxxx".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn stream_that_stalls_harms_no_other() {
    let rig = Rig::with(Settings { client_write: Duration::from_secs(2), ..settings() }).await;
    rig.route(&[9100]).await;
    rig.serve(9100, async |request: Request<_>| match request.uri().path() {
        "/video" => Response::new("x".repeat(8 << 20).into()),
        "/stuck" => std::future::pending().await,
        _ => echo("a", request).await,
    })
    .await;
    let mut sender = rig.http2().await;
    let mut post = |path, body: Vec<u8>| {
        let request = Request::post(format!("http://h{path}")).body(()).unwrap();
        let (response, mut upload) = sender.send_request(request, false).unwrap();
        upload.send_data(body.into(), true).unwrap();
        response
    };
    let (video, _stuck) = (post("/video", Vec::new()), post("/stuck", vec![0; 16 << 20]));
    settle().await;
    let began = Instant::now();
    let text =
        post("/slow", b"order".into()).await.unwrap().into_body().data().await.unwrap().unwrap();
    assert!(text.ends_with(b"body=order\n") && began.elapsed().as_secs() == 10, "{text:?}");
    let mut video = video.await.unwrap().into_body();
    while video.data().await.unwrap().is_ok() {}
}

#[tokio::test(start_paused = true)]
async fn upload_that_is_reset_never_looks_complete() {
    let rig = Rig::routed(&[9100]).await;
    let (results, mut seen) = tokio::sync::mpsc::channel(1);
    let tasks = rig.tasks.clone();
    rig.serve(9100, move |request: Request<_>| {
        let results = results.clone();
        tasks.spawn_short(
            async move { results.send(request.collect().await.is_ok()).await.unwrap() },
        );
        std::future::pending()
    })
    .await;
    let request = Request::post("http://h/").body(()).unwrap();
    let mut sender = rig.http2().await;
    let (_response, mut upload) = sender.send_request(request, false).unwrap();
    upload.send_data(Bytes::from("half"), false).unwrap();
    settle().await;
    upload.send_reset(h2::Reason::NO_ERROR);
    assert_eq!(seen.recv().await, Some(false));
}

#[tokio::test(start_paused = true)]
async fn stop_serves_new_requests_while_old_ones_end() {
    let rig = Rig::routed(&[9001]).await;
    let began = Instant::now();
    let (old, (), new) = tokio::join!(
        rig.ask("GET /slow", ""),
        async {
            settle().await;
            rig.stop().await;
        },
        async {
            sleep(Duration::from_secs(9)).await;
            rig.ask("GET /", "").await
        },
    );
    assert_eq!(
        ([old, new].map(name), began.elapsed().as_secs()),
        (["a", "a"].map(String::from), 10)
    );
}
