//! Directory for the unit files of this machine.

use std::io;
use std::path::{Path, PathBuf};

use base::disk::{Files, remove_if_present};
use base::durable_file::{self, Attributes, WriteError};
use base::text;
use fleet_api::wire::unit_file::UNIT_FILE_BYTES_MAX;
use fleet_api::wire::{UnitFile, UnitName};

/// Directory for unit files.
#[derive(Debug, Clone)]
pub struct UnitFolder {
    path: PathBuf,
}

impl UnitFolder {
    /// Uses the directory at `path` and creates it when needed.
    pub fn at(path: &Path) -> Self {
        Self { path: path.to_owned() }
    }

    pub fn file(&self, unit: &UnitName) -> PathBuf {
        self.path.join(unit.as_str())
    }

    pub fn write(&self, unit: &UnitName, file: &UnitFile) -> Result<(), WriteError> {
        durable_file::replace(
            &self.file(unit),
            file.canonical().as_bytes(),
            Attributes::mode(0o644),
        )
    }

    /// Removes a unit file, if it exists.
    pub fn remove(&self, unit: &UnitName) -> io::Result<()> {
        remove_if_present(&Files, &self.file(unit))
    }

    /// Returns all units with a file. Other files are logged and ignored.
    pub fn list(&self) -> io::Result<Vec<(UnitName, UnitFile)>> {
        let entries = match std::fs::read_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut found = Vec::new();
        for entry in entries {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if name.starts_with('.') {
                continue;
            }
            let unit = read(&path, &name);
            if unit.is_none() {
                tracing::warn!(file = %path.display(), "not a unit file; ignored");
            }
            found.extend(unit);
        }
        found.sort_by(|one, other| one.0.cmp(&other.0));
        Ok(found)
    }
}

fn read(path: &Path, name: &str) -> Option<(UnitName, UnitFile)> {
    let name = UnitName::parse(name).ok()?;
    let bytes = std::fs::metadata(path).ok()?.len();
    if bytes > UNIT_FILE_BYTES_MAX as u64 {
        return None;
    }
    Some((name, UnitFile::parse(&text::decode(&std::fs::read(path).ok()?).ok()?).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unit_files_are_listed() {
        let folder = tempfile::tempdir().unwrap();
        let units = UnitFolder::at(&folder.path().join("fleet/units"));
        assert_eq!(units.list().unwrap(), []);
        let name = UnitName::parse("a.service").unwrap();
        let file = UnitFile::parse("[Service]\nExecStart=/a\n").unwrap();
        units.write(&name, &file).unwrap();
        std::fs::write(units.file(&name).with_file_name("README"), "hello").unwrap();
        assert_eq!(units.list().unwrap(), [(name.clone(), file)]);
        units.remove(&name).unwrap();
        units.remove(&name).expect("removing what is gone is fine");
        assert_eq!(units.list().unwrap(), []);
    }
}
