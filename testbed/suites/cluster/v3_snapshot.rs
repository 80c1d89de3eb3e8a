//! Snapshots that move between stock etcd and our members, and data that moves between CPUs.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use testbed::etcd::{Member, START, TestEnv};
use testbed::process::Program;
use testbed::wait;

fn etcdctl(member: &Member, words: &[&str]) -> String {
    super::etcdctl::etcdctl(&[member], words).run(START).unwrap()
}

/// Returns the hash of all keys with their history, all keys, and all leases.
fn content(member: &Member) -> [String; 3] {
    let hash = etcdctl(member, &["endpoint", "hashkv"]);
    let hash = hash.split(", ").nth(1).unwrap().to_owned();
    // Stock etcd lists leases in any order.
    let leases = etcdctl(member, &["lease", "list"]);
    let mut leases: Vec<_> = leases.lines().collect();
    leases.sort_unstable();
    [hash, etcdctl(member, &["get", "", "--prefix"]), leases.join(" ")]
}

/// Writes keys with a lease, deletions and a compaction.
fn write(member: &Member, name: &str) {
    let lease = etcdctl(member, &["lease", "grant", "6000"]);
    let lease = lease.split(' ').nth(1).unwrap();
    let key = |number: usize| format!("{name}/{number}");
    for number in 0..4 {
        etcdctl(member, &["put", &key(number), "first"]);
    }
    etcdctl(member, &["del", &key(0)]);
    let put = etcdctl(member, &["put", &key(1), "second", "--lease", lease, "--write-out=json"]);
    let revision = put.split("\"revision\":").nth(1).unwrap();
    let revision = revision.split(|end: char| !end.is_ascii_digit()).next().unwrap();
    etcdctl(member, &["compaction", revision, "--physical"]);
    etcdctl(member, &["put", &key(2), "third"]);
    etcdctl(member, &["del", &key(3)]);
}

/// Saves a snapshot with our client. Returns its path.
fn save(test_env: &TestEnv, member: &Member) -> String {
    let path = test_env.dir.join(format!("{}.db", member.name)).display().to_string();
    let saved = etcdctl(member, &["snapshot", "save", &path]);
    assert_eq!(saved, format!("Snapshot saved at {path}\n"));
    path
}

/// Starts a cluster of one from a snapshot, which `restore` turns into a data directory.
fn restored(mut member: Member, snapshot: &str, restore: Program) -> Member {
    let peer = format!("http://{}", member.peer);
    let restore = restore.args(["snapshot", "restore", snapshot, "--data-dir"]).arg(&member.data);
    let restore = restore.args(["--name", &member.name, "--initial-cluster", &member.listed()]);
    restore.args(["--initial-advertise-peer-urls", &peer]).run(START).unwrap();
    member.start_healthy().unwrap();
    member
}

/// Returns a script that runs the program for arm64 in an emulator.
fn emulated(test_env: &TestEnv) -> PathBuf {
    let (path, emulator) =
        (test_env.dir.join("corebox"), testbed::peers().join("qemu-user/qemu-aarch64"));
    let script = format!(
        "#!/bin/sh\nexec '{}' '{}' \"$@\"\n",
        emulator.display(),
        testbed::arm64_binary().display()
    );
    std::fs::write(&path, script).unwrap();
    std::fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
    path
}

