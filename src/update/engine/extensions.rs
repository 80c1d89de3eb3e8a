//! System extensions of this machine that each fit one version of the system: `NAME-VERSION.raw`.
//!
//! An update first fetches those for the new version, so that their programs are there after the restart.
//! systemd ignores the ones for other versions, which wait for a return to the old system.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::engine::download::{Download, WebSource};
use crate::engine::source::{Source as _, TransferError};
use crate::installer::{RemoteError, fetch, size_of};
use crate::wire::payload::key::{SIGNATURE_BYTES, TrustedKeys};
use base::durable_file::WriteError;
use base::exit::Hint;
use base::http::web::WebClient;
use base::sha256::Sha256;
use base::tasks::blocking;

/// Ending of an extension, and of its signature.
const IMAGE: &str = ".raw";
const SIGNATURE: &str = ".sig";

/// Size of one read or write, in bytes.
const PIECE_BYTES: u64 = 1 << 20;

/// An extension is missing for the new version.
#[derive(Debug, thiserror::Error)]
pub enum ExtensionError {
    /// The server has none.
    #[error("the server has no extension `{name}` for version {version}")]
    Missing {
        /// Name of the extension.
        name: String,
        /// New version.
        version: String,
    },
    /// The server does not answer as it should.
    #[error(transparent)]
    Remote(#[from] RemoteError),
    /// The extension cannot be read.
    #[error(transparent)]
    Transfer(#[from] TransferError),
    /// The extension is not signed.
    #[error("the extension `{0}` is not signed with a key that this machine trusts")]
    Signature(String),
    /// The extension cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl Hint for ExtensionError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Missing { name, .. } => Some(format!(
                "publish it, or remove /var/lib/extensions/{name}-*.raw to update without it"
            )),
            Self::Remote(_) | Self::Transfer(_) | Self::Signature(_) | Self::Write(_) => None,
        }
    }
}

/// Extensions of this machine.
#[derive(Debug)]
pub(super) struct Extensions<'a> {
    /// Folder from which systemd takes them.
    pub(super) folder: &'a Path,
    /// Version of the running system.
    pub(super) running: &'a str,
}

impl Extensions<'_> {
    /// Fetches those for a new version from the folder of its payload.
    pub(super) async fn bring(
        &self,
        version: &str,
        payload: &Download,
        web: &Arc<WebClient>,
        keys: &TrustedKeys,
        stop: &CancellationToken,
    ) -> Result<(), ExtensionError> {
        for name in self.names(self.running) {
            let file = format!("{name}-{version}{IMAGE}");
            if self.folder.join(&file).exists() {
                continue;
            }
            let base = payload.urls.first().and_then(|url| url.rsplit_once('/'));
            let url = format!("{}/{file}", base.unwrap_or_default().0);
            let signature = fetch(web, &format!("{url}{SIGNATURE}")).await;
            let signature = signature.map_err(|error| {
                if matches!(error, RemoteError::Status { status: 404, .. }) {
                    ExtensionError::Missing { name: name.clone(), version: version.to_owned() }
                } else {
                    error.into()
                }
            })?;
            let signature = STANDARD.decode(signature.trim_ascii()).ok();
            let signature =
                signature.and_then(|bytes| <[u8; SIGNATURE_BYTES]>::try_from(bytes).ok());
            let signature = signature.ok_or_else(|| ExtensionError::Signature(name.clone()))?;
            let size_bytes = size_of(web, &url).await?;
            let download = Download { urls: vec![url], size_bytes, ..payload.clone() };
            let mut source = WebSource::new(web.clone(), download, stop.clone());
            let (path, keys) = (self.folder.join(&file), keys.clone());
            let write = move || {
                source.read_in_order();
                let new = path.with_file_name(format!(".{file}.new"));
                let digest = copy(&mut source, size_bytes, &new)?;
                if !keys.verify(&digest, &signature) {
                    fs::remove_file(&new).ok();
                    return Err(ExtensionError::Signature(name));
                }
                info!(file, "fetched the extension for the new version");
                fs::rename(&new, &path).map_err(failed(&path))
            };
            blocking(write).await?;
        }
        self.remove_others(version);
        Ok(())
    }

    /// Returns the names of the extensions for a version.
    fn names(&self, version: &str) -> Vec<String> {
        let end = format!("-{version}{IMAGE}");
        let files = fs::read_dir(self.folder).into_iter().flatten().flatten();
        let names = files.filter_map(|file| file.file_name().into_string().ok());
        names.filter_map(|name| name.strip_suffix(&end).map(str::to_owned)).collect()
    }

    /// Removes the extensions of versions that no slot has any more.
    fn remove_others(&self, new: &str) {
        for name in self.names(self.running) {
            let kept = [self.running, new].map(|version| format!("{name}-{version}{IMAGE}"));
            for file in fs::read_dir(self.folder).into_iter().flatten().flatten() {
                let found = file.file_name().to_string_lossy().into_owned();
                let is_other = found.starts_with(&format!("{name}-")) && !kept.contains(&found);
                if is_other && found.ends_with(IMAGE) {
                    // It only takes space.
                    fs::remove_file(file.path()).ok();
                }
            }
        }
    }
}

/// Removes the Docker of a version that has left its slot. Later versions have theirs in `/usr`.
pub(super) fn remove_docker(folder: &Path, version: &str) {
    if fs::remove_file(folder.join(format!("docker-{version}{IMAGE}"))).is_ok() {
        info!(version, "removed the Docker of a former system");
    }
}

fn failed(path: &Path) -> impl Fn(io::Error) -> ExtensionError + use<> {
    let path: PathBuf = path.to_owned();
    move |source| WriteError { path: path.clone(), source }.into()
}

/// Copies an extension, and returns its SHA-256.
fn copy(source: &mut WebSource, bytes: u64, to: &Path) -> Result<[u8; 32], ExtensionError> {
    let mut file = File::create(to).map_err(failed(to))?;
    let mut sum = Sha256::default();
    let mut at = 0;
    while at < bytes {
        let piece = source.read(at, usize::try_from(PIECE_BYTES.min(bytes - at)).unwrap_or(0))?;
        sum.update(&piece);
        file.write_all(&piece).map_err(failed(to))?;
        at += piece.len() as u64;
    }
    file.sync_all().map_err(failed(to))?;
    Ok(sum.finalize())
}
