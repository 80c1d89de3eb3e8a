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
