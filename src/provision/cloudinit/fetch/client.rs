//! Sends the requests of cloudinit through [`WebClient`].

use std::sync::Arc;

use http::header::LOCATION;

use super::{Call, Fetch, FetchError, FetchResponse, REQUEST_TIMEOUT};
use crate::wire::cloud_config::user_data::CLOUD_CONFIG_BYTES_MAX;
use base::http::proxy::Proxies;
use base::http::web::{WebClient, WebError, WebRequest};
use base::net::Net;

/// User agent.
const NAME: &str = concat!("coreos-cloudinit/", env!("CARGO_PKG_VERSION"));

/// HTTP client that trusts the machine's certificate authorities.
#[derive(Debug)]
pub struct HttpFetch(WebClient);

impl HttpFetch {
    /// Returns a client that connects through `net`, and through the proxies of this process.
    pub fn new(net: Arc<dyn Net>) -> Self {
        Self(WebClient::new(net, NAME).with_proxies(Proxies::of_process()))
    }
}

impl Fetch for HttpFetch {
    fn send<'a>(&'a self, request: &'a WebRequest) -> Call<'a> {
        Box::pin(async move {
            let response = self.0.call(request, REQUEST_TIMEOUT, CLOUD_CONFIG_BYTES_MAX);
            let response = response.await.map_err(|error| match error {
                WebError::Address { url, why } => FetchError::Address { url, why },
                WebError::NoAnswer { url, source } => FetchError::NoAnswer { url, source },
                WebError::Redirect(refused) => refused.into(),
            })?;
            let location = response.headers.get(LOCATION).and_then(|value| value.to_str().ok());
            Ok(FetchResponse {
                status: response.status.as_u16(),
                location: location.map(str::to_owned),
                body: response.body.to_vec(),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cloudinit::fetch::get;
    use base::net::MemoryNet;

    #[tokio::test(start_paused = true)]
    async fn unsupported_url_is_refused_at_once() {
        let web = HttpFetch::new(Arc::new(MemoryNet::default()));
        for url in ["ftp://192.0.2.1/", "nonsense", "unix:///run/a", "https://", ""] {
            let error = get(&web, url).await.unwrap_err();
            assert!(error.to_string().starts_with(&format!("cannot ask for `{url}`: ")), "{error}");
        }
    }
}
