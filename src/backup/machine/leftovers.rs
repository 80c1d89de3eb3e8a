//! The earlier files that a restore, a move or an import has put aside.
//!
//! They are in `DIRECTORY.before-TIME`, or in `.corebox-before-TIME` inside a mount point. Nothing records them, so only
//! their names tell.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::OWN_PREFIX;
use crate::error::{Result, refused};
use crate::machine::live;
use crate::machine::tree::{self, Tree};
use crate::manifest::Saved;

/// Start of the end of their names. The time follows.
pub(super) const BEFORE: &str = "before-";
/// Form of that time.
const TIME_FORM: &str = "00000000T000000";

/// Returns `true` if a path has the place and the name of a leftover of the data at `live`.
fn is_leftover(live: &Path, path: &Path) -> bool {
    let time = || {
        let (name, parent) = (path.file_name()?.to_str()?, path.parent()?);
        let end = if parent == live {
            name.strip_prefix(OWN_PREFIX)?
        } else {
            let own = live.file_name().filter(|_| live.parent() == Some(parent))?;
            name.strip_prefix(own.to_str()?)?.strip_prefix('.')?
        };
        end.strip_prefix(BEFORE)
    };
    time().is_some_and(|time| time.replace(|it: char| it.is_ascii_digit(), "0") == TIME_FORM)
}

/// Returns the leftovers of the data at a path. A container may have made a link with such a name.
pub(super) fn paths(live: &Path) -> Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for directory in live.parent().into_iter().chain([live]).filter(|path| path.is_dir()) {
        all.extend(base::directory::list(directory)?);
    }
    all.retain(|path| is_leftover(live, path) && !path.is_symlink());
    Ok(all)
}

/// Returns the leftovers of the data at a path, with their sizes.
pub(super) fn find(live: &Path) -> Result<Vec<Saved>> {
    let measure = |path: PathBuf| Saved {
        bytes: Tree::bytes_at(&path, tree::ENTRIES_MAX).unwrap_or(0),
        path: path.display().to_string(),
    };
    Ok(paths(live)?.into_iter().map(measure).collect())
}

/// Removes a leftover of the data at `live`, if it exists. `in_use` has the paths of all data.
pub(super) fn discard(live: &Path, path: &Path, in_use: &[PathBuf]) -> Result<()> {
    if !is_leftover(live, path) {
        let (path, live) = (path.display(), live.display());
        return refused(format!("`{path}` does not hold earlier files of `{live}`"));
    }
    if let Some(data) = in_use.iter().find(|data| data.starts_with(path)) {
        return refused(format!("`{}` is the data of a unit now", data.display()));
    }

    tracing::info!(path = %path.display(), "removing earlier files");
    tree::remove(path)
}

/// Returns the end of a message about a lack of room on a device. It is empty if that has no leftovers.
pub(super) fn advice(device: u64) -> String {
    let mut all: Vec<_> = live::all_paths().iter().flat_map(|live| paths(live)).flatten().collect();
    all.retain(|path| path.symlink_metadata().is_ok_and(|about| about.dev() == device));

    let Some(first) = all.first() else { return String::new() };
    let others = if all.len() > 1 { format!(" and {} more", all.len() - 1) } else { String::new() };
    format!("; `corebox data drop` removes the earlier files in `{}`{others}", first.display())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const OWN: [&str; 2] = ["db.before-20270105T152205", "db/.corebox-before-20260101T000000"];
    const OTHERS: [&str; 8] = [
        "db",
        "db.before-migration",
        "db.before-20270105T152205.keep",
        "db2.before-20270105T152205",
        "db.incoming-20270105T152205",
        ".corebox-before-20270105T152205",
        "db/db.before-20270105T152205",
        "db/table/.corebox-before-20270105T152205",
    ];

    fn disk() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for directory in OWN.iter().chain(&OTHERS).map(|name| root.path().join(name)) {
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("file"), [1; 9_000]).unwrap();
        }
        root
    }

    #[test]
    fn only_leftovers_of_the_data_are_found_and_removed() {
        let root = disk();
        let at = |name: &str| root.path().join(name);
        let (live, found) = (at("db"), find(&at("db")).unwrap());
        let paths: Vec<_> = found.iter().map(|saved| PathBuf::from(&saved.path)).collect();
        assert_eq!(paths, OWN.map(at));
        assert!(found.iter().all(|saved| saved.bytes >= 9_000));

        for name in OTHERS.into_iter().chain(["db.before-20270105T152205/..", "db/../db"]) {
            discard(&live, &at(name), &[]).unwrap_err();
        }
        discard(&live, &at(OWN[0]), &[at(OWN[0]).join("inner")]).unwrap_err();
        assert_eq!(find(&live).unwrap(), found);

        for name in OWN.into_iter().chain(OWN) {
            discard(&live, &at(name), std::slice::from_ref(&live)).unwrap();
        }
        assert_eq!(find(&live).unwrap(), []);
        assert!(OTHERS.iter().all(|name| at(name).join("file").exists()));
    }

    #[test]
    fn link_with_the_name_of_a_leftover_leads_nowhere() {
        let (root, elsewhere) = (disk(), disk());
        let (live, link) =
            (root.path().join("db"), root.path().join("db/.corebox-before-20000101T000000"));
        std::os::unix::fs::symlink(elsewhere.path(), &link).unwrap();

        assert_eq!(find(&live).unwrap().len(), OWN.len());
        discard(&live, &link, &[]).unwrap();
        assert!(elsewhere.path().join("db/file").exists());
    }
}
