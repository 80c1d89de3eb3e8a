//! A stack gets the files of another one's backup, and ends with its own data.

use std::time::Duration;

use crate::leader::tests::cluster::MIB;
use crate::leader::tests::fleetd::AGENT_TTL;
use crate::leader::tests::owner::{DB, GENEROUS, STACK, done};
use crate::leader::tests::world::World;
use fleet_api::wire::backups::{Action, CATALOGS, EXPIRIES, Expiry, JobResult, Restore};

const PREVIEW: &str = "preview";
const OWN: &str = "preview_db";
const HOUR: Duration = Duration::from_hours(1);

impl World {
    async fn with_preview() -> Self {
        let world = Self::shop().await;
        world.deploy(OWN, "m3", MIB);
        world.until_kept().await;
        world
    }

    async fn run_in_preview(&self, action: Action) -> JobResult {
        self.submit(PREVIEW, action);
        self.follow(PREVIEW).await
    }

    fn expire(&self, after: Duration, data: &[&str]) {
        let data = data.iter().map(|&name| name.to_owned()).collect();
        self.put(
            &format!("{EXPIRIES}/{PREVIEW}"),
            &Expiry { at: self.now() + after.as_secs(), data },
        );
    }

    fn has_files(&self, name: &str) -> bool {
        self.cluster().hosts.values().any(|host| host.live.contains_key(name))
    }

    fn has_ended(&self) -> bool {
        self.text(&format!("{EXPIRIES}/{PREVIEW}")).is_none()
    }
}

#[tokio::test(start_paused = true)]
async fn files_of_a_backup_go_into_another_stack_and_leave_their_own_alone() {
    let world = World::with_preview().await;
    let point = world.back_up().await;
    let of = || Some(STACK.to_owned());

    let find = Action::Find { until: None, is_foreign: false, only: [].into(), of: of() };
    let JobResult { point: found, losses, .. } = done(world.run_in_preview(find).await);
    assert!(losses[0].contains(OWN) && losses[1].ends_with("is left out"), "{losses:?}");

    let only = found.unwrap().sizes.into_keys().collect();
    let request = Restore { point: point.id.clone(), only, of: of(), ..Restore::default() };
    let into_source = Restore { only: [DB.to_owned()].into(), ..request.clone() };
    assert_ne!(world.run_in_preview(into_source.into()).await.failure, "");

    done(world.run_in_preview(request.into()).await);
    assert_eq!(world.take_returns(), [(OWN.to_owned(), world.content(&point)[DB])].into());
    world.until_kept().await;
}

#[tokio::test(start_paused = true)]
async fn expired_stack_takes_its_backups_along_and_no_data_that_another_uses() {
    let world = World::with_preview().await;
    world.expire(HOUR, &[OWN, DB]);
    world.pass(HOUR.saturating_sub(GENEROUS)).await;
    assert!(world.has_files(OWN) && !world.cluster().holders(OWN).is_empty());

    world.until("end", 2 * GENEROUS, || world.has_ended()).await;
    assert_eq!(
        [OWN, DB].map(|name| world.has_files(name)),
        [false, true],
        "{:?}",
        world.result(PREVIEW)
    );
    assert_eq!(world.text(&format!("{CATALOGS}/{PREVIEW}")), None);
    assert!(world.cluster().holders(OWN).is_empty());
    assert!(world.cluster().services.keys().all(|name| !name.contains(PREVIEW)));
    world.until_kept().await;
}

#[tokio::test(start_paused = true)]
async fn data_of_an_expired_stack_is_erased_when_its_machine_is_back() {
    let mut world = World::with_preview().await;
    world.power_off("m3");
    world.pass(AGENT_TTL).await;
    world.expire(Duration::ZERO, &[OWN]);
    world.pass(GENEROUS).await;
    assert!(!world.has_ended());

    world.power_on("m3");
    world.until("end", 2 * HOUR, || world.has_ended()).await;
    assert!(!world.has_files(OWN));
}
