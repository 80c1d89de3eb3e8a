//! A running cluster at a hoster is changed by commands alone. No machine ever gets another config.

use std::net::Ipv4Addr;
use std::time::Instant;

use testbed::cluster::{Cluster, Kind};
use testbed::hoster::{self, public};
use testbed::machine::Machine as _;
use testbed::net::Net;
use testbed::nodes::Node;
use testbed::operator::{Operator, with_agent};
use testbed::process::Lifetime;
use testbed::progress::{Steps, say};
use testbed::ssh::Ssh;
use testbed::wait;

use super::firewall::reached;
use super::trust::{SITE, run_page, until};
use super::{BOOT, MEMBERS, SHUTDOWN};

const WORKER: u8 = 4;
/// Worker that joins after a backup.
const LATE_WORKER: u8 = 5;
const PAGE: &str = "settings.md";
/// File in which the setting of the update server and the reboot window have their effect.
const UPDATE_CONF: &str = "/etc/corebox/settings/update.conf";
/// Variables of a bucket that does not answer.
const BUCKET: &str =
    "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b AWS_ENDPOINT_URL=http://127.0.0.1:1";

struct Site {
    cluster: Cluster,
    operator: Operator,
    /// `member.yml` as `cluster new` wrote it.
    first_config: String,
}

impl Site {
    fn start(workers: impl IntoIterator<Item = u8>) -> Self {
        let mut cluster = Cluster::at_a_hoster(Kind::Containers).unwrap();
        let operator = Operator::found(&mut cluster, &MEMBERS).unwrap();
        let [first_config, worker] = ["member", "worker"].map(|it| operator.config(it).unwrap());
        let mut all = Vec::new();
        for number in MEMBERS.into_iter().chain(workers) {
            let config = if MEMBERS.contains(&number) { &first_config } else { &worker };
            cluster.add(number, config).unwrap();
            all.push(number);
        }
        cluster.fleet_ready(1, &all, BOOT).unwrap();

        let site = Self { cluster, operator, first_config };
        site.is_well(all.len());
        site
    }

    fn ssh(&self, number: u8) -> &Ssh {
        self.cluster.machine(number).ssh()
    }

    fn run(&self, script: &str) -> String {
        self.operator.run(&with_agent(script)).unwrap()
    }

    /// Waits until so many machines report about themselves, and none has a problem.
    fn is_well(&self, count: usize) {
        let script = format!(
            "corebox status | tee /dev/stderr > status; grep -q 'All is well' status; grep '{count} of {count} machines report' status"
        );
        self.operator.until(&script, BOOT).unwrap();
    }

    /// Waits until `corebox status` names a problem, and says how long that took.
    fn notices(&self, words: &str) {
        let begun = Instant::now();
        self.operator
            .until(&format!("corebox status | tee /dev/stderr | grep '{words}'"), BOOT)
            .unwrap();
        say(&format!("  `{words}` after {} s", begun.elapsed().as_secs()));
    }

    fn reboot(&mut self, number: u8) {
        self.cluster.machine_mut(number).shut_down(SHUTDOWN).unwrap();
        self.cluster.machine_mut(number).power_on().unwrap();
    }
}

/// Returns a command that logs in to a machine with one key only.
fn login(key: &str, address: Ipv4Addr) -> String {
    format!(
        "ssh -F none -o IdentitiesOnly=yes -o BatchMode=yes -o StrictHostKeyChecking=no \
         -o UserKnownHostsFile=/dev/null -i {key} core@{address} true"
    )
}

