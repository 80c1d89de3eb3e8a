//! A disk of each release updates to this version, and back.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use testbed::cluster::{Cluster, Kind};
use testbed::error::chain;
use testbed::inputs;
use testbed::process::Lifetime;
use testbed::progress::Steps;
use testbed::registry::{self, IMAGE};
use testbed::ssh::Ssh;
use testbed::tls::Credentials;
use testbed::vm::{Spec, Vm};
use testbed::wait;

use super::updates::{self, Server, UPDATE, server_url};
use super::{BOOT, ETCDCTL, ETCDCTL_V3, PAGE, pages_are_served, ready, start, submit};
use crate::manual;

/// Prints what an update must not change.
const STATE: &str = "cat /etc/machine-id /etc/ssh/ssh_host_ed25519_key.pub /home/ada/note; \
    ls /sys/class/net | grep ^en; stat -c \"%U %G\" /home/ada/note /var/lib/etcd2 /var/log/journal";

/// Prints the users and groups with their ids. An update must keep them, and may add others.
const ACCOUNTS: &str = "getent passwd | cut -d : -f 1,3,4; getent group | cut -d : -f 1,3";

/// Prints the users and groups of the image that the machine lacks.
const MISSING_ACCOUNTS: &str = "set -e; for kind in passwd group; do \
    names=$(cut -d : -f 1 /usr/share/corebox/etc/$kind); \
    for name in $names; do grep -q ^$name: /etc/$kind || echo $kind $name; done; done";

/// Origin of the Docker of a release.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Docker {
    Extension,
    BuiltIn,
}

#[test]
fn soak_released_disk_of_c0911ce_updates_by_hand_and_then_from_a_server() {
    let steps = Steps::default();
    let (cluster, server) = begin(&steps, "c0911ce", None);
    let ssh = cluster.machine(1).ssh();
    let [new, next] = &server.versions;
    steps.step("the release boots", || ready(&cluster, &[1]));
    let stored = steps.step("it gets keys, a unit and files", || Stored::on(&cluster));
    steps.step("it updates as the manual describes", || {
        server.copy_to(ssh, new);
        manual::run(ssh, "updates.md", "first-release", UPDATE);
        updates::restart(ssh);
        stored.is_kept_by(&cluster, new);
        no_unit_has_failed(ssh);
    });
    steps.step("it runs a container through its next update", || {
        start_container(ssh);
        server.offer();
        ssh.run_within("sudo update_engine_client -update", UPDATE).unwrap();
        updates::restart(ssh);
        stored.is_kept_by(&cluster, next);
        container_serves(ssh, "26.");
        no_unit_has_failed(ssh);
    });
}

#[test]
fn soak_released_disk_of_149ad78_updates_and_rolls_back() {
    update_and_roll_back("149ad78", Docker::Extension, None);
}

#[test]
fn soak_released_disk_of_0af66495_with_tls_secret_updates_and_rolls_back() {
    update_and_roll_back("0af66495", Docker::BuiltIn, Some(inputs::TLS_SECRET));
}

#[test]
fn soak_released_disk_of_db96b76d_with_tls_secret_updates_and_rolls_back() {
    update_and_roll_back("db96b76d", Docker::BuiltIn, Some(inputs::TLS_SECRET));
}

#[test]
fn soak_released_disk_of_00fe681e_with_tls_secret_updates_and_rolls_back() {
    update_and_roll_back("00fe681e", Docker::BuiltIn, Some(inputs::TLS_SECRET));
}

/// Returns the directory with the image of a release.
pub(super) fn image_of(commit: &str) -> PathBuf {
    testbed::from_xtask("COREBOX_RELEASED").unwrap().join(commit).join("image")
}

fn has_vulcand(commit: &str) -> bool {
    !matches!(commit, "c0911ce" | "149ad78")
}

/// Starts an update server, and a machine of a release.
fn begin(steps: &Steps, commit: &str, secret: Option<&str>) -> (Cluster, Server) {
    let mut cluster = Cluster::empty(Kind::Vms, Lifetime::Owned).unwrap();
    let server = steps.step("two versions are published", || Server::start(&cluster));
    cluster.start_registry().unwrap();
    cluster.credentials = secret.map(|secret| Credentials::of_secret(secret).unwrap());
    let config = [
        inputs::with_long_timeouts(&inputs::cluster(&cluster.discovery_url(1).unwrap())).as_str(),
        if has_vulcand(commit) { "    - {name: vulcand.service, command: start}\n" } else { "" },
        &secret.map_or_default(|secret| format!("  tls-secret: {secret}\n")),
        &format!("  update: {{group: lab, server: '{}', reboot-strategy: 'off'}}\n", server_url()),
        "users: [{name: ada}]\n",
    ]
    .concat();
    let disk = Some(image_of(commit).join("corebox.img"));
    let spec = Spec { disk, ..Spec::new(1, &config) };
    cluster.add_machine(Box::new(Vm::create(cluster.lab(), spec).unwrap())).unwrap();
    (cluster, server)
}

