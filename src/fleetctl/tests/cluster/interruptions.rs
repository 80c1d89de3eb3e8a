//! A release whose client or leader dies at any point leaves its stack wholly old or wholly new.

use std::collections::BTreeSet;

use http::Method;
use parking_lot::Mutex;

use super::copies::expect;
use super::networks::with_flannel;
use super::releases::{data, label, plain, problems, record, running, settle};
use super::sites::Sites;
use super::*;
use base::random::Random;

/// Running services, each with its `V` and whether it is isolated.
type Running = BTreeSet<String>;

/// A command on a stack with some releases.
struct Case {
    releases: Vec<String>,
    /// It has `FILE` for a file with the `services`.
    command: &'static str,
    services: String,
    /// Services that run afterwards.
    result: &'static str,
}

impl Case {
    async fn prepare(&self) -> (Sites, String, Running) {
        let sites = with_flannel(2).await;
        for services in &self.releases {
            expect(sites.deploy("--prune", services).await, 0, "runs version");
        }
        let command = self.command.replace("FILE", &sites.compose_file(&self.services));
        (sites, command, self.result.split(", ").map(str::to_owned).collect())
    }
}

fn cases() -> [Case; 5] {
    let first = [data("db", 1), plain("old", 1), plain("web", 1)].join(", ");
    let second = [data("db", 2), plain("new", 2), plain("web", 2)].join(", ");
    let broken = plain("broken", 2).replace("image: db", "image: db, depends_on: [web]");
    let failing = [data("db", 1), plain("web", 2), broken].join(", ");
    let case = |releases: &[&String], command, services: &String, result| Case {
        releases: releases.iter().copied().cloned().collect(),
        command,
        services: services.clone(),
        result,
    };
    [
        case(&[], "deploy FILE", &first, "db=1, old=1, web=1"),
        case(&[&first], "deploy --prune FILE", &second, "db=2, new=2, web=2"),
        case(&[&first], "deploy --prune FILE", &failing, "db=1, old=1, web=1"),
        case(
            &[&first],
            "deploy --isolate FILE",
            &first,
            "db=1 isolated, old=1 isolated, web=1 isolated",
        ),
        case(&[&first, &second], "corebox rollback shop 1", &first, "db=1, old=1, web=1"),
    ]
}

/// Each start of the database finds the files of the one before.
fn check_data(sites: &Sites) {
    let starts = sites.starts.lock().clone();
    assert!(starts.windows(2).all(|pair| pair[1].found == Some(pair[0].written)), "{starts:?}");
}

/// Returns a rule that kills a command at the first request which may write, and at which no earlier run has died.
fn at_next_request(
    fatal: &Arc<Mutex<BTreeSet<(String, usize)>>>,
) -> impl Fn(&Method, &str) -> bool + use<> {
    let (fatal, counts) = (fatal.clone(), Mutex::new(BTreeMap::<_, usize>::new()));
    move |method, path| {
        // The jobs before a deploy have random names.
        let request = format!("{method} {}", path.split("@x").next().unwrap());
        let count = *counts.lock().entry(request.clone()).and_modify(|it| *it += 1).or_default();
        method != Method::GET && fatal.lock().insert((request, count))
    }
}

#[tokio::test(start_paused = true)]
async fn client_may_die_after_each_request() {
    for case in cases() {
        let (sites, command, after) = case.prepare().await;
        let (before, fatal) = (running(&sites), Arc::default());

        while !sites.killed_at(at_next_request(&fatal), &command).await {
            settle(&sites, "shop").await;
            let now = running(&sites);
            assert!(now == before || now == after, "{command}: {now:?} after {fatal:?}");
            assert_eq!(problems(&sites).await, [""; 0], "{command}: after {fatal:?}");
        }
        assert_eq!(running(&sites), after, "{command}");
        assert!(fatal.lock().contains(&("PUT /fleet/v1/stacks/shop".to_owned(), 0)), "{fatal:?}");
        check_data(&sites);
    }
}

