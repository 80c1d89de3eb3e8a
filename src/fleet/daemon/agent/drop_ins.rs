//! Gives a unit the image of its version, its network and the check of its data. None changes its file or restarts it.
//!
//! ```text
//!  /run/systemd/system/UNIT.d/10-fleet-image.conf   ExecStart= with a digest in place of the tag
//!  /run/systemd/system/UNIT.d/15-fleet-network.conf the wait for its isolated network
//!  /run/fleet/bridges/UNIT                          the variable with that network
//!  /run/systemd/system/UNIT.d/20-fleet-data.conf    the keeper, as the last ExecStartPre=
//!  /run/fleet/output/UNIT                           answer of a job that prepares a deploy
//! ```
//! The keeper comes last, since a unit may mount its data itself, or by the units that it requires.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use crate::daemon::job::Unit;
use base::disk::{Files, remove_if_present};
use base::durable_file::{self, Attributes, WriteError};
use fleet_api::data::folder::DataFolder;
use fleet_api::wire::image;
use fleet_api::wire::stack::{CONTAINER, REMOVAL};
use fleet_api::wire::words::word;

const IMAGE: &str = "10-fleet-image.conf";
const NETWORK: &str = "15-fleet-network.conf";
const DATA: &str = "20-fleet-data.conf";
/// Unit that holds the rules of isolated containers.
const KEEPER: &str = "fleet-isolation.service";
/// Longest answer of a job, in bytes.
const OUTPUT_BYTES_MAX: u64 = 4 << 10;

/// Place of these files on this machine.
#[derive(Debug, Clone)]
pub struct DropIns {
    /// Directory of the machine that is in memory.
    pub run: PathBuf,
    /// Path of this program.
    pub program: PathBuf,
}

impl DropIns {
    fn folder(&self, unit: &str) -> PathBuf {
        self.run.join(format!("systemd/system/{unit}.d"))
    }

    /// Writes the drop-ins of a unit. Returns `true` if systemd has to read them again.
    pub fn declare(&self, unit: &Unit, reference: Option<&str>) -> Result<bool, WriteError> {
        let image = reference.and_then(|reference| image::drop_in(&unit.file, reference));
        let network = self.network(unit, image.is_some());
        let mut has_changed = false;

        for (name, text) in [(IMAGE, image), (NETWORK, network), (DATA, self.data_check(unit))] {
            let path = self.folder(unit.name.as_str()).join(name);
            if std::fs::read_to_string(&path).ok() == text {
                continue;
            }
            match text {
                Some(text) => durable_file::replace(&path, text.as_bytes(), Attributes::default())?,
                None => remove_if_present(&Files, &path)
                    .map_err(|source| WriteError { path, source })?,
            }
            has_changed = true;
        }
        Ok(has_changed)
    }

    /// Returns the start of a command that runs this program. `+` lifts the unit's user and sandbox.
    fn as_root(&self) -> String {
        format!("{} fleetd", word(&format!("+@{}", self.program.display())))
    }

    /// Without their keeper, anybody could remove the rules. So its stop is that of the unit.
    fn network(&self, unit: &Unit, is_pinned: bool) -> Option<String> {
        if !unit.is_isolated() {
            return None;
        }

        // The join also removes the last container, which saves a run of Docker's client.
        let join = format!("{} --join-network %n", self.as_root());
        let mut own = image::preparations(&unit.file, is_pinned);
        let mut commands = vec![join.clone()];
        if own.next() == Some(REMOVAL) {
            commands = vec![String::new(), format!("{join} --remove-container {CONTAINER}")];
            commands.extend(own.map(str::to_owned));
        }

        Some(format!(
            "[Unit]\nPartOf={KEEPER}\nAfter={KEEPER}\n\n[Service]\nEnvironmentFile=-{}\nExecStartPre={}\n",
            bridge_file(&self.run, "%n").display(),
            commands.join("\nExecStartPre=")
        ))
    }

    fn data_check(&self, unit: &Unit) -> Option<String> {
        let names: Vec<_> = unit.data().collect();
        let is_service = unit.name.as_str().strip_suffix(".service").is_some();
        // systemd may look for the program below that root, whatever its prefix.
        let has_root = ["RootDirectory", "RootImage"]
            .iter()
            .any(|key| unit.file.values("Service", key).next().is_some());
        if names.is_empty() || !is_service || has_root || !DataFolder::below(&self.run).is_kept() {
            return None;
        }

        Some(format!(
            "[Service]\nExecStartPre={} --check-data {}\n",
            self.as_root(),
            names.join(" ")
        ))
    }

    /// Removes the files of a unit.
    pub fn remove(&self, unit: &str) -> io::Result<()> {
        let folder = self.folder(unit);
        let others = [self.output_file(unit), bridge_file(&self.run, unit)];
        let own = [IMAGE, NETWORK, DATA].map(|name| folder.join(name));
        own.iter().chain(&others).try_for_each(|file| remove_if_present(&Files, file))?;
        // The directory stays if it has drop-ins of others.
        std::fs::remove_dir(folder).ok();
        Ok(())
    }

    fn output_file(&self, unit: &str) -> PathBuf {
        self.run.join("fleet/output").join(unit)
    }

    /// Returns the answer of a job; empty if there is none.
    pub fn output(&self, unit: &str) -> String {
        let mut bytes = Vec::new();
        if let Ok(file) = std::fs::File::open(self.output_file(unit)) {
            file.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).ok();
        }
        String::from_utf8_lossy_owned(bytes)
    }
}

/// Returns the file below `/run` that tells an isolated unit its bridge.
pub fn bridge_file(run: &Path, unit: &str) -> PathBuf {
    run.join("fleet/bridges").join(unit)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use fleet_api::wire::UnitFile;

    /// Returns the `ExecStartPre=` of the drop-in for an isolated unit with these.
    fn commands(own: &[&str], is_pinned: bool) -> Vec<String> {
        let text = format!(
            "[Service]\nExecStartPre={}\nExecStart=docker run --network fl-${{FLEET_BRIDGE}} a\n[X-Service]\nNetworks=a",
            own.join("\nExecStartPre=")
        );
        let unit =
            Unit::new("a@1.service".parse().unwrap(), Arc::new(UnitFile::parse(&text).unwrap()));
        let drop_ins = DropIns { run: "/run".into(), program: "/fleetd".into() };

        let text = drop_ins.network(&unit, is_pinned).unwrap();
        text.lines()
            .filter_map(|line| line.strip_prefix("ExecStartPre="))
            .map(str::to_owned)
            .collect()
    }

    #[test]
    fn join_takes_the_place_of_the_removal_and_keeps_the_other_commands() {
        let join = "+@/fleetd fleetd --join-network %n";
        let pull = "-/usr/bin/docker pull a";
        let removing = format!("{join} --remove-container %p-%i");

        assert_eq!(commands(&[REMOVAL, pull, "/b"], false), ["", &removing, pull, "/b"]);
        assert_eq!(commands(&[REMOVAL, pull, "/b"], true), ["", &removing, "/b"]);
        assert_eq!(commands(&["/b", REMOVAL], false), [join]);
    }
}
