//! Isolated stacks under real Docker, flannel and the firewall, in a cluster of `corebox cluster new`.

use std::collections::BTreeSet;

use base::random::Random;
use serde_json::{Map, Value, json};
use testbed::hosting::Hosting;
use testbed::net::Net;
use testbed::operator::with_agent;
use testbed::progress::{Steps, say};
use testbed::registry;

use super::isolated::Pair;
use super::{BOOT, manual};

/// Boots a member and a worker, whose metadata `number` has their numbers.
fn boot(steps: &Steps) -> Hosting {
    steps.step("a member and a worker boot, with Docker", || {
        let mut hosting = Hosting::empty().unwrap();
        hosting.found("corebox cluster new shop", 1, 1).unwrap();
        for number in [1, 2] {
            let id = hosting.root(number, "cat /etc/machine-id").unwrap();
            let key = format!("/_coreos.com/fleet/machines/{}/metadata/number", id.trim());
            hosting.run(&format!("etcdctl set {key} {number}")).unwrap();
        }
        hosting
    })
}

fn pair(hosting: &Hosting) -> Pair<'_> {
    Pair {
        machines: [1, 2].map(|it| hosting.cluster.machine(it).ssh()),
        operator: &hosting.operator,
        silence_seconds: 2,
    }
}

/// Returns a service that runs on one machine.
fn service_on(number: u64) -> Value {
    json!({
        "image": registry::IMAGE,
        "deploy": {"placement": {"constraints": [format!("node.labels.number == {number}")]}},
        "x-service": {"HealthyAfter": "0", "StopAfter": "0"},
    })
}

fn deploy(hosting: &Hosting, file: &Value) {
    std::fs::write(hosting.operator.home.join("made.yaml"), file.to_string()).unwrap();
    hosting.run("corebox deploy made.yaml").unwrap();
}

#[test]
fn containers_reach_only_their_networks_whatever_fails() {
    let steps = Steps::default();
    let hosting = boot(&steps);
    let pair = pair(&hosting);

    steps.step("without an isolated stack there is no rule and no route", || {
        let state = pair.root(2, "nft list ruleset; ip route");
        assert!(!state.contains("198.19.") && state.contains("table inet corebox "), "{state}");
    });
    steps.step("isolation.md", || {
        for block in manual::blocks("isolation.md", "operator") {
            block.check("isolation.md", &hosting.run(&block.script).unwrap()).unwrap();
        }
    });
    steps.step("the setting holds over the config", || {
        let plain = "corebox cluster set isolate-stacks=off; corebox deploy shop/compose.yaml
            corebox why web.shop --to internet; corebox destroy shop; corebox cluster set isolate-stacks=on";
        assert!(hosting.run(plain).unwrap().contains("web.shop is not isolated"));
    });
    steps.step("each container reaches what the manual says, on one machine and on two", || {
        pair.deploy();
        pair.check();
    });
    steps.step("a container is a stranger at each balancer", || {
        let fetch = |source: &str, number: u8| {
            let url = format!("http://{}:8181/", Net::address(number));
            pair.root(1, &format!("{source} busybox wget -qO /dev/null --header 'Host: table.example' {url} 2>&1 && echo 200; true"))
        };
        let allow = "vctl ipauth upsert -f web.table -id lan -address 10.0.0.0/8";
        hosting.run(allow).unwrap();
        for number in [1, 2] {
            let refusal = || Some(fetch("docker exec app.other-", number)).filter(|it| it.contains("403")).ok_or("it is let in");
            testbed::wait::until("the refusal", BOOT, refusal).unwrap();
            assert_eq!(["", "docker exec plain"].map(|source| fetch(source, number)), ["200\n"; 2]);
        }
        let said = hosting.operator.refused(&with_agent("corebox why app.other --to web.table >&2")).unwrap();
        assert!(said.contains("at the balancers, as an external client"), "{said}");
    });
    steps.step("another network of Docker is no part of the LAN", || {
        let own = "docker network create own; docker run -d --name own --network own -p 8090:80";
        pair.root(1, &format!("{own} {}", registry::IMAGE));
        let targets =
            [format!("{}:80", pair.addresses(1, "own")[0]), format!("{}:8090", Net::address(1))];
        pair.reaches_only((1, "app.other-"), &targets, &[].into());

        hosting.run("corebox cluster set --yes firewall=8080,8090").unwrap();
        pair.reaches_only((1, "app.other-"), &targets, &[targets[1].clone()].into());
    });
    steps.step("a one-off command has the networks of its service", || {
        let fetch = "-- wget -T 2 -qO /dev/null http://db.table.service.cluster/ < /dev/null";
        hosting.until(&format!("corebox run web.table {fetch}")).unwrap();
        let said = hosting.operator.refused(&with_agent(&format!("corebox run app.other {fetch}")));
        assert!(said.as_ref().unwrap().contains("timed out"), "{said:?}");
    });
    steps.step("the next container at an address has no right of the last one", || {
        address_is_used_again(&hosting);
    });
    steps.step("the rules outlast their keeper, a flush and a restart of Docker", || {
        let before = pair.root(2, "docker ps -q");
        let kill = "old=$(systemctl show -P MainPID fleet-isolation); kill -KILL $old
            until ! nft -c delete table inet fleet-isolation && [ ! -e /proc/$old ]; do sleep 0.1; done";
        assert_eq!(pair.root(2, &format!("{kill}; docker ps -q")), before);

        let far = format!("{}:80", pair.addresses(1, "db.table-")[0]);
        pair.root(2, "nft flush ruleset");
        pair.reaches_only((2, "app.other-"), &[far.clone(), "db.table.service.cluster:80".into()], &[].into());
        pair.reaches_only((2, "web.table-"), std::slice::from_ref(&far), &[far.clone()].into());

        pair.root(2, "systemctl restart docker fleet-names");
        pair.check();
    });
}