#[test]
fn running_cluster_is_changed_without_new_configs() {
    let steps = Steps::default();
    let mut site = steps.step("three members and a worker boot", || Site::start([WORKER]));
    site.run(&format!("echo '{SITE}' > all.service; fleetctl start all.service"));

    steps.step("settings.md: settings, backups and a colleague's ssh key", || settings(&site));
    steps.step("the firewall is turned off, and on with an opening", || firewall(&site));
    steps.step("a context sees what only a machine can see", || own_problems(&site));
    steps.step("another cluster's identity is noticed", || identity(&site));
    steps
        .step("a restore keeps the later settings, revocations and workers", || restore(&mut site));
    steps.step("the secret is rotated by ssh, and an old config brings no old one back", || {
        rotation(&mut site);
    });
    steps.step("a worker and a dead member are retired", || retirement(&mut site));
    steps.step("without a quorum, the survivor and its last state are shown", || {
        site.cluster.machine_mut(2).kill();
        site.notices("cluster recover. on");
        site.run("corebox status | grep '^machines.*last known: 2 in fleet'");
        site.run("corebox events | grep 'node3 is retired'");
    });
}

fn settings(site: &Site) {
    for number in [1, WORKER] {
        let methods = "ssh -F none -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o PubkeyAuthentication=no";
        let why =
            site.operator.refused(&format!("{methods} core@{} true", public(number))).unwrap();
        assert!(why.contains("Permission denied (publickey)"), "{why}");
    }
    site.run("for name in ada bob; do ssh-keygen -q -t ed25519 -N '' -C $name -f $name; done");
    site.run(&format!("{BUCKET} corebox cluster set --no-check backup=s3://none"));
    site.ssh(1).root("grep \"KEY='b'\" /etc/corebox/settings/backup.env").unwrap();
    site.ssh(WORKER).root("! grep -r AWS_ /etc/corebox /var/lib/corebox/trust").unwrap();
    run_page(&site.operator, PAGE, ..1);
    for number in [1, WORKER] {
        site.ssh(number).run(&format!("grep Thu {UPDATE_CONF}")).unwrap();
    }
    site.ssh(1).root("systemctl start etcd-backup && ls /var/tmp/backups/*.db.cluster-*").unwrap();
    site.run("corebox status | grep \"^snapshots.*members' own disks\"");
    site.operator.until("corebox events | grep 'reboot-window is set to Thu'", BOOT).unwrap();

    let before = site.run("corebox cluster settings");
    site.run("head -c 60 ada.pub > cut.pub");
    for (mistake, words) in [
        ("members=5 member=3", "no setting `member`"),
        ("members=5 ssh-keys=cut.pub", "damaged"),
        ("members=5 backup=s3://none", "the bucket fails"),
    ] {
        let why =
            site.operator.refused(&format!("{BUCKET} corebox cluster set {mistake}")).unwrap();
        assert!(why.contains(words), "{why}");
    }
    let own = "$(ssh-keygen -lf .ssh/id_ed25519.pub | cut -d ' ' -f 2)";
    let why = site.operator.refused(&format!("corebox access revoke {own}")).unwrap();
    assert!(why.contains("nobody could log in"), "{why}");
    assert_eq!(site.run("corebox cluster settings"), before);

    // The first command waits for its file, while the second one changes something.
    let both = "mkfifo slow; corebox cluster set ssh-keys=slow & exec 3> slow
        corebox cluster set --yes backup-keep=9; cat bob.pub >&3; exec 3>&-; wait $!";
    let why = site.operator.refused(both).unwrap();
    assert!(why.contains("somebody else"), "{why}");

    run_page(&site.operator, PAGE, 1..2);
    site.run(&[1, WORKER].map(|number| login("ada", public(number))).join(";"));
    // She puts her key into a place of her own.
    let key = site.run("cat ada.pub");
    site.ssh(WORKER).run(&format!("echo '{key}' | update-ssh-keys -a mine")).unwrap();
    run_page(&site.operator, PAGE, 2..);
    for number in [1, WORKER] {
        site.operator
            .until(
                &format!("{} 2>&1 | grep 'Permission denied'", login("ada", public(number))),
                BOOT,
            )
            .unwrap();
        site.operator.until(&login(".ssh/lab", public(number)), BOOT).unwrap();
    }
}

