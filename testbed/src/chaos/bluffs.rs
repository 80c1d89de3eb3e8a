//! Takes `corebox status` at its word: right after "All is well", disks are destroyed and each balancer is called.

use base::random::Random;

use super::clients::Clients;
use super::transfers::{RESTORE, await_advice, place_of_database, tidy_up};
use super::work::LIMIT;
use super::world::{BOOT, MEMBERS, WORKERS, World};
use super::{RECOVERY, pick};
use crate::error::LabError;
use crate::hoster;

const IS_WELL: &str = "corebox status | grep '^All is well'";

/// Loss that the backups must outlive. None is made for it.
#[derive(Debug, Clone, Copy)]
pub(super) enum Bluff {
    /// The machine in this place gets an empty disk.
    Disk(usize),
    /// All members get one, each as soon as all is well again.
    Members,
}

impl Bluff {
    pub(super) fn draw(random: &Random) -> Self {
        let disk = Self::Disk(pick(random, &MEMBERS.chain(WORKERS).collect::<Vec<_>>()));
        if random.one_in(4) { Self::Members } else { disk }
    }

    /// Destroys the disks, and restores the database from what is left.
    pub(super) fn call(self, world: &mut World, clients: &Clients) -> Result<(), LabError> {
        let home = place_of_database(world)?;
        let places = match self {
            Self::Disk(place) => place..place + 1,
            Self::Members => MEMBERS,
        };

        let mut lost_worker = None;
        for place in places {
            lost_worker = WORKERS.contains(&place).then(|| world.hosts[place].id.clone());
            world.operator().until(IS_WELL, LIMIT)?;
            world.install(place)?;
            world.configure_outdated()?;
            if place == home {
                await_advice(world)?;
            }
        }

        // No later backup may stand in for those that `status` has vouched for.
        world.operator().until(&format!("{RESTORE} --no-backup"), LIMIT)?;
        clients.return_to_backup();
        if let Some(id) = lost_worker {
            world.operator().until(&format!("corebox machine retire {id} --yes"), BOOT)?;
        }
        tidy_up(world)
    }
}

/// Fails unless each balancer completes a handshake for the site's name, at its first try after "All is well".
pub(super) fn shake_hands(world: &World) -> Result<(), LabError> {
    world.operator().until(IS_WELL, RECOVERY)?;

    let numbers = world.numbers.lock()[MEMBERS].to_vec();
    numbers.into_iter().map(hoster::public).try_for_each(|address| {
        let script = format!(
            "curl -sS -m 20 -o /dev/null --cacert root.pem --resolve shop.example:443:{address} https://shop.example/"
        );
        world.operator().run(&script).map(drop)
    })
}
