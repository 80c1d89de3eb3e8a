//! Runs the commands of the pages in `docs/operate` and `docs/etcd`. Each page has a separate directory and
//! shell. The suites `nodes` and `soak` run the commands that need a machine.
//!
//! A page that continues another one has a comment such as `<!-- after: start-a-cluster.md -->`.

use std::fs;
use std::path::Path;

use crate::build::{self, Build};
use crate::pages::{Block, blocks};
use crate::run::{Failure, Invocation, root, say};

const PAGES: &str = "docs";
/// Its parts with commands.
const PARTS: [&str; 2] = ["operate", "etcd"];
/// Pages that need no tested commands.
const WITHOUT_COMMANDS: [&str; 6] = [
    "README.md",
    "reference.md",
    "troubleshooting.md",
    "operate/arm64.md",
    "operate/certificates.md",
    "operate/kubernetes.md",
];
/// Separator before the output of each block.
const MARK: &str = "\u{1e}";
/// Timeout for a page, in seconds.
const PAGE_SECONDS: &str = "300";

/// Runs all pages.
pub(crate) fn run() -> Result<(), Failure> {
    build::programs(&["corebox"])?;
    let folder = root().join("target/operate");
    fs::remove_dir_all(&folder).ok();
    let applets = folder.join("bin");
    let install = Invocation::program(Build::Dev.program("corebox"))
        .args(["--install".as_ref(), applets.as_path()]);
    fs::create_dir_all(&applets).map_err(|error| Failure::Start("mkdir".to_owned(), error))?;
    install.text()?;
    let program = Build::Dev.program("corebox");
    std::os::unix::fs::symlink(&program, applets.join("corebox"))
        .map_err(|error| Failure::Start("ln -s".to_owned(), error))?;

    let mut pages = Vec::new();
    for part in PARTS {
        let listed = fs::read_dir(root().join(PAGES).join(part));
        let listed =
            listed.map_err(|error| Failure::Start(format!("read {PAGES}/{part}"), error))?;
        pages.extend(listed.flatten().map(|entry| Path::new(part).join(entry.file_name())));
    }
    pages.retain(|page| page.extension().is_some_and(|kind| kind == "md"));
    pages.retain(|page| !WITHOUT_COMMANDS.iter().any(|name| page.ends_with(name)));
    pages.sort();

    pages.iter().try_for_each(|page| one(&page.to_string_lossy(), &folder, &applets))
}

fn one(name: &str, folder: &Path, applets: &Path) -> Result<(), Failure> {
    let blocks = blocks_with_previous_page(name)?;
    if blocks.is_empty() {
        return Ok(());
    }
    say(&format!("{PAGES}/{name}"));
    let place = folder.join(name);
    fs::create_dir_all(&place).map_err(|error| Failure::Start("mkdir".to_owned(), error))?;
    // Background processes of the page end with its shell.
    let mut script = "trap 'kill $(jobs -p) 2>/dev/null || true; wait' EXIT\n".to_owned();
    for block in &blocks {
        script.extend(["echo '", MARK, "'\n", &block.script, "\n"]);
    }
    let path = std::env::var("PATH").unwrap_or_default();
    let step = Invocation::isolated(&format!(
        "timeout --kill-after=5 {PAGE_SECONDS} bash -uo pipefail -c"
    ));
    let script = format!("set -e; cd '{}'\n{script}", place.display());
    let output =
        step.args([script]).env("PATH", format!("{}:{path}", applets.display())).run_shown()?;
    let printed: Vec<&str> = output.text.split(MARK).skip(1).collect();
    for (block, printed) in blocks.iter().zip(&printed) {
        block.check(&format!("{PAGES}/{name}"), printed).map_err(Failure::First)?;
    }
    if output.status.success() && printed.len() == blocks.len() {
        return Ok(());
    }
    let last = blocks.get(printed.len().saturating_sub(1)).map_or(0, |block| block.line);
    let output = printed.last().map_or("", |printed| printed.trim_end());
    Err(Failure::First(format!("{PAGES}/{name} line {last}: the block failed{output}")))
}

/// Returns the blocks of the page that it continues, then those of the page itself. Blocks for
/// machines are omitted.
fn blocks_with_previous_page(name: &str) -> Result<Vec<Block>, Failure> {
    let wrong = |error| Failure::First(format!("{PAGES}/{name}: {error}"));
    let text = fs::read_to_string(root().join(PAGES).join(name));
    let text = text.map_err(|error| wrong(error.to_string()))?;
    let own = blocks(&text).map_err(wrong)?;
    let after = text.lines().find_map(|line| line.strip_circumfix("<!-- after: ", " -->"));
    let previous = after.map(|after| Path::new(name).with_file_name(after).display().to_string());
    let mut all = previous.as_deref().map_or_else(|| Ok(Vec::new()), blocks_with_previous_page)?;
    all.extend(own.into_iter().filter(|block| block.place.is_empty()));
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_starts_with_the_blocks_of_the_previous_one() {
        let first = blocks_with_previous_page("etcd/start-a-cluster.md").unwrap();
        let second = blocks_with_previous_page("etcd/members.md").unwrap();
        assert_eq!(second[..first.len()], first);
        assert!(second.len() > first.len());
    }
}
