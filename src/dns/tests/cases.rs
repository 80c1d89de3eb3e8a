//! Single events, and the times that they take.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use super::{Cluster, pass};
use crate::Hook;
use crate::provider::{Kind, ProviderError};
use base::http::client::HttpClient;
use base::http::scripted::{self, Reply, ScriptedServer};
use base::net::MemoryNet;
use base::tasks::Tasks;
use base::url::Url;
use rpc::dns::{StillListed, ask, await_absence};
use rpc::wire::dns::{HOOK, HookState, Proof, ProofState, RECORDS, Records, Verdict};

const SITE: &str = "shop.example";

#[tokio::test(start_paused = true)]
async fn lost_machine_leaves_within_ten_seconds_also_if_it_led() {
    let mut cluster = Cluster::running().await;
    let leader = cluster.leader().await;

    cluster.cut_power(4);
    pass(6).await;
    assert_eq!(cluster.named(SITE), [1, 2, 3, 5]);

    cluster.cut_power(leader);
    pass(10).await;
    assert!(!cluster.named(SITE).contains(&leader) && cluster.named(SITE).len() == 3);
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_one_ttl_after_the_last_record() {
    let cluster = Cluster::running().await;
    cluster.zone.lock().failure = Some(ProviderError::Refused(String::new()));
    cluster.drain(2, true).await;

    let repair = async {
        pass(30).await;
        cluster.zone.lock().failure = None;
    };
    let id = cluster.id(2);
    let (left, ()) = tokio::join!(await_absence(&*cluster.keys, &id, || ()), repair);

    left.unwrap();
    assert_eq!(cluster.named(SITE), [1, 3, 4, 5]);
    let waited = cluster.zone.lock().changes.last().unwrap().at.elapsed();
    assert!((10..=15).contains(&waited.as_secs()), "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn last_balancer_and_a_plain_worker_wait_for_nothing() {
    let cluster = Cluster::running().await;
    for number in 1..=4 {
        cluster.drain(number, true).await;
    }
    pass(5).await;
    cluster.drain(5, true).await;

    let began = Instant::now();
    let [last, plain] = [5, 6].map(|number| cluster.id(number));
    assert!(matches!(await_absence(&*cluster.keys, &last, || ()).await, Err(StillListed::IsLast)));
    await_absence(&*cluster.keys, &plain, || panic!("it waits")).await.unwrap();
    assert!(began.elapsed() < Duration::from_secs(2));
    assert_eq!(cluster.named(SITE), [5]);
}

#[tokio::test(start_paused = true)]
async fn member_without_the_provider_lets_another_one_lead() {
    let mut cluster = Cluster::running().await;
    let leader = cluster.leader().await;
    cluster.zone.lock().far.push(cluster.id(leader));

    cluster.cut_power(5);
    pass(30).await;
    assert_eq!(cluster.named(SITE), [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn only_records_that_it_has_made_go_a_day_after_their_route() {
    let cluster = Cluster::running().await;
    cluster.write("old.shop.example", Kind::A, &["198.51.1.1"]);
    cluster.route("old", "old.shop.example").await;
    pass(5).await;
    for service in ["web", "old"] {
        cluster.route(service, "").await;
    }
    pass(5).await;
    assert_eq!([SITE, "old.shop.example"].map(|host| cluster.named(host).len()), [5, 5]);

    // A whole day of rounds would take long.
    let mut records: Records = cluster.read(RECORDS).await;
    records
        .hosts
        .values_mut()
        .for_each(|host| host.unrouted_at = host.unrouted_at.map(|at| at - 24 * 3_600 + 60));
    cluster.set(RECORDS, Some(json!(records))).await;
    cluster.route("new", "new.shop.example").await;
    pass(30).await;
    assert_eq!(cluster.named(SITE).len(), 5);

    pass(60).await;
    assert_eq!([SITE, "old.shop.example"].map(|host| cluster.named(host).len()), [0, 5]);
    assert!(cluster.read::<Records>(RECORDS).await.hosts.keys().eq(["new.shop.example"]));
}

#[tokio::test(start_paused = true)]
async fn question_names_obstacles_and_changes_nothing() {
    let cluster = Cluster::running().await;
    cluster.write("www.shop.example", Kind::Cname, &["cdn.example."]);
    let changes = cluster.zone.lock().changes.len();

    let hosts = ["new.shop.example", "www.shop.example", "other.example"].map(str::to_owned);
    let answers = ask(&*cluster.keys, hosts.into()).await.unwrap().unwrap();
    let verdicts: Vec<_> = answers.into_values().map(|host| host.verdict).collect();

    assert_eq!(verdicts, [Verdict::Kept, Verdict::Blocked("a CNAME to cdn.example".into())]);
    assert_eq!(cluster.zone.lock().changes.len(), changes);
}

#[tokio::test(start_paused = true)]
async fn host_that_another_record_leads_elsewhere_is_left_alone() {
    let cluster = Cluster::running().await;
    let hosts = ["a.b.shop.example", "alias.shop.example", "old.shop.example"];
    cluster.write("*.shop.example", Kind::A, &["192.0.2.50"]);
    cluster.write(hosts[1], Kind::Cname, &[hosts[2]]);
    cluster.write(hosts[2], Kind::A, &["192.0.2.9"]);
    let changes = cluster.zone.lock().changes.len();

    for host in hosts {
        cluster.route(host, host).await;
    }
    cluster
        .set("/vulcand/acme/proofs/a", Some(json!({"name": hosts[0], "text": "a".repeat(43)})))
        .await;
    pass(20).await;
    let known = cluster.read::<Records>(RECORDS).await.hosts;
    assert!(hosts.iter().all(|host| known[*host].verdict.is_obstacle()), "{known:?}");
    assert_eq!(cluster.zone.lock().changes.len(), changes);

    cluster.write(hosts[0], Kind::A, &["198.51.1.1"]);
    pass(40).await;
    assert_eq!(cluster.named(hosts[0]), [1, 2, 3, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn proof_is_published_only_for_a_route_and_removed_again() {
    let cluster = Cluster::running().await;
    let text = "a".repeat(43);
    cluster.write("_acme-challenge.shop.example", Kind::Txt, &["of-others"]);
    for name in [SITE, "mail.shop.example"] {
        cluster
            .set(&format!("/vulcand/acme/proofs/{name}"), Some(json!({"name": name, "text": text})))
            .await;
    }
    pass(70).await;

    let state = async |name: &str| {
        cluster.read::<Proof>(&format!("/vulcand/acme/proofs/{name}")).await.state
    };
    assert_eq!(state(SITE).await, ProofState::Published);
    assert!(matches!(state("mail.shop.example").await, ProofState::Refused(_)));
    assert!(cluster.values("_acme-challenge.shop.example").contains(&text));
    assert!(cluster.values("_acme-challenge.mail.shop.example").is_empty());

    cluster.set("/vulcand/acme/proofs/shop.example", None).await;
    pass(3).await;
    assert_eq!(cluster.values("_acme-challenge.shop.example"), ["of-others".to_owned()].into());
}

#[tokio::test(start_paused = true)]
async fn previews_below_a_wildcard_cost_no_requests_at_a_loss() {
    let mut cluster = Cluster::new(1, &Arc::default()).await;
    cluster.setting = "rfc2136://ns/shop.example,*.pr.shop.example";
    for number in 0..100 {
        cluster.route(&format!("pr{number}"), &format!("{number}.pr.shop.example")).await;
    }
    cluster.start_all().await;

    let requests = cluster.zone.lock().requests;
    cluster.cut_power(5);
    pass(10).await;
    assert_eq!(cluster.named("*.pr.shop.example"), [1, 2, 3, 4]);
    assert_eq!(cluster.zone.lock().records.len(), 1);
    assert!(cluster.zone.lock().requests - requests <= 5);
}

#[tokio::test(start_paused = true)]
async fn hook_gets_each_change_until_it_takes_it() {
    let net = MemoryNet::default();
    let origin = scripted::origin();
    let replies = vec![Reply::ok(""), Reply::status(500, "", ""), Reply::ok("")];
    let server = ScriptedServer::start(&net, &origin, &Tasks::default(), replies).await;
    let mut cluster = Cluster::new(1, &Arc::default()).await;
    let url = Url { origin, target: "/hook".to_owned() };
    cluster.hook =
        Some(Hook { http: HttpClient::new(Arc::new(net)), url, cluster: "shop".into(), serial: 1 });
    cluster.start_all().await;

    cluster.cut_power(5);
    pass(60).await;
    let has_it: Vec<_> =
        server.requests().iter().map(|request| request.contains("198.51.1.5")).collect();
    assert_eq!(has_it, [true, false, false]);
    assert_eq!(cluster.read::<HookState>(HOOK).await.failure, None);
}
