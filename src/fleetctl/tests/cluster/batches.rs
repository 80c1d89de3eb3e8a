//! Rolling updates in batches, and their way back.

use super::services::{listed, succeeds};
use super::*;
use fleet_api::wire::vitals::{Load, Usage, Vitals};

const TICK: Duration = Duration::from_millis(20);
/// Time for which a version must pass by default.
const PROOF: Duration = Duration::from_secs(10);

/// Observations during a deploy.
#[derive(Debug, Default)]
struct Course {
    exit: u8,
    took: Duration,
    /// Time until only instances of the new version ran.
    replaced_after: Duration,
    /// Numbers of new instances that have started together.
    batches: Vec<usize>,
    fewest_serving: usize,
    most_running: usize,
}

fn web(node: &Node, count: usize, check: &str, more: &str) -> String {
    let options = format!("Instances={count}\nStopAfter=2s\nHealthCheck=exec:{check}\n{more}");
    format!("deploy {}", node.file("web@.service", &format!("[X-Service]\n{options}")))
}

/// Returns three machines that run the version `old`.
async fn deployed(count: usize, more: &str) -> (Cluster, Vec<Node>) {
    let (cluster, nodes) = cluster_of(3).await;
    for node in &nodes {
        node.systemd.set_job_time(Duration::from_millis(500));
    }
    succeeds(&nodes[0], &web(&nodes[0], count, "old", more)).await;
    (cluster, nodes)
}

/// Returns the running instances with a check.
fn with_check<'a>(nodes: &'a [Node], check: &str) -> Vec<(&'a Node, UnitName)> {
    let all = nodes.iter().flat_map(|node| node.running().into_iter().map(move |it| (node, it)));
    let all = all.map(|(node, unit)| (node, UnitName::parse(&unit).unwrap()));
    all.filter(|(node, unit)| {
        node.systemd.content(unit).unwrap().contains(&format!("exec:{check}\n"))
    })
    .collect()
}

/// Deploys the version `new`. `life` gives the time after which it crashes on a machine.
async fn update(nodes: &[Node], typed: &str, life: impl Fn(&str) -> Duration) -> Course {
    let mut course = Course { fewest_serving: usize::MAX, ..Course::default() };
    let (began, mut starts) = (Instant::now(), BTreeMap::new());
    let watch = async {
        let mut last_start = began;
        loop {
            for (node, unit) in with_check(nodes, "new") {
                let start = *starts.entry(unit.to_string()).or_insert_with(|| {
                    if std::mem::replace(&mut last_start, Instant::now()).elapsed() > TICK * 10 {
                        course.batches.push(0);
                    }
                    *course.batches.last_mut().unwrap() += 1;
                    Instant::now()
                });
                if start.elapsed() >= life(&node.context.machine_id) {
                    node.systemd.set_state(&unit, "failed", "failed");
                }
            }

            let running = all_running(nodes);
            let serving = listed(&nodes[0]).iter().filter(|(it, _)| running.contains(it)).count();
            course.fewest_serving = course.fewest_serving.min(serving);
            course.most_running = course.most_running.max(running.len());
            if !with_check(nodes, "old").is_empty() {
                course.replaced_after = began.elapsed();
            }
            tokio::time::sleep(TICK).await;
        }
    };

    let (exit, _) = tokio::select! {
        biased;
        ran = nodes[0].fleetctl(typed) => ran,
        never = watch => never,
    };
    Course { exit, took: began.elapsed(), ..course }
}

async fn healthy_update(count: usize, more: &str) -> Course {
    let (_cluster, nodes) = deployed(count, more).await;
    let course = update(&nodes, &web(&nodes[0], count, "new", more), |_| Duration::MAX).await;
    assert_eq!((course.exit, with_check(&nodes, "new").len()), (0, count), "{course:?}");
    course
}

