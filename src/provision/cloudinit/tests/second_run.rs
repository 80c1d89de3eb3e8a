//! Repeated runs with the same config.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use super::{FULL, Lab, NOTHING, UNITS_OF_FULL, name};
use crate::wire::ssh_keys::tests::{ED25519, OTHER};

/// Returns inode and modification time of each file and link. A write changes both.
fn files(lab: &Lab) -> BTreeMap<PathBuf, (u64, i64, i64)> {
    let stamped = |path: PathBuf| {
        let what = fs::symlink_metadata(&path).unwrap();
        (path, (what.ino(), what.mtime(), what.mtime_nsec()))
    };
    lab.files().into_iter().filter(|path| !path.ends_with("user-data")).map(stamped).collect()
}

#[tokio::test(start_paused = true)]
async fn second_run_only_starts_units() {
    let mut lab = Lab::new().with_programs().ships(&UNITS_OF_FULL);
    assert_eq!(lab.apply(FULL.as_bytes()).await, NOTHING);
    let asked = lab.systemd.log();
    let ran = lab.ran();
    let before = files(&lab);
    assert_eq!(ran.len(), 2, "a user and keys");
    assert!(before.len() > 10, "{before:?}");
    assert_eq!(lab.apply(FULL.as_bytes()).await, NOTHING);
    assert_eq!(files(&lab), before);
    assert_eq!(lab.ran(), ran);
    let starts = ["etcd2.service", "fleet.service", "flanneld.service", "lab-beat.timer"];
    assert_eq!(lab.systemd.log()[asked.len()..], starts.map(|unit| format!("start {unit}")));
}

#[tokio::test(start_paused = true)]
async fn modified_resources_are_restored() {
    let mut lab = Lab::new().with_programs().ships(&["locksmithd.service"]);
    let config = format!(
        "#cloud-config\nssh_authorized_keys: ['{ED25519}']\nwrite_files: [{{path: /a, content: b}}]\n\
         coreos: {{update: {{reboot-strategy: reboot}}}}\n"
    );
    assert_eq!(lab.apply(config.as_bytes()).await, NOTHING);
    fs::write(lab.at("/a"), "c").unwrap();
    fs::write(lab.at("/home/core/.ssh/authorized_keys"), "").unwrap();
    lab.systemd.set_state(&name("locksmithd.service"), "inactive", "dead");
    let asked = lab.systemd.log().len();
    assert_eq!(lab.apply(config.as_bytes()).await, NOTHING);
    assert_eq!(lab.text("/a"), "b");
    assert_eq!(lab.keys("core"), [ED25519]);
    assert_eq!(lab.systemd.log()[asked..], ["restart locksmithd.service"]);
}

#[tokio::test(start_paused = true)]
async fn unit_with_a_new_file_is_enabled_again() {
    let mut lab = Lab::new().ships(&["a.service"]);
    let config = |by: &str| {
        format!(
            "#cloud-config\ncoreos:\n  units:\n  - name: a.service\n    enable: true\n    content: |\n      \
             [Install]\n      WantedBy={by}.target\n"
        )
    };
    for (by, asked) in [
        ("a", &["enable persistent a.service", "daemon-reload"][..]),
        ("a", &[]),
        ("b", &["enable persistent a.service", "daemon-reload"]),
    ] {
        let before = lab.systemd.log().len();
        assert_eq!(lab.apply(config(by).as_bytes()).await, NOTHING);
        assert_eq!(lab.systemd.log()[before..], *asked, "{by}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_last_file_of_a_path_is_written() {
    let mut lab = Lab::new();
    let config =
        b"#cloud-config\nwrite_files:\n- {path: /a, content: b}\n- {path: /a, content: c}\n\
                   coreos: {units: [{name: d.service, content: e, mask: true}]}\n";
    assert_eq!(lab.apply(config).await, NOTHING);
    let before = files(&lab);
    assert_eq!(lab.apply(config).await, NOTHING);
    assert_eq!(files(&lab), before);
    assert_eq!(lab.text("/a"), "c");
    assert!(lab.at("/etc/systemd/system/d.service").is_symlink());
}

#[tokio::test(start_paused = true)]
async fn imported_keys_stay_during_the_import() {
    let keys = |key| -> &'static str { format!(r#"[{{"key": "{key}"}}]"#).leak() };
    let answers = [Some((200, keys(OTHER)))];
    let mut lab = Lab::with_network(&[("http://keys/", &answers)]).with_programs();
    let config = format!(
        "#cloud-config\nusers: [{{name: core, ssh_authorized_keys: ['{ED25519}'], \
         coreos_ssh_import_url: 'http://keys/'}}]\n"
    );
    assert_eq!(lab.apply(config.as_bytes()).await, NOTHING);
    assert_eq!(lab.keys("core"), [ED25519, OTHER]);
    let ran = lab.ran().len();
    assert_eq!(lab.apply(config.as_bytes()).await, NOTHING);
    assert_eq!(lab.ran().len(), ran, "no key was away for a moment");
}
