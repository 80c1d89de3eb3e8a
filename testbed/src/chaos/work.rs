//! Planned work of an operator.

use std::time::Duration;

use base::random::Random;

use super::world::{BOOT, GUEST, MEMBERS, WORKERS, World};
use super::{membership, pick};
use crate::error::LabError;
use crate::operator::with_agent;

/// Timeout for a command, which also waits for the repairs.
pub(super) const LIMIT: Duration = Duration::from_mins(6);
/// Most instances of the site.
const INSTANCES_MAX: u64 = 5;

#[derive(Debug, Clone, Copy)]
pub(super) enum Work {
    /// A new version of this service.
    Deploy(&'static str),
    /// A release of a stack with several services, which may have a broken one.
    Release {
        breaks: bool,
    },
    /// New containers for the isolated stacks, which get each other's addresses.
    Shuffle,
    /// A canary, and the way back.
    RollBack,
    Scale(u64),
    /// The worker in this place is drained, and gets units again.
    Drain(usize),
    /// A further worker joins, or is retired if it is there.
    Guest,
    /// The cluster gets a new secret.
    Rotate,
    /// All machines get a reboot window that begins at this hour.
    Set(u64),
    /// The store grows to five members, and two are retired.
    FiveMembers,
    /// The first member continues alone, and the others join it again.
    Recover,
    /// The store returns to a backup.
    Restore,
    /// The member in this place gets an empty disk, and its first config.
    Reinstall(usize),
    /// The database is saved, has a mishap, and gets its files on the worker in this place.
    Mishap(Mishap, usize),
}

/// Slip of the database's owner.
#[derive(Debug, Clone, Copy)]
pub(super) enum Mishap {
    /// None: the files only move.
    None,
    RemovedVolume,
    /// Its directory is put back to the time before the last start.
    OldFiles,
    /// The client of an export dies.
    KilledExport,
    /// The service is destroyed, and its data is forgotten.
    Forgotten,
}

impl Mishap {
    const ALL: [Self; 5] =
        [Self::None, Self::RemovedVolume, Self::OldFiles, Self::KilledExport, Self::Forgotten];

    /// Returns commands that leave the last files in `db.tar`. The database must wait where its own are gone.
    fn script(self) -> String {
        let save = "fleetctl scale db 0; fleetctl data export db > db.tar";
        let root = |line| {
            format!("fleetctl ssh $home sudo sh -ec \"'cd /var/lib/docker/volumes/db; {line}'\"")
        };
        let until_listed = |words: &str| {
            format!(
                "timeout 120 sh -c 'until fleetctl list-services | grep -q \"{words}\"; do sleep 1; done'"
            )
        };
        let waits = |why| format!("fleetctl scale --no-block db 1; {}", until_listed(why));

        let steps = match self {
            Self::None => save.to_owned(),
            Self::RemovedVolume => {
                format!("{save}; {}; {}", root("docker volume rm db"), waits("is missing"))
            }
            Self::OldFiles => format!(
                "fleetctl scale db 0; {}; fleetctl scale db 1; {save}; {}; {}",
                root("cp -a _data old"),
                root("rm -r _data; mv old _data"),
                waits("is older")
            ),
            Self::KilledExport => format!(
                "rm -f pipe; mkfifo pipe; fleetctl data export db > pipe & exec 7< pipe
                head -c 1 <&7 > /dev/null; kill -KILL $!; exec 7<&-; {}; {save}",
                until_listed("^db.*1/1")
            ),
            Self::Forgotten => {
                format!("{save}; fleetctl destroy db@.service; fleetctl data forget --yes db")
            }
        };
        format!(
            "home=$(fleetctl data list | awk '$1 == \"db\" {{print substr($2, 1, 8)}}'); {steps}"
        )
    }
}

/// Checks that all services of `trio.yaml` come to one version.
pub(super) fn check_release(world: &World) -> Result<(), LabError> {
    let versions = "for key in api worker web; do fleetctl cat $key.trio@.service | grep -o '/version-[0-9]*'; done";
    let is_whole =
        format!("[ $({{ {versions}; }} | uniq -c | awk '{{print $1}}' | head -n 1) = 3 ]");
    world.operator().until(&is_whole, LIMIT).map(drop)
}

impl Work {
    /// Work with which each run begins. It gives the cluster the most machines and instances that can be drawn, and has
    /// the work on the store, which is seldom drawn. The first member is reinstalled before and after a rotation.
    pub(super) const OPENING: [Self; 11] = [
        Self::Guest,
        Self::Scale(INSTANCES_MAX),
        Self::Release { breaks: false },
        Self::Release { breaks: true },
        Self::FiveMembers,
        Self::Reinstall(0),
        Self::Shuffle,
        Self::Recover,
        Self::Restore,
        Self::Rotate,
        Self::Reinstall(0),
    ];

