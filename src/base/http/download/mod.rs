//! Downloads that survive a failing server or network.
//!
//! ```text
//!   download: request ─▶ Body: chunks, until the server stalls ─▶ Transfer: hash, file
//!                ▲                                                   │ transient error
//!                └──────── Retries: wait, then resume ◀──────────────┘
//! ```
//! [`retry`] repeats a request for a small document. A reader of ranges uses [`Body`] and [`Retries`] itself.
//!
//! **Not here:** redirects and proxies (`web`), and checks of the content.

mod retries;
#[cfg(test)]
mod tests;

pub use retries::{Retries, RetryPolicy, Transient, is_transient_status, retry};

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, HeaderName, RANGE};
use tokio::time::{Instant, timeout};

use crate::http::client::StreamingResponse;
use crate::http::web::{WebError, redacted};

/// Fewest bytes that count as progress. A server that sends single bytes must not keep a download alive for ever.
const PROGRESS_BYTES: u64 = 1024;

/// Failed attempt to download.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// The server does not answer.
    #[error(transparent)]
    Web(#[from] WebError),
    /// The server does not send the file.
    #[error("`{url}` answers with status {status}")]
    Status {
        /// URL, without secrets.
        url: String,
        status: u16,
    },
    /// The body has stopped, or nearly so.
    #[error("`{url}` has stalled: it has sent less than 1 KiB in {} s", timeout.as_secs())]
    Stalled {
        /// URL, without secrets.
        url: String,
        /// Time that was waited.
        timeout: Duration,
    },
}

impl Transient for DownloadError {
    fn is_transient(&self) -> bool {
        match self {
            Self::Web(error) => matches!(error, WebError::NoAnswer { .. }),
            Self::Status { status, .. } => is_transient_status(*status),
            Self::Stalled { .. } => true,
        }
    }
}

/// Source and destination of one file.
pub trait Transfer {
    /// Error of any step.
    type Error: Transient + From<DownloadError>;

    /// Returns the URL for messages.
    fn url(&self) -> &str;

    /// Sends the request, with this header if there is one.
    fn request(
        &self,
        range: Option<(HeaderName, String)>,
    ) -> impl Future<Output = Result<StreamingResponse, Self::Error>>;

    /// Returns the number of bytes that the next attempt may keep. It must be zero unless a checksum is verified,
    /// because the file may change between two attempts.
    fn resumes_at(&self) -> u64;

    /// Discards all bytes, before a response with the whole file. `bytes` is the length that it announces.
    fn restart(&mut self, bytes: Option<u64>) -> Result<(), Self::Error>;

    /// Appends bytes.
    fn write(&mut self, bytes: &[u8]) -> Result<(), Self::Error>;

    /// Checks the file after its last byte.
    fn finish(&mut self) -> Result<(), Self::Error>;
}

/// Downloads a file. After a transient error it resumes, or starts over if the server does not serve ranges.
pub async fn download<T: Transfer>(
    transfer: &mut T,
    retries: &mut Retries,
    stall_timeout: Duration,
) -> Result<(), T::Error> {
    loop {
        let Err(error) = attempt(transfer, stall_timeout).await else { return Ok(()) };
        retries.note_progress(transfer.resumes_at());
        retries.wait_after(error).await?;
    }
}

async fn attempt<T: Transfer>(transfer: &mut T, stall_timeout: Duration) -> Result<(), T::Error> {
    let offset = transfer.resumes_at();
    let range = (offset > 0).then(|| (RANGE, format!("bytes={offset}-")));
    let mut response = transfer.request(range).await?;
    // The connection may have broken after the last byte.
    if response.status == 416 && offset > 0 {
        response = transfer.request(None).await?;
    }
    let length = response.headers.get(CONTENT_LENGTH);
    let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
    match response.status.as_u16() {
        206 if offset > 0 => {}
        200 | 204 => transfer.restart(length)?,
        status => {
            return Err(DownloadError::Status { url: redacted(transfer.url()), status }.into());
        }
    }
    let mut body = Body::new(response, transfer.url(), stall_timeout);
    while let Some(chunk) = body.chunk().await? {
        transfer.write(&chunk)?;
    }
    transfer.finish()
}

/// Body of a response, which fails if the server stalls.
#[derive(Debug)]
pub struct Body {
    response: StreamingResponse,
    url: String,
    stall_timeout: Duration,
    /// Bytes and waiting time since the last progress. The time of a slow reader does not count.
    bytes: u64,
    waited: Duration,
}

impl Body {
    /// Watches the response to a request for `url`.
    pub fn new(response: StreamingResponse, url: &str, stall_timeout: Duration) -> Self {
        Self { response, url: redacted(url), stall_timeout, bytes: 0, waited: Duration::ZERO }
    }

    /// Returns the next bytes, or `None` at the end.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, DownloadError> {
        let (start, left) = (Instant::now(), self.stall_timeout.saturating_sub(self.waited));
        let Ok(chunk) = timeout(left, self.response.chunk()).await else {
            return Err(DownloadError::Stalled {
                url: self.url.clone(),
                timeout: self.stall_timeout,
            });
        };
        let chunk = chunk.map_err(|error| WebError::of(&self.url, error))?;
        self.bytes += chunk.as_ref().map_or(0, Bytes::len) as u64;
        self.waited += start.elapsed();
        if self.bytes >= PROGRESS_BYTES {
            (self.bytes, self.waited) = (0, Duration::ZERO);
        }
        Ok(chunk)
    }
}
