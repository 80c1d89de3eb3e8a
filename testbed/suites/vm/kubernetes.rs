//! Kubernetes on emulated machines: pods, their network, and updates beneath them.
//!
//! Two cores emulate only one machine with a control plane. So that of two workers is on a container node.

use std::net::SocketAddrV4;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use base::sha256::Sha256;
use serde_json::Value;
use testbed::cluster::{Cluster, Kind};
use testbed::error::chain;
use testbed::kubernetes::{
    self, EARLIER_VERSION, EXAMPLE, EXAMPLE_PORT, Extension, PATIENT, VERSION, are_ready, get,
    has_status, kubectl,
};
use testbed::net::Net;
use testbed::process::{Lifetime, Program};
use testbed::progress::{Steps, say};
use testbed::ssh::Ssh;
use testbed::vm::{Spec, Vm};
use testbed::{http, registry, wait};

use super::rolling::runs;
use super::updates::{Server, server_url};
use super::{BOOT, CHANGE, PAGE};

const MEMBER: u8 = 1;
const WORKERS: [u8; 2] = [2, 3];
/// Timeout for a step of two emulated machines on two cores.
const SLOW: Duration = Duration::from_mins(15);
const NODES: &str = "/api/v1/nodes";
const PODS: &str = "/api/v1/namespaces/default/pods";
const DNS_PODS: &str = "/api/v1/namespaces/kube-system/pods";
/// Text on the config drive. A config there could not change later.
const NO_CONFIG: &str = "#cloud-config\n";

#[test]
fn soak_kubernetes_runs_on_one_machine_and_changes_its_version() {
    let steps = Steps::default();
    let mut cluster = Cluster::empty(Kind::Vms, Lifetime::Owned).unwrap();
    let [earlier, later] = published(&mut cluster);
    let _server = kubernetes::serve(&cluster).unwrap();
    // It needs no more than the section.
    let config = |extension: &Extension| {
        let whole = extension.config("", PATIENT);
        format!(
            "{}{}",
            whole.split_once("  etcd2:").unwrap().0,
            &whole[whole.find("write_files").unwrap()..]
        )
    };
    steps.step("from power to a running pod", || {
        kubernetes::add_machine(&mut cluster, MEMBER, NO_CONFIG).unwrap();
        apply(&cluster, MEMBER, &config(&earlier));
        are_ready(cluster.machine(MEMBER).ssh(), DNS_PODS, 1, SLOW).unwrap();
    });
    steps.step("locksmithd restarts it for the new version", || {
        apply(&cluster, MEMBER, &config(&later));
        all_run(&cluster, 1, VERSION);
        assert_eq!(
            get(cluster.machine(MEMBER).ssh(), "/version").unwrap()["gitVersion"],
            format!("v{VERSION}")
        );
    });
}

#[test]
fn soak_kubernetes_comes_up_by_the_command_of_the_tour() {
    /// Removes the cluster, which would outlive a failed test.
    struct Down;
    impl Drop for Down {
        fn drop(&mut self) {
            xtask("down").run(SLOW).ok();
        }
    }
    fn xtask(words: &str) -> Program {
        Program::line("env -C")
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
            .args(["cargo", "xtask"])
            .args(words.split(' '))
    }
    assert!(include_str!("../../../docs/tour.md").contains("\ncargo xtask up --kubernetes "));
    assert!(
        xtask("status").run(SLOW).is_err(),
        "a cluster is up; remove it with `cargo xtask down`"
    );
    let _down = Down;
    let shown = xtask("up --kubernetes").run(SLOW * 3).unwrap();
    for node in ["node1", "node2"] {
        assert!(
            shown.lines().any(|line| line.starts_with(node) && line.contains(" Ready ")),
            "{shown}"
        );
    }
    // The apiserver reaches a kubelet with the rights of its role.
    let exec = xtask("ssh node1 kubectl exec deployment/example -- cat /www/index.html");
    assert!(exec.run(SLOW).unwrap().contains(PAGE));
}

#[test]
fn soak_kubernetes_serves_through_an_update_of_the_system() {
    let steps = Steps::default();
    let Workers { cluster, server, pods, .. } = &Workers::start(&steps);
    steps.step("pods, ClusterIP, NodePort, DNS, exec and logs answer", || network(cluster, pods));
    steps.step("Docker and fleet work beside them", || beside(cluster, pods));
    steps.step("the system updates machine by machine, and the Service answers", || {
        answers_during(cluster, || {
            server.offer();
            for number in WORKERS {
                cluster
                    .machine(number)
                    .ssh()
                    .root("update_engine_client -check_for_update")
                    .unwrap();
            }
            for number in WORKERS {
                runs(cluster, number, &server.versions[1]);
            }
            all_run(cluster, 2, EARLIER_VERSION);
        });
    });
}

