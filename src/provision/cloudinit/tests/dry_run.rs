//! Dry runs: the preview has all changes of a real run, and the machine stays as it is.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use super::{FULL, Lab, UNITS_OF_FULL, name};
use crate::cloudinit::run::{Outcome, dry_run};
use crate::wire::ssh_keys::tests::{ED25519, OTHER};

/// Returns the preview for a config and the number of failures.
async fn plan(lab: &Lab, config: &str) -> (String, usize) {
    let source = lab.user_data(config.as_bytes());
    let options = lab.options(vec![source]);
    let (lines, outcome) = dry_run(&options, &lab.machine(), &mut Vec::new()).await.unwrap();
    let lines: Vec<_> = lines.into_iter().map(|line| line.text).collect();
    let Outcome::Applied { failures, .. } = outcome else { panic!("it is not an Ignition config") };
    (lines.join("\n"), failures.len())
}

#[tokio::test(start_paused = true)]
async fn preview_has_every_change_and_makes_none() {
    let lab = Lab::new().with_programs().ships(&["a.service"]);
    for (path, text) in [("/etc/motd", "one\ntwo\n"), ("/etc/mode", "same")] {
        lab.put(path, text);
        fs::set_permissions(lab.at(path), fs::Permissions::from_mode(0o644)).unwrap();
    }
    let config = format!(
        "#cloud-config\nhostname: b\nssh_authorized_keys: ['{ED25519}']\nusers:\n- {{name: ada, groups: \
         [sudo], shell: /bin/bash, passwd: $6$salt$hash}}\nmanage_etc_hosts: localhost\nwrite_files:\n\
         - {{path: /etc/motd, content: \"one\\n2\\n\"}}\n- {{path: /etc/mode, content: same, permissions: \
         '0600'}}\n- {{path: /home/ada/new, content: a, owner: 'ada:ada'}}\ncoreos:\n  units:\n  \
         - {{name: a.service, command: start, mask: false, enable: true}}\n  - {{name: m.service, mask: \
         true}}\n"
    );
    let before = lab.text("/etc/motd");
    let (planned, failed) = plan(&lab, &config).await;
    assert_eq!(failed, 0, "{planned}");
    let expected = "hostname\n-localhost\n+b\n\
        create user ada, groups sudo, shell /bin/bash, a password\n\
        keys of core, set coreos-cloudinit\n\
        +ssh-ed25519 SHA256:FINGERPRINT core@a\n\
        change /etc/motd\n@@ -1,2 +1,2 @@\n one\n-two\n+2\n\
        change /etc/mode\nmode 0644 → 0600\n\
        new file /home/ada/new, mode 0644, owner ada:ada\n@@ -0,0 +1 @@\n+a\n\
        \\ No newline at end of file\n\
        new file /etc/hosts, mode 0644, owner root:root\n@@ -0,0 +1 @@\n+127.0.0.1 b\n\
        new file /etc/environment, mode 0644, owner root:root\n@@ -0,0 +1 @@\n\
        +COREOS_PRIVATE_IPV4=192.0.2.11\n\
        enable a.service\n\
        mask m.service: /etc/systemd/system/m.service → /dev/null\n\
        start a.service, which is inactive";
    let fingerprint = planned.split_once("SHA256:").unwrap().1.split(' ').next().unwrap();
    assert_eq!(fingerprint.len(), 43, "{fingerprint}");
    assert_eq!(planned, expected.replace("FINGERPRINT", fingerprint));

    assert_eq!((lab.text("/etc/motd"), lab.hostname()), (before, "localhost".to_owned()));
    assert!(lab.ran().is_empty() && lab.systemd.log().is_empty());
    assert!(!lab.at("/var").exists() && !lab.at("/etc/systemd").exists());
}

#[tokio::test(start_paused = true)]
async fn preview_is_empty_after_a_run() {
    let mut lab = Lab::new().with_programs().ships(&UNITS_OF_FULL);
    assert_ne!(plan(&lab, FULL).await.0, "");
    lab.apply(FULL.as_bytes()).await;
    assert_eq!(plan(&lab, FULL).await, (String::new(), 0));
    lab.systemd.set_state(&name("etcd2.service"), "failed", "failed");
    assert_eq!(plan(&lab, FULL).await.0, "start etcd2.service, which is failed");
}

#[tokio::test(start_paused = true)]
async fn preview_has_no_secrets() {
    let lab = Lab::new().with_programs();
    lab.put("/etc/was-hidden", "hunter1");
    fs::set_permissions(lab.at("/etc/was-hidden"), fs::Permissions::from_mode(0o640)).unwrap();
    let (planned, _) = plan(
        &lab,
        "#cloud-config\nusers:\n- {name: core, passwd: $6$hunter2}\n- {name: ada, passwd: $6$hunter3}\n\
         write_files:\n- {path: /etc/hidden, permissions: '0600', content: hunter4}\n- {path: \
         /etc/was-hidden, content: hunter5}\n- {path: /etc/b, encoding: b64, content: AGh1bnRlcg==}\n\
         coreos:\n  etcd2: {initial-cluster-token: hunter6}\n  fleet: {etcd-password: hunter7, \
         etcd-servers: 'http://a:hunter8@b/'}\n  units:\n  - name: a.service\n    drop_ins:\n    - name: \
         1.conf\n      content: |\n        [Service]\n        Environment=API_TOKEN=hunter9\n",
    )
    .await;
    assert!(!planned.contains("hunter"), "{planned}");
    for shown in [
        "set the password of core",
        "7 bytes, not shown: not everybody may read it",
        "7 → 7 bytes, not shown: not everybody may read it",
        "7 bytes, binary",
        "+Environment=\"ETCD_INITIAL_CLUSTER_TOKEN=…",
        "+Environment=\"FLEET_ETCD_SERVERS=http://b/\"",
        "+Environment=API_TOKEN=…",
    ] {
        assert!(planned.contains(shown), "{shown}: {planned}");
    }
}

#[tokio::test(start_paused = true)]
async fn preview_has_removals() {
    let mut lab = Lab::new().with_programs();
    let config = format!(
        "#cloud-config\nssh_authorized_keys: ['{ED25519}', '{OTHER}']\nwrite_files: [{{path: /a, content: \
         \"b\\n\"}}]\n"
    );
    lab.apply(config.as_bytes()).await;
    let fewer = format!("#cloud-config\nssh_authorized_keys: ['{ED25519}']\n");
    let (planned, _) = plan(&lab, &fewer).await;
    assert!(planned.starts_with("remove /a\n@@ -1 +0,0 @@\n-b\nkeys of core"), "{planned}");
    assert!(planned.contains("\n-ssh-ed25519 SHA256:") && !planned.contains("\n+"), "{planned}");
    assert_eq!(lab.text("/a"), "b\n");
}

#[tokio::test(start_paused = true)]
async fn script_is_shown_by_size_and_first_line() {
    let lab = Lab::new();
    let (planned, _) = plan(&lab, "#!/bin/sh\nreboot\n").await;
    assert!(planned.ends_with("run a script of 17 bytes: #!/bin/sh"), "{planned}");
    assert_eq!(lab.systemd.log(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn long_diff_is_cut() {
    let lab = Lab::new();
    let lines = "a\\n".repeat(1_000);
    let config = format!("#cloud-config\nwrite_files: [{{path: /a, content: \"{lines}\"}}]\n");
    let (planned, _) = plan(&lab, &config).await;
    assert!(planned.contains("\n… 881 more lines\n"), "{planned}");
}
