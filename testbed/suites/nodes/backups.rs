//! Backups, restores and moves of PostgreSQL under load, and of files on another machine that belong to its rows.

use testbed::hosting::Hosting;
use testbed::net::Net;
use testbed::progress::Steps;
use testbed::{bucket, registry};

use super::{MEMBERS, manual};

const WORKER: u8 = 4;
/// The only member of the second cluster.
const HEIR: u8 = 5;
const PLACE: &str = "/var/lib/corebox/backups";

struct Site(Hosting);

impl Site {
    fn new() -> Self {
        let hosting = Hosting::empty().unwrap();
        registry::push_applications(hosting.cluster.lab()).unwrap();
        hosting
            .run(concat!("cp -r '", env!("CARGO_MANIFEST_DIR"), "/inputs/backups' app"))
            .unwrap();
        Self(hosting)
    }

    fn run(&self, script: &str) -> String {
        self.0.run(script).unwrap()
    }

    fn show(&self, script: &str) -> String {
        self.0.show(script).unwrap()
    }

    fn until(&self, script: &str) -> String {
        self.0.until(script).unwrap()
    }

    fn refused(&self, script: &str, why: &str) {
        let said = self.show(&format!("if {script}; then false; fi"));
        assert!(said.contains(why), "{said}");
    }

    fn root(&self, number: u8, script: &str) -> String {
        self.0.root(number, script).unwrap()
    }

    /// Returns the last number that a writer has noted in a file. In the pause of a backup, Docker prints a refusal instead.
    fn noted(&self, service: &str, file: &str) -> u64 {
        let read = format!(
            "fleetctl exec -T {service}.shop -- tail -n 1 /tmp/{file} < /dev/null | grep ^[0-9]"
        );
        self.until(&read).trim().parse().unwrap()
    }

    /// Returns the last row that the database has confirmed.
    fn confirmed(&self) -> u64 {
        self.noted("web", "done")
    }

    /// Checks that a stack that has just started is sound, and has a row.
    fn has(&self, row: u64) -> u64 {
        let found =
            self.until("fleetctl exec -T web.shop -- cat /tmp/found < /dev/null | grep ^[0-9]");
        let [rows, files] =
            found.split_whitespace().map(|it| it.parse().unwrap()).collect::<Vec<u64>>()[..]
        else {
            panic!("{found}")
        };
        assert!(
            rows >= row && (rows..=rows + 1).contains(&files),
            "{found}, and {row} was confirmed"
        );

        let balance = "select (select sum(abalance) from pgbench_accounts) = (select sum(bbalance) from pgbench_branches)";
        let check = format!(
            "pg_amcheck --install-missing --heapallindexed app; psql -Atc \"{balance}\" | grep -x t"
        );
        self.run(&format!("fleetctl exec -T web.shop -- sh -ec '{check}' < /dev/null"));
        rows
    }

    fn back_up(&self) -> u64 {
        let before = self.confirmed();
        let said = self.show("fleetctl data backup shop");
        assert!(!said.contains("WARNING"), "{said}");
        before
    }

    fn restores(&self, row: u64, flags: &str) -> String {
        let later = self.confirmed();
        let said = self.show(&format!("fleetctl data restore shop --yes {flags}"));
        assert!(self.has(row) < later);
        said
    }

    /// Returns the member that leads the backups.
    fn leader(&self) -> u8 {
        let id = self.until("etcdctl get /_corebox/backups/leader");
        MEMBERS.into_iter().find(|number| self.root(*number, "cat /etc/machine-id") == id).unwrap()
    }
}

fn found(steps: &Steps) -> (Site, impl Sized + use<>) {
    let mut site = Site::new();
    let server = bucket::start(&site.0.operator).unwrap();

    steps.step("three members and a worker boot, and deploy the stack", || {
        let new =
            format!("{} corebox cluster new shop --backup s3://backups/shop", bucket::variables());
        site.0.found(&new, 3, 1).unwrap();
        site.run("PASSWORD=open-sesame fleetctl deploy app/compose.yaml");
    });
    (site, server)
}

/// Puts the database on the worker, and the files on the first member.
fn spread(site: &Site) {
    site.show("fleetctl data move shop_db --machine node3; fleetctl drain --move-data node3; fleetctl undrain node3");
    site.run("! fleetctl data list | grep 10.99.0.13");
    site.show("fleetctl data move shop_cache --machine node2; fleetctl data move shop_files --machine node1");
    let before = site.confirmed();
    site.show("fleetctl data move shop_db --machine node4; fleetctl restart web.shop");
    site.has(before);
}

