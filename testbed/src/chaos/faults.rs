//! Faults of a machine, and their repairs.

use std::fs;

use base::random::Random;

use super::world::{BOOT, MEMBERS, WORKERS, World};
use crate::error::LabError;
use crate::machine::Machine as _;
use crate::process::Program;

/// File that fills a disk.
const BALLAST: &str = "ballast";

#[derive(Debug, Clone, Copy)]
pub(super) struct Fault {
    place: usize,
    kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Killed,
    /// The main process of this unit stops.
    Frozen(&'static str),
    /// It has no connection to the other machines. Clients still reach it.
    CutOff,
    /// It cannot call the store, which can call it.
    Mute,
    /// It cannot be called, but can call.
    Deaf,
    FullDisk,
    Wiped,
    NewAddress,
}

impl Fault {
    /// Draws one fault, or two on different machines.
    pub(super) fn draw(random: &Random) -> Vec<Self> {
        let first = Self::any(random);
        let second = Self::any(random);
        // Two members that are wiped or moved at once have no quorum left to heal with.
        let changes_members = |fault: &Self| {
            MEMBERS.contains(&fault.place) && [Kind::Wiped, Kind::NewAddress].contains(&fault.kind)
        };
        let fits = first.place != second.place && ![first, second].iter().all(changes_members);
        if fits && random.one_in(2) { vec![first, second] } else { vec![first] }
    }

    fn any(random: &Random) -> Self {
        let place = super::pick(random, &MEMBERS.chain(WORKERS).collect::<Vec<_>>());
        let mut kinds = vec![Kind::Killed, Kind::CutOff, Kind::Mute, Kind::Deaf, Kind::FullDisk];
        if MEMBERS.contains(&place) {
            let unit = super::pick(random, &["etcd2", "etcd2", "fleet", "flanneld", "vulcand"]);
            kinds.extend([Kind::Frozen(unit), Kind::Wiped]);
        } else {
            kinds.push(Kind::Frozen(super::pick(random, &["fleet", "flanneld", "docker"])));
        }
        kinds.extend((place != MEMBERS.start).then_some(Kind::NewAddress));
        Self { place, kind: super::pick(random, &kinds) }
    }

    /// Returns `true` if the store lacks a member until the repair.
    pub(super) fn takes_a_member(self) -> bool {
        MEMBERS.contains(&self.place)
            && [Kind::Killed, Kind::Wiped, Kind::NewAddress].contains(&self.kind)
    }

    pub(super) fn begin(self, world: &mut World) -> Result<(), LabError> {
        let host = &mut world.hosts[self.place];
        let drop_if = |hook: &str, packets: &str| {
            format!(
                "nft 'add table ip cut; add chain ip cut {hook} {{ type filter hook {hook} priority 0; }}; \
                 add rule ip cut {hook} {packets} drop';"
            )
        };
        let (others, store) = ("10.99.0.11-10.99.0.99", "tcp dport { 2379, 2380 }");
        let script = match self.kind {
            Kind::Killed | Kind::Wiped | Kind::NewAddress => {
                host.node.kill();
                return Ok(());
            }
            Kind::FullDisk => {
                // As root, so the blocks that are reserved for the system go too.
                let fill = "fallocate -l 5G $0; cat /dev/zero >> $0; true";
                return Program::line("sh -c")
                    .arg(fill)
                    .arg(host.disk.join(BALLAST))
                    .run(BOOT)
                    .map(drop);
            }
            Kind::Frozen(unit) => format!("systemctl kill --kill-whom=main -s STOP {unit}"),
            Kind::CutOff => {
                drop_if("output", &format!("ip daddr {others}"))
                    + &drop_if("input", &format!("ip saddr {others}"))
            }
            Kind::Mute => drop_if("output", &format!("oif != lo {store}")),
            Kind::Deaf => {
                drop_if("input", &format!("iif != lo ip saddr {others} tcp flags syn"))
                    + &drop_if("input", &format!("iif != lo ip saddr {others} {store}"))
            }
        };
        host.node.ssh().ready(BOOT)?;
        host.node.ssh().root(&script).map(drop)
    }

    pub(super) fn repair(self, world: &mut World) -> Result<(), LabError> {
        let host = &mut world.hosts[self.place];
        match self.kind {
            Kind::Killed => host.node.power_on(),
            Kind::Wiped => world.install(self.place),
            Kind::NewAddress => {
                world.readdress(self.place);
                world.hosts[self.place].node.power_on()
            }
            Kind::FullDisk => {
                let ballast = host.disk.join(BALLAST);
                fs::remove_file(&ballast).map_err(LabError::file("remove", &ballast))
            }
            // A watchdog may have replaced the process.
            Kind::Frozen(unit) => {
                host.node.ssh().root(&format!("systemctl kill -s CONT {unit} || true")).map(drop)
            }
            Kind::CutOff | Kind::Mute | Kind::Deaf => {
                host.node.ssh().root("nft delete table ip cut").map(drop)
            }
        }
    }
}