/// The worker's daemon is frozen, so its rules still let the address reach its database.
fn address_is_used_again(hosting: &Hosting) {
    let pair = pair(hosting);
    let db = format!("{}:80", pair.addresses(2, "db.table-")[0]);
    let mut service = service_on(1);
    service["networks"] = json!(["table_back"]);
    let networks = json!({"table_back": {"external": true}});
    deploy(hosting, &json!({"name": "early", "services": {"a": service}, "networks": networks}));
    let targets = [db.clone(), "db:80".to_owned()];
    pair.reaches_only((1, "a.early-1"), &targets, &targets.clone().into());
    let address = pair.addresses(1, "a.early-1").remove(0);

    pair.root(2, "systemctl kill --kill-whom=main -s STOP fleet");
    hosting.run("corebox destroy early").unwrap();
    let mut job = service_on(1);
    let first_act = format!("! wget -T 2 -O- http://{db}/ && busybox grep {address} /etc/hosts");
    job["command"] = json!(["sh", "-c", first_act]);
    job["x-service"] = json!({"Job": true});
    deploy(hosting, &json!({"name": "late", "services": {"a": job}}));

    pair.root(2, &format!("nft list set inet fleet-isolation pairs | grep -F '{address} .'"));
    pair.root(2, "systemctl kill --kill-whom=main -s CONT fleet");
}

/// Returns a stack with three services on some of its four networks. The first stack defines the one that they share.
fn generated(random: &Random, name: &str, is_first: bool) -> Value {
    let keys = ["default", "front", "back", "shared"];
    let mut services = Map::new();
    for key in ["a", "b", "c"] {
        let mut service = service_on(1 + random.below(2));
        let must_share = is_first && key == "a";
        let joined: Vec<_> = keys
            .into_iter()
            .filter(|it| random.one_in(3) || (must_share && *it == "shared"))
            .collect();
        if !joined.is_empty() {
            service["networks"] = json!(joined);
        }
        services.insert(key.to_owned(), service);
    }

    let own = || json!({"internal": random.one_in(2)});
    let shared = if is_first {
        json!({"name": "shared", "internal": random.one_in(2)})
    } else {
        json!({"external": true})
    };
    json!({"name": name, "services": services, "networks": {"front": own(), "back": own(), "shared": shared}})
}

