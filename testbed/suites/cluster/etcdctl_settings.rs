//! Our clients in their surroundings: archives, terminals, both APIs, and the defaults of a machine.

use std::fs;
use std::path::Path;

use testbed::etcd::{ANSWER, Member, START, TestEnv};
use testbed::process::{Outcome, Program};
use testbed::sandbox::Sandbox;
use testbed::wait;

/// Runs a line of `etcdctl`, which may begin with `ETCDCTL_API=2` or `ETCDCTL_API=3`.
fn etcdctl(member: &Member, line: &str) -> Program {
    let (api, line) =
        line.strip_prefix("ETCDCTL_API=").map_or(("3", line), |rest| rest.split_at(1));
    // A busy disk may take longer than the two seconds of v2.
    let patient = line.replacen("etcdctl", "etcdctl --timeout 30s --total-timeout 30s", 1);
    let line = if api == "2" { &patient } else { line };
    Program::new(testbed::binary())
        .env("ETCDCTL_API", api)
        .env("ETCDCTL_ENDPOINTS", format!("http://{}", member.client))
        .args(line.split_whitespace())
}

fn succeeded(program: &Program) -> Outcome {
    let outcome = program.finish(START).unwrap();
    assert!(outcome.status.success(), "{}", outcome.stderr);
    outcome
}

#[test]
fn archive_survives_wrong_clocks_and_damaged_files() {
    let test_env = super::test_env("ctl-archive");
    let member = super::alone(&test_env);
    let (folder, file) = (test_env.dir.join("backups"), test_env.dir.join("copy.db"));
    let snapshot = |verb: &str| etcdctl(&member, &format!("etcdctl snapshot {verb}")).arg(&folder);
    let [oldest, old, ahead] =
        [2001, 2002, 2999].map(|year| format!("snapshot-{year}-01-01T00-00-00Z.db"));
    fs::create_dir(&folder).unwrap();
    for name in [&oldest, &old, &ahead] {
        succeeded(&etcdctl(&member, "etcdctl snapshot save").arg(folder.join(name)));
    }
    let archived = succeeded(&snapshot("archive --keep 2"));
    assert_eq!(archived.stderr, format!("Warning: {ahead} is dated ahead, and stays\n"));
    let new = archived.stdout.lines().next().unwrap().rsplit('/').next().unwrap();
    assert_eq!(succeeded(&snapshot("list")).stdout, format!("{old}\n{new}\n{ahead}\n"));

    let copied = |name: &str| format!("{name} copied to {}\n", file.display());
    assert_eq!(succeeded(&snapshot("fetch").arg(&file)).stdout, copied(new));
    assert_eq!(succeeded(&snapshot("fetch").arg(&ahead).arg(&file)).stdout, copied(&ahead));
    for damaged in [&[7; 4096][..], &[]] {
        fs::write(folder.join(new), damaged).unwrap();
        let fetched = succeeded(&snapshot("fetch").arg(&file));
        assert_eq!(fetched.stdout, copied(&old));
        assert!(fetched.stderr.contains(&format!("{new} is damaged")), "{}", fetched.stderr);
        assert!(!snapshot("fetch").arg(new).arg(&file).finish(ANSWER).unwrap().status.success());
        assert_eq!(fs::read(&file).unwrap(), fs::read(folder.join(&old)).unwrap());
    }
}

#[test]
fn passwords_that_wait_on_the_terminal_are_read() {
    const TYPE_AHEAD: &str = "import os, subprocess, sys
ours, theirs = os.openpty()
os.write(ours, b'chosen\\nchosen\\n')
sys.exit(subprocess.run(sys.argv[1:], stdin=theirs, timeout=20).returncode)";
    let member = super::one_member("ctl-terminal");
    let python = Program::new("/usr/bin/python3").args(["-c", TYPE_AHEAD]).arg(testbed::binary());
    let add = python.args(["etcdctl", "user", "add", "root"]).env("ETCDCTL_API", "3");
    succeeded(&add.env("ETCDCTL_ENDPOINTS", member.client.to_string()));
    succeeded(&etcdctl(&member, "etcdctl auth enable"));
    succeeded(&etcdctl(&member, "etcdctl --user root:chosen put a 1"));
}

#[test]
fn commands_of_the_warning_close_the_other_api() {
    for (first, open) in [("3", "v2 keys"), ("2", "v3 keys")] {
        let member = super::one_member(&format!("ctl-open-{first}"));
        let run = |line: &str| succeeded(&etcdctl(&member, line).input("pw\npw\npw\n"));
        run(&format!("ETCDCTL_API={first} etcdctl user add root"));
        let enabled = run(&format!("ETCDCTL_API={first} etcdctl auth enable"));
        assert_eq!(enabled.stdout, "Authentication Enabled\n");
        assert!(enabled.stderr.contains(open), "{}", enabled.stderr);
        for line in enabled.stderr.lines().filter_map(|line| line.strip_prefix("  ")) {
            run(line);
        }
        for line in ["etcdctl put a 1", "etcdctl set a 1", "etcdctl ls"] {
            assert!(!etcdctl(&member, line).finish(ANSWER).unwrap().status.success(), "{line}");
        }
        run("etcdctl --user root:pw auth disable");
        assert_eq!(run("etcdctl --user root:pw auth enable").stderr, "");
    }
}

