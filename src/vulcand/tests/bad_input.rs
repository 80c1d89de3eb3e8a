//! Bad keys and bad clients are refused, and all else goes on.

use std::time::Duration;

use axum::body::Body;
use http::Response;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep};

use super::{API, PROXY, Rig, read, request};

#[tokio::test(start_paused = true)]
async fn bad_key_is_named_and_the_old_value_stays() {
    let rig = Rig::routed(&[9001]).await;
    let frontend = |rest, cause| {
        let value = format!(r#"{{"BackendId":"b","Route":"Path(`/`)",{rest}}}"#);
        ("frontends/f/frontend", value, cause)
    };
    let middleware = |kind, settings, cause| {
        let value = format!(r#"{{"Type":"{kind}","Middleware":{{{settings}}}}}"#);
        ("frontends/f/middlewares/m", value, cause)
    };
    let breaker = r#""Condition":"NetworkErrorRatio() > 0.5",
        "Fallback":{"Type":"redirect","Action":{"URL":"/\r\nX: 1"}}"#;
    for (path, value, cause) in [
        ("frontends/f/frontend", "{".to_owned(), "it is not valid JSON"),
        frontend(r#""route":"Path(`/`""#, "`Route`: `,` or `)` is missing"),
        frontend(r#""Settings":{"Hostname":"a\nX: 1"}"#, "`Hostname` has a line break"),
        frontend(r#""Settings":{"TrustForward":true}"#, "unknown field `TrustForward`"),
        middleware("cbreaker", breaker, "`Fallback`: `URL` has a line break"),
        middleware("rewrite", r#""Replacement":"\n""#, "`Replacement` has a line break"),
        middleware("ratelimit", r#""Variable":"client.ip""#, "at least 1"),
        (
            "backends/b/servers/0",
            r#"{"URL":"http://127.0.0.1:9002/app"}"#.to_owned(),
            "`URL` is not",
        ),
        (
            "backends/b/backend",
            r#"{"Settings":{"Timeouts":{"Read":"5"}}}"#.to_owned(),
            "`Read` is not a time",
        ),
        ("backends/b/server/1", "{}".to_owned(), "no such key"),
        ("hosts/h/host", r#"{"Settings":{"KeyPair":"eA=="}}"#.to_owned(), "needs `-sealKey`"),
        (
            "listeners/l",
            r#"{"Protocol":"http","Address":{"Address":"80"}}"#.to_owned(),
            "not `HOST:PORT`",
        ),
    ] {
        rig.put(path, &value).await;
        let status = rig.status().await;
        let line = status.lines().find(|line| line.starts_with(&format!("/vulcand/{path}: ")));
        assert!(line.is_some_and(|line| line.contains(cause)), "{value}: {status}");
        assert!(rig.ask("GET /any", "").await.1.starts_with("a: "), "{value}");
    }
}

#[tokio::test(start_paused = true)]
async fn frontend_is_closed_while_its_password_is_not_understood() {
    let rig = Rig::routed(&[9001]).await;
    let status = async |path, login: &str| {
        rig.get(path, &[&format!("authorization: basic {login}")]).await.status()
    };
    rig.put("frontends/g/frontend", r#"{"BackendId":"b","Route":"PathRegexp(`^/admin`)"}"#).await;
    for broken in [r#"{"Type":"auth""#, r#"{"Type":"auth","Middleware":{"User":"u"}}"#] {
        rig.put("frontends/g/middlewares/m", broken).await;
        assert_eq!([status("/admin", "").await, status("/", "").await], [503, 200]);
    }
    rig.put("frontends/g/middlewares/m", r#"{"Type":"auth","Middleware":{"User":"u","Pass":"p"}}"#)
        .await;
    let statuses = [
        status("/admin", "dTpw").await,
        status("/admin", "dTpx").await,
        status("/x/../%61dmin", "").await,
    ];
    assert_eq!(statuses, [200, 401, 401]);
}

#[tokio::test(start_paused = true)]
async fn bad_request_gets_its_status() {
    let rig = Rig::routed(&[9001]).await;
    rig.frontend(r#"{"Limits":{"MaxBodyBytes":4}}"#).await;
    let post = |headers: &str, body: &str| {
        format!("POST / HTTP/1.1\r\nHost: h\r\n{headers}\r\n\r\n{body}")
    };
    let chunked = "Transfer-Encoding: chunked";
    let length = "content-LENGTH: 3";
    for (text, status) in [
        (post(&format!("{length}\r\n{chunked}"), "0\r\n\r\n"), "400"),
        (format!("\r\n\r\n{}", post(&format!("{chunked}\r\n{length}"), "0\r\n\r\n")), "400"),
        (post(&format!("{chunked}\r\nX-Content-Length: 3"), "1\r\nx\r\n0\r\n\r\n"), "200"),
        (post("Transfer-Encoding: gzip, chunked", "0\r\n\r\n"), "501"),
        (post(chunked, "nonsense\r\n"), "400"),
        (post(chunked, "5\r\nhello\r\n0\r\n\r\n"), "413"),
        (post("Content-Length: 5", "hello"), "413"),
        (post("Host: other", ""), "400"),
        (post(&format!("X: {}", "x".repeat(70_000)), ""), "431"),
        (post(length, "x"), "408"),
        (post(length, "x").replace("POST", "PUT"), "408"),
        ("GET / HTTP/1.1\r\nHost".to_owned(), "408"),
        ("GET / HTTP/1.1\r\n\r\n".to_owned(), "400"),
        ("GET / HTTP/1.0\r\n\r\n".to_owned(), "200"),
        ("CONNECT h:22 HTTP/1.1\r\n\r\n".to_owned(), "405"),
    ] {
        let answer = rig.raw(&text).await;
        assert_eq!(answer.split(' ').nth(1), Some(status), "{text:.99}\n{answer}");
    }
    let of_a_page = request("POST /v2/backends")
        .header("origin", "http://other")
        .body(r#"{"Backend":{}}"#.into());
    assert_eq!(read(rig.connect(API).await.unwrap().send(of_a_page.unwrap()).await).await.0, 403);
}

#[tokio::test(start_paused = true)]
async fn refused_client_may_finish_its_body_which_is_no_request() {
    let rig = Rig::routed(&[9001]).await;
    rig.frontend(r#"{"Limits":{"MaxBodyBytes":4}}"#).await;
    let inner = format!("GET /inner HTTP/1.1\r\nHost: h\r\n\r\n{}", " ".repeat(3 << 20));
    let head = format!("POST / HTTP/1.1\r\nHost: h\r\nContent-Length: {}\r\n\r\n", inner.len());
    let mut io = rig.dial(PROXY).await;
    let mut answers = String::new();
    for part in [&head, &inner, "GET /next HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n"] {
        io.write_all(part.as_bytes()).await.unwrap();
        sleep(Duration::from_secs(2)).await;
    }
    io.read_to_string(&mut answers).await.unwrap();
    assert!(
        answers.starts_with("HTTP/1.1 413")
            && answers.contains("a: GET /next")
            && !answers.contains("inner"),
        "{answers}"
    );
}

#[tokio::test(start_paused = true)]
async fn slow_client_is_cut_off_and_frees_its_place() {
    let rig = Rig::routed(&[9100]).await;
    rig.serve(9100, async |_| Response::new("x".repeat(8 << 20).into())).await;
    rig.vctl(&["connlimit", "upsert", "-f", "f", "-id", "one"]).await;
    let mut dripping = rig.dial(PROXY).await;
    let began = Instant::now();
    dripping.write_all(b"GET /").await.unwrap();
    while dripping.write_all(b"x").await.is_ok() {
        sleep(Duration::from_secs(5)).await;
        assert!(began.elapsed() < Duration::from_secs(70));
    }
    let mut not_reading = rig.dial(PROXY).await;
    not_reading.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
    not_reading.read_u8().await.unwrap();
    sleep(Duration::from_secs(55)).await;
    assert_eq!(rig.ask("GET /", "").await.0, 429);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(rig.ask("GET /", "").await.0, 200);

    // This one answers pings, but opens no window.
    let mut sender = rig.speak_http2(rig.dial(PROXY).await).await;
    let _unread = sender
        .send_request(http::Request::get("http://h/").body(Body::empty()).unwrap())
        .await
        .unwrap();
    for (seconds, status) in [(55, 429), (10, 200)] {
        sleep(Duration::from_secs(seconds)).await;
        assert_eq!(rig.ask("GET /", "").await.0, status);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_server_gives_504() {
    let rig = Rig::routed(&[9001, 9002, 9003]).await;
    rig.vctl(&["backend", "upsert", "-id", "b", "-readTimeout", "2s"]).await;
    let began = Instant::now();
    assert_eq!((rig.ask("GET /slow", "").await.0, began.elapsed().as_secs()), (504, 2));
}
