//! Labels for Traefik that vulcand has no direct counterpart for.

use super::*;

const RULE: &str = "http.routers.a.rule=Host(`a`)";

fn with_labels(labels: &[&str]) -> Stack {
    let labels: Vec<_> = labels.iter().map(|label| format!("'traefik.{label}'")).collect();
    one(Request::default(), &format!("labels: [{}]", labels.join(", ")))
}

/// Translates a router with the middleware `m`.
fn with_middleware(settings: &[&str]) -> Stack {
    let labels: Vec<_> =
        settings.iter().map(|setting| format!("http.middlewares.{setting}")).collect();
    let labels: Vec<_> = labels.iter().map(String::as_str).collect();
    with_labels(&[&[RULE, "http.routers.a.middlewares=m"], &labels[..]].concat())
}

#[test]
fn chain_brings_its_guards_and_headers() {
    let stack = with_middleware(&[
        "m.chain.middlewares=office,head@docker",
        "office.ipallowlist.sourcerange=10.0.0.0/8",
        "head.headers.stsSeconds=60",
        "head.headers.stsPreload=true",
        "head.headers.frameDeny=true",
        "head.headers.customFrameOptionsValue=SAMEORIGIN",
        "head.headers.browserXssFilter=false",
    ]);
    let file = &stack.services[0].file;
    assert!(file.values("X-Service", "Allow").eq(["10.0.0.0/8"]));
    assert!(
        file.values("X-Service", "ResponseHeader")
            .eq(["Strict-Transport-Security: max-age=60; preload", "X-Frame-Options: SAMEORIGIN"])
    );
}

#[test]
fn only_what_restricts_nobody_is_dropped() {
    for setting in [
        "m.redirectregex.regex=/.well-known/carddav",
        "m.buffering.retryexpression=x",
        "m.headers.accesscontrolmaxage=1",
    ] {
        let stack = with_middleware(&[setting]);
        has_all(
            &format!("{}{}", texts(&stack)[0], said(&stack)),
            &["Route=", "has no effect here"],
        );
    }
    for setting in [
        "m.redirectregex.regex=/admin",
        "m.headers.allowedhosts=a",
        "m.ratelimit.average=1",
        "m.digestauth.users=a",
        "m.chain.middlewares=m",
        "m.chain.middlewares=login@file",
    ] {
        assert_eq!(with_middleware(&[setting]).notes.refusals.len(), 1, "{setting}");
    }
}

#[test]
fn router_with_an_unknown_redirect_serves_nothing() {
    let labels =
        [RULE, "http.routers.a.entrypoints=web", "http.routers.a.middlewares=https-redirect@file"];
    assert!(!texts(&with_labels(&labels))[0].contains("Route="));
    assert!(with_labels(&[&labels[..], &["http.routers.a.tls=true"]].concat()).services.is_empty());
}

#[test]
fn route_without_a_port_is_told_its_guess() {
    let stack = with_labels(&[RULE, "tcp.routers.b.rule=HostSNI(`*`)"]);
    has_all(&texts(&stack)[0], &["Port=80\n"]);
    has_all(&said(&stack), &["leads to port 80", "routes only HTTP"]);

    let keys = format!("expose: [10000, 9000], labels: ['traefik.{RULE}']");
    has_all(&texts(&one(Request::default(), &keys))[0], &["Port=9000\n"]);
}

#[test]
fn labels_of_version_1_keep_their_guards() {
    let labels = [
        "frontend.rule=Host:a, b;PathPrefix:/x",
        "port=81",
        "backend=a",
        "frontend.whiteList.sourceRange=10.0.0.0/8",
    ];
    has_all(
        &texts(&with_labels(&labels))[0],
        &[
            "Route=(Host(`a`) || Host(`b`)) && PathPrefix(`/x`)\n",
            "Allow=10.0.0.0/8\n",
            "Port=81\n",
        ],
    );
    for label in ["frontend.auth.forward.address=x", "frontend.rule=PathPrefixStrip:/x"] {
        assert!(with_labels(&["port=81", label]).services.is_empty(), "{label}");
    }
}

#[test]
fn routers_with_other_settings_become_further_routes() {
    let stack = with_labels(&[
        "http.routers.a.rule=Host(`a.x`) || Host(`www.a.x`)",
        "http.routers.a.middlewares=www,zip",
        "http.routers.a.service=site",
        "http.routers.b_1.rule=Host(`a.x`) && PathPrefix(`/admin`)",
        "http.routers.b_1.middlewares=office,small",
        "http.routers.b_1.service=admin",
        "http.services.site.loadbalancer.server.port=80",
        "http.services.admin.loadbalancer.server.port=81",
        "http.middlewares.www.redirectregex.regex=^https://www\\.(.*)",
        "http.middlewares.www.redirectregex.replacement=https://$${1}",
        "http.middlewares.www.redirectregex.permanent=true",
        "http.middlewares.zip.compress=true",
        "http.middlewares.office.ipallowlist.sourcerange=10.0.0.0/8",
        "http.middlewares.small.buffering.maxRequestBodyBytes=1000",
    ]);
    has_all(
        &format!("{}{}", said(&stack), texts(&stack).concat()),
        &[
            "Port=80\nCompress=true\nRedirectRegex=^https://www\\.(.*) https://${1}\n",
            "Route.b-1=Host(`a.x`) && PathPrefix(`/admin`)\nAllow.b-1=10.0.0.0/8\nPort.b-1=81\nMaxBodySize.b-1=1000\n",
        ],
    );
}

#[test]
fn routers_with_one_rule_may_differ_only_in_extras() {
    let with = |middleware| {
        with_labels(&[
            RULE,
            "http.routers.b.rule=Host(`a`)",
            "http.routers.b.middlewares=m",
            middleware,
        ])
    };
    has_all(&texts(&with("http.middlewares.m.compress"))[0], &["Route=Host(`a`)\nCompress=true\n"]);
    has_all(
        &format!("{:?}", with("http.middlewares.m.ipallowlist.sourcerange=::1").notes.refusals),
        &["need the same middlewares"],
    );
}
