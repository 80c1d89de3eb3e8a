//! The CPUs on which a unit and its image can run.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::wire::stack::STACK_KEY;
use crate::wire::{UnitFile, UnitOption};
use base::board::Board;

/// Key of `[Unit]` with the only boards on which a unit may run. Older daemons ignore it.
pub const ARCH_KEY: &str = "X-Arch";
/// Key of the metadata with the board of a machine. One without it is amd64.
pub const ARCH_METADATA: &str = "arch";

/// For each board on which an image has been tried, `true` if it is for that one. Without any, it is for amd64.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variants(BTreeMap<Board, bool>);

impl Variants {
    /// Returns those of an image that has been tried on one board.
    pub fn of(board: Board, is_for_it: bool) -> Self {
        Self::of_all([(board, is_for_it)].into())
    }

    fn of_all(all: BTreeMap<Board, bool>) -> Self {
        if all == [(Board::default(), true)].into() { Self::default() } else { Self(all) }
    }

    /// Returns `true` if nothing is known but that it is for amd64.
    pub fn is_plain(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `None` for a board on which it has not been tried.
    pub fn has(&self, board: Board) -> Option<bool> {
        self.0.get(&board).copied().or((self.is_plain() && board.is_default()).then_some(true))
    }

    /// Returns the boards that it is known to be for.
    pub fn boards(&self) -> BTreeSet<Board> {
        Board::ALL.into_iter().filter(|board| self.has(*board) == Some(true)).collect()
    }

    /// Adds what another record of the same image knows beyond this one.
    pub fn extend(&mut self, other: &Self) {
        let known = |board| Some((board, self.has(board).or(other.has(board))?));
        *self = Self::of_all(Board::ALL.into_iter().filter_map(known).collect());
    }
}

/// Returns the boards on which a unit may run, by its [`ARCH_KEY`] and by the `platform` of its Compose file.
pub fn allowed_by(file: &UnitFile) -> BTreeSet<Board> {
    let has_platform = file.values("Unit", STACK_KEY).next().is_some()
        && file.values("Service", "ExecStart").any(|line| line.contains("--platform"));
    let run = has_platform.then(|| file.run_line()).flatten();
    let platform = run.and_then(|run| Board::of_platform(run.values(&["--platform"]).next()?));

    let is_allowed = |board: &Board| {
        let names = |list: &str| list.split_whitespace().any(|name| name.parse() == Ok(*board));
        platform.is_none_or(|own| own == *board) && file.values("Unit", ARCH_KEY).all(names)
    };
    Board::ALL.into_iter().filter(is_allowed).collect()
}

/// Returns those of them that its image is known to be for, if that is recorded.
pub fn usable(file: &UnitFile, image: Option<&Variants>) -> BTreeSet<Board> {
    let mut boards = allowed_by(file);
    boards.retain(|board| image.is_none_or(|variants| variants.has(*board) == Some(true)));
    boards
}

/// Returns the line that keeps a unit on some boards; none for all.
pub fn limit_to(boards: &BTreeSet<Board>) -> Option<UnitOption> {
    let names: Vec<_> = boards.iter().map(|board| board.name()).collect();
    let list = if names.is_empty() { "none".to_owned() } else { names.join(" ") };
    (names.len() < Board::ALL.len()).then(|| UnitOption::new("Unit", ARCH_KEY, list))
}

#[cfg(test)]
mod tests {
    use base::board::Board::{Amd64, Arm64};

    use super::*;

    #[test]
    fn record_without_boards_is_that_of_amd64() {
        let mut variants = Variants::default();
        assert_eq!(Board::ALL.map(|it| variants.has(it)), [Some(true), None]);
        assert_eq!(Variants::of(Amd64, true), variants);
        assert_eq!(Board::ALL.map(|it| Variants::of(Arm64, true).has(it)), [None, Some(true)]);

        variants.extend(&Variants::of(Arm64, false));
        variants.extend(&Variants::of(Amd64, false));
        assert_eq!(serde_json::json!(variants).to_string(), r#"{"amd64":true,"arm64":false}"#);
    }

    #[test]
    fn each_limit_of_a_unit_holds() {
        let run = "[Service]\nExecStart=/usr/bin/docker run --platform linux/arm64/v8 db";
        for (lines, boards) in [
            ("", &[Amd64, Arm64][..]),
            ("X-Stack=a", &[Arm64]),
            ("X-Arch=x86_64", &[Amd64]),
            ("X-Stack=a\nX-Arch=amd64", &[]),
        ] {
            let file = UnitFile::parse(&format!("[Unit]\n{lines}\n{run}")).unwrap();
            let allowed = allowed_by(&file);
            assert!(allowed.iter().eq(boards), "{lines}");

            let limit = UnitFile::from_options(limit_to(&allowed).into_iter().collect());
            assert_eq!(allowed_by(&limit.unwrap_or_default()), allowed);
        }
    }
}
