//! Clusters whose machines have different CPUs.

use futures_util::future::select_all;

use base::board::Board::{Amd64, Arm64};
use stacks::untried::keep_trying;

use super::copies::expect;
use super::sites::Sites;
use super::*;

const WEB: &str = "web: {image: db, x-service: {HealthyAfter: 1s}, deploy: {replicas: 4}}";
const GLOBAL: &str = "web: {image: db, x-service: {HealthyAfter: 1s}, deploy: {mode: global}}";

/// Returns a cluster whose registry has the image with this digit.
async fn with_image(boards: &[Board], digit: char) -> Sites {
    let sites = Sites::of_boards(boards).await;
    sites.registry.lock().insert("db".to_owned(), digit);
    sites
}

/// Returns the machines with instances of `web`.
fn homes(sites: &Sites) -> String {
    let mut all: Vec<_> = sites.images("web").into_iter().map(|(_, machine)| machine).collect();
    all.dedup();
    all.join(" ")
}

/// Lets some seconds pass, while each machine has the task of its `corebox-deploy.service`.
async fn with_agents(sites: &Sites, seconds: u64) {
    let (cluster, _tasks) = sites.node().as_cluster().await;
    let keys = sites.cluster.keys.clone();
    let agents = sites.all.iter().map(|site| Box::pin(keep_trying(&cluster, &*keys, &site.id)));
    let time = Duration::from_secs(seconds);
    sites.during(tokio::time::timeout(time, select_all(agents))).await.ok();
}

#[tokio::test(start_paused = true)]
async fn instances_go_to_each_cpu_that_their_image_is_for() {
    for (digit, wanted) in [('a', "m1 m2 m3 m4"), ('d', "m2 m4"), ('e', "m2 m4"), ('f', "m1 m3")] {
        let sites = with_image(&[Arm64, Amd64, Arm64, Amd64], digit).await;
        expect(sites.deploy("", WEB).await, 0, "4 of 4");
        assert_eq!(homes(&sites), wanted, "{digit}");
    }
}

#[tokio::test(start_paused = true)]
async fn failover_waits_for_the_right_cpu_and_why_names_it() {
    let mut sites = with_image(&[Arm64, Amd64, Arm64], 'e').await;
    expect(sites.deploy("", WEB).await, 0, "only one machine has, so it has no failover");

    sites.cut_power(1).await;
    sites.pass(20).await;
    assert_eq!(homes(&sites), "");
    let (_, said) = sites.fleetctl("why web.shop@1").await;
    assert!(said.contains("its CPU is arm64, which the image is not for"), "{said}");

    sites.boot(1, &[]);
    sites.pass(20).await;
    assert_eq!(homes(&sites), "m2");
}

#[tokio::test(start_paused = true)]
async fn image_for_no_machine_is_refused_before_any_change() {
    for (boards, digit) in [([Amd64; 2], 'f'), ([Arm64; 2], 'e')] {
        let sites = with_image(&boards, digit).await;
        expect(sites.deploy("", WEB).await, 1, "which the image is not for");
        assert_eq!(homes(&sites), "");
    }
}

#[tokio::test(start_paused = true)]
async fn new_cpu_gets_instances_only_once_it_has_tried_the_image() {
    let mut sites = with_image(&[Amd64, Amd64, Arm64], 'a').await;
    sites.cut_power(2).await;
    sites.pass(10).await;
    expect(sites.deploy("", WEB).await, 0, "runs version 1");

    sites.boot(2, &[]);
    sites.pass(5).await;
    expect(sites.fleetctl("scale web.shop 6").await, 0, "6 of 6");
    assert_eq!(homes(&sites), "m1 m2");

    expect(sites.deploy("", WEB).await, 0, "runs version 1");
    expect(sites.fleetctl("scale web.shop 8").await, 0, "8 of 8");
    assert_eq!(homes(&sites), "m1 m2 m3");
}

#[tokio::test(start_paused = true)]
async fn global_service_returns_to_a_cpu_that_its_deploy_has_missed() {
    let mut sites = with_image(&[Amd64, Amd64, Arm64], 'a').await;
    expect(sites.deploy("", GLOBAL).await, 0, "runs version 1");
    sites.cut_power(2).await;
    sites.pass(20).await;

    sites.registry.lock().insert("db".to_owned(), 'b');
    let said = "web stays off the machines with arm64 until one is back";
    expect(sites.deploy("--pull", GLOBAL).await, 0, said);

    sites.boot(2, &[]);
    with_agents(&sites, 30).await;
    assert_eq!(sites.images("web"), [('b', "m1"), ('b', "m2"), ('b', "m3")]);
}

