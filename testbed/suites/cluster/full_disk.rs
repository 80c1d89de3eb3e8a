//! A member on a disk that is full, in bytes or in inodes.

use std::fs;
use std::time::Duration;

use testbed::etcd::{Member, START, TestEnv};
use testbed::process::{Program, RunningProgram};
use testbed::wait;

const LIMIT: Duration = wait::GENEROUS;

/// A tmpfs at a member's data directory, in a mount namespace of its own.
struct SmallDisk {
    _namespace: RunningProgram,
    within: Vec<String>,
    dir: String,
}

impl SmallDisk {
    /// Mounts it with these options, and starts a member on it.
    fn with_member(test_env: &TestEnv, options: &str) -> (Self, Member) {
        let member = super::unstarted(test_env, "one");
        fs::create_dir_all(&member.data).unwrap();
        let dir = member.data.display().to_string();
        let mount = format!("mount -t tmpfs -o {options} none {dir}");
        let (namespace, within) = super::namespace(test_env, "mount", &mount);
        let mut member = member.within(&within);
        member.start_healthy().unwrap();
        (Self { _namespace: namespace, within, dir }, member)
    }

    /// Runs a script in the directory.
    fn run(&self, script: &str) -> String {
        let shell = Program::new(&self.within[0]).args(&self.within[1..]).args(["sh", "-c"]);
        shell.arg(format!("cd {} && {script}", self.dir)).run(LIMIT).unwrap()
    }
}

#[test]
fn member_waits_for_space_and_loses_no_write() {
    let test_env = super::test_env("full");
    let (disk, mut member) = SmallDisk::with_member(&test_env, "size=6m");
    let value = "x".repeat(100_000);
    // The first segment of the log holds 4 MiB; the next one does not fit.
    let acknowledged =
        (0..100).take_while(|number| member.set(&format!("/w/{number}"), &value).is_ok()).count();
    assert!((10..60).contains(&acknowledged), "{acknowledged} writes");
    let log = super::wait_for_log(&member, "is full: waiting for 80 MiB", START);
    assert!(log.contains("member/wal") && log.contains("No space left on device"), "{log}");
    assert!(!log.contains("LogId"), "the message has no types of openraft: {log}");
    member.get("/version").unwrap_err();
    assert!(member.ended(Duration::ZERO).is_err(), "it must not end while the disk is full");
    disk.run("mount -o remount,size=160m $PWD");
    assert_eq!(member.ended(LIMIT).unwrap().code(), Some(1));
    member.start_healthy().unwrap();
    for number in 0..acknowledged {
        assert_eq!(member.value(&format!("/w/{number}")).unwrap(), value);
    }
    member.set("/w/more", &value).unwrap();
}

#[test]
fn member_makes_segments_and_checkpoints_without_free_inodes() {
    let test_env = super::test_env("inodes");
    let (disk, member) = SmallDisk::with_member(&test_env, "size=300m,nr_inodes=300");
    let take_inodes = |round: u32| {
        disk.run(&format!(
            "touch $(seq -f {round}-%g 300) 2> /dev/null; [ $(stat -f -c %d .) = 0 ]"
        ));
    };
    let checkpoint = || disk.run("find . -name '*.ckpt'");
    for round in 0..3 {
        take_inodes(round);
        let before = checkpoint();
        // An idle member makes a checkpoint after 2 MiB.
        for number in 0..4 {
            member.set(&format!("/{number}"), &"x".repeat(600_000)).unwrap();
        }
        let is_new = |name: &&str| !before.contains(name);
        wait::until("a checkpoint", START, || {
            let names = checkpoint();
            names.lines().find(is_new).map(drop).ok_or(names.clone())
        })
        .unwrap();
    }
    assert!(!member.log().unwrap().contains("No space"), "{}", member.log().unwrap());
}
