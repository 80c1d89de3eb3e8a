//! Container node with plain Debian: the unpacked packages of the image, with a real systemd and
//! without a network.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::cgroup::Cgroup;
use crate::error::LabError;
use crate::lab::Lab;
use base::board::Board;

/// Name of the node and of its directory.
const NAME: &str = "debian";

/// Boots Debian, runs a shell script in it as root, and returns the output. The script finds `file`
/// in `/mnt`, by its own name. The node is removed afterwards.
pub fn run(lab: &Lab, file: &Path, script: &str, limit: Duration) -> Result<String, LabError> {
    let dir = lab.folder(NAME)?;
    let output = dir.join("output");
    let path = dir.join("script");
    let text = format!("exec >/mnt/output 2>&1\nset -eux\n{script}");
    fs::write(&path, text).map_err(LabError::file("write", &path))?;
    let copy = dir.join(file.file_name().unwrap_or_default());
    fs::copy(file, copy).map_err(LabError::file("copy", file))?;

    let cgroup = Cgroup::make(lab.id(), NAME)?;
    let outcome = super::nspawn(&cgroup)
        .arg("--private-network")
        .arg(format!("--machine={}-{NAME}", lab.id()))
        .arg(format!("--directory={}", tree()?.display()))
        // The node writes to memory only.
        .arg("--volatile=overlay")
        .arg(format!("--bind={}:/mnt", dir.display()))
        // Debian's systemd runs this unit instead of the default target, and ends with its exit
        // status.
        .arg("systemd.run=/bin/sh /mnt/script")
        .finish(limit);
    cgroup.kill();
    cgroup.remove();
    let output_text = fs::read_to_string(&output).unwrap_or_default();
    let status = outcome?.status;
    if status.success() {
        return Ok(output_text);
    }
    Err(LabError::Failed { command: format!("a script in {NAME}"), status, output: output_text })
}

/// Returns the newest tree of packages that the image builder keeps for this computer's board.
fn tree() -> Result<PathBuf, LabError> {
    let missing = || LabError::Missing("no packages are unpacked; `cargo xtask image`".to_owned());
    let trees = crate::from_xtask("COREBOX_TREES")?;
    let kept = fs::read_dir(&trees).map_err(LabError::file("read", &trees))?.flatten();
    // The builder writes the file `finished` last.
    let finished = kept.filter_map(|entry| {
        let path = entry.path();
        let written = fs::metadata(path.join("finished")).ok()?.modified().ok()?;
        Some((written, path.join("tree")))
    });

    let libraries = format!("usr/lib/{}-linux-gnu", Board::OWN.cpu());
    let own = finished.filter(|(_, tree)| tree.join(&libraries).exists());
    own.max().map(|(_, tree)| tree).ok_or_else(missing)
}
