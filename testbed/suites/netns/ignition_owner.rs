//! The owner of a machine gets in, wherever Ignition fails.

use std::os::unix::fs::MetadataExt as _;

use serde_json::{Value, json};

use super::SOON;
use super::machine::{Disk, Machine, run};

/// Public key without its last letter, so that each has its own.
const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEG2x1xPv/BtyW4T63+MhMAh1tqpjciyIqdoVPoH7+b";

/// Returns a config with a step of each kind. The corrected one has other ids, files and keys.
fn config(device: &str, is_corrected: bool) -> Value {
    let text = if is_corrected { "corrected" } else { "first" };
    let mut users = vec![
        json!({"name": "app", "uid": 1000 + u32::from(is_corrected)}),
        json!({"name": "ann", "groups": ["sudo", "team"], "sshAuthorizedKeys": [format!("{KEY}a {text}")]}),
        json!({"name": "core", "homeDir": "/srv/core", "sshAuthorizedKeys": [format!("{KEY}b owner")]}),
    ];
    users.extend((!is_corrected).then(
        || json!({"name": "bo", "groups": ["sudo"], "sshAuthorizedKeys": [format!("{KEY}c")]}),
    ));
    let file = |path: &str| json!({"path": path, "contents": {"source": format!("data:,{text}")}});
    json!({
        "passwd": {"groups": [{"name": "team"}], "users": users},
        "storage": {
            "disks": [{"device": device, "partitions": [{"label": "old"}, {"label": "new"}]}],
            "filesystems": [
                {"device": "/dev/disk/by-partlabel/old", "format": "ext4", "path": "/srv"},
                {"device": "/dev/disk/by-partlabel/new", "format": "ext4"},
            ],
            "files": [file("/etc/own"), file("/srv/own"), {"path": "/srv/data", "append": [{"source": "data:,+"}]}],
        },
    })
}

/// Plants a fault in each call of a tool in turn. `after_fault` gets the machine, and the corrected config follows.
fn each_step(fault: &str, after_fault: impl Fn(&Machine, &str)) {
    let used = Disk::new(16);
    used.sgdisk("--new=1:0:+8M --change-name=1:old").unwrap();
    used.fill(&used.partitions()[0]);
    for at in 1.. {
        let (machine, disk) = (Machine::new(), used.copy());
        machine
            .command("corebox update-ssh-keys -u core -a cloud")
            .input(format!("{KEY}d cloud"))
            .run(SOON)
            .unwrap();
        let is_past_the_last = disk.attached(|device| {
            if machine.boot_with(&config(device, false), fault, at).is_ok() {
                return true;
            }
            let step = format!(
                "{fault} in call {at}, {:?}",
                machine.text("/run/calls").lines().nth(at - 1)
            );
            after_fault(&machine, &step);
            // The kernel of the next boot reads the table anew.
            run("partx --add", device.as_ref()).ok();
            assert_eq!(machine.boot(&config(device, true)), Ok(()), "{step}");
            false
        });
        if is_past_the_last {
            let calls = machine.text("/run/calls").lines().count();
            return assert!(
                at > calls && calls > 20,
                "the config was applied in spite of fault {at} of {calls}"
            );
        }
        let (groups, users) = (machine.text("/etc/group"), machine.text("/etc/passwd"));
        assert!(
            groups.contains("sudo:x:27:ann\n")
                && users.contains("app:x:1001:")
                && !users.contains("bo:"),
            "{at}: {groups}{users}"
        );
        assert!(machine.text("/home/ann/.ssh/authorized_keys").ends_with(" corrected\n"), "{at}");
        assert!(
            !machine.path("/.ignition").exists() && machine.text("/etc/own") == "corrected",
            "{at}"
        );
        let on_disk = |path| disk.text(&disk.partitions()[0], path);
        assert_eq!([on_disk("/data"), on_disk("/own")], ["old+", "corrected"], "{at}");
        let keys = on_disk("/core/.ssh/authorized_keys");
        assert!(keys.contains(" cloud\n") && keys.contains(" owner\n"), "{at}: {keys}");
    }
}

