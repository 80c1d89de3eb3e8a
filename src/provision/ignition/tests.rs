//! Whole runs on a temporary directory. `testbed/suites/netns/ignition.rs` has the recording, and all that needs root.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::{Value, json};

use super::disks::Opened;
use super::fetch::Fetcher;
use super::staging::Staging;
use super::tree::Edit;
use super::{Hardware, Target, boot, children, journal};
use crate::cloudinit::fetch::mock::MockFetch;
use crate::cloudinit::{Machine, Root};
use crate::wire::butane::{self, NoFiles, from_cloud_config};
use crate::wire::container_linux;
use crate::wire::ignition::config::Config;
use crate::wire::ignition::{self, data_url};
use base::exit::chain;
use base::host::{MemoryHost, ProgramOutput};
use base::net::MemoryNet;
use base::random::Random;
use base::systemd::{MemorySystemd, UnitState};
use base::tasks::Tasks;

const HEAD: &str = "variant: flatcar\nversion: 1.1.0\n";
const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEG2x1xPv/BtyW4T63+MhMAh1tqpjciyIqdoVPoH7+bl a";

/// Changes of each kind that would show if they were made twice.
const MANY: &str = r#"passwd: {users: [{name: core, ssh_authorized_keys: [KEY]}]}
storage:
  directories: [{path: /d, overwrite: true, mode: 0700}]
  files:
    - {path: /d/new, contents: {inline: "ü"}}
    - {path: /etc/old, append: [{inline: more}]}
    - {path: /etc/hosts, contents: {inline: own}}
  links: [{path: /d/hard, target: /d/new, hard: true}, {path: /etc/soft, target: ../d}]
systemd:
  units:
    - {name: a.service, enabled: true, contents: "[Install]\nWantedBy=multi-user.target\nAlias=b.service\n"}
    - {name: vendor.service, enabled: false}
"#;

struct Lab {
    _folder: tempfile::TempDir,
    host: MemoryHost,
    target: Target,
}

impl Lab {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let host = MemoryHost::named("localhost");
        let root = folder.path().join("root");
        let net = Arc::new(MemoryNet::default());
        let target =
            Target { root, hardware: Hardware::Refused, host: Arc::new(host.clone()), net };
        let lab = Self { _folder: folder, host, target };
        let ours = super::tree::Rights::ours(0);
        let passwd = format!("core:x:{}:{}::/home/core:/bin/sh\n", ours.uid, ours.gid);
        lab.host.write("/etc/passwd", passwd.as_bytes());
        lab.host.install("systemctl", |_| {
            Ok(ProgramOutput { code: Some(0), ..ProgramOutput::default() })
        });
        for (path, text) in [
            ("/etc/passwd", &*passwd),
            ("/etc/old", "old"),
            ("/etc/hosts", "image"),
            ("/usr/share/corebox/etc/hosts", "image"),
            ("/usr/lib/systemd/system/multi-user.target.wants/vendor.service", ""),
            ("/home/core/.profile", ""),
            ("/d/gone", ""),
        ] {
            lab.write(path, text);
        }
        lab
    }

    fn write(&self, path: &str, text: &str) {
        fs::create_dir_all(self.target.at(path).parent().unwrap()).unwrap();
        fs::write(self.target.at(path), text).unwrap();
    }

    async fn apply(&self, butane: &str) -> Result<(), String> {
        self.target.apply_to_folder(&config(butane)).await.map_err(|error| chain(&error))
    }

    async fn stage(&self, butane: &str, staging: &Staging) -> journal::Journal {
        let config = Config::of(&children::read(&config(butane)).config);
        let fetcher = Fetcher::new(self.target.net.clone(), staging);
        self.target.stage(&config, &fetcher, &mut Opened::default(), staging).await.unwrap()
    }

    /// Runs a boot, and returns its console and its calls of `systemctl`.
    async fn boot(&self, butane: &str) -> (String, Vec<String>) {
        self.boot_with_text(&config(butane)).await
    }

    async fn boot_with_text(&self, text: &str) -> (String, Vec<String>) {
        let machine = Machine {
            host: self.target.host.clone(),
            systemd: Arc::new(MemorySystemd::below(&Tasks::default(), &self.target.root)),
            fetch: Arc::new(MockFetch::new(&[])),
            routes: Arc::new(crate::cloudinit::own_address::MemoryRoutes::default()),
            root: Root::new(&self.target.root),
            random: Arc::new(Random::seeded(1)),
        };
        let mut console = Vec::new();
        let before = self.host.ran().len();
        let has_worked = boot::run(&self.target, &machine, text, &mut console).await;
        assert_eq!(has_worked, console.is_empty());
        let calls = self
            .host
            .ran()
            .into_iter()
            .skip(before)
            .map(|program| program.arguments.join(" ".as_ref()).display().to_string());
        (String::from_utf8(console).unwrap(), calls.collect())
    }

    /// Returns all entries beside the root and in it, with mode and content.
    fn entries(&self) -> BTreeMap<String, String> {
        let mut all = BTreeMap::new();
        let mut folders = vec![self.target.root.with_file_name("")];
        while let Some(folder) = folders.pop() {
            for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
                let found = path.symlink_metadata().unwrap();
                let content = fs::read_link(&path)
                    .map(|path| path.display().to_string())
                    .or_else(|_| fs::read_to_string(&path));
                let name = path.to_str().unwrap().replace(self.target.root.to_str().unwrap(), "");
                all.insert(
                    name,
                    format!("{:o} {}", found.mode() & 0o777, content.unwrap_or_default()),
                );
                folders.extend(found.is_dir().then_some(path));
            }
        }
        all.entry(journal::RESULT.to_owned()).and_modify(String::clear);
        all
    }
}

