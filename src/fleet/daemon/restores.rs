//! Tells from the indexes of the store that it was restored. Pure.
//!
//! A restore can be too quick to count as an outage. It continues the index at the time in microseconds.

use std::time::Duration;

use base::clock::Timestamp;
use rpc::mirror::Change;

/// Least step of the index that counts as a restore. A busy store that makes it by writes costs only a wait.
const JUMP_MIN: u64 = 1_000_000;
/// Time around the present within which a first index is that of a restore. Clocks differ.
const RECENT: Duration = Duration::from_mins(10);

/// Last index that a daemon has seen.
#[derive(Debug, Default)]
pub(super) struct Restores(Option<u64>);

impl Restores {
    /// Returns `true` if a change is the first one after a restore.
    pub(super) fn is_first_after(
        &mut self,
        change: &Change,
        now: impl FnOnce() -> Timestamp,
    ) -> bool {
        let (index, is_list) = match change {
            Change::Listed(all) => (all.index, true),
            Change::Changed { index, .. } => (*index, false),
            Change::Lost { .. } => return false,
        };

        let Some(last) = self.0.replace(index) else {
            return now().since(Timestamp::EPOCH).abs_diff(Duration::from_micros(index)) < RECENT;
        };
        is_list && (index < last || index - last >= JUMP_MIN)
    }
}

#[cfg(test)]
mod tests {
    use rpc::mirror::Snapshot;

    use super::*;

    const NOW_SECONDS: u64 = 1_800_000_000;
    const NOW: u64 = NOW_SECONDS * 1_000_000;

    fn verdicts<const N: usize>(indexes: [u64; N]) -> [bool; N] {
        let mut restores = Restores::default();
        indexes.map(|index| {
            let change = Change::Listed(Snapshot { index, ..Snapshot::default() });
            restores.is_first_after(&change, || Timestamp::from_secs(NOW_SECONDS))
        })
    }

    #[test]
    fn restore_is_a_jump_or_an_index_of_the_present() {
        assert_eq!(verdicts([7, 5_000, NOW, NOW + 9, 3]), [false, false, true, false, true]);
        assert_eq!(verdicts([NOW - 5_000_000]), [true]);
        assert_eq!(verdicts([NOW - 3_600_000_000]), [false]);
    }
}