fn firewall(site: &Site) {
    let (stranger, outside) =
        (hoster::stranger(site.cluster.net()), hoster::outside(site.cluster.net()));
    let reaches = |namespace: &str, ports: &[u16]| {
        let look = || {
            let found = reached(namespace, public(WORKER).into(), &[22, 7000]);
            if found == ports { Ok(()) } else { Err(format!("{found:?}")) }
        };
        wait::until(&format!("the ports {ports:?}"), BOOT, look).unwrap();
    };
    site.ssh(WORKER).root("systemd-run --unit open busybox httpd -f -p 7000").unwrap();
    reaches(&stranger, &[22]);
    let why = site.operator.refused("corebox cluster set firewall=off").unwrap();
    assert!(why.contains("opens all ports to everybody, such as "), "{why}");
    site.run("corebox cluster set --yes firewall=off");
    reaches(&stranger, &[22, 7000]);

    assert!(
        site.run("corebox cluster unset --yes firewall")
            .ends_with("firewall follows the configs: on\n")
    );
    reaches(&stranger, &[22]);
    site.run("corebox cluster set --yes firewall=off");

    let set = format!("corebox cluster set --yes firewall='7000 from {}'", hoster::OPERATOR);
    assert!(site.run(&set).contains("7000 on node4"));
    reaches(&stranger, &[22]);
    reaches(&outside, &[22, 7000]);
    site.ssh(WORKER).root("systemctl stop open").unwrap();
}

fn own_problems(site: &Site) {
    let ssh = site.ssh(WORKER);
    ssh.root(
        "nft 'add table ip cut; add chain ip cut in { type filter hook input priority 0; }; \
         add rule ip cut in iif != lo ip protocol udp drop'",
    )
    .unwrap();
    ssh.root("systemctl kill -s STOP vulcand; systemd-run --unit broken false").unwrap();

    site.notices("^network: .*containers of node4 are lost");
    site.notices("^units: node4: vulcand does not answer");
    site.notices("^units: node4: broken.service has failed");
    ssh.root("nft delete table ip cut; systemctl kill -s CONT vulcand; systemctl reset-failed")
        .unwrap();
    site.is_well(4);
}

fn identity(site: &Site) {
    let key = "/_corebox/trust/identity";
    site.run(&format!(
        r#"etcdctl get {key} > own; etcdctl set {key} '{{"id": "ff", "founded": 4000000000}}'"#
    ));
    site.notices("founded again");
    assert!(site.operator.refused("corebox cluster config").unwrap().contains("founded again"));
    site.ssh(1).run("ETCDCTL_API=3 etcdctl snapshot archive other").unwrap();
    site.run(&format!("etcdctl set {key} $(cat own)"));

    let recover = |from| {
        site.ssh(1).run(&format!("sudo corebox cluster recover --plan --from {from} 2>&1; true"))
    };
    assert!(recover("other").unwrap().contains("only snapshots of other clusters"));
    assert!(recover("other/*.db").unwrap().contains("ANOTHER cluster"));
}

fn restore(site: &mut Site) {
    site.run("corebox access add bob --role admin --ssh-key bob.pub > bob.json; corebox token new > token");
    site.ssh(1).root("systemctl start etcd-backup").unwrap();
    site.run(
        "corebox access revoke bob; corebox token revoke $(cat token); corebox cluster set reboot-window=05:00/2h
        printf '[Service]\\nExecStart=/bin/sleep infinity\\n' > later.service; fleetctl start later",
    );

    site.cluster.add(LATE_WORKER, &site.operator.config("worker").unwrap()).unwrap();
    site.is_well(5);

    let plan = site.ssh(1).root("corebox cluster recover --from --plan").unwrap();
    assert!(plan.contains("later.service would stop"), "{plan}");
    site.ssh(1).run_within("sudo corebox cluster recover --from --yes", BOOT).unwrap();
    site.is_well(5);
    site.run("corebox machine revoke node5 --yes; corebox cluster config ./shop/");
    site.cluster.remove(LATE_WORKER);

    site.run("corebox cluster settings | grep 05:00/2h; corebox access list | grep 'bob *revoked'");
    site.operator.refused(&login("bob", public(1))).unwrap();
    site.operator.until("[ $(corebox token list | grep -c .) = 2 ]", BOOT).unwrap();
    assert!(site.operator.refused("corebox access revoke lab").unwrap().contains("the comment of"));
    site.operator.until("corebox events | grep 'is restored from a backup'", BOOT).unwrap();
}