#[test]
fn owner_gets_in_after_a_failure_of_each_step() {
    each_step("fail", |machine, step| {
        assert!(machine.text("/run/motd.d/50-ignition").contains("planted fault"), "{step}");
        assert!(machine.text("/etc/group").contains("sudo:x:27:ann,bo\n"), "{step}");
        assert!(machine.text("/etc/passwd").contains(":/home/core:"), "{step}");
        for (user, comment) in [("ann", " first\n"), ("core", " owner\n"), ("core", " cloud\n")] {
            assert!(
                machine.text(&format!("/home/{user}/.ssh/authorized_keys")).contains(comment),
                "{step}: {user}"
            );
        }
    });
}

#[test]
fn soak_disks_are_set_up_after_a_cut_in_each_step() {
    each_step("cut", |machine, step| assert!(!machine.path("/etc/own").exists(), "{step}"));
}

#[test]
fn mistake_of_one_user_costs_the_others_nothing() {
    let machine = Machine::new();
    let users = json!([
        {"name": "admin", "passwordHash": "$6$salt$hash", "groups": ["sudo"]},
        {"name": "tunnel", "shell": "/sbin/nologin", "uid": 500, "sshAuthorizedKeys": [format!("{KEY}a")]},
        {"name": "ann", "groups": ["absent", "sudo"], "sshAuthorizedKeys": [format!("{KEY}b")]},
    ]);
    machine.boot(&json!({"passwd": {"users": users}})).unwrap_err();
    assert!(machine.text("/etc/shadow").contains("admin:$6$salt$hash:"));
    assert!(machine.text("/etc/group").contains("sudo:x:27:admin,ann\n"));
    assert!(machine.text("/etc/passwd").contains(":/home/tunnel:/sbin/nologin\n"));
    assert!(machine.text("/home/ann/.ssh/authorized_keys").contains(KEY));
}

#[test]
fn failed_configs_leave_no_key_and_no_home_to_others() {
    let (machine, disk) = (Machine::new(), Disk::new(16));
    let user = |name: &str, key: &str| json!({"name": name, "sshAuthorizedKeys": [format!("{KEY}a {key}")]});
    let missing_owner = json!({"files": [{"path": "/a", "user": {"name": "absent"}}]});
    for users in [json!([user("ann", "withdrawn")]), json!([user("bo", "withdrawn")])] {
        machine.boot(&json!({"passwd": {"users": users}, "storage": missing_owner})).unwrap_err();
    }
    let owner = |home: &str| machine.path(home).metadata().unwrap().uid();
    assert_eq!([owner("/home/ann"), owner("/home/bo")], [0, 1000]);
    let users =
        json!([user("bo", "withdrawn"), user("ann", "withdrawn"), user("core", "withdrawn")]);
    machine.boot(&json!({"passwd": {"users": users}, "storage": missing_owner})).unwrap_err();
    assert_eq!(
        [owner("/home/ann"), owner("/home/ann/.ssh"), owner("/home/bo")],
        [1001, 1001, 1000]
    );
    // sshd reads the homes on ROOT while this disk is missing.
    disk.attached(|device| {
        let home = json!({"device": device, "format": "ext4", "path": "/home"});
        let users = json!([{"name": "ann"}, user("core", "owner")]);
        machine
            .boot(&json!({"passwd": {"users": users}, "storage": {"filesystems": [home]}}))
            .unwrap();
    });
    let keys = ["ann", "bo", "core"]
        .map(|name| machine.text(&format!("/home/{name}/.ssh/authorized_keys")));
    assert!(!keys.concat().contains("withdrawn") && keys[2].ends_with(" owner\n"), "{keys:?}");
}
