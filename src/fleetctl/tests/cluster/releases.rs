//! Releases of a stack: failures, rollbacks, renamed services, and the deploys of other commands.

use std::collections::BTreeSet;

use super::copies::expect;
use super::networks::with_flannel;
use super::services::listed;
use super::sites::{Sites, file_of};
use super::*;
use crate::stack::compose_files::Disk;
use fleet::daemon::services::survey::Survey;
use fleet_api::wire::service_api::Deploy;
use fleet_api::wire::stack_api::StackStatus;
use fleet_api::wire::stack_record::StackRecord;
use stacks::compose;

const QUICK: &str = "HealthyAfter: 1s, StartGrace: 0";

/// Returns a service without data. One with the name `broken` never becomes healthy.
pub(super) fn plain(key: &str, version: u32) -> String {
    let command = if key == "broken" { ", command: broken" } else { "" };
    format!("{key}: {{image: db{command}, environment: [V={version}], x-service: {{{QUICK}}}}}")
}

/// Returns a service with the volume `one`.
pub(super) fn data(key: &str, version: u32) -> String {
    with(&plain(key, version), "volumes: [one:/data]")
}

pub(super) fn with(service: &str, keys: &str) -> String {
    service.replace("image: db", &format!("image: db, {keys}"))
}

pub(super) fn routed(key: &str, version: u32, more: &str) -> String {
    let route =
        format!("{QUICK}, HealthCheck: 'exec:pass', Port: 80, Route: 'Host(`shop.example`)'{more}");
    plain(key, version).replace(QUICK, &route)
}

/// Returns the key and the `V` of a unit, as `web=2`.
pub(super) fn label(unit: &str, file: &UnitFile) -> String {
    let text = file.canonical();
    let version = text.split_once("V=").and_then(|(_, rest)| rest.split_whitespace().next());
    let mode = if text.contains("Networks=") { " isolated" } else { "" };
    format!("{}={}{mode}", unit.split('.').next().unwrap(), version.unwrap_or("?"))
}

/// Returns the labels of the units that run on the machines.
pub(super) fn running(sites: &Sites) -> BTreeSet<String> {
    let nodes = sites.all.iter().filter_map(|site| site.node.as_ref());
    let each = nodes.flat_map(|node| {
        let units = node.running().into_iter().filter(|unit| !unit.starts_with("pull."));
        units.map(|unit| label(&unit, &file_of(node, &unit)))
    });
    each.collect()
}

#[track_caller]
pub(super) fn runs(sites: &Sites, wanted: &str) {
    assert_eq!(Vec::from_iter(running(sites)).join(" "), wanted);
}

pub(super) async fn record(sites: &Sites, stack: &str) -> StackRecord {
    let read = |seen: &fleet::daemon::cluster::Cluster| seen.stacks().get(stack).cloned();
    sites.node().daemon.api().view().read(read).unwrap_or_default()
}

/// Waits for the end of a release, and until the instances that it has given up are gone.
pub(super) async fn settle(sites: &Sites, stack: &str) {
    let began = Instant::now();
    while record(sites, stack).await.rollout.is_some() {
        assert!(began.elapsed() < Duration::from_mins(20), "{:#?}", record(sites, stack).await);
        sites.pass(1).await;
    }
    let has_surplus = |seen: &fleet::daemon::cluster::Cluster| {
        seen.services().all().any(|service| !Survey::of(seen, service).is_complete())
    };
    while sites.node().daemon.api().view().read(has_surplus) {
        assert!(began.elapsed() < Duration::from_mins(20), "{:?}", running(sites));
        sites.pass(1).await;
    }
}

pub(super) async fn problems(sites: &Sites) -> Vec<String> {
    let all: Vec<StackStatus> = sites.node().get("/fleet/v1/stacks").await;
    all.into_iter().flat_map(|stack| stack.problems).map(|problem| problem.text).collect()
}

pub(super) async fn deployed(all: &[&[String]]) -> Sites {
    let sites = with_flannel(2).await;
    for services in all {
        expect(sites.deploy("--prune", &services.join(", ")).await, 0, "Deploying release");
    }
    sites
}

/// Deploys as a client of 0.3.0 does: one request for each service, all with one time.
pub(super) async fn deploy_as_before(sites: &Sites, services: &[String], time: u32) {
    // No digest is recorded, so the next deploy asks for that of the running container.
    sites.registry.lock().insert("0".to_owned(), '0');
    let paths = vec![sites.compose_file(&services.join(", "))];
    let request = compose::Request { paths, ..Default::default() };
    for service in compose::translate(&request, &compose::Known::default(), &Disk).services {
        let body = serde_json::json!(Deploy::of(&service.file)).to_string();
        let path = format!("/fleet/v1/services/{}?at={time}", service.unit);
        assert_eq!(sites.node().ask("PUT", &path, &body).await.status, 200);
    }
}