#[tokio::test(start_paused = true)]
async fn cluster_tries_an_image_again_but_ever_less_often() {
    let mut sites = with_image(&[Amd64, Amd64, Arm64], 'a').await;
    sites.all[2].can_pull = false;
    expect(sites.deploy("", WEB).await, 0, "with arm64 until one can pull its image");

    sites.errands.lock().clear();
    with_agents(&sites, 600).await;
    assert_eq!(sites.errands.lock().len(), 4, "at once, and after 1, 3 and 7 minutes");

    sites.all[2].can_pull = true;
    with_agents(&sites, 30).await;
    expect(sites.fleetctl("scale web.shop 6").await, 0, "6 of 6");
    assert_eq!(homes(&sites), "m1 m2 m3");
}

#[tokio::test(start_paused = true)]
async fn global_service_leaves_a_cpu_only_with_consent() {
    let mut sites = with_image(&[Amd64, Arm64], 'a').await;
    expect(sites.deploy("", GLOBAL).await, 0, "runs version 1");

    sites.all[1].can_pull = false;
    sites.registry.lock().insert("db".to_owned(), 'b');
    expect(sites.deploy("--pull", GLOBAL).await, 1, "those with arm64 cannot pull");
    assert_eq!(sites.images("web"), [('a', "m1"), ('a', "m2")]);

    sites.all[1].can_pull = true;
    sites.registry.lock().insert("db".to_owned(), 'e');
    expect(sites.deploy("--pull", GLOBAL).await, 1, "web stops on each machine with arm64");
    assert_eq!(sites.images("web"), [('a', "m1"), ('a', "m2")]);

    expect(sites.deploy("--pull --yes", GLOBAL).await, 0, "web leaves the machines with arm64");
    sites.pass(5).await;
    assert_eq!(sites.images("web"), [('e', "m1")]);
}

#[tokio::test(start_paused = true)]
async fn keys_of_the_file_keep_a_service_on_one_cpu() {
    for (keys, wanted) in [
        ("platform: linux/arm64, deploy: {", "m2"),
        ("platform: '', deploy: {", "m1 m2"),
        ("platform: linux, deploy: {", "m1 m2"),
        ("deploy: {placement: {constraints: ['node.platform.arch != aarch64']}, ", "m1"),
        ("deploy: {placement: {constraints: ['node.labels.arch == amd64']}, ", "m1"),
    ] {
        let sites = with_image(&[Amd64, Arm64], 'a').await;
        expect(sites.deploy("", &WEB.replace("deploy: {", keys)).await, 0, "4 of 4");
        assert_eq!(homes(&sites), wanted, "{keys}");
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_global_services_and_spares_follow_the_image() {
    let sites = with_image(&[Arm64, Arm64, Amd64, Amd64], 'e').await;
    let services = "web: {image: db, x-service: {HealthyAfter: 1s}, deploy: {mode: global}}, \
        one: {image: db, x-service: {HealthyAfter: 1s}, depends_on: {job: {condition: service_completed_successfully}}}, \
        job: {image: db, command: work}";
    expect(sites.deploy("", services).await, 0, "has done the work");

    assert_eq!(homes(&sites), "m3 m4");
    for node in sites.all[..2].iter().filter_map(|site| site.node.as_ref()) {
        assert_eq!(["start one", "start job"].map(|call| node.calls(call).len()), [0, 0]);
    }
    let (_, spare) = sites.errands.lock().pop().unwrap();
    assert!(["m3", "m4"].contains(&&*spare), "{spare}");
}

#[tokio::test(start_paused = true)]
async fn machine_with_another_cpu_waits_for_an_old_member() {
    let mut cluster = Cluster::new();
    cluster.boards.insert("m1".to_owned(), Arm64);
    cluster.set("rooms/m0", Write::set(r#"{"Memory":1,"MilliCPUs":1}"#)).await;
    let _node = cluster.node("m1");
    let is_present = async || cluster.registry().await.contains_key("machines/m1/object");

    tokio::time::sleep(SOON).await;
    assert!(!is_present().await);

    cluster.remove("rooms/m0").await;
    tokio::time::sleep(Duration::from_mins(2)).await;
    assert!(is_present().await);
}
