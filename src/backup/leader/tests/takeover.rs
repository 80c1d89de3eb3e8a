//! The leader ends after each write of a job in turn, and another member takes over.

use std::time::Duration;

use crate::leader::tests::cluster::{MIB, Versions};
use crate::leader::tests::fleetd::AGENT_TTL;
use crate::leader::tests::owner::{DB, FILES, GENEROUS, STACK, done};
use crate::leader::tests::world::World;
use fleet_api::wire::backups::{Action, Cause, Restore};

/// A job, and the state after its success.
struct Case {
    world: World,
    action: Action,
    /// Versions to which data goes back.
    returns: Versions,
    /// Machine that has the database afterwards.
    home: &'static str,
}

impl Case {
    fn new(world: World, action: Action) -> Self {
        Self { world, action, returns: Versions::new(), home: "m4" }
    }

    /// Returns a restore of the first backup, for which `request` has the options.
    fn restore(world: World, request: Restore) -> Self {
        let point = world.catalog(STACK).points.remove(0);
        let mut returns = world.content(&point);
        returns.retain(|name, _| request.only.is_empty() || request.only.contains(name));

        let request = Restore { point: point.id, ..request };
        Self { returns, ..Self::new(world, request.into()) }
    }

    /// Ends the leader after a number of writes. Returns `false` if the job has fewer.
    async fn outlives(self, writes: usize) -> bool {
        let Self { mut world, action, returns, home } = self;
        let (leader, former_home) = (world.leader(), world.cluster().homes[DB].clone());
        *leader.writes_left.lock() = Some(writes);
        world.submit(STACK, action.clone());

        let is_over = || leader.has_ended() || world.result(STACK).is_some();
        world.until("end of the leader or of its job", GENEROUS, is_over).await;
        let (has_ended, is_committed) = (leader.has_ended(), world.cluster().is_committed(STACK));
        let when = format!("after write {writes}, {}", leader.last_write.lock());
        *leader.writes_left.lock() = None;
        if has_ended {
            world.start_daemon(&leader.id);
        }

        let mut result = world.follow(STACK).await;
        if !result.failure.is_empty() {
            assert!(has_ended && !is_committed, "{when}: {result:?}");
            assert_eq!(world.take_returns(), Versions::new(), "{when}");
            assert_eq!(world.cluster().homes[DB], former_home, "{when}");
            assert_eq!(world.cluster().locks(), [].into(), "{when}");
            result = world.run(action).await;
        }

        done(result);
        world.until(&format!("rest {when}"), GENEROUS, || world.unrest().is_none()).await;
        assert_eq!(world.take_returns(), returns, "{when}");
        let cluster = world.cluster();
        assert_eq!((&*cluster.homes[DB], cluster.services.len()), (home, 2), "{when}");
        assert_eq!(cluster.violations, [""; 0], "{when}");
        has_ended
    }
}

/// Runs a case once for each of its writes, of which it must have some number.
async fn after_each_write(least: usize, case: impl AsyncFn() -> Case) {
    let mut writes = 1;
    while Box::pin(case()).await.outlives(writes).await {
        writes += 1;
    }
    assert!(writes > least, "the job has only {writes} writes");
}

/// Leaves the database no room for a second copy.
fn cramp(world: &World) {
    world.cluster().host("m4").capacity = 70 * MIB;
}

#[tokio::test(start_paused = true)]
async fn backup_outlives_its_leader() {
    after_each_write(15, async || Case::new(World::shop().await, Action::Backup(Cause::Command)))
        .await;
}

#[tokio::test(start_paused = true)]
async fn backup_without_room_outlives_its_leader() {
    after_each_write(15, async || {
        let world = World::shop().await;
        cramp(&world);
        Case::new(world, Action::Backup(Cause::Command))
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn move_outlives_its_leader() {
    after_each_write(15, async || {
        let action = Action::Move { name: DB.to_owned(), machine: Some("m5".to_owned()) };
        Case { home: "m5", ..Case::new(World::shop().await, action) }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn restore_outlives_its_leader() {
    after_each_write(30, async || Case::restore(World::shop().await, Restore::default())).await;
}

#[tokio::test(start_paused = true)]
async fn restore_of_one_volume_outlives_its_leader() {
    after_each_write(20, async || {
        let request = Restore { only: [FILES.to_owned()].into(), ..Restore::default() };
        Case::restore(World::shop().await, request)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn restore_after_a_lost_machine_outlives_its_leader() {
    after_each_write(15, async || {
        let world = World::shop().await;
        world.pass(Duration::ZERO).await;
        world.power_off("m4");
        world.pass(AGENT_TTL).await;

        let (only, machine) = ([DB.to_owned()].into(), Some("m5".to_owned()));
        Case { home: "m5", ..Case::restore(world, Restore { machine, only, ..Restore::default() }) }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn restore_in_place_outlives_its_leader() {
    after_each_write(20, async || {
        let world = World::shop().await;
        cramp(&world);
        Case::restore(world, Restore { in_place: true, ..Restore::default() })
    })
    .await;
}
