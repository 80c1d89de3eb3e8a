//! The labs in `target/lab`, as far as they matter before a build.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use crate::build::Build;
use crate::run::{Invocation, root};

pub(crate) fn folder() -> PathBuf {
    root().join("target/lab")
}

/// Returns the id of the lab that `try` or `up` has left running. Without their program there is none.
pub(crate) fn running() -> Option<String> {
    let ids = Invocation::program(Build::Dev.program("testbed")).args(["running"]).text().ok()?;
    ids.lines().next().map(str::to_owned)
}

/// Returns `true` if root has started a lab that is not removed yet.
pub(crate) fn need_root() -> bool {
    let mut labs = fs::read_dir(folder()).into_iter().flatten().flatten();
    labs.any(|lab| lab.path().join("owner.json").metadata().is_ok_and(|file| file.uid() == 0))
}
