//! Tries the deployed images on a CPU that their deploy has missed, since its machines were new, away or unable to pull.
//!
//! It takes no lock, so that it holds up no deploy. It only adds to the boards of a recorded image, and a deploy that
//! removes its jobs tries those boards itself.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::boards;
use crate::cluster::{Cluster, by_id, is_leader};
use crate::compose;
use crate::error::Result;
use crate::images::record;
use base::backoff::Backoff;
use base::board::Board;
use base::exit::chain;
use fleet_api::wire::UnitName;
use fleet_api::wire::image::{self, Pin, PinRequest};
use rpc::keys::Keys;

/// Time between two looks at the machines.
const INTERVAL: Duration = Duration::from_secs(10);
/// Time between two looks at the services, while the boards stay the same. It grows while a pull fails, since
/// registries limit their rate.
const DELAYS: Backoff = Backoff::new(Duration::from_mins(1), Duration::from_hours(1));

/// Works whenever the machine with this id is fleet's leader.
pub async fn keep_trying(cluster: &Cluster, keys: &dyn Keys, machine: &str) -> ! {
    let (mut known, mut due, mut delays) = (BTreeSet::new(), Instant::now(), DELAYS);
    loop {
        sleep(INTERVAL).await;
        if !is_leader(keys, machine).await.unwrap_or(false) {
            continue;
        }
        let Ok(machines) = cluster.machines().await else { continue };

        let present = boards::open(&machines);
        let is_new = !present.is_subset(&known);
        // Each image is tried on amd64 if that is the only board.
        let is_plain = present.iter().all(Board::is_default) && !is_new;
        known = present;
        if is_plain || (!is_new && Instant::now() < due) {
            continue;
        }

        let tried = cluster.try_deployed(&known).await;
        let tried = tried.inspect_err(|why| tracing::warn!(why = chain(why), "images not tried"));
        if is_new || tried.is_ok_and(|is_complete| is_complete) {
            delays.reset();
        }
        due = Instant::now() + delays.next_wait();
    }
}

impl Cluster {
    /// Tries the image of each service's stable version on some boards. Returns `false` if a pull has failed.
    async fn try_deployed(&self, present: &BTreeSet<Board>) -> Result<bool> {
        let mut deployed = self.with_untried(present).await?;
        if deployed.is_empty() {
            return Ok(true);
        }

        let machines = by_id(self.machines().await?);
        let mut is_complete = true;
        // One at a time, so that a machine that has just returned keeps room on its disk and its link.
        for (service, pin) in &mut deployed {
            for failure in self.try_boards(vec![(&*service, &mut *pin)], &machines).await? {
                tracing::warn!(unit = %service.unit, board = %failure.board, why = failure.why, "image not tried");
                is_complete = false;
            }
            self.record_boards(service, pin).await?;
        }
        Ok(is_complete)
    }

    /// Returns the services whose images are untried on one of some boards.
    async fn with_untried(
        &self,
        present: &BTreeSet<Board>,
    ) -> Result<Vec<(compose::Service, Pin)>> {
        let mut files = self.files().await?;
        let untried = self.services().await?.into_iter().filter_map(|mut service| {
            let (unit, file) = files.remove_entry(&UnitName::parse(&service.name).ok()?)?;
            let pin = service.images.remove(&image::essence(&file).to_string())?;
            let is_untried = !boards::untried(&file, &pin, present).is_empty();
            is_untried.then(|| (compose::Service::deployed(unit, file), pin))
        });
        Ok(untried.collect())
    }

    /// Adds the boards of a pin to its record, which a deploy may have changed during the pull.
    async fn record_boards(&self, service: &compose::Service, tried: &Pin) -> Result<()> {
        let essence = image::essence(&service.file);
        let now = self.service(service.unit.as_str()).await?;
        let Some(recorded) = now.and_then(|mut it| it.images.remove(&essence.to_string())) else {
            return Ok(());
        };

        let mut pin = recorded.clone();
        pin.learn_boards(Some(tried));
        if pin != recorded {
            tracing::info!(unit = %service.unit, boards = ?pin.variants.boards(), "image tried");
            record(self, &service.unit, &PinRequest { essence, pin }).await?;
        }
        Ok(())
    }
}