fn config(butane: &str) -> String {
    format!("{HEAD}{}", butane.replace("KEY", KEY))
}

#[tokio::test]
async fn run_that_is_cut_off_anywhere_ends_like_a_whole_one() {
    let whole = Lab::new();
    whole.apply(MANY).await.unwrap();
    let expected = whole.entries();
    assert!(expected["/etc/old"].ends_with(" oldmore") && expected["/etc/hosts"] == "644 own");
    assert!(
        expected["/home/core/.ssh/authorized_keys"].contains(KEY)
            && !expected.contains_key("/d/gone")
    );
    assert_eq!(
        expected["/etc/systemd/system/multi-user.target.wants/vendor.service"],
        "777 /dev/null"
    );
    assert_eq!(expected["/etc/systemd/system/b.service"], "777 /etc/systemd/system/a.service");
    for cut in 0.. {
        let lab = Lab::new();
        let staging = Staging::within(&lab.target.root).unwrap();
        let mut journal = lab.stage(MANY, &staging).await;
        journal.result = Some(json!({}));
        let Some(done) = journal.edits.get(..cut) else { return assert!(cut > 15) };
        fs::write(staging.journal(), serde_json::to_vec(&journal).unwrap()).unwrap();
        let real = |path: &Path| lab.target.at(path.to_str().unwrap());
        for (path, edit) in done {
            journal::apply(&real(path), edit, &real).unwrap();
        }
        lab.apply("no: [config").await.unwrap();
        assert_eq!(lab.entries(), expected, "after {cut} edits");
    }
}

