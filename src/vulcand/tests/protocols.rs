//! TLS, ACME, HTTP/2, gRPC, WebSocket, streams, headers and the access log.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use super::{PROXY, Rig, at, read, request, sealing, settings, settle};
use crate::settings::Settings;
use crate::wire::seal::{SealError, SealKey};
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::exit::Exit;
use base::net::tls::{Authorities, ClientTls, ClientTlsOptions, Subject, Validity, self_signed};
use base::net::{Alpn, Net as _};
use base::sha256::Sha256;

const SEAL_KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

#[test]
fn box_of_the_original_opens_only_whole_and_with_its_key() {
    // Sealed by vulcand 0.8.
    let sealed = r#"{"Encryption":"secretbox.v1","Value":{
        "Val":"PAwQ8wwmICxgjHRS/VsRdX8JUUFwqdU+foEorc6AQEPa4sgkb53MAPxVnSBgtxci",
        "Nonce":"IlVxir5L+5p6qnlrC8UZG35239j56QSe"}}"#;
    let key: SealKey = SEAL_KEY.parse().unwrap();
    let pair = key.open(&sealed.parse().unwrap()).unwrap();
    assert_eq!((&pair.key.0[..], &pair.cert.0[..]), (&b"key"[..], &b"cert"[..]));
    let other: SealKey = SEAL_KEY.replace('f', "0").parse().unwrap();
    assert_eq!(other.open(&sealed.parse().unwrap()), Err(SealError::Damaged));
    assert_eq!(key.open(&json!({"Key": "", "Cert": ""})), Err(SealError::NotSealed));
}

#[tokio::test(start_paused = true)]
async fn each_name_gets_its_certificate_and_http2() {
    let rig = Rig::with(sealing("1")).await;
    rig.route(&[9001]).await;
    rig.vctl(&["listener", "upsert", "-id", "l", "-proto", "https", "-addr", "127.0.0.1:443"])
        .await;
    let mut trusted = Vec::new();
    for name in ["a.example", "*.b.example"] {
        let subject = Subject { name: name.to_owned(), hosts: vec![name.to_owned()] };
        let issued = self_signed(&subject, Validity { from: SystemClock.now(), days: 1 }).unwrap();
        trusted.push(CertificateDer::from_pem_slice(issued.certificate.as_bytes()).unwrap());
        let added = rig.upsert_host(name, &(issued.certificate + &issued.key)).await;
        assert_eq!(added, (Exit::Ok, "OK: host added\n".to_owned()));
    }
    assert_eq!(rig.vctl(&["host", "upsert", "-name", "a.example"]).await.0, Exit::Ok);
    assert!(rig.vctl(&["host", "ls", "-output", "yaml"]).await.1.contains("KeyPair: null"));
    let tls = ClientTls::new(ClientTlsOptions {
        authorities: Authorities::Known(trusted),
        ..Default::default()
    });
    let secure = async |name, alpn| tls.secure(rig.dial(443).await, name, alpn).await;
    assert!(secure("other.example", Alpn::Unnamed).await.is_err());
    let (_, text) =
        rig.speak(secure("a.example", Alpn::Unnamed).await.unwrap()).await.ask("GET /", "").await;
    assert!(text.contains("x-forwarded-proto=https"), "{text}");

    let mut sender = rig.speak_http2(secure("www.b.example", Alpn::Http2).await.unwrap()).await;
    let request =
        Request::post("https://www.b.example/slow").header("cookie", "a=1").header("cookie", "b=2");
    let (_, text) =
        read(sender.send_request(request.body(Body::from("x")).unwrap()).await.unwrap()).await;
    assert!(
        text.starts_with("a: POST /slow cookie=a=1; b=2 host=www.b.example ")
            && text.ends_with("body=x\n"),
        "{text}"
    );
}

#[tokio::test(start_paused = true)]
async fn websocket_outlasts_its_route() {
    let rig = Rig::routed(&[9100]).await;
    let tasks = rig.tasks.clone();
    rig.serve(9100, move |mut request| {
        let status = if request.headers().contains_key("upgrade") { 101 } else { 200 };
        let upgrade = hyper::upgrade::on(&mut request);
        tasks.spawn_short(async {
            let Ok(io) = upgrade.await else { return };
            let (mut reader, mut writer) = tokio::io::split(TokioIo::new(io));
            tokio::io::copy(&mut reader, &mut writer).await.unwrap();
        });
        async move {
            Response::builder()
                .status(status)
                .header("upgrade", "websocket")
                .body(Body::empty())
                .unwrap()
        }
    })
    .await;
    let mut client = rig.connect(PROXY).await.unwrap();
    let asking = |protocol| {
        request("GET /")
            .header("connection", "keep-alive, Upgrade")
            .header("upgrade", protocol)
            .body(Body::empty())
            .unwrap()
    };
    assert_eq!(client.send(asking("h2c")).await.status(), 200);
    let mut socket =
        TokioIo::new(hyper::upgrade::on(client.send(asking("WebSocket")).await).await.unwrap());
    rig.delete("backends/b").await;
    sleep(Duration::from_mins(10)).await;
    socket.write_u32(7).await.unwrap();
    assert_eq!(socket.read_u32().await.unwrap(), 7);

    rig.route(&[9100]).await;
    assert_eq!(rig.connect(PROXY).await.unwrap().send(asking("SPDY/3.1")).await.status(), 101);
    let began = Instant::now();
    rig.stop().await;
    assert!(began.elapsed() < Duration::from_secs(1), "the stop has waited for a tunnel");
}

