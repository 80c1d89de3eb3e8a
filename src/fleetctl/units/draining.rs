//! Commands that move units between machines: `drain`, `undrain` and `rebalance`.

use std::time::Duration;

use tokio::time::Instant;

use crate::arguments::WaitLimit;
use crate::session::{CommandResult, Session};
use fleet_api::client::drain::{self, Drained, STALL_TIMEOUT};
use fleet_api::client::{FleetError, turns};
use fleet_api::wire::api::{Machine, Move, Rebalance, Unit};
use fleet_api::wire::service::SECTION;

/// Reason that other users see.
const REASON: &str = "fleetctl-drain";
/// Interval between two looks at the moves.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Session {
    /// Moves the units of a machine to others, and waits for it.
    pub(crate) async fn drain(&mut self, typed: Option<&str>, keeps_mark: bool) -> CommandResult {
        let id = self.machine(typed).await?;
        if !keeps_mark {
            let obstacle = turns::take(&self.client, (&id, REASON), Duration::ZERO).await;
            if let Some(why) =
                obstacle.map_err(|error| self.failed("Error moving units", &error))?
            {
                return Err(self.refuse(format_args!(
                    "Machine {id} keeps its units, because {why}\nhint: `--force` drains it anyway"
                )));
            }
        }

        let failure = match drain::drain(&self.client, &id, REASON).await {
            Ok(Drained::Empty) => {
                let data = self.client.data().await.ok().flatten().unwrap_or_default();
                let waiting =
                    data.iter().filter(|data| data.machine == id).flat_map(|data| &data.units);
                for unit in waiting.collect::<std::collections::BTreeSet<_>>() {
                    self.output.line(format_args!("Unit {unit} is stopped: its data is here, so it waits for `corebox undrain`"));
                }
                let awaited = self.await_visitors(&id).await;
                awaited.or_else(|exit| if keeps_mark { Ok(()) } else { Err(exit) })?;
                self.output.line(format_args!("Machine {id} has no units left to move"));
                return Ok(());
            }
            Ok(Drained::Failed(why)) => {
                return Err(self.refuse(format_args!(
                    "Machine {id} keeps its remaining units, because {why}"
                )));
            }
            Ok(Drained::Left(units)) => {
                let units = units.join(", ");
                self.refuse(format_args!(
                    "No other machine runs {units}\nhint: `fleetctl why` gives the reasons"
                ))
            }
            Err(error) => self.failed("Error moving units", &error),
        };
        if !keeps_mark && drain::end(&self.client, &id).await.is_ok() {
            self.output
                .complain(format_args!("Machine {id} gets units again; `--force` prevents that"));
        }
        Err(failure)
    }

    /// Moves the data first, since a drain would stop its units for the whole copy.
    pub(crate) async fn drain_with_data(
        &mut self,
        typed: Option<&str>,
        keeps_mark: bool,
    ) -> CommandResult {
        let id = self.machine(typed).await?;
        self.move_all_data(&id).await?;
        self.drain(Some(&id), keeps_mark).await
    }

    /// Lets a machine have units again.
    pub(crate) async fn undrain(&mut self, typed: Option<&str>) -> CommandResult {
        let id = self.machine(typed).await?;
        let ended = drain::end(&self.client, &id).await;
        ended.map_err(|error| self.failed("Error changing the machine", &error))?;
        self.output.line(format_args!("Machine {id} gets units again"));
        Ok(())
    }

    /// Shows the moves of a rebalance.
    pub(crate) async fn plan_rebalance(&mut self) -> CommandResult {
        let answer = self.client.rebalance().await;
        self.show_moves(answer).await.map(drop)
    }

    /// Evens out the numbers of units on the machines.
    pub(crate) async fn rebalance(&mut self, wait_limit: WaitLimit) -> CommandResult {
        // An old note must not count as the result of this one.
        drain::take_failure(&self.client, None).await.ok();
        let answer = self.client.start_rebalance().await;
        let moves = self.show_moves(answer).await?;
        if wait_limit == WaitLimit::None {
            return Ok(());
        }
        let mut left = moves.len();
        let mut progress_at = Instant::now();
        while left > 0 {
            if progress_at.elapsed() > STALL_TIMEOUT {
                self.output.complain(format_args!(
                    "{left} moves make no progress; they stay requested for an hour"
                ));
                return Err(self.refuse("hint: only an engine of CoreBox moves units"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            // The moves continue while the daemon is away.
            let Ok(Some(status)) = self.client.rebalance().await else { continue };
            let now_left = if status.running { status.moves.len() } else { 0 };
            if now_left != left {
                left = now_left;
                progress_at = Instant::now();
            }
        }
        let failure = drain::take_failure(&self.client, None).await;
        if let Some(why) = failure.map_err(|error| self.failed("Error moving units", &error))? {
            return Err(self.refuse(format_args!("The rebalance has stopped, because {why}")));
        }
        let mut result = Ok(());
        for Move { unit, from, to } in moves {
            // An instance of a service is replaced by another one, and a later one may get its name.
            let has_missed = |listed: &Unit| {
                listed.machine_id != to
                    && (listed.machine_id == from || !listed.file().has_section(SECTION))
            };
            if self.named_unit(&unit).await?.as_ref().is_some_and(has_missed) {
                result =
                    Err(self.refuse(format_args!("Unit {unit} did not reach its new machine")));
            }
        }
        result
    }

    async fn show_moves(
        &mut self,
        answer: Result<Option<Rebalance>, FleetError>,
    ) -> CommandResult<Vec<Move>> {
        let answer = answer.map_err(|error| self.failed("Error moving units", &error))?;
        let Rebalance { running, moves } =
            answer.ok_or_else(|| self.refuse("This version of fleetd cannot rebalance"))?;
        if moves.is_empty() {
            self.output.line("No move would make the cluster more even");
        }
        let verb = if running { "Moving" } else { "Would move" };
        for Move { unit, from, to } in &moves {
            let from = self.machine_label(from).await;
            let from = from.map_or_default(|label| format!(" from {label}"));
            let to = self.machine_label(to).await.unwrap_or_else(|| to.clone());
            self.output.line(format_args!("{verb} {unit}{from} to {to}"));
        }
        Ok(moves)
    }

    /// Returns the id of a machine from its first digits, its hostname or its address.
    pub(crate) async fn machine(&mut self, typed: Option<&str>) -> CommandResult<String> {
        let Some(typed) = typed.filter(|typed| !typed.is_empty()) else {
            return Err(self.refuse("One machine must be provided"));
        };
        match Machine::called(&self.machines().await?, typed)[..] {
            [machine] => Ok(machine.id.clone()),
            [] => {
                Err(self
                    .refuse(format_args!("Machine {} does not exist", typed.trim_end_matches('.'))))
            }
            _ => Err(self.refuse(format_args!("Several machines begin with {typed}"))),
        }
    }
}
