//! A cluster of `corebox cluster new`, and the way there from an open one.

use testbed::cluster::{Cluster, Kind};
use testbed::error::chain;
use testbed::hosting::Hosting;
use testbed::net::Net;
use testbed::nodes::Node;
use testbed::operator::Operator;
use testbed::process::Lifetime;
use testbed::progress::{Steps, say};
use testbed::ssh::Ssh;
use testbed::{inputs, ports, registry, wait};

use super::{BOOT, MEMBERS, SHUTDOWN, manual};

const WORKER: u8 = 4;
/// Worker with Docker and the metadata `role=db`.
const TRUSTED: u8 = 5;
/// Unit that serves a page on each machine, behind vulcand.
pub(super) const SITE: &str = "[Service]\nExecStart=/usr/bin/busybox httpd -f -p 8080 -h /usr/share/corebox/example\n\
    [X-Fleet]\nGlobal=true\n[X-Service]\nPort=8080\nRoute=PathPrefix(`/`)\nHealthyAfter=1s\n";
/// Value of the secret on the page, as a pattern that does not match itself in a journal.
const PASSWORD: &str = "open-sesam[e]";

/// Runs the blocks of a page on the operator's computer. The page has the members at 10.0.0.1 and so on.
pub(super) fn run_page(
    operator: &Operator,
    page: &str,
    blocks: impl std::slice::SliceIndex<[manual::pages::Block], Output = [manual::pages::Block]>,
) {
    for block in &manual::blocks(page, "operator")[blocks] {
        let printed = operator.run(&block.script.replace("10.0.0.", "10.99.0.1"));
        block.check(page, &printed.unwrap()).unwrap();
    }
}

pub(super) fn until(ssh: &Ssh, command: &str) -> String {
    wait::until(command, BOOT, || ssh.root(command).map_err(|error| chain(&error))).unwrap()
}

#[test]
fn one_command_gives_a_secured_cluster() {
    let steps = Steps::default();
    let Hosting { mut cluster, operator } = Hosting::empty().unwrap();
    steps.step("start-a-cluster.md: three members and a worker boot, and get a service", || {
        run_page(&operator, "start-a-cluster.md", ..1);
        cluster.credentials = Some(operator.credentials().unwrap());
        for (number, kind) in [(WORKER, "worker"), (1, "member"), (2, "member"), (3, "member")] {
            cluster.add(number, &operator.config(kind).unwrap()).unwrap();
        }
        cluster.fleet_ready(1, &[1, 2, 3, WORKER], BOOT).unwrap();
        for ssh in [1, WORKER].map(|number| cluster.machine(number).ssh()) {
            until(ssh, "systemctl is-active vulcand");
            ports::check(ssh).unwrap();
        }
        run_page(&operator, "start-a-cluster.md", 1..);
    });
    steps.step("a worker has its parts, and nothing of the secret", || worker(&cluster, &operator));
    steps.step("only root reads the config", || hides_config(cluster.machine(WORKER).ssh()));
    steps.step("access.md, workers.md: a colleague, and a worker with metadata", || {
        run_page(&operator, "access.md", ..1);
        run_page(&operator, "workers.md", ..);
        let docker = format!(
            "  units: [{{name: flanneld.service, mask: true}}]\nwrite_files:\n  - {{path: /etc/docker/daemon.json, content: '{}'}}\n",
            registry::daemon_json_of_a_node()
        );
        let node = Node::create(cluster.lab(), TRUSTED, &(operator.config("db").unwrap() + &docker)).unwrap();
        cluster.add_machine(Box::new(node.with_docker().unwrap())).unwrap();
        cluster.fleet_ready(1, &[1, 2, 3, WORKER, TRUSTED], BOOT).unwrap();
    });
    steps.step("secrets.md: only the machine with the units has their secret", || {
        secrets(&cluster, &operator);
    });
    steps.step("access.md: a worker is revoked", || {
        run_page(&operator, "access.md", 1..);
        operator.until("fleetctl list-services | grep 4/4", BOOT).unwrap();
        until(cluster.machine(WORKER).ssh(), "grep revoked /run/motd.d/*");
    });
}

