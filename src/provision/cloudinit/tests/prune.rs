//! Runs after resources have left the config.

use std::fs;

use super::{Lab, NOTHING, name, shadow};
use crate::wire::ssh_keys::tests::{ED25519, OTHER};
use base::host::Host as _;

fn rich() -> String {
    format!(
        "#cloud-config\nhostname: a\nssh_authorized_keys: ['{ED25519}']\nusers:\n- {{name: ada, \
         passwd: $6$hash, ssh_authorized_keys: ['{OTHER}']}}\nwrite_files:\n- {{path: /etc/a, \
         content: a}}\n- {{path: /etc/b, content: b}}\n- {{path: /etc/old, content: new}}\n\
         coreos:\n  units:\n  - {{name: a.service, enable: true, command: start, content: \
         '[Service]'}}\n  - {{name: masked.service, mask: true}}\n"
    )
}

fn poor() -> String {
    format!("#cloud-config\nhostname: a\nssh_authorized_keys: ['{ED25519}']\n")
}

/// Returns a machine with a large config, on which `/etc/old` existed before.
async fn provisioned() -> Lab {
    let mut lab = Lab::new().with_programs();
    lab.put("/etc/old", "old");
    assert_eq!(lab.apply(rich().as_bytes()).await, NOTHING);
    lab
}

fn password(lab: &Lab, user: &str) -> String {
    let shadow = shadow(&lab.host);
    let line = shadow.lines().find(|line| line.starts_with(user)).unwrap();
    line.split(':').nth(1).unwrap().to_owned()
}

#[tokio::test(start_paused = true)]
async fn resources_that_left_the_config_are_removed() {
    let mut lab = provisioned().await;
    let asked = lab.systemd.log().len();
    assert_eq!(lab.apply(poor().as_bytes()).await, NOTHING);
    for gone in
        ["/etc/a", "/etc/b", "/etc/systemd/system/a.service", "/etc/systemd/system/masked.service"]
    {
        assert!(!lab.at(gone).exists() && !lab.at(gone).is_symlink(), "{gone}");
    }
    assert_eq!(lab.text("/etc/old"), "new", "it was there before the engine came");
    assert_eq!(
        lab.systemd.log()[asked..],
        ["disable persistent a.service", "stop a.service", "daemon-reload"]
    );
    assert_eq!((lab.keys("ada"), lab.keys("core")), (vec![], vec![ED25519.to_owned()]));
    assert_eq!(password(&lab, "ada"), "*");
    assert!(lab.host.user("ada").unwrap().is_some(), "the number must not go to another");

    let asked = lab.systemd.log().len();
    let ran = lab.ran().len();
    assert_eq!(lab.apply(poor().as_bytes()).await, NOTHING);
    assert_eq!((lab.systemd.log().len(), lab.ran().len()), (asked, ran), "it is done");
}

#[tokio::test(start_paused = true)]
async fn modified_resources_stay() {
    let mut lab = provisioned().await;
    fs::write(lab.at("/etc/a"), "mine").unwrap();
    fs::write(lab.at("/home/ada/.ssh/authorized_keys.d/coreos-cloudinit"), ED25519).unwrap();
    fs::write(lab.at("/home/ada/.ssh/authorized_keys"), ED25519).unwrap();
    assert_eq!(lab.apply(poor().as_bytes()).await, NOTHING);
    assert_eq!(lab.text("/etc/a"), "mine");
    assert!(!lab.at("/etc/b").exists());
    assert_eq!(lab.keys("ada"), [ED25519]);
}

#[tokio::test(start_paused = true)]
async fn config_with_errors_removes_nothing() {
    for broken in [
        String::new(),
        "#cloud-config\n".to_owned(),
        format!("{}write_files: [\n", poor()),
        format!("{}write_files: text\n", poor()),
        format!("{}write_file: [{{path: /etc/a}}]\n", poor()),
        format!("{}manage_etc_hosts: true\n", poor()),
        format!("{}write_files: [{{path: /c, content: $public_ipv4}}]\n", poor()),
    ] {
        let mut lab = provisioned().await;
        lab.apply(broken.as_bytes()).await;
        assert_eq!(lab.text("/etc/a"), "a", "{broken}");
        assert!(lab.at("/etc/systemd/system/masked.service").is_symlink(), "{broken}");
        assert_eq!(
            (lab.keys("ada"), password(&lab, "ada")),
            (vec![OTHER.to_owned()], "$6$hash".to_owned())
        );
        assert_eq!(lab.apply(poor().as_bytes()).await, NOTHING);
        assert!(!lab.at("/etc/a").exists(), "it is not forgotten: {broken}");
    }
}

#[tokio::test(start_paused = true)]
async fn last_login_stays() {
    let mut lab = Lab::new().with_programs();
    let keys = format!("#cloud-config\nssh_authorized_keys: ['{ED25519}']\n");
    assert_eq!(lab.apply(keys.as_bytes()).await, NOTHING);
    let none = b"#cloud-config\nhostname: b\n";
    assert_eq!(lab.apply(none).await, NOTHING);
    assert_eq!(lab.keys("core"), [ED25519]);
    let other =
        format!("#cloud-config\nusers: [{{name: ada, ssh_authorized_keys: ['{OTHER}']}}]\n");
    assert_eq!(lab.apply(other.as_bytes()).await, NOTHING);
    assert_eq!((lab.keys("core"), lab.keys("ada")), (vec![], vec![OTHER.to_owned()]));
}

#[tokio::test(start_paused = true)]
async fn shared_resource_goes_with_its_last_source() {
    let mut lab = provisioned().await;
    let both = "#cloud-config\nwrite_files: [{path: /etc/a, content: a}]\n";
    for (drive, there) in [(both, true), ("#cloud-config\nhostname: a\n", false)] {
        let drive = lab.drive(Some(drive), None);
        lab.run(vec![drive]).await.unwrap();
        assert_eq!(lab.apply(poor().as_bytes()).await, NOTHING);
        assert_eq!(lab.at("/etc/a").exists(), there);
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_record_removes_nothing() {
    let mut lab = provisioned().await;
    let records = lab.at("/var/lib/coreos-cloudinit/provisioned");
    let record = fs::read_dir(&records).unwrap().next().unwrap().unwrap().path();
    assert_eq!(
        lab.mode(&format!("/{}", record.strip_prefix(lab.folder.path()).unwrap().display())),
        0o600
    );
    fs::write(&record, "{").unwrap();
    lab.systemd.set_state(&name("a.service"), "inactive", "dead");
    assert_eq!(lab.apply(poor().as_bytes()).await, NOTHING);
    assert_eq!(lab.text("/etc/a"), "a");
}

#[tokio::test(start_paused = true)]
async fn other_cni_removes_only_our_file_for_flannel() {
    const FILE: &str = "/etc/cni/net.d/10-flannel.conflist";
    let config = crate::wire::kubernetes::tests::config;
    let mut earlier = Lab::new().with_programs();
    earlier.apply(config("").as_bytes()).await;
    for (content, stays) in [(earlier.text(FILE), false), ("of an addon".to_owned(), true)] {
        let mut lab = Lab::new().with_programs();
        lab.put(FILE, content);
        lab.apply(config("cni: other").as_bytes()).await;
        assert_eq!(lab.at(FILE).exists(), stays);
    }
}