#[tokio::test(start_paused = true)]
async fn bad_config_is_named_and_changes_nothing() {
    let bomb = data_url::packed(&vec![b' '; ignition::CONFIG_BYTES_MAX + 1]).0;
    let file = |rest: &str| format!("storage: {{files: [{{path: /first}}, {{path: {rest}}}]}}");
    for (config, why) in [
        (
            file("/x, contents: {inline: a, verification: {hash: sha256-ZEROS}}")
                .replace("ZEROS", &"0".repeat(64)),
            "file `/x`: the content has the hash sha256-ca97",
        ),
        (
            file("/x, contents: {source: 'http://127.0.0.1:1/?secret'}"),
            "file `/x`: no answer from `http://127.0.0.1:1/?…`",
        ),
        (
            file("/x, contents: {source: 's3://b/k'}"),
            "the scheme `s3` of `s3://b/k` is not supported yet",
        ),
        (file("/usr/local/lib/x"), "file `/usr/local/lib/x`: `/usr` is read-only"),
        (file("/etc/old/x"), "`/etc/old` is not a directory"),
        (file("/loop/x"), "the link `/loop` leads to itself"),
        (
            file("/x, mode: '0644'"),
            "error at $.storage.files.1.mode, line 3 col 52: expected a whole number",
        ),
        (file("/etc/corebox/extensions/a.conf"), "an extension needs a `url`"),
        (
            file(
                "/etc/corebox/cloud-config.yml, contents: {inline: \"#cloud-config\\ncoreos: {tls-secret: abc}\"}",
            ) + "\nsystemd: {units: [{name: etcd2.service, enabled: true}]}",
            "would start without the certificates",
        ),
        (
            "storage: {directories: [{path: /etc, overwrite: true}]}".to_owned(),
            "cannot be replaced",
        ),
        ("storage: {luks: [{name: a, device: /dev/a}]}".to_owned(), "a directory has no disks"),
        ("systemd: {units: [{name: ../../a.service, mask: true}]}".to_owned(), "has a `/`"),
        (
            format!("ignition: {{config: {{merge: [{{source: '{bomb}', compression: gzip}}]}}}}"),
            "larger than the 16 MiB",
        ),
    ] {
        let lab = Lab::new();
        symlink("loop", lab.target.at("/loop")).unwrap();
        let before = lab.entries();
        let error = lab.apply(&config).await.unwrap_err();
        assert!(error.contains(why), "{error}");
        assert_eq!(lab.entries(), before, "{why}");
    }
}

#[test]
fn check_refuses_includes_that_a_boot_cannot_fetch() {
    for place in [
        "config: {replace: @}",
        "config: {merge: [@]}",
        "security: {tls: {certificate_authorities: [@]}}",
    ] {
        let check = |url: &str| {
            let place = place.replace('@', &format!("{{source: '{url}'}}"));
            super::check(&config(&format!("ignition: {{{place}}}")))
        };
        check("https://b/k").unwrap();
        assert!(chain(&check("s3://b/k").unwrap_err()).contains("the scheme `s3`"), "{place}");
    }
}

#[tokio::test]
async fn links_do_not_lead_out_of_the_root() {
    let lab = Lab::new();
    symlink("../..", lab.target.at("/up")).unwrap();
    symlink(lab.target.root.with_file_name(""), lab.target.at("/out")).unwrap();
    lab.apply("storage: {files: [{path: /up/a}, {path: /out/b}]}").await.unwrap();
    assert!(lab.target.at("/a").exists());
    assert_eq!(fs::read_dir(lab.target.root.with_file_name("")).unwrap().count(), 1);
}

#[tokio::test]
async fn boot_sets_keys_after_a_failure_and_applies_a_config_once() {
    for mistake in
        ["storage: {files: [{path: /etc/old, contents: {inline: new}}]}\n", "storage: [\n"]
    {
        let lab = Lab::new();
        let (console, calls) =
            lab.boot(&format!("{}\n{mistake}", MANY.lines().next().unwrap())).await;
        assert!(console.contains("the next boot tries") && calls.is_empty(), "{console}");
        assert!(lab.entries()["/home/core/.ssh/authorized_keys"].contains(KEY));
        assert!(lab.entries().contains_key("/run/motd.d/50-ignition"));
        assert_eq!(
            lab.boot(MANY).await,
            (String::new(), vec!["start --no-block -- a.service".to_owned()])
        );
        let after = lab.entries();
        assert!(
            !after.contains_key("/run/motd.d/50-ignition") && !after.contains_key("/.ignition")
        );
        assert_eq!(lab.boot(MANY).await, (String::new(), Vec::new()));
        assert_eq!(lab.entries(), after);
    }
}