fn worker(cluster: &Cluster, operator: &Operator) {
    let (ssh, address) = (cluster.machine(WORKER).ssh(), Net::address(WORKER));
    operator
        .until(
            &format!("curl -sSf -H 'Host: shop.example' http://{address}:8181/ | grep hello"),
            BOOT,
        )
        .unwrap();
    operator.run(&format!("fleetctl list-units | grep '{address}.*running'")).unwrap();
    until(ssh, "[ $(ip route | grep -c 'via.*flannel') = 3 ]");
    ssh.run("locksmithctl lock && locksmithctl unlock").unwrap();
    ssh.run("id=$(cat /etc/machine-id); fleetctl drain $id && fleetctl undrain $id").unwrap();
    ssh.run("printf '[Service]\\nExecStart=/bin/true\\n' > a.service; ! fleetctl start a.service && ! vctl backend upsert").unwrap();
    operator.until("corebox status | grep 'All is well'", BOOT).unwrap();
    let secret = operator.secret("tls-secret").unwrap();
    let holders = |ssh: &Ssh| {
        ssh.root(&format!(
            "grep -rlsD skip '[{}]{}' /etc /run /var /home; true",
            &secret[..1],
            &secret[1..]
        ))
        .unwrap()
    };
    assert_eq!(holders(ssh), "");
    assert_ne!(holders(cluster.machine(1).ssh()), "");
    for ssh in [ssh, cluster.machine(1).ssh()] {
        let groups = ssh.run("ps -o supgrp= $(systemctl show -P MainPID vulcand)").unwrap();
        assert!(!groups.contains("sudo"), "{groups}");
        // The balancer's API cannot change a route.
        ssh.run("! vctl --vulcan http://127.0.0.1:8182 backend upsert").unwrap();
        ssh.run("systemd-analyze security --no-pager --threshold=40 corebox-trust.service")
            .unwrap();
    }
    cluster.machine(1).ssh().run("vctl backend upsert").unwrap();
}

/// The node serves the address of the metadata service itself, on its own loopback interface.
fn hides_config(ssh: &Ssh) {
    let curl = "curl -s --max-time 5 http://169.254.169.254/ -o /dev/null";
    ssh.root("ip address add 169.254.169.254 dev lo && systemd-run busybox httpd -f -p 169.254.169.254:80 -h /usr/share").unwrap();
    until(ssh, curl);
    assert_eq!(ssh.run(&format!("{curl}; echo $?")).unwrap(), "7\n");
    ssh.run("! ls /media && ! ls /var/lib/coreos-install && ! cat /run/corebox/trust.json")
        .unwrap();
    ssh.root("! runuser -u nobody -- fleetctl list-machines").unwrap();
}

fn secrets(cluster: &Cluster, operator: &Operator) {
    let trusted = cluster.machine(TRUSTED).ssh();
    run_page(operator, "secrets.md", ..2);
    for unit in ["plain", "in-docker", "in-rkt"] {
        until(trusted, &format!("journalctl -u {unit} | grep 'has 11 bytes'"));
    }
    let holders = |ssh: &Ssh| {
        ssh.root(&format!("grep -rlsD skip '{PASSWORD}' /etc /run /var /home; true")).unwrap()
    };
    let files = holders(trusted);
    assert!(
        files.contains("/run/fleet/secrets") && files.lines().all(|file| file.starts_with("/run/")),
        "{files}"
    );
    trusted.run("! cat /run/fleet/secrets/*/* /run/credentials/plain.service/db-password").unwrap();
    cluster.machine(1).ssh().run("ETCDCTL_API=3 etcdctl snapshot save all.db").unwrap();
    for number in [1, 2, 3, WORKER] {
        assert_eq!(holders(cluster.machine(number).ssh()), "", "node{number}");
    }
    // `fleetctl restart` does this on each machine of a global unit.
    operator.run("printf other | fleetctl secret set db-password").unwrap();
    trusted
        .run("sudo fleetctl secret fetch -- plain.service && sudo systemctl restart plain")
        .unwrap();
    until(trusted, "journalctl -u plain | grep 'has 5 bytes'");
    assert!(operator.refused("fleetctl secret rm db-password").unwrap().contains("in use"));
    run_page(operator, "secrets.md", 2..);
    until(trusted, "! ls /run/fleet/secrets/*");
    assert!(
        operator.refused("fleetctl start plain.service").unwrap().contains("there is no secret")
    );
}