    /// Draws work that is one script.
    pub(super) fn command(random: &Random) -> Self {
        let scale = Self::Scale(random.between(2, INSTANCES_MAX));
        let set = Self::Set(random.below(24));
        let release = Self::Release { breaks: random.one_in(2) };
        let deploy = pick(random, &["shop", "fenced"].map(Self::Deploy));
        pick(random, &[deploy, release, release, Self::RollBack, scale, set])
    }

    pub(super) fn any(random: &Random) -> Self {
        let drain = Self::Drain(pick(random, &WORKERS.collect::<Vec<_>>()));
        let reinstall = Self::Reinstall(pick(random, &MEMBERS.collect::<Vec<_>>()));
        let of_store = pick(random, &[Self::FiveMembers, Self::Recover, Self::Restore, reinstall]);
        let command = Self::command(random);
        pick(
            random,
            &[command, drain, Self::Shuffle, Self::Guest, Self::Rotate, of_store, of_store],
        )
    }

    pub(super) fn mishap(random: &Random) -> Self {
        Self::Mishap(pick(random, &Mishap::ALL), pick(random, &WORKERS.collect::<Vec<_>>()))
    }

    /// Returns `true` if the store has an outage, and may lose its last writes.
    pub(super) const fn is_disaster(self) -> bool {
        matches!(self, Self::Recover | Self::Restore)
    }

    /// Returns the commands that do it. Work on the store itself has none.
    pub(super) fn script(self, world: &World) -> String {
        let deploy = |name| {
            format!(
                "sed -i \"s/^Description=.*/Description=$(date +%s%N)/\" {name}@.service; fleetctl deploy {name}@.service"
            )
        };
        match self {
            Self::Deploy(name) => deploy(name),
            Self::Release { breaks: false } => "VERSION=$(date +%s) corebox deploy --wait trio.yaml".to_owned(),
            Self::Release { breaks: true } => {
                "{ VERSION=$(date +%s) BREAKS=1 corebox deploy --wait trio.yaml || true; } 2>&1 | grep 'trio runs as before'".to_owned()
            }
            Self::Shuffle => {
                "for stack in private intruder; do fleetctl destroy $stack.yaml || true; done
                for stack in $(shuf -e private intruder); do fleetctl deploy $stack.yaml; done"
                    .to_owned()
            }
            // The operator does not leave a canary behind, whatever has become of the first command.
            Self::RollBack => format!(
                "{} --canary 1 || status=$?; until fleetctl rollback shop || ! fleetctl history shop | grep -q waits; \
                 do sleep 1; done; exit ${{status:-0}}",
                deploy("shop")
            ),
            Self::Scale(count) => format!("fleetctl scale shop {count}"),
            Self::Drain(place) => {
                format!("fleetctl drain {0}; fleetctl undrain {0}", world.hosts[place].id)
            }
            Self::Guest => format!("corebox machine retire --yes {}", world.hosts[GUEST].id),
            Self::Set(hour) => format!("corebox cluster set reboot-window={hour:02}:00/1h"),
            // The earlier files would fill the disks.
            Self::Mishap(mishap, place) => with_agent(&format!(
                "{}; fleetctl data import --yes db --machine {id} < db.tar
                fleetctl ssh {id} sudo sh -c \"'rm -rf /var/lib/docker/volumes/db/_data.before-*'\"
                fleetctl deploy db@.service; fleetctl scale db 1",
                mishap.script(),
                id = world.hosts[place].id
            )),
            Self::Rotate
            | Self::FiveMembers
            | Self::Recover
            | Self::Restore
            | Self::Reinstall(_) => String::new(),
        }
    }

    pub(super) fn run(self, world: &mut World) -> Result<(), LabError> {
        let run_script = |world: &World| world.operator().program(&self.script(world)).run(LIMIT);
        match self {
            Self::Guest if world.hosts.len() == GUEST => {
                world.install(GUEST)?;
                world.is_well(BOOT)?;
                world.operator().run("fleetctl rebalance").map(drop)
            }
            Self::Guest => run_script(world).map(|_| world.remove_guest()),
            Self::Rotate => membership::rotate(world),
            Self::FiveMembers => membership::grow_and_shrink(world),
            Self::Recover => membership::recover(world),
            Self::Restore => membership::restore(world),
            Self::Reinstall(place) => {
                world.install(place).and_then(|()| world.configure_outdated())
            }
            Self::Deploy(_)
            | Self::Release { .. }
            | Self::Shuffle
            | Self::RollBack
            | Self::Scale(_)
            | Self::Drain(_)
            | Self::Set(_)
            | Self::Mishap(..) => run_script(world).map(drop),
        }
    }
}
