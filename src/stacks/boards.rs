//! Finds out for which CPUs of a cluster each image is, and chooses the one for a build.
//!
//! One machine of each CPU pulls the same digest and describes it. A pull alone proves nothing, since Docker takes an
//! image with a single variant on any machine.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::compose;
use crate::error::Result;
use crate::preflight::{Answer, Failure, Outcome, Place, Preflight};
use crate::progress::Warning;
use crate::state::ClusterState;
use base::board::Board;
use fleet_api::wire::api::Machine;
use fleet_api::wire::boards::{Variants, allowed_by};
use fleet_api::wire::image::Pin;
use fleet_api::wire::registry::DRAIN;
use fleet_api::wire::stack::service_key;
use fleet_api::wire::{UnitFile, built, image};

/// Words of Docker's two stores of images for an index without the CPU of the machine.
const NO_VARIANT: [&str; 2] = ["no matching manifest", "no match for platform"];

/// Boards for the builds of a stack.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct BuildBoards {
    /// Those of the cluster, the one of most machines first.
    pub present: Vec<Board>,
    /// Those on which its services run, by their keys.
    deployed: BTreeMap<String, Board>,
}

impl BuildBoards {
    pub fn of(state: &ClusterState) -> Self {
        let present = present(&state.machines);
        let deployed = state.members.iter().filter_map(|member| {
            let mut machines =
                member.service.instances.iter().filter_map(|it| state.machines.get(&it.machine_id));
            let pin = member.service.images.get(&image::essence(&member.file).to_string())?;
            let usable = |board: &Board| pin.variants.has(*board) == Some(true);
            let board =
                machines.next().map(|it| it.arch).or(present.iter().copied().find(usable))?;
            Some((service_key(&member.service.name).to_owned(), board))
        });
        Self { deployed: deployed.collect(), present }
    }

    /// Returns the board for a service whose file names none.
    pub fn usual(&self, key: &str) -> Board {
        self.deployed.get(&key.to_lowercase()).or(self.present.first()).copied().unwrap_or_default()
    }
}

/// Image that a machine has failed to pull.
#[derive(Debug)]
pub struct Untried<'a> {
    pub(crate) service: &'a compose::Service,
    pub(crate) board: Board,
    pub(crate) why: String,
}

impl Untried<'_> {
    pub fn warning(&self) -> Warning<'_> {
        Warning::Untried { key: &self.service.key, board: self.board, why: &self.why }
    }
}

/// Returns the boards of those of some machines that take new units.
pub(crate) fn open<'a>(machines: impl IntoIterator<Item = &'a Machine>) -> BTreeSet<Board> {
    let open = machines.into_iter().filter(|machine| !machine.metadata.contains_key(DRAIN));
    open.map(|machine| machine.arch).collect()
}

/// Returns the boards of some machines, the one of most first.
fn present(machines: &BTreeMap<String, Machine>) -> Vec<Board> {
    let count = |board: &Board| machines.values().filter(|it| it.arch == *board).count();
    let mut boards: Vec<_> = Board::ALL.into_iter().filter(|it| count(it) > 0).collect();
    boards.sort_by_key(|board| std::cmp::Reverse(count(board)));
    boards
}

/// Returns what a machine has found out about an image.
pub(crate) fn variants_in(Answer { values, .. }: &Answer) -> Variants {
    let board: Board = values.get("cpu").and_then(|cpu| cpu.parse().ok()).unwrap_or_default();
    Variants::of(board, values.get("architecture").is_none_or(|own| board.runs(own)))
}

fn lacks_variant(outcome: &Outcome) -> bool {
    matches!(outcome, Err(Failure::Failed(why)) if NO_VARIANT.iter().any(|it| why.contains(it)))
}

impl Cluster {
    /// Runs jobs that get an image whose boards are unknown. One that meets the wrong CPU is repeated on the others.
    pub(crate) async fn run_on_any_board(
        &self,
        jobs: &[Preflight<'_>],
        machines: &BTreeMap<String, Machine>,
    ) -> Result<Vec<Outcome>> {
        let mut outcomes = self.run(jobs).await?;
        let boards = open(machines.values());
        if boards.len() < 2 {
            return Ok(outcomes);
        }

        for board in boards {
            let refused = jobs.iter().zip(&mut outcomes).filter(|(_, it)| lacks_variant(it));
            let (again, firsts): (Vec<_>, Vec<_>) = refused
                .map(|(job, first)| (Preflight { place: Place::Any, ..job.clone() }, first))
                .map(|(job, first)| (job.only_on(&[board].into()), first))
                .unzip();
            for (first, next) in firsts.into_iter().zip(self.run(&again).await?) {
                if !matches!(next, Err(Failure::Unplaced(_))) {
                    *first = next;
                }
            }
        }
        Ok(outcomes)
    }

    /// Tries each image on the boards of these machines on which it is untried. Returns the pulls that have failed.
    pub async fn try_boards<'a>(
        &self,
        mut images: Vec<(&'a compose::Service, &mut Pin)>,
        machines: &BTreeMap<String, Machine>,
    ) -> Result<Vec<Untried<'a>>> {
        let boards = open(machines.values());
        let (mut jobs, mut asked) = (Vec::new(), Vec::new());
        for (at, (service, pin)) in images.iter_mut().enumerate() {
            for board in untried(&service.file, pin, &boards) {
                // A build has one variant.
                if built::is_own(&service.image) && !pin.variants.boards().is_empty() {
                    pin.variants.extend(&Variants::of(board, false));
                } else {
                    jobs.push(trial(service, pin).only_on(&[board].into()));
                    asked.push((at, board));
                }
            }
        }

        let mut failures = Vec::new();
        for ((at, board), outcome) in asked.into_iter().zip(self.run(&jobs).await?) {
            let (service, pin) = &mut images[at];
            match outcome {
                _ if lacks_variant(&outcome) => pin.variants.extend(&Variants::of(board, false)),
                Ok(answer) => pin.variants.extend(&variants_in(&answer)),
                Err(Failure::Failed(why)) => failures.push(Untried { service, board, why }),
                Err(Failure::Unplaced(_)) => {}
            }
        }
        Ok(failures)
    }
}

/// Returns those of some boards that a file allows, and on which its image is untried.
pub(crate) fn untried(file: &UnitFile, pin: &Pin, boards: &BTreeSet<Board>) -> Vec<Board> {
    let allowed = &allowed_by(file) & boards;
    allowed.into_iter().filter(|board| pin.variants.has(*board).is_none()).collect()
}

/// Returns the job that describes the recorded image of a service.
fn trial<'a>(service: &'a compose::Service, pin: &Pin) -> Preflight<'a> {
    let words = match &*pin.reference {
        "" => ["get", &service.image, "never"],
        reference => ["get", reference, "missing"],
    };
    Preflight::new(service, Place::Any, &words)
}

/// Returns the board of the only one among several machines that some boards leave.
pub(crate) fn only_machine(
    boards: &BTreeSet<Board>,
    machines: &BTreeMap<String, Machine>,
) -> Option<Board> {
    let mut fitting = machines.values().map(|it| it.arch).filter(|board| boards.contains(board));
    fitting.next().filter(|_| machines.len() > 1 && fitting.next().is_none())
}
