//! The requests to the web APIs, against responses as their descriptions show them.

use std::sync::Arc;
use std::time::Duration;

use crate::provider::{Action, Edit, Kind, Place, Provider, ProviderError, Record};
use crate::setting;
use base::http::client::HttpClient;
use base::http::scripted::{Reply, ScriptedServer};
use base::net::MemoryNet;
use base::tasks::Tasks;
use base::url::Origin;

const WILDCARD: Place<'static> = Place { zone: "shop.example", name: "*.pr.shop.example" };

async fn start(name: &str, replies: Vec<Reply>) -> (Arc<dyn Provider>, ScriptedServer) {
    let net = MemoryNet::default();
    let server =
        ScriptedServer::start(&net, &Origin::tcp("127.0.0.1", 81), &Tasks::default(), replies)
            .await;
    let own = setting::parse(&format!("{name}://127.0.0.1:81/shop.example")).unwrap();
    (setting::provider(&own, "id:key", HttpClient::new(Arc::new(net))).unwrap(), server)
}

/// Lists the wildcard, adds an address, removes one, and changes the TTL. Returns the records, and each request with its body.
async fn exchange(name: &str, replies: &[&str]) -> (Vec<Record>, Vec<String>) {
    let (provider, server) =
        start(name, replies.iter().map(|body| Reply::ok(body)).collect()).await;
    let found = provider.list(WILDCARD, &[Kind::A]).await.unwrap();
    let values = |value: &str| [value.to_owned()].into();
    for action in
        [Action::Add(values("192.0.2.2")), Action::Remove(values("192.0.2.1")), Action::Retime]
    {
        provider.apply(WILDCARD, &Edit::of(Kind::A, &found, action, 60)).await.unwrap();
    }

    let short = |request: &String| {
        assert!(
            request.contains("Bearer id:key") || request.contains("Credential=id/"),
            "{request}"
        );
        let (head, body) = request.split_once("\r\n\r\n").unwrap();
        format!("{} {body}", head.split_once(" HTTP/").unwrap().0).trim_end().to_owned()
    };
    (found, server.requests().iter().map(short).collect())
}

fn values(found: &[Record]) -> Vec<(Kind, &str)> {
    found.iter().map(|record| (record.kind, &*record.value)).collect()
}

