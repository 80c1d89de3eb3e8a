//! Runs with a `tls-secret` that cannot be used.

use std::assert_matches;

use super::{Lab, NOTHING, UNITS_OF_FULL, append, name, own_ids};
use crate::wire::ssh_keys::tests::ED25519;
use base::http::guard::TLS_SECRET_MARK;
use base::systemd::{Systemd as _, Verb};

const GOOD: &str = "0123456789abcdef0123456789abcdef";
const SERVICES: [&str; 4] =
    ["etcd2.service", "fleet.service", "flanneld.service", "locksmithd.service"];
const SETTINGS: &str = "/run/systemd/system/etcd2.service.d/20-cloudinit.conf";

fn lab() -> Lab {
    let lab = Lab::new().with_programs().ships(&UNITS_OF_FULL);
    let (uid, gid) = own_ids();
    append(&lab.host, "/etc/passwd", &format!("etcd:x:{uid}:{gid}::/:/bin/false\n"));
    lab.host.write("/etc/group", format!("root:x:{gid}:\nsudo:x:{gid}:\n").as_bytes());
    lab
}

fn config(secret: &str) -> Vec<u8> {
    format!(
        "#cloud-config\nssh_authorized_keys: [{ED25519}]\ncoreos:\n  tls-secret: {secret}\n  \
         etcd2: {{listen-client-urls: \"http://0.0.0.0:2379\"}}\n  \
         update: {{reboot-strategy: etcd-lock}}\n  \
         units: [{{name: etcd2.service, command: start}}, {{name: fleet.service, command: start}}]\n"
    )
    .into_bytes()
}

async fn running(lab: &Lab) -> Vec<&'static str> {
    let units = lab.systemd.list().await.unwrap();
    let is_active = |unit: &&str| units.get(*unit).is_some_and(|state| state.active == "active");
    SERVICES.into_iter().filter(is_active).collect()
}

#[tokio::test]
async fn unusable_secret_blocks_services_and_keeps_access() {
    for secret in ["\"\"", "#abc", "[a]", "*damaged"] {
        let mut lab = lab();
        for unit in SERVICES {
            lab.systemd.run(Verb::Start, &name(unit)).await.unwrap();
        }
        assert_eq!(running(&lab).await, SERVICES);
        let (_, failures) = lab.apply(&config(secret)).await;
        assert_matches!(&failures[..], [only] if only.contains("do not start"), "{failures:?}");
        assert_eq!(running(&lab).await, [""; 0], "{secret}");
        assert_eq!(lab.keys("core"), [ED25519], "{secret}");
        assert!(!lab.at(SETTINGS).exists() && lab.at(TLS_SECRET_MARK).exists(), "{secret}");

        let other = lab.drive(Some("#cloud-config\nhostname: other\n"), None);
        lab.run(vec![other]).await.unwrap();
        for unit in SERVICES {
            let drop_in = lab.text(&format!("/run/systemd/system/{unit}.d/10-tls-secret.conf"));
            assert!(drop_in.ends_with("[Unit]\nAssertPathExists=/run/corebox/tls/member.pem\n"));
        }

        assert_eq!(lab.apply(&config(GOOD)).await, NOTHING);
        assert!(lab.at("/run/corebox/tls/member.pem").exists());
        assert_eq!(running(&lab).await, ["etcd2.service", "fleet.service", "locksmithd.service"]);
    }
}

#[tokio::test]
async fn running_locksmithd_gets_the_certificates_without_a_strategy() {
    let config = format!("#cloud-config\ncoreos: {{tls-secret: {GOOD}}}\n");
    for (state, expected) in [("active", 1), ("inactive", 0)] {
        let mut lab = lab();
        lab.systemd.set_state(&name("locksmithd.service"), state, "running");
        for _ in 0..2 {
            assert_eq!(lab.apply(config.as_bytes()).await, NOTHING);
        }
        let log = lab.systemd.log();
        assert_eq!(
            log.iter().filter(|job| *job == "restart locksmithd.service").count(),
            expected,
            "{log:?}"
        );
    }
}

#[tokio::test]
async fn unusable_secret_leaves_encrypted_services_running() {
    let mut lab = lab();
    assert_eq!(lab.apply(&config(GOOD)).await, NOTHING);
    let before = (running(&lab).await, lab.text(SETTINGS));
    assert!(before.1.contains("https://0.0.0.0:2379"), "{before:?}");
    assert_eq!(lab.apply(&config("\"\"")).await.1.len(), 1);
    assert_eq!((running(&lab).await, lab.text(SETTINGS)), before);
}

#[tokio::test]
async fn mark_of_the_secret_leaves_with_the_secret() {
    let mut lab = lab();
    assert_eq!(lab.apply(&config(GOOD)).await, NOTHING);
    assert!(lab.at(TLS_SECRET_MARK).exists());
    let closed = b"#cloud-config\ncoreos: {fleet: {listen-to-anybody: false}}\n";
    assert_eq!(lab.apply(closed).await, NOTHING);
    assert!(!lab.at(TLS_SECRET_MARK).exists());
    let settings = lab.text("/run/systemd/system/fleet.service.d/20-cloudinit.conf");
    assert!(settings.contains("FLEET_LISTEN_TO_ANYBODY=false"), "{settings}");
}
