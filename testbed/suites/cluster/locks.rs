//! Locks and elections: Debian's `etcdctl` and ours wait for each other, at a member and at a gRPC
//! proxy.

use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};

use testbed::etcd::ANSWER;
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::wait;

/// Clients of one endpoint, with their output in a directory.
struct Clients {
    endpoint: SocketAddrV4,
    dir: PathBuf,
}

impl Clients {
    fn program(&self, client: &str, words: &[&str]) -> Program {
        let program = match client {
            "stock" => crate::stock_etcdctl("3"),
            _ => Program::new(testbed::binary()).arg("etcdctl"),
        };
        program.arg(format!("--endpoints={}", self.endpoint)).args(words)
    }

    /// Starts a client. Returns it with the file of its output.
    fn start(&self, client: &str, words: &[&str]) -> (RunningProgram, PathBuf) {
        let log =
            self.dir.join(format!("{client}-{}-{}.log", words.join("-"), self.endpoint.port()));
        // An earlier client with the same words has left its lines there.
        std::fs::write(&log, "").unwrap();
        (self.program(client, words).start(Lifetime::Owned, &log).unwrap(), log)
    }

    /// Waits until there are so many keys below a name.
    fn wait_for_keys(&self, name: &str, count: usize) {
        wait::until("the keys of the clients", ANSWER, || {
            let keys = self.program("stock", &["get", name, "--prefix", "--keys-only"]).run(ANSWER);
            let keys = keys.map_err(|error| error.to_string())?;
            if keys.matches(name).count() == count { Ok(()) } else { Err(keys) }
        })
        .unwrap();
    }
}

fn wait_for_line(log: &Path, line: &str) {
    wait::until("the output of a client", ANSWER, || {
        let printed = std::fs::read_to_string(log).map_err(|error| error.to_string())?;
        if printed.lines().any(|printed| printed == line) { Ok(()) } else { Err(printed) }
    })
    .unwrap();
}

#[test]
fn stock_and_own_clients_share_locks_and_elections() {
    let test_env = super::test_env("locks");
    let member = super::alone(&test_env);
    let endpoints = format!("--endpoints={}", member.client);
    let (_proxy, proxy) =
        super::forwarder(&test_env, &["grpc-proxy", "start", "--namespace=below/", &endpoints]);
    for endpoint in [member.client, proxy] {
        let clients = Clients { endpoint, dir: test_env.dir.clone() };
        for (first, second) in [("stock", "own"), ("own", "stock")] {
            let (holder, _) = clients.start(first, &["lock", "door"]);
            clients.wait_for_keys("door/", 1);
            let (_waiting, log) = clients.start(second, &["lock", "door", "echo", "inside"]);
            clients.wait_for_keys("door/", 2);
            assert_eq!(std::fs::read_to_string(&log).unwrap(), "", "two clients have the lock");
            holder.terminate().unwrap();
            wait_for_line(&log, "inside");
            clients.wait_for_keys("door/", 0);

            let (leader, log) = clients.start(first, &["elect", "boss", first]);
            wait_for_line(&log, first);
            let (_observer, seen) = clients.start(second, &["elect", "-l", "boss"]);
            wait_for_line(&seen, first);
            let (successor, log) = clients.start(second, &["elect", "boss", second]);
            clients.wait_for_keys("boss/", 2);
            leader.terminate().unwrap();
            wait_for_line(&log, second);
            wait_for_line(&seen, second);
            successor.terminate().unwrap();
            clients.wait_for_keys("boss/", 0);
        }
    }
    let answer = |path: &str, body: &str| super::ask_json(&member, "POST", path, body);
    let locked = answer("/v3/lock/lock", r#"{"name":"ZG9vcg=="}"#);
    let key = locked.json().unwrap()["key"].to_string();
    assert_eq!(answer("/v3/lock/unlock", &format!("{{\"key\":{key}}}")).status, 200);
    let below = Clients { endpoint: member.client, dir: test_env.dir };
    let outcome =
        below.program("own", &["lock", "door", "--", "sh", "-c", "exit 7"]).finish(ANSWER);
    assert_eq!(outcome.unwrap().status.code(), Some(7));
}