#[test]
fn soak_backups_outlive_slips_a_disk_and_the_whole_cluster() {
    let steps = Steps::default();
    let (mut site, _bucket) = found(&steps);
    steps.step("data moves under load", || spread(&site));
    steps.step("a backup of two machines fails no transaction", || {
        let row = site.back_up();
        site.run("fleetctl exec -T web.shop -- test ! -e /tmp/failed < /dev/null");
        site.show(
            "fleetctl data list; fleetctl data backups shop; corebox status | grep 'data of shop'",
        );
        site.refused("fleetctl data restore shop < /dev/null", "Nothing is changed");
        site.refused("fleetctl data backup shpo", "no stack or service shpo has data");
        site.restores(row, "");
    });
    steps.step("a worker only adds to the backups of its order", || doors(&site));
    steps.step("a daemon that hangs or dies in the pause leaves nothing frozen", || {
        hang_in_the_pause(&site);
    });
    steps.step("places are full, hung and damaged", || bad_places(&site));
    steps.step("the next leader finishes a restore", || {
        let (row, leader) = (site.back_up(), site.leader());
        site.run("fleetctl data restore shop --yes > restore.log 2>&1 &");
        site.until("etcdctl get /_corebox/backups/jobs/shop | grep committed");
        site.root(leader, "systemctl kill -s STOP corebox-backup");
        site.refused("fleetctl data cancel shop", "so it goes on");
        site.root(leader, "systemctl kill -s KILL corebox-backup");
        site.until("grep 'shop is restored' restore.log");
        site.has(row);
    });
    steps.step("the disk of the database is lost", || {
        let row = site.back_up();
        site.0.cluster.remove(WORKER);
        site.until("{ corebox status || true; } | grep 'corebox data restore shop'");
        site.refused("fleetctl data backup shop", "it is partial");
        let said = site.show("fleetctl data restore shop --yes");
        assert!(said.contains("`shop_scratch` is excluded and its machine is offline"), "{said}");
        site.has(row);
    });

    let row = steps.step("the secret is rotated between two backups", || {
        let row = site.back_up();
        // The dead worker would hold it up.
        site.run("corebox machine retire node4 --yes");
        site.run("cp -r shop early; corebox cluster rotate --by-ssh --yes; corebox cluster rotate --finish");
        site.back_up();

        let locate = format!(
            "{} corebox backups locate shop --from s3://backups/shop --directory early",
            bucket::variables()
        );
        site.run(&locate);
        site.run("cp -r shop late; corebox cluster confirm-copy late");
        site.until(&format!("{{ {locate} 2>&1 || true; }} | grep 'no secret in that directory'"));
        row
    });
    steps.step("data-backups.md: stock restic and a new cluster read the bucket", || {
        for number in MEMBERS {
            site.0.cluster.remove(number);
        }
        site.run(&format!(
            "corebox cluster new heir --members {}; corebox context use heir",
            Net::address(HEIR)
        ));
        site.0.install(HEIR, "heir/member.yml").unwrap();
        site.0.start_docker(HEIR).unwrap();

        let keys = format!("export {}", bucket::variables());
        site.until("corebox status");
        let restore = "fleetctl data restore shop --yes --from s3://backups/shop --directory early";
        site.refused(&format!("{keys}; {restore}"), "no secret in that directory opens");

        let restic =
            site.0.cluster.machine(HEIR).ssh().run("cat /usr/bin/restic | base64").unwrap();
        std::fs::write(site.0.operator.home.join("restic"), restic).unwrap();
        site.run("base64 -d restic > bin/restic; chmod +x bin/restic");
        for block in manual::blocks("data-backups.md", "bucket") {
            block
                .check("data-backups.md", &site.show(&format!("{keys}; {}", block.script)))
                .unwrap();
        }
        site.has(row);
    });
}

