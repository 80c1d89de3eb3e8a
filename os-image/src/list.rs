//! Files with one entry on each line. `#` begins a comment, and a final `[amd64]` or `[arm64]` limits an entry.

use base::board::Board;

/// Returns the entries for a board.
pub(crate) fn lines(list: &str, board: Board) -> Vec<&str> {
    let all = list.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let own = all.filter_map(|line| match line.rsplit_once(" [") {
        Some((entry, only)) => (only.strip_suffix(']') == Some(board.name())).then_some(entry),
        None => Some(line),
    });
    own.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn board_gets_the_common_entries_and_its_own() {
        let list = "# one\n\ntwo\n  three \nfour [amd64]\nfive [arm64]\n";
        assert_eq!(lines(list, Board::Amd64), ["two", "three", "four"]);
        assert_eq!(lines(list, Board::Arm64), ["two", "three", "five"]);
    }
}
