//! Docker on the container network, and units that run containers.

use std::collections::BTreeMap;

use testbed::cluster::Cluster;
use testbed::error::chain;
use testbed::fleet;
use testbed::net::Net;
use testbed::process::{Program, RunningProgram};
use testbed::progress::Steps;
use testbed::ssh::Ssh;
use testbed::vm::image_folder;
use testbed::wait;

use super::{BOOT, CHANGE, start, submit};

/// Port of the server with the extension.
const PORT: u16 = 8001;
const PAGE: &str = "a page from a container";

/// Template unit that runs a container. Its instances conflict.
const UNIT: (&str, &str) = (
    "pod@.service",
    "[Unit]\nDescription=A container, instance %i\nAfter=docker.service\nRequires=docker.service\n\n\
     [Service]\nExecStartPre=-/usr/bin/docker rm -f pod-%i\n\
     ExecStart=/usr/bin/docker run --rm --name pod-%i busybox httpd -f -p 80 -h /www\n\
     ExecStop=/usr/bin/docker stop -t 1 pod-%i\nRestart=always\n\n\
     [X-Fleet]\nConflicts=pod@*.service\n",
);

/// Starts flannel on machines whose cloud-config does not.
pub(super) fn start_network(cluster: &Cluster) {
    configure(cluster, "vxlan");
    on_each(cluster, |ssh| {
        // A reload takes an emulated machine half a minute.
        ssh.root("systemctl enable --no-reload flanneld && systemctl start flanneld").unwrap();
    });
}

/// Installs Docker on all machines, and starts two instances of a unit with a container.
pub(super) fn start_containers(steps: &Steps, cluster: &Cluster, ids: &BTreeMap<u8, String>) {
    let server = steps.step("the extension with Docker is served", || serve(cluster));
    steps.step("each machine merges the extension, and starts Docker", || {
        on_each(cluster, install);
    });
    drop(server);
    steps.step("two instances of a unit with a container run on two machines", || {
        submit(cluster, UNIT);
        start(cluster, &["pod@1", "pod@2"]);
        let places = places(cluster);
        assert!(
            places[0] != places[1] && places.iter().all(|id| ids.values().any(|own| own == id))
        );
    });
    steps.step("a container reaches those of other machines by their addresses", || {
        pages_are_served(cluster, ids);
    });
}

/// Changes the network to the backends for which the build machine has no kernel.
pub(super) fn change_backends(steps: &Steps, cluster: &Cluster, ids: &BTreeMap<u8, String>) {
    for backend in ["wireguard", "ipip"] {
        steps.step(&format!("the network changes to {backend}, and connects them again"), || {
            configure(cluster, backend);
            on_each(cluster, |ssh| {
                let applied = ssh.root("systemctl reload flanneld && flannel status").unwrap();
                assert!(applied.contains(&format!(" by {backend} ")), "{applied}");
            });
            pages_are_served(cluster, ids);
        });
    }
}

fn configure(cluster: &Cluster, backend: &str) {
    let config = format!(r#"{{"Network":"10.42.0.0/16","Backend":{{"Type":"{backend}"}}}}"#);
    let set = format!("etcdctl set /coreos.com/network/config '{config}'");
    cluster.machine(1).ssh().run(&set).unwrap();
}

/// Does the same on all machines at once.
fn on_each(cluster: &Cluster, work: impl Fn(&Ssh) + Sync) {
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

fn serve(cluster: &Cluster) -> RunningProgram {
    let data = cluster.lab().folder("extensions").unwrap();
    let packages = data.join("packages");
    std::fs::create_dir_all(&packages).unwrap();
    for entry in std::fs::read_dir(image_folder().unwrap()).unwrap() {
        let path = entry.unwrap().path().canonicalize().unwrap();
        let name = path.file_name().unwrap().to_str().unwrap();
        if name.starts_with("docker-") {
            std::os::unix::fs::symlink(&path, packages.join(name)).unwrap();
        }
    }
    Program::new(testbed::binary())
        .args(["omahad", "--addr", &format!("0.0.0.0:{PORT}"), "--data-dir"])
        .arg(data)
        .inside(cluster.lab().id())
        .start(cluster.lab().lifetime(), &cluster.lab().dir().join("extensions.log"))
        .unwrap()
}

fn install(ssh: &Ssh) {
    wait::until("flanneld", BOOT, || ssh.run("systemctl is-active flanneld")).unwrap();
    let script = format!(
        "set -e
        . /usr/lib/os-release
        mkdir -p /var/lib/extensions
        curl -sSf -o /var/lib/extensions/docker-$VERSION.raw http://{}:{PORT}/packages/docker-$VERSION.raw
        systemctl restart systemd-sysext
        systemctl start docker",
        Net::host()
    );
    ssh.run_within(&format!("sudo sh -c '{script}'"), BOOT).unwrap();
    // The image of the containers is made of the machine's own busybox.
    let import = format!(
        "mkdir -p box/bin box/www && cp /usr/bin/busybox box/bin && ln -sf busybox box/bin/httpd && \
         ln -sf busybox box/bin/wget && echo '{PAGE}' > box/www/index.html && \
         tar -C box -c . | docker import - busybox"
    );
    ssh.run_within(&import, BOOT).unwrap();
}

/// Each container fetches the page of the other one.
fn pages_are_served(cluster: &Cluster, ids: &BTreeMap<u8, String>) {
    let [one, two] = places(cluster).map(|id| {
        let (number, _) = ids.iter().find(|(_, own)| **own == id).unwrap();
        cluster.machine(*number).ssh()
    });
    for (client, pod, server, other) in [(one, 1, two, 2), (two, 2, one, 1)] {
        let inspect = format!("docker inspect -f '{{{{.NetworkSettings.IPAddress}}}}' pod-{other}");
        let fetch = wait::until("the address of a container", BOOT, || {
            let address = server.run(&inspect).map_err(|error| chain(&error))?;
            let fetch = format!("docker exec pod-{pod} wget -q -O - http://{}/", address.trim());
            if address.starts_with("10.42.") { Ok(fetch) } else { Err(address) }
        });
        let fetch = fetch.unwrap();
        wait::until("the page of a container", CHANGE, || {
            let page = client.run_within(&fetch, CHANGE).map_err(|error| chain(&error))?;
            if page.trim() == PAGE { Ok(()) } else { Err(page) }
        })
        .unwrap();
    }
}

/// Removes the containers and Docker from all machines.
pub(super) fn remove(cluster: &Cluster) {
    cluster.machine(1).ssh().run("fleetctl destroy pod@1 pod@2 pod@").unwrap();
    on_each(cluster, |ssh| {
        let remove = "systemctl stop docker.socket docker; \
                      systemctl stop systemd-sysext; rm -r /var/lib/extensions";
        ssh.run_within(&format!("sudo sh -c '{remove}'"), BOOT).unwrap();
    });
}

/// Stops flannel on all machines.
pub(super) fn stop_network(cluster: &Cluster) {
    on_each(cluster, |ssh| {
        ssh.root("systemctl disable --now flanneld").unwrap();
    });
}