/// Waits for so many writes of the stack's record and those of its services. Returns `false` if the release ends first.
async fn await_steps(sites: &Sites, count: usize) -> bool {
    let nodes = sites.all.iter().filter_map(|site| site.node.as_ref());
    let view = nodes.max_by_key(|node| node.live()).unwrap().daemon.api().view();
    let progress = || {
        view.read(|seen| {
            let indexes: Vec<_> = seen.services().all().map(|service| service.index).collect();
            (seen.stacks().index_of("shop"), indexes)
        })
    };
    let is_rolling = || view.read(|seen| seen.stacks().rolling().next().is_some());

    let watch = async {
        let (mut last, mut steps) = (progress(), 0);
        while steps < count && is_rolling() {
            tokio::time::sleep(Duration::from_millis(5)).await;
            steps += usize::from(std::mem::replace(&mut last, progress()) != last);
        }
        steps == count
    };
    sites.during(tokio::time::timeout(Duration::from_mins(20), watch)).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn leader_may_die_after_each_step() {
    for case in cases() {
        let (mut sites, command, after) = case.prepare().await;
        sites.killed_at_commit(&command).await;

        let mut steps = 0;
        while await_steps(&sites, 1).await {
            sites.restart_leader().await;
            steps += 1;
        }
        settle(&sites, "shop").await;
        assert!(steps > 5, "{command} has only {steps} steps");
        assert_eq!(running(&sites), after, "{command}");
        assert_eq!(problems(&sites).await, [""; 0], "{command}");
        check_data(&sites);
    }
}

/// Draws the services of a release. The database may have another name, and one service may be broken.
fn draw(random: &Random, version: u32) -> String {
    let own = || if random.one_in(3) { 0 } else { version };
    let database = if random.one_in(6) { "pg" } else { "db" };
    let mut all = vec![data(database, own()), plain("web", own()), plain("worker", own())];
    all.extend(random.one_in(3).then(|| plain("extra", version)));
    if random.one_in(3) {
        let at = usize::try_from(random.below(all.len() as u64)).unwrap();
        all[at] = all[at].replace("image: db", "image: db, command: broken");
    }
    all.join(", ")
}

/// Returns what runs if the stable release, or else the last one, is whole.
async fn promised(sites: &Sites) -> Vec<Running> {
    let (cluster, _tasks) = sites.node().as_cluster().await;
    let history = cluster.history("shop").await.unwrap();
    let mut all = Vec::new();
    for release in history.record.stable().into_iter().chain(history.record.releases.last()) {
        let mut whole = Running::new();
        for own in &history.contents_of(release).unwrap().services {
            let service = cluster.earlier_version("shop", (&own.unit, own.hash)).await;
            whole.insert(label(&own.unit, &service.unwrap().unwrap().file));
        }
        all.push(whole);
    }
    all
}

#[tokio::test(start_paused = true)]
async fn stack_is_whole_or_named_and_has_its_data_for_itself() {
    let (mut named, mut refused, mut returned) = (0, 0, 0);
    for seed in 0..3 {
        let (random, mut sites) = (Random::seeded(seed), with_flannel(2).await);
        let mut steps = vec![format!("seed {seed}")];
        expect(sites.deploy("", &data("db", 0)).await, 0, "runs version 1");

        for version in 1..=14 {
            let (before, last) = (running(&sites), record(&sites, "shop").await.releases.pop());
            let services = draw(&random, version);
            let file = sites.compose_file(&services);
            let command = match random.below(8) {
                0 | 1 => "corebox rollback --yes shop".to_owned(),
                2 => format!("deploy --prune --yes --isolate={} {file}", random.one_in(2)),
                3 => {
                    let text = "volumes: {one: {name: shop_one}}\nservices: {db: {image: db, volumes: [one:/data]}}";
                    let file = sites.node().file("other.yaml", text);
                    expect(
                        sites.fleetctl(&format!("deploy --name other {file}")).await,
                        1,
                        "the stack shop writes",
                    );
                    refused += 1;
                    continue;
                }
                _ => format!("deploy --prune --yes {file}"),
            };

            let left = Mutex::new(random.between(2, 25));
            let is_last = move |method: &Method, _: &str| {
                let mut left = left.lock();
                *left = left.saturating_sub((method != Method::GET).into());
                *left == 0
            };
            sites.killed_at(is_last, &command).await;
            if random.one_in(2) {
                await_steps(&sites, usize::try_from(random.below(12)).unwrap()).await;
                sites.restart_leader().await;
                sites.pass(1).await;
            }
            if random.one_in(6) {
                sites.node().ask("POST", "/fleet/v1/stacks/shop", "").await;
            }
            settle(&sites, "shop").await;

            let (now, told) = (running(&sites), problems(&sites).await);
            steps.push(format!("{command}\n  {services}\n  {now:?} {told:?}"));
            let ended = record(&sites, "shop").await.releases.pop();
            let has_failed = ended != last && ended.is_some_and(|it| !it.failure.is_empty());
            let is_whole = now == before || promised(&sites).await.contains(&now);
            assert!(is_whole || !told.is_empty(), "{}", steps.join("\n"));

            // Only a database that has become healthy keeps a stack from returning.
            let is_database = |it: &&String| it.starts_with("db") || it.starts_with("pg");
            let has_same_database =
                now.iter().filter(is_database).eq(before.iter().filter(is_database));
            assert!(!has_failed || !has_same_database || now == before, "{}", steps.join("\n"));
            named += usize::from(!told.is_empty());
            returned += usize::from(has_failed && now == before);
        }
        check_data(&sites);
    }
    assert!(named > 0 && refused > 0 && returned > 0, "{named} {refused} {returned}");
}
