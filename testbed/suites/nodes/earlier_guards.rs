//! A cluster of 0.3.0 that relies on its open defaults, through its update.

use testbed::hosting::Hosting;
use testbed::machine::Machine as _;
use testbed::net::Net;
use testbed::nodes::Node;
use testbed::operator::with_agent;
use testbed::progress::Steps;
use testbed::registry;

use super::{BOOT, LOGIN, SHUTDOWN};

/// `dash` has a login on a private name and a port that the firewall closes. `probe` uses both.
fn stacks() -> String {
    let usual = "image: coreos/example, x-service: {HealthyAfter: 0";
    let route = format!(
        r#"Route: "Host(`dash.internal`)", Port: 80, Login: "{}""#,
        LOGIN.replace('$', "$$")
    );
    format!(
        "echo '{{name: dash, services: {{web: {{ports: [8080:80], {usual}, {route}}}}}}}}}' > dash.yaml
        echo '{{name: probe, services: {{app: {{{usual}}}}}}}}}' > probe.yaml"
    )
}

#[test]
fn soak_guards_stop_nothing_on_the_disk_of_00fe681e_until_the_next_deploy() {
    let steps = Steps::default();
    let released = testbed::from_xtask("COREBOX_RELEASED").unwrap().join("00fe681e");
    let earlier = format!("'{}/corebox'", released.display());
    let Hosting { cluster, operator } = Hosting::empty().unwrap();
    let member = Net::address(1);

    let run = |script: &str| operator.run(&with_agent(&format!("exec 2>&1; {script}"))).unwrap();
    let until = |script: &str| operator.until(&with_agent(script), BOOT).unwrap();
    let as_job = "XDG_CONFIG_HOME=$PWD/job";
    let site_answers = |status: u16| {
        until(&format!(
            "curl -so /dev/null -w '%{{http_code}}' -u ada:secret -H 'Host: dash.internal' {member} | grep {status}"
        ));
    };
    let probe = format!("for at in {member} {}; do
        fleetctl exec -T app.probe -- wget -T 2 -qO /dev/null http://$at:8080/ < /dev/null && exit; done; exit 1", Net::address(2));
    let works = || {
        site_answers(200);
        until(&probe);
        until("fleetctl list-machines --no-legend | wc -l | grep -x 2");
    };

    let mut nodes = steps.step("0.3.0 has a worker, a token, a CI job and a login in plain text", || {
        run(&format!("{earlier} cluster new shop --members {member} --acme; {}", stacks()));
        let nodes = [(1, "member"), (2, "worker")].map(|(number, kind)| {
            let config = operator.config(kind).unwrap() + &registry::write_files();
            let mut node = Node::create(cluster.lab(), number, &config).unwrap().with_docker().unwrap();
            node.switch_to(&released.join("image")).unwrap();
            node.power_on().unwrap();
            node.ssh().start_docker(BOOT).unwrap();
            node
        });

        until("fleetctl list-machines --no-legend | wc -l | grep -x 2");
        run(&format!(
            "{earlier} token new; {earlier} access add ci --role admin | {as_job} {earlier} context import shop
            {earlier} deploy dash.yaml; {earlier} deploy probe.yaml"
        ));
        works();
        nodes
    });
    for node in &mut nodes {
        steps.step("a machine updates, and all works as before", || {
            node.restart_into(&testbed::vm::image_folder().unwrap(), SHUTDOWN).unwrap();
            node.ssh().start_docker(BOOT).unwrap();
            works();
        });
    }

    steps.step("the status names each hole", || {
        assert_eq!(run("corebox token list | grep -c never"), "2\n");
        for line in [
            "^https: .*web.dash takes its login in plain text",
            "^isolation: app.probe counts as its machine, and so reaches port 8080 of web.dash",
            "^machines .*lets workers join.*lets workers join",
        ] {
            until(&format!("corebox status | tee /dev/stderr | grep '{line}'"));
        }
    });
    steps.step("the next deploys close them", || {
        assert!(
            run(&format!("{as_job} corebox deploy probe.yaml"))
                .contains("app.probe becomes an external client")
        );
        assert!(operator.refused(&with_agent(&probe)).unwrap().contains("timed out"));

        let why = operator.refused(&format!("{as_job} corebox deploy dash.yaml")).unwrap();
        assert!(why.contains("dash.internal has no certificate"), "{why}");
        site_answers(200);
        run(&format!("{as_job} corebox deploy --yes dash.yaml"));
        site_answers(403);

        run("sed -i 's/Port: 80/&, HTTPS: optional/' dash.yaml; corebox deploy dash.yaml");
        site_answers(200);
        until("corebox status >&2");
    });
}
