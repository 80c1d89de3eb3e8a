//! Our `etcdctl` over the v3 API, against real members.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use testbed::etcd::{ANSWER, Member, START};
use testbed::process::{Lifetime, Program};
use testbed::wait;

pub(super) fn etcdctl(members: &[&Member], words: &[&str]) -> Program {
    let endpoints = crate::endpoints(members.iter().copied());
    crate::own_etcdctl("3").env("ETCDCTL_ENDPOINTS", endpoints).args(words)
}

/// Returns the output of a command that succeeds.
fn output_of(members: &[&Member], words: &[&str]) -> String {
    etcdctl(members, words).run(ANSWER).unwrap()
}

/// Returns the exit code and the error output of a command that fails.
fn refused(members: &[&Member], words: &[&str]) -> (Option<i32>, String) {
    let outcome = etcdctl(members, words).finish(ANSWER).unwrap();
    (outcome.status.code(), outcome.stderr)
}

#[test]
fn etcdctl_changes_keys_and_leases_over_sockets() {
    let member = super::one_member("ctl-keys");
    let one = [&member];
    assert_eq!(output_of(&one, &["put", "a", "1"]), "OK\n");
    let from_stdin = etcdctl(&one, &["put", "b"]).input("read").run(ANSWER).unwrap();
    assert_eq!(from_stdin, "OK\n");
    assert_eq!(output_of(&one, &["get", "", "--prefix"]), "a\n1\nb\nread\n");
    let txn = "version(\"a\") = \"1\"\n\nput a 2\nget a\n\n\n";
    let done = etcdctl(&one, &["txn"]).input(txn).run(ANSWER).unwrap();
    assert_eq!(done, "SUCCESS\n\nOK\n\na\n2\n");
    let granted = output_of(&one, &["lease", "grant", "600"]);
    let id = granted.split(' ').nth(1).unwrap();
    assert_eq!(output_of(&one, &["put", "leased", "1", "--lease", id]), "OK\n");
    assert_eq!(output_of(&one, &["lease", "revoke", id]), format!("lease {id} revoked\n"));
    assert_eq!(output_of(&one, &["get", "leased"]), "");
    let no_text = OsStr::from_bytes(b"\xff");
    etcdctl(&one, &["put"]).args([no_text, no_text]).run(ANSWER).unwrap();
    assert_eq!(
        etcdctl(&one, &["get", "--hex"]).arg(no_text).run(ANSWER).unwrap(),
        "\\xff\n\\xff\n"
    );
    assert_eq!(output_of(&one, &["compaction", "3"]), "compacted revision 3\n");
    let compacted = "Error: etcdserver: mvcc: required revision has been compacted\n";
    assert_eq!(refused(&one, &["get", "a", "--rev", "2"]), (Some(1), compacted.to_owned()));
    for (bytes, text) in [
        (1_600_000, "Error: etcdserver: request is too large\n"),
        (
            2 << 20,
            "Error: rpc error: code = ResourceExhausted desc = \
                   trying to send message larger than max (2097164 vs. 2097152)\n",
        ),
    ] {
        let put = etcdctl(&one, &["put", "large"]).input("x".repeat(bytes));
        let outcome = put.finish(ANSWER).unwrap();
        assert_eq!((outcome.status.code(), outcome.stderr.as_str()), (Some(1), text));
    }
}

#[test]
fn watch_continues_at_another_member() {
    let test_env = super::test_env("ctl-watch");
    let mut members = super::started(&test_env, &["a", "b", "c"]);
    let log = test_env.dir.join("watch.log");
    let every: Vec<&Member> = members.iter().collect();
    let words = ["watch", "w/", "--prefix", "--rev", "1"];
    let _watching = etcdctl(&every, &words).start(Lifetime::Owned, &log).unwrap();
    let printed = |expected: &str| super::file_is("the watch to print", START, &log, expected);
    output_of(&every, &["put", "w/a", "1"]);
    printed("PUT\nw/a\n1\n");
    // The client asks the first endpoint first.
    members[0].kill();
    let rest = [&members[1], &members[2]];
    let put = || etcdctl(&rest, &["put", "w/b", "2"]).run(ANSWER);
    wait::until("a put to be done", Duration::from_secs(30), put).unwrap();
    let every: Vec<&Member> = members.iter().collect();
    wait::until("a read that begins at the one that is away", START, || {
        let outcome = etcdctl(&every, &["get", "w/b", "--print-value-only"]).finish(ANSWER);
        let outcome = outcome.map_err(|error| error.to_string())?;
        if outcome.stdout == "2\n" { Ok(()) } else { Err(outcome.stderr) }
    })
    .unwrap();
    printed("PUT\nw/a\n1\nPUT\nw/b\n2\n");
    let run_at_each = ["watch", "w/a", "--rev", "1", "--", "sh", "-c", "echo $ETCD_WATCH_KEY"];
    let log = test_env.dir.join("exec.log");
    let _running = etcdctl(&rest, &run_at_each).start(Lifetime::Owned, &log).unwrap();
    super::file_is("the program to be run", START, &log, "PUT\nw/a\n1\n\"w/a\"\n");
    output_of(&rest, &["del", "w/a"]);
    printed("PUT\nw/a\n1\nPUT\nw/b\n2\nDELETE\nw/a\n\n");
}

