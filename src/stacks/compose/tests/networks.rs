//! The networks of isolated stacks.

use super::*;

fn isolated() -> Request {
    Request { isolates: Some(true), ..Request::default() }
}

fn refusal(input: impl Into<Input>, text: &str) -> String {
    let stack = stack_of(input, &[("c.yaml", text)]);
    stack.notes.refusals.iter().map(Note::to_string).collect()
}

const TIERS: &str = r#"
services:
  db: {image: a, networks: [back], ports: ["5432:5432"]}
  job: {image: a, networks: {back: , front: {aliases: [task]}}, x-service: {Job: true}}
  old: {image: a, network_mode: bridge}
  web: {image: a, x-service: {MachinePorts: 9100}}
networks:
  front: {name: edge}
  back: {internal: true}
"#;

#[test]
fn internal_network_isolates_a_stack_and_publishes_no_port() {
    let stack = stack_of(Request::default(), &[("c.yaml", TIERS)]);
    let [db, job, old, web] = &texts(&stack)[..] else { panic!("it has four services") };

    has_all(db, &["--network fl-${FLEET_BRIDGE} ", "Networks=shop_back\nInternal=shop_back\n"]);
    has_all(job, &["Networks=edge\nNetworks=shop_back\nInternal=shop_back\n"]);
    has_all(old, &["Networks=shop_bridge\n"]);
    has_all(web, &["Networks=shop_default\n", "MachinePorts=9100\n"]);
    assert!(!db.contains("5432") && said(&stack).contains("db.ports"), "{}", said(&stack));

    let shared = Request { isolates: Some(false), ..Request::default() };
    assert!(refusal(shared, TIERS).contains("networks.back: `internal` needs an isolated stack"));
}

#[test]
fn external_network_must_exist_and_keeps_its_meaning() {
    let text = "services: {a: {image: a, networks: [db]}}\nnetworks: {db: {external: true}}";
    let with = |networks| Input(isolated(), Known { networks: Some(networks), ..Known::default() });
    let why = refusal(with(BTreeMap::new()), text);
    assert!(why.contains("c.yaml:2: networks.db: no isolated stack has the network `db`"), "{why}");

    let db = |is_internal| {
        let (owners, users) =
            ([("data".to_owned(), is_internal)].into(), [("shop".to_owned(), true)].into());
        with([("db".to_owned(), DeployedNetwork { owners, users })].into())
    };
    assert!(!texts(&stack_of(db(false), &[("c.yaml", text)]))[0].contains("Internal="));
    has_all(
        &texts(&stack_of(db(true), &[("c.yaml", text)]))[0],
        &[
            "X-External-Network=db\n",
            "--dns-search shop.service.cluster --dns-search data.service.cluster ",
            "Networks=db\nInternal=db\n",
        ],
    );
}

#[test]
fn restriction_that_would_not_hold_is_refused() {
    for (network, expected) in [
        ("other: {}", "the top-level `networks` lacks `n`"),
        ("n: {name: a b}", "the name of a network has"),
        ("n: {external: true, name: host}", "write `network_mode: host`"),
        (
            "n: {driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}}",
            "ipv4` is not",
        ),
        ("n: {driver: macvlan}", "cannot be a LAN"),
        ("n: {driver: weave}", "networks.n.driver: this key is not supported"),
        ("n: {intrenal: true}", "networks.n.intrenal: this key is not supported"),
        ("n: {driver_opts: {com.docker.network.bridge.enable_icc: 'false'}}", "enable_icc` is not"),
    ] {
        let text = format!("services: {{a: {{image: a, networks: [n]}}}}\nnetworks: {{{network}}}");
        let why = refusal(isolated(), &text);
        assert!(why.contains(expected), "{network}: {why}");
    }
}

#[test]
fn container_that_counts_as_the_machine_is_named() {
    for keys in ["network_mode: host", "privileged: true", "volumes: ['/var/run/docker.sock:/s']"] {
        assert!(said(&one(isolated(), keys)).contains("no network confines it"), "{keys}");
        assert!(!said(&one(Request::default(), keys)).contains("confines"), "{keys}");
    }
}
