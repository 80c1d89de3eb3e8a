//! Builds the released versions from the history of this repository. Their machines have to update,
//! and members of the last one have to form one cluster with current ones.

use std::path::PathBuf;

use crate::board::Board;
use crate::build::{UPDATE_KEY, trees};
use crate::run::{Failure, Invocation, root, say};

/// Released commits, the oldest first. The changelog has their versions.
const COMMITS: [&str; 6] = ["c0911ce", "149ad78", "0af66495", "2a8c068a", "db96b76d", "00fe681e"];

/// Script that unpacks a commit and prepares its build. Its dependencies have other versions and features than
/// today's, so they are compiled for it alone. Its tree has the crates that it patches.
const UNPACK: &str = r#"
rm -rf "$2" && mkdir -p "$2/source"
git archive "$1" | tar -x -C "$2/source"
# Cargo also reads the settings of the directories above it, which are ours.
rm -r "$2/source/.cargo"
# Without the profiles, the last part of the manifest, nothing is optimized.
sed -i '/^\[profile/,$d' "$2/source/Cargo.toml"
cd "$2/source"
export CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false CARGO_TARGET_DIR="$2/target"
built="$2/target/x86_64-unknown-linux-gnu/debug"
"#;

/// Script that builds the program.
const PROGRAM: &str = r#"
"$3" build --quiet --locked --bin corebox
"#;

/// Script that builds the program, the image and, if the image lacks Docker, its extension.
const IMAGE: &str = r#"
# An emulated machine hashes and unpacks a whole update.
for crate in ring sha2 zstd-sys libmimalloc-sys; do
    printf '[profile.dev.package.%s]\nopt-level = 2\n' $crate >> Cargo.toml
done
"$3" build --quiet --locked --workspace --bin corebox --bin corebox-init --bin os-image
strip "$built/corebox"
version=$("$built/os-image" --version | cut -d ' ' -f 2)
# Before 0.2.0, the version of each image counts the commits.
case $version in
    0.1.0 | *-dev) version=${version%-dev}-dev.$(git rev-list --count "$1") ;;
esac
# From 0.2.0 on, the build expects apt's sources in its cache.
install -D -m 644 "$5/sources.list" "$2/target/tree/sources.list"
# The first release has no update engine, and so no key.
key=$4
"$built/os-image" help build | grep -q -e --update-key || key=
"$built/os-image" build --flavour lab --corebox "$built/corebox" --init "$built/corebox-init" \
    --out "$2/image" --tree-cache "$2/target/tree" --os-version "$version" ${key:+--update-key "$key"}
if "$built/os-image" help extension > /dev/null 2>&1; then
    "$built/os-image" extension --out "$2/image" --tree-cache "$2/target/tree" --os-version "$version"
fi
"#;

/// Script that ends a build. The program comes last, because it marks a complete directory.
const FINISH: &str = r#"
mv "$built/corebox" "$2/corebox.new"
rm -rf "$2/source" "$2/target"
mv "$2/corebox.new" "$2/corebox"
"#;

/// Returns the directory with `COMMIT/corebox` for each release.
pub(crate) fn folder() -> PathBuf {
    root().join("target/released")
}

/// Builds the program of the last release, if it is missing.
pub(crate) fn previous_program() -> Result<(), Failure> {
    let [.., last] = COMMITS;
    if has(last, "corebox") { Ok(()) } else { build(last, PROGRAM) }
}

/// Builds the missing `COMMIT/image` of each release that a list of test cases names.
pub(crate) fn images(cases: &str) -> Result<(), Failure> {
    let named = COMMITS.iter().filter(|commit| cases.contains(&format!("disk_of_{commit}")));
    let mut missing = named.filter(|commit| !has(commit, "corebox") || !has(commit, "image"));
    missing.try_for_each(|commit| build(commit, IMAGE))
}

fn has(commit: &str, name: &str) -> bool {
    folder().join(commit).join(name).exists()
}

fn build(commit: &str, script: &str) -> Result<(), Failure> {
    if Board::OWN != Board::Amd64 {
        return Err(Failure::First("the released versions run only on x86-64".to_owned()));
    }

    let has_commit =
        || Invocation::line("git cat-file -e").args([format!("{commit}^{{commit}}")]).silently();
    // A shallow clone can fetch the missing history.
    if !has_commit() {
        Invocation::line("git fetch --quiet --unshallow").silently();
    }
    if !has_commit() {
        return Err(Failure::First(format!(
            "the released version cannot be tried: this checkout has no commit {commit}; \
             fetch the whole history with `git fetch --unshallow`"
        )));
    }
    say(&format!("building the release from commit {commit}"));
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    Invocation::line("sh -euc")
        .args([&[UNPACK, script, FINISH].concat(), "sh", commit])
        .args([folder().join(commit).into_os_string(), cargo, root().join(UPDATE_KEY).into()])
        .args([trees()])
        .run()
}
