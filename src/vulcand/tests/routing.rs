//! A request goes where the owner meant, or fails.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{Rig, read, settings};
use crate::settings::Settings;
use base::exit::Exit;

const ROUTES: &str = "/_coreos.com/fleet/_routes";
/// `ann` with the password `pw`.
const LOGIN: &str = "ann:$2y$04$dwziuiAW3Lr9RhYN5LO7r..rjn8PM.3BhHn4.eFA4tN9sfm26h8mO";
const ANN: &str = "authorization: Basic YW5uOnB3";

impl Rig {
    async fn list(&self, instance: &str, port: u16, frontend: &Value) {
        let value = json!({"host": "127.0.0.1", "port": port, "frontend": frontend});
        self.put(&format!("/services/{instance}"), &value.to_string()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn route_without_a_server_never_falls_through() {
    let rig = Rig::routed(&[9001]).await;
    let admin = json!({"route": "PathPrefix(`/admin`)", "logins": [LOGIN]});
    rig.put(&format!("{ROUTES}/office"), &admin.to_string()).await;
    rig.list("office/1", 9002, &admin).await;
    rig.must("frontend upsert -id staff -b office -route PathPrefix(`/staff`)").await;
    let all = async || {
        [
            rig.who("/admin", &[]).await,
            rig.who("/admin", &[ANN]).await,
            rig.who("/staff", &[]).await,
        ]
    };
    assert_eq!(all().await, ["401", "b", "b"]);
    rig.delete("/services/office/1").await;
    assert_eq!(all().await, ["401", "503", "503"]);
    rig.delete(&format!("{ROUTES}/office")).await;
    assert_eq!(all().await, ["a", "a", "503"]);

    rig.put("frontends/new/frontend", r#"{"Route":"Path(`/new`)","BackendId":"b","Setings":{}}"#)
        .await;
    assert_eq!(rig.who("/new", &[]).await, "503");
    rig.list("wiki/1", 9002, &json!({"route": "Path(`/wiki`)", "allow": ["nonsense"]})).await;
    assert_eq!(rig.who("/wiki", &[]).await, "503");
}

#[tokio::test(start_paused = true)]
async fn owner_keeps_a_route_that_others_list_too() {
    let rig = Rig::routed(&[9001]).await;
    let shop = json!({"route": "Host(`shop`)"});
    rig.put(&format!("{ROUTES}/shop"), &shop.to_string()).await;
    rig.list("shop/1", 9002, &shop).await;
    rig.list("wiki/1", 9003, &shop).await;
    assert_eq!(rig.who("shop/", &[]).await, "b");
    rig.must("frontend upsert -id own -b b -route Host(`shop`)&&PathRegexp(`/.*`)").await;
    assert_eq!(rig.who("shop/", &[]).await, "a");
    let (exit, said) = rig.vctl(&["status"]).await;
    let line = "frontend wiki: its requests go to the frontend own, which has the same route\n";
    assert!(exit == Exit::Failure && said.contains(line), "{said}");

    rig.must("frontend upsert -id all -b wiki -route PathPrefix(`/`) -priority 1").await;
    assert_eq!(rig.who("shop/", &[]).await, "c");
    let said = rig.status().await;
    assert!(
        said.contains("frontend own: its requests go to the frontend all, which comes first\n"),
        "{said}"
    );
}

#[tokio::test(start_paused = true)]
async fn no_reading_of_a_path_skips_a_login() {
    let rig = Rig::routed(&[9001]).await;
    rig.list("admin/1", 9002, &json!({"route": "PathRegexp(`^/admin/`)", "logins": [LOGIN]})).await;
    rig.list("git/1", 9003, &json!({"route": "Path(`/projects/<id>/issues`)"})).await;
    for (path, without, with) in [
        ("/admin/../x", "401", "400"),
        ("/admin/a%2F..%2F..%2Fx", "401", "400"),
        ("/x/..;/admin/", "401", "400"),
        ("/x/..%5cadmin/", "401", "400"),
        ("/admin;x/a", "401", "a"),
        ("//admin/a", "401", "b"),
        ("/admin/a/../b", "401", "b"),
        ("/x/../y;z", "a", "a"),
        ("/projects/team%2Fapp/issues", "c", "c"),
    ] {
        assert_eq!(
            [rig.who(path, &[]).await, rig.who(path, &[ANN]).await],
            [without, with],
            "{path}"
        );
    }
    rig.list("posts/1", 9002, &json!({"route": "Method(`POST`)", "logins": [LOGIN]})).await;
    assert_eq!(rig.ask("post /", "").await.0, 401);
    let said = rig.must("explain http://h/admin;x/a").await;
    assert!(
        said.contains("http://127.0.0.1:9001") && said.contains("frontend admin, so its guards"),
        "{said}"
    );
    let said = rig.must("explain h/admin/").await;
    assert!(
        said.contains("service-auth") && said.contains("\"ann\"") && !said.contains("$2y"),
        "{said}"
    );
}

#[tokio::test(start_paused = true)]
async fn service_gets_the_settings_of_its_route() {
    let rig = Rig::with(settings()).await;
    let api = json!({
        "route": "PathPrefix(`/api`)", "stripPrefix": "/api", "sticky": true, "allow": ["127.0.0.0/8"],
        "requestHeaders": {"x-set": "1", "x-gone": ""}, "responseHeaders": {"x-frame-options": "DENY"},
    });
    for (instance, port) in [("api/1", 9001), ("api/2", 9002)] {
        rig.list(instance, port, &api).await;
    }
    let response =
        rig.get("/%61pi/users?q", &["x-set: 2", "x_set: 3", "x-gone: 1", "x_gone: 1"]).await;
    assert_eq!(response.headers()["x-frame-options"], "DENY");
    let cookie =
        response.headers()["set-cookie"].to_str().unwrap().split(';').next().unwrap().to_owned();
    let text = read(response).await.1;
    assert!(text.starts_with("a: GET /users?q ") && !text.contains("gone"), "{text}");
    assert!(text.ends_with("x-forwarded-prefix=/api x-forwarded-proto=http x-set=1\n"), "{text}");

    let cookie = format!("cookie: other=1; {cookie}");
    let mut servers = BTreeSet::new();
    for _ in 0..4 {
        servers.insert(rig.who("/api", &[&cookie]).await);
    }
    assert_eq!(servers, ["a".to_owned()].into());
    rig.delete("/services/api/1").await;
    assert!(rig.get("/api", &[&cookie]).await.headers().contains_key("set-cookie"));

    // A version with a login comes beside the one without.
    rig.list("api/3", 9003, &json!({"route": "PathPrefix(`/api`)", "logins": [LOGIN]})).await;
    for (header, status) in [
        ("a: 1", 401),
        (ANN, 200),
        ("authorization: Basic Ym9iOnB3", 401),
        ("authorization: Basic YW5uOng=", 401),
    ] {
        assert_eq!(rig.get("/api", &[header]).await.status(), status, "{header}");
    }
    rig.list("api/2", 9002, &json!({"route": "PathPrefix(`/api`)", "allow": ["10.0.0.0/8"]})).await;
    assert_eq!(rig.who("/api", &[ANN]).await, "403");
    rig.delete("/services/api/2").await;
    let (_, page) = read(rig.get("/api", &["accept: text/html,*/*"]).await).await;
    assert!(page.contains("<h1>401 Unauthorized</h1>"), "{page}");
}

#[tokio::test(start_paused = true)]
async fn only_trusted_proxies_name_the_client() {
    for (proxies, forwarded, expected) in [
        ("10.0.0.0/8", "192.0.2.9", "403"),
        ("127.0.0.1/32", "192.0.2.9", "a"),
        ("127.0.0.0/8", "192.0.2.9:5000, 127.0.0.2", "a"),
        ("127.0.0.1/32", "192.0.2.9, 198.51.100.1", "403"),
    ] {
        let trusted_proxies = vec![proxies.parse().unwrap()];
        let rig = Rig::with(Settings { trusted_proxies, ..settings() }).await;
        rig.route(&[9001]).await;
        rig.must("ipauth upsert -f f -id office -address 192.0.2.0/24 -address ::1").await;
        assert_eq!(
            rig.who("/", &[&format!("x-forwarded-for: {forwarded}")]).await,
            expected,
            "{forwarded}"
        );
    }
    let rig = Rig::routed(&[9001]).await;
    rig.frontend(r#"{"TrustForwardHeader":true}"#).await;
    rig.list("admin/1", 9002, &json!({"route": "PathPrefix(`/admin`)", "allow": ["10.0.0.1"]}))
        .await;
    assert_eq!(rig.who("/admin;x", &["x-forwarded-for: 10.0.0.1"]).await, "403");
    for (proxies, is_taken) in [("127.0.0.1/32", true), ("10.0.0.0/8", false)] {
        let trusted_proxies = vec![proxies.parse().unwrap()];
        let rig =
            Rig::with(Settings { trusted_proxies, has_proxy_protocol: true, ..settings() }).await;
        rig.route(&[9001]).await;
        let request = "GET / HTTP/1.0\r\nX-Forwarded-For: 10.1.1.1\r\n\r\n";
        let answer = rig.raw(&format!("PROXY TCP4 192.0.2.9 127.0.0.1 5000 80\r\n{request}")).await;
        assert_eq!(answer.contains(" x-forwarded-for=192.0.2.9 "), is_taken, "{answer}");
        assert_eq!(rig.raw(request).await.is_empty(), is_taken);
    }
}

#[tokio::test(start_paused = true)]
async fn middlewares_do_what_their_plain_use_means() {
    let rig = Rig::routed(&[9001]).await;
    rig.must("ratelimit upsert -f f -id rate -requests 6 -period 60").await;
    rig.must("rewrite upsert -f f -id api -regexp ^/api/(.*) -replacement /$1").await;
    for _ in 0..6 {
        assert!(rig.ask("GET /api/users", "").await.1.starts_with("a: GET /users "));
    }
    assert_eq!(rig.who("/", &[]).await, "429");
}
