//! Cluster inside one process, for a first look and for tests that need no machine: its `layout`, and the `control`
//! of its power. The crate `local-nodes` runs it.
//!
//! **Not here:** a boot, a disk image, a cloud-config, ssh, journals. The suites `nodes` and `vm`
//! test those on machines.

pub mod control;
pub mod layout;

pub use control::PowerCommand;
pub use layout::LocalLayout;

/// Position of the node's name in a log line, after the time and the level.
const NODE_COLUMN: usize = 2;

/// Returns the log lines of one node.
#[must_use]
pub fn lines_of(log: &str, node: &str) -> String {
    let by_node = |line: &&str| line.split_whitespace().nth(NODE_COLUMN) == Some(node);
    log.lines().filter(by_node).flat_map(|line| [line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_filtered_by_node() {
        let log = "2026-01-01T00:00:00Z  INFO node1 one\n2026-01-01T00:00:00Z  WARN node11 two\n";
        assert_eq!(lines_of(log, "node1"), "2026-01-01T00:00:00Z  INFO node1 one\n");
    }
}
