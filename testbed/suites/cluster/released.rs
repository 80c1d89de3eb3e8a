//! Today's members open the data of released versions.
//!
//! `testbed/golden/released` has a directory for each version, named by its commit. It holds the data
//! directories of a single member and of a cluster of three. Beside them are the last requests,
//! with the answers of the released version.

use std::path::PathBuf;

use serde_json::Value;
use testbed::etcd::{ANSWER, Member, START, TestEnv};
use testbed::http::{self, Request};
use testbed::process::{Program, RunningProgram};
use testbed::wait;

use super::golden::without_expiration;

/// Cluster token of the recorded data.
const TOKEN: &str = "released";

/// A request and the answer of the released version.
struct Recorded<'a> {
    method: &'a str,
    path: &'a str,
    answer: Value,
}

/// Parses a recording: a line such as `# GET /path, remark`, followed by the answer.
fn recorded(text: &str) -> Vec<Recorded<'_>> {
    let mut lines = text.lines().filter(|line| !line.is_empty());
    let mut found = Vec::new();
    while let Some(line) = lines.next() {
        let (method, path) = line.strip_prefix("# ").unwrap().split_once(' ').unwrap();
        let path = path.split(',').next().unwrap();
        let answer = serde_json::from_str(lines.next().unwrap()).unwrap();
        found.push(Recorded { method, path, answer });
    }
    found
}

/// A member on a copy of its data. It serves clients on a unix socket, which is reachable from
/// every network namespace.
struct Restored {
    member: Member,
    socket: PathBuf,
}

impl Restored {
    fn new(test_env: &TestEnv, name: &str, within: &[String]) -> Self {
        let socket = test_env.dir.join(format!("{name}.sock"));
        let identity = std::fs::read(test_env.dir.join(name).join("member/identity")).unwrap();
        let identity: Value = serde_json::from_slice(&identity).unwrap();
        let members = identity["members"].as_array().unwrap();
        let peers = members.iter().map(|member| {
            let peer = &member[1];
            (peer["name"].as_str().unwrap(), peer["peer_urls"][0].as_str().unwrap())
        });
        let listed: Vec<_> = peers.clone().map(|(name, url)| format!("{name}={url}")).collect();
        let (_, own) = peers.clone().find(|(known, _)| *known == name).unwrap();
        let address = own.strip_prefix("http://").unwrap().parse().unwrap();
        let member = Member::at(&test_env.dir, name, address, address)
            .within(within)
            .flag("listen-client-urls", format!("unix://{}", socket.display()))
            .flag("initial-cluster-token", TOKEN)
            .flag("initial-cluster", listed.join(","));
        Self { member, socket }
    }

    fn ask(&self, method: &str, path: &str) -> Result<Value, String> {
        let all = r#"{"key":"AA==","range_end":"AA=="}"#;
        let json = if path == "/v3/kv/range" { all } else { "{}" };
        let body = (method == "POST").then_some(("application/json", json));
        let answer = http::ask_socket(&self.socket, &Request { method, path, body }, ANSWER);
        let answer = answer.and_then(|answer| {
            answer.json()?;
            Ok(without_expiration(&answer.body))
        });
        let mut answer: Value = serde_json::from_str(&answer.map_err(|error| error.to_string())?)
            .map_err(|error| error.to_string())?;
        answer.as_object_mut().ok_or("no object")?.remove("header");
        zero_ttls(&mut answer);
        Ok(answer)
    }

    /// Waits until the member is healthy.
    fn healthy(&self) {
        let healthy = || match self.ask("GET", "/health") {
            Ok(response) if response["health"] == "true" => Ok(()),
            Ok(response) => Err(response.to_string()),
            Err(error) => Err(error),
        };
        wait::until(&format!("{} to be healthy", self.member.name), START, healthy).unwrap();
    }
}

/// Sets remaining TTLs to zero, as in the recordings.
fn zero_ttls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                if name == "ttl" {
                    *field = 0.into();
                } else {
                    zero_ttls(field);
                }
            }
        }
        Value::Array(values) => values.iter_mut().for_each(zero_ttls),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Returns the path of a file of a released version.