#[test]
fn soak_boards_open_each_others_data_snapshots_and_backups() {
    let test_env = super::test_env("boards-data");
    let programs = [testbed::binary(), emulated(&test_env)];

    for (round, [writer, reader]) in
        [[0, 1], [1, 0]].map(|pair| pair.map(|at| &programs[at])).iter().enumerate()
    {
        let new = |name: &str| super::unstarted(&test_env, &format!("{name}{round}"));
        let mut first = new("first").by_corebox(Some(writer));
        first.start_healthy().unwrap();
        first.set("/v2", "is kept").unwrap();
        write(&first, "first");
        let (before, snapshot) = (content(&first), save(&test_env, &first));
        first.kill();

        let mut copy =
            Member::new(&test_env, &format!("copy{round}")).unwrap().by_corebox(Some(reader));
        let backup = Program::new(writer)
            .env("ETCDCTL_API", "3")
            .args(["etcdctl", "backup", "--data-dir"])
            .arg(&first.data);
        backup.arg("--backup-dir").arg(&copy.data).run(START).unwrap();
        copy.start_healthy().unwrap();
        let mut same = first.by_corebox(Some(reader));
        same.start_healthy().unwrap();
        let restore = Program::new(reader).arg("etcdutl");
        let restored = restored(new("restored").by_corebox(Some(reader)), &snapshot, restore);

        for member in [same, restored, copy] {
            assert_eq!(content(&member), before, "{}", member.name);
            assert_eq!(member.value("/v2").unwrap(), "is kept");
        }
    }
}

#[test]
fn soak_boards_share_a_store_through_kills() {
    let test_env = super::test_env("boards-store");
    let programs = [testbed::binary(), emulated(&test_env)];
    let members =
        test_env.cluster(&["a", "b", "c"]).unwrap().into_iter().zip(programs.iter().cycle());
    let mut members: Vec<_> =
        members.map(|(member, program)| member.by_corebox(Some(program))).collect();
    for member in &mut members {
        member.start().unwrap();
    }
    for member in &mut members {
        member.healthy().unwrap();
    }

    for at in 0..members.len() {
        members[at].kill();
        let next = &mut members[(at + 1) % 3];
        wait::until("a write", START, || next.set("/v2", "is kept")).unwrap();
        write(next, &format!("without-{at}"));
        members[at].start_healthy().unwrap();
    }
    wait::until("equal members", START, || {
        members.iter().all(|it| content(it) == content(&members[0])).ok_or("they differ")
    })
    .unwrap();
}

#[test]
fn snapshots_move_between_stock_etcd_and_ours() {
    let test_env = super::test_env("snapshot-stock");
    let new = |name: &str| super::unstarted(&test_env, name);
    let etcdutl = || Program::new(testbed::binary()).arg("etcdutl");
    let mut stock = new("stock").by(&testbed::peers().join("pypi/etcd"));
    stock.start_healthy().unwrap();
    write(&stock, "stock");
    let own = restored(new("own"), &save(&test_env, &stock), etcdutl());
    assert_eq!(content(&own), content(&stock));

    own.set("/v2", "is kept").unwrap();
    write(&own, "own");
    let stock_restore = crate::stock_etcdctl("3");
    let back = new("back").by(&testbed::peers().join("pypi/etcd"));
    let back = restored(back, &save(&test_env, &own), stock_restore);
    assert_eq!(content(&back), content(&own));

    write(&back, "back");
    etcdctl(&back, &["defrag"]);
    let again = restored(new("again"), &save(&test_env, &back), etcdutl());
    assert_eq!(content(&again), content(&back));
    assert_eq!(again.value("/v2").unwrap(), "is kept");
}

#[test]
fn member_continues_alone_after_the_loss_of_the_others() {
    let mut members = super::three_members("force-new");
    etcdctl(&members[0], &["put", "k", "kept"]);
    members.iter_mut().for_each(Member::kill);
    let mut alone = members.remove(1).flag("force-new-cluster", "true");
    alone.start_healthy().unwrap();
    assert_eq!(etcdctl(&alone, &["get", "k"]), "k\nkept\n");
    assert_eq!(etcdctl(&alone, &["member", "list"]).lines().count(), 1);
    etcdctl(&alone, &["put", "k", "changed"]);
    // A second start with the flag changes nothing.
    alone.kill();
    alone.start_healthy().unwrap();
    assert_eq!(etcdctl(&alone, &["get", "k"]), "k\nchanged\n");
}