fn update_and_roll_back(commit: &str, docker: Docker, secret: Option<&str>) {
    let steps = Steps::default();
    let (cluster, server) = begin(&steps, commit, secret);
    let ssh = cluster.machine(1).ssh();
    steps.step("the release boots", || ready(&cluster, &[1]));
    let (old, [new, next]) = (updates::version(ssh), &server.versions);
    let (old_docker, extension) = match docker {
        Docker::Extension => ("20.", format!("docker-{old}.raw")),
        Docker::BuiltIn => ("26.", String::new()),
    };
    let stored = steps.step("it gets keys, a unit, files and a container", || {
        ssh.root("mkdir -p /var/lib/extensions").unwrap();
        if docker == Docker::Extension {
            ssh.put(&extension, &fs::read(image_of(commit).join(&extension)).unwrap()).unwrap();
            let install = format!("mv ~core/{extension} /var/lib/extensions");
            ssh.root(&format!("{install} && systemctl restart systemd-sysext")).unwrap();
        }
        start_container(ssh);
        Stored::on(&cluster)
    });
    let is_whole = |version: &str, docker: &str, extensions: &str| {
        stored.is_kept_by(&cluster, version);
        container_serves(ssh, docker);
        if has_vulcand(commit) {
            balancer_takes_a_route(ssh, version);
        }
        assert_eq!(ssh.run("ls /var/lib/extensions").unwrap().trim(), extensions);
        no_unit_has_failed(ssh);
    };
    steps.step("it updates as the manual describes", || {
        if docker == Docker::Extension {
            manual::run(ssh, "upgrade.md", "machine", BOOT);
        }
        server.offer_version(new);
        updates::install(ssh, new);
        updates::restart(ssh);
        is_whole(new, "26.", &extension);
        ssh.run("grep ' / .*resuid=232' /proc/mounts").unwrap();
        let reserve = ssh.run("echo $(( $(stat -f -c '(%f - %a) * %S' /) >> 20 ))").unwrap();
        assert!(reserve.trim().parse::<u32>().unwrap() >= 192, "{reserve} MiB are reserved");
    });
    steps.step("it rolls back", || {
        updates::roll_back(ssh);
        // 149ad78 does not start Docker by itself.
        ssh.run_within("docker ps", BOOT).unwrap();
        is_whole(&old, old_docker, &extension);
    });
    steps.step("the next update leaves no extension of the release", || {
        updates::roll_back(ssh);
        server.offer();
        ssh.run_within("sudo update_engine_client -update", UPDATE).unwrap();
        updates::restart(ssh);
        is_whole(next, "26.", "");
    });
}

/// Identity and data of a machine before its update.
struct Stored {
    ids: BTreeMap<u8, String>,
    /// Output of [`STATE`].
    state: String,
    /// Output of [`ACCOUNTS`].
    accounts: String,
}

impl Stored {
    /// Stores a file, keys of both APIs and a unit.
    fn on(cluster: &Cluster) -> Self {
        let ssh = cluster.machine(1).ssh();
        ssh.root("echo kept > /home/ada/note && chown ada /home/ada/note").unwrap();
        ssh.run(&format!("{ETCDCTL} set /two 2 && {ETCDCTL_V3} put three 3")).unwrap();
        submit(cluster, inputs::EXAMPLE);
        start(cluster, &["example@1.service"]);
        Self {
            ids: ready(cluster, &[1]),
            state: ssh.root(STATE).unwrap(),
            accounts: ssh.root(ACCOUNTS).unwrap(),
        }
    }

    /// Checks that the machine runs this version, and still has all of it.
    fn is_kept_by(&self, cluster: &Cluster, version: &str) {
        let ssh = cluster.machine(1).ssh();
        assert_eq!(updates::version(ssh), version);
        assert_eq!(ready(cluster, &[1]), self.ids);
        assert_eq!(ssh.root(STATE).unwrap(), self.state);
        let accounts = ssh.root(ACCOUNTS).unwrap();
        for old in self.accounts.lines() {
            assert!(accounts.lines().any(|line| line == old), "`{old}` is not in\n{accounts}");
        }
        assert_eq!(ssh.run(MISSING_ACCOUNTS).unwrap(), "");
        let keys = format!("{ETCDCTL} get /two && {ETCDCTL_V3} get three --print-value-only");
        assert_eq!(ssh.run(&keys).unwrap(), "2\n3\n");
        pages_are_served(cluster, &[1]);
    }
}

pub(super) fn no_unit_has_failed(ssh: &Ssh) {
    assert_eq!(ssh.run("systemctl --failed --no-legend").unwrap(), "");
}

/// Starts a container with a restart policy and a volume.
fn start_container(ssh: &Ssh) {
    let script = format!(
        "set -e; mkdir -p /etc/docker
        echo '{}' > /etc/docker/daemon.json
        systemctl restart docker.socket
        docker run -d --name kept --restart always -v data:/data {IMAGE}
        docker exec kept sh -c 'cat /www/index.html > /data/page'",
        registry::daemon_json()
    );
    ssh.run_within(&format!("sudo sh -c {}", base::shell::quoted(&script)), BOOT).unwrap();
}

/// Checks that the container has come back with its volume, under a Docker whose version begins like this.
fn container_serves(ssh: &Ssh, docker: &str) {
    let ask = "systemctl is-active docker && docker exec kept cat /data/page && \
               docker version -f '{{.Server.Version}}'";
    let found = wait::until("the container", BOOT, || ssh.run(ask).map_err(|error| chain(&error)));
    let found = found.unwrap();
    assert!(found.contains(PAGE) && found.lines().last().unwrap().starts_with(docker), "{found}");
}

/// Checks that vulcand still writes to the store, and follows it.
fn balancer_takes_a_route(ssh: &Ssh, name: &str) {
    let script = format!(
        "vctl backend upsert -id b && vctl server upsert -b b -id s -url http://127.0.0.1:80 && \
         vctl frontend upsert -id f -b b -route 'Host(`{host}`)' && curl -sf -H 'Host: {host}' 127.0.0.1:8181",
        host = name.replace(|letter: char| !letter.is_alphanumeric(), "-")
    );
    let page = wait::until("the page", BOOT, || ssh.run(&script).map_err(|error| chain(&error)));
    assert!(page.unwrap().contains(PAGE));
}
