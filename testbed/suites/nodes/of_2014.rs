//! Three machines with the cloud-config of most guides of 2014, for etcd 0.4.

use testbed::cluster::{Cluster, Kind};
use testbed::error::chain;
use testbed::process::Lifetime;
use testbed::{inputs, wait};

use super::{BOOT, MEMBERS};

const CONFIG: &str = "#cloud-config
coreos:
  etcd:
    discovery: URL
    addr: $private_ipv4:4001
    peer-addr: $private_ipv4:7001
  units:
    - {name: etcd.service, command: start}
    - {name: fleet.service, command: start}
";

#[test]
fn section_etcd_forms_a_cluster_that_runs_a_unit() {
    let mut cluster = Cluster::empty(Kind::Containers, Lifetime::Owned).unwrap();
    let config = CONFIG.replace("URL", &cluster.discovery_url(MEMBERS.len()).unwrap());
    for number in MEMBERS {
        cluster.add(number, &config).unwrap();
    }
    let (ssh, other) = (cluster.machine(1).ssh(), cluster.machine(2).port(4001));
    ssh.ready(BOOT).unwrap();
    wait::until("three machines in fleet", BOOT, || {
        let machines =
            ssh.run("fleetctl list-machines --no-legend").map_err(|error| chain(&error))?;
        if machines.lines().count() == MEMBERS.len() { Ok(()) } else { Err(machines) }
    })
    .unwrap();
    ssh.run(&format!("curl -fsS http://{other}/v2/keys/a -X PUT -d value=b")).unwrap();
    ssh.put(inputs::PLAIN.0, inputs::PLAIN.1.as_bytes()).unwrap();
    ssh.run_within("fleetctl start plain@1.service", BOOT).unwrap();
}
