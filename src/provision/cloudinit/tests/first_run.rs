//! First runs on a machine, with valid and damaged user-data.

use std::assert_matches;
use std::fs;
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::time::Duration;

use super::{FULL, Lab, NOTHING, UNITS_OF_FULL, name, split};
use crate::cloudinit::fetch::mock::MockResponse;
use crate::cloudinit::run::{Outcome, validate};
use crate::cloudinit::sources::{Source, config_url, select};
use crate::wire::cloud_config::substitute::Addresses;
use crate::wire::ssh_keys::tests::{ED25519, OTHER};
use base::host::ProgramOutput;
use base::systemd::Lasting;

const CLUSTER: &str = include_str!("../../../../testbed/inputs/cluster.yml");
const WORKER: &str = include_str!("../../../../testbed/inputs/worker.yml");
const FLEET_ONLY: &str = include_str!("../../../../testbed/inputs/fleet-only.yml");

/// Returns the command that sets the keys of a user, as `Lab::ran` shows it.
fn set_keys(user: &str, keys: &[&str]) -> String {
    format!("update-ssh-keys -u {user} -a coreos-cloudinit <{}>", keys.join("\n"))
}

#[tokio::test(start_paused = true)]
async fn full_config_has_every_effect() {
    let mut lab = Lab::new().ships(&UNITS_OF_FULL).ships(&["lab-beat.timer"]);
    assert_eq!(lab.apply(FULL.as_bytes()).await, NOTHING);

    assert_eq!(lab.hostname(), "core1");
    assert_eq!(
        lab.ran(),
        [
            "useradd --password * --comment Operator of the lab --create-home --groups \
             sudo,docker --shell /bin/bash ada <>",
            "update-ssh-keys -u core -a coreos-cloudinit <ssh-ed25519 \
             AAAAC3NzaC1lZDI1NTE5AAAAIEG2x1xPv/BtyW4T63+MhMAh1tqpjciyIqdoVPoH7+bl lab>",
        ]
    );
    files_of_the_full_config(&lab);
    units_of_the_full_config(&lab);
    assert_eq!(
        lab.systemd.log(),
        [
            "enable persistent lab-beat.timer",
            "daemon-reload",
            "restart systemd-networkd.service",
            "start etcd2.service",
            "start fleet.service",
            "start flanneld.service",
            "start lab-beat.timer",
            "restart locksmithd.service",
            "restart update-engine.service",
        ]
    );
    assert_eq!(lab.console(), "");
}

fn files_of_the_full_config(lab: &Lab) {
    for (path, mode, text) in [
        ("/etc/motd.d/lab", 0o644, "This is a CoreBox lab machine.\n"),
        ("/etc/lab/answer", 0o600, "42\n"),
        (
            "/etc/coreos/update.conf",
            0o644,
            "GROUP=stable\nREBOOT_STRATEGY=etcd-lock\nSERVER=http://192.0.2.1:8000/v1/update/\n",
        ),
        ("/etc/hosts", 0o644, "127.0.0.1 core1\n"),
        ("/run/flannel/options.env", 0o644, "FLANNELD_ETCD_PREFIX=/coreos.com/network"),
        ("/etc/environment", 0o644, "COREOS_PRIVATE_IPV4=192.0.2.11\n"),
    ] {
        assert_eq!(lab.text(path), text);
        assert_eq!(lab.mode(path), mode, "{path}");
    }
    assert!(!lab.at("/etc/oem-release").exists());
}

