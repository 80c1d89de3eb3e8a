//! The commands of the manual that run on machines.

#[path = "../xtask/src/pages.rs"]
pub(crate) mod pages;

use std::time::Duration;

use testbed::ssh::Ssh;

/// Returns the blocks of a page for one place. `page` is relative to `docs/operate`.
pub(crate) fn blocks(page: &str, place: &str) -> Vec<pages::Block> {
    let path = format!("{}/../docs/operate/{page}", env!("CARGO_MANIFEST_DIR"));
    let mut blocks = pages::blocks(&std::fs::read_to_string(path).unwrap()).unwrap();
    blocks.retain(|block| block.place == place);
    assert!(!blocks.is_empty(), "{page} has no commands for a {place}");
    blocks
}

/// Runs these blocks, each within `limit`, and compares their output.
pub(crate) fn run(ssh: &Ssh, page: &str, place: &str, limit: Duration) {
    for block in blocks(page, place) {
        let printed = ssh.run_within(&format!("set -eu\n{}", block.script), limit);
        block.check(page, &printed.unwrap()).unwrap();
    }
}
