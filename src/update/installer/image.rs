//! Images with their signatures, on a web server or in a directory.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use http::header::CONTENT_LENGTH;
use tokio_util::sync::CancellationToken;

use crate::engine::download::{Download, WebSource, login};
use crate::engine::feed::{FeedClient, FeedError};
use crate::engine::source::{FileSource, Source};
use crate::installer::Proof;
use crate::wire::feed;
use crate::wire::payload::key::SIGNATURE_BYTES;
use base::board::Board;
use base::disk::Disk;
use base::http::web::{WebClient, WebError, WebRequest, redacted};

/// Ending of the file with the signature of an image.
const SIGNATURE: &str = ".sig";

/// Timeout for a request.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Longest signature file, in bytes.
const SIGNATURE_BYTES_MAX: usize = 1000;

/// Error for an image.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The server did not answer.
    #[error(transparent)]
    Web(#[from] WebError),
    /// The server has no such file.
    #[error("`{url}` answered with status {status}")]
    Status { url: String, status: u16 },
    /// The server does not tell the size of the file.
    #[error("`{0}` has no size")]
    Size(String),
    #[error("cannot read `{}`", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// The file with the signature has something else.
    #[error("the image signature is malformed")]
    Signature,
    #[error(transparent)]
    Feed(#[from] FeedError),
    #[error("the feed has no image of {0}")]
    NotInFeed(String),
}

impl OpenError {
    /// Returns `true` if there is no such image.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Status { status: 404, .. })
            || matches!(self, Self::Read { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

/// Image that can be read.
#[derive(Debug)]
pub struct Image {
    /// Its bytes.
    pub source: Box<dyn Source>,
    /// Signature of their SHA-256.
    pub signature: Option<[u8; SIGNATURE_BYTES]>,
}

impl Image {
    /// Opens a file. It may have no signature.
    pub fn in_file(disk: &dyn Disk, path: &Path) -> Result<Self, OpenError> {
        let file =
            disk.view(path).map_err(|source| OpenError::Read { path: path.to_owned(), source })?;
        let path = PathBuf::from(format!("{}{SIGNATURE}", path.display()));
        let signature = match base::disk::read(disk, &path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            text => Some(signature(&text.map_err(|source| OpenError::Read { path, source })?)?),
        };
        Ok(Self { source: Box::new(FileSource::new(file)), signature })
    }

    /// Opens a URL, which must have a signature. `like` has the other settings of the download.
    pub async fn at_url(
        web: &Arc<WebClient>,
        url: String,
        like: &Download,
        stop: CancellationToken,
    ) -> Result<Self, OpenError> {
        let call = async |method, url: &str| {
            let request = login(WebRequest { method, ..WebRequest::get(url) }, like.login.as_ref());
            let response = web.fetch(&request, TIMEOUT, SIGNATURE_BYTES_MAX).await?;
            let status = response.status;
            let refused = || OpenError::Status { url: redacted(url), status: status.as_u16() };
            status.is_success().then_some(response).ok_or_else(refused)
        };
        let signature =
            Some(signature(&call(Method::GET, &format!("{url}{SIGNATURE}")).await?.body)?);
        let headers = call(Method::HEAD, &url).await?.headers;
        let size = headers.get(CONTENT_LENGTH).and_then(|size| size.to_str().ok()?.parse().ok());
        let size_bytes = size.ok_or_else(|| OpenError::Size(redacted(&url)))?;
        let download = Download { urls: vec![url], size_bytes, ..like.clone() };
        Ok(Self { source: Box::new(WebSource::new(web.clone(), download, stop)), signature })
    }
}

/// Opens the file `name` of a version in a feed, by default of the latest. Returns that version too.
pub async fn open_in_feed(
    web: &Arc<WebClient>,
    client: &FeedClient<'_>,
    (version, board, name): (Option<&str>, Board, &str),
    stop: CancellationToken,
) -> Result<(Box<dyn Source>, Proof, String), OpenError> {
    let feed = client.read(board).await?;
    let entry = feed.offered().find(|entry| version.is_none_or(|it| it == entry.version));
    let missing = || OpenError::NotInFeed(version.unwrap_or("its latest version").to_owned());
    let (entry, file) = entry.and_then(|it| Some((it, it.files.get(name)?))).ok_or_else(missing)?;
    let proof = Proof::Digest(file.digest().ok_or_else(missing)?.0);

    let url = format!("{}{}", feed::base_of(client.url), file.url);
    let download = Download { urls: vec![url], size_bytes: file.bytes, ..Download::default() };
    Ok((Box::new(WebSource::new(web.clone(), download, stop)), proof, entry.version.clone()))
}

fn signature(text: &[u8]) -> Result<[u8; SIGNATURE_BYTES], OpenError> {
    let bytes = STANDARD.decode(text.trim_ascii()).map_err(|_| OpenError::Signature)?;
    bytes.try_into().map_err(|_| OpenError::Signature)
}