fn units_of_the_full_config(lab: &Lab) {
    for (path, text) in [
        (
            "/run/systemd/system/etcd2.service.d/20-cloudinit.conf",
            "[Service]\n\
             Environment=\"ETCD_ADVERTISE_CLIENT_URLS=http://192.0.2.11:2379\"\n\
             Environment=\"ETCD_INITIAL_ADVERTISE_PEER_URLS=http://192.0.2.11:2380\"\n\
             Environment=\"ETCD_INITIAL_CLUSTER=core1=http://192.0.2.11:2380\"\n\
             Environment=\"ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379\"\n\
             Environment=\"ETCD_LISTEN_PEER_URLS=http://192.0.2.11:2380\"\n\
             Environment=\"ETCD_NAME=core1\"\n",
        ),
        (
            "/run/systemd/system/fleet.service.d/20-cloudinit.conf",
            "[Service]\n\
             Environment=\"FLEET_METADATA=disk=ssd,region=lab\"\n\
             Environment=\"FLEET_PUBLIC_IP=192.0.2.11\"\n",
        ),
        (
            "/run/systemd/system/locksmithd.service.d/20-cloudinit.conf",
            "[Service]\n\
             Environment=\"REBOOT_WINDOW_START=Thu 04:00\"\n\
             Environment=\"REBOOT_WINDOW_LENGTH=1h\"\n",
        ),
        (
            "/etc/systemd/system/flanneld.service.d/50-network-config.conf",
            "[Service]\nExecStartPre=/usr/bin/etcdctl set /coreos.com/network/config '{ \
             \"Network\": \"10.42.0.0/16\", \"Backend\": { \"Type\": \"vxlan\" } }'\n",
        ),
        (
            "/etc/systemd/system/lab-beat.timer",
            "[Unit]\nDescription=A beat every minute\n[Timer]\nOnBootSec=10s\n\
             OnUnitActiveSec=1min\n[Install]\nWantedBy=timers.target\n",
        ),
        (
            "/etc/systemd/system/lab-beat.service",
            "[Service]\nType=oneshot\nExecStart=/usr/bin/touch /run/lab-beat\n",
        ),
        ("/run/systemd/network/90-lab.network", "[Match]\nName=lab*\n[Network]\nDHCP=ipv4\n"),
    ] {
        assert_eq!(lab.text(path), text);
        assert_eq!(lab.mode(path), 0o644, "{path}");
    }
    let masked = fs::read_link(lab.at("/etc/systemd/system/systemd-timesyncd.service")).unwrap();
    assert_eq!(masked, Path::new("/dev/null"));
    assert!(!lab.at("/run/systemd/system/etcd.service.d").exists());
    assert_eq!(lab.systemd.enabled(&name("lab-beat.timer")), [Lasting::Persistent]);
}

#[tokio::test(start_paused = true)]
async fn cluster_configs_start_their_services() {
    for (config, started) in [
        (CLUSTER, &["start etcd2.service", "start fleet.service"][..]),
        (WORKER, &["start etcd2.service", "start fleet.service"]),
        (FLEET_ONLY, &["start fleet.service"]),
    ] {
        let mut lab = Lab::new().ships(&["etcd2.service", "fleet.service"]);
        assert_eq!(lab.apply(config.as_bytes()).await, NOTHING);
        let log = lab.systemd.log();
        assert_eq!(log[0], "daemon-reload");
        assert_eq!(log[1..], *started);
        let fleet = lab.text("/run/systemd/system/fleet.service.d/20-cloudinit.conf");
        assert!(fleet.contains("Environment=\"FLEET_PUBLIC_IP=192.0.2.11\"\n"), "{fleet}");
    }
}

#[tokio::test(start_paused = true)]
async fn failed_unit_does_not_affect_others() {
    let mut lab = Lab::new().ships(&["bad.service", "good.service"]);
    lab.systemd.fail_on_start(&name("bad.service"), true);
    let (refused, failures) = lab
        .apply(
            b"#cloud-config\ncoreos:\n  units:\n  - {name: bad.service, command: start}\n  - \
              {name: missing.service, command: start}\n  - {name: nonsense, command: start}\n  - \
              {name: good.service, command: start}\n",
        )
        .await;
    assert_eq!(refused, None);
    assert_eq!(
        failures,
        [
            "unit `bad.service`: the job for unit `bad.service` ended as `failed`; `systemctl \
             status bad.service` says why",
            "unit `missing.service`: unit `missing.service` does not exist",
            "unit `nonsense`: `nonsense` is not a unit name such as `web.service`",
        ]
    );
    assert_eq!(lab.systemd.log().last().unwrap(), "start good.service");
    assert!(lab.console().contains("coreos-cloudinit: unit `missing.service`: "));
}