#[test]
fn etcdctl_shows_members_and_moves_leadership() {
    let mut members = super::three_members("ctl-members");
    let every: Vec<&Member> = members.iter().collect();
    let list = output_of(&every, &["member", "list"]);
    for Member { name, peer, client, .. } in &members {
        let line = format!(", started, {name}, http://{peer}, http://{client}, false\n");
        assert!(list.contains(&line), "{list}");
    }
    let table = output_of(&every, &["member", "list", "-w", "table"]);
    assert_eq!((table.lines().count(), table.chars().next()), (7, Some('┌')), "{table}");
    let health = output_of(&every[..1], &["endpoint", "health", "--cluster"]);
    let well = "is healthy: successfully committed proposal: took = ";
    assert_eq!(health.matches(well).count(), 3, "{health}");
    let status = output_of(&every, &["endpoint", "status"]);
    let leads = |status: &str| {
        let line = status.lines().find(|line| line.contains(", true, false, "));
        line.and_then(|line| line.split(", ").nth(1)).map(str::to_owned)
    };
    let leader = leads(&status).unwrap();
    let list = output_of(&every, &["member", "list"]);
    let mut ids = list.lines().filter_map(|line| line.split(", ").next());
    let other = ids.find(|id| *id != leader).unwrap();
    let moved = output_of(&every, &["move-leader", other]);
    assert_eq!(moved, format!("Leadership transferred from {leader} to {other}\n"));
    wait::until("the other to lead", START, || {
        let status = output_of(&every, &["endpoint", "status"]);
        if leads(&status).as_deref() == Some(other) { Ok(()) } else { Err(status) }
    })
    .unwrap();
    let hashes = output_of(&every, &["endpoint", "hashkv"]);
    let mut hashes: Vec<_> = hashes.lines().filter_map(|line| line.split(", ").nth(1)).collect();
    hashes.dedup();
    assert_eq!(hashes.len(), 1, "{hashes:?}");
    let finished = output_of(&every, &["defrag", "--cluster"]);
    assert_eq!(finished.matches("Finished defragmenting etcd member[").count(), 3, "{finished}");
    assert_eq!(output_of(&every, &["alarm", "list"]), "");
    members[2].kill();
    let every: Vec<&Member> = members.iter().collect();
    let (code, text) = refused(&every, &["endpoint", "health"]);
    assert_eq!(code, Some(1), "{text}");
    let unwell = format!("{} is unhealthy: failed to commit proposal: ", members[2].client);
    assert!(text.contains(&unwell) && text.ends_with("Error: unhealthy cluster\n"), "{text}");
}

#[test]
fn lease_is_kept_alive_until_it_is_revoked() {
    let test_env = super::test_env("ctl-lease");
    let member = super::alone(&test_env);
    let one = [&member];
    let granted = output_of(&one, &["lease", "grant", "2"]);
    let id = granted.split(' ').nth(1).unwrap();
    let log = test_env.dir.join("lease.log");
    let words = ["lease", "keep-alive", id];
    let mut keeping = etcdctl(&one, &words).start(Lifetime::Owned, &log).unwrap();
    let renewed = format!("lease {id} keepalived with TTL(2)\n");
    let printed = || std::fs::read_to_string(&log).map_err(|error| error.to_string());
    // Five renewals take longer than the TTL.
    wait::until("five renewals", START, || {
        let printed = printed()?;
        if printed.matches(&renewed).count() >= 5 { Ok(()) } else { Err(printed) }
    })
    .unwrap();
    output_of(&one, &["lease", "revoke", id]);
    assert!(keeping.wait(START).unwrap().success());
    let end = format!("lease {id} expired or revoked.\n");
    assert!(printed().unwrap().ends_with(&end), "{:?}", printed());
}

#[test]
fn unreachable_endpoints_are_all_named() {
    let outcome = crate::own_etcdctl("3")
        .args(["--endpoints", "127.0.0.1:1,localhost:1", "get", "a"])
        .finish(ANSWER)
        .unwrap();
    assert_eq!(outcome.status.code(), Some(2));
    assert_eq!(
        outcome.stderr,
        "Error: cannot connect to http://127.0.0.1:1: Connection refused (os error 111); \
         cannot connect to http://localhost:1: Connection refused (os error 111)\n",
    );
}

#[test]
fn etcdctl_enables_users_as_the_stock_client_does() {
    let member = super::one_member("ctl-users");
    let run = |line: &str| output_of(&[&member], &line.split(' ').collect::<Vec<_>>());
    run("user add root:pw");
    // The second time, the role exists already.
    for _ in 0..2 {
        assert_eq!(run("auth enable"), "Authentication Enabled\n");
        assert_eq!(run("--user root:pw user get root"), "User: root\nRoles: root\n");
        let failed = "Error: etcdserver: authentication failed, invalid user ID or password\n";
        let wrong = refused(&[&member], &["--user", "root:wrong", "get", "a"]);
        assert_eq!(wrong, (Some(2), failed.to_owned()));
        run("--user root:pw auth disable");
        run("user revoke-role root root");
    }
    // Two spaces enclose the empty key.
    run("role grant-permission root read  --prefix");
    assert_eq!(
        run("role revoke-permission root  --prefix"),
        "Permission of range [, <open ended> is revoked from role root\n"
    );
}
