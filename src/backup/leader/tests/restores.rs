//! A restore takes only what the owner means, and can be undone.

use std::assert_matches;
use std::time::Duration;

use crate::leader::tests::cluster::{MIB, Versions};
use crate::leader::tests::fleetd::AGENT_TTL;
use crate::leader::tests::owner::{DB, FILES, GENEROUS, STACK, done, restore_of};
use crate::leader::tests::shelves::{Fault, NO_WRITES};
use crate::leader::tests::world::World;
use fleet_api::wire::backups::{Action, Cause, JOBS, Question, Restore};

const WEEK: Duration = Duration::from_hours(7 * 24);

fn only(name: &str, request: Restore) -> Restore {
    Restore { only: [name.to_owned()].into(), ..request }
}

impl World {
    async fn lose(&self, machine: &str) {
        self.pass(Duration::from_secs(1)).await;
        self.power_off(machine);
        self.pass(AGENT_TTL).await;
    }

    fn leftovers(&self) -> Vec<String> {
        self.cluster().hosts.values().flat_map(|host| host.leftovers.keys().cloned()).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn advised_restore_leaves_sound_data_alone() {
    let world = World::shop().await;
    world.lose("m5").await;
    let advice = world.until_broken("waits for the data").await.command;
    assert_eq!(advice, format!("corebox data restore {STACK} --only {FILES}"));

    let losses = done(world.find(&[]).await).losses;
    assert!(losses.iter().any(|line| line.contains(DB)), "{losses:?}");
    let found = done(world.find(&[FILES]).await);
    assert!(found.losses.iter().all(|line| !line.contains(DB)), "{found:?}");

    done(world.run(only(FILES, restore_of(&found.point.unwrap()))).await);
    assert_eq!(world.take_returns().into_keys().collect::<Vec<_>>(), [FILES]);
    world.until_kept().await;
}

#[tokio::test(start_paused = true)]
async fn undoing_of_a_single_volume_takes_no_other() {
    let world = World::shop().await;
    let point = world.back_up().await;

    let lines = done(world.run(only(FILES, restore_of(&point))).await).lines;
    let undo = format!(" --only {FILES}` returns to it");
    assert!(lines.iter().any(|line| line.ends_with(&undo)), "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn restored_state_counts_as_the_newest() {
    let world = World::shop().await;
    let (good, _wiped) = (world.back_up().await, world.back_up().await);
    world.cluster().is_idle = true;
    done(world.run(restore_of(&good)).await);
    world.power_off("m4");
    world.pass(AGENT_TTL).await;

    let found = done(world.find(&[]).await).point.unwrap();
    assert_eq!(world.content(&found), world.content(&good));
}

#[tokio::test(start_paused = true)]
async fn restore_can_be_undone_to_the_last_write() {
    let world = World::shop().await;
    let point = world.back_up().await;
    world.pass(Duration::from_secs(1)).await;
    let before = world.cluster().acknowledged.clone();
    done(world.run(restore_of(&point)).await);
    world.until_kept().await;
    world.take_returns();

    let undo =
        world.catalog(STACK).points.into_iter().find(|it| it.cause == Cause::Restore).unwrap();
    let content = world.content(&undo);
    assert!(before.iter().all(|(name, version)| content[name] >= *version), "{content:?}");
    done(world.run(restore_of(&undo)).await);
    assert_eq!(world.take_returns(), content);
}

#[tokio::test(start_paused = true)]
async fn restore_asks_if_the_present_data_cannot_be_saved() {
    let world = World::shop().await;
    let point = world.back_up().await;
    for id in ["m1", "m2", "m3"] {
        world.set_fault(id, Some(Fault::RefusesWrites));
    }

    let result = world.run(restore_of(&point)).await;
    assert_eq!(result.question, Some(Question::SkipBackup));
    assert!(result.failure.contains(NO_WRITES), "{result:?}");
    world.until_running().await;
    assert_eq!(world.take_returns(), Versions::new());

    done(world.run(Restore { skips_backup: true, ..restore_of(&point) }).await);
    assert_eq!(world.take_returns(), world.content(&point));
}

#[tokio::test(start_paused = true)]
async fn restore_in_place_asks_and_reads_the_whole_backup_first() {
    let world = World::shop().await;
    world.cluster().host("m4").capacity = 67 * MIB;
    let point = world.back_up().await;
    assert_eq!(world.run(restore_of(&point)).await.question, Some(Question::InPlace));

    let damage = |is_damaged| {
        for id in &point.places {
            world.shelf(id, |shelf| shelf.repos.get_mut(STACK).unwrap().is_damaged = is_damaged);
        }
    };
    let request = Restore { in_place: true, ..restore_of(&point) };
    damage(true);
    assert_ne!(world.run(request.clone()).await.failure, "");
    world.until_running().await;
    assert_eq!(world.take_returns(), Versions::new());

    damage(false);
    done(world.run(request).await);
    assert_eq!(world.take_returns(), world.content(&point));
}

#[tokio::test(start_paused = true)]
async fn earlier_files_are_listed_and_go_after_a_week_in_a_backup() {
    let mut world = World::shop().await;
    let point = world.back_up().await;
    done(world.run(only(DB, restore_of(&point))).await);
    let saved = world.leftovers();
    done(world.run(only(FILES, Restore { skips_backup: true, ..restore_of(&point) })).await);
    world.until_kept().await;

    let listed = |world: &World| {
        world.catalog(STACK).leftovers.into_iter().map(|it| it.path).collect::<Vec<_>>()
    };
    assert_eq!((listed(&world), world.leftovers().len()), (world.leftovers(), 2));
    world.skip(WEEK.saturating_sub(Duration::from_hours(24)));
    world.until_checked().await;
    assert_eq!(world.leftovers().len(), 2);

    let files = world.cluster().hosts["m4"].leftovers[&saved[0]].1;
    let is_saved =
        world.cluster().backups().values().any(|all| all.get(DB) == Some(&files.version));
    assert!(is_saved, "no backup has the last writes before the restore");
    world.skip(Duration::from_hours(25));
    world.until_checked().await;
    assert_matches!(&world.leftovers()[..], [only] if only.contains(FILES));
    assert_eq!(listed(&world), world.leftovers());

    let drop = Action::Drop { name: FILES.to_owned(), machine: None };
    world.power_off("m5");
    world.pass(Duration::from_mins(1)).await;
    assert!(world.run(drop.clone()).await.failure.contains("is offline"));
    world.power_on("m5");
    world.until_kept().await;
    done(world.run(drop).await);
    assert_eq!((listed(&world), world.leftovers()), (Vec::new(), Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn restore_that_is_stuck_or_given_up_breaks_the_promise() {
    let world = World::shop().await;
    let point = world.back_up().await;
    world.submit(STACK, restore_of(&point).into());
    while world.catalog(STACK).restore.is_none() {
        assert_eq!(world.result(STACK), None);
        world.pass(Duration::from_millis(1)).await;
    }

    world.power_off("m5");
    world.until_broken("waits for its data").await;
    world.remove(&format!("{JOBS}/{STACK}"));
    assert_eq!(world.until_broken("has not ended").await.command, "corebox data restore shop");
}

#[tokio::test(start_paused = true)]
async fn earlier_files_of_a_retired_machine_are_forgotten() {
    let world = World::shop().await;
    let point = world.back_up().await;
    done(world.run(only(DB, restore_of(&point))).await);
    assert_eq!(world.catalog(STACK).leftovers.len(), 1);

    world.retire("m4");
    world.until("empty list", GENEROUS, || world.catalog(STACK).leftovers.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn machine_that_returns_with_later_writes_is_named() {
    let mut world = World::shop().await;
    let point = world.back_up().await;
    world.lose("m4").await;
    done(world.run(only(DB, restore_of(&point))).await);
    world.until_kept().await;

    world.power_on("m4");
    let finding = world.until_broken("may have writes that the restore lacked").await;
    assert!(finding.command.contains("export shop_db --machine m4"), "{finding:?}");
}
