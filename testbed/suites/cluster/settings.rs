//! The sources of a member's settings: flags, environment, file and defaults.

use std::fs;

use testbed::etcd::{Member, START};
use testbed::process::Program;
use testbed::wait;

/// Starts `etcd` without flags in its own network namespace, writes and reads a key, and stops it.
const ALONE: &str = r#"
export ETCDCTL_API=2
ip link set lo up && cd "$1" || exit 1
"$2" etcd 2>log & member=$!
until "$2" etcdctl set /k v 2>said; do
    kill -0 $member || { cat log; exit 1; }
done
"$2" etcdctl get /k && "$2" etcdctl member list && ls -d default.etcd || cat log said
kill $member && wait $member
"#;

#[test]
fn member_without_flags_serves_on_localhost() {
    let test_env = super::test_env("nothing");
    let program = Program::line("unshare --user --map-root-user --net sh -c").arg(ALONE).arg("sh");
    let output = program.arg(&test_env.dir).arg(testbed::binary()).run(START * 2).unwrap();
    let lines: Vec<_> = output.lines().collect();
    assert_eq!(lines.len(), 4, "{output}");
    assert_eq!((lines[0], lines[1], lines[3]), ("v", "v", "default.etcd"));
    let (_, member) = lines[2].split_once(": ").unwrap();
    assert_eq!(
        member,
        "name=default peerURLs=http://localhost:2380 clientURLs=http://localhost:2379 isLeader=true",
    );
}

/// Runs `etcd` with settings that it must refuse; returns its one line of output.
fn refused(program: &Program) -> String {
    let outcome = program.finish(START).unwrap();
    assert_eq!(outcome.status.code(), Some(1), "{}", outcome.stderr);
    let (message, hint) = outcome.stderr.split_once('\n').unwrap();
    assert!(hint.starts_with("hint: ") && hint.lines().count() == 1, "{hint}");
    message.to_owned()
}

fn etcd() -> Program {
    Program::new(testbed::binary()).arg("etcd")
}

#[test]
fn incomplete_tls_settings_are_refused() {
    let by_flag = refused(&etcd().arg("-client-cert-auth"));
    assert_eq!(by_flag, "etcd: `--client-cert-auth` needs `--trusted-ca-file`");
    let by_environment = refused(&etcd().env("ETCD_PEER_CERT_FILE", "peer.pem"));
    assert_eq!(by_environment, "etcd: `--peer-cert-file` needs `--peer-key-file`");
    let by_url = refused(&etcd().args([
        "--listen-client-urls=https://127.0.0.1:0",
        "--advertise-client-urls=https://127.0.0.1:0",
    ]));
    let needed = "etcd: TLS key/cert (--cert-file/--key-file) must be provided";
    assert!(by_url.starts_with(needed), "{by_url}");
    let test_env = super::test_env("closed");
    let file = test_env.dir.join("etcd.yaml");
    fs::write(&file, "client-transport-security:\n  client-cert-auth: true\n").unwrap();
    let by_file = refused(&etcd().arg("--config-file").arg(&file));
    assert_eq!(by_file, "etcd: `--client-cert-auth` needs `--trusted-ca-file`");
    fs::write(&file, "client-transport-security:\n  client-cert-aut: true\n").unwrap();
    let misspelt = refused(&etcd().arg("--config-file").arg(&file));
    assert!(misspelt.contains("`client-cert-aut` is not an etcd setting"), "{misspelt}");
}

#[test]
fn unknown_arguments_are_named() {
    assert_eq!(refused(&etcd().arg("x")), "etcd: 'x' is not a valid flag");
    let proxy = refused(&etcd().args(["grpc-proxy", "start", "--discovery-srv=a"]));
    assert!(proxy.contains("`--discovery-srv` is not supported yet"), "{proxy}");
}

#[test]
fn flag_without_effect_logs_one_warning() {
    let test_env = super::test_env("meaning");
    let mut member = super::unstarted(&test_env, "one").flag("snapshot-count", "5000");
    member.start_healthy().unwrap();
    let output = member.log().unwrap();
    let lines: Vec<_> = output.lines().filter(|line| line.contains("snapshot-count")).collect();
    assert_eq!(lines.len(), 1, "{output}");
    assert!(lines[0].contains("WARN") && lines[0].contains("flag has no effect"), "{}", lines[0]);
}

#[test]
fn config_file_replaces_all_flags() {
    let test_env = super::test_env("file");
    let mut member = Member::new(&test_env, "one").unwrap();
    let (client, peer) = (member.client, member.peer);
    let file = test_env.dir.join("etcd.yaml");
    let settings = format!(
        "name: filed\ndata-dir: {}\nsnapshot-count: 5000\n\
         listen-client-urls: http://{client}\nadvertise-client-urls: http://{client}\n\
         listen-peer-urls: http://{peer}\ninitial-advertise-peer-urls: http://{peer}\n",
        test_env.dir.join("filed").display(),
    );
    fs::write(&file, settings).unwrap();
    member = member.flag("config-file", file.to_str().unwrap());
    member.start_healthy().unwrap();
    assert_eq!(member.json("/v2/members").unwrap()["members"][0]["name"], "filed");
    assert!(test_env.dir.join("filed/member").is_dir() && !member.data.exists());
}

#[test]
fn requests_for_unlisted_hosts_are_refused() {
    let test_env = super::test_env("names");
    let mut member = super::unstarted(&test_env, "one").flag("host-whitelist", "elsewhere");
    let host = member.client.ip().to_string();
    member.start().unwrap();
    let answer = wait::until("an answer", START, || member.get("/v2/keys"));
    // The HTTP client of this suite sends `Host: lab`.
    assert_eq!(answer.unwrap().status, 421, "{host}");
    member.kill();
    let mut member = member.flag("host-whitelist", "lab").flag("cors", "http://pages");
    member.start_healthy().unwrap();
    let answer = member.get("/v2/keys").unwrap();
    assert_eq!((answer.status, answer.header("Access-Control-Allow-Origin")), (200, None));
}

#[test]
fn metrics_are_served_at_their_own_address() {
    let test_env = super::test_env("metrics-url");
    let address = test_env.ports(1).unwrap()[0];
    let mut member =
        super::unstarted(&test_env, "one").flag("listen-metrics-urls", format!("http://{address}"));
    member.start_healthy().unwrap();
    let get = |path| super::get_at(address, path).unwrap();
    assert!(get("/metrics").body.contains("\netcd_server_has_leader 1\n"));
    assert_eq!((get("/health").status, get("/v2/keys").status), (200, 404));
}
