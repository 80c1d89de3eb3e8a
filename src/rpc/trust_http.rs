//! Client of the members' API for workers, people and secrets.
//!
//! A second call does no harm, so a failed one goes to the next endpoint.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::endpoints::Endpoints;
use crate::wire::trust::{API, Call};
use base::exit::chain;
use base::http::client::{HttpClient, Request};
use base::net::tls::{Authorities, ClientTls, ClientTlsOptions, SecureNet};
use base::net::{Net, TokioNet};

/// Timeout for a call to one member: it gives up a write after seven seconds.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    /// A member refuses, with this sentence.
    #[error("{0}")]
    Refused(String),
    /// A member refuses because the client lacks the right.
    #[error("{0}")]
    Denied(String),
    /// No member has given a result. These are the causes.
    #[error("{0}")]
    NoAnswer(String),
}

/// Returns the network of a machine that asks to join the cluster whose CA has this fingerprint.
pub fn joining(authority: &str) -> Arc<dyn Net> {
    let authorities = Authorities::Joining(authority.to_owned());
    let tls = ClientTls::new(ClientTlsOptions { authorities, ..ClientTlsOptions::default() });
    Arc::new(SecureNet::new(Arc::new(TokioNet::default()), tls))
}

/// Client of the API.
#[derive(Debug, Clone)]
pub struct TrustClient {
    pub http: HttpClient,
    pub endpoints: Endpoints,
}

impl TrustClient {
    /// Makes a call. `name` is empty for one that takes none.
    pub async fn call<T: DeserializeOwned>(
        &self,
        call: Call,
        name: &str,
        body: &(impl Serialize + Sync),
    ) -> Result<T, TrustError> {
        let (_, method, path) =
            Call::ALL.into_iter().find(|row| row.0 == call).unwrap_or(Call::ALL[0]);
        let mut causes = Vec::new();
        for (place, endpoint) in self.endpoints.in_turn() {
            let target = endpoint.below(&format!("{API}{path}{name}"));
            let mut request =
                Request::new(method.parse().unwrap_or_default(), target).within(TIMEOUT);
            if !request.method.is_safe() {
                request =
                    request.with_body("application/json", serde_json::json!(body).to_string());
            }
            let response = match self.http.call(&endpoint.origin, request).await {
                Ok(response) => response,
                Err(error) => {
                    causes.push(chain(&error));
                    continue;
                }
            };
            if response.status.is_success()
                && let Ok(result) = serde_json::from_slice(&response.body)
            {
                self.endpoints.move_to(place);
                return Ok(result);
            }
            let answer: serde_json::Value =
                serde_json::from_slice(&response.body).unwrap_or_default();
            let (at, status) = (&endpoint.origin, response.status);
            causes.push(match answer["message"].as_str() {
                Some(why) if status.is_client_error() => {
                    // A member of 0.3.0 says it only in words.
                    let is_denied = answer["denied"]
                        .as_bool()
                        .unwrap_or_else(|| why.starts_with("permission denied"));
                    let error = if is_denied { TrustError::Denied } else { TrustError::Refused };
                    return Err(error(why.to_owned()));
                }
                Some(why) => format!("{at}: {why}"),
                None if status == StatusCode::NOT_FOUND => {
                    format!("{at} is too old for this; update it")
                }
                None => format!("{at} answers {status}"),
            });
        }
        Err(TrustError::NoAnswer(causes.join("; ")))
    }

    /// Returns the value of a secret.
    pub async fn secret(&self, name: &str) -> Result<Vec<u8>, TrustError> {
        let text: String = self.call(Call::GetSecret, name, &()).await?;
        STANDARD
            .decode(text)
            .map_err(|_| TrustError::NoAnswer("the answer is not a value".to_owned()))
    }

    pub async fn set_secret(&self, name: &str, value: &[u8]) -> Result<(), TrustError> {
        self.call(Call::SetSecret, name, &STANDARD.encode(value)).await
    }
}
