//! Commands of the role `deploy`, also those that our own client would not send.

use serde_json::{Value, json};

use super::copies::expect;
use super::networks::with_flannel;
use super::releases::{record, running};
use super::sites::Sites;
use super::*;
use crate::command_line::Invocation;
use crate::connect::Connections;
use crate::delegated::command::carry_out;
use crate::delegated::messages::Command;
use crate::session::Session;
use crate::shell::Shells;
use base::cli::output::Output;
use rpc::wire::calls::Deployer;
use rpc::wire::scope::Scope;
use rpc::wire::trust::SECRETS;

const QUICK: &str = "x-service: {HealthyAfter: 0, StartGrace: 0}";
const ROUTED: &str = "HealthyAfter: 0, HealthCheck: 'exec:pass', Port: 80";

/// Returns the message that a client makes of a command line.
async fn message(sites: &Sites, typed: &str) -> Value {
    let Invocation::Operation(_, operation) = crate::daily::invocation(typed) else { panic!() };
    let connections = Connections {
        client: sites.node().as_cluster().await.0.fleet,
        shells: Shells::default(),
        vault: None,
    };
    json!(Session::new(connections, Output::kept().0).command_for(operation).await.unwrap())
}

/// Runs a message for the context `ci`.
async fn send(sites: &Sites, message: Value) -> (u8, String) {
    let patterns = |all: [&str; 2]| all.map(str::to_owned).to_vec();
    let scope = Scope {
        stacks: patterns(["shop", "shop-pr-*"]),
        hosts: patterns(["*.shop.example", "api.example"]),
    };
    let ((cluster, _tasks), (output, kept)) = (sites.node().as_cluster().await, Output::kept());

    let deployer = Deployer { name: "ci".to_owned(), scope };
    let command = serde_json::from_value(message).unwrap();
    let exit = sites.during(Box::pin(carry_out(cluster, deployer, command, output))).await;
    (exit.code(), kept.out() + &kept.err())
}

async fn ci(sites: &Sites, typed: &str) -> (u8, String) {
    send(sites, message(sites, typed).await).await
}

/// Writes a Compose file whose service `web` has some keys, and returns the command that deploys it.
fn deploy(sites: &Sites, stack: &str, keys: &str, rest: &str) -> String {
    let quick = if keys.contains("x-service") { "" } else { QUICK };
    let image = if keys.contains("image:") { "" } else { "image: db:1," };
    sites.registry.lock().insert("db:1".to_owned(), 'a');

    let text = format!("name: {stack}\nservices: {{web: {{{image} {keys} {quick}}}}}\n{rest}");
    format!("deploy --yes {}", sites.node().file("c.yaml", &text))
}

async fn admin(sites: &Sites, stack: &str, keys: &str, rest: &str) {
    let typed = deploy(sites, stack, keys, rest) + " --isolate";
    expect(sites.fleetctl(&typed).await, 0, "Deploying release");
}

#[tokio::test(start_paused = true)]
async fn role_runs_its_own_stacks_and_sees_no_others() {
    let sites = with_flannel(2).await;
    admin(&sites, "bank", "", "").await;
    let namesake = sites
        .node()
        .file("plain.shop@.service", "[Service]\nExecStart=/a\n[X-Service]\nHealthyAfter=0");
    expect(sites.fleetctl(&format!("deploy {namesake}")).await, 0, "runs version 1");

    for version in ["1", "2"] {
        let keys = format!("environment: [V={version}], cap_drop: [ALL], cap_add: [CHOWN],");
        expect(ci(&sites, &deploy(&sites, "shop", &keys, "")).await, 0, "Deploying release");
    }
    assert!(running(&sites).contains("web=2 isolated"));
    assert!(record(&sites, "shop").await.releases[1].by.starts_with("ci ("));
    expect(ci(&sites, "rollback shop").await, 0, "Returning shop to release 1");
    expect(ci(&sites, "scale web.shop 2").await, 0, "2 of 2 instances");
    expect(ci(&sites, "rollback web.shop").await, 1, "only whole stacks");

    let (_, listing) = ci(&sites, "ps --all").await;
    assert!(
        listing.contains("web.shop") && !listing.contains("bank") && !listing.contains("plain")
    );
    let before = running(&sites);
    for verb in ["ps", "logs", "history", "stop", "restart", "rollback", "destroy --yes"] {
        for name in ["bank", "web.bank", "web.bank@1", "web.shop.bank", "WEB.BANK@.service"] {
            expect(ci(&sites, &format!("{verb} {name}")).await, 1, "may not use the stack bank");
        }
        for name in ["plain.shop", "plain.shop@1", "plain.shop@1.service"] {
            expect(ci(&sites, &format!("{verb} {name}")).await, 1, "There is no service");
        }
    }
    expect(ci(&sites, &deploy(&sites, "bank", "", "")).await, 1, "may not use the stack bank");

    let mut all_services = message(&sites, "stop shop").await;
    all_services["work"]["onSubject"][0] = json!({"name": null, "project": null});
    expect(send(&sites, all_services).await, 1, "may not use the stack");
    assert_eq!(running(&sites), before);
    expect(ci(&sites, "destroy shop").await, 0, "Destroyed web.shop");
}

