//! Calls of a provider's web API.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{Method, StatusCode, header};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::provider::{ProviderError, TIMEOUT};
use base::exit::chain;
use base::http::client::{HttpClient, Request, Response};
use base::url::Origin;
use rpc::wire::report::sentence;

/// Pause after a refusal for the rate, if the provider names none, and the longest one.
const PAUSE: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_mins(5);

#[derive(Debug)]
pub(crate) struct Api {
    pub(crate) http: HttpClient,
    pub(crate) origin: Origin,
}

impl Api {
    pub(super) async fn call(&self, request: Request) -> Result<Response, ProviderError> {
        let request = request
            .within(TIMEOUT)
            .with(header::USER_AGENT, http::HeaderValue::from_static("corebox"));
        let response = self.http.call(&self.origin, request).await;
        response.map_err(|error| ProviderError::Unreachable(chain(&error)))
    }

    /// Reads a document of JSON from a zone.
    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        zone: &str,
        target: String,
    ) -> Result<T, ProviderError> {
        match self.call(Request::get(target)).await? {
            response if response.status == StatusCode::NOT_FOUND => {
                Err(ProviderError::NoZone(zone.to_owned()))
            }
            response => parsed(&response),
        }
    }

    /// Changes something. A `null` is no body.
    pub(super) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        target: String,
        body: Value,
    ) -> Result<T, ProviderError> {
        let mut request = Request::new(method, target);
        if !body.is_null() {
            request = request.with_body("application/json", body.to_string());
        }
        parsed(&self.call(request).await?)
    }
}

/// Zones by name, for a provider whose calls name them by an id.
#[derive(Debug)]
pub(super) struct KnownZones<T>(Mutex<BTreeMap<String, T>>);

impl<T: Clone> KnownZones<T> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Returns a zone, and looks it up the first time.
    pub(super) async fn get(
        &self,
        name: &str,
        lookup: impl Future<Output = Result<T, ProviderError>>,
    ) -> Result<T, ProviderError> {
        if let Some(known) = self.0.lock().get(name) {
            return Ok(known.clone());
        }

        let found = lookup.await?;
        self.0.lock().insert(name.to_owned(), found.clone());
        Ok(found)
    }

    /// Forgets a zone after a failure, since one that was made anew has another id.
    pub(super) fn forget(&self, name: &str) {
        self.0.lock().remove(name);
    }
}

fn parsed<T: DeserializeOwned>(response: &Response) -> Result<T, ProviderError> {
    if response.status.is_success() {
        let text = if response.body.is_empty() { &b"null"[..] } else { &response.body };
        return serde_json::from_slice(text).map_err(|_| ProviderError::Unreadable);
    }

    let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let places = ["/errors/0/message", "/error/message", "/message"];
    Err(failure(response, places.iter().find_map(|place| body.pointer(place)?.as_str())))
}

/// Returns the meaning of a response that is no success.
pub(super) fn failure(
    Response { status, headers, .. }: &Response,
    message: Option<&str>,
) -> ProviderError {
    let why = message.map_or_else(|| status.to_string(), sentence);
    match *status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => ProviderError::Denied(why),
        StatusCode::TOO_MANY_REQUESTS => {
            let asked =
                headers.get(header::RETRY_AFTER).and_then(|it| it.to_str().ok()?.parse().ok());
            ProviderError::Limited(asked.map_or(PAUSE, Duration::from_secs).min(PAUSE_MAX))
        }
        _ if status.is_server_error() => ProviderError::Unreachable(why),
        _ => ProviderError::Refused(why),
    }
}

/// Returns a value of a query. Amazon's signature wants `*` escaped too.
pub(super) fn escaped(value: &str) -> String {
    form_urlencoded::byte_serialize(value.as_bytes()).collect::<String>().replace('*', "%2A")
}

/// Refuses a list that may go on in a further page, since a record could be missed.
pub(super) fn whole<T>(page: Vec<T>, size: usize) -> Result<Vec<T>, ProviderError> {
    if page.len() < size { Ok(page) } else { Err(ProviderError::Unreadable) }
}