#[tokio::test(start_paused = true)]
async fn failure_starts_no_further_service_and_returns_the_changed_ones() {
    let job = |version| plain("migrate", version).replace(QUICK, "Job: true");
    let job = |version| with(&job(version), "command: work");
    let slow = with(&plain("web", 2), "command: broken, depends_on: [api, migrate]");
    let last = |version| with(&plain("last", version), "depends_on: [web]");
    let sites = deployed(&[&[plain("api", 1), job(1), plain("web", 1), last(1)]]).await;

    let (exit, said) = sites
        .deploy("", &[plain("api", 2), job(2), slow, last(2), plain("new", 2)].join(", "))
        .await;
    for part in [
        "Release 2 of shop has failed: web.shop@",
        "WARNING: migrate.shop has run, and that is not undone",
        "Returning api.shop@.service to version 1",
        "shop runs as before",
    ] {
        expect((exit, said.clone()), 1, part);
    }
    runs(&sites, "api=1 last=1 web=1");
    let starts =
        |name| sites.all.iter().flat_map(|site| site.node.as_ref().unwrap().calls(name)).count();
    assert_eq!([starts("start last"), starts("start migrate")], [1, 2]);
    assert_eq!(problems(&sites).await, [""; 0]);

    expect(sites.fleetctl("corebox history shop").await, 0, "has failed: web.shop");
    expect(
        sites.fleetctl("corebox rollback shop").await,
        0,
        "Returning shop to release 1, as release 3",
    );
    expect(sites.fleetctl("corebox rollback shop").await, 1, "shop has no earlier release");
}

