//! Keys that have an effect on the unit, or get a warning.

use super::*;

#[test]
fn exit_with_0_ends_a_service_unless_it_always_restarts() {
    for (keys, policy) in [
        ("restart: on-failure", "on-failure"),
        ("restart: 'on-failure:3'", "on-failure"),
        ("restart: always, deploy: {restart_policy: {condition: on-failure}}", "on-failure"),
        ("restart: 'no'", "on-failure"),
        ("restart: unless-stopped", "always"),
        ("command: seed", "always"),
    ] {
        has_all(&texts(&one(Request::default(), keys))[0], &[&format!("Restart={policy}\n")]);
    }
}

#[test]
fn command_that_would_loop_gets_a_warning() {
    let warns = |service: &str| {
        let stack =
            stack_of(Request::default(), &[("c.yaml", &format!("services: {{{service}}}"))]);
        said(&stack).contains("starts again whenever it ends")
    };
    for service in
        ["a: {image: a, command: load}", "db-init: {image: a}", "a: {image: 'busybox:1'}"]
    {
        assert!(warns(service), "{service}");
    }
    for keys in ["", "command: serve", "command: x, expose: [80]", "command: x, restart: always"] {
        assert!(!warns(&format!("a: {{image: a, {keys}}}")), "{keys}");
    }
}

#[test]
fn each_name_of_a_container_leads_to_itself() {
    let hosts = |keys: &str| {
        let text = texts(&one(Request::default(), keys)).concat();
        let all = text.split("--add-host ").skip(1).filter_map(|rest| rest.split(' ').next());
        all.collect::<Vec<_>>().join(" ")
    };
    assert_eq!(
        hosts("container_name: My_App, networks: {n: {aliases: [x]}}"),
        "my_app:0.0.0.0 x:0.0.0.0"
    );
    assert_eq!(hosts("hostname: mail.example, container_name: mail"), "a:0.0.0.0");
    assert_eq!(hosts("container_name: x, extra_hosts: ['x:192.0.2.1']"), "x:192.0.2.1");
    assert_eq!(hosts("container_name: a") + &hosts("container_name: x, network_mode: host"), "");
}

#[test]
fn check_of_an_image_counts_beside_the_port_unless_it_serves_already() {
    const ROUTE: &str = "expose: [80], x-service: {Route: 'Host(`a`)'}";
    let checked = |stamp: Option<&str>, known| {
        let image = Image { has_check: true, stamp: stamp.map(str::to_owned), ..Image::default() };
        Known { images: [("a".to_owned(), image)].into(), ..known }
    };
    let has_both = |stack: &Stack| {
        texts(stack)[0].contains(".State.Health") && texts(stack)[0].contains("/dev/tcp/$0/80")
    };

    let new = one(checked(None, Known::default()), ROUTE);
    assert!(has_both(&new));
    assert_eq!(texts(&one(after(&new), ROUTE)), texts(&new));
    assert!(!has_both(&one(
        checked(None, Known::default()),
        &format!("{ROUTE}, healthcheck: {{disable: true}}")
    )));

    let old = one(Request::default(), ROUTE);
    let again = one(checked(None, after(&old)), ROUTE);
    assert_eq!(texts(&again), texts(&old));
    has_all(&said(&again), &["only its port is checked"]);
    assert!(!has_both(&one(checked(None, after(&old)), &format!("{ROUTE}, user: u"))));
    assert!(has_both(&one(checked(Some("new"), after(&old)), ROUTE)));
}

#[test]
fn key_without_its_effect_gets_a_warning() {
    for (keys, key) in [
        ("depends_on: {b: {condition: service_completed_succesfully}}", "depends_on.b.condition"),
        ("depends_on: {b: {restart: true}}", "depends_on.b.restart"),
        ("pull_policy: daily", "pull_policy"),
        ("restart: allways", "restart"),
        ("restart: 'on-failure:3'", "restart"),
        ("deploy: {restart_policy: {max_attempts: 3}}", "deploy.restart_policy.max_attempts"),
        ("ports: [{target: 1, mode: ingress}]", "ports.mode"),
        ("volumes: [{type: tmpfs, target: /t, read_only: true}]", "volumes.read_only"),
        ("configs: [{source: c, taget: /c}]", "configs.taget"),
        ("pull_policy: missing, depends_on: {b: {condition: service_started, restart: false}}", ""),
    ] {
        let text = format!(
            "services: {{a: {{image: a, {keys}}}, b: {{image: b}}}}\nconfigs: {{c: {{content: c}}}}"
        );
        let warnings = stack_of(Request::default(), &[("c.yaml", &text)]).notes.warnings;
        let found: String =
            warnings.iter().map(|note| note.key.replace("services.a.", "")).collect();
        assert_eq!(found, key, "{keys}");
    }
}