#[test]
fn soak_backups_of_four_kinds_of_writers_are_whole_twenty_times() {
    const WRITERS: [&str; 3] = ["mariadb", "sqlite", "mmap"];
    let (steps, mut site) = (Steps::default(), Site::new());
    steps.step("a member and a worker deploy the stack", || {
        registry::push_patroni(site.0.cluster.lab()).unwrap();
        site.0.found("corebox cluster new shop", 1, 1).unwrap();
        site.run("corebox cluster set local-backups=on");
        site.run("PASSWORD=open-sesame fleetctl deploy app/compose.yaml app/engines.yaml");
        site.show("fleetctl data move shop_db --machine node2; fleetctl data move shop_files --machine node1");
    });

    for round in 1..=20 {
        steps.step(&format!("two backups and a restore, round {round}"), || {
            let in_mmap = |command| {
                site.until(&format!("fleetctl exec -T mmap.shop -- {command} < /dev/null"))
            };
            in_mmap("sh -c 'touch /tmp/armed; until [ -s /tmp/quiet ]; do sleep 0.01; done'");
            site.back_up();
            in_mmap("rm -f /tmp/armed");

            let confirmed = WRITERS.map(|service| site.noted(service, "done"));
            let (row, quiet) = (site.back_up(), site.noted("mmap", "quiet"));
            site.restores(row, "");
            for (service, confirmed) in WRITERS.into_iter().zip(confirmed) {
                assert!(site.noted(service, "found") >= confirmed, "{service} lacks {confirmed}");
            }
            assert_eq!(site.noted("mmap", "quiet-found"), quiet);
        });
    }
}

#[test]
fn soak_backups_save_and_restore_data_on_a_nearly_full_disk() {
    const COMPOSE: &str = "{name: large, x-backup: {every: 30d}, services: {app: {image: coreos/example, \
        volumes: [/srv/small/files:/files, /srv/small/notes:/notes], x-service: {HealthyAfter: 0}}}}";
    const SUMS: &str = "cd /srv/small; sha256sum files/* notes/*";
    let (steps, mut site) = (Steps::default(), Site::new());

    steps.step("a member deploys two directories on a small disk", || {
        site.0.found("corebox cluster new shop", 1, 0).unwrap();
        site.root(1, "mkdir -p /srv/small; mount -t tmpfs -o size=64M none /srv/small");
        site.run(&format!("echo '{COMPOSE}' > large.yaml; fleetctl deploy large.yaml"));
        site.root(1, "cd /srv/small; head -c 48M /dev/urandom > files/large; echo a > notes/note");
    });
    let saved = steps.step("the backup needs no copy", || {
        site.show("fleetctl data backup large");
        site.root(1, "[ $(df --output=pcent /srv/small | tr -dc 0-9) -lt 80 ]");
        site.root(1, SUMS)
    });
    steps.step("the restore replaces the large one in place", || {
        site.root(
            1,
            "cd /srv/small; echo b >> files/large; echo b > files/new; echo b > notes/note",
        );
        site.refused("fleetctl data restore large < /dev/null", "Nothing is changed");
        site.show("fleetctl data restore large --yes");

        assert_eq!(site.root(1, SUMS), saved);
        site.root(1, "cd /srv/small; ! ls -d files.before-* && [ $(ls -A files) = large ]");
        site.show("fleetctl data check large");
    });
    steps.step("a sparse file that may not fit erases nothing", || {
        let holes = "seq 0 50 9999 | xargs -I{} dd if=/dev/urandom of=files/sparse bs=4k count=1 seek={} status=none";
        site.root(1, &format!("cd /srv/small; {holes}"));
        site.show("fleetctl data backup large");
        let saved = site.root(1, SUMS);

        site.refused("fleetctl data restore large --yes", "even without its present files");
        assert_eq!(site.root(1, SUMS), saved);
    });
}

