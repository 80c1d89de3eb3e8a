//! Finds and reads the files that people write for confd.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use base::file_error::{FileError, failed};
use base::glob::Glob;
use base::host::{Host as _, Linux};

/// Largest number of entries in a searched directory and below it. More suggest a wrong directory.
const ENTRIES_MAX: usize = 100_000;

/// Reads a regular file of a limited size. A pipe could block forever.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, FileError> {
    let read = || {
        if !fs::metadata(path)?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        Linux::default().read(&std::path::absolute(path)?)
    };
    read().map_err(failed("read", path))
}

/// Reads a text, also from a Windows editor.
pub(crate) fn read_text(path: &Path) -> Result<String, FileError> {
    base::text::decode(&read(path)?).map_err(|error| failed("read", path)(io::Error::other(error)))
}

/// Reads a template. A byte-order mark shows its encoding; without one, it may have any.
pub(crate) fn read_template(path: &Path) -> Result<Vec<u8>, FileError> {
    match read(path)?.as_slice() {
        [0xef, 0xbb, 0xbf, text @ ..] => Ok(text.to_vec()),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => read_text(path).map(String::into_bytes),
        bytes => Ok(bytes.to_vec()),
    }
}

/// Returns the sorted files below `root` whose names match, or `root` itself if it is a file.
///
/// Links to directories are not followed. Names that begin with `..` are left out: a Kubernetes volume has
/// each file there a second time. So are those that macOS and Emacs leave behind.
pub(crate) fn find(root: &Path, names: &Glob) -> Result<Vec<PathBuf>, FileError> {
    if !fs::metadata(root).map_err(failed("read", root))?.is_dir() {
        return Ok(vec![root.to_owned()]);
    }
    let mut folders = vec![root.to_owned()];
    let mut found = Vec::new();
    let mut count = 0;
    while let Some(folder) = folders.pop() {
        let failed = failed("list", &folder);
        for entry in fs::read_dir(&folder).map_err(&failed)? {
            let entry = entry.map_err(&failed)?;
            let name = entry.file_name();
            let path = entry.path();
            count += 1;
            if count > ENTRIES_MAX {
                return Err(failed(io::Error::other(format!("more than {ENTRIES_MAX} files"))));
            } else if matches!(name.as_encoded_bytes(), [b'.', b'.' | b'_' | b'#', ..]) {
                tracing::debug!(path = %path.display(), "name left out");
            } else if entry.file_type().map_err(&failed)?.is_dir() {
                folders.push(path);
            } else if names.matches(name.as_encoded_bytes()) && !path.is_dir() {
                found.push(path);
            }
        }
    }
    found.sort();
    Ok(found)
}
