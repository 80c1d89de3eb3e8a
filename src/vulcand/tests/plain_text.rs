//! Routes that must not be served without TLS.

use serde_json::json;

use super::{PROXY, Rig, sealing};

/// Login of `ada` with the password `secret`, and its header.
const LOGIN: &str = r#"{"Type":"auth","Middleware":{"Username":"ada","Password":"secret"}}"#;
const PASSWORD: &str = "Basic YWRhOnNlY3JldA==";
const ISSUER: &str = r#"{"Email":"on","DirectoryURL":"https://127.0.0.1:1/"}"#;

impl Rig {
    /// Lists an instance of the service `dash`, which gets a login.
    pub(super) async fn publish(&self, host: &str, https: Option<&str>) {
        let frontend = json!({"route": format!("Host(`{host}`)"), "https": https});
        let entry = json!({"host": "127.0.0.1", "port": 9001, "frontend": frontend});
        self.put("/services/dash/1", &entry.to_string()).await;
        self.put("frontends/dash/middlewares/staff", LOGIN).await;
    }

    /// Returns the status of a request with the password.
    async fn log_in(&self, host: &str, port: u16) -> u16 {
        let request = super::request(&format!("GET {host}/")).header("authorization", PASSWORD);
        let mut client = self.connect(port).await.unwrap();
        client.send(request.body("".into()).unwrap()).await.status().as_u16()
    }
}

#[tokio::test(start_paused = true)]
async fn route_is_served_in_plain_text_only_if_it_allows_that() {
    let rig = Rig::with(sealing("1")).await;
    for (https, status) in [("auto", 200), ("required", 403), ("optional", 200)] {
        rig.publish("dash.internal", Some(https)).await;
        assert_eq!(rig.log_in("dash.internal", PROXY).await, status, "{https} without ACME");
    }

    rig.put("issuers/default", ISSUER).await;
    for (https, status, problem) in [
        (Some("optional"), 200, ""),
        (None, 200, "dash takes its login in plain text, since dash.internal gets no"),
        (Some("auto"), 403, "dash.internal of dash is not served"),
    ] {
        rig.publish("dash.internal", https).await;
        for port in [80, PROXY] {
            assert_eq!(rig.log_in("dash.internal", port).await, status, "{https:?} at {port}");
        }
        let (.., found) = rig.handshakes().await;
        assert!(found.starts_with(problem) && found.is_empty() == problem.is_empty(), "{found}");
    }

    rig.publish("dash.internal", None).await;
    rig.vctl(&["auth", "upsert", "-f", "dash", "-id", "staff", "-u", "ada", "-p", "secret"]).await;
    super::settle().await;
    assert_eq!(rig.log_in("dash.internal", PROXY).await, 403);

    rig.add_host("dash.internal").await;
    assert_eq!(rig.log_in("dash.internal", PROXY).await, 308);
    assert_eq!(rig.handshakes().await.2, "");
}

#[tokio::test(start_paused = true)]
async fn route_that_requires_https_is_reported_until_a_client_can_have_that() {
    let rig = Rig::with(sealing("1")).await;
    rig.publish("dash.example", Some("required")).await;
    assert!(rig.handshakes().await.2.starts_with("dash.example of dash is not served"));

    let address = json!({"Network": "tcp", "Address": "127.0.0.1:8500"});
    let listener = json!({"Protocol": "http", "Address": address, "TrustedProxies": ["192.0.2.1"]});
    rig.put("listeners/behind", &listener.to_string()).await;
    assert_eq!(rig.handshakes().await.2, "");
}

#[tokio::test(start_paused = true)]
async fn earlier_login_is_closed_with_its_certificate_and_reported_at_other_ports() {
    let mut rig = Rig::with(sealing("1")).await;
    rig.put("issuers/default", ISSUER).await;
    rig.add_host("dash.example").await;
    rig.publish("dash.example", None).await;
    assert_eq!((rig.log_in("dash.example", 80).await, &*rig.handshakes().await.2), (308, ""));

    assert_eq!(rig.log_in("dash.example", PROXY).await, 200);
    assert!(rig.handshakes().await.2.starts_with("dash has taken a login in plain text"));

    rig.stop().await;
    rig.start(sealing("2")).await;
    super::settle().await;
    assert_eq!(rig.log_in("dash.example", 80).await, 403);
}
