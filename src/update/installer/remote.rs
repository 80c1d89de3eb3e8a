//! Size and signature of an image on a web server.

use std::time::Duration;

use http::header::CONTENT_LENGTH;
use http::{HeaderMap, Method};

use base::http::web::{WebClient, WebError, WebRequest, redacted};

/// Time limit for a request.
const DEADLINE: Duration = Duration::from_secs(30);

/// Longest signature file, in bytes.
const SIGNATURE_BYTES_MAX: usize = 1000;

/// Error for a file on a web server.
#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    /// The server did not answer.
    #[error(transparent)]
    Web(#[from] WebError),
    /// The server has no such file.
    #[error("`{url}` answered with status {status}")]
    Status {
        /// URL.
        url: String,
        /// Status code.
        status: u16,
    },
    /// The server does not tell the size of the file.
    #[error("`{0}` has no size")]
    Size(String),
}

async fn call(
    web: &WebClient,
    method: Method,
    url: &str,
) -> Result<(HeaderMap, Vec<u8>), RemoteError> {
    let request = WebRequest { method, ..WebRequest::get(url) };
    let response = web.call(&request, DEADLINE, SIGNATURE_BYTES_MAX).await?;
    if !response.status.is_success() {
        let (url, status) = (redacted(url), response.status.as_u16());
        return Err(RemoteError::Status { url, status });
    }
    Ok((response.headers, response.body.to_vec()))
}

/// Returns the content of a small file.
pub async fn fetch(web: &WebClient, url: &str) -> Result<Vec<u8>, RemoteError> {
    Ok(call(web, Method::GET, url).await?.1)
}

/// Returns the size of a file in bytes.
pub async fn size_of(web: &WebClient, url: &str) -> Result<u64, RemoteError> {
    let (headers, _) = call(web, Method::HEAD, url).await?;
    let size = headers.get(CONTENT_LENGTH).and_then(|size| size.to_str().ok()?.parse().ok());
    size.ok_or_else(|| RemoteError::Size(redacted(url)))
}
