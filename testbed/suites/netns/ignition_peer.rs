//! Generated configs, judged by Debian's `ignition-validate` and by ours.

use std::collections::BTreeSet;

use base::random::Random;
use serde_json::{Value, json};
use testbed::process::Program;

use super::SOON;
use super::ignition::applet;

const CONFIGS: u64 = 300;

/// Returns one of the values. A wrong one, from `good` on, is rare, so that many configs are valid.
fn one(random: &Random, good: u64, values: &Value) -> Value {
    let all = values.as_array().unwrap();
    let among = if random.one_in(12) { all.len() as u64 } else { good };
    all[usize::try_from(random.below(among)).unwrap()].clone()
}

fn config(random: &Random) -> Value {
    let of = |good, values: Value| one(random, good, &values);
    let some =
        |element: &dyn Fn() -> Value| (0..random.below(3)).map(|_| element()).collect::<Value>();
    let path = || {
        of(
            6,
            json!(["/a", "/b", "/c/d", "/e f", "/etc/x", "/ü", "/a/b", "a", "/b/", "/c/../d", ""]),
        )
    };
    let owner = || {
        of(3, json!([null, {"id": 1}, {"name": "core"}, {"id": 1, "name": "core"}, {"id": "1"}]))
    };
    let resource = || {
        json!({
            "source": of(4, json!(["data:,a%20b", "data:;base64,aGk=", "http://h/a", "s3://b/k", "gs://b/k", null, "ftp://h/a", "data:,a b", "data:;base64,?", "data:,%2"])),
            "compression": of(3, json!([null, "", "gzip", "xz"])),
            "verification": {"hash": of(2, json!([null, format!("sha512-{:0128}", 0), format!("sha256-{:064}", 0), "sha512-00", "md5-00", "x"]))},
            "httpHeaders": of(1, json!([null, [{"name": "a", "value": "b"}], [{"name": "a"}, {"name": "a"}], [{"value": "b"}]])),
        })
    };
    let mode = || of(3, json!([null, 420, 0, 4096, -1, "420"]));
    let file = || json!({"path": path(), "mode": mode(), "user": owner(), "overwrite": of(2, json!([null, true, 1])), "contents": resource(), "append": some(&resource)});
    let partition = || {
        json!({
            "number": random.below(9),
            "label": of(4, json!(["a", "b", "c", "d", null, "a:b", "x".repeat(37)])),
            "guid": of(2, json!([null, "01234567-89AB-CDEF-EDCB-A98765432101", "x"])),
            "shouldExist": of(2, json!([null, true, false])),
            "startMiB": of(2, json!([null, 0, 1, 5])),
            "sizeMiB": of(2, json!([null, 9])),
        })
    };
    let device = || of(4, json!(["/dev/a", "/dev/b", "/dev/c", "/dev/d", "c", ""]));
    let filesystem = || json!({"device": device(), "format": of(4, json!(["ext4", "xfs", "vfat", "swap", "none", "zfs", null])), "label": of(2, json!([null, "a", "thirteen-char"])), "path": of(2, json!([null, "/var", "var"]))});
    let text = || {
        of(
            4,
            json!([null, "", "[Unit]\nA=b \\\n c\n", "#\nA", "[Unit", "[Unit]\nA\n", "[Unit] x\n"]),
        )
    };
    let drop_in =
        || json!({"name": of(3, json!(["1.conf", "2.conf", "3.conf", "x"])), "contents": text()});
    let unit = || json!({"name": of(4, json!(["a.service", "b@.socket", "c.mount", "d.timer", "a", "b.network"])), "contents": text(), "enabled": random.one_in(2), "dropins": some(&drop_in)});
    let user = || json!({"name": of(4, json!(["a", "b", "c", "d"])), "sshAuthorizedKeys": of(1, json!([["k"], ["k", "k"], "k"])), "uid": of(2, json!([null, 5, 1.5]))});
    let raid = json!([{"name": "r", "level": of(2, json!(["raid1", "5", "raid0", "x"])), "devices": [device()], "spares": 1}]);
    json!({
        "ignition": {"version": of(3, json!(["3.1.0", "3.2.0", "3.3.0", "3.0.0", "3.3", "4.0.0"])), "proxy": {"httpProxy": of(2, json!([null, "http://p", "socks5://p"]))}},
        "passwd": {"users": some(&user)},
        "storage": {
            "files": some(&file),
            "directories": some(&|| json!({"path": path(), "mode": mode(), "group": owner()})),
            "links": some(&|| json!({"path": path(), "target": path(), "hard": random.one_in(4)})),
            "disks": some(&|| json!({"device": device(), "partitions": some(&partition)})),
            "filesystems": some(&filesystem),
            "raid": random.one_in(4).then_some(raid),
        },
        "systemd": {"units": some(&unit)},
    })
}

#[test]
fn validators_agree_on_generated_configs() {
    let mut verdicts = BTreeSet::new();
    for seed in 0..CONFIGS {
        let mut config = config(&Random::seeded(seed));
        // One section at a time leaves few mistakes, so that none hides another.
        let section = ["files", "directories", "disks", "filesystems", "raid"]
            [usize::try_from(seed % 5).unwrap()];
        config["storage"]
            .as_object_mut()
            .unwrap()
            .retain(|key, _| key == section || key == "links" && seed % 5 < 2);
        let [theirs, ours] =
            [Program::new("/usr/bin/ignition-validate"), applet("ignition-validate")]
                .map(|program| program.arg("-").input(config.to_string()).finish(SOON).unwrap());
        assert_eq!(theirs.status, ours.status, "seed {seed}: {config}\n{theirs:?}\n{ours:?}");
        verdicts.insert(ours.status.code());
    }
    assert_eq!(verdicts, BTreeSet::from([Some(0), Some(1)]));
}
