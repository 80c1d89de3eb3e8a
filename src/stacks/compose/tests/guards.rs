//! The guards that a translation adds, and the values that it does not show.

use super::*;

#[test]
fn shown_units_have_no_value_from_outside_of_the_file() {
    let text = "services: {a: {image: a, env_file: e, environment: {A: 'x${A}', C: , PLAIN: seen},
        entrypoint: '${A} run', command: 'serve ${A}', healthcheck: {test: 'ping ${A}'}}}";
    let shown = |masks| {
        let request = Request {
            masks,
            variables: [("C".into(), "marker".into())].into(),
            ..Request::default()
        };
        texts(&stack_of(request, &[("c.yaml", text), (".env", "A=marker"), ("e", "B=marker")]))
            .concat()
    };

    assert_eq!([true, false].map(|masks| shown(masks).matches("marker").count()), [0, 6]);
    has_all(&shown(true), &["A=(hidden)", "PLAIN=seen"]);
}

#[test]
fn label_for_tls_keeps_a_route_off_plain_text() {
    for (label, is_guarded) in [
        ("tls=true", true),
        ("tls", true),
        ("tls.certresolver=le", true),
        ("tls=false", false),
        ("entrypoints=websecure", true),
        ("entrypoints=web", false),
    ] {
        let keys = format!(
            "labels: ['traefik.http.routers.a.rule=Host(`a`)', traefik.http.routers.a.{label}]"
        );
        assert_eq!(
            texts(&one(Request::default(), &keys))[0].contains("HTTPS=auto\n"),
            is_guarded,
            "{label}"
        );
    }
}

#[test]
fn deployed_container_becomes_a_stranger_only_for_a_reason() {
    let request = || Request { isolates: Some(true), ..Request::default() };
    let new = &one(request(), "").services[0];
    let deployed = BTreeMap::from([(new.unit.to_string(), new.file.without("Unit", "X-Stranger"))]);
    let is_stranger = |privileged, keys| {
        let known = Known { deployed: deployed.clone(), privileged, ..Known::default() };
        texts(&one(Input(request(), known), keys))[0].contains("X-Stranger=true\n")
    };

    assert!(!is_stranger([].into(), ""));
    assert!(
        is_stranger([].into(), "labels: [new]") && is_stranger([new.unit.to_string()].into(), "")
    );
}

const PRIVATE: &str =
    "services: {a: {image: 'a:${TAG}', user: '${A}', labels: {token: 'x${A}', open: seen},
    entrypoint: ['${A}'], command: [serve, '${B}'], healthcheck: {test: 'ping ${A}'},
    configs: [c], volumes: ['./key.pem:/key.pem:ro', 'share:/share']}}
configs: {c: {content: '${A}'}}
volumes: {share: {driver_opts: {type: cifs, device: //nas/a, o: 'password=${A}'}}}";

fn with_private_values(known: Known, tag: &str) -> Stack {
    let variables = format!("A=marker\nTAG={tag}\nB='a \"marker\" $1 `2` \\ '");
    let key = "-----BEGIN PRIVATE KEY-----\nmarker";
    stack_of(known, &[("c.yaml", PRIVATE), (".env", &variables), ("key.pem", key)])
}

#[test]
fn private_values_and_files_are_only_in_secrets() {
    let stack = with_private_values(Known { salt: Some(vec![1]), ..Known::default() }, "1");
    let (text, service) = (&texts(&stack)[0], &stack.services[0]);

    assert!(!text.contains("marker") && !text.contains("StandardInputData"), "{text}");
    has_all(
        text,
        &["--label open=seen", "\"token=${COREBOX_VALUE_", "a:1 serve \"${COREBOX_VALUE_6}\""],
    );
    has_all(
        text,
        &["\nEnvironmentFile=-/run/fleet/secrets/%n/shop.a--values.", "=exec:. /run/fleet/"],
    );
    assert_eq!(Vec::from_iter(&service.public), ["TAG"]);

    let secrets: Vec<_> =
        service.secrets.values().map(|it| String::from_utf8_lossy(&it.0)).collect();
    assert_eq!(Vec::from_iter(secrets.iter().map(|it| it.matches("marker").count())), [2, 6]);
    has_all(&secrets[1], &["COREBOX_VALUE_6=\"a \\\"marker\\\" \\$1 \\`2\\` \\\\ \"\n"]);
}

#[test]
fn unit_with_private_values_stays_until_its_next_change() {
    let open = with_private_values(Known::default(), "1");
    let known = || Known { salt: Some(vec![1]), ..after(&open) };

    let same = with_private_values(known(), "1");
    assert_eq!(texts(&same), texts(&open));
    assert!(same.services[0].secrets.is_empty() && said(&same).contains("workers can read"));
    assert!(!texts(&with_private_values(known(), "2"))[0].contains("marker"));
}

#[test]
fn variable_with_several_lines_reaches_no_program_of_the_machine_if_confined() {
    let input = Input(
        Request { is_confined: true, ..Request::default() },
        Known { salt: Some(vec![1]), ..Known::default() },
    );
    let file = "services: {a: {image: web, environment: [LD_PRELOAD]}}";
    let stack = stack_of(input, &[("c.yaml", file), (".env", "LD_PRELOAD=\"/marker:\\n\"")]);

    let text = &texts(&stack)[0];
    has_all(text, &["ExecStart=/usr/bin/docker run", "\"LD_PRELOAD=${COREBOX_VALUE_1}\""]);
    assert!(!text.contains("marker"), "{text}");
}