#[test]
fn soak_kubernetes_serves_through_a_change_of_its_version() {
    let steps = Steps::default();
    let Workers { cluster, discovery, .. } = &Workers::start(&steps);
    steps.step("a worker takes no version before the members, and no jump", || {
        for (version, words) in [
            ("1.34.9", "1.34.9 waits until the members of the store run it"),
            ("1.35.0", "Kubernetes 1.35.0 is refused: the cluster has 1.33.4"),
        ] {
            apply(cluster, WORKERS[0], &of_worker(&only_version(cluster, version), discovery));
            has_status(cluster.machine(WORKERS[0]).ssh(), words, BOOT).unwrap();
        }
    });
    steps.step("the version changes machine by machine, and the Service answers", || {
        answers_during(cluster, || {
            on_workers(cluster, &of_worker(&Extension::built(VERSION).unwrap(), discovery));
            all_run(cluster, 2, VERSION);
        });
    });
}

/// A member with the later version, and two workers with the earlier one that run the example.
struct Workers {
    server: Server,
    cluster: Cluster,
    discovery: String,
    pods: Vec<Value>,
}

impl Workers {
    fn start(steps: &Steps) -> Self {
        let mut cluster = Cluster::empty(Kind::Vms, Lifetime::Owned).unwrap();
        let [earlier, later] = published(&mut cluster);
        let (server, discovery) = (Server::start(&cluster), cluster.discovery_url(1).unwrap());
        steps.step("two workers are ready", || {
            later.add_container(&mut cluster, MEMBER, &later.config(&discovery, PATIENT)).unwrap();
            cluster.store_ready(&[MEMBER], BOOT).unwrap();
            for number in WORKERS {
                let spec = Spec { memory: 1280, ..Spec::new(number, NO_CONFIG) };
                cluster.add_machine(Box::new(Vm::create(cluster.lab(), spec).unwrap())).unwrap();
            }
            on_workers(&cluster, &of_worker(&earlier, &discovery));
            all_run(&cluster, 2, EARLIER_VERSION);
        });
        let pods = steps.step("two pods run from the lab's registry, and DNS", || {
            let ssh = cluster.machine(MEMBER).ssh();
            ssh.put("example.yml", EXAMPLE.as_bytes()).unwrap();
            kubectl(ssh, "apply -f example.yml").unwrap();
            are_ready(ssh, DNS_PODS, 2, SLOW).unwrap();
            are_ready(ssh, PODS, 2, SLOW).unwrap()
        });
        Self { server, cluster, discovery, pods }
    }
}

fn of_worker(extension: &Extension, discovery: &str) -> String {
    let update = format!("coreos:\n  update: {{group: lab, server: '{}'}}\n", server_url());
    let docker =
        format!("  - {{path: /etc/docker/daemon.json, content: '{}'}}\n", registry::daemon_json());
    let section = format!("{PATIENT}    taints: ['lab=yes:PreferNoSchedule']\n");
    extension.config(discovery, &section).replacen("coreos:\n", &update, 1) + &docker
}

/// Starts the registry, and publishes the earlier and the later version.
fn published(cluster: &mut Cluster) -> [Extension; 2] {
    kubernetes::prepare(cluster).unwrap();
    [EARLIER_VERSION, VERSION].map(|version| {
        let extension = Extension::built(version).unwrap();
        extension.publish(cluster).unwrap();
        extension
    })
}

fn network(cluster: &Cluster, pods: &[Value]) {
    assert_ne!(pods[0]["spec"]["nodeName"], pods[1]["spec"]["nodeName"]);
    let (ssh, name) = (cluster.machine(MEMBER).ssh(), &pods[0]["metadata"]["name"]);
    let service = get(ssh, "/api/v1/namespaces/default/services/example").unwrap();
    // Each call of the Service may lead back to the pod itself.
    let targets = [&pods[1]["status"]["podIP"], &service["spec"]["clusterIP"]]
        .map(Value::to_string)
        .join(" ");
    let script = format!(
        "for host in {targets} example example example.default.svc.cluster.local; do wget -qO- $host; done"
    );
    wait::until("five pages in a pod", BOOT, || {
        let pages = kubectl(ssh, &format!("exec {name} -- sh -ec '{script}'"))?;
        if pages.matches(PAGE).count() == 5 { Ok(()) } else { Err(pages) }
    })
    .unwrap();
    assert_eq!(kubectl(ssh, &format!("logs {name}")).unwrap(), "serving\n");
    for number in WORKERS {
        assert!((0..6).all(|_| has_page(cluster.net(), number)), "the NodePort of node{number}");
    }
}