/// Starts a cluster of one with an authority of its own, in the directory `name`.
fn encrypted(test_env: &TestEnv, name: &str, needs_certificates: bool) -> Member {
    let folder = test_env.dir.join(format!("{name}-certs"));
    super::certs(&folder, &["--client", "root", &format!("member={}", test_env.host)]);
    let file = |name: &str| folder.join(name).display().to_string();
    let member = super::unstarted(test_env, name);
    let url = format!("https://{}", member.client);
    let mut member = member
        .flag("listen-client-urls", &url)
        .flag("advertise-client-urls", &url)
        .flag("cert-file", file("member.pem"))
        .flag("key-file", file("member-key.pem"));
    if needs_certificates {
        member = member.flag("trusted-ca-file", file("ca.pem")).flag("client-cert-auth", "true");
    }
    member.start().unwrap();
    let health = crate::own_etcdctl("3")
        .args(["--endpoints", &url, "--cacert", &file("ca.pem"), "put", "owner", name])
        .args(["--cert", &file("root.pem"), "--key", &file("root-key.pem")]);
    wait::until("the member to take a write", START, || health.clone().run(ANSWER)).unwrap();
    member
}

/// Returns a machine whose own store is at `url`.
fn machine(dir: &Path, url: &str) -> Sandbox {
    let mut text = format!("ETCDCTL_ENDPOINTS={url}\nLOCKSMITHCTL_ENDPOINT={url}\n");
    for (file, variables) in [
        ("ca.pem", ["ETCDCTL_CACERT", "ETCDCTL_CA_FILE", "LOCKSMITHCTL_ETCD_CAFILE"]),
        ("root.pem", ["ETCDCTL_CERT", "ETCDCTL_CERT_FILE", "LOCKSMITHCTL_ETCD_CERTFILE"]),
        ("root-key.pem", ["ETCDCTL_KEY", "ETCDCTL_KEY_FILE", "LOCKSMITHCTL_ETCD_KEYFILE"]),
    ] {
        let path = dir.join("own-certs").join(file);
        text.extend(variables.map(|variable| format!("{variable}={}\n", path.display())));
    }
    let sandbox = Sandbox::new(&dir.join("machine")).unwrap();
    fs::create_dir(dir.join("machine/run/corebox")).unwrap();
    sandbox.write("run/corebox/client.env", text).unwrap();
    sandbox
}

#[test]
fn settings_of_the_user_win_over_those_of_the_machine() {
    let test_env = super::test_env("ctl-defaults");
    let (own, other) = (encrypted(&test_env, "own", true), encrypted(&test_env, "other", false));
    let plain = super::alone(&test_env);
    succeeded(&etcdctl(&plain, "etcdctl put owner plain"));
    let [own_url, other_url] = [&own, &other].map(|member| format!("https://{}", member.client));
    let machine = machine(&test_env.dir, &own_url);
    // The other cluster has a certificate of a public authority.
    let public = test_env.dir.join("other-certs/ca.pem");
    let client = |name| machine.applet(name).env("SSL_CERT_FILE", &public).env("ETCDCTL_API", "3");
    let owner = |program: Program| succeeded(&program.args(["get", "owner"])).stdout;
    assert_eq!(owner(client("etcdctl")), "owner\nown\n");
    succeeded(&client("locksmithctl").arg("status"));
    for (endpoints, name) in [
        (format!("https://{}:1,{own_url}", test_env.host), "own"),
        (other_url, "other"),
        (format!("http://{}", plain.client), "plain"),
    ] {
        for variable in ["ETCDCTL_ENDPOINTS", "ETCDCTL_ENDPOINT", "ETCDCTL_PEERS"] {
            let etcdctl = || client("etcdctl").env(variable, &endpoints);
            assert_eq!(owner(etcdctl()), format!("owner\n{name}\n"), "{variable}");
            succeeded(&etcdctl().args(["mk", variable, "once in each store"]));
        }
        succeeded(&client("locksmithctl").args(["--endpoint", &endpoints, "status"]));
    }
    for (member, name) in [(&own, "own"), (&plain, "plain")] {
        let without_scheme = client("etcdctl").arg(format!("--endpoints={}", member.client));
        assert_eq!(owner(without_scheme), format!("owner\n{name}\n"));
    }
}