#[tokio::test(start_paused = true)]
async fn key_that_reaches_beyond_its_container_is_refused() {
    let sites = with_flannel(1).await;
    sites.registry.lock().insert("db:volume".to_owned(), 'b');
    let top = "volumes: {one: , bound: {driver_opts: {type: none, o: bind, device: /etc}}}";

    for keys in [
        "privileged: true",
        "cap_add: [CHOWN, SYS_ADMIN]",
        "cap_add: [ALL]",
        "devices: [/dev/sda]",
        "device_cgroup_rules: ['b *:* rwm']",
        "annotations: {org.systemd.property.ExecStartPre: x}",
        "cgroup: host",
        "ipc: host",
        "pid: host",
        "network_mode: host",
        "oom_score_adj: -1000",
        "security_opt: ['seccomp=unconfined']",
        "ulimits: {rtprio: 99}",
        "volumes: ['/:/host:ro']",
        "volumes: [/var/run/docker.sock:/s]",
        "volumes: [{type: bind, source: /srv, target: /s}]",
        "volumes: [bound:/etc2]",
        "volumes: ['one:/a,type=bind,src=/']",
        "image: db:volume, volumes: [./files:/var/lib]",
        "volumes: [./files:/a], deploy: {mode: global}",
        "ports: ['0-3000:80']",
        "pull_policy: never",
        "image: 3fa9",
        "image: 'sha256:3fa9'",
        "image: '127.0.0.1:2385/bank-web'",
        "image: 'localhost:02385/bank-web'",
        "x-service: {HealthCheck: 'exec:id'}",
        "x-service: {HealthCheck: 'http://192.0.2.1/'}",
        "x-service: {Data: bank_db}",
        "x-service: {Container: web.bank-1}",
        "x-service: {Names: db.bank}",
        "x-service: {Publish: 22}",
        "x-service: {MachinePorts: 2379}",
        "network_mode: none, x-service: {Port: 8182, Route: 'Host(`a.shop.example`)'}",
    ] {
        let said = ci(&sites, &deploy(&sites, "shop", &format!("{keys},"), top)).await;
        assert!(said.0 == 1 && said.1.contains("c.yaml:"), "{keys}: {said:?}");
        assert!(said.1.contains("the role `deploy` may not"), "{keys}: {said:?}");
    }

    let open = deploy(&sites, "shop", "", "") + " --isolate=false";
    expect(ci(&sites, &open).await, 1, "is not isolated");
    assert!(running(&sites).is_empty() && record(&sites, "shop").await.releases.is_empty());
}

#[tokio::test(start_paused = true)]
async fn names_of_others_are_refused_unless_an_admin_has_given_them() {
    let sites = with_flannel(2).await;
    let route = |rule: &str| format!("x-service: {{HealthyAfter: 0, Port: 80, Route: '{rule}'}},");
    let bank = format!(
        "volumes: [db:/a, up:/b], ports: ['9000:80'], x-service: {{{ROUTED}, Route: 'Host(`pay.shop.example`, `api.example`)'}},"
    );
    admin(&sites, "bank", &bank, "volumes: {db: , up: {name: shop_uploads}}").await;
    admin(&sites, "shop_b", "volumes: [db:/a],", "volumes: {db: }").await;
    expect(sites.fleetctl(&deploy(&sites, "shop_b", "", "")).await, 0, "Deploying release");
    // A stack with a long name has the start of its secrets in common with others.
    let twin = "shop.key.0123456789ab";
    for name in ["key", twin] {
        sites.cluster.keys.put(&format!("{SECRETS}/{name}"), Write::set("sealed")).await.unwrap();
    }

    let of_bank = "volumes: {a: {name: bank_db, external: true}}";
    for (keys, rest, why) in [
        ("volumes: ['a:/a:ro'],", of_bank, "`bank_db` is not this stack's own"),
        ("volumes: [a:/a], deploy: {mode: global},", "volumes: {a: {name: bank_db}}", "`bank_db`"),
        ("volumes: ['uploads:/a:ro'],", "volumes: {uploads: }", "`shop_uploads`"),
        ("volumes: [b_db:/a],", "volumes: {b_db: }", "`shop_b_db`"),
        ("volumes: [./a:/a, ./a/link:/b],", "", "shop/a/link` lies in"),
        ("networks: [a],", "networks: {a: {name: bank_default}}", "network `bank_default`"),
        ("secrets: [key],", "secrets: {key: {external: true}}", "secret `key`"),
        ("ports: ['443:80'],", "", "port 443"),
        ("ports: ['127.0.0.1:2385:80'],", "", "port 2385"),
        ("ports: ['9000:80'],", "", "port 9000"),
        ("ports: ['30080:80'],", "", "port 30080"),
        ("secrets: [key],", &format!("secrets: {{key: {{external: true, name: {twin}}}}}"), twin),
        (&route("Host(`bank.example`)"), "", "bank.example is not among"),
        (&route("Host(`pay.shop.example`) && PathPrefix(`/a`)"), "", "has a route of a stack"),
        (&route("Host(`a.shop.example`) || PathPrefix(`/`)"), "", "not for one host"),
        (&route("Host(`*.shop.example`)"), "", "not for one host"),
        (&route("Host(`%i.shop.example`)"), "", "not for one host"),
    ] {
        expect(ci(&sites, &deploy(&sites, "shop", keys, rest)).await, 1, why);
    }
    let take_over = deploy(&sites, "shop", &route("Host(`api.example`)"), "") + " --take-over";
    expect(ci(&sites, &take_over).await, 1, "web.bank belongs to somebody else");
    assert_eq!(record(&sites, "shop").await.releases, []);

    admin(&sites, "shop", "volumes: ['a:/a:ro'],", of_bank).await;
    let changed =
        deploy(&sites, "shop", "volumes: ['a:/b:ro', ./a:/c], ports: ['9001:80'],", of_bank);
    expect(ci(&sites, &changed).await, 0, "Deploying release 2");
    expect(ci(&sites, &deploy(&sites, "shop", "volumes: [a:/a],", of_bank)).await, 1, "only reads");

    // The link outlasts the container that has made it.
    expect(ci(&sites, "destroy shop").await, 0, "Destroyed");
    expect(ci(&sites, &deploy(&sites, "shop", "volumes: [./a/link:/b],", "")).await, 1, "lies in");
}