fn golden(commit: &str, name: &str) -> String {
    format!("{}/golden/released/{commit}/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Starts members on a copy of released data. They need the returned network.
fn restored(
    commit: &str,
    archive: &str,
    names: &[&str],
) -> (Vec<Restored>, RunningProgram, TestEnv) {
    let test_env = super::test_env(&format!("{archive}{}", &commit[..1]));
    let unpack = Program::line("tar --zstd --no-same-owner -C").arg(&test_env.dir);
    unpack.arg("-xf").arg(golden(commit, &format!("{archive}.tar.zst"))).run(START).unwrap();
    // The recorded peer URLs are free in a network of their own.
    let (network, within) = super::namespace(&test_env, "net", "ip link set lo up");
    let mut members: Vec<_> =
        names.iter().map(|name| Restored::new(&test_env, name, &within)).collect();
    for restored in &mut members {
        restored.member.start().unwrap();
    }
    members.iter().for_each(Restored::healthy);
    (members, network, test_env)
}

/// Compares the answers of members on the data of each released version with the recorded ones.
fn check_recordings(archive: &str, names: &[&str]) {
    for commit in ["c0911ce", "149ad78"] {
        let running = restored(commit, archive, names);
        let recording = std::fs::read_to_string(golden(commit, &format!("{archive}.txt"))).unwrap();
        let recorded = recorded(&recording);
        assert_eq!(recorded.len(), 5);
        for restored in &running.0 {
            for Recorded { method, path, answer } in &recorded {
                let found = restored.ask(method, path).unwrap();
                assert_eq!(&found, answer, "{path} of {} of {commit}", restored.member.name);
            }
        }
    }
}

#[test]
fn data_of_a_released_member_opens_whole() {
    check_recordings("one", &["one"]);
}

#[test]
fn data_of_a_released_cluster_opens_whole() {
    check_recordings("three", &["m1", "m2", "m3"]);
}

#[test]
fn released_users_keep_their_rights_also_in_a_snapshot() {
    let (mut members, _network, test_env) = restored("149ad78", "users", &["one"]);
    let restored = &mut members[0];
    check_users(restored);

    let member = &mut restored.member;
    member.kill();
    std::fs::remove_dir_all(&member.data).unwrap();
    Program::new(testbed::binary())
        .args(["etcdutl", "snapshot", "restore"])
        .arg(test_env.dir.join("users.db"))
        .args(["--name", "one", "--initial-cluster", &member.listed()])
        .args(["--initial-advertise-peer-urls", &format!("http://{}", member.peer), "--data-dir"])
        .arg(&member.data)
        .run(START)
        .unwrap();
    member.start().unwrap();
    restored.healthy();
    check_users(restored);
}

/// Checks the v2 keys and the users of the archive `users`.
fn check_users(member: &Restored) {
    let keys = std::fs::read(golden("149ad78", "users-v2.json")).unwrap();
    let keys: Value = serde_json::from_slice(&keys).unwrap();
    assert_eq!(member.ask("GET", "/v2/keys/?recursive=true&sorted=true").unwrap(), keys);
    let status = |method, path, body: &str| {
        let request = Request { method, path, body: Some(("application/json", body)) };
        http::ask_socket(&member.socket, &request, ANSWER).unwrap().status
    };
    assert_eq!(status("PUT", "/v2/keys/open/a?value=2", ""), 401, "guests may not write");
    assert_eq!(status("POST", "/v3/kv/range", r#"{"key":"YQ=="}"#), 400, "reads need a user");
    for (name, password, expected) in
        [("buyer", "pw", 200), ("late", "pw2", 200), ("late", "pw", 400)]
    {
        let login = format!(r#"{{"name":"{name}","password":"{password}"}}"#);
        assert_eq!(status("POST", "/v3/auth/authenticate", &login), expected, "{login}");
    }
}
