//! Signals that end this process, for verbs that clean up before.

use clap::ArgMatches;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::v3::{CommandError, CommandResult};

/// Returns `true` for verbs that end in their own way after a signal.
pub(super) fn are_handled(matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        Some(("snapshot", words)) => {
            matches!(words.subcommand_name(), Some("save" | "archive" | "fetch"))
        }
        verb => matches!(verb, Some(("lock" | "elect", _))),
    }
}

/// SIGTERM and SIGINT.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    pub(super) fn new() -> CommandResult<Self> {
        let (terminate, interrupt) = (SignalKind::terminate(), SignalKind::interrupt());
        let listen = |kind| signal(kind).map_err(CommandError::io);
        Ok(Self { terminate: listen(terminate)?, interrupt: listen(interrupt)? })
    }

    pub(super) async fn next(&mut self) -> SignalKind {
        tokio::select! {
            biased;
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.interrupt.recv() => SignalKind::interrupt(),
        }
    }

    /// Runs `work`, and drops it at a signal.
    pub(super) async fn interrupt<T>(
        &mut self,
        work: impl Future<Output = CommandResult<T>>,
    ) -> CommandResult<T> {
        tokio::select! {
            biased;
            _ = self.next() => Err(CommandError::interrupted("stopped by a signal")),
            done = work => done,
        }
    }
}
