//! A site at a hoster whose cluster keeps its DNS, with `bind9` and Pebble.

use std::fs;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use testbed::acme::{MEMBERS, Site};
use testbed::cluster::Kind;
use testbed::name_servers::{self, KEY_FILE, LAGGING, PRIMARY, SECONDARY};
use testbed::nodes::Node;
use testbed::operator::with_agent;
use testbed::process::Lifetime;
use testbed::progress::{Steps, say};
use testbed::{hoster, registry, wait};

use super::firewall::reached;
use super::{BOOT, manual};

const SHOP: &str = "name: shop
services:
  web:
    image: coreos/example
    expose: [80]
    deploy: {replicas: 2}
    x-service: {Route: 'Host(`shop.example`)', HealthyAfter: 1s}";
const PROBES: &str = "name: probe
services:
  plain: {image: coreos/example, x-service: {HealthyAfter: 0}}
  granted: {image: coreos/example, x-service: {HealthyAfter: 0, MachinePorts: 5300}}";
const CURL: &str = "curl -sS -m 20 --cacert root.pem";

/// Request of a visitor.
#[derive(Debug)]
struct Visit {
    address: IpAddr,
    is_served: bool,
    seconds: f64,
}

struct Owner(Site);

impl Owner {
    /// Starts three members with Docker, and a CA whose certificates last so many seconds.
    fn start(validity: u32) -> Self {
        let mut site = Site::at_a_hoster(Kind::Containers, validity).unwrap();
        site.cluster.start_registry().unwrap();
        let members = hoster::listed(&MEMBERS);
        site.operator.run(&format!("corebox context use shop --members {members}")).unwrap();

        let config = site.member_config().unwrap();
        for number in MEMBERS {
            let node = Node::create(site.cluster.lab(), number, &config).unwrap();
            node.put_in_etc("docker/daemon.json", &registry::daemon_json()).unwrap();
            site.cluster.add_machine(Box::new(node.with_docker().unwrap())).unwrap();
        }
        let owner = Self(site);
        owner.until("corebox status | grep '3 of 3 machines report'");
        for machine in owner.0.cluster.machines() {
            machine.ssh().start_docker(BOOT).unwrap();
        }
        owner.until("corebox status >&2");
        owner
    }

    fn run(&self, script: &str) -> String {
        self.0.operator.run(&with_agent(&format!("exec 2>&1\n{script}"))).unwrap()
    }

    fn until(&self, script: &str) -> String {
        self.0.operator.until(script, BOOT).unwrap()
    }

