//! Members with `--self-healing`, and `corebox cluster recover`. The simulation has the many orders of faults.

use std::fs;

use serde_json::Value;
use testbed::etcd::{Member, START, TestEnv};
use testbed::operator::Operator;
use testbed::process::Lifetime;
use testbed::wait;
use testbed::writer::Writer;

use super::membership::{listed, wait_until_voter};
use super::wait_for_log;

fn healing(member: Member) -> Member {
    member.flag("self-healing", "true").flag("replace-member-after", "3s")
}

fn started(case: &str) -> (TestEnv, Vec<Member>, Operator) {
    let test_env = super::test_env(case);
    let members = super::started_with(&test_env, &["a", "b", "c"], healing);
    members[0].set("/paid", "yes").unwrap();
    let operator = Operator::at(&test_env.dir.join("operator")).unwrap();
    (test_env, members, operator)
}

fn reinstall(member: &mut Member) {
    member.kill();
    fs::remove_dir_all(&member.data).unwrap();
    member.start().unwrap();
}

/// Waits until exactly these are the members, and each votes and has the first write.
fn are_members(members: &[&Member]) {
    let mut wanted: Vec<_> =
        members.iter().map(|member| format!("http://{}", member.peer)).collect();
    wanted.sort();
    for member in members {
        wait::until("the members", START, || {
            assert_eq!(member.value("/paid").map_err(|error| error.to_string())?, "yes");
            let all = listed(member);
            let mut found: Vec<_> =
                all.iter().map(|one| one["peerURLs"][0].as_str().unwrap()).collect();
            found.sort_unstable();
            if found == wanted { Ok(()) } else { Err(format!("{all:?}")) }
        })
        .unwrap();
        wait_until_voter(member);
    }
}

fn archive(member: &Member) -> String {
    format!("ETCDCTL_API=3 etcdctl --endpoints {} snapshot archive backups", member.client)
}

fn recover(member: &Member, more: &str) -> String {
    format!("corebox cluster recover --data-dir {} {more}", member.data.display())
}

#[test]
fn members_return_after_a_reinstall_a_move_and_a_replacement() {
    let (test_env, mut members, _) = started("healing");
    let writer = Writer::start(&members);
    for _ in 0..2 {
        reinstall(&mut members[2]);
        are_members(&Vec::from_iter(&members));
    }
    let list = super::initial_cluster(&members);
    let machine =
        |name| healing(Member::new(&test_env, name).unwrap().flag("initial-cluster", &list));
    members[1] = machine("b");
    members[1].start().unwrap();
    are_members(&Vec::from_iter(&members));
    let mut spare = machine("d");
    spare.start_healthy().unwrap();
    are_members(&Vec::from_iter(&members));
    members[0].kill();
    are_members(&[&members[1], &members[2], &spare]);
    members[0].start_healthy().unwrap();
    wait_for_log(&members[0], "spare: forwards its clients", START);
    assert!(members[0].data.join("former-1/member/identity").exists());
    writer.stop().check(&spare).unwrap();
}

#[test]
fn first_member_returns_to_the_cluster_that_has_grown() {
    let test_env = super::test_env("healing-grown");
    let mut members = super::started_with(&test_env, &["a"], healing);
    members[0].set("/paid", "yes").unwrap();
    let others = ["b", "c"].map(|name| Member::new(&test_env, name).unwrap());
    let list = super::initial_cluster(members.iter().chain(&others));
    for other in others {
        members.push(healing(other.flag("initial-cluster", &list)));
        members.last_mut().unwrap().start_healthy().unwrap();
        are_members(&Vec::from_iter(&members));
    }

    reinstall(&mut members[0]);
    // On a slow computer it founds a cluster first, and then leaves that.
    wait::until("its first write", START, || members[0].value("/paid")).unwrap();
    are_members(&Vec::from_iter(&members));
}

