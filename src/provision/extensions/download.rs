//! Downloads the image of an extension as a stream, and verifies it.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use http::StatusCode;
use http::header::CONTENT_LENGTH;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::wire::extension::Extension;
use base::backoff::Backoff;
use base::exit::chain;
use base::file_error::{FileError, failed};
use base::hex::hex;
use base::http::web::{WebClient, WebError, WebRequest, redacted};
use base::sha256::Sha256;

/// Time limit for the headers, and for each further piece of the body.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// Most attempts in one run. They bridge the start of the network; the units of the config wait meanwhile.
const TRIES_MAX: usize = 6;
const FIRST_WAIT: Duration = Duration::from_secs(1);
const LONGEST_WAIT: Duration = Duration::from_secs(4);

/// Space that a download leaves free, in bytes. The store of the cluster is on the same file system.
const RESERVE_BYTES: u64 = 128 << 20;

/// Error of a download.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// The server does not answer.
    #[error(transparent)]
    Web(#[from] WebError),
    /// The server does not give the file.
    #[error("`{url}` answers with status {status}")]
    Status {
        /// URL, without secrets.
        url: String,
        /// Status code.
        status: u16,
    },
    /// The file is another one.
    #[error("the file has the SHA-256 {0}, which is not the one of the config")]
    Digest(String),
    /// The file does not fit.
    #[error("the file is larger than the {} MiB that the disk has room for", .0 >> 20)]
    TooLarge(u64),
    /// The file cannot be written.
    #[error(transparent)]
    File(#[from] FileError),
}

impl DownloadError {
    const fn is_transient(&self) -> bool {
        matches!(self, Self::Web(WebError::NoAnswer { .. }) | Self::Status { status: 500.., .. })
    }
}

/// Writes the image to `path`, which exists only when all of it is verified.
pub(super) async fn download(
    web: &WebClient,
    extension: &Extension,
    path: &Path,
) -> Result<(), DownloadError> {
    let folder = path.parent().unwrap_or(path);
    fs::create_dir_all(folder).map_err(failed("create", folder))?;
    let partial = path.with_extension("partial");
    let mut backoff = Backoff::new(FIRST_WAIT, LONGEST_WAIT);
    info!(name = extension.name, url = redacted(&extension.url), "download started");
    for tries in 1.. {
        let Err(error) = attempt(web, extension, &partial).await else { break };
        fs::remove_file(&partial).ok();
        if tries == TRIES_MAX || !error.is_transient() {
            return Err(error);
        }
        warn!(name = extension.name, why = chain(&error), "download failed; retrying");
        sleep(backoff.next_wait()).await;
    }
    let renamed = fs::rename(&partial, path).and_then(|()| File::open(folder)?.sync_all());
    Ok(renamed.map_err(failed("write", path))?)
}

async fn attempt(web: &WebClient, extension: &Extension, path: &Path) -> Result<(), DownloadError> {
    let url = &extension.url;
    let mut response = web.follow(&WebRequest::get(url), SILENCE_MAX).await?;
    if response.status != StatusCode::OK {
        return Err(DownloadError::Status { url: redacted(url), status: response.status.as_u16() });
    }
    let not_written = failed("write", path);
    let mut file = File::create(path).map_err(&not_written)?;
    let disk = rustix::fs::fstatvfs(&file).map_err(|errno| not_written(errno.into()))?;
    let room_bytes = (disk.f_bavail * disk.f_frsize).saturating_sub(RESERVE_BYTES);
    let announced =
        response.headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
    let (mut sum, mut bytes) = (Sha256::default(), 0);
    let silent =
        || WebError::NoAnswer { url: redacted(url), source: io::ErrorKind::TimedOut.into() };
    while let Some(chunk) = timeout(SILENCE_MAX, response.chunk())
        .await
        .map_err(|_| silent())?
        .map_err(|error| WebError::of(url, error))?
    {
        bytes += chunk.len() as u64;
        if bytes.max(announced.unwrap_or(0)) > room_bytes {
            return Err(DownloadError::TooLarge(room_bytes));
        }
        sum.update(&chunk);
        file.write_all(&chunk).map_err(&not_written)?;
    }
    let digest = hex(&sum.finalize());
    if digest != extension.sha256 {
        return Err(DownloadError::Digest(digest));
    }
    Ok(file.sync_all().map_err(not_written)?)
}
