//! Source of a unit's text: the registry, a local file, or a template in one of them.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use crate::arguments::Replace;
use base::text;
use fleet_api::wire::api::Unit;
use fleet_api::wire::names::mangle;
use fleet_api::wire::unit_file::{UNIT_FILE_BYTES_MAX, UnitFileError};
use fleet_api::wire::{JobState, UnitFile};

/// Unit file that may be stored, and its origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnitSource {
    /// Path of the file, or name of the stored template.
    pub(crate) from: String,
    pub(crate) file: UnitFile,
}

/// A unit file cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    #[error("cannot read `{}`", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("`{}` is longer than {UNIT_FILE_BYTES_MAX} bytes, which no unit file is", path.display())]
    TooLong { path: PathBuf },
    #[error("`{}` cannot be stored", path.display())]
    Encoding { path: PathBuf, source: text::BadEncoding },
    #[error("`{}` is not a unit file", path.display())]
    NoUnitFile { path: PathBuf, source: UnitFileError },
}

/// Action of `submit`, `load` or `start` for the stored text of one unit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StoreAction {
    /// Keep the stored unit.
    Keep,
    /// Keep the stored unit, although this file differs.
    KeepDifferent(String),
    /// Keep the stored unit, since the file that should replace it is the same.
    Same,
    /// Keep the stored unit, since no file replaces it.
    NoSource,
    /// The unit cannot be replaced in this desired state.
    Forbidden(JobState),
    /// Store this file with this desired state.
    Write(UnitFile, JobState),
    /// The unit exists neither in the registry nor as a file.
    Unknown,
}

/// Decides about one unit, by the stored one, its new source and the command.
pub(crate) fn decide(
    stored: Option<&Unit>,
    source: Option<UnitSource>,
    to: JobState,
    replace: Replace,
) -> StoreAction {
    let Some(stored) = stored else {
        return source.map_or(StoreAction::Unknown, |source| {
            StoreAction::Write(source.file, JobState::Inactive)
        });
    };
    let is_same = |source: &UnitSource| source.file.hash() == stored.file().hash();
    let desired = stored.desired_state.unwrap_or_default();
    match (replace, source) {
        (Replace::Never, Some(source)) if !is_same(&source) => {
            StoreAction::KeepDifferent(source.from)
        }
        (Replace::Never, _) => StoreAction::Keep,
        (Replace::Allowed, None) => StoreAction::NoSource,
        (Replace::Allowed, Some(source)) if is_same(&source) => StoreAction::Same,
        // `submit` replaces what is inactive, `load` also what is loaded, `start` everything.
        (Replace::Allowed, Some(_)) if desired > to => StoreAction::Forbidden(desired),
        (Replace::Allowed, Some(source)) => StoreAction::Write(source.file, desired),
    }
}

/// Returns the file for an argument: `dir/a` is `dir/a.service`.
pub(crate) fn path_of(typed: &str) -> PathBuf {
    Path::new(typed).with_file_name(mangle(typed))
}

/// Reads a unit file, if there is one.
pub(crate) fn read(path: PathBuf) -> Result<Option<UnitSource>, FileError> {
    let bytes = match bytes_of(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(FileError::Read { path, source }),
    };
    if bytes.len() > UNIT_FILE_BYTES_MAX {
        return Err(FileError::TooLong { path });
    }
    let (text, unreadable) = match text::decode(&bytes) {
        Ok(text) => (text, None),
        Err(bad) => (bad.readable.clone(), Some(bad)),
    };
    let file = UnitFile::parse(&text);
    // Comments are not stored, so their encoding does not matter.
    let is_stored = |file: &UnitFile| file.canonical().contains(text::UNREADABLE);
    if let Some(source) = unreadable.filter(|_| file.as_ref().is_ok_and(is_stored)) {
        return Err(FileError::Encoding { path, source });
    }
    match file {
        Ok(file) => Ok(Some(UnitSource { from: path.display().to_string(), file })),
        Err(source) => Err(FileError::NoUnitFile { path, source }),
    }
}

