//! Deploys that isolate a stack, and those that are refused before anything changes.

use super::copies::{DB, expect};
use super::sites::Sites;
use rpc::keys::{Keys as _, Read, Write};
use rpc::wire::isolation::RANGE_KEY;

async fn set(sites: &Sites, key: &str, value: &str) {
    sites.cluster.keys.put(key, Write::set(value)).await.unwrap();
}

pub(super) async fn with_flannel(count: usize) -> Sites {
    let sites = Sites::new(count).await;
    let config = r#"{"Network": "10.42.0.0/16", "Backend": {"Type": "vxlan"}}"#;
    set(&sites, "/coreos.com/network/config", config).await;
    sites
}

async fn is_isolated(sites: &Sites) -> bool {
    sites.fleetctl("cat db.shop@.service").await.1.contains("Networks=shop_default")
}

async fn reboot(sites: &mut Sites, at: usize, settings: &[(&str, &str)]) {
    sites.cut_power(at).await;
    sites.boot(at, settings);
    sites.pass(15).await;
}

#[tokio::test(start_paused = true)]
async fn choice_holds_for_later_deploys_and_keeps_the_data() {
    let sites = with_flannel(2).await;
    let job = format!("{DB}, job: {{image: db, profiles: [rare], x-service: {{Job: true}}}}");
    expect(sites.deploy("", DB).await, 0, "runs version 1");
    assert!(!is_isolated(&sites).await);
    assert!(sites.cluster.keys.get(RANGE_KEY, Read::QUORUM).await.is_err());

    expect(sites.deploy("--isolate --plan", DB).await, 0, "all its services stop");
    expect(sites.deploy("--isolate", DB).await, 0, "The isolation of shop begins");
    expect(sites.deploy("", &DB.replace("1s", "2s")).await, 0, "runs version 2");
    assert!(is_isolated(&sites).await);
    assert!(sites.cluster.keys.get(RANGE_KEY, Read::QUORUM).await.is_ok());
    let starts = sites.starts.lock().clone();
    assert!(starts.windows(2).all(|pair| pair[1].found == Some(pair[0].written)), "{starts:?}");

    let two = format!("{DB}, web: {{image: db, x-service: {{HealthyAfter: 1s}}}}");
    expect(sites.deploy("", &two).await, 0, "web.shop@.service runs");
    expect(sites.fleetctl("scale web.shop 0").await, 0, "web.shop");
    expect(sites.deploy("--isolate=false", &two).await, 1, "web.shop@.service is scaled to 0");
    expect(sites.fleetctl("scale web.shop 3").await, 0, "3 of 3");
    for flag in ["--isolate=false", "--isolate"] {
        expect(sites.deploy(flag, &two).await, 0, "3 of 3");
    }
    expect(
        sites.deploy("--isolate=false", &job).await,
        1,
        "web.shop@.service is not deployed with it",
    );
    assert!(is_isolated(&sites).await);
    expect(sites.deploy("--isolate=false --prune", &job).await, 0, "The isolation of shop ends");
    assert!(!is_isolated(&sites).await);
}

#[tokio::test(start_paused = true)]
async fn default_is_only_for_new_stacks() {
    let mut sites = with_flannel(1).await;
    let anew = async |sites: &Sites| {
        expect(sites.fleetctl("destroy db.shop@.service").await, 0, "Destroyed");
        expect(sites.deploy("", DB).await, 0, "runs version 1");
        is_isolated(sites).await
    };
    expect(sites.deploy("", DB).await, 0, "runs version 1");

    reboot(&mut sites, 0, &[("FLEET_ISOLATE_STACKS", "true")]).await;
    expect(sites.deploy("", DB).await, 0, "runs version 1");
    assert!(!is_isolated(&sites).await);
    assert!(anew(&sites).await);
}

#[tokio::test(start_paused = true)]
async fn obstacles_are_named_before_anything_changes() {
    let sites = Sites::new(1).await;
    expect(sites.deploy("--isolate", DB).await, 1, "isolation needs flanneld");

    let mut sites = with_flannel(2).await;
    expect(sites.deploy("", DB).await, 0, "runs version 1");
    let many = format!("{DB}, web: {{image: db, deploy: {{replicas: 256}}}}");
    expect(sites.deploy("--isolate", &many).await, 1, "no free address: 128 isolated containers");

    let other = 1 - sites.writers("shop_one")[0];
    sites.all[other].can_isolate = false;
    reboot(&mut sites, other, &[]).await;
    expect(sites.deploy("--isolate", DB).await, 1, "is too old for isolated networks");
    assert_eq!((sites.start_count(), is_isolated(&sites).await), (1, false));
}

#[tokio::test(start_paused = true)]
async fn machine_that_is_rolled_back_gets_no_instance_and_holds_up_no_fix() {
    let mut sites = with_flannel(2).await;
    let web = "web: {image: db, deploy: {replicas: 2}, x-service: {HealthyAfter: 1s}}";
    expect(sites.deploy("--isolate", web).await, 0, "2 of 2");

    sites.all[1].can_isolate = false;
    reboot(&mut sites, 1, &[]).await;
    expect(sites.deploy("", &web.replace("1s", "2s")).await, 0, "runs version 2: 2 of 2");
    assert_eq!(sites.images("web"), [('a', "m1"); 2]);
}

#[tokio::test(start_paused = true)]
async fn older_client_cannot_end_the_isolation() {
    let sites = with_flannel(1).await;
    expect(sites.deploy("--isolate", DB).await, 0, "runs version 1");

    let (_, text) = sites.fleetctl("cat db.shop@.service").await;
    let text =
        text.replace("Networks=shop_default\n", "").replace("--network fl-${FLEET_BRIDGE}", "");
    let deploy = format!("deploy {}", sites.node().file("db.shop@.service", &text));
    expect(sites.fleetctl(&deploy).await, 1, "its stack is isolated");
}

#[tokio::test(start_paused = true)]
async fn stack_that_loses_a_shared_network_is_named() {
    let sites = with_flannel(1).await;
    let file = |name: &str, network: &str| {
        let service = "db: {image: db, networks: [link], x-service: {HealthyAfter: 1s}}";
        let text =
            format!("name: {name}\nservices: {{{service}}}\nnetworks: {{link: {{{network}}}}}");
        sites.node().file(&format!("{name}.yaml"), &text)
    };
    for (flag, name, network, code, said) in [
        ("--isolate", "shop", "external: true", 1, "no isolated stack has the network `link`"),
        ("--isolate", "data", "name: link", 0, "runs version 1"),
        ("--isolate", "shop", "external: true", 0, "runs version 1"),
        ("", "blog", "external: true", 0, "this stack does not reach them"),
        ("", "data", "name: link, internal: true", 0, "shop is on the network link too, and keeps"),
        ("--plan", "data", "", 0, "shop is on the network link too, and no longer reaches data"),
    ] {
        expect(sites.fleetctl(&format!("deploy {flag} {}", file(name, network))).await, code, said);
    }
    expect(
        sites.fleetctl(&format!("destroy {}", file("data", ""))).await,
        0,
        "no longer reaches data",
    );
}