#[test]
fn open_cluster_is_secured_adopted_and_rotated_while_its_service_runs() {
    let steps = Steps::default();
    let mut cluster = Cluster::empty(Kind::Containers, Lifetime::Owned).unwrap();
    let operator = Operator::of(&cluster).unwrap();
    let key = format!("ssh_authorized_keys: [\"{}\"]\n", cluster.lab().key().public());
    let vulcand = "    - {name: vulcand.service, command: start}\n";
    let open = inputs::cluster(&cluster.discovery_url(MEMBERS.len()).unwrap()) + vulcand + &key;
    let all = [1, 2, 3, WORKER];
    for number in all {
        cluster.add(number, &open).unwrap();
        if number == 3 {
            cluster.store_ready(&MEMBERS, BOOT).unwrap();
        }
    }
    let ids = cluster.fleet_ready(1, &all, BOOT).unwrap();
    let ssh = cluster.machine(1).ssh();
    ssh.ready(BOOT).unwrap();
    ssh.put("all.service", SITE.as_bytes()).unwrap();
    ssh.run("fleetctl start all.service").unwrap();
    // Like a browser with several addresses, the client turns to the next machine if one is off.
    let ask = all.map(|number| {
        format!("curl -sfo /dev/null -m 9 --connect-timeout 1 {}:8181", Net::address(number))
    });
    operator.until(&ask.join(" && "), BOOT).unwrap();
    let client = format!(
        "until [ -e stop ]; do {} && echo served || echo lost; sleep 0.1; done",
        ask.join(" || ")
    );
    let log = operator.home.join("client.log");
    let mut client = operator.program(&client).start(Lifetime::Owned, &log).unwrap();
    // No restart of one machine may disturb the unit on another.
    let restart = |cluster: &mut Cluster, number: u8, config: &str| {
        let others = all.into_iter().filter(|other| *other != number);
        let runs = |cluster: &Cluster, other| {
            until(
                cluster.machine(other).ssh(),
                "systemctl -q is-active all && systemctl show -P InvocationID all",
            )
        };
        let before: Vec<_> = others.clone().map(|other| runs(cluster, other)).collect();
        let ssh = cluster.machine(number).ssh();
        ssh.put("next.yml", config.as_bytes()).unwrap();
        ssh.run("sudo cp next.yml /var/lib/coreos-install/user_data; rm next.yml").unwrap();
        cluster.machine_mut(number).shut_down(SHUTDOWN).unwrap();
        cluster.machine_mut(number).power_on().unwrap();
        runs(cluster, number);
        assert_eq!(others.map(|other| runs(cluster, other)).collect::<Vec<_>>(), before);
    };
    let secured =
        open.replacen("coreos:\n", &format!("coreos:\n  tls-secret: {}\n", inputs::TLS_SECRET), 1);
    steps.step("each machine gets the secret", || {
        for number in [2, WORKER, 1, 3] {
            restart(&mut cluster, number, &secured);
        }
        let adopt = format!(
            "cat > node.yml; corebox cluster adopt shop --secret-from node.yml --server {}",
            Net::address(1)
        );
        operator.program(&adopt).input(secured.clone()).run(BOOT).unwrap();
        operator.run("corebox context refresh; corebox cluster secure --now").unwrap();
        operator.refused(&format!("curl -sS http://{}:2379/version", Net::address(2))).unwrap();
    });
    steps.step("the worker changes to a token", || {
        let config = operator.config("worker").unwrap()
            + "  units: [{name: flanneld.service, mask: true}]\n";
        restart(&mut cluster, WORKER, &config);
        operator.run(&format!("corebox machine list | grep '{}.*token'", ids[&WORKER])).unwrap();
        let search =
            format!("! grep -rlsD skip '[c]{}' /etc /run /var /home", &inputs::TLS_SECRET[1..]);
        cluster.machine(WORKER).ssh().root(&search).unwrap();
    });
    steps.step("the secret is rotated", || {
        operator.run("corebox context refresh; corebox cluster rotate --yes").unwrap();
        for number in MEMBERS {
            restart(&mut cluster, number, &operator.config("member").unwrap());
        }
        operator
            .run("corebox cluster rotate --finish; corebox cluster confirm-copy --yes")
            .unwrap();
        restart(&mut cluster, 2, &operator.config("member").unwrap());
        cluster.credentials = Some(operator.credentials().unwrap());
        assert_eq!(cluster.fleet_ready(1, &all, BOOT).unwrap(), ids);
        operator.until("corebox status | grep 'All is well'", BOOT).unwrap();
    });
    operator.run("touch stop").unwrap();
    client.wait(BOOT).unwrap();
    let results = std::fs::read_to_string(log).unwrap();
    let [served, lost] = ["served", "lost"].map(|word| results.matches(word).count());
    say(&format!("  {served} requests served"));
    assert!(served > 0 && lost == 0, "{lost} requests are lost");
}
