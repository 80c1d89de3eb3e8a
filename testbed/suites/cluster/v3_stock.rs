//! The output of a stock `etcdctl` of etcd 3.4 against our members.

use std::time::Duration;

use testbed::etcd::{ANSWER, Member};
use testbed::process::{Lifetime, Program};
use testbed::wait;

fn etcdctl(members: &[&Member], words: &[&str]) -> Program {
    let endpoints = crate::endpoints(members.iter().copied());
    crate::stock_etcdctl("3").arg(format!("--endpoints={endpoints}")).args(words)
}

/// Returns the output of a command that succeeds.
fn output_of(member: &Member, words: &[&str]) -> String {
    etcdctl(&[member], words).run(ANSWER).unwrap()
}

fn check(member: &Member, cases: &[(&[&str], &str)]) {
    for (words, expected) in cases {
        assert_eq!(output_of(member, words), *expected, "{words:?}");
    }
}

#[test]
fn stock_etcdctl_puts_gets_and_deletes_keys() {
    let member = super::one_member("stock-keys");
    check(
        &member,
        &[
            (&["put", "a", "1"], "OK\n"),
            (&["put", "a", "2", "--prev-kv"], "OK\na\n1\n"),
            (&["put", "b", "3"], "OK\n"),
            (&["get", "a"], "a\n2\n"),
            (&["get", "", "--prefix"], "a\n2\nb\n3\n"),
            (&["get", "", "--prefix", "--order=DESCEND", "--limit=1"], "b\n3\n"),
            (&["get", "a", "--rev=2"], "a\n1\n"),
            (&["get", "", "--from-key", "--keys-only"], "a\n\nb\n\n"),
            (&["get", "a", "--consistency=s", "--print-value-only"], "2\n"),
            (&["del", "a", "--prev-kv"], "1\na\n2\n"),
            (&["del", "a"], "0\n"),
            (&["del", "", "--prefix"], "1\n"),
            (&["get", "b"], ""),
        ],
    );
}

#[test]
fn transaction_takes_the_branch_of_its_compares() {
    let member = super::one_member("stock-txn");
    let txn = |input: &str| etcdctl(&[&member], &["txn"]).input(input).run(ANSWER).unwrap();
    let once = "create(\"k\") = \"0\"\n\nput k first\n\nget k\n\n";
    assert_eq!(txn(once), "SUCCESS\n\nOK\n");
    assert_eq!(txn(once), "FAILURE\n\nk\nfirst\n");
    let swap = "value(\"k\") = \"first\"\nmod(\"k\") > \"1\"\nversion(\"k\") < \"2\"\n\nput k second\nget k\ndel k\n\n\n";
    let refused = etcdctl(&[&member], &["txn"]).input(swap).finish(ANSWER).unwrap();
    let text = "etcdserver: duplicate key given in txn request";
    assert!(refused.stderr.contains(text), "{}", refused.stderr);
    let swap = swap.replace("del k\n", "");
    assert_eq!(txn(&swap), "SUCCESS\n\nOK\n\nk\nsecond\n");
}

#[test]
fn watch_prints_past_and_new_events() {
    let test_env = super::test_env("stock-watch");
    let member = super::alone(&test_env);
    output_of(&member, &["put", "w/a", "1"]);
    let log = test_env.dir.join("watch.log");
    let words = ["watch", "w/", "--prefix", "--rev=1", "--prev-kv"];
    let _watching = etcdctl(&[&member], &words).start(Lifetime::Owned, &log).unwrap();
    let printed = |expected: &str| super::file_is("the watch to print", ANSWER, &log, expected);
    printed("PUT\nw/a\n1\n");
    output_of(&member, &["put", "elsewhere", "1"]);
    output_of(&member, &["put", "w/a", "2"]);
    output_of(&member, &["del", "w/a"]);
    printed("PUT\nw/a\n1\nPUT\nw/a\n1\nw/a\n2\nDELETE\nw/a\n2\nw/a\n\n");
}

#[test]
fn leases_are_granted_listed_renewed_and_revoked() {
    let member = super::one_member("stock-lease");
    let granted = output_of(&member, &["lease", "grant", "600"]);
    let id = granted.split_whitespace().nth(1).unwrap().to_owned();
    assert_eq!(granted, format!("lease {id} granted with TTL(600s)\n"));
    output_of(&member, &["put", "leased", "1", &format!("--lease={id}")]);
    assert_eq!(output_of(&member, &["lease", "list"]), format!("found 1 leases\n{id}\n"));
    let left = output_of(&member, &["lease", "timetolive", &id, "--keys"]);
    let start = format!("lease {id} granted with TTL(600s), remaining(");
    assert!(left.starts_with(&start) && left.ends_with("s), attached keys([leased])\n"), "{left}");
    let kept = format!("lease {id} keepalived with TTL(600)\n");
    assert_eq!(output_of(&member, &["lease", "keep-alive", "--once", &id]), kept);
    assert_eq!(output_of(&member, &["lease", "revoke", &id]), format!("lease {id} revoked\n"));
    assert_eq!(output_of(&member, &["get", "leased"]), "");
    let gone = format!("lease {id} already expired\n");
    assert_eq!(output_of(&member, &["lease", "timetolive", &id]), gone);
}