#[test]
fn backup_of_a_running_member_starts_alone() {
    let test_env = super::test_env("backup");
    let members = super::started(&test_env, &["a", "b", "c"]);
    members[0].set("/v2", "is kept").unwrap();
    write(&members[1], "own");
    let mut copy = Member::new(&test_env, "copy").unwrap();
    let folders = [&members[1].data, &copy.data].map(|folder| folder.display().to_string());
    let words = ["backup", "--data-dir", &folders[0], "--backup-dir", &folders[1]];
    assert_eq!(etcdctl(&members[1], &words), "");
    copy.start_healthy().unwrap();
    assert_eq!(content(&copy), content(&members[1]));
    assert_eq!(copy.value("/v2").unwrap(), "is kept");
    assert_eq!(etcdctl(&copy, &["member", "list"]).lines().count(), 1);
}

#[test]
fn data_of_stock_etcd_moves_over_by_the_printed_command() {
    let test_env = super::test_env("data-of-etcd");
    let stock = super::unstarted(&test_env, "one");
    let mut stock = stock.by(&testbed::peers().join("pypi/etcd"));
    stock.start_healthy().unwrap();
    write(&stock, "stock");
    let before = content(&stock);
    let early = Program::new(testbed::binary()).args(["etcdutl", "snapshot", "restore"]);
    let early = early.arg(stock.data.join("member/snap/db")).arg("--skip-hash-check");
    let early = early.arg("--data-dir").arg(&stock.data).finish(START).unwrap();
    assert!(early.stderr.contains("etcd still runs on"), "{}", early.stderr);
    stock.stop().unwrap();
    let mut own = stock.by_corebox(None);
    let (code, refusal) = own.refused().unwrap();
    assert_eq!(code, Some(1), "{refusal}");
    let command = refusal.split('`').find(|part| part.starts_with("etcdutl")).unwrap();
    let shell = Program::line("sh -c").arg(format!("\"$0\" {command}"));
    shell.arg(testbed::binary()).run(START).unwrap();
    own.start_healthy().unwrap();
    assert_eq!(content(&own), before);
    assert!(own.data.join("member.etcd/snap/db").exists());
}

#[test]
fn restored_cluster_refuses_old_data_and_fills_an_empty_member() {
    let test_env = super::test_env("restored-in-part");
    let mut members = super::started(&test_env, &["a", "b", "c"]);
    etcdctl(&members[0], &["put", "k", "saved"]);
    etcdctl(&members[0], &["user", "add", "root:pw"]);
    etcdctl(&members[0], &["auth", "enable"]);
    let as_root =
        |member: &Member, words: &[&str]| etcdctl(member, &[&["--user=root:pw"], words].concat());
    let snapshot = test_env.dir.join("saved.db").display().to_string();
    as_root(&members[0], &["snapshot", "save", &snapshot]);
    as_root(&members[2], &["put", "k", "later"]);
    members.iter_mut().for_each(Member::kill);
    let listed = super::initial_cluster(&members);
    for member in &members[..2] {
        std::fs::remove_dir_all(&member.data).unwrap();
        let restore =
            Program::new(testbed::binary()).args(["etcdutl", "snapshot", "restore", &snapshot]);
        let restore = restore.args(["--name", &member.name, "--initial-cluster", &listed]);
        let peer = format!("--initial-advertise-peer-urls=http://{}", member.peer);
        let wal = member.data.with_extension("wal");
        let restore = restore.arg(peer).arg("--wal-dir").arg(&wal);
        restore.arg("--data-dir").arg(&member.data).run(START).unwrap();
        assert_eq!(std::fs::read_link(member.data.join("member/wal")).unwrap(), wal);
    }
    // The member with the old data stops none of the others, even if it is there first.
    members[2].start().unwrap();
    members[0].start().unwrap();
    super::wait_for_log(&members[0], "belongs to cluster", START);
    members[1].start_healthy().unwrap();
    assert_eq!(as_root(&members[0], &["get", "k"]), "k\nsaved\n");
    members[2].ended(START).unwrap();
    let refusal = members[2].exit_messages().unwrap().join("\n");
    assert!(refusal.contains("restored from another snapshot"), "{refusal}");
    std::fs::remove_dir_all(&members[2].data).unwrap();
    members[2].start_healthy().unwrap();
    assert_eq!(as_root(&members[2], &["get", "k"]), "k\nsaved\n");
}
