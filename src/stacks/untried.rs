//! Tries the deployed images on a CPU that their deploy has missed, since its machines were new, away or unable to pull.
//!
//! It takes no lock, so that it holds up no deploy. It only adds to the boards of a recorded image, and a deploy that
//! removes its jobs tries those boards itself.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::boards::{self, Untried};
use crate::cluster::{Cluster, by_id, is_leader};
use crate::compose;
use crate::error::Result;
use crate::images::record;
use crate::members::Member;
use base::backoff::Backoff;
use base::board::Board;
use base::exit::chain;
use fleet_api::wire::UnitName;
use fleet_api::wire::api::Machine;
use fleet_api::wire::image::{self, Pin, PinRequest};
use rpc::keys::Keys;

/// Time between two looks at the machines.
const INTERVAL: Duration = Duration::from_secs(10);
/// Time between two looks at the services, while the boards stay the same.
const SERVICES_INTERVAL: Duration = Duration::from_mins(1);
/// Time before an image is tried again. Registries limit their rate, and its service may fit no machine of that CPU.
const DELAYS: Backoff = Backoff::new(SERVICES_INTERVAL, Duration::from_hours(1));

/// Time of the next trial and the further delays, by the name of a service and the reference of its image.
type Retries = BTreeMap<(UnitName, String), (Instant, Backoff)>;

/// Works whenever the machine with this id is fleet's leader.
pub async fn keep_trying(cluster: &Cluster, keys: &dyn Keys, machine: &str) -> ! {
    let (mut known, mut due, mut retries) = (BTreeSet::new(), Instant::now(), Retries::new());
    loop {
        sleep(INTERVAL).await;
        if !is_leader(keys, machine).await.unwrap_or(false) {
            continue;
        }
        let Ok(machines) = cluster.machines().await else { continue };

        let present = boards::open(&machines);
        let is_new = !present.is_subset(&known);
        // A deploy tries each image on amd64 if that is the only board.
        let is_plain = present.iter().all(Board::is_default) && retries.is_empty();
        known = present;
        if is_new {
            retries.clear();
        } else if is_plain || Instant::now() < due {
            continue;
        }

        if let Err(why) = cluster.try_deployed(&by_id(machines), &mut retries).await {
            tracing::warn!(why = chain(&why), "images not tried");
        }
        due = Instant::now() + SERVICES_INTERVAL;
    }
}

impl Cluster {
    /// Tries the image of each service's stable version on the boards of some machines, unless its retry is not due.
    async fn try_deployed(
        &self,
        machines: &BTreeMap<String, Machine>,
        retries: &mut Retries,
    ) -> Result<()> {
        let deployed = self.with_untried(&boards::open(machines.values())).await?;
        let key =
            |service: &compose::Service, pin: &Pin| (service.unit.clone(), pin.reference.clone());
        let keys: BTreeSet<_> = deployed.iter().map(|(service, pin)| key(service, pin)).collect();
        retries.retain(|key, _| keys.contains(key));

        // One at a time, so that a machine that has just returned keeps room on its link.
        for (service, mut pin) in deployed {
            let (due, delays) =
                retries.entry(key(&service, &pin)).or_insert((Instant::now(), DELAYS));
            if Instant::now() < *due {
                continue;
            }

            let known = pin.variants.clone();
            for Untried { board, why, .. } in
                self.try_boards(vec![(&service, &mut pin)], machines).await?
            {
                tracing::warn!(unit = %service.unit, %board, why, "image not tried");
            }
            if pin.variants != known {
                self.record_boards(&service, &pin).await?;
            }
            *due = Instant::now() + delays.next_wait();
        }
        Ok(())
    }

    /// Returns the services whose images are untried on one of some boards.
    async fn with_untried(
        &self,
        present: &BTreeSet<Board>,
    ) -> Result<Vec<(compose::Service, Pin)>> {
        let untried =
            self.pinned().await?.into_iter().filter_map(|(Member { name, file, .. }, pin)| {
                let is_untried = !boards::untried(&file, &pin, present).is_empty();
                is_untried.then(|| (compose::Service::deployed(name, file), pin))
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