#[test]
fn copy_of_a_running_member_changes_no_entry() {
    let (test_env, mut members, operator) = started("healing-copy");
    are_members(&Vec::from_iter(&members));
    let list = super::initial_cluster(&members);
    let mut copy = healing(Member::new(&test_env, "d").unwrap().flag("initial-cluster", &list));
    members[1].kill();
    operator.run(&format!("cp -aT {} {}", members[1].data.display(), copy.data.display())).unwrap();
    members[1].start_healthy().unwrap();
    let before = listed(&members[0]);

    // The original follows, and then leads.
    let endpoints = crate::endpoints(&members);
    for (round, name) in ["a", "b"].into_iter().enumerate() {
        let id = before.iter().find(|member| member["name"] == name).unwrap()["id"].as_str();
        let hand_over = format!("etcdctl --endpoints {endpoints} move-leader {}", id.unwrap());
        operator.until(&format!("ETCDCTL_API=3 {hand_over}"), START).unwrap();

        copy.start().unwrap();
        wait::until("the refusal", START, || {
            let log = copy.log().unwrap();
            if log.matches("this member cannot move").count() > round { Ok(()) } else { Err(log) }
        })
        .unwrap();
        copy.kill();
        members[0].set("/later", "yes").unwrap();
        assert_eq!(listed(&members[0]), before);
    }
}

#[test]
fn wiped_majority_waits_for_the_survivor_and_its_recovery() {
    let (_, mut members, operator) = started("healing-survivor");
    let said = operator.refused(&recover(&members[0], "--yes")).unwrap();
    assert!(said.contains("has a quorum"), "{said}");
    members.iter_mut().for_each(Member::kill);
    members[1..].iter_mut().for_each(reinstall);
    wait_for_log(
        &members[1],
        &format!("waiting for http://{}: a new cluster needs all", members[0].peer),
        START,
    );
    members[0].start().unwrap();
    wait_for_log(&members[1], "has no quorum; if its members are lost for good", START);
    for (at, flag, why) in [(0, "", "must be off"), (1, "--yes", "has no data")] {
        let said = operator.refused(&recover(&members[at], flag)).unwrap();
        assert!(said.contains(why), "{said}");
    }
    members[2].kill();
    operator.run(&recover(&members[0], "--yes")).unwrap();
    // From here on there is no quorum without the new member.
    wait_for_log(&members[0], "is a voter now", START);
    members[1].kill();
    members[1].start_healthy().unwrap();
    members[2].start().unwrap();
    are_members(&Vec::from_iter(&members));
}

#[test]
fn unlisted_survivor_keeps_empty_machines_from_founding() {
    let (test_env, mut members, _) = started("healing-unlisted");
    let list = super::initial_cluster(&members);
    let mut spare = healing(Member::new(&test_env, "d").unwrap().flag("initial-cluster", &list));
    spare.start_healthy().unwrap();
    members[2].kill();
    are_members(&[&members[0], &members[1], &spare]);
    members.iter_mut().for_each(Member::kill);
    // A member that still knows a leader is remembered on disk.
    spare.kill();
    spare.start().unwrap();
    let waits = format!("the cluster at http://{} has no quorum", spare.peer);
    for member in &mut members {
        reinstall(member);
        wait_for_log(member, &waits, START);
    }
    assert!(members.iter().all(|member| !member.data.join("member/identity").exists()));
}