    #[track_caller]
    fn is_refused(&self, script: &str, words: &str) {
        let said = self.0.operator.refused(&with_agent(script)).unwrap();
        assert!(said.contains(words), "{said}");
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.operator.home.join(name), text).unwrap();
    }

    /// Waits until the secondary name server has just these machines for a host.
    fn awaits_records(&self, host: &str, numbers: &[u8]) {
        let wanted = hoster::listed(numbers);
        self.until(&format!(
            "dig +short @{SECONDARY} A '{host}' | sort | paste -sd, | tee /dev/stderr | grep -x {wanted}"
        ));
    }

    fn is_whole(&self) {
        self.awaits_records("shop.example", &MEMBERS);
        self.until("corebox status >&2");
    }

    /// Returns the machines of the instances of `web`.
    fn homes(&self) -> Vec<u8> {
        let listed = self.run("corebox ps shop");
        MEMBERS.into_iter().filter(|number| listed.contains(&format!("node{number}"))).collect()
    }

    /// Lets ten visitors a second come during some work. Each tries one address only.
    fn visits_during(&mut self, work: impl FnOnce(&mut Self)) -> Vec<Visit> {
        let script = format!(
            "{}
            for ((n = 0; ; n++)); do
                [ ! -e visits.end ] || break
                address=$(address_of shop.example $n)
                {CURL} -so /dev/null --resolve shop.example:443:$address https://shop.example/ \
                    -w \"$address %{{http_code}} %{{time_total}}\\n\" &
                sleep 0.1
            done > visits; wait",
            name_servers::lookup()
        );
        self.run("rm -f visits visits.end");
        let home = self.0.operator.home.clone();
        let mut visitors = self
            .0
            .operator
            .program(&script)
            .start(Lifetime::Owned, &home.join("visitors.log"))
            .unwrap();
        work(self);

        self.write("visits.end", "");
        assert!(visitors.wait(BOOT).unwrap().success());
        let visit = |line: &str| {
            let [address, status, seconds] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            Visit {
                address: address.parse().unwrap(),
                is_served: status == "200",
                seconds: seconds.parse().unwrap(),
            }
        };
        fs::read_to_string(home.join("visits")).unwrap().lines().map(visit).collect()
    }

    fn reboot(&mut self, number: u8, command: &str) {
        let machine = self.0.cluster.machine_mut(number);
        let began = Instant::now();
        machine.ssh().root(&format!("systemd-run --quiet {command}")).unwrap();
        wait::until("its reboot", BOOT, || machine.awaits_reboot().ok_or("it runs")).unwrap();
        say(&format!("  `{command}` has taken {:.1?}", began.elapsed()));

        machine.kill();
        machine.power_on().unwrap();
        self.is_whole();
    }

    /// Cuts the power of a machine, and checks the figures of `docs/operate/dns.md`.
    fn loses(&mut self, number: u8) {
        let others: Vec<_> = MEMBERS.into_iter().filter(|other| *other != number).collect();
        let mut listed_for = Duration::ZERO;
        let mut visits = self.visits_during(|owner| {
            owner.until("[ $(wc -l < visits) -gt 20 ]");
            owner.0.cluster.machine_mut(number).kill();
            let cut = Instant::now();
            owner.awaits_records("shop.example", &others);
            listed_for = cut.elapsed();
        });

        visits.retain(|visit| visit.address != hoster::public(number));
        let slowest = visits.iter().map(|visit| visit.seconds).fold(0.0, f64::max);
        say(&format!(
            "  DNS has named it for {listed_for:.1?}; the slowest of {} other requests took {slowest:.2} s",
            visits.len()
        ));
        assert!(visits.iter().all(|visit| visit.is_served), "{visits:?}");
        assert!(listed_for < Duration::from_secs(20) && slowest < 1.5);

        self.0.cluster.machine_mut(number).power_on().unwrap();
        self.is_whole();
    }
}

#[test]
fn soak_sites_outlive_each_machine() {
    let steps = Steps::default();
    let mut owner = steps.step("three members start", || Owner::start(86_400));
    steps.step("the cluster makes the records of a site", || {
        owner.write("shop.yaml", SHOP);
        owner.run(&name_servers::setting("shop.example"));
        let plan = owner.run("corebox deploy --plan shop.yaml");
        assert!(plan.contains("DNS: shop.example gets new records"), "{plan}");
        assert_eq!(owner.run(&format!("dig +short @{PRIMARY} A shop.example")), "");

        owner.run("corebox up -d shop.yaml");
        owner.is_whole();
        owner.until(&format!(
            "{CURL} -f --resolve shop.example:443:{} https://shop.example/",
            hoster::public(1)
        ));
    });
    steps.step("all three reboot in turn", || {
        let visits = owner.visits_during(|owner| {
            for (number, command) in MEMBERS.into_iter().zip([
                "locksmithctl reboot",
                "systemctl reboot",
                "locksmithctl reboot",
            ]) {
                owner.reboot(number, command);
            }
        });

        let failed: Vec<_> = visits.iter().filter(|visit| !visit.is_served).collect();
        say(&format!("  {} of {} requests have failed", failed.len(), visits.len()));
        assert!(failed.is_empty() && visits.len() > 100, "{failed:?}");
    });
    steps.step("a drain waits for the caches", || {
        owner.run("corebox drain node2");
        let listed = owner
            .run(&format!("{}; address_of shop.example 0; cat cache.*", name_servers::lookup()));
        assert!(!listed.contains(&hoster::public(2).to_string()), "{listed}");

        owner.run("fleetctl undrain node2");
        owner.is_whole();
    });
    for is_keeper in [false, true] {
        steps.step(
            &format!("a machine with an instance loses power; it keeps the records: {is_keeper}"),
            || {
                let number = owner.homes()[0];
                let ssh = |number| owner.0.cluster.machine(number).ssh();
                let keeper = if is_keeper { number } else { number % 3 + 1 };
                let tell_others = |verb: &str| {
                    for other in MEMBERS.into_iter().filter(|other| *other != keeper) {
                        ssh(other).root(&format!("systemctl {verb} corebox-dns")).unwrap();
                    }
                };
                let id = ssh(keeper).run("cat /etc/machine-id").unwrap();
                tell_others("stop");
                owner.until(&format!("etcdctl get /_corebox/dns/leader | grep {}", id.trim()));
                tell_others("start");

                owner.loses(number);
            },
        );
    }
    steps.step("nothing changes without a quorum", || {
        let tell_two = |verb: &str, units: &str| {
            for number in [2, 3] {
                owner
                    .0
                    .cluster
                    .machine(number)
                    .ssh()
                    .root(&format!("systemctl {verb} {units}"))
                    .unwrap();
            }
        };
        let soa = format!("dig +short @{PRIMARY} SOA shop.example");
        let before = owner.run(&soa);
        tell_two("kill --signal STOP", "etcd2");
        tell_two("kill --signal STOP", "vulcand");
        owner.run(&format!(
            "timeout 20 sh -c 'while [ \"$({soa})\" = \"$0\" ]; do sleep 1; done' '{}' || true",
            before.trim()
        ));
        assert_eq!(owner.run(&soa), before);

        tell_two("kill --signal CONT", "vulcand etcd2");
        owner.is_whole();
    });
    steps.step("a drain fails while the webhook does", || {
        owner.run(&format!(
            "corebox cluster set balancer-hook=http://{}:9/ || true",
            hoster::OPERATOR
        ));
        owner.until("corebox status | grep balancer-hook");
        owner.is_refused("corebox drain node2", "the webhook has not taken the change");

        owner.run("fleetctl undrain node2; corebox cluster set balancer-hook=off");
        owner.is_whole();
    });
}

