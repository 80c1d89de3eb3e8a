//! Backups keep their copies while members and buckets fail, and `status` says when they do not.

use std::time::Duration;

use tokio::time::Instant;

use crate::leader::tests::cluster::MIB;
use crate::leader::tests::owner::{DB, NOTICE_TIME, STACK, done, restore_of};
use crate::leader::tests::shelves::{Fault, NO_WRITES};
use crate::leader::tests::world::World;
use fleet_api::wire::backups::{Action, CATALOGS, Cause, S3};
use rpc::wire::settings::LOCAL_BACKUPS;

/// Time in which a lost destination has a successor with the backups.
const REFILL_TIME: Duration = Duration::from_mins(1);
/// Time for which a bad destination may hold up a deploy.
const DEPLOY_DELAY_MAX: Duration = Duration::from_secs(10);

impl World {
    /// Returns the members with a backup of the database.
    pub(super) fn holders(&self) -> Vec<String> {
        self.cluster().holders(DB).into_iter().filter(|id| *id != S3).map(str::to_owned).collect()
    }

    /// Returns one of them that does not lead.
    pub(super) fn follower_with_backups(&self) -> String {
        self.holders().into_iter().find(|id| *id != self.leader().id).unwrap()
    }

    async fn time_of_a_deploy(&self) -> Duration {
        let began = Instant::now();
        done(self.run(Action::Backup(Cause::Deploy)).await);
        began.elapsed()
    }
}