/// Container of a generated stack, with its machine and its name there.
type Placed = (&'static str, &'static str, u8, String);

/// Returns what each container reaches: the others by any of their addresses, those of its stack by their names, and the LAN.
fn connections(pair: Pair<'_>, all: &[Placed]) -> BTreeSet<String> {
    let mut targets = vec![(format!("{}:5000", Net::host()), "the LAN".to_owned())];
    for (stack, key, number, container) in all {
        let addresses = pair.addresses(*number, container).into_iter();
        targets
            .extend(addresses.map(|address| (format!("{address}:80"), format!("{key}.{stack}"))));
    }

    let of = |(stack, key, number, container): &Placed| {
        let named = ["a", "b", "c"].map(|name| (format!("{name}:80"), format!("the name {name}")));
        // Under Compose, a name may also be that of another stack on a shared network.
        let targets: Vec<_> =
            targets.iter().cloned().chain(named.into_iter().filter(|_| *stack == "one")).collect();
        let found = pair.reached(
            *number,
            container,
            &targets.iter().map(|it| it.0.clone()).collect::<Vec<_>>(),
        );
        let reached = targets.into_iter().filter(|(target, _)| found.contains(target));
        reached.map(|(_, other)| format!("{key}.{stack} reaches {other}")).collect::<Vec<_>>()
    };
    all.iter().flat_map(of).collect()
}

#[test]
fn soak_isolation_connects_the_pairs_that_docker_compose_does() {
    let steps = Steps::default();
    let hosting = boot(&steps);
    let pair = pair(&hosting);
    let ssh = hosting.cluster.machine(1).ssh();
    ssh.put(
        "compose",
        &std::fs::read(testbed::peers().join("compose/bin/docker-compose")).unwrap(),
    )
    .unwrap();
    ssh.run("chmod +x compose").unwrap();

    for seed in 1..=6 {
        let random = Random::seeded(seed);
        let files = [generated(&random, "one", true), generated(&random, "two", false)];
        let services = || {
            ["one", "two"]
                .into_iter()
                .zip(&files)
                .flat_map(|it| ["a", "b", "c"].map(|key| (it, key)))
        };

        let expected = steps.step(&format!("seed {seed}: docker compose, on one machine"), || {
            for (name, file) in ["one", "two"].into_iter().zip(&files) {
                ssh.put(&format!("{name}.yaml"), file.to_string().as_bytes()).unwrap();
            }
            ssh.run_within("sudo ./compose -f one.yaml up -d", BOOT).unwrap();
            let first = services()
                .take(3)
                .map(|((stack, _), key)| (stack, key, 1, format!("{stack}-{key}-1")));
            let names = connections(pair, &first.collect::<Vec<_>>());

            ssh.run_within("sudo ./compose -f two.yaml up -d", BOOT).unwrap();
            let all =
                services().map(|((stack, _), key)| (stack, key, 1, format!("{stack}-{key}-1")));
            let mut found = connections(pair, &all.collect::<Vec<_>>());
            ssh.run_within(
                "sudo ./compose -f two.yaml down; sudo ./compose -f one.yaml down",
                BOOT,
            )
            .unwrap();
            found.retain(|line| !line.contains("the name"));
            &found | &names
        });

        steps.step("the cluster, on two", || {
            for file in &files {
                deploy(&hosting, file);
            }
            let placed = services().map(|((stack, file), key)| {
                let is_first = file["services"][key]["deploy"] == service_on(1)["deploy"];
                (stack, key, if is_first { 1 } else { 2 }, format!("{key}.{stack}-1"))
            });
            assert_eq!(connections(pair, &placed.collect::<Vec<_>>()), expected, "{files:?}");
            say(&format!("  {} of 51 connect", expected.len()));
            hosting.run("corebox destroy two; corebox destroy one").unwrap();
        });
    }
}