/// The worker has had orders for this stack, and then gets one to save it.
fn doors(site: &Site) {
    let status = |number, name: &str, method: &str, path: &str| {
        let shown = format!("--cert {name}.pem --key {name}-key.pem");
        let url = format!("https://{}:2384/{path}", Net::address(2));
        site.root(number, &format!("cd /run/corebox/tls; curl -so /dev/null -w '%{{http_code}}' --cacert ca.pem {shown} -X {method} {url}"))
    };
    assert_eq!(status(1, "client", "GET", "disk/shop/points/"), "200");

    for (number, name) in [(WORKER, "client"), (WORKER, "balancer"), (1, "balancer")] {
        for (method, path) in [
            ("GET", "disk/shop/password"),
            ("GET", "s3/shop/snapshots/"),
            ("GET", "disk/blog/config"),
            ("GET", "disk/"),
            ("POST", "disk/shop/points/planted"),
            ("DELETE", "disk/shop/"),
            ("GET", "relay/shop/receive"),
        ] {
            assert_eq!(
                status(number, name, method, path),
                "403",
                "{name} of {number}: {method} {path}"
            );
        }
    }

    let order = format!(
        "/_corebox/backups/orders/{}/shop",
        site.root(WORKER, "cat /etc/machine-id").trim()
    );
    let step = r#"{"save": {"host": "10.99.0.12", "kind": "disk", "stack": "shop"}}"#;
    site.run(&format!(r#"etcdctl set {order} '{{"id": "1", "job": "1", "step": {step}}}'"#));
    assert_eq!(status(WORKER, "client", "GET", "disk/shop/password"), "200");
    let [snapshot, pack, key] =
        ["snapshots", "data", "keys"].map(|it| format!("disk/shop/{it}/{}", "a".repeat(64)));
    for (method, path) in [
        ("GET", "disk/blog/password"),
        ("GET", "disk/blog/snapshots/"),
        ("GET", "s3/shop/password"),
        ("DELETE", &snapshot),
        ("DELETE", &pack),
        ("DELETE", "disk/shop/"),
        ("POST", &key),
        ("POST", "disk/shop/points/planted"),
    ] {
        assert_eq!(status(WORKER, "client", method, path), "403", "with an order: {method} {path}");
    }
    site.run(&format!("etcdctl rm {order}"));
}

/// The worker's rsync stops the daemon that runs it in the pause.
fn hang_in_the_pause(site: &Site) {
    let frozen = "grep -rlx 1 /sys/fs/cgroup --include=cgroup.freeze";
    site.run("sed -i 's/every: 30d/&, max-pause: 5s/' app/compose.yaml; PASSWORD=open-sesame fleetctl deploy app/compose.yaml");

    for signal in ["STOP", "KILL"] {
        let script = format!(
            "#!/bin/sh\nif {frozen} > /dev/null && mkdir /run/{signal}; then kill -{signal} $PPID; fi\nexec /run/rsync \"$@\""
        );
        site.root(WORKER, &format!(
            "cp /usr/bin/rsync /run; printf %s {} > /run/hook; chmod +x /run/hook; mount --bind /run/hook /usr/bin/rsync",
            base::shell::quoted(&script)
        ));
        site.show("fleetctl data backup shop || true");
        site.root(WORKER, &format!("test -d /run/{signal} && ! {frozen} && umount /usr/bin/rsync && systemctl kill -s CONT corebox-backup"));

        let before = site.confirmed();
        site.until(&format!(
            "[ $(fleetctl exec -T web.shop -- tail -n 1 /tmp/done < /dev/null) -gt {before} ]"
        ));
    }
    site.run("! corebox events | grep 'db.shop.*unhealthy'");
}

/// The members 2 and 3 have none of the saved data.
fn bad_places(site: &Site) {
    let places = site.run("fleetctl data backups shop 2> /dev/null | tail -n 1");
    let number = MEMBERS
        .into_iter()
        .find(|it| places.contains(&format!("node{it}")) && *it != site.leader())
        .unwrap();
    let label = format!("node{number}");

    site.root(number, "systemctl kill -s STOP corebox-backup");
    let said = site.show("fleetctl data backup shop || true");
    assert!(said.contains("shop is backed up") && said.contains(&label), "{said}");
    site.root(number, "systemctl kill -s CONT corebox-backup");

    site.root(
        number,
        &format!("mount -t tmpfs -o size=1M none {PLACE}; head -c 900K /dev/zero > {PLACE}/full"),
    );
    let said = site.show("fleetctl data backup shop");
    assert!(said.contains(&format!("not on {label}: its disk is")), "{said}");
    site.root(number, &format!("rm {PLACE}/full; mount -o remount,ro {PLACE}"));
    let said = site.show("fleetctl data backup shop");
    assert!(said.contains(&label) && said.contains("Read-only file system"), "{said}");
    site.root(number, &format!("umount {PLACE}"));

    let row = site.back_up();
    site.show("fleetctl data check shop");
    site.root(
        number,
        &format!("find {PLACE} -path '*/data/*' -type f -size +99k -exec truncate -s 50k {{}} +"),
    );
    site.until(&format!("{{ corebox status || true; }} | grep 'on {label} fail their check'"));
    site.restores(row, "");
    site.refused("fleetctl data check shop", &label);

    site.show(&format!("fleetctl data purge shop --place {label} --yes; fleetctl data check shop"));
    let lacking = site.show("fleetctl data backups shop 2> /dev/null");
    assert!(lacking.lines().skip(1).all(|line| line.contains(&label)), "{lacking}");
    site.until("corebox status");
}
