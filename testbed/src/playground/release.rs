//! Turns the files of a release into those that a build leaves for the lab.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use base::board::Board;
use base::cli::output::Output;
use base::image::RootHash;
use update::installer::partition_table;
use update::installer::release::{IMAGE, PROGRAM, Release};

use super::STEP_TIMEOUT;
use crate::error::{LabError, chain};
use crate::lab;
use crate::process::Program;

const SECTOR_BYTES: u64 = 512;

/// Returns a directory with the checked program of a release, its disk image and its `/usr`.
pub async fn unpack(release: &str, key: Option<&Path>) -> Result<PathBuf, LabError> {
    let opened =
        Release::open((release, key), (Board::OWN, &[PROGRAM, IMAGE]), &mut Output::of_process())
            .await;
    let release = opened.map_err(|error| LabError::Missing(chain(&error)))?;
    let hash = RootHash::from_cmdline(&release.options);
    let hash =
        hash.map_err(|error| LabError::Missing(format!("the release is damaged: {error}")))?;

    let directory = lab::root().with_file_name("try-release");
    base::file_tree::remove(&directory).map_err(LabError::file("remove", &directory))?;
    fs::create_dir(&directory).map_err(LabError::file("make", &directory))?;

    let program = directory.join(PROGRAM);
    fs::copy(&release.parts[PROGRAM].path, &program)
        .and_then(|_| fs::set_permissions(&program, fs::Permissions::from_mode(0o755)))
        .map_err(LabError::file("write", &program))?;

    let disk = directory.join("corebox.img");
    Program::line("zstd -q -d --sparse -o")
        .args([&disk, &release.parts[IMAGE].path])
        .run(STEP_TIMEOUT)?;
    copy_usr(&disk, &hash, &directory.join("usr.erofs"))
        .map_err(LabError::file("unpack", &disk))?;

    let manifest = serde_json::json!({"root_hash": hash.to_string()}).to_string();
    super::write(&directory.join("manifest.json"), &manifest, 0o644)?;
    Ok(directory)
}

/// Copies the partition of `/usr` to a file.
fn copy_usr(disk: &Path, hash: &RootHash, to: &Path) -> io::Result<()> {
    let mut disk = File::open(disk)?;
    let usr =
        partition_table(&disk).into_iter().find(|partition| partition.uuid == hash.usr_uuid());
    let place =
        usr.ok_or_else(|| io::Error::other("it has no partition for /usr"))?.bytes(SECTOR_BYTES);

    disk.seek(SeekFrom::Start(place.start))?;
    io::copy(&mut disk.take(place.end - place.start), &mut File::create(to)?).map(drop)
}