#[test]
fn own_proxy_is_told_the_way_to_its_ports() {
    let is_told = |keys| said(&one(Request::default(), keys)).contains("`vctl acme rm`");
    assert!(["ports: [80:8080]", "ports: ['127.0.0.1:440-449:440-449']"].into_iter().all(is_told));
    assert!(!["ports: [8080:80]", "ports: [80]", "ports: [443:443/udp]"].into_iter().any(is_told));
}

#[test]
fn line_with_the_resolver_of_docker_is_named() {
    let text = "services: {a: {image: a, volumes: ['./n.conf:/n.conf:ro']}}";
    let stack = stack_of(
        Request::default(),
        &[("c.yaml", text), ("n.conf", "# 127.0.0.11\nresolver 127.0.0.11;")],
    );
    has_all(&said(&stack), &["/shop/n.conf:2: ", "`app.shop.service.cluster`"]);
    has_all(&said(&one(Request::default(), "command: [zammad-nginx]")), &["needs whole names"]);
}

#[test]
fn constraints_of_swarm_become_metadata_or_a_warning() {
    let with = |list: &str| {
        one(
            Request::default(),
            &format!("dns: 192.0.2.1, deploy: {{placement: {{constraints: [{list}]}}}}"),
        )
    };
    let stack = with(
        "node.role != manager, node.platform.os==linux, node.Labels.Disk == ssd, node.hostname == one",
    );
    assert!(
        stack.services[0]
            .file
            .values("X-Fleet", "MachineMetadata")
            .eq(["Disk=ssd", "hostname=one"])
    );
    has_all(
        &said(&stack),
        &["no machine manages a Swarm", "`hostname=one`", "services.a.dns: it has no effect"],
    );
    assert!(!texts(&stack)[0].contains("192.0.2.1"));

    for list in
        ["node.labels.a != b", "node.platform.os == windows", "node.id == 1", "node.labels.a"]
    {
        assert_eq!(with(list).notes.refusals.len(), 1, "{list}");
    }
}

#[test]
fn peers_get_names_volumes_and_machines_of_their_own() {
    let file = |more: &str| {
        let db = "db: {image: a, volumes: ['v:/v'], scale: 3, x-service: {Peers: true}}";
        format!("{{name: pg, services: {{{db}, {more}}}, volumes: {{v: }}}}")
    };
    let stack = stack_of(Request::default(), &[("c.yaml", &file("web: {image: a}"))]);
    let lines =
        ["--hostname %i.db.pg.service.cluster", "-v pg_v-%i:/v", "Conflicts=%p@*", "Peers=true"];
    has_all(&texts(&stack)[0], &lines);

    let db = &stack.services[0];
    let data = fleet_api::wire::service::all_data(&db.unit, &db.file);
    assert_eq!(Vec::from_iter(data), ["pg_v-1", "pg_v-2", "pg_v-3"]);

    let shared = file("dump: {image: a, volumes: ['v:/v']}");
    let refusal =
        format!("{:?}", stack_of(Request::default(), &[("c.yaml", &shared)]).notes.refusals);
    assert!(refusal.contains("each instance of `db` has a volume `pg_v` of its own"), "{refusal}");
}

#[test]
fn empty_host_is_refused_and_an_empty_option_is_not_set() {
    let route = |more: &str| format!("expose: [80], x-service: {{Route: 'Host(`a`)'{more}}}");
    let refusal =
        |keys: &str| one(Request::default(), keys).notes.refusals.pop_first().unwrap().text;
    for host in ["`${DOMAIN}`", "`a`) || Host(``"] {
        assert!(refusal(&route("").replace("`a`", host)).contains("empty host"), "{host}");
    }
    assert!(refusal(&route(", Login: '${LOGIN}'")).contains("`Login`"), "it has no default");

    let open = texts(&one(Request::default(), &route(", Login: '${LOGIN:-}', Allow: ['']")));
    assert_eq!(open, texts(&one(Request::default(), &route(""))));
}

#[test]
fn volume_is_shared_if_it_is_external_or_says_so() {
    let text = "services: {a: {image: a, volumes: [own:/a, outer:/b, marked:/c, /srv/own:/d, \
                {type: bind, source: /srv/marked, target: /e, x-shared: true}]}}\n\
                volumes: {own: {name: own}, outer: {external: true}, marked: {name: marked, x-shared: true}}";
    let stack = stack_of(Request::default(), &[("c.yaml", text)]);
    assert_eq!(Vec::from_iter(&stack.services[0].shared), ["/srv/marked", "marked", "outer"]);
}