#[tokio::test(start_paused = true)]
async fn new_stack_is_backed_up_at_once() {
    let world = World::new(3, 1);
    world.pass(Duration::from_secs(20)).await;
    world.deploy(DB, "m4", MIB);

    assert_ne!(world.findings(), []);
    assert!(world.until_kept().await < NOTICE_TIME);
    assert_eq!(world.holders().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn lost_destination_is_named_and_replaced_at_once() {
    type Loss = fn(&mut World, &str);
    let losses: [(&str, Loss); 4] = [
        ("reinstall", |world, id| drop(world.reinstall(id))),
        ("retirement", |world, id| world.retire(id)),
        ("loss of power", |world, id| world.power_off(id)),
        ("erasure", |world, id| world.shelf(id, |shelf| shelf.repos.clear())),
    ];
    for (name, lose) in losses {
        let mut world = World::shop().await;
        // A check must not delay the next copy.
        done(world.run(Action::Check).await);
        let (lost, began) = (world.follower_with_backups(), Instant::now());
        lose(&mut world, &lost);

        let is_named = || !world.findings().is_empty() || world.holders().len() == 2;
        world.until(&format!("finding after the {name}"), NOTICE_TIME, is_named).await;
        let left = REFILL_TIME.saturating_sub(began.elapsed());
        world.until(&format!("copy after the {name}"), left, || world.holders().len() == 2).await;
        world.until_kept().await;
    }
}

#[tokio::test(start_paused = true)]
async fn backup_outlives_the_reinstall_of_both_its_members() {
    let mut world = World::shop().await;
    let point = world.back_up().await;
    for id in world.holders() {
        world.reinstall(&id);
        world.pass(NOTICE_TIME).await;
        world.until_kept().await;
    }

    done(world.run(restore_of(&point)).await);
    assert_eq!(world.take_returns(), world.content(&point));
}

#[tokio::test(start_paused = true)]
async fn retirement_copies_the_backups_first() {
    let world = World::shop().await;
    let point = world.back_up().await;
    done(world.run(Action::Check).await);

    for machine in world.holders() {
        done(world.run(Action::Vacate { machine: machine.clone() }).await);
        world.retire(&machine);
        assert!(world.cluster().backups().contains_key(&point.id));
    }
    world.pass(NOTICE_TIME).await;
    world.until_kept().await;
    assert!(world.catalog(STACK).points.iter().all(|it| it.places.iter().eq(&world.holders())));
}

#[tokio::test(start_paused = true)]
async fn retirement_that_is_given_up_costs_no_copy() {
    let world = World::new(2, 2).with_shop("m3", "m4").await;
    let lines = done(world.run(Action::Vacate { machine: "m2".to_owned() }).await).lines;
    assert_eq!(lines, ["The backups of shop are on node1"]);
    assert_eq!(world.back_up().await.places.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn retirement_is_refused_while_no_other_member_takes_the_backups() {
    let world = World::new(2, 2).with_shop("m3", "m4").await;
    world.set_fault("m1", Some(Fault::RefusesWrites));
    done(world.run(Action::Backup(Cause::Command)).await);

    let failure = world.run(Action::Vacate { machine: "m2".to_owned() }).await.failure;
    assert!(failure.contains(NO_WRITES), "{failure}");
}

#[tokio::test(start_paused = true)]
async fn failed_backup_breaks_the_promise_until_one_works() {
    let world = World::shop().await;
    let set_all = |fault| ["m1", "m2", "m3"].map(|id| world.set_fault(id, fault));
    set_all(Some(Fault::RefusesWrites));

    let failure = world.run(Action::Backup(Cause::Deploy)).await.failure;
    assert!(failure.contains(NO_WRITES), "{failure}");
    assert!(world.findings().iter().any(|it| it.is_broken && it.text.contains(NO_WRITES)));

    set_all(None);
    world.until_kept().await;
}

#[tokio::test(start_paused = true)]
async fn deploy_waits_for_one_destination_and_status_names_the_other() {
    let of_all = [Fault::RefusesWrites, Fault::Hangs].map(|fault| [(fault, true), (fault, false)]);
    for (fault, is_bucket) in of_all.into_iter().flatten().chain([(Fault::Stalls, true)]) {
        let world = World::shop_with_bucket().await;
        let usual = world.time_of_a_deploy().await;
        world.until_kept().await;

        let id = if is_bucket { S3.to_owned() } else { world.holders().remove(0) };
        let label = world.catalog(STACK).labels([&id]);
        world.set_fault(&id, Some(fault));
        let delay = world.time_of_a_deploy().await.saturating_sub(usual);
        assert!(delay <= DEPLOY_DELAY_MAX, "{fault:?} of {label} costs {delay:?}");

        let findings = world.findings();
        let is_named = findings.iter().any(|finding| finding.text.contains(&label));
        let newest = world.catalog(STACK).points.pop().unwrap();
        assert!(is_named || newest.places.len() == 3, "{fault:?} of {label}: {findings:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn backup_goes_on_without_a_member_that_hangs_during_the_upload() {
    for index in 0..2 {
        let world = World::shop().await;
        let id = world.holders().remove(index);
        world.set_fault(&id, Some(Fault::Stalls));
        world.submit(STACK, Action::Backup(Cause::Command));
        world.pass(NOTICE_TIME).await;
        world.set_fault(&id, Some(Fault::Hangs));

        let began = Instant::now();
        done(world.follow(STACK).await);
        assert!(began.elapsed() < 2 * REFILL_TIME, "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn deploy_leaves_a_disk_that_freezes_after_its_trial() {
    for index in 0..2 {
        let world = World::shop().await;
        let usual = world.time_of_a_deploy().await;
        world.until_kept().await;

        let (id, began) = (world.holders().remove(index), Instant::now());
        world.set_fault(&id, Some(Fault::Stalls));
        world.submit(STACK, Action::Backup(Cause::Deploy));
        world.pass(Duration::from_secs(1)).await;
        world.set_fault(&id, Some(Fault::Freezes));

        done(world.follow(STACK).await);
        assert!(began.elapsed() <= usual + DEPLOY_DELAY_MAX, "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn deploy_needs_a_backup_away_from_the_data() {
    let world = World::new(2, 0).with_shop("m1", "m1").await;
    world.set_fault("m2", Some(Fault::RefusesWrites));
    let failure = world.run(Action::Backup(Cause::Deploy)).await.failure;
    assert!(failure.contains("only on the machine") && failure.contains(NO_WRITES), "{failure}");

    world.set(&LOCAL_BACKUPS, true);
    done(world.run(Action::Backup(Cause::Deploy)).await);
}

#[tokio::test(start_paused = true)]
async fn new_backup_is_possible_after_all_places_are_damaged() {
    let world = World::shop().await;
    let holders = world.holders();
    for id in &holders {
        world.shelf(id, |shelf| shelf.repos.values_mut().for_each(|repo| repo.is_damaged = true));
    }
    assert_ne!(world.run(Action::Check).await.failure, "");

    let purge = |id: &String| Action::Purge { place: Some(id.clone()), is_forced: false };
    done(world.run(purge(&holders[0])).await);
    assert_ne!(world.run(purge(&holders[1])).await.failure, "");
    done(world.run(Action::Backup(Cause::Command)).await);
    done(world.run(purge(&holders[1])).await);
    world.until_kept().await;
}

#[tokio::test(start_paused = true)]
async fn bucket_that_refuses_is_named_in_its_words_and_filled_later() {
    let world = World::shop_with_bucket().await;
    world.set_fault(S3, Some(Fault::RefusesWrites));
    done(world.run(Action::Backup(Cause::Command)).await);
    assert!(world.until_broken(NO_WRITES).await.text.contains("S3"));

    world.set_fault(S3, None);
    world.until_kept().await;
    assert_eq!(world.shelf(S3, |shelf| shelf.restorable().count()), 2);
}

#[tokio::test(start_paused = true)]
async fn backups_beside_their_data_need_the_owners_consent() {
    let world = World::new(1, 0);
    world.deploy(DB, "m1", MIB);
    let finding = world.until_broken("would outlive its machine").await;
    assert!(finding.acceptance.is_some());

    let warnings = done(world.run(Action::Backup(Cause::Command)).await).warnings;
    assert!(warnings.iter().any(|line| line.contains(&finding.text)), "{warnings:?}");
    world.set(&LOCAL_BACKUPS, true);
    world.until_kept().await;
}

#[tokio::test(start_paused = true)]
async fn worker_that_is_off_does_not_make_local_backups_safe() {
    let world = World::new(1, 1);
    world.deploy(DB, "m1", MIB);
    world.power_off("m2");
    world.pass(Duration::from_mins(1)).await;
    world.until_broken("would outlive its machine").await;
}

#[tokio::test(start_paused = true)]
async fn stack_that_only_the_bucket_knows_is_named() {
    let world = World::shop_with_bucket().await;
    let point = world.back_up().await;

    // All machines are new, and the store is from before the stack.
    let heir = World::new(3, 2).with_bucket();
    heir.skip(Duration::from_hours(1));
    heir.cluster().inherit(&world.cluster());
    assert_eq!(heir.text(&format!("{CATALOGS}/{STACK}")), None);

    let finding = heir.until_broken("does not know this stack").await;
    assert_eq!(finding.command, "corebox data restore shop");
    done(heir.run(restore_of(&point)).await);
    heir.until_running().await;
    assert_eq!(heir.cluster().services.len(), 2);
    heir.until_kept().await;
}
