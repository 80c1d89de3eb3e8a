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