#[tokio::test(start_paused = true)]
async fn job_without_an_end_is_abandoned() {
    let mut lab = Lab::new().ships(&["slow.service", "good.service"]);
    lab.systemd.set_job_time(Duration::from_hours(1));
    let (_, failures) = lab
        .apply(b"#cloud-config\ncoreos:\n  units:\n  - {name: slow.service, command: start}\n")
        .await;
    assert_eq!(failures, ["unit `slow.service`: its job has not ended within 300s and goes on"]);
}

#[tokio::test(start_paused = true)]
async fn damaged_user_data_still_installs_name_and_keys() {
    let access = format!("hostname: theirs\nssh_authorized_keys: ['{ED25519}']\n");
    for (user_data, expected) in [
        (format!("#cloud-config\n{access}coreos:\n  units:\n    - name: a\n   oops\n"), "line 7"),
        (format!("#cloud-config\nwrite_files: [{{path: /a}}\n{access}"), "line 3"),
        (
            format!("# cloud-config\n{access}"),
            "Unrecognized user-data format: its first line must be",
        ),
        (format!("{access}write_files: [{{path: /a}}]\n"), "Unrecognized user-data format"),
        (
            format!("Content-Type: multipart/mixed\n\n#cloud-config\n{access}"),
            "multipart user-data names no `boundary`",
        ),
        (
            format!("#cloud-config\n{access}users: [{{gecos: caf\u{e9}}}]\n"),
            "line 4 is not UTF-8 text",
        ),
    ] {
        let mut lab = Lab::new();
        let metadata =
            format!(r#"{{"hostname": "ours", "public_keys": {{"a": "{OTHER}", "b": "bad"}}}}"#);
        let drive = lab.drive(Some(""), Some(&metadata));
        // Latin-1 has one byte for each of these characters.
        let bytes: Vec<u8> = user_data.chars().map(|c| u8::try_from(c).unwrap()).collect();
        lab.put("/drive/openstack/latest/user_data", bytes);
        let (refused, failures) = lab.apply_from(drive).await;
        let refused = refused.unwrap();
        assert!(refused.contains(expected), "{refused}");
        assert_eq!(failures, Vec::<String>::new());
        assert_eq!(lab.hostname(), "theirs");
        assert_eq!(lab.ran(), [set_keys("core", &[ED25519, OTHER])]);
        assert!(!lab.at("/a").exists());
        assert!(lab.console().contains(expected), "{}", lab.console());
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_value_is_reported_and_skipped() {
    for (wrong, line) in [
        ("users: nobody", "line 2: warning: incorrect type for \"users\" (want []struct)"),
        ("manage_etc_hosts: true", "line 2: error: invalid value true"),
        (
            "ssh_authorized_keys: [bad]",
            "line 2: error: \"ssh_authorized_keys[0]\" is not an ssh key",
        ),
        ("write_files: [{path: /a, encoding: rot13}]", "line 2: error: content cannot be decoded"),
        (
            "coreos: {units: [{name: a.service, command: enable}]}",
            "line 2: error: invalid value enable",
        ),
        (
            "coreos: {locksmith: {window-start: Thursday 04:00}}",
            "line 2: error: invalid value Thurs",
        ),
    ] {
        let mut lab = Lab::new().ships(&["b.service"]);
        let config = format!(
            "#cloud-config\n{wrong}\nhostname: a\nssh_authorized_keys: \
             ['{ED25519}']\nwrite_files: [{{path: \
             /b}}]\ncoreos: {{units: [{{name: b.service, command: start}}]}}\n"
        );
        assert_eq!(lab.apply(config.as_bytes()).await, NOTHING, "{wrong}");
        assert!(lab.console().contains(&format!("user-data {line}")), "{}", lab.console());
        assert_eq!(lab.hostname(), "a", "{wrong}");
        assert_eq!(lab.ran().len(), 1, "{wrong}");
        assert!(lab.at("/b").exists() && !lab.at("/a").exists(), "{wrong}");
        assert_eq!(lab.systemd.log().last().unwrap(), "start b.service", "{wrong}");
    }
}

#[tokio::test(start_paused = true)]
async fn comment_may_have_another_encoding() {
    let mut lab = Lab::new();
    let config = b"#cloud-config\n# caf\xe9\nhostname: a\nwrite_files: [{path: /a}]\n";
    assert_eq!(lab.apply(config).await, NOTHING);
    assert!(lab.at("/a").exists());
    assert!(lab.console().contains("line 2: warning: a comment is not UTF-8 text"));
}

#[tokio::test(start_paused = true)]
async fn file_with_invalid_permissions_is_private() {
    let mut lab = Lab::new();
    lab.apply(
        b"#cloud-config\nwrite_files:\n- {path: /a, permissions: 384}\n- {path: /b, \
     permissions: x}\n",
    )
    .await;
    assert_eq!((lab.mode("/a"), lab.mode("/b")), (0o600, 0o600));
}

#[tokio::test(start_paused = true)]
async fn script_is_saved_and_runs_last() {
    let mut lab = Lab::new();
    let script = "#!/bin/bash\necho $private_ipv4 \\$private_ipv4\n";
    assert_eq!(lab.apply(script.as_bytes()).await, NOTHING);
    let unit = lab.text("/var/lib/coreos-cloudinit/scripts/unit-name");
    let word = unit.strip_prefix("coreos-cloudinit-").unwrap().strip_suffix(".service").unwrap();
    let path = format!("/var/lib/coreos-cloudinit/scripts/{word}");
    assert_eq!(lab.text(&path), "#!/bin/bash\necho 192.0.2.11 $private_ipv4\n");
    assert_eq!(lab.mode(&path), 0o744);
    let command = format!("run {unit} /bin/bash {}", lab.at(&path).display());
    assert_eq!(lab.systemd.log().last(), Some(&command));
}

#[tokio::test(start_paused = true)]
async fn damaged_part_does_not_affect_other_parts() {
    let mut lab = Lab::new();
    let config = format!(
        "MIME-Version: 1.0\nContent-Type: multipart/mixed; boundary=\"b\"\n\n--b\nContent-Type: \
         text/cloud-config\n\n#cloud-config\nhostname: a\nwrite_files: [{{path: /a}}]\n--b\n\n#!/bin/sh\necho \
         $private_ipv4\n--b\n\n#cloud-config\nssh_authorized_keys: ['{ED25519}']\nwrite_files: [\n--b\n\n\
         nonsense\n--b\n\n#cloud-config\nhostname: b\nwrite_files: [{{path: /b}}]\n--b--\n"
    );
    assert_eq!(lab.apply(config.as_bytes()).await, NOTHING);
    assert_eq!(lab.hostname(), "a");
    assert_eq!(lab.ran(), [set_keys("core", &[ED25519])]);
    assert!(lab.at("/a").exists() && lab.at("/b").exists());
    assert!(lab.systemd.log().last().unwrap().starts_with("run coreos-cloudinit-"));
    let console = lab.console();
    assert!(console.contains("(in part 3)") && console.contains("(in part 4)"), "{console}");
}

#[tokio::test(start_paused = true)]
async fn ignition_config_is_ignored() {
    let mut lab = Lab::new();
    let metadata = r#"{"hostname": "ours"}"#;
    let drive = lab.drive(Some(r#"{"ignitionVersion": 1}"#), Some(metadata));
    assert_matches!(lab.run(vec![drive]).await.unwrap(), Outcome::Ignition);
    assert_eq!(lab.hostname(), "localhost");
    assert_eq!(lab.systemd.log(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn gzip_is_unpacked() {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(b"#cloud-config\nhostname: packed\n").unwrap();
    let mut lab = Lab::new();
    assert_eq!(lab.apply(&encoder.finish().unwrap()).await, NOTHING);
    assert_eq!(lab.hostname(), "packed");
}

#[tokio::test(start_paused = true)]
async fn config_drive_parts_are_optional_and_merged() {
    let mut lab = Lab::new();
    let empty = lab.drive(None, None);
    assert_eq!(lab.apply_from(empty).await, NOTHING);
    assert_eq!(lab.systemd.log(), Vec::<String>::new());

    let both = lab.drive(
        Some(&format!("#cloud-config\nhostname: theirs\nssh_authorized_keys: ['{ED25519}']\n")),
        Some(&format!(r#"{{"hostname": "ours", "public_keys": {{"a": "{OTHER}"}}}}"#)),
    );
    assert_eq!(lab.apply_from(both).await, NOTHING);
    assert_eq!(lab.hostname(), "theirs");
    assert_eq!(lab.ran(), [set_keys("core", &[ED25519, OTHER])]);
}

#[tokio::test(start_paused = true)]
async fn invalid_metadata_does_not_affect_user_data() {
    let mut lab = Lab::new();
    let drive = lab.drive(Some("#cloud-config\nhostname: a\n"), Some("{"));
    let (refused, failures) = lab.apply_from(drive).await;
    assert_eq!((refused, failures.len()), (None, 1));
    assert!(failures[0].contains("meta_data.json`: the metadata is not the JSON that OpenStack"));
    assert_eq!(lab.hostname(), "a");
}

#[tokio::test(start_paused = true)]
async fn invalid_host_name_is_corrected() {
    let mut lab = Lab::new();
    let metadata = format!(r#"{{"hostname": "{}.novalocal"}}"#, "web-1".repeat(13));
    let drive = lab.drive(Some("#cloud-config\nwrite_files: [{path: /b}]\n"), Some(&metadata));
    assert_eq!(lab.apply_from(drive).await, NOTHING);
    assert_eq!(lab.hostname(), "web-1".repeat(13)[..63]);
    assert!(lab.at("/b").exists());
    lab.apply(b"#cloud-config\nhostname: Ada's laptop\n").await;
    assert_eq!(lab.hostname(), "Adas-laptop");
}

#[tokio::test(start_paused = true)]
async fn existing_user_gets_password_and_keys() {
    let mut lab = Lab::new();
    let config = format!(
        "#cloud-config\nusers:\n- {{name: root, passwd: hash, shell: /bin/x, ssh_authorized_keys: \
         ['{ED25519}']}}\n- {{name: root}}\n"
    );
    assert_eq!(lab.apply(config.as_bytes()).await, NOTHING);
    assert_eq!(lab.ran(), ["chpasswd -e <root:hash>", &set_keys("root", &[ED25519])]);
}

#[tokio::test(start_paused = true)]
async fn user_is_created_plainly_if_useradd_refuses() {
    let mut lab = Lab::new();
    lab.host.install("useradd", |program| {
        let plain = program.arguments.len() == 4;
        let errors = if plain { Vec::new() } else { b"useradd: invalid shell '/x'\n".to_vec() };
        Ok(ProgramOutput { code: Some(if plain { 0 } else { 3 }), output: Vec::new(), errors })
    });
    let config = format!(
        "#cloud-config\nusers: [{{name: ada, shell: /x, ssh_authorized_keys: ['{ED25519}']}}]\n\
         write_files: [{{path: /a}}]\n"
    );
    let (_, failures) = lab.apply(config.as_bytes()).await;
    assert_eq!(failures, ["`useradd` for `ada` exited with code 3: useradd: invalid shell '/x'"]);
    assert_eq!(
        lab.ran()[1..],
        ["useradd --password * --create-home ada <>".to_owned(), set_keys("ada", &[ED25519])]
    );
    assert!(lab.at("/a").exists());
}

#[tokio::test(start_paused = true)]
async fn missing_group_does_not_affect_the_others() {
    let mut lab = Lab::new();
    let config = b"#cloud-config\nusers: [{name: ada, groups: [sudo, ghosts]}]\n";
    let (_, failures) = lab.apply(config).await;
    assert_eq!(failures, ["`ada` is not in `ghosts`: there is no such group"]);
    assert_eq!(lab.ran(), ["useradd --password * --create-home --groups sudo ada <>"]);
}

#[tokio::test(start_paused = true)]
async fn imported_keys_join_written_ones() {
    let keys = format!(r#"[{{"id": 1, "key": "{OTHER}"}}, {{"key": "bad"}}]"#);
    let keys: &'static str = keys.leak();
    let mut lab = Lab::with_network(&[("http://keys/", &[Some((200, keys))])]);
    let import = "coreos_ssh_import_url: 'http://keys/'";
    let alone = format!("#cloud-config\nusers: [{{name: root, {import}}}]\n");
    assert_eq!(lab.apply(alone.as_bytes()).await, NOTHING);
    assert_eq!(lab.ran(), [set_keys("root", &[OTHER])]);
    let both = format!(
        "#cloud-config\nusers: [{{name: root, ssh_authorized_keys: ['{ED25519}'], {import}}}]\n"
    );
    assert_eq!(lab.apply(both.as_bytes()).await, NOTHING);
    assert_eq!(lab.ran()[1..], [set_keys("root", &[ED25519]), set_keys("root", &[ED25519, OTHER])]);

    let mut lab = Lab::with_network(&[("http://keys/", &[Some((404, ""))])]);
    let (_, failures) = lab.apply(both.as_bytes()).await;
    assert_eq!(failures, ["cannot import keys for `root`: `http://keys/` lists none"]);
    assert_eq!(lab.ran(), [set_keys("root", &[ED25519])], "the written one is there all the same");
}

#[tokio::test(start_paused = true)]
async fn file_with_an_unknown_owner_is_refused() {
    let mut lab = Lab::new();
    let (_, failures) = lab
        .apply(
            b"#cloud-config\nwrite_files:\n- {path: /a, owner: 'root:root'}\n- {path: /b, \
                 owner: 'root:'}\n- {path: /c, owner: ghost}\n- {path: /d}\n",
        )
        .await;
    assert_eq!(failures, ["`/c` cannot belong to `ghost`: there is no such user or group"]);
    assert!(lab.at("/a").exists() && lab.at("/b").exists() && !lab.at("/c").exists());
    assert!(lab.at("/d").exists(), "what comes later is written too");
}

#[tokio::test(start_paused = true)]
async fn shipped_update_conf_is_the_base() {
    let mut lab = Lab::new().ships(&["update-engine.service"]);
    lab.put("/usr/share/coreos/update.conf", "GROUP=alpha\nSERVER=http://shipped/\n");
    let config = b"#cloud-config\ncoreos: {update: {group: beta}}\n";
    assert_eq!(lab.apply(config).await, NOTHING);
    let expected = "GROUP=beta\nSERVER=http://shipped/\n";
    assert_eq!(lab.text("/etc/coreos/update.conf"), expected);
}

#[tokio::test(start_paused = true)]
async fn locksmith_is_masked_until_the_next_boot() {
    let mut lab = Lab::new().ships(&["locksmithd.service"]);
    let off = b"#cloud-config\ncoreos: {update: {reboot-strategy: off}}\n";
    assert_eq!(lab.apply(off).await, NOTHING);
    let mask = lab.at("/run/systemd/system/locksmithd.service");
    assert_eq!(fs::read_link(&mask).unwrap(), Path::new("/dev/null"));
    let on = b"#cloud-config\ncoreos: {update: {reboot-strategy: reboot}}\n";
    assert_eq!(lab.apply(on).await, NOTHING);
    assert!(!mask.is_symlink());
    assert_eq!(
        lab.systemd.log(),
        ["daemon-reload", "stop locksmithd.service", "daemon-reload", "restart locksmithd.service"]
    );
}

#[tokio::test(start_paused = true)]
async fn steps_with_an_unknown_address_are_refused() {
    let mut lab = Lab::new().ships(&["etcd2.service", "fleet.service"]);
    lab.addresses = Addresses::default();
    let text = format!(
        "#cloud-config\nhostname: a\nssh_authorized_keys: ['{ED25519}']\ncoreos:\n  etcd2: \
         {{advertise-client-urls: \"http://$private_ipv4:2379\"}}\n  units:\n  - {{name: \
          etcd2.service, \
         command: start}}\n  - {{name: fleet.service, command: start}}\n"
    );
    let (refused, failures) = lab.apply(text.as_bytes()).await;
    assert_eq!((refused, failures.len()), (None, 1));
    let why = &failures[0];
    assert!(why.starts_with("unit `etcd2.service`: it is left as it was, since it uses "), "{why}");
    assert!(why.contains("`$private_ipv4`") && why.contains("set `COREOS_PRIVATE_IPV4`"), "{why}");
    assert_eq!(lab.systemd.log(), ["start fleet.service"]);
    assert_eq!(lab.hostname(), "a");
    assert_eq!(lab.ran(), [set_keys("core", &[ED25519])]);
    assert!(!lab.at("/run/systemd").exists() && !lab.at("/etc").exists(), "nothing was written");
    let message = fs::read_dir(lab.at("/run/motd.d")).unwrap().next().unwrap().unwrap();
    let message = fs::read_to_string(message.path()).unwrap();
    assert!(message.contains("`etcd2.service`"), "who logs in reads why: {message}");

    let (_, failures) = lab.apply(b"#!/bin/sh\necho $public_ipv4\n").await;
    assert!(failures[0].starts_with("the script: it is left as it was"), "{failures:?}");
    assert!(!lab.at("/var/lib/coreos-cloudinit/scripts").exists(), "no script was kept");
}

#[tokio::test(start_paused = true)]
async fn fleet_starts_without_a_setting_with_unknown_address() {
    let mut lab = Lab::new().ships(&["fleet.service"]);
    lab.addresses = Addresses::default();
    let config =
        b"#cloud-config\ncoreos:\n  fleet: {public-ip: $public_ipv4, metadata: a=b}\n  units: \
                   [{name: fleet.service, command: start}]\n";
    let (_, failures) = lab.apply(config).await;
    assert_eq!(failures.len(), 1);
    assert!(failures[0].starts_with("setting `FLEET_PUBLIC_IP` of fleet: it is left out, since "));
    let drop_in = lab.text("/run/systemd/system/fleet.service.d/20-cloudinit.conf");
    assert_eq!(drop_in, "[Service]\nEnvironment=\"FLEET_METADATA=a=b\"\n");
    assert_eq!(lab.systemd.log().last().unwrap(), "start fleet.service");
}

#[tokio::test(start_paused = true)]
async fn drop_in_may_be_written_as_a_unit() {
    let mut lab = Lab::new().ships(&["docker.service"]);
    let config =
        b"#cloud-config\ncoreos:\n  units:\n  - name: docker.service.d/10-opts.conf\n    command: \
                   restart\n    content: |\n      [Service]\n      Nice=5\n";
    assert_eq!(lab.apply(config).await, NOTHING);
    let text = lab.text("/etc/systemd/system/docker.service.d/10-opts.conf");
    assert_eq!(text, "[Service]\nNice=5\n");
    assert_eq!(lab.systemd.log(), ["daemon-reload", "restart docker.service"]);
}

#[tokio::test(start_paused = true)]
async fn source_may_be_a_pipe() {
    let mut lab = Lab::new();
    let (reader, writer) = rustix::pipe::pipe().unwrap();
    fs::File::from(writer).write_all(b"#cloud-config\nhostname: piped\n").unwrap();
    // A shell uses such a path for `<(…)`.
    let path = format!("/proc/self/fd/{}", reader.as_raw_fd()).into();
    assert_eq!(lab.apply_from(Source::File(path)).await, NOTHING);
    assert_eq!(lab.hostname(), "piped");
}

#[tokio::test(start_paused = true)]
async fn folder_as_a_source_is_refused_at_once() {
    let mut lab = Lab::new();
    let folder = lab.folder.path().to_owned();
    let begun = tokio::time::Instant::now();
    let error = lab.run(vec![Source::File(folder.clone())]).await.unwrap_err();
    let what = format!("`{}` is a directory; name the file in it", folder.display());
    assert_eq!(error.to_string(), format!("no source has user-data: {what}"));
    assert_eq!(begun.elapsed().as_secs(), 0);
}

#[tokio::test(start_paused = true)]
async fn validation_changes_nothing() {
    let lab = Lab::new();
    let source = lab.user_data(b"#cloud-config\nhostname: a\nbogus: $private_ipv4\n");
    let findings = validate(&lab.options(vec![source]), &lab.machine()).await.unwrap();
    assert_eq!(findings, ["line 3: warning: unrecognized key \"bogus\""]);
    assert_eq!(lab.hostname(), "localhost");
}

#[tokio::test(start_paused = true)]
async fn first_available_source_wins() {
    let url = "http://192.0.2.1/config";
    let answers: &[MockResponse] = &[Some((200, "#cloud-config\nhostname: web\n"))];
    let mut lab = Lab::with_network(&[(url, answers)]);
    let late = Source::File(lab.folder.path().join("never"));
    let sources = vec![late, Source::Url(url.to_owned())];
    assert_eq!(split(lab.run(sources).await.unwrap()), NOTHING);
    assert_eq!(lab.hostname(), "web");

    let file = lab.user_data(b"#cloud-config\nhostname: file\n");
    assert_eq!(split(lab.run(vec![file, Source::Url(url.to_owned())]).await.unwrap()), NOTHING);
    assert_eq!(lab.hostname(), "file");
}

#[tokio::test(start_paused = true)]
async fn late_source_is_found() {
    let lab = Lab::new();
    let path = lab.folder.path().join("late");
    let machine = lab.machine();
    let sources = [Source::ConfigDrive(path.clone())];
    let (found, ()) = tokio::join!(select(&sources, &machine), async {
        tokio::time::sleep(Duration::from_mins(1)).await;
        fs::create_dir(&path).unwrap();
    });
    assert!(found.is_ok());
}

#[tokio::test(start_paused = true)]
async fn missing_sources_are_named_after_five_minutes() {
    let mut lab = Lab::new();
    let begun = tokio::time::Instant::now();
    let error = lab.run(vec![Source::File("/nonexistent/x".into())]).await.unwrap_err();
    assert_eq!(error.to_string(), "no source was there within 300s: file `/nonexistent/x`");
    assert_eq!(begun.elapsed().as_secs(), 300);

    lab.host.write("/proc/cmdline", b"quiet cloud-config-url=\n");
    let error = lab.run(vec![Source::KernelCommandLine]).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "no source has user-data: the kernel's command line has no `cloud-config-url=`"
    );
}

#[tokio::test(start_paused = true)]
async fn kernel_command_line_has_the_url() {
    let answers: &[MockResponse] = &[None, Some((200, "#cloud-config\nhostname: kernel\n"))];
    let mut lab = Lab::with_network(&[("http://b/", answers)]);
    lab.host.write("/proc/cmdline", b"cloud-config-url=http://a/ quiet cloud_config_url=http://b/");
    assert_eq!(lab.apply_from(Source::KernelCommandLine).await, NOTHING);
    assert_eq!(lab.hostname(), "kernel");
    assert_eq!(lab.fetch.requests(), ["http://b/", "http://b/"]);
}

#[test]
fn last_url_on_the_command_line_counts() {
    for (line, expected) in [
        ("", None),
        ("cloud-config-url", None),
        ("cloud-config-url=", None),
        ("mycloud-config-url=http://a", None),
        ("cloud-config-url=http://a", Some("http://a")),
        ("x cloud_config_url=http://a?b=c y", Some("http://a?b=c")),
        ("cloud-config-url=http://a cloud_config_url=http://b", Some("http://b")),
        ("cloud-config-url=http://a cloud-config-url=", Some("http://a")),
    ] {
        assert_eq!(config_url(line), expected, "{line}");
    }
}