/// Reads up to one byte more than the limit, so that the caller notices a longer file.
fn bytes_of(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(UNIT_FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use fleet_api::wire::UnitOption;

    #[test]
    fn unit_files_are_read_in_every_encoding() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.service");
        let text = "\u{feff}[Unit]\nDescription=a\n[Service]\nExecStart=/a\n";
        let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes().to_vec(), utf16] {
            std::fs::write(&path, &bytes).unwrap();
            let file = read(path.clone()).unwrap().unwrap().file;
            assert_eq!(file.description(), "a", "{bytes:?}");
        }
        std::fs::write(&path, b"# caf\xe9\n[Unit]\nDescription=a\n").unwrap();
        assert_eq!(read(path.clone()).unwrap().unwrap().file.description(), "a");
        std::fs::write(&path, b"[Unit]\nDescription=caf\xe9\n").unwrap();
        let refused = base::exit::chain(&read(path).unwrap_err());
        assert!(refused.ends_with("line 2 is not UTF-8 text; save the file as UTF-8"), "{refused}");
    }

    fn source(command: &str) -> UnitSource {
        let options = vec![UnitOption::new("Service", "ExecStart", command)];
        UnitSource { from: "a.service".into(), file: UnitFile::from_options(options).unwrap() }
    }

    fn stored(command: &str, desired: JobState) -> Unit {
        let options = source(command).file.options().to_vec();
        let desired_state = Some(desired);
        Unit { name: "a.service".into(), options, desired_state, ..Unit::default() }
    }

    #[test]
    fn stored_unit_wins_without_replace() {
        use JobState::{Inactive, Launched, Loaded};
        use Replace::{Allowed, Never};
        let old = || Some(source("/old"));
        let new = || Some(source("/new"));
        let write = |desired| StoreAction::Write(source("/new").file, desired);
        for (desired, offered, to, replace, expected) in [
            (None, None, Launched, Never, StoreAction::Unknown),
            (None, new(), Launched, Never, write(Inactive)),
            (None, new(), Launched, Allowed, write(Inactive)),
            (Some(Launched), None, Launched, Never, StoreAction::Keep),
            (Some(Launched), old(), Launched, Never, StoreAction::Keep),
            (
                Some(Launched),
                new(),
                Launched,
                Never,
                StoreAction::KeepDifferent("a.service".into()),
            ),
            (Some(Launched), None, Launched, Allowed, StoreAction::NoSource),
            (Some(Launched), old(), Launched, Allowed, StoreAction::Same),
            (Some(Launched), new(), Launched, Allowed, write(Launched)),
            (Some(Loaded), new(), Loaded, Allowed, write(Loaded)),
            (Some(Launched), new(), Loaded, Allowed, StoreAction::Forbidden(Launched)),
            (Some(Loaded), new(), Inactive, Allowed, StoreAction::Forbidden(Loaded)),
            (Some(Inactive), new(), Inactive, Allowed, write(Inactive)),
        ] {
            let unit = desired.map(|desired| stored("/old", desired));
            let case = format!("{desired:?} {offered:?} {to} {replace:?}");
            assert_eq!(decide(unit.as_ref(), offered, to, replace), expected, "{case}");
        }
    }

    #[test]
    fn argument_without_a_type_is_a_service() {
        assert_eq!(path_of("dir/a"), Path::new("dir/a.service"));
        assert_eq!(path_of("/x/a.socket"), Path::new("/x/a.socket"));
        assert_eq!(path_of("a"), Path::new("a.service"));
    }

    #[test]
    fn errors_name_the_unusable_file() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str, text: &str| {
            let path = folder.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        assert_eq!(read(folder.path().join("none.service")).unwrap(), None);
        let bad = read(at("bad.service", "[Service]\nfoo\n")).unwrap_err();
        assert!(bad.to_string().ends_with("bad.service` is not a unit file"), "{bad}");
        let long = read(at("long.service", &"#\n".repeat(UNIT_FILE_BYTES_MAX))).unwrap_err();
        assert!(long.to_string().contains("long.service` is longer than"), "{long}");
        assert_matches!(read(folder.path().to_owned()), Err(FileError::Read { .. }));
    }
}
