//! Compares runs with the recording of CoreOS's coreos-cloudinit in `testbed/golden/cloudinit.txt`.
//!
//! Each config runs on a new machine. `cloudinit-differences.txt` lists the intended differences
//! with their reasons. The test compares programs with their input, calls to systemd, files with
//! modes, links and exit codes. It does not compare error messages, file owners, which need root
//! (`owner` tests them), and `daemon-reload`, which we leave out if it has no effect.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::{Lab, SUCCESS, append, own_ids, words};
use crate::cloudinit::run::{Outcome, validate};
use crate::wire::cloud_config::substitute::Addresses;

const RECORDING: &str = include_str!("../../../../testbed/golden/cloudinit.txt");
const DIFFERENCES: &str = include_str!("../../../../testbed/golden/cloudinit-differences.txt");

/// Records of what a source made or claims, and login messages. CoreOS's coreos-cloudinit has none.
const OURS_ALONE: [&str; 5] = [
    "/var/lib/coreos-cloudinit/provisioned/",
    "/var/lib/coreos-cloudinit/hostname.json",
    "/var/lib/coreos-cloudinit/key-set",
    "/run/motd.d/",
    "/run/corebox-config-errors/",
];

const VALIDATED: &str = "$ coreos-cloudinit -validate ";
const APPLIED: &str = "$ coreos-cloudinit -from-file";

/// Config with its recorded effects. A file and its content are one effect.
struct Recorded {
    name: &'static str,
    config: String,
    seen: Vec<String>,
}

fn recorded() -> Vec<Recorded> {
    let cases = RECORDING.split("\n$ cat > ").skip(1);
    let case = |text: &'static str| {
        // The next line is the title of the next case.
        let lines = text.lines().take_while(|line| !line.starts_with("# "));
        let mut lines = lines.filter(|line| !line.is_empty());
        let name = lines.next().unwrap();
        let mut config = String::new();
        let mut seen: Vec<String> = Vec::new();
        for line in lines {
            let input = !seen.iter().any(|item| item.starts_with('$'));
            if let (true, Some(line)) = (input, line.strip_prefix('|')) {
                writeln!(config, "{line}").unwrap();
            } else if input && line == "(no line end)" {
                config.pop();
            } else if line.starts_with(['|', '(', ' ']) {
                write!(seen.last_mut().unwrap(), "\n{line}").unwrap();
            } else {
                seen.push(line.to_owned());
            }
        }
        Recorded { name, config, seen: seen.iter().filter_map(|item| compared(item)).collect() }
    };
    cases.map(case).collect()
}

/// Returns the comparable part of an effect; `None` if it is not compared.
fn compared(item: &str) -> Option<String> {
    if item.starts_with("says ") || item == "asks systemd: daemon-reload" {
        return None;
    }
    if item.starts_with("runs ") {
        return Some(item.replace('\\', ""));
    }
    let Some(file) = item.strip_prefix("file ") else { return Some(item.to_owned()) };
    let (mode, rest) = file.split_once(' ').unwrap();
    let (_owner, path) = rest.split_once(' ').unwrap();
    Some(format!("file {mode} {path}"))
}

