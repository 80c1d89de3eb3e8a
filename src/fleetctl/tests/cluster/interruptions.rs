//! A deploy that stops after any of its steps is completed by the same command.

use super::copies::{DB, expect};
use super::networks::with_flannel;
use super::sites::Sites;
use super::*;
use crate::stack::compose_files::Disk;
use fleet_api::wire::image::essence;
use fleet_api::wire::service_api::{Deploy, Service};
use stacks::apply::{Observer, apply};
use stacks::compose;
use stacks::error::StackError;
use stacks::gather::{Sources, Survey};
use stacks::plan::{Step, plan};
use stacks::progress::{Progress, Report, Warning};

const WEB: &str = "web: {image: db, depends_on: [db], deploy: {replicas: 2}, \
                   x-service: {HealthyAfter: 1s}, networks: {default: {aliases: [shop]}}}";

/// Waits for each rollout, and prints nothing.
struct Silent(FleetClient);

impl Report for Silent {
    fn progress(&mut self, _: Progress<'_>) {}

    fn warn(&mut self, _: Warning<'_>) {}
}

impl Observer for Silent {
    type Error = StackError;

    async fn follow(&mut self, Service { name, patience, .. }: Service) -> Result<(), StackError> {
        let rollout = async {
            while self.0.service(&name).await.unwrap().unwrap().next.is_some() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(patience), rollout).await.unwrap();
        Ok(())
    }

    fn fail(&mut self, error: StackError) -> StackError {
        error
    }
}

/// Takes the first steps of `deploy --prune`. Returns `false` if it has no further one.
async fn take_steps(sites: &Sites, services: &str, isolates: bool, count: usize) -> bool {
    let (cluster, _tasks) = sites.node().as_cluster().await;
    let paths = vec![sites.compose_file(services)];
    let request = compose::Request { paths, isolates: Some(isolates), ..Default::default() };
    let (sources, mut silent) = (Sources::new(Disk), Silent(cluster.fleet.clone()));

    let work = async {
        let survey = Survey::of(&cluster, (&sources, &request), true, &mut silent).await?;
        let facts = survey.find_images(&cluster, &sources, &mut silent).await?;
        let steps = plan(&facts, true);
        apply(&cluster, &steps[..count], &mut silent).await.map(|()| count < steps.len())
    };
    Box::pin(sites.during(work)).await.unwrap()
}

/// Returns all units, each service with its file, image and instances, and the data that has a machine.
async fn state_of(sites: &Sites) -> Vec<String> {
    let (cluster, _tasks) = sites.node().as_cluster().await;
    let mut lines = vec![format!("{} units", cluster.units().await.unwrap().len())];
    for member in cluster.members("shop").await.unwrap() {
        let Service { name, wanted, healthy, phase, images, .. } = &member.service;
        let image = &images[&essence(&member.file).to_string()].reference;
        lines.push(format!("{name} {} {image} {healthy}/{wanted} {phase:?}", member.file.hash()));
    }

    let data = cluster.data().await.unwrap().into_iter();
    lines.extend(data.filter(|data| !data.machine.is_empty()).map(|data| data.name));
    lines
}

/// Stops a deploy after each step in turn. Returns the number of its steps.
async fn stop_after_each_step(before: Option<&str>, after: &str, isolates: bool) -> usize {
    let mut uninterrupted = None;
    let mut count = 0;
    loop {
        let sites = with_flannel(3).await;
        if let Some(before) = before {
            expect(sites.deploy("", before).await, 0, "runs version 1");
        }

        let has_more = take_steps(&sites, after, isolates, count).await;
        let flags = format!("--prune --isolate={isolates}");
        expect(sites.deploy(&flags, after).await, 0, "instances are healthy");
        let state = state_of(&sites).await;
        assert_eq!(
            uninterrupted.get_or_insert_with(|| state.clone()),
            &state,
            "after {count} steps"
        );

        let starts = sites.starts.lock().clone();
        let own: Vec<_> = starts.iter().filter(|start| start.name == "shop_one").collect();
        assert!(own.windows(2).all(|pair| pair[1].found == Some(pair[0].written)), "{starts:?}");
        if !has_more {
            return count;
        }
        count += 1;
    }
}

#[tokio::test(start_paused = true)]
async fn first_deploy_is_completed() {
    assert_eq!(stop_after_each_step(None, &format!("{DB}, {WEB}"), false).await, 6);
}

#[tokio::test(start_paused = true)]
async fn deploy_that_renames_changes_and_prunes_services_is_completed() {
    let before = format!("{DB}, {WEB}, old: {{image: db, x-service: {{HealthyAfter: 1s}}}}");
    let after = format!("{}, {}", DB.replace("1s", "2s"), WEB.replace("web:", "site:"));
    assert_eq!(stop_after_each_step(Some(&before), &after, false).await, 8);
}

#[tokio::test(start_paused = true)]
async fn change_of_the_isolation_is_completed() {
    let services = format!("{DB}, {WEB}");
    assert_eq!(stop_after_each_step(Some(&services), &services, true).await, 10);
}

#[tokio::test(start_paused = true)]
async fn refusal_waits_only_for_rollouts_that_were_to_be_followed_with_it() {
    let file = "[Service]\nExecStart=/bin/serve\n[X-Service]\nHealthyAfter=20s\n";
    let (good, bad) = ("good@.service", "bad@.service");
    for (followed, has_waited) in [(vec![good], false), (vec![good, bad], true)] {
        let sites = Sites::new(1).await;
        let (cluster, _tasks) = sites.node().as_cluster().await;
        let steps = [
            Step::Deploy {
                unit: good,
                deploy: Deploy::of(&UnitFile::parse(file).unwrap()),
                smaller: None,
            },
            Step::Deploy { unit: bad, deploy: Deploy::default(), smaller: None },
            Step::Follow(followed),
        ];

        let mut silent = Silent(cluster.fleet.clone());
        Box::pin(sites.during(apply(&cluster, &steps, &mut silent))).await.unwrap_err();
        let service = cluster.service(good).await.unwrap().unwrap();
        assert_eq!(service.stable.is_some(), has_waited);
    }
}