#[tokio::test]
async fn edit_that_fails_is_followed_by_the_corrected_config() {
    let whole = Lab::new();
    let corrected = MANY.replace('ü', "corrected");
    whole.apply(&corrected).await.unwrap();
    for failing in 0.. {
        let lab = Lab::new();
        let staging = Staging::within(&lab.target.root).unwrap();
        let mut journal = lab.stage(MANY, &staging).await;
        if failing > journal.edits.len() {
            return assert!(failing > 15);
        }
        journal.edits.insert(failing, ("/failing".into(), Edit::HardLink("/absent".into())));
        journal.commit(&lab.target, &staging).await.unwrap_err();
        assert!(
            !lab.entries().keys().any(|path| path.contains("a.service")),
            "a unit is left after {failing} edits"
        );
        lab.apply(&corrected).await.unwrap();
        assert_eq!(lab.entries(), whole.entries(), "after {failing} edits");
    }
}

#[tokio::test]
async fn keys_are_set_from_a_config_that_cannot_be_read() {
    let passwd = json!({"users": [{"name": "core", "sshAuthorizedKeys": [KEY]}]});
    let of = |version: &str, rest: &str| {
        format!("{{\"ignition\": {{\"version\": \"{version}\"}},\n\"passwd\": {passwd}{rest}}}")
    };
    let as_file = format!(
        "{HEAD}storage: {{files: [{{path: /home/core/.ssh/authorized_keys, \
         contents: {{inline: {KEY}}}}}, {{path: a}}]}}"
    );
    for (text, why) in [
        (of("3.4.0", ","), "a comma before a closing bracket"),
        (of("3.4.0", "").replace("\"]", "\",]"), "a comma before a closing bracket"),
        (of("3.7.0", ""), "unsupported config version"),
        (format!("// mine\n{}", of("3.4.0", "")), "JSON cannot have comments"),
        (
            config(
                "passwd: {users: [{name: core, ssh_authorized_keys: [KEY]}]}\nstorage:\u{a0}{}\n",
            ),
            "a no-break space follows the key",
        ),
        (as_file, "path not absolute"),
    ] {
        let lab = Lab::new();
        assert!(children::is_config(&text), "{text}");
        let (console, _) = lab.boot_with_text(&text).await;
        assert!(console.contains(why), "{console}");
        assert!(lab.entries()["/home/core/.ssh/authorized_keys"].contains(KEY), "{text}");
    }
}

#[tokio::test]
async fn configs_of_other_systems_have_their_effect() {
    let other = KEY.replace("bl a", "bm b");
    let file = |rest: &str| format!("storage: {{files: [{{path: {rest}}}]}}");
    let masked =
        |more: &str| format!("systemd: {{units: [{{name: sshd.socket, mask: true}}{more}]}}");
    let keys = "/home/core/.ssh/authorized_keys";
    let ssh = "/etc/systemd/system/ssh.service";
    for (butane, path, expected) in [
        (
            file(&format!("{keys}, append: [{{inline: {other}}}]")),
            keys,
            Some(format!("{KEY}\n{other}\n")),
        ),
        (
            format!(
                "passwd: {{users: [{{name: core, ssh_authorized_keys: ['{}']}}]}}",
                other.replace(' ', "\u{a0}")
            ),
            keys,
            Some(other.clone() + "\n"),
        ),
        (file("/var/home/core/a, contents: {inline: b}"), "/home/core/a", Some("644 b".to_owned())),
        (file("/etc/old, contents: {inline: old}"), "/etc/old", Some("600 old".to_owned())),
        (masked(""), ssh, Some("/dev/null".to_owned())),
        (masked(", {name: sshd.service, enabled: true}"), ssh, None),
    ] {
        let lab = Lab::new();
        lab.write("/usr/lib/systemd/system/ssh.service", "");
        lab.write("/home/core/.ssh/authorized_keys.d/cloud", KEY);
        lab.write(keys, &format!("{}{KEY}\n", crate::ssh_keys::fragments::HEADER));
        fs::set_permissions(lab.target.at("/etc/old"), fs::Permissions::from_mode(0o600)).unwrap();
        lab.apply(&butane).await.unwrap();
        let found = lab.entries().remove(path);
        assert_eq!(found.is_some(), expected.is_some(), "{butane}");
        assert!(
            found.clone().unwrap_or_default().ends_with(&expected.unwrap_or_default()),
            "{butane}: {found:?}"
        );
    }
}

