//! Planned work on the store itself: its size, its secret, a recovery and a restore.

use super::work::LIMIT;
use super::world::{BOOT, MEMBERS, World};
use crate::error::LabError;
use crate::machine::Machine as _;
use crate::net::Net;
use crate::operator::{NAME, with_agent};

/// Numbers of the machines that make three members five.
const FURTHER_MEMBERS: [u8; 2] = [8, 9];

/// Grows to five members. Retires one that runs, and one that is dead.
pub(super) fn grow_and_shrink(world: &mut World) -> Result<(), LabError> {
    world.operator().run("corebox cluster set members=5")?;
    FURTHER_MEMBERS.into_iter().try_for_each(|number| world.add_member(number))?;
    world.is_well(BOOT)?;
    world.operator().run("corebox cluster set members=3; corebox cluster config")?;

    let [first, second] = FURTHER_MEMBERS.map(Net::address);
    world.operator().program(&format!("corebox machine retire --yes {second}")).run(LIMIT)?;
    world.remove_member();

    // Its units must leave first, so that no request fails.
    world.operator().program(&format!("fleetctl drain {first}")).run(LIMIT)?;
    world.remove_member();
    world.operator().until(&format!("! fleetctl list-machines | grep -w {first}"), BOOT)?;
    world.operator().program(&format!("corebox machine retire --yes {first}")).run(LIMIT).map(drop)
}

/// Changes the secret. No machine gets another config, and none reboots.
pub(super) fn rotate(world: &mut World) -> Result<(), LabError> {
    let script = format!(
        "mkdir -p ended; cp -r .config/corebox/contexts/{NAME} ended/$(date +%s)
        corebox cluster rotate --by-ssh --yes; corebox cluster rotate --finish
        corebox cluster confirm-copy --yes"
    );
    world.operator().program(&with_agent(&script)).run(LIMIT)?;
    world.rotations += 1;
    Ok(())
}

/// Continues from the first member alone. The others return later.
pub(super) fn recover(world: &mut World) -> Result<(), LabError> {
    let others = MEMBERS.start + 1..MEMBERS.end;
    others.clone().for_each(|place| world.hosts[place].node.kill());
    world.operator().until("corebox status | grep 'cluster recover'", BOOT)?;

    world.hosts[MEMBERS.start].node.ssh().run_within("sudo corebox cluster recover --yes", BOOT)?;
    others.into_iter().try_for_each(|place| world.hosts[place].node.power_on())
}

/// Puts the running cluster back to a backup. A later setting must stay.
pub(super) fn restore(world: &World) -> Result<(), LabError> {
    let ssh = world.hosts[MEMBERS.start].node.ssh();
    // The backup resets the leases of fenced units.
    world.operator().program("fleetctl scale fenced 0").run(LIMIT)?;
    ssh.run("ETCDCTL_API=3 etcdctl snapshot save saved.db")?;
    world.operator().run("date +%s > kept; corebox cluster set backup-keep=$(cat kept)")?;

    ssh.run_within("sudo corebox cluster recover --yes --from saved.db && rm saved.db", BOOT)?;
    world.is_well(BOOT)?;
    let script = "corebox cluster settings | grep $(cat kept); fleetctl scale fenced 1";
    world.operator().program(script).run(LIMIT).map(drop)
}

/// Fails unless all members serve the same cluster, and refuse each certificate of an ended secret.
pub(super) fn check(world: &World) -> Result<(), LabError> {
    let numbers = world.numbers.lock()[MEMBERS].to_vec();
    let hosts: Vec<_> =
        numbers.into_iter().map(|it| crate::hoster::public(it).to_string()).collect();
    let script = format!(
        "ask() {{ curl -ksSfi -m 20 --cert $1/cert.pem --key $1/key.pem https://$2:2379/v2/members; }}
        shopt -s nullglob
        for host in {}; do
            ask .config/corebox/contexts/{NAME} $host | grep -i ^x-etcd-cluster-id
            for old in ended/*; do if ask $old $host; then echo $host accepts $old >&2; exit 1; fi; done
        done > clusters
        cat clusters >&2; [ $(sort -u clusters | wc -l) = 1 ]",
        hosts.join(" ")
    );
    world.operator().run(&script).map(drop)
}
