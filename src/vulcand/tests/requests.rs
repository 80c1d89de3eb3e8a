//! What a balancer keeps of its requests: the access log, the counts, and complaints about new instances.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::Body;
use http::Response;
use serde_json::json;
use tokio::time::sleep;

use super::sites::NEAR;
use super::{Rig, settings};
use crate::settings::{KeptLog, Settings};
use base::spool::{self, Segment};
use rpc::wire::requests::{COMPLAINTS, COUNTS_PATH, Complaint, Counts, Request, Share};
use rpc::{balancers, document};

#[tokio::test(start_paused = true)]
async fn access_log_has_no_secret_and_obeys_its_setting() {
    let directory = tempfile::tempdir().unwrap();
    let [spool, setting] = ["access", "setting"].map(|name| directory.path().join(name));
    let kept_log = Some(KeptLog { spool: spool.clone(), setting: setting.clone() });
    let mut rig = Rig::with(Settings { kept_log: kept_log.clone(), ..settings() }).await;
    let logged = || spool::segments(&spool).iter().flat_map(Segment::read).collect::<Vec<_>>();

    rig.route(&[9001]).await;
    rig.raw(
        "GET /a;JSESSIONID=secret?secret HTTP/1.1\r\nHost: h\r\nUser-Agent: a\tb\r\nCookie: secret\r\n\
         Authorization: secret\r\nConnection: close\r\n\r\n",
    )
    .await;
    rig.stop().await;
    let text = logged();
    let Request { status, path, agent, route, .. } = Request::parse(text.trim_ascii_end()).unwrap();
    assert_eq!((status, &*path, &*agent, &*route), (200, "/a", "a b", "f"));
    assert!(!String::from_utf8(text).unwrap().contains("secret"));

    std::fs::write(&setting, "0\n").unwrap();
    rig.start(Settings { kept_log, ..settings() }).await;
    rig.who("/", &[]).await;
    rig.stop().await;
    assert_eq!(logged(), b"");
}

#[tokio::test(start_paused = true)]
async fn failing_instance_is_counted_and_told_only_while_it_is_new() {
    let rig = Rig::with(settings()).await;
    rig.serve(9100, |_| async { Response::builder().status(500).body(Body::empty()).unwrap() })
        .await;
    rig.deploy(json!({}), &[(NEAR, 9001), (NEAR, 9100)]).await;
    let complaints = async || {
        for _ in 0..10 {
            rig.who("h/", &[]).await;
        }
        sleep(Duration::from_secs(3)).await;

        let all =
            document::all_parsed::<BTreeMap<String, Complaint>>(&*rig.keys, balancers::PREFIX);
        all.await.unwrap().into_iter().find(|(key, _)| key.ends_with(COMPLAINTS)).map(|it| it.1)
    };

    let Complaint { lately, instances } = &complaints().await.unwrap()["web"];
    let bad = instances.iter().find(|it| it.address == "127.0.0.1:9100").unwrap();
    assert_eq!([*lately, bad.now], [Share { failed: 5, total: 10 }, Share { failed: 5, total: 5 }]);

    sleep(Duration::from_mins(5)).await;
    assert_eq!(complaints().await, None);
    let (_, text) = rig.api(&format!("GET {COUNTS_PATH}"), "").await;
    let counts: BTreeMap<String, Counts> = serde_json::from_str(&text).unwrap();
    assert_eq!(counts["web"].classes, [0, 10, 0, 0, 10]);
}