#[test]
fn rare_spellings_are_read_or_named() {
    let binary = children::read(&config(
        "storage: {files: [{path: /a, contents: {inline: !!binary /wA=}}]}",
    ));
    assert_eq!(
        data_url::decode(Config::of(&binary.config).storage.files[0].contents.url()),
        Ok(vec![0xff, 0])
    );
    let two = children::read(&config("---\nstorage: {}\n"));
    assert_eq!(
        two.report.findings[0].to_string(),
        "warning at line 4 col 1: a second YAML document begins here, and is ignored"
    );
    let legacy = json!({"ignition": {"version": "2.2.0"}, "storage": {
        "filesystems": [{"name": "OEM", "mount": {"device": "/dev/disk/by-label/OEM", "format": "ext4"}}],
        "files": [{"filesystem": "OEM", "path": "/a"}],
    }});
    assert_eq!(
        Config::of(&children::read(&legacy.to_string()).config).storage.files[0].path,
        "/oem/a"
    );
    for (variant, keeps_groups) in [("flatcar", false), ("fcos", true)] {
        let text = format!(
            "variant: {variant}\nversion: 1.1.0\npasswd: {{users: [{{name: core, groups: [a]}}]}}"
        );
        assert_eq!(
            super::config_of(&text, &children::read(&text).config).passwd.users[0].keeps_groups,
            keeps_groups
        );
    }
}

#[tokio::test]
async fn updated_machine_still_ignores_its_config() {
    let lab = Lab::new();
    lab.write(base::image::TRIAL_MARK, "");
    lab.boot(MANY).await;
    fs::remove_file(lab.target.at(base::image::TRIAL_MARK)).unwrap();
    lab.boot(MANY).await;
    assert!(lab.entries().contains_key("/d/gone"));
}

#[test]
fn machine_reboots_only_for_what_the_boot_has_read() {
    let active = UnitState { active: "active".to_owned(), ..UnitState::default() };
    let states = ["ssh.service", "getty@tty1.service", "sysinit.target", "locksmithd.service"]
        .map(|unit| (unit.to_owned(), active.clone()));
    let of = |path: &str, edit: Edit| {
        let path = PathBuf::from(path.replace('~', "/etc/systemd/system"));
        let effect =
            boot::effect(&[(path, edit)], &states.clone().into(), &|unit| unit == "var.mount");
        effect.reboot_for.map_or_else(
            || format!("{:?}", effect.jobs).replace(['{', '}', '"'], ""),
            |_| "restart".to_owned(),
        )
    };
    let put = Edit::HardLink(PathBuf::new());
    for (path, effect) in [
        ("/etc/motd", ""),
        ("~/docker.service.d/a.conf", ""),
        ("~/multi-user.target.wants/a.service", "start: a.service"),
        ("~/local-fs.target.requires/srv.mount", "start: srv.mount"),
        ("/etc/flatcar/update.conf", "try-restart: locksmithd.service, update-engine.service"),
        ("~/local-fs.target.requires/var.mount", "restart"),
        ("~/sysinit.target.wants/a.service", "restart"),
        ("~/getty@.service.d/a.conf", "restart"),
        ("~/ssh.service", "restart"),
        ("/etc/sysctl.d/a.conf", "restart"),
        ("/etc/extensions/a.raw", "restart"),
    ] {
        assert_eq!(of(path, put.clone()), effect, "{path}");
    }
    assert_eq!(of("~/locksmithd.service", Edit::Remove), "stop: locksmithd.service");
}

