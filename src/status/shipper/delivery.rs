//! Hands lines to a receiver.

use std::io;
use std::time::Duration;

use futures_util::FutureExt as _;
use http::header::RETRY_AFTER;
use http::{HeaderName, HeaderValue, Method, StatusCode};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};

use crate::shipper::formats::{self, Record};
use base::http::client::{HttpClient, HttpError, Request};
use base::http::dial;
use base::net::{Alpn, Io};
use base::url::Origin;
use cluster::log_receiver::LogReceiver;
use cluster::webhook::Webhook;

const TIMEOUT: Duration = Duration::from_secs(20);
const PAUSE_MAX: Duration = Duration::from_mins(5);

/// A delivery has to be repeated. No variant has more of the URL than its host.
#[derive(Debug, thiserror::Error)]
pub(super) enum DeliveryError {
    #[error(transparent)]
    Syslog(io::Error),
    #[error(transparent)]
    Unreachable(HttpError),
    #[error("it answers {status}")]
    Refused { status: StatusCode, retry_after: Duration },
}

/// Lines that the receiver will never take.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) lines: u64,
    pub(super) status: StatusCode,
}

impl DeliveryError {
    /// Returns the time for which the receiver wants no further delivery.
    pub(super) fn wanted_pause(&self) -> Duration {
        if let Self::Refused { retry_after, .. } = self {
            PAUSE_MAX.min(*retry_after)
        } else {
            Duration::ZERO
        }
    }
}

pub(crate) struct Delivery {
    pub(super) receiver: LogReceiver,
    headers: Vec<(HeaderName, HeaderValue)>,
    http: HttpClient,
    hostname: String,
    connection: Option<Box<dyn Io>>,
}

impl std::fmt::Debug for Delivery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Delivery").field("receiver", &self.receiver).finish_non_exhaustive()
    }
}

impl Delivery {
    pub(crate) fn new(
        receiver: LogReceiver,
        headers: Vec<(HeaderName, HeaderValue)>,
        http: HttpClient,
        hostname: String,
    ) -> Self {
        let http = match &receiver {
            LogReceiver::Otlp(Webhook { login: Some((user, password)), .. }) => {
                http.with_user(user, password)
            }
            LogReceiver::Otlp(_) | LogReceiver::Syslog(_) => http,
        };
        Self { receiver, headers, http, hostname, connection: None }
    }

    pub(super) async fn send(
        &mut self,
        records: &[Record],
    ) -> Result<Option<Refusal>, DeliveryError> {
        match self.receiver.clone() {
            LogReceiver::Syslog(origin) => {
                let text = formats::syslog(records, &self.hostname);
                self.write(&origin, text.as_bytes())
                    .await
                    .map(|()| None)
                    .map_err(DeliveryError::Syslog)
            }
            LogReceiver::Otlp(endpoint) => self.post(&endpoint, records).await,
        }
    }

    /// Syslog confirms nothing, so a connection that its receiver has closed must get no further line.
    async fn write(&mut self, origin: &Origin, text: &[u8]) -> io::Result<()> {
        let is_open = |io: &mut Box<dyn Io>| io.read_u8().now_or_never().is_none();
        let mut io = match self.connection.take_if(is_open) {
            Some(open) => open,
            None => {
                dial::connect(
                    &**self.http.net(),
                    origin,
                    Alpn::Unnamed,
                    Some(Instant::now() + TIMEOUT),
                )
                .await?
            }
        };

        self.connection = None;
        let written =
            timeout(TIMEOUT, async { io.write_all(text).await.and(io.flush().await) }).await;
        written.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "it takes no more"))??;
        self.connection = Some(io);
        Ok(())
    }

    async fn post(
        &self,
        Webhook { url, .. }: &Webhook,
        records: &[Record],
    ) -> Result<Option<Refusal>, DeliveryError> {
        let mut request = Request::new(Method::POST, &*url.target)
            .with_body("application/json", formats::otlp(records, &self.hostname));
        request.headers.extend(self.headers.iter().cloned());
        let response = self.http.call(&url.origin, request.within(TIMEOUT)).await;
        let response = response.map_err(DeliveryError::Unreachable)?;

        let status = response.status;
        let lines = match status {
            _ if status.is_success() => {
                let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
                let count = &body["partialSuccess"]["rejectedLogRecords"];
                count.as_u64().or_else(|| count.as_str()?.parse().ok()).unwrap_or(0)
            }
            // These lines would block all later ones. A wrong key or path is the owner's to mend, and costs none.
            StatusCode::BAD_REQUEST
            | StatusCode::PAYLOAD_TOO_LARGE
            | StatusCode::UNPROCESSABLE_ENTITY => records.len() as u64,
            _ => {
                let seconds =
                    response.headers.get(RETRY_AFTER).and_then(|it| it.to_str().ok()?.parse().ok());
                let retry_after = Duration::from_secs(seconds.unwrap_or(0));
                return Err(DeliveryError::Refused { status, retry_after });
            }
        };
        Ok((lines > 0).then_some(Refusal { lines, status }))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use base::net::{Address, MemoryNet, Net as _};

    #[tokio::test(start_paused = true)]
    async fn receiver_that_hangs_or_has_closed_gets_a_new_connection() {
        let net = Arc::new(MemoryNet::default());
        let mut incoming = net.bind(&Address::Tcp(([127, 0, 0, 1], 514).into())).await.unwrap();
        let receiver = "syslog://127.0.0.1".parse().unwrap();
        let mut delivery = Delivery::new(receiver, Vec::new(), HttpClient::new(net), String::new());

        let mut flood = Record::default();
        flood.text = "x".repeat(16 << 20);
        assert_eq!(delivery.send(&[flood]).await.unwrap_err().to_string(), "it takes no more");
        let _hung = incoming.accept().await.unwrap();

        for _ in 0..2 {
            delivery.send(&[Record::default()]).await.unwrap();
            let (mut io, _) = timeout(TIMEOUT, incoming.accept()).await.unwrap().unwrap();
            assert!(io.read_u8().await.unwrap().is_ascii_digit());
        }
    }
}
