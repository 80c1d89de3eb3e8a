//! Broken versions under load, checks that hang, and machines that only seem to be lost.

use std::thread::sleep;
use std::time::Duration;

use base::shell::quoted;
use testbed::hosting::{BOOT, Hosting};
use testbed::progress::Steps;
use testbed::wait;

const MEMBERS: [u8; 3] = [1, 2, 3];

/// Commands of versions that end by themselves. The id of the second machine begins with `a2`.
const BROKEN: [(&str, &str); 3] = [
    ("crashes after 3 s", "busybox sleep 3"),
    ("crashes after 8 s", "busybox sleep 8"),
    (
        "crashes on one machine",
        "case $$(cat /id) in a2*) busybox sleep 3;; *) busybox sleep inf;; esac",
    ),
];

fn cluster() -> Hosting {
    let mut hosting = Hosting::empty().unwrap();
    hosting.found("corebox cluster new shop", 3, 0).unwrap();
    hosting
}

/// Returns the script that deploys a site which serves until a command ends.
fn deploy(replicas: u32, life: &str) -> String {
    let file = format!(
        "name: site
services:
  web:
    image: coreos/example
    command: [sh, -c, 'httpd -p 80 -h /www; {life}; exit 1']
    volumes: [/etc/machine-id:/id:ro]
    expose: [80]
    healthcheck: {{test: [CMD, wget, -qO, /dev/null, 'http://127.0.0.1/'], interval: 2s}}
    deploy: {{replicas: {replicas}}}
    x-service: {{Route: 'Host(`lab`)'}}"
    );
    format!("echo {} > compose.yaml; corebox deploy", quoted(&file))
}

fn containers(hosting: &Hosting) -> [String; 3] {
    MEMBERS.map(|number| hosting.root(number, "docker ps -q").unwrap())
}

#[test]
fn soak_rollouts_of_broken_versions_lose_no_request() {
    let (hosting, steps) = (cluster(), Steps::default());
    for replicas in [30, 6, 2] {
        if replicas == 2 {
            // So that one of the two meets the second machine.
            hosting.run("corebox drain a3").unwrap();
        }
        hosting.run(&deploy(replicas, "busybox sleep inf")).unwrap();

        for (what, life) in BROKEN {
            let script = format!("if {}; then exit 1; fi", deploy(replicas, life));
            let (said, failed) = steps
                .step(&format!("{replicas} instances, a version that {what}"), || {
                    hosting.visited(&MEMBERS, || hosting.run(&script))
                });

            let healthy = format!("{replicas} of {replicas} instances are healthy");
            let said = said.unwrap();
            assert!(said.contains("site runs as before") && said.contains(&healthy), "{said}");
            assert_eq!(failed, [""; 0], "{said}");
        }
    }
}

#[test]
fn soak_rollouts_move_nothing_off_busy_or_paused_machines() {
    let (hosting, steps) = (cluster(), Steps::default());
    hosting.run(&deploy(6, "busybox sleep inf")).unwrap();
    let before = containers(&hosting);

    let busy = "for loop in 1 2 3 4; do timeout 600 sh -c 'while :; do :; done' & done; wait";
    steps.step("four busy loops", || hosting.root(2, busy).unwrap());
    assert_eq!(containers(&hosting), before);

    // One of them leads the store, so there is an election too.
    let pause = "table inet pause { chain in { type filter hook prerouting priority -500; iif != lo drop; }; }";
    for number in MEMBERS {
        let script = format!("echo '{pause}' | nft -f -; sleep 5; nft delete table inet pause");
        steps.step("a machine pauses for 5 s", || hosting.root(number, &script).unwrap());
        // Nothing is to happen, so there is no state to wait for.
        sleep(Duration::from_secs(20));
        assert_eq!(containers(&hosting), before);
    }
}

#[test]
fn soak_rollouts_kill_checks_that_hang() {
    let mut hosting = Hosting::empty().unwrap();
    hosting.found("corebox cluster new shop", 1, 0).unwrap();
    let file = "name: site
services:
  web:
    image: coreos/example
    command: [busybox, sleep, inf]
    user: '1000'
    healthcheck: {test: 'test ! -e /dev/shm/hang || busybox sleep $WAIT || exit 1', interval: 1s, timeout: 1s, retries: 1000}
    x-service: {HealthyAfter: 1s}";
    hosting
        .run(&format!("echo {} > compose.yaml; WAIT=4321 corebox deploy", quoted(file)))
        .unwrap();

    hosting.root(1, "docker exec web.site-1 sh -c ': > /dev/shm/hang'").unwrap();
    let find = "docker top web.site-1 | grep -E ' busybox sleep 4321$' | awk '{print $2}' | grep .";
    let process = wait::until("a check that hangs", BOOT, || hosting.root(1, find)).unwrap();

    let is_gone = format!("! docker top web.site-1 | grep -qw {}", process.trim());
    wait::until("its end", BOOT, || hosting.root(1, &is_gone)).unwrap();
}
