//! The promise `snapshots`: the backups of the store itself. Pure.

use std::time::Duration;

use crate::promises::{Promise, Row};
use crate::standing::STORE_COMMAND;
use base::clock::Timestamp;
use rpc::wire::settings::LAST_BACKUP;

/// Age of the last one that is a problem. The timer makes one each hour.
const AGE_MAX: Duration = Duration::from_hours(25);

/// Last success of `etcd-backup.service`.
#[derive(Debug, Default)]
pub(crate) enum LastSnapshot {
    /// The store has not answered.
    #[default]
    Unknown,
    Unreadable,
    Never,
    /// A machine has tried it, and none has ever succeeded.
    Failed {
        host: String,
    },
    Made {
        time: Timestamp,
        host: String,
    },
}

impl LastSnapshot {
    /// Reads the record: a Unix time or `failed`, and a hostname.
    pub(crate) fn parse(record: &str) -> Self {
        let Some((first, host)) = record.split_once(' ') else { return Self::Unreadable };
        let host = host.to_owned();
        match first.parse() {
            Ok(seconds) => Self::Made { time: Timestamp::from_secs(seconds), host },
            Err(_) if first == "failed" => Self::Failed { host },
            Err(_) => Self::Unreadable,
        }
    }

    pub(crate) const fn time(&self) -> Option<Timestamp> {
        if let Self::Made { time, .. } = self { Some(*time) } else { None }
    }

    /// Returns the row. A store that has never tried a backup promises none, and gets a remark in its own row.
    pub(crate) fn row(&self, store: &mut Row, now: Timestamp) -> Option<Row> {
        let journal = |host| format!("ssh core@{host} journalctl -u etcd-backup");
        let unknown = |why, command: &str| Row::unknown(Promise::Snapshots, why, command);
        Some(match self {
            Self::Unknown => unknown("the store does not answer", STORE_COMMAND),
            Self::Unreadable => unknown(
                "the record of the last one cannot be read",
                &format!("etcdctl get {LAST_BACKUP}"),
            ),
            Self::Never => {
                store.remark("no backup of the store itself is recorded");
                return None;
            }
            Self::Failed { host } => {
                let mut row = Row::seen(Promise::Snapshots, "the store has no backup", now);
                row.problem("the first backup of the store has failed", journal(host));
                row
            }
            Self::Made { time, host } => {
                let summary = format!("the store was saved at {} by {host}", time.rfc3339());
                let (mut row, age) =
                    (Row::seen(Promise::Snapshots, summary, *time), now.since(*time));
                if age > AGE_MAX {
                    let hours = age.as_secs() / 3_600;
                    row.problem(
                        format!("the last backup of the store is {hours} hours old"),
                        journal(host),
                    );
                }
                row
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::promises::Verdict;

    #[test]
    fn old_or_failed_snapshot_is_a_problem_and_none_is_a_remark() {
        let mut store = Row::new(Promise::Store, "healthy");
        let mut at = |(hours, record): (u64, &str)| {
            let row =
                LastSnapshot::parse(record).row(&mut store, Timestamp::from_secs(hours * 3_600));
            row.unwrap().verdict()
        };
        assert_eq!(
            [(2, "0 a"), (30, "0 a"), (0, "failed a"), (0, "junk")].map(&mut at),
            [Verdict::Kept, Verdict::Broken, Verdict::Broken, Verdict::Unknown]
        );

        assert_eq!(LastSnapshot::Never.row(&mut store, Timestamp::EPOCH), None);
        assert_eq!(store.summary, "healthy; no backup of the store itself is recorded");
    }
}
