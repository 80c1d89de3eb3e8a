//! System extensions of this machine that each fit one version of the system: `NAME-VERSION.raw`.
//!
//! An update first fetches those for the new version, so that their programs are there after the reboot.
//! systemd ignores the ones for other versions, which wait for a return to the old system.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::engine::download::Download;
use crate::engine::source::{Source, TransferError};
use crate::installer::{Image, OpenError};
use crate::wire::payload::key::TrustedKeys;
use base::disk::Disk;
use base::durable_file::{PendingFile, WriteError};
use base::exit::Hint;
use base::http::web::WebClient;
use base::sha256::Sha256;
use base::tasks::blocking;

/// Ending of an extension.
const IMAGE: &str = ".raw";

/// Size of one read or write, in bytes.
const PIECE_BYTES: u64 = 1 << 20;

/// An extension is missing for the new version.
#[derive(Debug, thiserror::Error)]
pub enum ExtensionError {
    /// There is none beside the payload.
    #[error("{place} has no extension `{name}` for version {version}")]
    Missing {
        /// Server or directory.
        place: String,
        name: String,
        /// New version.
        version: String,
    },
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error("the extension `{0}` is not signed with a key that this machine trusts")]
    Signature(String),
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl Hint for ExtensionError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Missing { name, .. } => Some(format!(
                "publish it, or remove /var/lib/extensions/{name}-*.raw to update without it"
            )),
            Self::Open(_) | Self::Transfer(_) | Self::Signature(_) | Self::Write(_) => None,
        }
    }
}

/// Place of a payload.
#[derive(Debug, Clone, Copy)]
pub(super) enum Origin<'a> {
    Web(&'a Arc<WebClient>, &'a Download),
    File(&'a dyn Disk, &'a Path),
}

impl Origin<'_> {
    /// Opens a file beside the payload.
    async fn open(self, file: &str, stop: &CancellationToken) -> Result<Image, OpenError> {
        match self {
            Self::File(disk, payload) => Image::in_file(disk, &payload.with_file_name(file)),
            Self::Web(web, payload) => {
                let base = payload.urls.first().and_then(|url| url.rsplit_once('/'));
                Image::at_url(
                    web,
                    format!("{}/{file}", base.unwrap_or_default().0),
                    payload,
                    stop.clone(),
                )
                .await
            }
        }
    }

    fn place(self) -> String {
        match self {
            Self::File(_, payload) => {
                format!("`{}`", payload.parent().unwrap_or(payload).display())
            }
            Self::Web(..) => "the server".to_owned(),
        }
    }
}

/// Extensions of this machine.
#[derive(Debug)]
pub(super) struct Extensions<'a> {
    /// Directory from which systemd takes them.
    pub(super) folder: &'a Path,
    /// Version of the running system.
    pub(super) running: &'a str,
}

impl Extensions<'_> {
    /// Fetches those for a new version from the directory of its payload.
    pub(super) async fn bring(
        &self,
        version: &str,
        origin: Origin<'_>,
        keys: &TrustedKeys,
        stop: &CancellationToken,
    ) -> Result<(), ExtensionError> {
        for name in self.names(self.running) {
            let file = format!("{name}-{version}{IMAGE}");
            if self.folder.join(&file).exists() {
                continue;
            }
            let Image { mut source, signature } = match origin.open(&file, stop).await {
                Err(error) if error.is_missing() => {
                    return Err(ExtensionError::Missing {
                        place: origin.place(),
                        name,
                        version: version.to_owned(),
                    });
                }
                opened => opened?,
            };
            let (path, keys) = (self.folder.join(&file), keys.clone());
            let write = move || {
                let new = path.with_file_name(format!(".{file}.new"));
                let pending = PendingFile::create(&new).map_err(failed(&new))?;
                let digest = copy(&mut *source, pending.file(), &new)?;
                if !signature.is_some_and(|signature| keys.verify(&digest, &signature)) {
                    return Err(ExtensionError::Signature(name));
                }
                info!(file, "fetched the extension for the new version");
                pending.commit(&path).map_err(failed(&path))
            };
            blocking(write).await?;
        }
        Ok(())
    }

    /// Returns the names of the extensions for a version.
    fn names(&self, version: &str) -> Vec<String> {
        let end = format!("-{version}{IMAGE}");
        let files = fs::read_dir(self.folder).into_iter().flatten().flatten();
        let names = files.filter_map(|file| file.file_name().into_string().ok());
        names.filter_map(|name| name.strip_suffix(&end).map(str::to_owned)).collect()
    }

    /// Removes the extensions of a version that has left its slot. The running system may have its Docker in `/usr`.
    pub(super) fn remove(&self, version: &str) {
        if version == self.running {
            return;
        }
        for name in self.names(self.running).iter().map(String::as_str).chain(["docker"]) {
            // It only takes space.
            if fs::remove_file(self.folder.join(format!("{name}-{version}{IMAGE}"))).is_ok() {
                info!(name, version, "removed the extension of a former system");
            }
        }
    }
}

fn failed(path: &Path) -> impl Fn(io::Error) -> ExtensionError + use<> {
    let path: PathBuf = path.to_owned();
    move |source| WriteError { path: path.clone(), source }.into()
}

/// Copies an extension, and returns its SHA-256.
fn copy(source: &mut dyn Source, mut file: &File, to: &Path) -> Result<[u8; 32], ExtensionError> {
    source.read_in_order();
    let bytes = source.size_bytes()?;
    let mut sum = Sha256::default();
    let mut at = 0;
    while at < bytes {
        let piece = source.read(at, usize::try_from(PIECE_BYTES.min(bytes - at)).unwrap_or(0))?;
        sum.update(&piece);
        file.write_all(&piece).map_err(failed(to))?;
        at += piece.len() as u64;
    }
    Ok(sum.finalize())
}