#[test]
fn soak_sites_get_wildcards_and_ports_from_their_file() {
    let steps = Steps::default();
    let owner = steps.step("three members start", || Owner::start(150));
    let zones = format!("shop.example,{LAGGING},*.pr.{LAGGING}");
    steps.step("a mistake in the setting changes nothing", || {
        let setting = name_servers::setting(&zones);
        owner.is_refused(
            &setting.replace(&format!("cat {KEY_FILE}"), "/usr/sbin/tsig-keygen cluster"),
            "the setting is not changed",
        );
        owner.is_refused(&name_servers::setting("other.example"), "other.example");
        owner.is_refused(
            &name_servers::setting("shop.example,*.other.example"),
            "in none of its zones",
        );
        owner.run("corebox cluster settings | grep '^dns  *off'");
    });
    steps.step("a wildcard is issued and renewed, although a name server lags", || {
        owner.run(&name_servers::setting(&zones));
        owner.write("pr.yaml", &SHOP.replace("name: shop", "name: pr").replace("shop.example", &format!("1.pr.{LAGGING}")));
        owner.run("corebox deploy pr.yaml");
        owner.awaits_records(&format!("1.pr.{LAGGING}"), &MEMBERS);

        let certificate = format!(
            "{CURL} -fo /dev/null --resolve 1.pr.{LAGGING}:443:{} -w '%{{certs}}' https://1.pr.{LAGGING}/ > chain
            grep -F 'DNS:*.pr.{LAGGING}' chain; grep -m 1 Serial chain",
            hoster::public(2)
        );
        let first = owner.until(&certificate);
        let serial = first.lines().last().unwrap();
        owner.until(&format!("{certificate} | grep -vF '{serial}'"));
        assert_eq!(owner.0.issued(), 2);
        owner.until(&format!("[ -z \"$(dig +short @{PRIMARY} TXT _acme-challenge.pr.{LAGGING})\" ]"));
        owner.run("! grep -i 'set invalid' pebble.log; corebox down --yes pr");
    });
    steps.step("records of others are named, and stay", || {
        owner.run(&format!(
            "printf '%s\\n' 'server {PRIMARY}' 'add cdn.shop.example 60 CNAME edge.other.example' \
                'add old.shop.example 60 A 192.0.2.9' 'add *.eu.shop.example 60 A 192.0.2.9' send | nsupdate -k {KEY_FILE}"
        ));
        owner.write(
            "more.yaml",
            &SHOP.replace(
                "`shop.example`",
                "`cdn.shop.example`, `old.shop.example`, `fr.eu.shop.example`, `a.other.example`",
            ),
        );
        let plan = owner.run("corebox deploy --plan more.yaml");
        for words in [
            "a CNAME to edge.other.example is in the way",
            "they name 192.0.2.9",
            "the wildcard *.eu.shop.example, which leads elsewhere",
            "a.other.example is in no zone",
        ] {
            assert!(plan.contains(words), "{plan}");
        }

        owner.run("corebox deploy more.yaml");
        owner.until("corebox status | grep 'records of old.shop.example are left alone'");
        owner.until("corebox status | grep 'records of fr.eu.shop.example are left alone'");
        let named = owner.run(&format!("dig +short @{PRIMARY} old.shop.example fr.eu.shop.example"));
        assert_eq!(named, "192.0.2.9\n192.0.2.9\n");

        let excepted = ["cdn", "old", "fr.eu"].map(|host| format!(",except={host}.shop.example"));
        owner.run(&name_servers::setting(&format!("{zones}{}", excepted.concat())));
        owner.until("corebox status --output json > status.json || true; ! grep 'left alone' status.json");
        owner.run("corebox down --yes shop");
    });
    steps.step("sites.md", || {
        let addresses = hoster::listed(&MEMBERS);
        let resolved = ["shop.example", "www.shop.example"].map(|host| format!("resolve {host}:443:{addresses}\n"));
        owner.write(".curlrc", &format!("cacert {}/root.pem\n{}", owner.0.operator.home.display(), resolved.concat()));
        for block in manual::blocks("sites.md", "site") {
            block.check("sites.md", &owner.run(&block.script)).unwrap();
        }
        owner.is_refused(
            "cd shop-site; sed 's/www.shop.example shop.example/shop.example\\/a shop.example\\/a\\/b/' compose.yaml > loop.yaml
            corebox deploy loop.yaml",
            "the redirects loop",
        );
    });
    steps.step("a port is on every machine", || ports_lead_to_an_instance(&owner));
    steps.step("proxy and cp", || owner_reaches_an_instance(&owner));
}

