//! Docker on the container network, and units that run containers.

use std::collections::BTreeMap;

use testbed::cluster::Cluster;
use testbed::error::chain;
use testbed::fleet;
use testbed::progress::Steps;
use testbed::registry;
use testbed::ssh::Ssh;
use testbed::wait;

use super::{BOOT, CHANGE, ETCDCTL, PAGE, start, submit};

/// Template unit that runs a container. Its instances conflict.
const UNIT: (&str, &str) = (
    "pod@.service",
    "[Unit]\nDescription=A container, instance %i\nAfter=docker.service\nRequires=docker.service\n\n\
     [Service]\nExecStartPre=-/usr/bin/docker rm -f pod-%i\n\
     ExecStart=/usr/bin/docker run --rm --name pod-%i coreos/example\n\
     ExecStop=/usr/bin/docker stop pod-%i\nRestart=always\n\n\
     [X-Fleet]\nConflicts=pod@*.service\n",
);

/// Starts flannel on machines whose cloud-config does not.
pub(super) fn start_network(cluster: &Cluster) {
    configure(cluster, "vxlan", 1500);
    on_each(cluster, |ssh| {
        // A reload takes an emulated machine half a minute.
        let start = "sudo systemctl enable --no-reload flanneld && sudo systemctl start flanneld";
        ssh.run_within(start, BOOT).unwrap();
    });
}

/// Starts the registry, and two instances of a unit with a container. This is the first use of Docker.
pub(super) fn start_containers(steps: &Steps, cluster: &mut Cluster, ids: &BTreeMap<u8, String>) {
    steps.step("the machines get a registry as their mirror", || {
        cluster.start_registry().unwrap();
        let mirror = registry::daemon_json();
        on_each(cluster, |ssh| {
            ssh.run("! pgrep 'dockerd|containerd'").unwrap();
            ssh.root(&format!("mkdir -p /run/flannel /etc/docker && touch /run/flannel/shared && echo '{mirror}' > /etc/docker/daemon.json"))
                .unwrap();
        });
    });
    steps.step("two instances of a unit with a container run on two machines", || {
        submit(cluster, UNIT);
        start(cluster, &["pod@1", "pod@2"]);
        let places = places(cluster);
        assert!(
            places[0] != places[1] && places.iter().all(|id| ids.values().any(|own| own == id))
        );
    });
}

/// Restarts Docker and then flanneld on the machine of one container, and in the other order on the second one.
/// flanneld comes back with another MTU.
pub(super) fn restart_daemons(cluster: &Cluster, ids: &BTreeMap<u8, String>) {
    configure(cluster, "vxlan", 1400);
    std::thread::scope(|threads| {
        for (ssh, order) in
            hosts(cluster, ids).into_iter().zip(["docker flanneld", "flanneld docker"])
        {
            let restart =
                format!("for unit in {order}; do sudo systemctl restart $unit || exit; done");
            threads.spawn(move || ssh.run_within(&restart, BOOT).unwrap());
        }
    });
    pages_are_served(cluster, ids);
}

/// Changes the network to the backends for which the build machine has no kernel.
pub(super) fn change_backends(steps: &Steps, cluster: &Cluster, ids: &BTreeMap<u8, String>) {
    for backend in ["wireguard", "ipip"] {
        steps.step(&format!("the network changes to {backend}, and connects them again"), || {
            configure(cluster, backend, 1500);
            // In turn, as an operator would. Each change restarts Docker, and three of those at once leave an
            // emulated store no time to answer.
            for ssh in cluster.machines().iter().map(|machine| machine.ssh()) {
                let reload = "systemctl reload flanneld && flannel status && docker ps";
                let applied = ssh.run_within(&format!("sudo sh -c '{reload}'"), BOOT).unwrap();
                assert!(applied.contains(&format!(" by {backend} ")), "{applied}");
            }
            pages_are_served(cluster, ids);
        });
    }
}

fn configure(cluster: &Cluster, backend: &str, mtu: u16) {
    let config =
        format!(r#"{{"Network":"10.42.0.0/16","Backend":{{"Type":"{backend}","MTU":{mtu}}}}}"#);
    let set = format!("{ETCDCTL} set /coreos.com/network/config '{config}'");
    cluster.machine(1).ssh().run(&set).unwrap();
}

/// Does the same on all machines at once.
pub(super) fn on_each(cluster: &Cluster, work: impl Fn(&Ssh) + Sync) {
    std::thread::scope(|threads| {
        for ssh in cluster.machines().iter().map(|machine| machine.ssh()) {
            threads.spawn(|| work(ssh));
        }
    });
}

/// Waits until both instances run, and returns the ids of their machines.
pub(super) fn places(cluster: &Cluster) -> [String; 2] {
    let through = cluster.machines().iter().find(|machine| machine.ssh().run("true").is_ok());
    let through = through.unwrap().number();
    cluster
        .states_until(through, "both containers", BOOT, |states| {
            let place = |unit| fleet::runs_on(states, unit).first().map(ToString::to_string);
            Some([place("pod@1.service")?, place("pod@2.service")?])
        })
        .unwrap()
}

/// Returns the machines of both instances.
pub(super) fn hosts<'a>(cluster: &'a Cluster, ids: &BTreeMap<u8, String>) -> [&'a Ssh; 2] {
    places(cluster).map(|id| {
        let (number, _) = ids.iter().find(|(_, own)| **own == id).unwrap();
        cluster.machine(*number).ssh()
    })
}

