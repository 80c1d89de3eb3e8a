//! Puts configs and kernel options on the new disk, for its first and all later boots.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::wire::boot_files::{KernelOptions, OPTIONS};
use base::board::Board;
use base::durable_file::{self, Attributes, WriteError};
use base::host::{Host, Program};

/// Place of the cloud-config on ROOT.
pub const CLOUD_CONFIG: &str = "var/lib/coreos-install/user_data";

/// Timeout for a program.
const TIMEOUT: Duration = Duration::from_mins(1);
/// Attempts on a busy disk, and the time between two.
const ATTEMPTS_MAX: u32 = 30;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Error while a setting is written.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("`{program}` failed: {reason}")]
    Program {
        /// Its command line.
        program: String,
        /// Its message.
        reason: String,
    },
    #[error("the kernel does not show the partition `{0}` of the new disk")]
    NoPartition(&'static str),
    /// The file cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// There is no directory to mount the partition.
    #[error("cannot create a temporary directory")]
    Folder(#[source] io::Error),
}

/// Makes the kernel read the partition table of a disk again.
pub async fn read_partitions(host: &dyn Host, device: &Path) -> Result<(), ConfigError> {
    // udev opens the partitions of a disk that was written, and the kernel refuses meanwhile.
    let mut attempts = 1;
    loop {
        match run(host, "blockdev", &["--rereadpt".as_ref(), device.as_os_str()]).await {
            Err(error) if attempts < ATTEMPTS_MAX && error.to_string().contains("busy") => {
                attempts += 1;
            }
            done => return done,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Writes the cloud-config to the partition ROOT. `partitions` are those of the new disk.
pub async fn add_cloud_config(
    host: &dyn Host,
    partitions: &[(PathBuf, String)],
    config: &[u8],
) -> Result<(), ConfigError> {
    add_file(host, partitions, ("ROOT", CLOUD_CONFIG), config).await
}

/// Writes an Ignition config to the OEM partition, where it outlasts a reset.
pub async fn add_ignition(
    host: &dyn Host,
    partitions: &[(PathBuf, String)],
    config: &[u8],
) -> Result<(), ConfigError> {
    add_file(host, partitions, ("OEM", "config.ign"), config).await
}

/// Writes kernel options to the EFI system partition.
pub async fn add_kernel_options(
    host: &dyn Host,
    partitions: &[(PathBuf, String)],
    options: &KernelOptions,
    board: Board,
) -> Result<(), ConfigError> {
    add_file(host, partitions, ("EFI-SYSTEM", OPTIONS), &options.to_file(board)).await
}

/// Copies a directory to the OEM partition.
pub async fn add_oem_files(
    host: &dyn Host,
    partitions: &[(PathBuf, String)],
    files: &Path,
) -> Result<(), ConfigError> {
    let copy = |folder: &Path| {
        base::file_tree::copy(files, folder)
            .map_err(|source| WriteError { path: files.to_owned(), source })
    };
    change(host, partitions, "OEM", copy).await
}

async fn add_file(
    host: &dyn Host,
    partitions: &[(PathBuf, String)],
    (label, path): (&'static str, &str),
    bytes: &[u8],
) -> Result<(), ConfigError> {
    let write =
        |folder: &Path| durable_file::replace(&folder.join(path), bytes, Attributes::mode(0o600));
    change(host, partitions, label, write).await
}

/// Mounts a partition for a moment.
async fn change(
    host: &dyn Host,
    partitions: &[(PathBuf, String)],
    label: &'static str,
    write: impl FnOnce(&Path) -> Result<(), WriteError>,
) -> Result<(), ConfigError> {
    let found = partitions.iter().find(|(_, own)| own == label);
    let (device, _) = found.ok_or(ConfigError::NoPartition(label))?;
    let folder = std::env::temp_dir().join(format!("coreos-install-{}", std::process::id()));
    std::fs::create_dir(&folder).map_err(ConfigError::Folder)?;
    let mount = [device.as_os_str(), folder.as_os_str()];
    let written = match run(host, "mount", &mount).await {
        Ok(()) => {
            let written = write(&folder);
            let unmounted = run(host, "umount", &[folder.as_os_str()]).await;
            written.map_err(ConfigError::from).and(unmounted)
        }
        Err(error) => Err(error),
    };
    std::fs::remove_dir(&folder).ok();
    written
}

async fn run(
    host: &dyn Host,
    program: &str,
    arguments: &[&std::ffi::OsStr],
) -> Result<(), ConfigError> {
    let arguments: Vec<OsString> = arguments.iter().map(|word| (*word).to_owned()).collect();
    let shown = arguments.iter().map(|word| word.display().to_string());
    let shown = std::iter::once(program.to_owned()).chain(shown).collect::<Vec<_>>().join(" ");
    let ended = host.run(&Program::new(program, TIMEOUT).args(arguments)).await;
    let reason = match ended {
        Ok(ended) if ended.code == Some(0) => return Ok(()),
        Ok(ended) => String::from_utf8_lossy(&ended.errors).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(ConfigError::Program { program: shown, reason })
}
