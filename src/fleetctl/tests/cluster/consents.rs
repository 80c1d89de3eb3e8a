//! Changes of a stack that need the owner's consent.

use super::copies::expect;
use super::releases::{data, deploy_as_before, deployed, plain, routed, runs, with};

#[tokio::test(start_paused = true)]
async fn losses_need_consent_in_a_deploy_and_in_each_kind_of_rollback() {
    const LOGIN: &str =
        ", Login: 'ada:$$2y$$04$$abcdefghijklmnopqrstuvwxyzabcdefghijklmnopqrstuvwxyz0'";
    let upgraded = data("db", 2).replace("one:", "two:");
    let sites = deployed(&[&[data("db", 1), routed("web", 1, "")]]).await;
    expect(
        sites.deploy("--yes", &[upgraded.clone(), routed("web", 1, LOGIN)].join(", ")).await,
        0,
        "web: logins: none becomes ada",
    );

    for (command, loss) in [
        ("corebox rollback shop", "the data `shop_two` is left behind"),
        ("corebox rollback shop", "web loses its `Login`"),
        ("corebox rollback db.shop", "the data `shop_two` is left behind"),
        ("rollback web.shop 1", "web loses its `Login`"),
    ] {
        expect(sites.fleetctl(command).await, 1, loss);
    }
    let renamed = [upgraded, routed("site", 1, "")].join(", ");
    expect(sites.deploy("--prune", &renamed).await, 1, "site loses its `Login`");
    runs(&sites, "db=2 web=1");

    expect(
        sites.fleetctl("corebox rollback shop --yes").await,
        0,
        "db: data: shop_two becomes shop_one",
    );
}

#[tokio::test(start_paused = true)]
async fn missing_variable_replaces_no_deployed_value() {
    let sites = deployed(&[]).await;
    let service = with(&plain("web", 1), "labels: {url: 'db://me:${PASSWORD:-dev}@db'}");
    let service = service.replace("[V=1]", "[V=1, KEY, 'OTHER=${OTHER}']");
    let set = |text| sites.node().file(".env", text);
    set("KEY=one\nOTHER=two\nPASSWORD=three\n");
    expect(sites.deploy("", &service).await, 0, "runs version 1");

    set("");
    expect(sites.deploy("", &service).await, 1, "web loses the value of KEY, OTHER, PASSWORD;");
    let (_, plan) = sites.deploy("--plan", &service).await;
    assert!(
        plan.contains("  variables: KEY is removed, OTHER changes") && !plan.contains("two"),
        "{plan}"
    );
    expect(sites.deploy("--yes", &service).await, 0, "runs version 2");
    expect(sites.deploy("", &service.replace("V=1", "V=2")).await, 0, "runs version 3");
}

#[tokio::test(start_paused = true)]
async fn missing_variable_replaces_no_value_of_an_older_client() {
    let sites = deployed(&[]).await;
    let service =
        |version| with(&plain("web", version), "labels: {url: '${URL:-dev}', port: '${PORT:-80}'}");
    let set = |text| sites.node().file(".env", text);
    set("URL=production\n");
    deploy_as_before(&sites, &[service(1)], 1).await;
    sites.pass(10).await;

    set("");
    expect(sites.deploy("", &service(1)).await, 1, "web gets no value for PORT, URL, and");

    set("URL=production\n");
    expect(sites.deploy("", &service(1)).await, 0, "runs version 1");
    expect(sites.deploy("", &service(2)).await, 0, "runs version 2");

    deploy_as_before(&sites, &[service(3)], u32::MAX).await;
    sites.pass(10).await;
    set("");
    expect(sites.deploy("", &service(3)).await, 1, "web loses the value of URL;");
}

#[tokio::test(start_paused = true)]
async fn unchanged_deploy_records_that_no_variable_has_a_value() {
    let sites = deployed(&[]).await;
    let service = |version| with(&plain("web", version), "labels: {port: '${PORT:-80}'}");
    deploy_as_before(&sites, &[service(1)], 1).await;
    sites.pass(10).await;

    expect(sites.deploy("", &service(1)).await, 0, "runs version 1");
    expect(sites.deploy("", &service(2)).await, 0, "runs version 2");
}

#[tokio::test(start_paused = true)]
async fn other_project_under_a_derived_name_needs_consent() {
    let sites = deployed(&[]).await;
    let deploy = async |project: &str, flags: &str| {
        let folder = sites.node().folder.path().join(project).join("docker");
        std::fs::create_dir_all(&folder).unwrap();
        let file =
            crate::tests::write(&folder, "c.yaml", &format!("services: {{{}}}", plain("db", 1)));
        sites.fleetctl(&format!("deploy {flags} {file}")).await
    };

    expect(deploy("store", "").await, 0, "Deploying release 1 of docker");
    expect(deploy("wiki", "").await, 1, "/store/docker, and this is ");
    expect(deploy("wiki", "--name docker").await, 0, "Deploying release 2 of docker");
    expect(deploy("wiki", "").await, 0, "runs version 1");
}

#[tokio::test(start_paused = true)]
async fn rollback_asks_before_it_ends_the_isolation() {
    let sites = deployed(&[&[plain("web", 1)]]).await;
    expect(sites.deploy("--isolate", &plain("web", 2)).await, 0, "Deploying release 2");

    expect(sites.fleetctl("corebox rollback shop").await, 1, "shop loses its isolation");
    runs(&sites, "web=2 isolated");
}