/// Returns a machine like that of the recording, with all units that the config names.
fn machine(config: &str) -> Lab {
    let mut lab = Lab::new();
    lab.addresses = Addresses {
        private_ipv4: "10.0.0.11".to_owned(),
        public_ipv4: "203.0.113.11".to_owned(),
        ..Addresses::default()
    };
    let (uid, gid) = own_ids();
    let user = move |name: &str| format!("{name}:x:{uid}:{gid}::/:/bin/sh\n");
    let users = ["root", "core", "etcd", "fleet", "nobody"].map(user).concat();
    lab.host.write("/etc/passwd", users.as_bytes());
    let groups = ["root", "core", "docker", "sudo", "app"].map(|name| format!("{name}:x:{gid}:\n"));
    lab.host.write("/etc/group", groups.concat().as_bytes());
    let host = lab.host.clone();
    lab.host.install("useradd", move |program| {
        append(&host, "/etc/passwd", &user(words(program).last().unwrap()));
        Ok(SUCCESS)
    });
    lab.put("/usr/share/coreos/update.conf", "GROUP=stable\n");
    // A file in place of a directory makes writes fail, even for root.
    lab.put("/usr/local", "");
    let suffixes = [".service", ".socket", ".mount"];
    let words = config.split([' ', ',', '"', '\n', '{', '}']);
    let named = words.filter(|word| suffixes.iter().any(|suffix| word.ends_with(suffix)));
    let own = ["locksmithd.service", "update-engine.service", "systemd-networkd.service"];
    let named = named.chain(own).filter(|unit| !unit.contains(['/', '=']));
    for unit in named.map(super::name) {
        lab.systemd.add(&unit, "[Service]\n");
        lab.systemd.set_state(&unit, "active", "running");
    }
    lab
}

/// Returns the effects of a config in the format of the recording.
async fn seen(name: &str, config: &str) -> Vec<String> {
    let mut lab = machine(config);
    // Only root may give a file away, and owners are not compared.
    let (uid, gid) = own_ids();
    let source = lab.user_data(config.replace("232:232", &format!("{uid}:{gid}")).as_bytes());
    let mut seen = vec![format!("{VALIDATED}-from-file={name}")];
    let mut found = validate(&lab.options(vec![source.clone()]), &lab.machine()).await.unwrap();
    let line =
        |found: &str| found.split([' ', ':']).nth(1).and_then(|number| number.parse::<u32>().ok());
    found.sort_by(|a, b| (line(a), a).cmp(&(line(b), b)));
    let status = usize::from(!found.is_empty());
    seen.extend(found);
    seen.push(format!("[{status}]"));
    seen.push(format!("{APPLIED}={name}"));
    let outcome = lab.run(vec![source]).await.unwrap();
    let hostname = lab.hostname();
    if hostname != "localhost" {
        seen.push(format!("runs hostnamectl set-hostname {hostname}"));
    }
    seen.extend(programs(&lab));
    seen.extend(lab.systemd.log().iter().filter_map(|call| asked(call, &lab)));
    seen.extend(files(&lab));
    let done = matches!(
        &outcome,
        Outcome::Applied { refused: None, mistakes: 0, failures } if failures.is_empty()
    );
    seen.push(format!("[{}]", u8::from(!done)));
    seen
}

fn programs(lab: &Lab) -> Vec<String> {
    let shown = |program: &base::host::Program| {
        let mut command = vec![format!("runs {}", program.path.display())];
        command.extend(words(program));
        command.join(" ") + &before_each_line("\n     <", &String::from_utf8_lossy(&program.input))
    };
    let ran = lab.host.ran();
    ran.iter().filter(|program| !program.path.ends_with("chpasswd")).map(shown).collect()
}

fn asked(call: &str, lab: &Lab) -> Option<String> {
    let words: Vec<_> = call.split(' ').collect();
    let call = match words[..] {
        ["daemon-reload"] => return None,
        ["enable", "persistent", unit] => format!("enable {unit}"),
        ["enable", "runtime", unit] => format!("enable {unit} --runtime"),
        ["run", ..] => without_chance(&call.replacen("run", "transient", 1), lab),
        _ => call.to_owned(),
    };
    Some(format!("asks systemd: {call}"))
}

/// Replaces the random name of the script by `N`.
fn without_chance(text: &str, lab: &Lab) -> String {
    let unit = lab.text("/var/lib/coreos-cloudinit/scripts/unit-name");
    let word = unit.strip_circumfix("coreos-cloudinit-", ".service");
    let text = text.replace(&lab.folder.path().display().to_string(), "");
    word.map_or(text.clone(), |word| text.replace(word, "N"))
}