#[tokio::test(start_paused = true)]
async fn cloudflare_keeps_a_record_behind_its_cdn() {
    let zone =
        r#"{"result": [{"id": "z1", "name": "shop.example", "name_servers": ["a.ns.example"]}]}"#;
    let listing = r#"{"result": [
        {"id": "r1", "name": "*.pr.shop.example", "type": "A", "content": "192.0.2.1", "ttl": 1, "proxied": true},
        {"id": "r2", "name": "*.pr.shop.example", "type": "TXT", "content": "\"a\"", "ttl": 1},
        {"id": "r3", "name": "pr.shop.example", "type": "A", "content": "192.0.2.9", "ttl": 60}]}"#;
    let (found, requests) = exchange("cloudflare", &[zone, listing, "{}", "{}", "{}"]).await;

    assert_eq!(values(&found), [(Kind::A, "192.0.2.1"), (Kind::Txt, "a")]);
    assert_eq!(found[0].ttl, None);
    assert_eq!(
        requests,
        [
            "GET /client/v4/zones?name=shop.example",
            "GET /client/v4/zones/z1/dns_records?name=%2A.pr.shop.example&per_page=500",
            r#"POST /client/v4/zones/z1/dns_records {"content":"192.0.2.2","name":"*.pr.shop.example","proxied":true,"ttl":1,"type":"A"}"#,
            "DELETE /client/v4/zones/z1/dns_records/r1",
            r#"PATCH /client/v4/zones/z1/dns_records/r1 {"ttl":60}"#,
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn digitalocean_is_asked_by_the_whole_name_and_told_the_relative_one() {
    let listing = r#"{"domain_records": [
        {"id": 7, "type": "A", "name": "*.pr", "data": "192.0.2.1", "ttl": 1800},
        {"id": 8, "type": "CNAME", "name": "*.pr", "data": "@", "ttl": 1800}], "links": {}}"#;
    let (found, requests) = exchange("digitalocean", &[listing, "{}", "", "{}"]).await;

    assert_eq!(values(&found), [(Kind::A, "192.0.2.1"), (Kind::Cname, "shop.example")]);
    assert_eq!(
        requests,
        [
            "GET /v2/domains/shop.example/records?name=%2A.pr.shop.example&per_page=200",
            r#"POST /v2/domains/shop.example/records {"data":"192.0.2.2","name":"*.pr","ttl":1800,"type":"A"}"#,
            "DELETE /v2/domains/shop.example/records/7",
            r#"PATCH /v2/domains/shop.example/records/7 {"ttl":60,"type":"A"}"#,
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn hetzner_is_awaited_until_its_action_ends() {
    let listing = r#"{"rrsets": [
        {"name": "*.pr", "type": "A", "ttl": null, "records": [{"value": "192.0.2.1"}]},
        {"name": "*.pr", "type": "CNAME", "ttl": 60, "records": [{"value": "www"}]}]}"#;
    let [running, done] = ["running", "success"]
        .map(|it| format!(r#"{{"action": {{"id": 5, "status": "{it}", "error": null}}}}"#));
    let (found, requests) = exchange("hetzner", &[listing, &running, &done, &done, &done]).await;

    assert_eq!(values(&found), [(Kind::A, "192.0.2.1"), (Kind::Cname, "www.shop.example")]);
    assert_eq!(
        requests,
        [
            "GET /v1/zones/shop.example/rrsets?name=%2A.pr&per_page=50",
            r#"POST /v1/zones/shop.example/rrsets/*.pr/A/actions/add_records {"records":[{"value":"192.0.2.2"}]}"#,
            "GET /v1/zones/actions/5",
            r#"POST /v1/zones/shop.example/rrsets/*.pr/A/actions/remove_records {"records":[{"value":"192.0.2.1"}]}"#,
            r#"POST /v1/zones/shop.example/rrsets/*.pr/A/actions/change_ttl {"ttl":60}"#,
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn route53_replaces_the_set_that_it_has_listed() {
    let zone = |id, is_private| {
        format!(
            "<HostedZone><Id>/hostedzone/{id}</Id><Name>shop.example.</Name><Config><PrivateZone>{is_private}</PrivateZone></Config></HostedZone>"
        )
    };
    let zones =
        format!("<R><HostedZones>{}{}</HostedZones></R>", zone("Z0", true), zone("Z1", false));
    let listing = r"<R><ResourceRecordSets>
        <ResourceRecordSet><Name>\052.pr.shop.example.</Name><Type>A</Type><TTL>300</TTL>
          <ResourceRecords><ResourceRecord><Value>192.0.2.1</Value></ResourceRecord></ResourceRecords></ResourceRecordSet>
        <ResourceRecordSet><Name>\052.pr.shop.example.</Name><Type>AAAA</Type><AliasTarget><DNSName>lb.</DNSName></AliasTarget></ResourceRecordSet>
        <ResourceRecordSet><Name>www.shop.example.</Name><Type>CNAME</Type><TTL>300</TTL></ResourceRecordSet>
        </ResourceRecordSets></R>";
    let (found, requests) = exchange("route53", &[&zones, listing, "<R/>", "<R/>", "<R/>"]).await;

    assert_eq!(
        values(&found),
        [(Kind::A, "192.0.2.1"), (Kind::Special, "an alias or a routing policy")]
    );
    assert_eq!(
        requests[1],
        "GET /2013-04-01/hostedzone/Z1/rrset?maxitems=30&name=%2A.pr.shop.example."
    );
    let texts = |request: &String| {
        let parts = request.split('>').skip(1).filter_map(|part| part.split('<').next());
        parts.filter(|text| !text.is_empty()).collect::<Vec<_>>().join(" ")
    };
    let old = "DELETE *.pr.shop.example. A 300 192.0.2.1";
    assert_eq!(
        requests[2..].iter().map(texts).collect::<Vec<_>>(),
        [
            format!("{old} CREATE *.pr.shop.example. A 300 192.0.2.1 192.0.2.2"),
            old.to_owned(),
            format!("{old} CREATE *.pr.shop.example. A 60 192.0.2.1"),
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn no_failure_counts_as_an_empty_list() {
    let no_zone = || ProviderError::NoZone("shop.example".into());
    let throttled = "<ErrorResponse><Error><Code>Throttling</Code></Error></ErrorResponse>";
    for (name, reply, expected) in [
        (
            "cloudflare",
            Reply::status(403, "", r#"{"errors": [{"message": "bad\ntoken"}]}"#),
            ProviderError::Denied("bad token".into()),
        ),
        ("cloudflare", Reply::ok(r#"{"result": []}"#), no_zone()),
        ("hetzner", Reply::status(404, "", "{}"), no_zone()),
        ("hetzner", Reply::ok("<html>"), ProviderError::Unreadable),
        ("digitalocean", Reply::ok("{}"), ProviderError::Unreadable),
        (
            "digitalocean",
            Reply::status(429, "Retry-After: 7\r\n", ""),
            ProviderError::Limited(Duration::from_secs(7)),
        ),
        (
            "route53",
            Reply::status(400, "", throttled),
            ProviderError::Limited(Duration::from_secs(2)),
        ),
        (
            "route53",
            Reply::status(502, "", ""),
            ProviderError::Unreachable("502 Bad Gateway".into()),
        ),
    ] {
        let (provider, _server) = start(name, vec![reply]).await;
        assert_eq!(provider.list(WILDCARD, &[Kind::A]).await, Err(expected), "{name}");
    }
}
