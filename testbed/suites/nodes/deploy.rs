//! The manual's page about services, on four machines. Its client must lose no request.

use testbed::cluster::{Cluster, Kind};
use testbed::process::Lifetime;

use super::{BOOT, manual};

#[test]
fn service_changes_its_version_while_a_client_uses_its_name() {
    let cluster = Cluster::found(Kind::Containers, 4, Lifetime::Owned).unwrap();
    cluster.fleet_ready(1, &[1, 2, 3, 4], BOOT).unwrap();
    let ssh = cluster.machine(1).ssh();
    ssh.ready(BOOT).unwrap();
    manual::run(ssh, "deploy.md", "cluster", BOOT);
}
