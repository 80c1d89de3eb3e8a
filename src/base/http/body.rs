//! Reads the body of a request, with a size limit and a timeout.

use std::time::Duration;

use axum::body::{Body, Bytes};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};

use crate::limits::REQUEST_BYTES_MAX;

/// Timeout for a client to send a body: enough for the longest body at 50 kB/s.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Failure to read a body.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The body exceeds the size limit.
    #[error("http: request body too large; at most {bytes_max} bytes")]
    TooLarge {
        /// Size limit in bytes.
        bytes_max: usize,
    },
    #[error("the body did not come within {} seconds", deadline.as_secs())]
    TimedOut { deadline: Duration },
    /// The connection broke.
    #[error("{0}")]
    Broken(String),
}

/// Reads a body of the v2 API.
pub async fn read(body: Body) -> Result<Bytes, BodyError> {
    read_within(body, REQUEST_BYTES_MAX, TIMEOUT).await
}

/// Reads a body of at most `bytes_max` bytes that arrives within `deadline`.
pub async fn read_within(
    body: Body,
    bytes_max: usize,
    deadline: Duration,
) -> Result<Bytes, BodyError> {
    let read = Limited::new(body, bytes_max).collect();
    match tokio::time::timeout(deadline, read).await {
        Ok(Ok(read)) => Ok(read.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(BodyError::TooLarge { bytes_max }),
        Ok(Err(error)) => Err(BodyError::Broken(error.to_string())),
        Err(_) => Err(BodyError::TimedOut { deadline }),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn long_and_slow_bodies_are_refused() {
        let long = Body::from(vec![0; REQUEST_BYTES_MAX + 1]);
        assert_matches!(
            read(long).await,
            Err(BodyError::TooLarge { bytes_max: REQUEST_BYTES_MAX })
        );
        let endless = futures_util::stream::pending::<Result<Bytes, !>>();
        let began = tokio::time::Instant::now();
        assert_matches!(
            read(Body::from_stream(endless)).await,
            Err(BodyError::TimedOut { deadline: TIMEOUT })
        );
        assert_eq!(began.elapsed(), TIMEOUT);
        assert_eq!(read(Body::from("value=1")).await.unwrap(), "value=1");
    }
}