#[tokio::test(start_paused = true)]
async fn rollback_brings_back_nothing_that_an_admin_has_withdrawn() {
    let sites = with_flannel(1).await;
    admin(&sites, "shop", "privileged: true,", "").await;
    admin(&sites, "shop", "ports: ['25:25'],", "").await;
    admin(&sites, "shop", "environment: [V=3],", "").await;
    admin(&sites, "shop", "environment: [V=4],", "").await;

    expect(ci(&sites, "rollback shop 1").await, 1, "may have privileges");
    expect(ci(&sites, "rollback shop 2").await, 1, "port 25");
    expect(ci(&sites, "rollback shop 3").await, 0, "Returning shop to release 3");
}

#[tokio::test(start_paused = true)]
async fn member_trusts_nothing_in_a_message() {
    let sites = with_flannel(1).await;
    std::fs::create_dir(sites.node().folder.path().join("conf")).unwrap();
    sites.node().file("conf/a", "text");
    let typed = deploy(&sites, "shop", "build: ., volumes: ['./conf:/conf:ro'],", "");
    let honest = message(&sites, &typed).await;
    let changed = |field: &str, value: Value| {
        let mut message = honest.clone();
        *message["work"]["deploy"].pointer_mut(field).unwrap() = value;
        message
    };
    let conf = sites.node().folder.path().join("conf").display().to_string().replace('/', "~1");

    for (message, why) in [
        (changed("/request/name", json!("bank")), "may not use the stack bank"),
        (changed("/request/paths", json!(["/etc/compose.yaml"])), "has not sent it"),
        (changed("/request/envFiles", json!(["/etc/passwd"])), "has not sent it"),
        (changed("/request/registry", json!("-v/:")), "the role `deploy` may not"),
        (changed("/request/buildsAll", json!(true)), "Error building web"),
        (changed(&format!("/parcel/files/{conf}/0/directory"), json!([".."])), "is no name"),
    ] {
        expect(send(&sites, message).await, 1, why);
    }

    let mut unconfined = honest.clone();
    unconfined["work"]["deploy"]["request"]["isConfined"] = json!(false);
    assert!(serde_json::from_value::<Command>(unconfined).is_err());

    let stamped = changed("/request/stamp", json!("a\n[Service]\nExecStartPre=/bin/id"));
    expect(send(&sites, stamped).await, 0, "Deploying release 1");
    assert!(!sites.fleetctl("cat web.shop@.service").await.1.contains("/bin/id"));
}

#[tokio::test(start_paused = true)]
async fn client_sends_only_the_variables_that_its_files_name() {
    let sites = with_flannel(1).await;
    let sent = message(&sites, &deploy(&sites, "shop", "environment: [CARGO_PKG_NAME],", "")).await;

    let variables = &sent["work"]["deploy"]["request"]["variables"];
    assert_eq!(variables["CARGO_PKG_NAME"], "fleetctl");
    assert!(variables.get("PATH").is_none(), "{variables}");
}

#[tokio::test(start_paused = true)]
async fn repeated_message_only_tells_how_its_deploy_has_ended() {
    let sites = with_flannel(1).await;
    let first = message(&sites, &deploy(&sites, "shop", "", "")).await;
    let repeated = serde_json::from_value::<Command>(first.clone()).unwrap().repeated();

    expect(send(&sites, json!(repeated)).await, 1, "does not run this release");
    expect(send(&sites, first).await, 0, "Deploying release 1");
    expect(send(&sites, json!(repeated)).await, 0, "runs version 1");
}
