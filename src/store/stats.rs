//! Counts successful and failed requests to the v2 keys since this process started.
//!
//! The counts are not part of the replicated state: each member counts the requests that it served
//! and the commands that it applied.

use crate::command::{Command, Expect};
use crate::event::Outcome;
use base::metrics::{Counter, Gauge};

/// Kind of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum V2Operation {
    Get,
    /// Write in any state.
    Set,
    Delete,
    /// Write of an existing key.
    Update,
    /// Write of a new key.
    Create,
    /// Write of a key that matches.
    CompareAndSwap,
    /// Deletion of a key that matches.
    CompareAndDelete,
}

/// Counts of one kind of request.
#[derive(Debug, Default)]
pub struct OperationCounts {
    /// Successful requests.
    pub success: Counter,
    /// Refused requests.
    pub fail: Counter,
}

/// Counts of all requests.
#[derive(Debug, Default)]
pub struct V2Stats {
    counts: [OperationCounts; 7],
    /// Expired keys.
    pub expired: Counter,
    /// Watch requests.
    pub watches: Counter,
    /// Current number of watchers.
    pub watchers: Gauge,
}

impl V2Stats {
    /// Returns the counts of one kind of request.
    pub fn of(&self, operation: V2Operation) -> &OperationCounts {
        &self.counts[operation as usize]
    }

    /// Counts one request.
    pub fn count(&self, operation: V2Operation, success: bool) {
        let counts = self.of(operation);
        if success { counts.success.add(1) } else { counts.fail.add(1) }
    }

    /// Counts the commands of a batch, which has increased the index of the keys by `index_delta`.
    /// Each change without a command is an expired key.
    pub fn applied(&self, commands: &[Command], outcomes: &[Outcome], index_delta: u64) {
        let mut accounted = 0;
        for (command, outcome) in commands.iter().zip(outcomes) {
            let Some(operation) = operation(command) else { continue };
            let done = matches!(outcome, Outcome::Event(_));
            accounted += u64::from(done);
            self.count(operation, done);
        }
        self.expired.add(index_delta.saturating_sub(accounted));
    }
}

fn operation(command: &Command) -> Option<V2Operation> {
    Some(match command {
        Command::Put(put) => match put.expect {
            Expect::Anything => V2Operation::Set,
            Expect::Present => V2Operation::Update,
            Expect::Absent => V2Operation::Create,
            Expect::Equal(_) => V2Operation::CompareAndSwap,
        },
        Command::CreateInOrder { .. } => V2Operation::Create,
        Command::Delete(delete) if delete.compare.is_empty() => V2Operation::Delete,
        Command::Delete(_) => V2Operation::CompareAndDelete,
        Command::Expire
        | Command::Publish { .. }
        | Command::V3(_)
        | Command::V3By(..)
        | Command::Auth(..)
        | Command::AuthV2(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Batch, Compare, Delete, Put};
    use crate::machine::Machine;
    use base::clock::Timestamp;

    fn put(path: &str, ttl: Option<u64>, expect: Expect) -> Command {
        let (path, value) = (path.to_owned(), "1".to_owned());
        Command::Put(Put { path, value, dir: false, ttl, expect, refresh: false })
    }

    #[test]
    fn commands_and_expired_keys_are_counted() {
        let (stats, mut machine) = (V2Stats::default(), Machine::default());
        let compare = Compare { value: "2".to_owned(), index: 0 };
        let delete = |compare| {
            Command::Delete(Delete { path: "/a".into(), dir: false, recursive: false, compare })
        };
        let mut apply = |secs, commands: Vec<Command>| {
            let before = machine.keys_v2.index();
            let outcomes = machine.apply(&Batch {
                time: Timestamp::from_secs(secs),
                commands: commands.clone().into(),
            });
            stats.applied(&commands, &outcomes, machine.keys_v2.index() - before);
        };
        apply(100, vec![put("/t", Some(1), Expect::Anything), put("/u", Some(1), Expect::Absent)]);
        apply(200, vec![put("/a", None, Expect::Anything), Command::Expire]);
        apply(
            300,
            vec![
                put("/none", None, Expect::Present),
                put("/a", None, Expect::Equal(compare.clone())),
                delete(compare),
                delete(Compare::default()),
            ],
        );
        let counted =
            |operation| (stats.of(operation).success.get(), stats.of(operation).fail.get());
        assert_eq!(counted(V2Operation::Set), (2, 0));
        assert_eq!(counted(V2Operation::Create), (1, 0));
        assert_eq!(counted(V2Operation::Update), (0, 1));
        assert_eq!(counted(V2Operation::CompareAndSwap), (0, 1));
        assert_eq!(counted(V2Operation::CompareAndDelete), (0, 1));
        assert_eq!(counted(V2Operation::Delete), (1, 0));
        assert_eq!(stats.expired.get(), 2);
    }
}
