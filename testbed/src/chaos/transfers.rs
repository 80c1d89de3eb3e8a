//! Backups, moves and restores of the database, each with a kill in one of its steps.

use std::time::Duration;

use base::random::Random;

use super::clients::Clients;
use super::pick;
use super::work::LIMIT;
use super::world::{BOOT, MEMBERS, WORKERS, World};
use crate::error::{LabError, chain};
use crate::machine::Machine as _;
use crate::progress::say;

/// It succeeds once the database runs, and no other work on its data.
const BACK_UP: &str = "fleetctl data backup db";
pub(super) const RESTORE: &str = "fleetctl data restore db --yes";
/// Time for which a step may not come, as after an early failure.
const STEP_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Whatever is listed afterwards is restored.
    Backup,
    Move,
    Restore,
    /// The database's machine is replaced by one with an empty disk.
    LostDisk,
}

#[derive(Debug, Clone, Copy)]
enum Victim {
    /// The daemon, or the whole machine, of the member that leads the backups.
    Leader,
    LeadingMachine,
    /// The daemons of all workers.
    Workers,
    /// The machine that has the database at the start.
    Home,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer {
    kind: Kind,
    /// Word in the order or the job, at which the victim dies.
    step: &'static str,
    victim: Victim,
}

impl Kind {
    pub(super) const ALL: [Self; 4] = [Self::Backup, Self::Move, Self::Restore, Self::LostDisk];

    const fn steps(self) -> &'static [&'static str] {
        match self {
            Self::Backup => &["stage", "freeze", "save", "snapshot\":\"[0-9a-f]"],
            Self::Move => &["prepare", "send", "stopped\":\\[", "settle", "exchange", "committed"],
            Self::Restore | Self::LostDisk => &[
                "prepare",
                "fetch",
                "settle",
                "stop\"",
                "committed",
                "exchange",
                "isComplete\":true",
            ],
        }
    }
}

impl Transfer {
    pub(super) fn draw(kind: Kind, random: &Random) -> Self {
        let victim =
            pick(random, &[Victim::Leader, Victim::LeadingMachine, Victim::Workers, Victim::Home]);
        Self { kind, step: pick(random, kind.steps()), victim }
    }

    /// Afterwards the database has all commits: after a restore, those from before its backup began.
    pub(super) fn run(self, world: &mut World, clients: &Clients) -> Result<(), LabError> {
        clients.begin_backup();
        world.operator().until(BACK_UP, LIMIT)?;
        let home = place_of_database(world)?;
        let former = world.hosts[home].id.clone();

        let command = match self.kind {
            Kind::Backup => BACK_UP,
            Kind::Move => "fleetctl data move db",
            Kind::Restore | Kind::LostDisk => RESTORE,
        };
        if self.kind == Kind::LostDisk {
            world.install(home)?;
            await_advice(world)?;
        }
        self.interrupt(world, command, home)?;

        if matches!(self.kind, Kind::Backup | Kind::LostDisk) {
            world.operator().until(RESTORE, LIMIT)?;
        }
        if self.kind == Kind::LostDisk {
            world.operator().until(&format!("corebox machine retire {former} --yes"), BOOT)?;
        }
        world.operator().until(BACK_UP, LIMIT)?;
        if self.kind != Kind::Move {
            clients.return_to_backup();
        }
        tidy_up(world)
    }

    /// Runs a command, which may fail, and kills the victim at its step.
    fn interrupt(self, world: &mut World, command: &str, home: usize) -> Result<(), LabError> {
        let leader = place_of(world, "etcdctl get /_corebox/backups/leader")?;
        let script = format!(
            "mkfifo changes.$$; etcdctl watch --forever --recursive /_corebox/backups > changes.$$ & exec < changes.$$; rm changes.$$
            sleep 0.5; ({command} < /dev/null; echo $? > exit-code) > said 2>&1 &
            timeout {} grep -q -m 1 '\"{}' || echo the step has not come; kill %1",
            STEP_TIMEOUT.as_secs(),
            self.step
        );
        let came = world.operator().run(&format!("set +e; rm -f exit-code; {script}"))?;

        let kill = "systemctl kill --kill-whom=main -s KILL corebox-backup || true";
        let (daemons, machine) = match self.victim {
            Victim::Leader => (leader..leader + 1, None),
            Victim::Workers => (WORKERS, None),
            Victim::LeadingMachine => (0..0, Some(leader)),
            Victim::Home => (0..0, Some(home)),
        };
        for host in &world.hosts[daemons] {
            host.node.ssh().root(kill)?;
        }
        if let Some(place) = machine {
            let node = &mut world.hosts[place].node;
            node.kill();
            node.power_on()?;
            node.ssh().ready(BOOT)?;
        }

        let said = world.operator().until("test -s exit-code && tail -n 1 said", LIMIT);
        say(&format!(
            "  {came}{}",
            said.as_ref().map_or_else(|error| chain(error), |line| line.trim().to_owned())
        ));
        said.map(drop)
    }
}

/// Waits until `corebox status` names the restore that brings the database back.
pub(super) fn await_advice(world: &World) -> Result<(), LabError> {
    let script = "{ corebox status || true; } | grep 'corebox data restore db'";
    world.operator().until(script, BOOT).map(drop)
}

/// Checks all backups and that nothing is frozen. Removes the earlier copies, which would fill the disks.
pub(super) fn tidy_up(world: &World) -> Result<(), LabError> {
    let discard = "fleetctl data drop db --yes 2> dropped || grep 'No earlier files' dropped";
    world.operator().until("fleetctl data check db", BOOT)?;
    world.operator().until(discard, BOOT)?;

    let is_thawed = "! grep -rlx 1 /sys/fs/cgroup --include=cgroup.freeze";
    world.hosts[WORKERS].iter().try_for_each(|host| host.node.ssh().root(is_thawed).map(drop))
}

pub(super) fn place_of_database(world: &World) -> Result<usize, LabError> {
    place_of(world, "fleetctl data list | awk '$1 == \"db\" {print substr($2, 1, 8)}'")
}

/// Returns the place of the machine whose id begins with the output of a script.
fn place_of(world: &World, script: &str) -> Result<usize, LabError> {
    let id = world.operator().until(&format!("{script} | grep ."), BOOT)?;
    let found = world.hosts[MEMBERS.start..].iter().position(|host| host.id.starts_with(id.trim()));
    found.ok_or_else(|| LabError::Missing(format!("no machine has the id {id}")))
}