fn rotation(site: &mut Site) {
    site.run("cp -r .config/corebox/contexts/shop ended");
    let asked = site.run("corebox cluster rotate --by-ssh --yes; corebox cluster rotate --finish");
    assert!(
        asked.contains("These ssh keys can fetch")
            && asked.contains("NOT CONFIRMED, first seen at"),
        "{asked}"
    );
    site.run("cp -a shop copy-of-shop; corebox cluster confirm-copy copy-of-shop");

    site.reboot(2);
    site.cluster.wipe(3);
    site.cluster.add(3, &site.first_config).unwrap();
    until(site.ssh(2), "ETCDCTL_API=2 etcdctl get --quorum /coreos.com/network/config");
    let old = format!(
        "curl -ksS --cert ended/cert.pem --key ended/key.pem https://{}:2379/v2/keys",
        public(2)
    );
    site.operator.refused(&old).unwrap();

    until(site.ssh(3), "grep 'corebox machine configure' /run/motd.d/*");
    site.run(&format!("corebox machine configure {} --role member --yes", public(3)));
    let machine = site.cluster.machine_mut(3);
    wait::until("its reboot", BOOT, || machine.awaits_reboot().ok_or("it runs")).unwrap();
    machine.kill();
    machine.power_on().unwrap();
    site.is_well(4);
    site.ssh(3).run(&format!("grep 05:00 {UPDATE_CONF}")).unwrap();
}

fn retirement(site: &mut Site) {
    site.ssh(WORKER).run("locksmithctl lock").unwrap();
    site.run("locksmithctl unlock node4; corebox machine retire node4 --yes");
    site.cluster.remove(WORKER);
    site.cluster.remove(3);
    site.operator.until("! fleetctl list-machines | grep 10.99.0.13", BOOT).unwrap();
    assert!(site.operator.refused("corebox machine retire node3").unwrap().contains("for good"));
    site.run("corebox machine retire node3 --yes");

    site.notices("it has 2 of the 3 members");
    site.run(
        "corebox cluster config 2>&1 | grep 'only 2 of 3 members'; grep 10.99.0.13 shop/member.yml",
    );
    site.run(
        "corebox cluster set --yes members=2 backup=off; corebox status | grep 'no backup of the store'",
    );
    site.is_well(2);
    let left = site
        .run("corebox machine list; etcdctl ls /coreos.com/network/subnets; etcdctl member list");
    let count = |word| left.matches(word).count();
    assert_eq!([" secret ", " token ", "/subnets/", "peerURLs"].map(count), [2, 0, 2, 2], "{left}");
    site.operator.until("corebox events | grep 'node3 is retired'", BOOT).unwrap();
}

#[test]
fn soak_setting_holds_on_nine_machines() {
    let site = Site::start(WORKER..=9);
    for hour in 10..15 {
        let begun = Instant::now();
        let set = format!("corebox cluster set reboot-window={hour}:00/1h 2>&1");
        let printed = site.operator.run(&set).unwrap();
        say(&format!("  {:.2} s", begun.elapsed().as_secs_f64()));

        assert!(printed.contains("holds on 9 of 9 machines"), "{printed}");
        for number in 1..=9 {
            site.ssh(number).run(&format!("grep {hour}:00 {UPDATE_CONF}")).unwrap();
        }
    }
}

/// Marks each boot as a trial. The test chooses the next system itself.
const ALWAYS_ON_TRIAL: &str = "echo 'f /run/corebox-on-trial' > /etc/tmpfiles.d/trial.conf && \
    systemctl mask corebox-give-up-slot.service systemd-bless-boot.service";

