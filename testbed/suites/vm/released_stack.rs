//! A cluster that the programs of 0.2.0 have founded keeps its stack through updates, and then follows a feed.

use std::fs;

use testbed::acme::Site;
use testbed::cluster::Kind;
use testbed::file_server::FileServer;
use testbed::net::Net;
use testbed::process::Program;
use testbed::progress::{Steps, say};
use testbed::vm::{Spec, Vm, image_folder, update_key};
use testbed::{inputs, registry};

use super::released::{image_of, no_unit_has_failed};
use super::updates::{self, Server, UPDATE, server_url};
use super::{BOOT, ready};

const COMMIT: &str = "2a8c068a";

/// Stack that serves its secrets, and a record that it writes only into an empty volume.
const STACK: &str = r"
name: shop
services:
  web:
    image: coreos/example
    command:
      - sh
      - -ec
      - |
        [ -e /www/data/record ] || cat /proc/sys/kernel/random/uuid > /www/data/record
        echo $$PASSWORD > /www/password
        cat /run/secrets/token > /www/token
        exec httpd -f -p 80 -h /www
    environment: {PASSWORD: '${PASSWORD}'}
    secrets: [token]
    volumes: [data:/www/data]
    expose: [80]
    x-service: {Route: 'Host(`shop.example`)', HealthyWithin: 10min}
volumes:
  data:
secrets:
  token: {file: token}
";

#[test]
fn soak_released_disk_of_2a8c068a_keeps_its_stack_and_then_follows_a_feed() {
    let steps = Steps::default();
    let (mut site, _) = Site::without_machines(Kind::Vms, 86_400).unwrap();
    let server = steps.step("two versions are published", || Server::start(&site.cluster));
    let _feed = steps.step("a feed has the later one", || serve_feed(&site));
    let ids = steps.step("0.2.0 founds a cluster", || {
        found(&mut site);
        ready(&site.cluster, &[1])
    });
    let before = steps.step("it deploys a stack, and gets a certificate", || {
        fs::write(site.operator.home.join("compose.yaml"), STACK).unwrap();
        site.operator.run("echo PASSWORD=open-sesame > .env; echo the-token > token").unwrap();
        site.operator.program("old/fleetctl deploy compose.yaml").run(UPDATE).unwrap();
        served(&site)
    });
    assert!(before.contains("open-sesame\nthe-token\n"), "{before}");

    let (ssh, [new, next]) = (site.cluster.machine(1).ssh(), &server.versions);
    let is_whole = |version: &str| {
        assert_eq!(updates::version(ssh), version);
        assert_eq!(ready(&site.cluster, &[1]), ids);
        assert_eq!(served(&site), before);
        assert_eq!(site.issued(), 1);
        no_unit_has_failed(ssh);
    };
    steps.step("it updates from omahad", || {
        server.offer_version(new);
        updates::install(ssh, new);
        updates::restart(ssh);
        is_whole(new);
    });
    steps.step("it rolls back, and returns", || {
        for version in ["0.2.0", new] {
            updates::roll_back(ssh);
            is_whole(version);
        }
    });
    steps.step("a setting is enough to make it follow the feed", || {
        let set = format!("corebox cluster set update-server={}", FileServer::feed_url());
        site.operator.until(&set, BOOT).unwrap();
        site.operator.until(&format!("corebox update | grep '{next} awaits'"), UPDATE).unwrap();
        updates::restart(ssh);
        is_whole(next);
    });
    steps.step("today's client deploys the same file", || {
        say(&site.operator.program("corebox deploy").run(UPDATE).unwrap());
        is_whole(next);
    });
}

/// Serves a feed with the image of the next version.
fn serve_feed(site: &Site) -> FileServer {
    let (lab, next) = (site.cluster.lab(), image_folder().unwrap().with_file_name("next"));
    let feed = lab.folder("feed").unwrap();
    let publish = Program::new(testbed::binary()).args(["omahad", "publish", "--level", "1"]);
    publish.arg(next).arg("--feed").arg(&feed).arg("--key").arg(update_key()).run(UPDATE).unwrap();
    FileServer::start(lab, &feed).unwrap()
}

/// Replaces the site's cluster by one that the release makes, and boots its only machine. The clients are in `old`.
fn found(site: &mut Site) {
    let image = image_of(COMMIT);
    let script = format!(
        "rm -r shop .config; mkdir old; '{program}' --install old
        '{program}' cluster new shop --members {} --acme ops@shop.example --update-server {}",
        Net::address(1),
        server_url(),
        program = image.with_file_name("corebox").display(),
    );
    site.operator.run(&script).unwrap();
    site.cluster.credentials = Some(site.operator.credentials().unwrap());
    site.cluster.start_registry().unwrap();

    let docker = registry::daemon_json();
    let docker = format!("  - {{path: /etc/docker/daemon.json, content: '{docker}'}}\ncoreos:\n");
    let config = site.member_config().unwrap().replacen("coreos:\n", &docker, 1);
    // The config ends in the section `update`. The test chooses the moment of each reboot.
    let config = config.replace("etcd-lock", "'off'") + "    group: lab\n  etcd2:\n  fleet:\n";
    let config = inputs::with_long_timeouts(&config);
    let spec = Spec { disk: Some(image.join("corebox.img")), ..Spec::new(1, &config) };
    site.cluster.add_machine(Box::new(Vm::create(site.cluster.lab(), spec).unwrap())).unwrap();
}

/// Returns the record and the secrets, as the stack serves them by HTTPS, and the fingerprint of the certificate.
fn served(site: &Site) -> String {
    let script = format!(
        "{}{{data/record,password,token}} --no-include --fail-early
        openssl s_client -connect {}:443 -servername shop.example < /dev/null | openssl x509 -noout -fingerprint",
        Site::curl(1),
        Net::address(1),
    );
    site.operator.until(&script, BOOT).unwrap()
}
