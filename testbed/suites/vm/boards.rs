//! An emulated arm64 server becomes a worker of container nodes on x86-64.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use base::board::Board;
use testbed::cluster::{Cluster, Kind};
use testbed::file_server::FileServer;
use testbed::nodes::Node;
use testbed::operator::Operator;
use testbed::progress::{Steps, say};
use testbed::vm::{image_folder, stock, update_key};
use testbed::{hoster, inputs, registry, wait};

use super::{BOOT, PAGE, live, rolling, updates};

const MEMBER: u8 = 1;
const WORKER: u8 = 2;
/// Timeout for an installation or a deploy.
const LONG: Duration = Duration::from_mins(40);

/// Script that makes a release of the lab's system in `$built`, as `cargo xtask dist` lays it out.
const RELEASE: &str = "mkdir -p release/arm64 feed; cd release/arm64
    ln -s $built/{vmlinuz,corebox-pxe.initrd,cmdline,kexec.tar} .; ln -s $program corebox; sha256sum * > SHA256SUMS";

/// `both` has a variant for each CPU, and the example has one for x86-64 alone.
const COMPOSE: &str = "name: shop
services:
  both: {image: both, expose: [80], deploy: {mode: global}, x-service: {HealthyWithin: 20min}}
  one: {image: coreos/example, deploy: {replicas: 2}}
  notes: {image: both, volumes: [notes:/data], x-service: {HealthyWithin: 20min}}
volumes: {notes: }
";

fn built(name: &str) -> PathBuf {
    image_folder().unwrap().with_file_name(format!("{name}-arm64"))
}

/// Starts a member, and returns its owner, who has a release for arm64.
fn found(cluster: &mut Cluster) -> Operator {
    cluster.start_registry().unwrap();
    let images = [(Board::Amd64, &*image_folder().unwrap()), (Board::Arm64, &built("live"))];
    registry::push_variants(cluster.lab(), "library/both", &images).unwrap();

    let operator = Operator::of(cluster).unwrap();
    operator.configure_ssh().unwrap();
    let (member, feed) = (hoster::public(MEMBER), FileServer::feed_url());
    let (built, program) = (built("live"), testbed::arm64_binary());
    let places = format!("built={} program={}", built.display(), program.display());
    operator
        .run(&format!("corebox cluster new shop --members {member} --update-server {feed}"))
        .unwrap();
    operator.run(&format!("{places}\n{RELEASE}")).unwrap();

    let worker = inputs::with_long_timeouts(&(operator.config("worker").unwrap() + "  fleet:\n"));
    fs::write(operator.home.join("shop/worker.yml"), worker + &registry::write_files()).unwrap();
    let config = operator.config("member").unwrap() + &registry::write_files();
    let node = Node::create(cluster.lab(), MEMBER, &config).unwrap().with_docker().unwrap();
    cluster.add_machine(Box::new(node)).unwrap();
    cluster.machine(MEMBER).ssh().start_docker(BOOT).unwrap();
    operator
}

#[test]
fn soak_arm64_server_joins_members_of_another_cpu_and_updates() {
    let (steps, mut cluster) = (Steps::default(), Cluster::at_a_hoster(Kind::Containers).unwrap());
    let server = format!("root@{}", hoster::public(WORKER));
    let spec = stock::arm64(cluster.lab(), WORKER).unwrap();
    live::start(&mut cluster, spec);
    let operator = steps.step("a member starts", || found(&mut cluster));
    steps.step("Debian boots", || operator.until(&format!("ssh {server} true"), BOOT).unwrap());
    let long = |script: &str| {
        say(&operator
            .program(&format!("{script} 2>&1 | tee -a long.log; exit $PIPESTATUS"))
            .run(LONG)
            .unwrap());
    };
    let [member, worker] = [MEMBER, WORKER].map(|number| cluster.machine(number).ssh());
    steps.step("a stack is deployed before the cluster has its CPU", || {
        fs::write(operator.home.join("compose.yaml"), COMPOSE).unwrap();
        operator.until("fleetctl list-machines --no-legend | grep .", BOOT).unwrap();
        long("corebox deploy");
    });

    steps.step("it is installed, with a kernel option, and ROOT fills its disk", || {
        long(&format!(
            "corebox machine install {server} --release release --kernel-options lab=1 --yes"
        ));
        let size =
            worker.run("grep -qw lab=1 /proc/cmdline && df --output=size -BG / | tr -dc 0-9");
        assert!(size.unwrap().parse::<u32>().unwrap() > 8);
        operator.until("fleetctl list-machines | grep arch=arm64", BOOT).unwrap();
    });
    steps.step("its container is reached from the member, and a service for x86-64 stays away", || {
        worker.start_docker(BOOT).unwrap();
        operator.until("corebox why one.shop@1 | grep 'arm64, which the image is not for'", LONG).unwrap();
        wait::until("its instance", LONG, || worker.run("docker ps | grep both")).unwrap();

        assert_eq!(worker.run("docker ps --format '{{.Names}}'").unwrap().trim().split('.').next(), Some("both"));
        assert_eq!(worker.run("docker ps --quiet | wc -l").unwrap().trim(), "1");
        let pages = "docker exec $(docker ps -qf name=both) sh -c 'wget -qO- $0'";
        let address = "docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}' $(docker ps -q)";
        let address = worker.run(address).unwrap();
        let page = wait::until("the page", BOOT, || member.run(&format!("{pages} {address}")));
        assert!(page.unwrap().contains(PAGE));
    });
    steps.step("rkt runs the variant for arm64", || {
        let pod =
            "sudo rkt run --insecure-options=image --net=none both --exec=cat -- /www/index.html";
        assert!(worker.run_within(pod, BOOT).unwrap().contains(PAGE));
    });
    steps.step("a volume moves to it, and its backup is restored on x86-64", || {
        let note = "/var/lib/docker/volumes/shop_notes/_data/note";
        let [on_member, on_worker] =
            [member, worker].map(|it| it.run("cat /etc/machine-id").unwrap());
        member.root(&format!("echo first > {note}")).unwrap();

        long(&format!("corebox data move shop_notes --machine {}", on_worker.trim()));
        worker.root(&format!("echo second >> {note}")).unwrap();
        long("corebox data backup shop");

        long(&format!("corebox data restore shop --yes --machine {}", on_member.trim()));
        assert_eq!(member.root(&format!("cat {note}")).unwrap(), "first\nsecond\n");
    });

    let (_files, old) = (
        FileServer::start(cluster.lab(), &operator.home.join("feed")).unwrap(),
        updates::version(worker),
    );
    steps.step("it updates by its own feed", || {
        let (next, key) = (built("next"), update_key());
        long(&format!(
            "omahad publish {} --feed feed --key {} --level 1",
            next.display(),
            key.display()
        ));
        worker.root("update_engine_client -check_for_update").unwrap();
        rolling::runs(&cluster, WORKER, "999.0.0");
        updates::is_updated(worker, &[old.clone(), "999.0.0".to_owned()]);
    });
    steps.step("it rolls back", || {
        updates::roll_back(worker);
        assert_eq!(updates::version(worker), old);
    });
}
