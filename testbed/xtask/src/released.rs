//! Builds the released programs from the history of this repository. During an update, members of
//! those versions and of the current one have to form one cluster.

use std::path::PathBuf;

use crate::run::{Failure, Invocation, root, say};

/// Released commits, from the oldest: version 0.1.0.
const COMMITS: [&str; 2] = ["c0911ce", "149ad78"];

/// Script that builds one program. Its dependencies have other versions and features than today's, so
/// they are compiled for it alone. Its tree has the crates that it patches.
const BUILD: &str = r#"
target=x86_64-unknown-linux-gnu
rm -rf "$2" && mkdir -p "$2/source"
git archive "$1" | tar -x -C "$2/source"
# Cargo also reads the settings of the folders above it, which are ours.
rm -r "$2/source/.cargo"
# Without the profiles, the last part of the manifest, nothing is optimized.
sed -i '/^\[profile/,$d' "$2/source/Cargo.toml"
cd "$2/source"
export CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false
CARGO_TARGET_DIR="$2/target" "$3" build --quiet --locked --bin corebox
mv "$2/target/$target/debug/corebox" "$2/corebox.new"
rm -rf "$2/source" "$2/target"
mv "$2/corebox.new" "$2/corebox"
"#;

/// Returns the folder with `COMMIT/corebox` for each release.
pub(crate) fn folder() -> PathBuf {
    root().join("target/released")
}

/// Builds the programs that are missing.
pub(crate) fn build() -> Result<(), Failure> {
    COMMITS.into_iter().try_for_each(build_one)
}

fn build_one(commit: &str) -> Result<(), Failure> {
    let folder = folder().join(commit);
    if folder.join("corebox").exists() {
        return Ok(());
    }
    let has_commit =
        || Invocation::line("git cat-file -e").args([format!("{commit}^{{commit}}")]).silently();
    // A shallow clone can fetch the missing history.
    if !has_commit() {
        Invocation::line("git fetch --quiet --unshallow").silently();
    }
    if !has_commit() {
        return Err(Failure::First(format!(
            "members of the released version cannot be tried: this checkout has no commit {commit}; \
             fetch the whole history with `git fetch --unshallow`"
        )));
    }
    say(&format!("building the released program from commit {commit}"));
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    Invocation::line("sh -euc")
        .args([BUILD, "sh", commit])
        .args([folder.into_os_string(), cargo])
        .run()
}