fn ports_lead_to_an_instance(owner: &Owner) {
    registry::push_dnsmasq(owner.0.cluster.lab()).unwrap();
    let stack = |name: &str| {
        format!(
            "name: {name}\nservices:\n  dns:\n    image: dnsmasq\n    command: [--address=/a.test/192.0.2.1]\n    \
         x-service: {{ClusterPort: ['5300:53', '5300:53/udp'], HealthyAfter: 1s}}"
        )
    };
    owner.write("names.yaml", &stack("names"));
    owner.write("second.yaml", &stack("second"));
    let said = owner.run("corebox deploy names.yaml");
    assert!(said.contains("corebox cluster set"), "{said}");
    owner.is_refused("corebox deploy second.yaml", "5300");
    owner.run("! corebox ps --all | grep second");

    let stranger = hoster::stranger(owner.0.cluster.net());
    assert_eq!(reached(&stranger, hoster::public(1).into(), &[5300]), [0_u16; 0]);

    owner.run("corebox cluster set --yes firewall=5300,5300/udp");
    owner.write("probe.yaml", PROBES);
    owner.run("corebox deploy probe.yaml");
    let from = |service| {
        let address = hoster::public(2);
        format!("corebox exec -T {service}.probe busybox nc -w 2 {address} 5300 < /dev/null")
    };
    owner.run(&from("granted"));
    owner.is_refused(&from("plain"), "timed out");

    for number in MEMBERS {
        let address = hoster::public(number);
        owner.until(&format!("for way in tcp notcp; do dig +short +$way -p 5300 @{address} a.test | grep -x 192.0.2.1; done"));
    }
}

fn owner_reaches_an_instance(owner: &Owner) {
    owner.run(
        "mkdir -p pages/new; echo copied > pages/new/index.html; cd shop-site
        corebox cp ../pages/new web@1:/www; corebox cp web@1:/www/new/index.html ../back.html; grep copied ../back.html",
    );
    owner.is_refused("corebox cp web.shop:/missing back.html", "/missing");
    owner.run("grep copied back.html");

    let said = owner.run(
        "coproc corebox proxy web.shop@1 18080:80; trap 'kill $COPROC_PID' EXIT
        read -r -u ${COPROC[0]} line; echo $line; curl -sSf 127.0.0.1:18080/new/",
    );
    assert!(said.contains("leads to port 80") && said.ends_with("copied\n"), "{said}");
    owner.is_refused("corebox proxy web.shop 81", "takes no connection at port 81");

    // The machine itself answers at port 80.
    owner.run("corebox stop web.shop");
    owner.is_refused("timeout 60 corebox proxy web.shop@1 18080:80", "web.shop");
}