#[tokio::test(start_paused = true)]
async fn database_that_has_become_healthy_stays_and_status_says_so() {
    let sites = deployed(&[&[data("db", 1), plain("web", 1)]]).await;
    let web = with(&plain("web", 2), "command: broken, depends_on: [db]");
    let half =
        "shop is half deployed: the failed release 2 has changed db.shop, and not reached web.shop";

    expect(sites.deploy("", &[data("db", 2), web].join(", ")).await, 1, half);
    runs(&sites, "db=2 web=1");
    assert_eq!(problems(&sites).await, [half]);

    expect(
        sites.fleetctl("corebox rollback shop").await,
        0,
        "Returning db.shop@.service to version 1",
    );
    runs(&sites, "db=1 web=1");
    assert_eq!(problems(&sites).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn rollback_takes_a_number_and_brings_back_a_service_that_was_pruned() {
    let all = [
        &[plain("old", 1), plain("web", 1)][..],
        &[plain("web", 2)],
        &[plain("new", 3), plain("web", 3)],
    ];
    let sites = deployed(&all).await;
    expect(sites.deploy("", &all[2].join(", ")).await, 0, "web.shop@.service runs version 3");
    assert_eq!(record(&sites, "shop").await.releases.len(), 3, "nothing has changed");

    expect(sites.fleetctl("corebox rollback shop 9").await, 1, "has no release 9");
    expect(
        sites.fleetctl("corebox rollback 1 --name shop").await,
        0,
        "Destroyed new.shop@.service",
    );
    runs(&sites, "old=1 web=1");
    assert_eq!(sites.images("old").first().map(|image| image.0), Some('a'));

    let (_, table) = sites.fleetctl("corebox history shop").await;
    assert!(
        table.contains("new 1 (db), web 3 (db)") && table.contains("back to release 1"),
        "{table}"
    );
}

#[tokio::test(start_paused = true)]
async fn rollback_to_an_image_that_is_gone_changes_nothing() {
    let sites = deployed(&[&[plain("web", 1)]]).await;
    *sites.registry.lock() = [("other".to_owned(), 'b')].into();
    expect(
        sites.deploy("", &plain("web", 2).replace("image: db", "image: other")).await,
        0,
        "image: db becomes other",
    );

    expect(
        sites.fleetctl("corebox rollback shop").await,
        1,
        "cannot be pulled, so nothing is changed",
    );
    assert_eq!(record(&sites, "shop").await.releases.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn rollback_cancels_a_release_and_another_deploy_is_refused_or_waits() {
    let sites = deployed(&[&[plain("api", 1), plain("web", 1)]]).await;
    let slow =
        |version| [plain("api", version), plain("web", version).replace("1s", "60s")].join(", ");

    expect(sites.deploy("--no-block", &slow(2)).await, 0, "The cluster goes on with release 2");
    sites.pass(15).await;
    expect(sites.deploy("", &slow(3)).await, 1, "release 2 is being deployed");
    expect(sites.fleetctl("corebox rollback shop").await, 0, "Release 2 of shop is cancelled");
    runs(&sites, "api=1 web=1");

    expect(sites.deploy("--no-block", &slow(4)).await, 0, "Deploying release 4");
    expect(sites.deploy("", &slow(4)).await, 0, "web.shop@.service runs version 3");
    expect(sites.deploy("--no-block", &slow(5)).await, 0, "Deploying release 5");
    expect(sites.deploy("--wait", &slow(6)).await, 0, "Waiting, since release 5 is being deployed");
    runs(&sites, "api=6 web=6");
}

/// Returns the services that load balancers have a route for, and that run.
async fn serving(sites: &Sites) -> Vec<String> {
    let routes = rpc::document::list(&*sites.cluster.keys, "/_coreos.com/fleet/_routes").await;
    let listed = listed(sites.node());
    let has_instance = |name: &String| listed.iter().any(|(unit, _)| unit.starts_with(name));
    let routes: Vec<_> = routes.unwrap().into_keys().collect();
    assert!(routes.iter().all(has_instance), "one of {routes:?} has no instance");
    routes
}

/// Runs a command, and checks that the site has a route with an instance all the time.
async fn without_gap(sites: &Sites, typed: &str) -> (u8, String) {
    let watch = async {
        loop {
            assert_ne!(serving(sites).await, [""; 0]);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        biased;
        ran = sites.fleetctl(typed) => ran,
        never = watch => never,
    }
}

#[tokio::test(start_paused = true)]
async fn renamed_service_and_another_stack_take_a_route_only_when_they_are_healthy() {
    let sites = deployed(&[&[routed("web", 1, "")]]).await;
    let deploy = async |flags: &str, service: String| {
        without_gap(&sites, &format!("deploy {flags} {}", sites.compose_file(&service))).await
    };

    expect(deploy("--prune", routed("broken", 2, "")).await, 1, "shop runs as before");
    expect(deploy("", routed("web", 1, "")).await, 0, "broken.shop@.service is not in the file");
    expect(deploy("--prune", routed("site", 2, "")).await, 0, "Destroyed web.shop@.service");
    assert_eq!(serving(&sites).await, ["site.shop"]);

    expect(
        deploy("--name new", routed("web", 3, "")).await,
        1,
        "a stack replaces it by `--take-over`",
    );
    expect(deploy("--name new --take-over", routed("broken", 3, "")).await, 1, "has failed");
    expect(
        deploy("--name new --take-over", routed("web", 3, "")).await,
        0,
        "Destroyed site.shop@.service",
    );
    assert_eq!(serving(&sites).await, ["web.new"]);
    assert_eq!(record(&sites, "shop").await.releases, []);
}

#[tokio::test(start_paused = true)]
async fn renamed_database_that_fails_gives_way_to_the_old_one() {
    let sites = deployed(&[&[data("db", 1)]]).await;
    let (began, patient) = (Instant::now(), data("broken", 2).replace(", StartGrace: 0", ""));

    expect(sites.deploy("--prune", &patient).await, 1, "shop runs as before");
    assert!(began.elapsed() < Duration::from_mins(1), "a new service would have two minutes");
    runs(&sites, "db=1");
}

#[tokio::test(start_paused = true)]
async fn old_instance_stops_first_if_the_file_says_so() {
    let single =
        |version| with(&plain("beat", version), "deploy: {update_config: {order: stop-first}}");
    let sites = deployed(&[&[plain("beat", 1)]]).await;
    expect(sites.deploy("--plan", &single(1)).await, 0, "stays as it is");

    let watch = async {
        loop {
            assert!(running(&sites).len() <= 1, "{:?}", running(&sites));
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let services = single(2);
    tokio::select! {
        biased;
        ran = sites.deploy("", &services) => expect(ran, 0, "runs version 2"),
        never = watch => never,
    }
}

#[tokio::test(start_paused = true)]
async fn stack_without_a_record_is_adopted_with_its_history_and_without_a_restart() {
    let sites = with_flannel(2).await;
    for (time, [db, web]) in [(100, [1, 1]), (200, [1, 2])] {
        deploy_as_before(&sites, &[data("db", db), plain("web", web)], time).await;
        sites.pass(20).await;
    }
    expect(sites.fleetctl("corebox history shop").await, 0, "db 1 (db), web 1 (db)");

    expect(
        sites.deploy("", &[data("db", 1), plain("web", 2)].join(", ")).await,
        0,
        "runs version 2",
    );
    assert_eq!(sites.start_count(), 1);
    expect(sites.fleetctl("corebox rollback shop").await, 0, "Returning shop to release 1");
    runs(&sites, "db=1 web=1");
}

#[tokio::test(start_paused = true)]
async fn deploy_of_an_older_client_is_never_reverted() {
    let sites = deployed(&[&[plain("api", 1), plain("web", 1)]]).await;
    let failing =
        plain("web", 2).replace("HealthyAfter: 1s", "HealthCheck: 'exec:fail', HealthyWithin: 60s");
    expect(sites.deploy("--no-block", &[plain("api", 2), failing].join(", ")).await, 0, "goes on");
    sites.pass(20).await;

    deploy_as_before(&sites, &[plain("api", 3)], u32::MAX).await;
    sites.pass(120).await;
    runs(&sites, "api=3 web=1");
    expect(sites.fleetctl("corebox history shop").await, 0, "another command has changed api.shop");

    expect(
        sites.deploy("", &[plain("api", 3), plain("broken", 4), plain("web", 4)].join(", ")).await,
        1,
        "as before",
    );
    runs(&sites, "api=3 web=1");
}

#[tokio::test(start_paused = true)]
async fn rollback_after_the_failed_deploy_of_an_older_client_makes_the_stack_whole() {
    let sites =
        deployed(&[&[plain("api", 1), plain("web", 1)], &[plain("api", 2), plain("web", 2)]]).await;
    deploy_as_before(
        &sites,
        &[plain("api", 3), with(&plain("web", 3), "command: broken")],
        u32::MAX,
    )
    .await;
    sites.pass(30).await;
    runs(&sites, "api=3 web=2");

    expect(sites.fleetctl("corebox rollback shop").await, 0, "Returning shop to release 2");
    runs(&sites, "api=2 web=2");
}

#[tokio::test(start_paused = true)]
async fn first_release_needs_new_members_and_a_later_one_only_one() {
    let sites = deployed(&[&[plain("web", 1)]]).await;
    sites.cluster.set("machines/m0/object", Write::set(r#"{"ID":"m0"}"#)).await;
    sites.cluster.set("machines/m0/metadata/drain", Write::set("test")).await;
    sites.pass(1).await;

    expect(
        sites.deploy("--name other", &plain("web", 1)).await,
        1,
        "the machine m0 is too old for releases",
    );
    expect(sites.deploy("", &plain("web", 2)).await, 0, "runs version 2");
}

#[tokio::test(start_paused = true)]
async fn history_keeps_ten_releases_and_their_texts_and_goes_with_its_stack() {
    let sites = deployed(&[]).await;
    let count = async |part: &str| {
        let folder = format!("/_coreos.com/fleet/_stacks/shop/{part}");
        rpc::document::list(&*sites.cluster.keys, &folder).await.unwrap().len()
    };
    for version in 1..=13 {
        expect(sites.deploy("", &plain("web", version)).await, 0, "runs version");
    }
    assert_eq!([count("contents").await, count("texts").await], [10, 10]);

    expect(sites.fleetctl("corebox destroy shop").await, 0, "Destroyed");
    assert_eq!([count("contents").await, count("texts").await], [0, 0]);
    assert_eq!(record(&sites, "shop").await, StackRecord::default());
}

#[tokio::test(start_paused = true)]
async fn second_writer_of_some_data_is_refused_unless_a_file_shares_it() {
    let sites = deployed(&[]).await;
    let deploy = async |stack: &str, mount: &str| {
        let service = with(&plain("db", 1), &format!("volumes: [{mount}]"));
        sites.deploy(&format!("--name {stack} --yes"), &service).await
    };
    let shared = "{type: bind, source: /srv/db, target: /data, x-shared: true}";

    expect(deploy("prod", "/srv/db:/data").await, 0, "runs version 1");
    for mount in ["/srv/db:/data", "/srv/db/base:/data", "/srv:/data"] {
        expect(deploy("staging", mount).await, 1, "the stack prod writes to its data `/srv");
    }
    expect(deploy("reader", "'/srv/db:/data:ro'").await, 0, "runs version 1");
    expect(deploy("staging", shared).await, 0, "runs version 1");
    assert_eq!(problems(&sites).await, [""; 0]);

    // Two that write to it already keep running.
    expect(deploy("staging", "/srv/db:/data").await, 0, "runs version 1");
    assert!(
        problems(&sites).await[0]
            .starts_with("the stacks prod, staging write to the same data `/srv/db`")
    );
    expect(deploy("prod", shared).await, 0, "runs version 1");
    assert_eq!(problems(&sites).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn name_leads_to_an_unhealthy_instance_while_none_is_healthy() {
    let checked = plain("db", 1).replace(QUICK, &format!("{QUICK}, HealthCheck: 'exec:slow'"));
    let sites = deployed(&[&[with(&checked, "volumes: [one:/data]")]]).await;
    let directory = &sites.node().context.directory;
    let targets = || directory.targets().unwrap().into_values().flatten().count();
    let lists = || directory.read(|all| all.keys().cloned().collect::<Vec<_>>()).unwrap();

    sites.cluster.checks.set_broken(&["db.shop@1.service"]);
    sites.pass(10).await;
    assert_eq!((targets(), lists()), (1, vec!["db.shop@unhealthy".to_owned()]));
    sites.cluster.checks.set_broken(&[]);
    sites.pass(3).await;
    assert_eq!((targets(), lists()), (1, vec!["db.shop".to_owned()]));

    sites.cluster.checks.set_broken(&["db.shop@1.service"]);
    sites.pass(10).await;
    expect(sites.fleetctl("corebox stop db.shop").await, 0, "is stopped");
    assert_eq!((targets(), lists()), (0, Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn way_back_keeps_a_scale_and_stops_what_was_stopped() {
    let replicas = |count| with(&plain("web", 1), &format!("scale: {count}"));
    let sites = deployed(&[&[replicas(1), plain("cron", 1)]]).await;
    expect(sites.fleetctl("corebox scale web.shop=4").await, 0, "");
    expect(sites.fleetctl("corebox stop cron.shop").await, 0, "");

    let last = with(&plain("broken", 2), "depends_on: [web, cron]");
    let all = [replicas(2), plain("cron", 2), last].join(", ");
    expect(sites.deploy("", &all).await, 1, "shop runs as before");
    settle(&sites, "shop").await;

    runs(&sites, "web=1");
    let count = |seen: &fleet::daemon::cluster::Cluster| {
        seen.services().get("web.shop@.service").map(|it| it.record.instances)
    };
    assert_eq!(sites.node().daemon.api().view().read(count), Some(4));
}

#[tokio::test(start_paused = true)]
async fn half_deployed_stack_stays_so_until_a_release_has_all_its_services() {
    let sites = deployed(&[&[data("db", 1), plain("web", 1)]]).await;
    let failing = with(&plain("web", 2), "command: broken, depends_on: [db]");
    let all = [data("db", 2), failing].join(", ");

    for _ in 0..2 {
        expect(sites.deploy("", &all).await, 1, "half deployed: the failed release 2");
    }
    expect(sites.deploy("", &plain("web", 1)).await, 0, "");
    assert_eq!(problems(&sites).await.len(), 1);

    expect(sites.deploy("", &[data("db", 2), plain("web", 1)].join(", ")).await, 0, "");
    assert_eq!(problems(&sites).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn release_that_is_too_large_for_one_write_changes_nothing() {
    let sites = deployed(&[&[plain("web", 1)]]).await;
    let (mut full, path) = (record(&sites, "shop").await, "stacks/shop");
    full.releases[0].by = "a".repeat(400 << 10);
    sites.cluster.set(path, Write::json(&full)).await;
    sites.pass(1).await;

    expect(sites.deploy("", &plain("web", 2)).await, 1, "the release is too large");
    runs(&sites, "web=1");
    assert_eq!(record(&sites, "shop").await, full);
}

#[tokio::test(start_paused = true)]
async fn slips_around_a_release_are_named() {
    let sites = deployed(&[&[plain("web", 1)]]).await;
    let slow = plain("web", 2).replace("HealthyAfter: 1s", "HealthyAfter: 1m");
    let flags = "--no-block --profile debgu";
    expect(sites.deploy(flags, &slow).await, 0, "no service has the profile `debgu`");
    expect(sites.fleetctl("corebox restart shop").await, 1, "shop is being deployed");
}

#[tokio::test(start_paused = true)]
async fn destroy_stops_services_side_by_side_and_before_those_that_they_need() {
    let slow = |key: &str| plain(key, 1).replace(QUICK, &format!("{QUICK}, StopAfter: 1m"));
    let client = |key: &str| with(&slow(key), "depends_on: [base]");
    let sites = deployed(&[&[slow("base"), client("one"), slow("other"), client("two")]]).await;

    let began = Instant::now();
    let (code, said) = sites.fleetctl("corebox destroy --yes shop").await;

    assert_eq!((code, began.elapsed().as_secs() / 60), (0, 2), "{said}");
    assert!(said.ends_with("Destroyed base.shop@.service\n"), "{said}");
    runs(&sites, "");
}