#[test]
fn compacted_reads_are_refused_and_a_lock_is_released() {
    let member = super::one_member("stock-compact");
    for value in ["1", "2", "3"] {
        output_of(&member, &["put", "k", value]);
    }
    assert_eq!(output_of(&member, &["compact", "3", "--physical"]), "compacted revision 3\n");
    let refused = etcdctl(&[&member], &["get", "k", "--rev=2"]).finish(ANSWER).unwrap();
    assert_eq!(refused.status.code(), Some(1));
    let text = "etcdserver: mvcc: required revision has been compacted";
    assert!(refused.stderr.contains(text), "{}", refused.stderr);
    assert_eq!(output_of(&member, &["get", "k", "--rev=3"]), "k\n2\n");
    assert_eq!(output_of(&member, &["lock", "door", "echo", "inside"]), "inside\n");
    assert_eq!(output_of(&member, &["get", "door", "--prefix"]), "");
}

#[test]
fn stock_etcdctl_shows_members_and_their_health() {
    let members = super::three_members("stock-members");
    let every: Vec<&Member> = members.iter().collect();
    let ask = |words: &[&str]| etcdctl(&every, words).run(ANSWER * 2).unwrap();
    wait::until("every member to publish its name", ANSWER, || {
        let list = output_of(&members[0], &["member", "list"]);
        let named = members.iter().all(|member| {
            let peer = format!("http://{}", member.peer);
            let client = format!("http://{}", member.client);
            list.contains(&format!(", started, {}, {peer}, {client}, false", member.name))
        });
        if named { Ok(()) } else { Err(list) }
    })
    .unwrap();
    output_of(&members[1], &["put", "k", "1"]);
    let health = etcdctl(&every, &["endpoint", "health"]).finish(ANSWER * 2).unwrap();
    let healthy = format!("{}{}", health.stdout, health.stderr);
    assert_eq!(
        healthy.matches("is healthy: successfully committed proposal").count(),
        3,
        "{healthy}"
    );
    let status = ask(&["endpoint", "status"]);
    assert_eq!(status.matches(", 3.5.30, ").count(), 3, "{status}");
    assert_eq!(status.matches(", true, false, ").count(), 1, "one leads: {status}");
    assert_eq!(ask(&["endpoint", "hashkv"]).lines().count(), 3);
    assert_eq!(output_of(&members[0], &["alarm", "list"]), "");
    let finished = output_of(&members[0], &["defrag"]);
    assert!(finished.starts_with("Finished defragmenting etcd member["), "{finished}");
}

#[test]
fn client_survives_the_loss_of_any_member() {
    let mut members = super::three_members("stock-kill");
    for gone in 0..3 {
        members[gone].kill();
        let every: Vec<&Member> = members.iter().collect();
        let put = || etcdctl(&every, &["put", "k", &gone.to_string()]).run(ANSWER);
        // An attempt during an election, or at the absent member, fails with an error.
        let done = wait::until("a put to be done", Duration::from_secs(30), put);
        assert_eq!(done.unwrap(), "OK\n");
        members[gone].start_healthy().unwrap();
    }
    let every: Vec<&Member> = members.iter().collect();
    assert_eq!(etcdctl(&every, &["get", "k"]).run(ANSWER).unwrap(), "k\n2\n");
}

#[test]
fn leadership_is_moved_and_an_election_is_won() {
    let test_env = super::test_env("stock-lead");
    let members = super::started(&test_env, &["a", "b", "c"]);
    let every: Vec<&Member> = members.iter().collect();
    let ask = |words: &[&str]| etcdctl(&every, words).run(ANSWER * 2).unwrap();
    let leads = || {
        let status = ask(&["endpoint", "status"]);
        let line = status.lines().find(|line| line.contains(", true, false, "));
        line.and_then(|line| line.split(", ").nth(1)).map(str::to_owned).ok_or(status)
    };
    let leader = leads().unwrap();
    let list = ask(&["member", "list"]);
    let mut ids = list.lines().filter_map(|line| line.split(", ").next());
    let other = ids.find(|id| *id != leader).unwrap();
    let moved = ask(&["move-leader", other]);
    assert_eq!(moved, format!("Leadership transferred from {leader} to {other}\n"));
    wait::until("the other to lead", ANSWER, || {
        let leader = leads()?;
        if leader == other { Ok(()) } else { Err(leader) }
    })
    .unwrap();
    let log = test_env.dir.join("elect.log");
    let campaign = ["elect", "boss", "ours"];
    let winner = etcdctl(&every, &campaign).start(Lifetime::Owned, &log).unwrap();
    wait::until("the election to be won", ANSWER, || {
        let printed = std::fs::read_to_string(&log).map_err(|error| error.to_string())?;
        if printed.ends_with("\nours\n") { Ok(()) } else { Err(printed) }
    })
    .unwrap();
    assert!(ask(&["get", "boss/", "--prefix"]).ends_with("\nours\n"));
    // It resigns when it is terminated.
    winner.terminate().unwrap();
    wait::until("nobody to lead", ANSWER, || {
        let left = ask(&["get", "boss/", "--prefix"]);
        if left.is_empty() { Ok(()) } else { Err(left) }
    })
    .unwrap();
}
