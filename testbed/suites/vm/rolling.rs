//! Steps for three machines that reboot one after the other, under the lock.

use std::collections::BTreeMap;
use std::time::Duration;

use testbed::cluster::Cluster;
use testbed::error::chain;
use testbed::wait;

use super::load::LOCK;
use super::{CHANGE, ETCDCTL, THREE, ready};

/// Timeout for all three machines.
const ROLLOUT: Duration = Duration::from_mins(25);

/// Program that runs before each restart, as another element of `write_files`.
pub(super) const HOOK: &str = "
  - path: /etc/corebox/reboot.d/lab
    permissions: '0755'
    content: |
      #!/bin/sh
      echo restart >> /var/lib/lab-restarts
";

/// Waits until a machine runs this version, with a complete boot.
pub(super) fn runs(cluster: &Cluster, number: u8, wanted: &str) {
    let ssh = cluster.machine(number).ssh();
    ssh.disconnect();
    wait::until(&format!("node{number} to run {wanted}"), ROLLOUT, || {
        let now = ". /usr/lib/os-release; echo $VERSION; systemctl is-active boot-complete.target";
        // A login costs seconds, so the connection stays until the machine restarts.
        let found =
            ssh.run(now).inspect_err(|_| ssh.disconnect()).map_err(|error| chain(&error))?;
        if found.split_whitespace().eq([wanted, "active"]) { Ok(()) } else { Err(found) }
    })
    .unwrap();
}

/// Waits until the lock is as described.
pub(super) fn lock_is(
    cluster: &Cluster,
    through: u8,
    what: &str,
    is_so: impl Fn(&str) -> bool,
) -> String {
    let ssh = cluster.machine(through).ssh();
    wait::until(what, ROLLOUT, || {
        let status = ssh.run("locksmithctl status --verbose").map_err(|error| chain(&error))?;
        if is_so(&status) { Ok(status) } else { Err(status) }
    })
    .unwrap()
}

/// Returns the number of restarts before which [`HOOK`] has run on each machine.
pub(super) fn restarts(cluster: &Cluster) -> [usize; 3] {
    let log = |number| cluster.machine(number).ssh().run("cat /var/lib/lab-restarts").unwrap();
    THREE.map(|number| log(number).lines().count())
}

fn boot_id(cluster: &Cluster, number: u8) -> Result<String, String> {
    let ssh = cluster.machine(number).ssh();
    ssh.disconnect();
    ssh.run("cat /proc/sys/kernel/random/boot_id").map_err(|error| chain(&error))
}

/// Restarts the second machine by `locksmithctl reboot`, and the third by a signal on its bus.
pub(super) fn restarts_by_hand(cluster: &Cluster) {
    let [first, second] = [2, 3];
    let before = [first, second].map(|number| boot_id(cluster, number).unwrap());
    let ssh = |number| cluster.machine(number).ssh();
    ssh(first).attempt("sudo locksmithctl reboot", CHANGE).ok();
    ssh(second).root("locksmithctl send-need-reboot").unwrap();
    for (number, before) in [first, second].into_iter().zip(before) {
        wait::until(&format!("node{number} to restart"), ROLLOUT, || {
            let now = boot_id(cluster, number)?;
            if now == before { Err("it still runs".to_owned()) } else { Ok(()) }
        })
        .unwrap();
    }
    lock_is(cluster, 1, "a free lock", |status| status.starts_with("Available: 1"));
    ready(cluster, &THREE);
    wait::until("the unit that gives back the lock to succeed", CHANGE, || {
        let unit = "systemctl show --value -p ExecMainCode -p ExecMainStatus locksmith-release";
        let ended = ssh(first).run(unit).map_err(|error| chain(&error))?;
        if ended.split_whitespace().eq(["1", "0"]) { Ok(()) } else { Err(ended) }
    })
    .unwrap();
}

/// Takes the lock from the machine whose update has failed, and cuts the power of the next one that restarts.
pub(super) fn dead_holder(cluster: &mut Cluster, ids: &BTreeMap<u8, String>) {
    let status = lock_is(cluster, 1, "the reason in the status", |it| it.contains("lab failed"));
    let failed = THREE.into_iter().find(|number| status.contains(&ids[number])).unwrap();
    let others: Vec<u8> = THREE.into_iter().filter(|number| *number != failed).collect();
    let ssh = cluster.machine(failed).ssh();
    ssh.run(&format!("locksmithctl unlock {}", ids[&failed])).unwrap();
    let next = |status: &str| others.iter().copied().find(|number| status.contains(&ids[number]));
    let status = lock_is(cluster, failed, "the next machine", |status| next(status).is_some());
    let dead = next(&status).unwrap();
    cluster.machine_mut(dead).kill();
    let ssh = cluster.machine(failed).ssh();
    let key = format!("{LOCK}/holders/{}", ids[&dead]);
    // An hour later. The dead machine may have led the store, and then its members elect first.
    wait::until("the store to take a write", CHANGE, || {
        let command = format!(
            "holder=$({ETCDCTL} get {key}) && \
             {ETCDCTL} set {key} \"$(echo \"$holder\" | sed 's/\"since\":[0-9]*/\"since\":1/')\""
        );
        ssh.run(&command).map_err(|error| chain(&error))
    })
    .unwrap();
    let status = lock_is(cluster, failed, "a stale holder", |status| status.contains("stale"));
    assert!(status.contains(&ids[&dead]), "{status}");
    let refused = ssh.run("locksmithctl lock other").unwrap_err();
    assert!(chain(&refused).contains("is not back"), "{refused}");
    let freed = ssh.run("locksmithctl unlock --stale").unwrap();
    assert_eq!(freed.trim(), ids[&dead]);
    let last = others.into_iter().find(|number| *number != dead).unwrap();
    // Its restart would end the quorum.
    wait::until("the last machine to wait for the dead member", ROLLOUT, || {
        let refusal = "journalctl -b -u locksmithd | grep 'store members do not allow'";
        cluster.machine(last).ssh().root(refusal).map_err(|error| chain(&error))
    })
    .unwrap();
}