/// Waits until a container has the subnet and the MTU of its machine, and returns its address. It does not
/// start Docker.
pub(super) fn address(ssh: &Ssh, container: &str) -> String {
    let script = format!(
        r#"set -e; . /run/flannel/subnet.env; systemctl --quiet is-active docker
        pid=$(curl -sf --unix-socket /run/docker.sock http://docker/containers/{container}/json | grep -o '"Pid":[0-9]*')
        shown=$(nsenter --net --target ${{pid#*:}} ip address show eth0); echo "$shown" >&2
        echo "$shown" | grep -q "mtu $FLANNEL_MTU "
        echo "$shown" | grep -o "inet ${{FLANNEL_SUBNET%.*}}\.[0-9]*" "#
    );
    let what = format!("{container} to follow flannel");
    let found = wait::until(&what, BOOT, || ssh.root(&script).map_err(|error| chain(&error)));
    found.unwrap().trim().replace("inet ", "")
}

/// A container finds a service by its name, and `corebox status` reaches all parts.
pub(super) fn names_are_answered(cluster: &Cluster, ids: &BTreeMap<u8, String>) {
    let [ssh, _] = hosts(cluster, ids);
    ssh.run(r#"etcdctl set /services/lab/1 '{"host":"192.0.2.7"}'"#).unwrap();
    let lookup = "docker exec pod-1 busybox nslookup -type=a lab.service.cluster | grep 192.0.2.7";
    wait::until("the name of a service", BOOT, || ssh.run(lookup)).unwrap();
    wait::until("the status of all parts", BOOT, || {
        let status = ssh.attempt("corebox status", BOOT).unwrap().stdout;
        let parts = [
            "in slot A",
            "3 of 3 members",
            "3 in fleet",
            "by vxlan",
            "updates   idle",
            "no backup of the store",
        ];
        if parts.iter().all(|part| status.contains(part)) { Ok(()) } else { Err(status) }
    })
    .unwrap();
}

/// Each container fetches the page of the other one.
pub(super) fn pages_are_served(cluster: &Cluster, ids: &BTreeMap<u8, String>) {
    let [one, two] = hosts(cluster, ids);
    for (client, pod, server, other) in [(one, 1, two, "pod-2"), (two, 2, one, "pod-1")] {
        wait::until("the page of a container", BOOT, || {
            let address = address(server, other);
            let fetch = format!("docker exec pod-{pod} wget -q -O - http://{address}/");
            let page = client.run_within(&fetch, CHANGE).map_err(|error| chain(&error))?;
            if page.contains(PAGE) { Ok(()) } else { Err(page) }
        })
        .unwrap();
    }
}

/// A pod of rkt and a container on another machine fetch each other's page. A second pod takes too much memory.
pub(super) fn meet_rkt(cluster: &Cluster, ids: &BTreeMap<u8, String>) {
    let [one, two] = hosts(cluster, ids);
    let on_one = |command: &str| one.run_within(&format!("sudo {command}"), BOOT).unwrap();
    let (run, container) =
        ("rkt run --insecure-options=image coreos/example", address(two, "pod-2"));
    on_one(&format!(
        "systemd-run --unit pod --service-type notify {run} --net=flannel --uuid-file-save=/run/pod"
    ));
    let pod = on_one("rkt status --uuid-file=/run/pod | sed -n 's/^networks=flannel:ip4=//p'");
    let fetch = format!("docker exec pod-2 wget -q -O - http://{}/ | grep '{PAGE}'", pod.trim());
    wait::until("the page of the pod", BOOT, || two.run_within(&fetch, CHANGE)).unwrap();
    let fetch = format!("wget -q -O - http://{container}/");
    assert!(on_one(&format!("rkt enter $(cat /run/pod) {fetch}")).contains(PAGE));
    on_one("systemctl stop pod");
    // This one has the default network.
    let script = format!(
        "{fetch}; busybox nslookup -type=a lab.service.cluster; exec busybox tail /dev/zero"
    );
    let printed =
        on_one(&format!("{run} --memory=16Mi --exec=sh -- -c '{script}'; echo ended with $?"));
    assert!(
        [PAGE, "192.0.2.7", "ended with 137"].iter().all(|part| printed.contains(part)),
        "{printed}"
    );
}

/// Removes the units with containers.
pub(super) fn remove(cluster: &Cluster) {
    cluster.machine(1).ssh().run_within("fleetctl destroy pod@1 pod@2 pod@", BOOT).unwrap();
}

/// Stops flannel and Docker on all machines.
pub(super) fn stop_network(cluster: &Cluster) {
    on_each(cluster, |ssh| {
        let stop = "sudo systemctl disable --now flanneld && sudo systemctl mask --now docker docker.socket";
        ssh.run_within(stop, BOOT).unwrap();
    });
}
