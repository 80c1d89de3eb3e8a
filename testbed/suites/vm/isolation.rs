//! Isolated stacks with the image's own kernel, which has `wireguard` and runs pods.

use testbed::cluster::{Cluster, Kind};
use testbed::kubernetes::{self, Extension};
use testbed::net::Net;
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

#[test]
fn soak_kubernetes_is_closed_to_an_isolated_stack() {
    let (steps, mut cluster) =
        (Steps::default(), Cluster::empty(Kind::Vms, Lifetime::Owned).unwrap());
    kubernetes::prepare(&mut cluster).unwrap();
    let extension = Extension::built(kubernetes::VERSION).unwrap();
    extension.publish(&cluster).unwrap();
    let _server = kubernetes::serve(&cluster).unwrap();

    let pod = steps.step("a machine runs a pod", || {
        let config = extension.config(&cluster.discovery_url(1).unwrap(), kubernetes::PATIENT);
        let docker = format!(
            "  - {{path: /etc/docker/daemon.json, content: '{}'}}\n",
            registry::daemon_json()
        );
        kubernetes::add_machine(&mut cluster, 1, &(inputs::with_long_timeouts(&config) + &docker))
            .unwrap();
        let ssh = cluster.machine(1).ssh();
        ssh.ready(SLOW).unwrap();
        let pods =
            kubernetes::are_ready(ssh, "/api/v1/namespaces/kube-system/pods", 1, SLOW).unwrap();
        pods[0]["status"]["podIP"].as_str().unwrap().to_owned()
    });

    let operator = Operator::of(&cluster).unwrap();
    let pair =
        Pair { machines: [cluster.machine(1).ssh(); 2], operator: &operator, silence_seconds: 20 };
    steps.step("a stack is deployed beside it", || {
        let file = "{name: s, services: {a: {image: coreos/example, x-service: {HealthyAfter: 0, HealthTimeout: 1m}}}}";
        pair.root(1, &format!("echo '{file}' > c.yaml; fleetctl deploy --isolate c.yaml"));
    });
    steps.step("it reaches itself and the LAN, but no pod and no Service", || {
        let open = ["a.s.service.cluster:80".to_owned(), registry::public()];
        let closed = [
            format!("{pod}:53"),
            "10.96.0.10:53".into(),
            "10.96.0.1:443".into(),
            format!("{}:6443", Net::address(1)),
        ];
        pair.reaches_only((1, "machine"), &closed, &closed.clone().into());
        pair.reaches_only((1, "a.s-1"), &[&open[..], &closed].concat(), &open.into());
    });
}
