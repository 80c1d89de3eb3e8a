//! The image's `/usr` as a directory, unpacked once for each image.

use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use crate::error::LabError;
use crate::process::Program;

/// Timeout for unpacking a few hundred MiB on a busy disk.
const UNPACK: Duration = Duration::from_mins(5);
/// Directory of the cache, beside the labs. Only root may enter it, since it has set-user-id programs.
const CACHE: &str = "usr";
/// Options that make root the owner of all unpacked files, since a change of owner removes the
/// set-user-id bit of `sudo`.
const OWNER_OPTIONS: [&str; 2] = ["--no-preserve-owner", "--preserve-perms"];

/// Returns the directory with the content of the image's `/usr`.
pub(crate) fn unpacked() -> Result<PathBuf, LabError> {
    // A lab that was left running may use an older one.
    unpack(&crate::vm::image_folder()?, crate::lab::labs().len() <= 1)
}

/// Returns the same for the image in a directory. `cleans` removes all others first.
pub(crate) fn unpack(image: &Path, cleans: bool) -> Result<PathBuf, LabError> {
    let root = crate::lab::root().join(CACHE);
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&root)
        .map_err(LabError::file("make", &root))?;
    let ready = root.join(root_hash(image)?);

    // Tests that start together unpack it once.
    let lock = fs::File::open(image).map_err(LabError::file("open", image))?;
    lock.lock().map_err(LabError::file("lock", image))?;
    if ready.exists() {
        return Ok(ready);
    }
    if cleans {
        remove_older(&root);
    }
    // Only a complete directory gets the final name.
    let partial = root.join(format!("partial-{}", std::process::id()));
    let mut extract = std::ffi::OsString::from("--extract=");
    extract.push(&partial);
    Program::new("fsck.erofs")
        .args(OWNER_OPTIONS)
        .arg(extract)
        .arg(image.join("usr.erofs"))
        .run(UNPACK)?;
    fs::rename(&partial, &ready).map_err(LabError::file("rename", &partial))?;
    Ok(ready)
}

/// Returns the directory with the `/usr` of an extension, which a container cannot mount itself.
pub(super) fn extension(usr: &Path, extension: &Path) -> Result<PathBuf, LabError> {
    let found = extension.metadata().map_err(LabError::file("find", extension))?;
    let ready = usr.with_extension(format!("{}-{}", found.ino(), found.mtime()));
    let partial = ready.with_added_extension("partial");
    let lock = fs::File::open(extension).map_err(LabError::file("open", extension))?;
    lock.lock().map_err(LabError::file("lock", extension))?;
    if !ready.exists() {
        Program::line("unsquashfs -force -dest").args([&*partial, extension]).run(UNPACK)?;
        fs::rename(&partial, &ready).map_err(LabError::file("rename", &partial))?;
    }
    Ok(ready.join("usr"))
}

fn root_hash(image: &Path) -> Result<String, LabError> {
    let path = image.join("manifest.json");
    let text = fs::read_to_string(&path).map_err(LabError::file("read", &path))?;
    let manifest: Value = serde_json::from_str(&text).unwrap_or_default();
    manifest["root_hash"].as_str().map(str::to_owned).ok_or_else(|| {
        LabError::Missing(format!("{} names no root_hash: build the image again", path.display()))
    })
}

fn remove_older(root: &Path) {
    for entry in fs::read_dir(root).into_iter().flatten().flatten() {
        fs::remove_dir_all(entry.path()).ok();
    }
}