#[test]
fn config_as_windows_saves_it_is_the_same() {
    let text =
        config(MANY) + "    - name: b.service\n      contents: |\n        [Unit]\n        A=b\n";
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let wide: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for saved in [windows.as_bytes(), &wide] {
        let saved = ignition::text(saved).unwrap();
        assert!(children::is_config(&saved));
        assert_eq!(children::read(&saved).config, children::read(&text).config);
    }
}

#[test]
fn cloud_config_is_converted_and_the_rest_is_named() {
    let (text, notes) =
        from_cloud_config::convert(include_str!("../../../testbed/inputs/full.yml")).unwrap();
    let read = children::read(&text);
    assert_eq!(read.report.findings, [], "{text}");
    let config = Config::of(&read.config);
    let file = |path: &str| {
        let contents =
            &config.storage.files.iter().find(|file| file.path == path).unwrap().contents;
        ignition::text(&data_url::decode(contents.url()).unwrap()).unwrap()
    };
    let rest = crate::wire::cloud_config::config::CloudConfig::parse(&file(
        from_cloud_config::CLOUD_CONFIG,
    ))
    .unwrap();
    assert!(
        rest.coreos.etcd2.iter().any(|setting| setting.value.contains("$private_ipv4"))
            && rest.hostname.is_empty()
    );
    assert!(notes.iter().any(|note| note.contains("`etcd2` needs addresses")), "{notes:?}");
    assert!(file("/etc/coreos/update.conf").contains("REBOOT_STRATEGY="));
    assert!(config.systemd.units.iter().any(|unit| unit.name == "lab-beat.service"));
    let alone = "#cloud-config\ncoreos: {units: [{name: a.service, command: start}]}\n";
    assert!(from_cloud_config::convert(alone).unwrap().0.contains("enabled: true"));
}

/// Each parser gets the recorded configs with pieces of them moved, doubled and dropped.
#[test]
fn damaged_configs_are_answered() {
    let recording = include_str!("../../../testbed/golden/ignition.txt");
    let yaml = |case: &str| {
        case.lines().filter_map(|line| line.strip_prefix("> ")).collect::<Vec<_>>().join("\n")
    };
    let json = recording.lines().filter_map(|line| {
        Some(line.strip_prefix("config: ").or(line.strip_prefix("validate: "))?.to_owned())
    });
    let texts: Vec<_> =
        recording.split("\n## ").map(yaml).chain(json).filter(|text| text.len() > 20).collect();
    let random = Random::seeded(1);
    let mut valid = 0;
    let below = |limit: usize| usize::try_from(random.below(limit as u64)).unwrap();
    let words = |text: &str| {
        text.split_inclusive([':', ',', '\n', '{', '[']).map(str::to_owned).collect::<Vec<_>>()
    };
    for _ in 0..2000 {
        let mut own = words(&texts[below(texts.len())]);
        let other = words(&texts[below(texts.len())]);
        let at = below(own.len());
        let from = below(other.len());
        own.splice(
            at..(at + below(3)).min(own.len()),
            other[from..].iter().take(below(4)).cloned(),
        );
        let text = own.concat();
        let read = [
            ignition::read(&text),
            butane::translate(&text, &NoFiles("")),
            container_linux::translate(&text, None, &NoFiles("")),
        ];
        for reading in &read[..2] {
            Config::of(&ignition::merge::merge(reading.config.clone(), reading.config.clone()));
        }
        assert!(
            !read[0].report.is_valid() || serde_json::from_str::<Value>(&text).is_ok(),
            "{text}"
        );
        valid += read.iter().filter(|reading| reading.report.is_valid()).count();
    }
    assert!(valid > 200, "{valid}");
}