#[tokio::test(start_paused = true)]
async fn grpc_passes_both_ways_with_its_trailers() {
    let rig = Rig::routed(&[]).await;
    rig.must("server upsert -b b -id 0 -url h2c://127.0.0.1:9100").await;
    let mut incoming = rig.net.bind(&at(9100)).await.unwrap();
    // This server takes one connection, and no other.
    rig.tasks.spawn_short(async move {
        let io = TokioIo::new(incoming.accept().await.unwrap().0);
        drop(incoming);
        let mirror = service_fn(async |request: Request<Incoming>| {
            assert_eq!(
                (request.uri().to_string(), &request.headers()["te"]),
                ("http://h/Watch".to_owned(), &"trailers".parse().unwrap())
            );
            assert!(!request.headers().contains_key("host"));
            Response::builder().header("content-type", "application/grpc").body(request.into_body())
        });
        http2::Builder::new(TokioExecutor::new()).serve_connection(io, mirror).await.ok();
    });
    let mut sender = rig.http2().await;
    for silence in [Duration::ZERO, Duration::from_mins(10)] {
        let request = Request::post("http://h/Watch").header("te", "trailers").body(()).unwrap();
        let (response, mut upload) = sender.send_request(request, false).unwrap();
        let mut download = response.await.unwrap().into_body();
        sleep(silence).await;
        upload.send_data(Bytes::from("event"), false).unwrap();
        assert_eq!(download.data().await.unwrap().unwrap(), "event");
        let trailers = http::HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
        upload.send_trailers(trailers.clone()).unwrap();
        assert_eq!(download.trailers().await.unwrap(), Some(trailers));
        settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn certificate_serves_all_its_names_and_no_bad_one_replaces_it() {
    let rig = Rig::with(sealing("1")).await;
    rig.must("listener upsert -id l -proto https -addr 127.0.0.1:443").await;
    let upsert = async |host, names: &[&str], from| {
        let subject = Subject {
            name: "shop".to_owned(),
            hosts: names.iter().map(ToString::to_string).collect(),
        };
        let issued = self_signed(&subject, Validity { from, days: 90 }).unwrap();
        // As from an editor, and from `cat` of a file without a last line break.
        let pem = format!("\u{feff}{}{}", issued.certificate.trim_end(), issued.key);
        let (_, said) = rig.upsert_host(host, &pem).await;
        (said, CertificateDer::from_pem_slice(issued.certificate.as_bytes()).unwrap())
    };
    let (now, long_ago) = (SystemClock.now(), Timestamp::from_secs(1 << 30));
    let (_, good) = upsert("shop.example", &["shop.example", "*.cdn.example"], now).await;
    assert!(
        upsert("shop.example", &["shop.example"], long_ago).await.0.contains("has expired at 2004")
    );
    assert!(
        upsert("shop.example", &["wiki.example"], now)
            .await
            .0
            .contains("is for wiki.example, and not")
    );
    upsert("old.example", &["old.example", "a.cdn.example"], long_ago).await;
    let status = rig.status().await;
    assert!(status.starts_with("host old.example: the certificate has expired"), "{status}");
    assert!(rig.must("certificate ls").await.contains("old.example      2004-"));
    let tls = ClientTls::new(ClientTlsOptions {
        authorities: Authorities::Known(vec![good]),
        ..Default::default()
    });
    for name in ["shop.example", "a.cdn.example"] {
        tls.secure(rig.dial(443).await, name, Alpn::Unnamed).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn failed_order_is_named_and_waits_also_after_a_restart() {
    let mut rig = Rig::with(sealing("1")).await;
    rig.route(&[9001]).await;
    rig.must("frontend upsert -id shop -b b -route Host(`shop.example`,`intranet`)").await;
    let auto =
        r#"{"Settings":{"AutoCert":{"Email":"a@b.example","DirectoryURL":"https://ca.example/"}}}"#;
    rig.put("hosts/wiki.example/host", auto).await;
    rig.must("acme upsert -email a@b.example -directory https://ca.example/").await;
    let attempts = async |rig: &Rig| {
        sleep(Duration::from_secs(2)).await;
        let all: Value = rig.must("certificate ls -output json").await.parse().unwrap();
        json!(
            all.as_array()
                .unwrap()
                .iter()
                .map(|one| [&one["Name"], &one["Outages"]])
                .collect::<Vec<_>>()
        )
    };
    let once = json!([["shop.example", 1], ["wiki.example", 1]]);
    assert_eq!(attempts(&rig).await, once);
    let status = rig.status().await;
    assert!(status.starts_with("shop.example has no certificate; cannot "), "{status}");
    // The other site goes on, and so does this one without TLS.
    assert_eq!(rig.connect(80).await.unwrap().ask("GET shop.example/", "").await.0, 200);

    for name in ["shop.example", "wiki.example"] {
        let record = json!({"Name": name, "AskedURL": "https://ca.example/", "Outages": 1, "Failure": "429", "RetryAt": SystemClock.now().as_secs() + 3600});
        rig.put(&format!("certificates/{name}"), &record.to_string()).await;
    }
    rig.stop().await;
    rig.start(sealing("1")).await;
    assert_eq!(attempts(&rig).await, once);
    rig.must("certificate retry -name wiki.example").await;
    assert_eq!(attempts(&rig).await, json!([["shop.example", 1], ["wiki.example", 2]]));

    let account = hex::encode(&Sha256::digest("https://ca.example/ a@b.example")[..12]);
    rig.put(&format!("acme/accounts/{account}"), "{}").await;
    rig.must("certificate retry -name shop.example").await;
    attempts(&rig).await;
    assert!(rig.status().await.contains("has another seal key than the account"));
}

#[tokio::test(start_paused = true)]
async fn bodies_pass_piece_by_piece() {
    let rig = Rig::routed(&[9100]).await;
    rig.serve(9100, async |request| Response::new(Body::new(request.into_body()))).await;
    let mut client = rig.connect(PROXY).await.unwrap();
    let (mut near, far) = tokio::io::duplex(64);
    let upload = Body::from_stream(tokio_util::io::ReaderStream::new(far));
    let mut download = client.send(request("POST /").body(upload).unwrap()).await;
    for piece in ["one", "two"] {
        near.write_all(piece.as_bytes()).await.unwrap();
        assert_eq!(
            download.frame().await.unwrap().unwrap().into_data().unwrap(),
            Bytes::from(piece)
        );
        sleep(Duration::from_secs(40)).await;
    }
    drop(near);
    assert!(download.frame().await.is_none());
    let large = "x".repeat(3 << 20);
    assert_eq!(client.ask("POST /", &large).await, (200, large));
}

#[tokio::test(start_paused = true)]
async fn connections_to_a_server_are_used_again() {
    let rig = Rig::routed(&[9100]).await;
    let mut incoming = rig.net.bind(&at(9100)).await.unwrap();
    // This server takes one connection, and no other.
    rig.tasks.spawn_short(async move {
        let mut io = incoming.accept().await.unwrap().0;
        drop(incoming);
        let mut head = [0; 1024];
        while io.read(&mut head).await.unwrap() > 0 {
            io.write_all(
                b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
            )
            .await
            .unwrap();
        }
    });
    for _ in 0..3 {
        assert_eq!(rig.ask("GET /", "").await, (200, "ok".to_owned()));
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_trusted_client_may_name_earlier_ones() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let rig = Rig::with(Settings { access_log: Some(log.clone()), ..settings() }).await;
    rig.route(&[9001]).await;
    let ask = async || {
        let headers =
            "X-Forwarded-For: 192.0.2.9\r\nX_Forwarded_Proto: https\r\nX-Real-IP: 1\r\nX-Hop: 1";
        let text = format!(
            "GET http://h/a?secret HTTP/1.1\r\nHost: other\r\n{headers}\r\nConnection: close, X-Hop\r\n\r\n"
        );
        let answer = rig.raw(&text).await;
        answer.lines().last().unwrap().to_owned()
    };
    assert_eq!(
        ask().await,
        "a: GET /a?secret host=h x-forwarded-for=127.0.0.1 x-forwarded-host=h x-forwarded-proto=http"
    );
    rig.frontend(r#"{"TrustForwardHeader":true,"PassHostHeader":false,"Hostname":"lb"}"#).await;
    let text = ask().await;
    assert!(
        text.contains("host=127.0.0.1:9001 x-forwarded-for=192.0.2.9, 127.0.0.1 ")
            && text.contains("server=lb"),
        "{text}"
    );
    assert!(rig.vctl(&["top", "-refresh", "0"]).await.1.contains("200: 2"));
    rig.stop().await;
    let lines = std::fs::read_to_string(log).unwrap();
    let line: Value = lines.lines().nth(1).unwrap().parse().unwrap();
    let fields =
        ["client", "path", "status", "bytes", "frontend", "server"].map(|name| &line[name]);
    assert_eq!(
        json!(fields),
        json!(["127.0.0.1", "/a", 200, text.len() + 1, "f", "http://127.0.0.1:9001"])
    );
}
