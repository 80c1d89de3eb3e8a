//! A cluster whose machines make their certificates from a secret, and the sandboxes of its services.

use testbed::cluster::{Cluster, Kind};
use testbed::error::chain;
use testbed::inputs;
use testbed::net::Net;
use testbed::ports;
use testbed::process::Lifetime;
use testbed::progress::{Steps, say};
use testbed::ssh::Ssh;
use testbed::wait;

use super::{BOOT, MEMBERS};

/// Services that run all the time.
const SERVICES: &str = "etcd.service etcd2.service fleet.service flanneld.service locksmithd.service \
    update-engine.service vulcand.service";
/// Highest exposure that `systemd-analyze security` may report: 4.0, in tenths.
const EXPOSURE_MAX: u32 = 40;

#[test]
fn one_line_encrypts_a_cluster() {
    let steps = Steps::default();
    let mut cluster = Cluster::empty(Kind::Containers, Lifetime::Owned).unwrap();
    let url = cluster.discovery_url(MEMBERS.len()).unwrap();
    let config = inputs::cluster(&url).replacen(
        "coreos:",
        &format!("coreos:\n  tls-secret: {}", inputs::TLS_SECRET),
        1,
    );
    for number in MEMBERS {
        cluster.add(number, &config).unwrap();
    }
    let ssh = |number| cluster.machine(number).ssh();
    steps.step("three machines form a cluster", || {
        ssh(1).ready(BOOT).unwrap();
        wait::until("three machines in fleet", BOOT, || {
            let machines = ssh(1).run("fleetctl list-machines --no-legend");
            let machines = machines.map_err(|error| chain(&error))?;
            if machines.lines().count() == MEMBERS.len() { Ok(()) } else { Err(machines) }
        })
        .unwrap();
    });
    steps.step("its clients need no more settings", || {
        ssh(1).run("etcdctl set /lab/secret kept && ETCDCTL_API=3 etcdctl put a b").unwrap();
        assert_eq!(ssh(2).root("ETCDCTL_API=2 etcdctl get /lab/secret").unwrap().trim(), "kept");
        let health = ssh(3).run("etcdctl cluster-health").unwrap();
        assert_eq!(health.matches("is healthy").count(), MEMBERS.len() + 1, "{health}");
        ssh(3).run("locksmithctl status").unwrap();
    });
    steps.step("nobody else is served", || nobody_else_is_served(ssh(1)));
    steps.step("no other port is open", || ports::check(ssh(1)).unwrap());
    steps.step("confd and vulcand find the store under their units", || {
        let resource = r"[template]\nsrc = 'a'\ndest = '/run/secret'\nkeys = ['/lab']\n";
        let start = format!(
            "mkdir -p /etc/confd/conf.d /etc/confd/templates && cd /etc/confd && printf \"{resource}\" > conf.d/a.toml && \
             echo '{{{{getv \"/lab/secret\"}}}}' > templates/a && systemctl start confd vulcand && vctl backend upsert"
        );
        ssh(2).root(&start).unwrap();
        wait::until("the file of confd", BOOT, || ssh(2).run("grep kept /run/secret")).unwrap();
    });
    steps.step("the services are in sandboxes", || {
        let command = format!("systemd-analyze security --no-pager --threshold={EXPOSURE_MAX}");
        for service in SERVICES.split_whitespace() {
            let report = ssh(1).run(&format!("{command} {service}")).unwrap();
            say(&format!("  {}", report.lines().last().unwrap_or_default()));
        }
    });
}

/// Asks the ports of the store without TLS, and without a certificate.
fn nobody_else_is_served(ssh: &Ssh) {
    let other = Net::address(2);
    for (port, path) in [(2379, "/v2/keys"), (4001, "/v2/keys"), (2380, "/members")] {
        for url in [format!("http://{other}:{port}{path}"), format!("https://{other}:{port}{path}")]
        {
            let command = format!("! curl -sSk --max-time 10 {url} 2>&1 >/dev/null");
            let refusal = ssh.run(&command).unwrap();
            assert!(!refusal.contains("timed out"), "{url}: {refusal}");
        }
        let files = "--cacert ca.pem --cert client.pem --key client-key.pem";
        let url = format!("https://{other}:{port}{path}");
        ssh.run(&format!("cd /run/corebox/tls && curl -sSf {files} {url}")).unwrap();
    }
}
