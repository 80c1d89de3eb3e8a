//! The balancer's report about its own handshakes, and about the keys that it refuses.

use std::assert_matches;
use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::{Rig, sealing};
use crate::report::{SERVING_PATH, Serving};
use base::clock::{Clock as _, SystemClock};
use base::exit::Exit;
use base::net::tls::{Subject, Validity, self_signed};
use rpc::wire::report::Handshakes;

impl Rig {
    pub(super) async fn add_host(&self, name: &str) {
        let subject = Subject { name: name.to_owned(), hosts: vec![name.to_owned()] };
        let issued = self_signed(&subject, Validity { from: SystemClock.now(), days: 90 }).unwrap();
        let (exit, text) = self.upsert_host(name, &(issued.certificate + &issued.key)).await;
        assert_eq!(exit, Exit::Ok, "{name}: {text}");
    }

    /// Runs `vctl host upsert` with one file that has the certificate and its key.
    pub(super) async fn upsert_host(&self, name: &str, pem: &str) -> (Exit, String) {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, pem).unwrap();
        let path = file.path().to_str().unwrap();
        self.vctl(&["host", "upsert", "-name", name, "-cert", path, "-privateKey", path]).await
    }

    /// Returns the report after the next round.
    async fn serving(&self) -> Serving {
        sleep(Duration::from_secs(1)).await;
        serde_json::from_str(&self.api(&format!("GET {SERVING_PATH}"), "").await.1).unwrap()
    }

    pub(super) async fn handshakes(&self) -> (usize, usize, String) {
        let Handshakes { served, names, failures, .. } = self.serving().await.handshakes.unwrap();
        (served, names, failures.join("; "))
    }
}

#[tokio::test(start_paused = true)]
async fn failed_order_is_reported_only_while_its_name_is_wanted() {
    let rig = Rig::with(sealing("1")).await;
    let retry_at = SystemClock.now().as_secs() + 3600;
    let ca = "https://127.0.0.1:1/";
    let record = json!({"AskedURL": ca, "Failure": "no such name", "RetryAt": retry_at});
    rig.put("certificates/shop.example", &record.to_string()).await;
    rig.publish("shop.example", None).await;
    assert_eq!(rig.serving().await.handshakes.unwrap().failed_orders, 0);

    rig.put("issuers/default", &json!({"Email": "on", "DirectoryURL": ca}).to_string()).await;
    assert_eq!(rig.serving().await.handshakes.unwrap().failed_orders, 1);

    rig.publish("other.internal", None).await;
    assert_eq!(rig.serving().await.handshakes.unwrap().failed_orders, 0);
}

#[tokio::test(start_paused = true)]
async fn name_is_served_only_after_a_handshake_at_a_listener() {
    let rig = Rig::with(sealing("1")).await;
    for name in ["shop.example", "*.cdn.example"] {
        rig.add_host(name).await;
    }
    let (served, _, why) = rig.handshakes().await;
    assert!(
        served == 0 && why.ends_with("shop.example is not served: no listener for HTTPS is open"),
        "{why}"
    );

    let listener = |more: &str| {
        format!(
            r#"{{"Protocol":"https","Address":{{"Network":"tcp","Address":"127.0.0.1:443"}},{more}}}"#
        )
    };
    rig.put("listeners/l", &listener(r#""ProxyProtocol":"PROXY_V1""#)).await;
    assert_eq!(rig.handshakes().await, (2, 2, String::new()));
    sleep(Duration::from_mins(10)).await;
    assert_eq!(rig.handshakes().await, (2, 2, String::new()));

    // Its only suite needs an RSA key, which these certificates lack.
    let only_rsa = r#""Settings":{"TLS":{"MaxVersion":"VersionTLS12","CipherSuites":["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]}}"#;
    rig.put("listeners/l", &listener(only_rsa)).await;
    let (served, _, why) = rig.handshakes().await;
    assert!(served == 0 && why.contains("TLS alert"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn balancer_with_another_seal_key_names_the_keys_that_it_refuses() {
    let mut rig = Rig::with(sealing("1")).await;
    rig.add_host("shop.example").await;
    rig.put("frontends/f/frontend", "{").await;
    rig.stop().await;
    rig.start(sealing("2")).await;

    let Serving { handshakes, refusals, .. } = rig.serving().await;
    let failures = handshakes.unwrap().failures;
    assert!(
        failures[0].starts_with("vulcand refuses /vulcand/hosts/shop.example/host: "),
        "{failures:?}"
    );
    assert_matches!(&refusals[..], [only] if only.contains("/frontends/f/"), "{refusals:?}");
}