#[tokio::test(start_paused = true)]
async fn one_instance_proves_a_version_and_batches_follow() {
    for (count, first, limit) in [(6, [1, 2, 3], 16), (30, [1, 2, 6], 25)] {
        let course = healthy_update(count, "").await;
        assert_eq!(
            (&course.batches[..3], course.fewest_serving),
            (&first[..], count),
            "{course:?}"
        );
        assert!(course.replaced_after < Duration::from_secs(limit), "{course:?}");
        assert!(course.most_running <= count + (count / 2).max(6), "{course:?}");
        assert!(course.took > PROOF * 2, "the last batch is watched too: {course:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn version_that_crashes_is_rolled_back_before_it_serves() {
    for (count, seconds) in [2, 6, 30].into_iter().flat_map(|count| [(count, 3), (count, 8)]) {
        let (_cluster, nodes) = deployed(count, "").await;
        let typed = web(&nodes[0], count, "new", "");
        let course = update(&nodes, &typed, |_| Duration::from_secs(seconds)).await;

        assert_eq!((course.exit, &course.batches[..], course.fewest_serving), (1, &[1][..], count));
        assert_eq!(with_check(&nodes, "old").len(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn version_that_crashes_on_one_machine_is_rolled_back() {
    for (count, broken) in [(6, "m1"), (6, "m2"), (6, "m3"), (30, "m2")] {
        let (_cluster, nodes) = deployed(count, "").await;
        let life = |id: &str| if id == broken { Duration::from_secs(8) } else { Duration::MAX };
        let course = update(&nodes, &web(&nodes[0], count, "new", ""), life).await;

        assert_eq!((course.exit, with_check(&nodes, "old").len()), (1, count), "{course:?}");
        assert!(course.fewest_serving >= count * 2 / 3, "{course:?}");
        assert_eq!(all_running(&nodes).len(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn update_config_sets_size_delay_and_time_of_watching() {
    let course = healthy_update(6, "[Unit]\nX-UpdateParallelism=2\nX-UpdateDelay=30s").await;
    assert_eq!(course.batches, [1, 2, 2, 1]);
    assert!((90..120).contains(&course.replaced_after.as_secs()), "{course:?}");

    let course = healthy_update(6, "[Unit]\nX-UpdateParallelism=0\nX-UpdateMonitor=1min").await;
    assert_eq!((&course.batches[..], course.took.as_secs() / 60), (&[1, 5][..], 1), "{course:?}");
    assert!(course.replaced_after < PROOF * 2, "clients do not wait for it: {course:?}");
}

#[tokio::test(start_paused = true)]
async fn late_crash_within_the_time_of_watching_is_rolled_back() {
    let more = "HealthyAfter=1s\n[Unit]\nX-UpdateMonitor=1min";
    let (_cluster, nodes) = deployed(2, more).await;
    let course = update(&nodes, &web(&nodes[0], 2, "new", more), |_| PROOF * 4).await;
    assert_eq!((course.exit, with_check(&nodes, "old").len()), (1, 2), "{course:?}");
}

#[tokio::test(start_paused = true)]
async fn pauses_hold_up_neither_a_first_deploy_nor_a_rollback() {
    let (began, more) = (Instant::now(), "[Unit]\nX-UpdateDelay=2min\nX-UpdateMonitor=2min");
    let (_cluster, nodes) = deployed(3, more).await;
    assert!(began.elapsed() < Duration::from_mins(1));
    succeeds(&nodes[0], &web(&nodes[0], 3, "new", "")).await;

    let began = Instant::now();
    succeeds(&nodes[0], "rollback web").await;
    assert_eq!((began.elapsed().as_secs() / 60, with_check(&nodes, "old").len()), (0, 3));
}

#[tokio::test(start_paused = true)]
async fn own_healthy_after_holds_for_each_instance() {
    let course = healthy_update(6, "HealthyAfter=10s").await;
    assert!(course.batches == [1, 2, 3] && course.replaced_after > PROOF * 3, "{course:?}");
}

#[tokio::test(start_paused = true)]
async fn services_that_may_not_overlap_go_one_at_a_time() {
    for more in ["Data=d%i", "Peers=true", "[Unit]\nX-StopFirst=true", "[X-Fleet]\nFence=true"] {
        let (_cluster, nodes) = deployed(4, more).await;
        let course = update(&nodes, &web(&nodes[0], 4, "new", more), |_| Duration::MAX).await;
        assert_eq!(course.exit, 0, "{more}");
        assert!(
            course.took > PROOF * 4 && course.batches.iter().all(|it| *it == 1),
            "{more}: {course:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn batches_stay_within_the_free_memory() {
    let more = "Container=web-%i";
    let (_cluster, nodes) = deployed(6, more).await;
    for node in &nodes {
        let load = Load { cpu: 0, memory: 350 << 10 };
        let containers = (1..=6).map(|number| (format!("web-{number}"), load)).collect();
        let usage = Usage { memory: 70, ..Usage::default() };
        node.vitals.send_replace(Some(Vitals { usage, containers, ..Vitals::default() }));
    }
    tokio::time::sleep(TTL).await;

    let course = update(&nodes, &web(&nodes[0], 6, "new", more), |_| Duration::MAX).await;
    assert_eq!((course.exit, course.most_running, course.fewest_serving), (0, 7, 6), "{course:?}");
}