#[test]
fn interrupted_recovery_yields_to_a_later_one() {
    let (_, mut members, operator) = started("healing-interrupted");
    are_members(&Vec::from_iter(&members));
    members.iter_mut().for_each(Member::kill);
    fs::write(members[1].data.join("recover.taken"), r#"{"source":"own-data","until":9}"#).unwrap();
    members[0].start().unwrap();
    wait::until("its client port", START, || members[0].get("/version")).unwrap();
    let said = operator.refused(&archive(&members[0])).unwrap();
    assert!(said.contains("the member has no quorum"), "{said}");
    operator.run(&recover(&members[0], "--yes")).unwrap();
    members[0].set("/after", "kept").unwrap();
    members[1].start().unwrap();
    are_members(&[&members[0], &members[1]]);
    assert_eq!(members[1].value("/after").unwrap(), "kept");
}

#[test]
fn backup_replaces_a_damaged_identity() {
    let (_, mut members, operator) = started("healing-damaged");
    operator.run(&archive(&members[0])).unwrap();
    members.iter_mut().for_each(Member::kill);
    let member = &mut members[0];
    fs::write(member.data.join("member/identity"), "{").unwrap();
    let command = recover(member, "--yes --from backups");
    std::thread::scope(|threads| {
        threads.spawn(|| operator.run(&command).unwrap());
        wait::until("the request", START, || fs::metadata(member.data.join("recover.json")))
            .unwrap();
        member.start().unwrap();
    });
    assert_eq!(member.value("/paid").unwrap(), "yes");
}

#[test]
fn interrupted_command_recovers_nothing() {
    let (test_env, mut members, operator) = started("healing-cancelled");
    operator.run(&archive(&members[0])).unwrap();
    members[1].set("/after", "kept").unwrap();
    members[0].kill();
    let command = recover(&members[0], "--yes --from backups");
    let first = operator.program(&format!("exec {command}"));
    let mut first = first.start(Lifetime::Owned, &test_env.dir.join("recover.log")).unwrap();
    wait::until("the request", START, || fs::metadata(members[0].data.join("recover.json")))
        .unwrap();
    assert!(operator.refused(&command).unwrap().contains("another `corebox cluster recover` runs"));
    first.terminate().unwrap();
    first.wait(START).unwrap();
    members[0].start_healthy().unwrap();
    assert_eq!(members[0].value("/after").unwrap(), "kept");
}

#[test]
fn second_restore_of_a_backup_repeats_no_revision() {
    let (_, mut members, operator) = started("healing-twice");
    operator.run(&archive(&members[0])).unwrap();
    members[1..].iter_mut().for_each(Member::kill);
    let restore_and_write = || {
        operator.run(&recover(&members[0], "--yes --from backups")).unwrap();
        let put =
            format!("ETCDCTL_API=3 etcdctl --endpoints {} put a b -w json", members[0].client);
        let put: Value = serde_json::from_str(&operator.run(&put).unwrap()).unwrap();
        members[0].set("/a", "b").unwrap();
        let set = members[0].json("/v2/keys/a").unwrap();
        [&put["header"]["revision"], &set["node"]["modifiedIndex"]].map(|it| it.as_u64().unwrap())
    };
    let (first, second) = (restore_and_write(), restore_and_write());
    assert!(
        first.iter().zip(second).all(|(first, second)| second > first + 1_000),
        "{first:?} {second:?}"
    );
}

#[test]
fn old_members_join_a_cluster_from_a_backup() {
    let (_, mut members, operator) = started("healing-backup");
    operator.run(&archive(&members[0])).unwrap();
    members[0].set("/paid", "later").unwrap();
    let said = operator
        .refused(&format!("seq 5000 > junk; {}", recover(&members[0], "--yes --from junk")))
        .unwrap();
    members[0].healthy().unwrap();
    assert_eq!(members[0].value("/paid").unwrap(), "later", "{said}");
    members.iter_mut().for_each(Member::kill);
    reinstall(&mut members[0]);
    wait::until("its data directory", START, || fs::metadata(&members[0].data)).unwrap();
    let said = operator.run(&recover(&members[0], "--yes --from backups")).unwrap();
    assert!(said.contains("returns to the backup snapshot-"), "{said}");
    assert_eq!(listed(&members[0])[0]["clientURLs"][0], format!("http://{}", members[0].client));
    // A watcher of the replaced store must not continue in the history of this one.
    let watch =
        format!("etcdctl --endpoints http://{} watch --after-index 1 /paid", members[0].client);
    let said = operator.refused(&format!("timeout 20 {watch}")).unwrap();
    assert!(said.contains("history has been cleared"), "{said}");
    for member in &mut members[1..] {
        member.start().unwrap();
    }
    are_members(&Vec::from_iter(&members));
    wait_for_log(&members[1], "data moved aside: the cluster was recovered", START);
}
