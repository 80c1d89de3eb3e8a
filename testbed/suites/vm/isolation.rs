//! Isolated stacks with the image's own kernel, which has WireGuard.

use testbed::cluster::{Cluster, Kind};
use testbed::operator::Operator;
use testbed::process::Lifetime;
use testbed::progress::Steps;
use testbed::vm::{Spec, Vm};
use testbed::{inputs, registry};

use super::isolated::{Pair, SLOW};

#[test]
fn soak_isolation_holds_on_machines_over_wireguard() {
    let (steps, mut cluster) =
        (Steps::default(), Cluster::empty(Kind::Vms, Lifetime::Owned).unwrap());
    cluster.start_registry().unwrap();
    let operator = Operator::found(&mut cluster, &[1]).unwrap();
    steps.step("a member and a worker boot", || {
        for (number, kind, sections) in
            [(1, "member", "  etcd2:\n  fleet:\n"), (2, "worker", "  fleet:\n")]
        {
            let config = operator.config(kind).unwrap().replace("vxlan", "wireguard") + sections;
            let config = inputs::with_long_timeouts(&config) + &registry::write_files();
            cluster
                .add_machine(Box::new(
                    Vm::create(cluster.lab(), Spec::large(number, &config)).unwrap(),
                ))
                .unwrap();
        }
        cluster.fleet_ready(1, &[1, 2], SLOW).unwrap();
        for machine in cluster.machines() {
            machine.ssh().ready(SLOW).unwrap();
            machine
                .ssh()
                .run_within("systemctl is-system-running --wait; docker ps", SLOW)
                .unwrap();
        }
    });

    let pair = Pair {
        machines: [1, 2].map(|it| cluster.machine(it).ssh()),
        operator: &operator,
        silence_seconds: 20,
    };
    steps.step("two stacks are deployed", || pair.deploy());
    steps.step("each container reaches what the manual says", || {
        pair.root(2, "ip route | grep '^198.19.* dev flannel-wg'");
        pair.check();
    });
    steps.step("also after a flush of all rules, and a restart of flanneld and Docker", || {
        pair.root(2, "nft flush ruleset; nft list table inet fleet-isolation; systemctl restart flanneld docker fleet-names");
        pair.check();
    });
}
