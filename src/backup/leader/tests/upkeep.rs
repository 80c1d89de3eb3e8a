//! Checks, retention and `purge` take no last copy, and no unreadable document is overwritten.

use std::time::Duration;

use crate::leader::tests::cluster::MIB;
use crate::leader::tests::owner::{DB, GENEROUS, STACK, done};
use crate::leader::tests::shelves::{Fault, NO_READS};
use crate::leader::tests::world::World;
use fleet_api::wire::backups::{Action, CATALOGS, Cause, Keep, POLICIES, Policy, S3};
use rpc::wire::settings::SETTINGS;

const DAY: Duration = Duration::from_hours(24);

impl World {
    /// Waits for the backup and the check that are due after some days.
    pub(super) async fn until_checked(&self) {
        let now = self.now();
        self.until("check", GENEROUS, || self.catalog(STACK).checked_at >= now).await;
        self.pass(Duration::from_secs(10)).await;
        self.until_kept().await;
    }

    fn lose_a_pack(&self, id: &str) {
        self.shelf(id, |shelf| {
            let repo = shelf.repos.get_mut(STACK).unwrap();
            (repo.is_damaged, repo.lost_bytes) = (true, MIB);
        });
    }

    /// Lets days pass, with a policy that keeps the backups of two.
    async fn live_with_short_memory(&self, days: u32) {
        let keep = vec![Keep { count: 2, period: DAY.as_secs() }];
        self.put(&format!("{POLICIES}/{STACK}"), &Policy { keep, ..Policy::default() });
        for _ in 0..days {
            self.skip(8 * DAY);
            self.until_checked().await;
        }
    }
}

fn purge(is_forced: bool) -> Action {
    Action::Purge { place: None, is_forced }
}

#[tokio::test(start_paused = true)]
async fn bucket_that_refuses_reads_is_not_damaged() {
    let world = World::shop_with_bucket().await;
    world.set_fault(S3, Some(Fault::RefusesReads));
    let failure = world.run(Action::Check).await.failure;
    assert!(failure.contains(NO_READS), "{failure}");
    assert_eq!(world.until_broken(NO_READS).await.command, "corebox data check shop");

    done(world.run(Action::Backup(Cause::Command)).await);
    let count = || world.shelf(S3, |shelf| shelf.restorable().count());
    world.until("copy in the bucket", GENEROUS, || count() == 2).await;
    world.set_fault(S3, None);
    done(world.run(Action::Check).await);
    world.until_kept().await;
}

#[tokio::test(start_paused = true)]
async fn damaged_destination_is_named_and_replaced_by_its_command() {
    let world = World::shop().await;
    let id = world.holders().remove(0);
    world.shelf(&id, |shelf| shelf.repos.get_mut(STACK).unwrap().is_damaged = true);
    assert_ne!(world.run(Action::Check).await.failure, "");

    let command = world.until_broken("fail their check").await.command;
    let place = command.rsplit(' ').next().map(str::to_owned);
    done(world.run(Action::Purge { place, is_forced: false }).await);
    world.until_kept().await;
    assert_eq!(world.holders().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn lost_pack_is_named_long_before_the_daily_check() {
    for (is_bucket, limit) in [(false, Duration::from_mins(1)), (true, Duration::from_mins(61))] {
        let world = World::shop_with_bucket().await;
        world.pass(Duration::from_mins(11)).await;
        world.lose_a_pack(&if is_bucket { S3.to_owned() } else { world.holders().remove(0) });

        let is_named = || world.findings().iter().any(|it| it.text.contains("fail their check"));
        world.until("finding", limit, is_named).await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_backup_builds_on_a_lost_pack() {
    let world = World::shop().await;
    for id in world.holders() {
        world.lose_a_pack(&id);
    }

    let failure = world.run(Action::Backup(Cause::Deploy)).await.failure;
    assert!(failure.contains("no destination takes it"), "{failure}");
}

#[tokio::test(start_paused = true)]
async fn older_catalog_makes_no_pruned_place_damaged() {
    let world = World::shop().await;
    let mut catalog = world.catalog(STACK);
    catalog.places.values_mut().for_each(|place| place.stored_bytes *= 9);
    world.put(&format!("{CATALOGS}/{STACK}"), &catalog);

    assert_eq!(world.back_up().await.places.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn purge_of_a_running_stack_needs_force_and_breaks_the_promise() {
    let world = World::shop().await;
    assert_ne!(world.run(purge(false)).await.failure, "");
    assert_eq!(world.holders().len(), 2);

    done(world.run(purge(true)).await);
    assert!(world.holders().is_empty() && !world.findings().is_empty());
    world.until_kept().await;
    assert_eq!(world.holders().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn last_backup_of_each_data_stays_until_a_purge() {
    let world = World::shop().await;
    world.live_with_short_memory(2).await;
    let points = world.catalog(STACK).points;
    let last = points[points.len() - 2..].to_vec();

    world.destroy(STACK);
    world.deploy("shop_other", "m4", MIB);
    world.live_with_short_memory(4).await;
    let with_database = world.catalog(STACK).points.into_iter().filter(|point| point.has(DB));
    assert_eq!(with_database.collect::<Vec<_>>(), last);
    assert_eq!(world.holders().len(), 2);

    world.destroy(STACK);
    done(world.run(purge(false)).await);
    assert_eq!(world.cluster().backups(), [].into());
}

#[tokio::test(start_paused = true)]
async fn last_large_backup_outlasts_a_sharp_fall() {
    let world = World::shop().await;
    world.resize(DB, 12 << 10);
    world.live_with_short_memory(5).await;

    let points = world.catalog(STACK).points;
    assert!(points.len() < 6 && points[0].sizes[DB] == 50 * MIB, "{points:?}");
    assert!(world.cluster().backups().contains_key(&points[0].id));
}

#[tokio::test(start_paused = true)]
async fn unreadable_catalog_stops_no_other_stack() {
    let world = World::new(3, 2);
    world.put_text(&format!("{CATALOGS}/blog"), "[");
    world.with_shop("m4", "m5").await.back_up().await;
}

#[tokio::test(start_paused = true)]
async fn unreadable_document_is_named_and_never_overwritten() {
    const OF_A_LATER_VERSION: &str = r#"{"every": "daily", "points": 1}"#;
    for path in [format!("{CATALOGS}/{STACK}"), format!("{POLICIES}/{STACK}"), SETTINGS.to_owned()]
    {
        let world = World::shop().await;
        world.back_up().await;
        let (before, backups) = (world.text(&path), world.cluster().backups());
        world.put_text(&path, OF_A_LATER_VERSION);
        world.skip(400 * DAY);
        world.pass(Duration::from_mins(2)).await;

        let failure = world.run(Action::Check).await.failure;
        let findings = world.findings();
        let is_named = findings.iter().any(|finding| finding.text.contains(&path));
        assert!(is_named || (failure.contains(&path) && !findings.is_empty()), "{}", world.dump());
        assert_eq!(world.text(&path).unwrap(), OF_A_LATER_VERSION);
        let left = world.cluster().backups();
        assert!(backups.keys().all(|id| left.contains_key(id)), "{path}");

        before.map_or_else(|| world.remove(&path), |text| world.put_text(&path, &text));
        world.until_kept().await;
    }
}