#[test]
fn soak_cluster_on_the_disk_of_2a8c068a_must_pass_through_the_disk_of_00fe681e() {
    let steps = Steps::default();
    let released = testbed::from_xtask("COREBOX_RELEASED").unwrap().join("2a8c068a");
    let (old, new) = (released.join("image"), testbed::vm::image_folder().unwrap());
    let between = released.with_file_name("00fe681e").join("image");
    let cluster = Cluster::empty(Kind::Containers, Lifetime::Owned).unwrap();
    let operator = Operator::of(&cluster).unwrap();
    let run = |script: &str| operator.run(&with_agent(script)).unwrap();
    let serves = || {
        let all = "fleetctl list-units | grep -c 'all.service.*running' | grep -x 4";
        operator.until(&format!("corebox status | grep '3 of 3 members'; {all}"), BOOT).unwrap();
    };
    let switch = |node: &mut Node, image| {
        node.restart_into(image, SHUTDOWN).unwrap();
        until(node.ssh(), "systemctl is-active all");
        serves();
    };

    let mut nodes = steps.step("0.2.0 founds a cluster", || {
        let members = MEMBERS.map(|number| Net::address(number).to_string()).join(",");
        run(&format!("'{}/corebox' cluster new shop --members {members}", released.display()));
        let configs =
            ["member", "member", "member", "worker"].map(|it| operator.config(it).unwrap());
        let create =
            |(number, config): (u8, String)| Node::create(cluster.lab(), number, &config).unwrap();
        let mut nodes: Vec<_> = (1..).zip(configs).map(create).collect();
        for node in &mut nodes {
            node.switch_to(&old).unwrap();
            node.power_on().unwrap();
        }
        operator
            .until(&format!("echo '{SITE}' > all.service; fleetctl start all.service"), BOOT)
            .unwrap();
        serves();
        nodes
    });
    for node in &nodes {
        node.ssh().root(ALWAYS_ON_TRIAL).unwrap();
    }
    steps.step("a member and the worker fail their trial, with their data untouched", || {
        for at in [0, 3] {
            nodes[at].restart_into(&new, SHUTDOWN).unwrap();
            let ssh = nodes[at].ssh();
            until(ssh, "true");
            let check = "sudo /usr/lib/corebox/boot-health >&2; sudo cat /var/lib/update_engine/boot-failure; true";
            let why = ssh.run_within(check, BOOT * 2).unwrap();
            let log = ssh.root("journalctl -b -o short-monotonic -u etcd2 -u corebox-health | tail -n 60").unwrap();
            assert!(why.contains("update all machines to 0.3.0 first"), "{why}\n{log}");

            let changed = "find /var/lib/etcd2 /var/lib/corebox/trust -type f -newer /run/corebox-on-trial 2> /dev/null; true";
            assert_eq!(ssh.root(changed).unwrap(), "");
            switch(&mut nodes[at], &old);
        }
    });
    steps.step("all pass through 0.3.0, and take a setting", || {
        for image in [&between, &new] {
            for node in &mut nodes {
                switch(node, image);
            }
        }
        run("corebox cluster set reboot-window=03:00/1h");
        operator.until("corebox status >&2", BOOT).unwrap();
        for node in &nodes {
            node.ssh().run(&format!("grep 03:00 {UPDATE_CONF}")).unwrap();
        }
    });
    steps.step("a member and the worker roll back, and update again", || {
        run("ssh-keygen -q -t ed25519 -N '' -f ada; corebox access add ada --role admin --ssh-key ada.pub > ada.json");
        run("corebox access revoke ada");
        for at in [1, 3] {
            switch(&mut nodes[at], &between);
            operator.refused(&login("ada", nodes[at].address())).unwrap();
            run("corebox cluster set reboot-window=06:00/1h");
            switch(&mut nodes[at], &new);
        }
        operator.until("corebox status >&2", BOOT).unwrap();
    });
}
