//! Commands that move units between machines: `drain`, `undrain` and `rebalance`.

use std::time::Duration;

use tokio::time::Instant;

use crate::cli::fleetctl::command_line::WaitLimit;
use crate::cli::fleetctl::session::{CommandResult, Session};
use crate::client::FleetError;
use crate::client::drain::{self, Drained};
use crate::wire::api::{Move, Rebalance};
use base::exit::Exit;

/// Reason that other users see.
const REASON: &str = "fleetctl-drain";
/// Time limit of `drain`. The units move on after it.
const DEADLINE: Duration = Duration::from_mins(10);
/// Time without a finished move after which `rebalance` stops waiting.
const STALL_DEADLINE: Duration = Duration::from_mins(2);
/// Interval between two looks at the moves.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Session {
    /// Moves the units of a machine to others, and waits for it.
    pub(super) async fn drain(&mut self, typed: Option<&str>) -> CommandResult {
        let id = self.machine(typed).await?;
        match drain::drain(&self.client, &id, REASON, DEADLINE).await {
            Ok(Drained::Empty) => {
                self.output.line(format_args!("Machine {id} has no units left to move"));
                Ok(())
            }
            Ok(Drained::Left(units)) => {
                let units = units.join(", ");
                self.output.complain(format_args!("No other machine runs {units}"));
                self.output.complain("hint: `fleetctl why` gives the reasons");
                Err(Exit::Failure)
            }
            Err(error) => Err(self.failed("Error moving units", &error)),
        }
    }

    /// Lets a machine have units again.
    pub(super) async fn undrain(&mut self, typed: Option<&str>) -> CommandResult {
        let id = self.machine(typed).await?;
        match drain::end(&self.client, &id).await {
            Ok(()) => {
                self.output.line(format_args!("Machine {id} gets units again"));
                Ok(())
            }
            Err(error) => Err(self.failed("Error changing the machine", &error)),
        }
    }

    /// Shows the moves of a rebalance.
    pub(super) async fn plan_rebalance(&mut self) -> CommandResult {
        let answer = self.client.rebalance().await;
        self.show_moves(answer).await.map(drop)
    }

    /// Evens out the numbers of units on the machines.
    pub(super) async fn rebalance(&mut self, wait_limit: WaitLimit) -> CommandResult {
        let answer = self.client.start_rebalance().await;
        let moves = self.show_moves(answer).await?;
        if wait_limit == WaitLimit::None {
            return Ok(());
        }
        let (mut left, mut progress_at) = (moves.len(), Instant::now());
        while left > 0 {
            if progress_at.elapsed() > STALL_DEADLINE {
                self.output.complain(format_args!(
                    "{left} moves make no progress; they stay requested for an hour"
                ));
                return Err(
                    self.refuse("hint: an engine of CoreOS or of CoreBox 0.1.0 moves no units")
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            // The moves continue while the daemon is away.
            let Ok(Some(status)) = self.client.rebalance().await else { continue };
            let now_left = if status.running { status.moves.len() } else { 0 };
            if now_left != left {
                (left, progress_at) = (now_left, Instant::now());
            }
        }
        let mut result = Ok(());
        for Move { unit, to, .. } in moves {
            if self.named_unit(&unit).await?.is_some_and(|it| it.machine_id != to) {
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
            let from =
                self.machine_label(from).await.map(|it| format!(" from {it}")).unwrap_or_default();
            let to = self.machine_label(to).await.unwrap_or_else(|| to.clone());
            self.output.line(format_args!("{verb} {unit}{from} to {to}"));
        }
        Ok(moves)
    }

    /// Returns the id of a machine from its first digits.
    async fn machine(&mut self, typed: Option<&str>) -> CommandResult<String> {
        let Some(typed) = typed.filter(|typed| !typed.is_empty()) else {
            self.output.complain("One machine must be provided");
            return Err(Exit::Failure);
        };
        // `list-machines` ends a short id with dots.
        let (typed, machines) = (typed.trim_end_matches('.'), self.machines().await?);
        let mut found = machines.into_iter().map(|machine| machine.id);
        let mut found = found.by_ref().filter(|id| id.starts_with(typed));
        match (found.next(), found.next()) {
            (Some(id), None) => Ok(id),
            (None, _) => {
                self.output.complain(format_args!("Machine {typed} does not exist"));
                Err(Exit::Failure)
            }
            (Some(_), Some(_)) => {
                self.output.complain(format_args!("Several machines begin with {typed}"));
                Err(Exit::Failure)
            }
        }
    }
}