fn beside(cluster: &Cluster, pods: &[Value]) {
    let [member, worker] = [MEMBER, WORKERS[0]].map(|number| cluster.machine(number).ssh());
    let id = worker.run("cat /etc/machine-id").unwrap();
    let unit =
        format!("[Service]\nExecStart=/usr/bin/docker run --name beside {}\n", registry::IMAGE);
    member.put("beside.service", format!("{unit}[X-Fleet]\nMachineID={id}").as_bytes()).unwrap();
    member.run_within("fleetctl start beside.service", BOOT).unwrap();
    let address = super::docker::address(worker, "beside");
    for pod in pods {
        let from_docker = format!("docker exec beside wget -qO- {}", pod["status"]["podIP"]);
        assert!(worker.run_within(&from_docker, BOOT).unwrap().contains(PAGE));
        let from_pod = format!("exec {} -- wget -qO- {address}", pod["metadata"]["name"]);
        assert!(kubectl(member, &from_pod).unwrap().contains(PAGE));
    }
    member.run_within("fleetctl destroy beside.service", BOOT).unwrap();
}

/// Publishes an extension that has only a version.
fn only_version(cluster: &Cluster, version: &str) -> Extension {
    let folder = cluster.lab().folder(&format!("{version}/usr/lib/kubernetes")).unwrap();
    std::fs::write(folder.join("version"), version).unwrap();
    let root = cluster.lab().dir().join(version);
    let path = root.with_added_extension("raw");
    Program::new("mksquashfs").args([&root, &path]).run(CHANGE).unwrap();
    let extension =
        Extension { sha256: hex::encode(Sha256::digest(std::fs::read(&path).unwrap())), path };
    extension.publish(cluster).unwrap();
    extension
}

/// Gives a machine a config as its installer would, and applies it.
fn apply(cluster: &Cluster, number: u8, config: &str) {
    apply_by(cluster.machine(number).ssh(), config);
}

fn apply_by(ssh: &Ssh, config: &str) {
    ssh.ready(BOOT).unwrap();
    ssh.put("config.yml", config.as_bytes()).unwrap();
    // The first such file starts its unit. Later ones are applied as the manual says.
    let path = "/var/lib/coreos-install/user_data";
    let script = format!(
        "old=$(ls {path}); sudo cp config.yml {path}; [ -z $old ] || sudo coreos-cloudinit --from-file {path}"
    );
    ssh.run_within(&script, BOOT).unwrap();
}

fn on_workers(cluster: &Cluster, config: &str) {
    std::thread::scope(|scope| {
        for ssh in WORKERS.map(|number| cluster.machine(number).ssh()) {
            scope.spawn(move || apply_by(ssh, config));
        }
    });
}

/// Waits until all nodes run this version and take pods, and the lock is free.
fn all_run(cluster: &Cluster, count: usize, version: &str) {
    let (ssh, wanted) =
        (cluster.machine(MEMBER).ssh(), vec![format!("\"v{version}\" null"); count]);
    wait::until(&format!("{count} nodes with {version}"), SLOW * 2, || {
        let nodes = get(ssh, NODES).inspect_err(|_| ssh.disconnect())?;
        let state = |node: &Value| {
            format!(
                "{} {}",
                node["status"]["nodeInfo"]["kubeletVersion"], node["spec"]["unschedulable"]
            )
        };
        let states: Vec<_> = nodes["items"].as_array().into_iter().flatten().map(state).collect();
        if states != wanted {
            return Err(states.join(", "));
        }
        ssh.run("locksmithctl status | grep 'Available: 1'").map_err(|error| chain(&error))
    })
    .unwrap();
    are_ready(ssh, NODES, count, SLOW).unwrap();
}

fn has_page(net: &Net, number: u8) -> bool {
    let server = SocketAddrV4::new(Net::address(number), EXAMPLE_PORT);
    http::get(net, server, "/", Duration::from_secs(5)).is_ok_and(|page| page.body.contains(PAGE))
}

/// Asks the Service once a second during `work`. Like a balancer, the client turns to the other node if one is off.
fn answers_during(cluster: &Cluster, work: impl FnOnce()) {
    let (net, (working, tick)) = (cluster.net(), mpsc::channel::<()>());
    let (asked, failed) = std::thread::scope(|scope| {
        let client = scope.spawn(move || {
            let (mut asked, mut failed, mut order) = (0, 0, WORKERS);
            while tick.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
                order.reverse();
                asked += 1;
                failed += u32::from(!order.iter().any(|number| has_page(net, *number)));
            }
            (asked, failed)
        });
        work();
        drop(working);
        client.join().unwrap()
    });
    say(&format!("  {failed} of {asked} requests failed"));
    assert_eq!(failed, 0);
}
