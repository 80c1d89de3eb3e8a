//! Finds out for which CPUs of a cluster each image is, and chooses the one for a build.
//!
//! One machine of each CPU pulls the same digest and describes it. A pull alone proves nothing, since Docker takes an
//! image with a single variant on any machine.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::compose;
use crate::error::Result;
use crate::images::is_local;
use crate::preflight::{Answer, Failure, Outcome, Place, Preflight};
use crate::progress::{Report, Warning};
use crate::state::ClusterState;
use base::board::Board;
use fleet_api::wire::api::Machine;
use fleet_api::wire::boards::Variants;
use fleet_api::wire::image::Pin;
use fleet_api::wire::stack::service_key;
use fleet_api::wire::{built, image};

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

/// Returns the boards of some machines, the one of most first.
pub(crate) fn present(machines: &BTreeMap<String, Machine>) -> Vec<Board> {
    let count = |board: &Board| machines.values().filter(|it| it.arch == *board).count();
    let mut boards: Vec<_> = Board::ALL.into_iter().filter(|it| count(it) > 0).collect();
    boards.sort_by_key(|board| std::cmp::Reverse(count(board)));
    boards
}

/// Returns what a machine has found out about an image.
pub(crate) fn variants_in(Answer { values, .. }: &Answer) -> Variants {
    let board: Board = values.get("cpu").and_then(|cpu| cpu.parse().ok()).unwrap_or_default();
    let fits = |own: &String| own.is_empty() || Board::of_platform(own) == Some(board);
    Variants::of(board, values.get("architecture").is_none_or(fits))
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
        let (mut outcomes, boards) = (self.run(jobs).await?, present(machines));
        for (job, outcome) in jobs.iter().zip(&mut outcomes).filter(|_| boards.len() > 1) {
            for board in &boards {
                if lacks_variant(outcome) {
                    let again = Preflight {
                        place: Place::Any,
                        words: job.words.clone(),
                        boards: job.boards.clone(),
                        ..*job
                    };
                    let next = self.run(&[again.only_on(&[*board].into())]).await?.remove(0);
                    if !matches!(next, Err(Failure::Unplaced(_))) {
                        *outcome = next;
                    }
                }
            }
        }
        Ok(outcomes)
    }

    /// Tries each image on the boards of these machines on which it is untried.
    pub async fn try_boards<'a>(
        &self,
        images: impl IntoIterator<Item = (&'a compose::Service, &'a mut Pin)>,
        machines: &BTreeMap<String, Machine>,
        report: &mut impl Report,
    ) -> Result<()> {
        let (mut images, boards): (Vec<_>, _) = (images.into_iter().collect(), present(machines));
        let (mut jobs, mut asked) = (Vec::new(), Vec::new());
        for (at, (service, pin)) in images.iter_mut().enumerate() {
            for board in boards.iter().copied() {
                let name = if pin.reference.is_empty() { &service.image } else { &pin.reference };
                let mode =
                    if is_local(service) || pin.reference.is_empty() { "never" } else { "missing" };
                let job = Preflight::new(service, Place::Any, &["get", name, mode])
                    .only_on(&[board].into());

                if pin.variants.has(board).is_some() || job.boards.is_empty() {
                    continue;
                }
                // A build has one variant.
                if built::is_own(name) && !pin.variants.boards().is_empty() {
                    pin.variants.extend(&Variants::of(board, false));
                    continue;
                }
                jobs.push(job);
                asked.push((at, board));
            }
        }

        for ((at, board), outcome) in asked.into_iter().zip(self.run(&jobs).await?) {
            let (service, pin) = &mut images[at];
            match outcome {
                _ if lacks_variant(&outcome) => pin.variants.extend(&Variants::of(board, false)),
                Ok(answer) => pin.variants.extend(&variants_in(&answer)),
                Err(Failure::Failed(why)) => {
                    report.warn(Warning::Untried { key: &service.key, board, why });
                }
                Err(Failure::Unplaced(_)) => {}
            }
        }
        Ok(())
    }
}

/// Returns the board of the only one among several machines that some boards leave.
pub(crate) fn only_machine(
    boards: &BTreeSet<Board>,
    machines: &BTreeMap<String, Machine>,
) -> Option<Board> {
    let mut fitting = machines.values().map(|it| it.arch).filter(|board| boards.contains(board));
    fitting.next().filter(|_| machines.len() > 1 && fitting.next().is_none())
}
