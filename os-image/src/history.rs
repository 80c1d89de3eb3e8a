//! Asks git about the sources.

use std::process::Command;

use crate::SOURCES;
use base::sha256::Sha256;

/// Returns the output of git, or `None` if that fails, as outside of a clone.
fn git(words: &[&str]) -> Option<Vec<u8>> {
    let ended = Command::new("git").args(["-C", SOURCES]).args(words).output().ok()?;
    ended.status.success().then_some(ended.stdout)
}

fn line(words: &[&str]) -> Option<String> {
    git(words).map(|output| String::from_utf8_lossy(&output).trim().to_owned())
}

/// Returns the number of commits.
pub fn count() -> String {
    line(&["rev-list", "--count", "HEAD"]).unwrap_or_else(|| "0".to_owned())
}

/// Returns the commit, with `+` and a digest of uncommitted changes. It is empty outside of a clone.
pub fn commit() -> String {
    let commit = line(&["rev-parse", "HEAD"]).unwrap_or_default();
    match git(&["diff", "--binary", "--no-ext-diff", "HEAD"]).filter(|diff| !diff.is_empty()) {
        Some(diff) => format!("{commit}+{}", hex::encode(&Sha256::digest(diff)[..8])),
        None => commit,
    }
}

/// Returns `true` if the sources descend from a result of [`commit`].
pub fn contains(commit: &str) -> bool {
    let commit = commit.split('+').next().unwrap_or_default();
    let is_hash = commit.chars().all(|digit| digit.is_ascii_hexdigit());
    is_hash && git(&["merge-base", "--is-ancestor", commit, "HEAD"]).is_some()
}