fn files(lab: &Lab) -> Vec<String> {
    let mut files = BTreeMap::new();
    let mut links = BTreeMap::new();
    for path in lab.files() {
        let there = Path::new("/").join(path.strip_prefix(lab.folder.path()).unwrap());
        let there = without_chance(&there.display().to_string(), lab);
        if OURS_ALONE.iter().any(|start| there.starts_with(start)) {
            continue;
        }
        if let Ok(target) = fs::read_link(&path) {
            links.insert(there.clone(), format!("link {there} -> {}", target.display()));
        } else if there != "/user-data" && !there.starts_with("/usr/") {
            let text = shown(&fs::read(&path).unwrap(), lab);
            let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o7777;
            files.insert(there.clone(), format!("file {mode:04o} {there}{text}"));
        }
    }
    files.into_values().chain(links.into_values()).collect()
}

fn before_each_line(sign: &str, text: &str) -> String {
    text.lines().flat_map(|line| [sign, line]).collect()
}

fn shown(bytes: &[u8], lab: &Lab) -> String {
    if bytes.contains(&0) {
        let digits: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        return format!("\n(bytes) {}", digits.join(" "));
    }
    let text = without_chance(std::str::from_utf8(bytes).unwrap(), lab);
    let mut shown = before_each_line("\n|", &text);
    if !text.is_empty() && !text.ends_with('\n') {
        shown.push_str("\n(no line end)");
    }
    shown
}

/// Returns a diff for each command: `-` for the recording, `+` for ours.
fn difference(recorded: &[String], ours: &[String]) -> String {
    let by_command = |_: &String, next: &String| !next.starts_with('$');
    let pairs = recorded.chunk_by(by_command).zip(ours.chunk_by(by_command));
    pairs.map(|(recorded, ours)| difference_of_one(recorded, ours)).collect()
}

fn difference_of_one(recorded: &[String], ours: &[String]) -> String {
    let signed = |sign: &str, item: &str| before_each_line(&format!("\n{sign} "), item);
    let mut text = String::new();
    let mut ours = ours.iter();
    for item in recorded {
        let mut ahead = ours.clone();
        let Some(at) = ahead.position(|other| other == item) else {
            text.push_str(&signed("-", item));
            continue;
        };
        ours.by_ref().take(at).for_each(|item| text.push_str(&signed("+", item)));
        ours = ahead;
    }
    ours.for_each(|item| text.push_str(&signed("+", item)));
    text
}

/// Returns the intended differences, by config.
fn meant() -> BTreeMap<&'static str, String> {
    let cases = DIFFERENCES.split("\n# ").skip(1);
    let case = |text: &'static str| {
        let (title, lines) = text.split_once('\n').unwrap();
        let (name, reason) = title.split_once(": ").unwrap();
        assert!(!reason.is_empty(), "{name}");
        (name, lines.trim_end().to_owned())
    };
    cases.map(case).collect()
}

#[tokio::test(start_paused = true)]
async fn runs_match_the_recording() {
    let mut meant = meant();
    let mut wrong = String::new();
    let cases = recorded();
    assert_eq!(cases.len(), 44);
    for Recorded { name, config, seen: recorded } in cases {
        let differs = difference(&recorded, &seen(name, &config).await);
        if meant.remove(name).unwrap_or_default() != differs.trim_start() {
            write!(wrong, "\n# {name}: {differs}\n").unwrap();
        }
    }
    assert!(
        wrong.is_empty(),
        "these differ, and not as cloudinit-differences.txt has it:\n{wrong}"
    );
    assert!(meant.is_empty(), "no such config: {meant:?}");
}

#[test]
fn recording_is_parsed() {
    let cases = recorded();
    assert_eq!(cases[0].name, "cluster-node.yml");
    assert!(cases[0].config.starts_with("#cloud-config\n\nhostname: bakery-01\n"));
    assert!(cases[43].config.ends_with("      s3cret"));
}
