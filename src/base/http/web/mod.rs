//! HTTP client for the URLs of people: `http://` and `https://`, with a user if needed.
//!
//! **Not here:** retries after a failure, which are in `download`.

mod redirect;

pub use redirect::{REDIRECTS_MAX, RefusedRedirect, redacted, redirect};

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{
    AUTHORIZATION, CONTENT_TYPE, HeaderName, HeaderValue, LOCATION, RETRY_AFTER, USER_AGENT,
};
use http::{HeaderMap, Method, StatusCode};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;

use crate::http::client::{HttpClient, HttpError, Request, StreamingResponse};
use crate::http::proxy::Proxies;
use crate::net::Net;
use crate::net::tls::{ClientTls, SecureNet};
use crate::url::{Origin, Url, UrlError};

/// Most waits for a server that answers with status 429, and the usual and the longest one.
const WAITS_MAX: u32 = 3;
const USUAL_WAIT: Duration = Duration::from_secs(2);
const LONGEST_WAIT: Duration = Duration::from_mins(1);

/// Request to a URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebRequest {
    pub method: Method,
    pub url: String,
    /// Additional headers, which may be secrets.
    pub headers: Vec<(HeaderName, String)>,
    /// Content type and body.
    pub body: Option<(&'static str, Bytes)>,
}

impl WebRequest {
    pub fn get(url: impl Into<String>) -> Self {
        Self { method: Method::GET, url: url.into(), headers: Vec::new(), body: None }
    }
}

/// Complete response.
#[derive(Debug, Clone)]
pub struct WebResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// Request without a response.
#[derive(Debug, thiserror::Error)]
pub enum WebError {
    /// The URL is invalid or not supported; a retry would not help.
    #[error("cannot ask for `{url}`: {why}")]
    Address {
        /// URL, without secrets.
        url: String,
        why: String,
    },
    #[error("no answer from `{url}`")]
    NoAnswer {
        /// URL, without secrets.
        url: String,
        source: io::Error,
    },
    /// A redirect is not followed.
    #[error(transparent)]
    Redirect(#[from] RefusedRedirect),
}

impl WebError {
    /// Converts an error of the connection. Its cause is enough, since these errors name the server, too.
    pub fn of(url: &str, error: HttpError) -> Self {
        let url = redacted(url);
        match error {
            HttpError::Connect { source, .. } | HttpError::NoAnswer { source, .. } => {
                Self::NoAnswer { url, source }
            }
            HttpError::Malformed { source, .. } => Self::Address { url, why: source.to_string() },
        }
    }
}

/// HTTP client for one URL after the other.
#[derive(Debug)]
pub struct WebClient {
    net: Arc<dyn Net>,
    /// User agent. Some servers, such as GitHub, refuse requests without one.
    name: &'static str,
    proxies: Proxies,
    /// Client of the last server, with its open connection.
    last: Mutex<Option<(String, HttpClient)>>,
}

impl WebClient {
    /// Returns a client that connects through `net` and calls itself `name`.
    pub fn new(net: Arc<dyn Net>, name: &'static str) -> Self {
        Self { net, name, proxies: Proxies::default(), last: Mutex::default() }
    }

    /// Uses proxies.
    #[must_use]
    pub fn with_proxies(self, proxies: Proxies) -> Self {
        Self { proxies, ..self }
    }

    /// Returns a client like this one that trusts and shows other certificates.
    #[must_use]
    pub fn with_tls(&self, tls: ClientTls) -> Self {
        let net = Arc::new(SecureNet::new(self.net.clone(), tls));
        Self::new(net, self.name).with_proxies(self.proxies.clone())
    }

    /// Like [`Self::open`], but follows redirects, and waits if the server asks for it. `deadline` is for each
    /// request. Another server gets no `Authorization`.
    pub async fn follow(
        &self,
        request: &WebRequest,
        deadline: Duration,
    ) -> Result<StreamingResponse, WebError> {
        let (mut request, mut redirects, mut waits) = (request.clone(), 0, 0);
        loop {
            let response = self.open(&request, deadline).await?;
            let header = |name| response.headers.get(name).and_then(|value| value.to_str().ok());
            let wait = header(RETRY_AFTER).and_then(|seconds| seconds.parse().ok());
            let wait = wait.map_or(USUAL_WAIT, Duration::from_secs);
            match (response.status.as_u16(), header(LOCATION)) {
                (301..=303 | 307 | 308, Some(location)) => {
                    redirects += 1;
                    let target = redirect(&request.url, location, redirects)?;
                    request
                        .headers
                        .retain(|(name, _)| !target.other_server || name != AUTHORIZATION);
                    request.url = target.url;
                }
                (429, _) if waits < WAITS_MAX && wait <= LONGEST_WAIT => {
                    waits += 1;
                    tokio::time::sleep(wait).await;
                }
                _ => return Ok(response),
            }
        }
    }

    /// Like [`Self::follow`], and reads the response. A longer body than `bytes_max` is an error.
    pub async fn fetch(
        &self,
        request: &WebRequest,
        deadline: Duration,
        bytes_max: usize,
    ) -> Result<WebResponse, WebError> {
        let response = self.follow(request, deadline).await?;
        in_time(request, deadline, whole(request, response, bytes_max)).await
    }

    /// Sends a request, and returns after the response headers. `deadline` limits the time until then.
    pub async fn open(
        &self,
        request: &WebRequest,
        deadline: Duration,
    ) -> Result<StreamingResponse, WebError> {
        let url = &*request.url;
        let refused = |why: String| WebError::Address { url: redacted(url), why };
        let (address, user) = without_user(url);
        let (client, parsed) = self.reach(&address).map_err(|error| refused(error.to_string()))?;
        if matches!(parsed.origin, Origin::Unix { .. }) {
            return Err(refused("only `http://` and `https://` are fetched".to_owned()));
        }
        let mut http_request =
            Request::new(request.method.clone(), &parsed.target).within(deadline);
        for (name, value) in
            [(USER_AGENT, Some(HeaderValue::from_static(self.name))), (AUTHORIZATION, user)]
        {
            if let Some(value) =
                value.filter(|_| request.headers.iter().all(|(given, _)| *given != name))
            {
                http_request = http_request.with(name, value);
            }
        }
        for (name, value) in &request.headers {
            let mut value =
                HeaderValue::try_from(value).map_err(|error| refused(error.to_string()))?;
            value.set_sensitive(true);
            http_request = http_request.with(name.clone(), value);
        }
        if let Some((content_type, body)) = &request.body {
            http_request = http_request.with(CONTENT_TYPE, HeaderValue::from_static(content_type));
            http_request.body = body.clone();
        }
        let response = client.open(&parsed.origin, http_request).await;
        let status = response.as_ref().ok().map(|response| response.status.as_u16());
        tracing::debug!(method = %request.method, url = redacted(url), status, "request sent");
        response.map_err(|error| WebError::of(url, error))
    }

    /// Sends a request and reads the response. A longer body than `bytes_max` is an error. `deadline`
    /// limits the time for all of it.
    pub async fn call(
        &self,
        request: &WebRequest,
        deadline: Duration,
        bytes_max: usize,
    ) -> Result<WebResponse, WebError> {
        let call = async { whole(request, self.open(request, deadline).await?, bytes_max).await };
        in_time(request, deadline, call).await
    }

    /// Returns a client for the server of `url`, and the parsed URL. `url` must not have a user.
    fn reach(&self, url: &str) -> Result<(HttpClient, Url), UrlError> {
        let parsed = url.parse()?;
        let server = redirect::server(url);
        let mut last = self.last.lock();
        if let Some((_, client)) = last.as_ref().filter(|(last, _)| last == server) {
            return Ok((client.clone(), parsed));
        }
        let client = HttpClient::new(self.net.clone()).with_proxies(self.proxies.clone());
        *last = Some((server.to_owned(), client.clone()));
        Ok((client, parsed))
    }
}

async fn whole(
    request: &WebRequest,
    mut response: StreamingResponse,
    bytes_max: usize,
) -> Result<WebResponse, WebError> {
    let body = response.rest(bytes_max).await.map_err(|error| WebError::of(&request.url, error))?;
    Ok(WebResponse { status: response.status, headers: response.headers, body })
}

async fn in_time<T>(
    request: &WebRequest,
    deadline: Duration,
    call: impl Future<Output = Result<T, WebError>>,
) -> Result<T, WebError> {
    let late = |_| WebError::NoAnswer {
        url: redacted(&request.url),
        source: io::ErrorKind::TimedOut.into(),
    };
    tokio::time::timeout(deadline, call).await.map_err(late)?
}

/// Moves `user:password@` from a URL into an `Authorization` header.
pub(super) fn without_user(url: &str) -> (String, Option<HeaderValue>) {
    let host = url.find("://").map_or(0, |at| at + 3);
    let end = url[host..].find(['/', '?']).map_or(url.len(), |at| host + at);
    let Some(at) = url[host..end].rfind('@') else { return (url.to_owned(), None) };
    let user: Vec<u8> = percent_decode_str(&url[host..host + at]).collect();
    let mut value = HeaderValue::try_from(format!("Basic {}", STANDARD.encode(user))).ok();
    if let Some(value) = &mut value {
        value.set_sensitive(true);
    }
    (format!("{}{}", &url[..host], &url[host + at + 1..]), value)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::net::SocketAddr;

    use rcgen::{CertifiedKey, generate_simple_self_signed};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_rustls::TlsAcceptor;
    use tokio_rustls::rustls::ServerConfig;
    use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;

    use super::*;
    use crate::exit::chain;
    use crate::http::scripted::{Reply, ScriptedServer, origin};
    use crate::net::tls::{Authorities, ClientTlsOptions, provider};
    use crate::net::{Address, MemoryNet};
    use crate::tasks::Tasks;

    const SOON: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn given_headers_replace_ours() {
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let server = ScriptedServer::start(&net, &origin(), &tasks, vec![Reply::ok("")]).await;
        let mut request = WebRequest::get(format!("{}/", origin()));
        request.headers =
            vec![(USER_AGENT, "own".to_owned()), (http::header::HOST, "own".to_owned())];
        WebClient::new(Arc::new(net), "test/1").call(&request, SOON, 1).await.unwrap();
        assert!(
            server.requests()[0]
                .starts_with("GET / HTTP/1.1\r\nuser-agent: own\r\nhost: own\r\n\r\n"),
            "{:?}",
            server.requests()
        );
    }

    /// Fetches `url` from a server with a certificate for 127.0.0.1.
    async fn fetched(url: &str, port: u16, trusted: bool) -> Result<(u16, Bytes), WebError> {
        let names = vec!["127.0.0.1".to_owned()];
        let CertifiedKey { cert, signing_key } = generate_simple_self_signed(names).unwrap();
        let key = PrivatePkcs8KeyDer::from(signing_key.serialize_der());
        let config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![cert.der().clone()], key.into())
            .unwrap();
        let net = MemoryNet::default();
        let address = Address::Tcp(SocketAddr::from(([127, 0, 0, 1], port)));
        let mut incoming = net.bind(&address).await.unwrap();
        let other = generate_simple_self_signed(Vec::new()).unwrap().cert;
        let known = if trusted { cert.der().clone() } else { other.der().clone() };
        let options = ClientTlsOptions {
            authorities: Authorities::Known(vec![known]),
            ..ClientTlsOptions::default()
        };
        let net = SecureNet::new(Arc::new(net), ClientTls::new(options));
        let web = WebClient::new(Arc::new(net), "test/1");
        let serve = async {
            let (io, _) = incoming.accept().await.unwrap();
            let Ok(mut io) = TlsAcceptor::from(Arc::new(config)).accept(io).await else { return };
            let mut head = [0; 4096];
            let length = io.read(&mut head).await.unwrap();
            let head = String::from_utf8_lossy(&head[..length]).to_ascii_lowercase();
            assert!(head.contains("user-agent: test/1"), "{head}");
            let answer = "HTTP/1.1 302 Found\r\nLocation: /b\r\nContent-Length: 2\r\n\r\nhi";
            io.write_all(answer.as_bytes()).await.unwrap();
            io.flush().await.unwrap();
        };
        let request = WebRequest::get(url);
        let (response, ()) = tokio::join!(web.call(&request, SOON, 1000), serve);
        response.map(|response| (response.status.as_u16(), response.body))
    }

    #[tokio::test(start_paused = true)]
    async fn redirects_and_waits_keep_the_request() {
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let replies = vec![
            Reply::status(429, "Retry-After: 30\r\n", ""),
            Reply::status(308, "Location: http://10.0.0.2/b\r\n", ""),
        ];
        let first = ScriptedServer::start(&net, &origin(), &tasks, replies).await;
        let other = ScriptedServer::start(
            &net,
            &Origin::tcp("10.0.0.2", 80),
            &tasks,
            vec![Reply::ok("done")],
        )
        .await;
        let request = WebRequest {
            method: Method::POST,
            headers: vec![(AUTHORIZATION, "secret".to_owned())],
            body: Some(("text/plain", "question".into())),
            ..WebRequest::get("http://10.0.0.1:2379/a")
        };
        let begun = tokio::time::Instant::now();
        let response =
            WebClient::new(Arc::new(net), "test").fetch(&request, SOON, 10).await.unwrap();
        assert_eq!((&*response.body, begun.elapsed().as_secs()), (&b"done"[..], 30));
        assert!(first.requests()[1].contains("secret"));
        let last = other.requests().remove(0);
        assert!(
            last.starts_with("POST /b") && last.ends_with("question") && !last.contains("secret"),
            "{last}"
        );
    }

    #[tokio::test]
    async fn https_needs_a_trusted_certificate() {
        let there = (302, Bytes::from("hi"));
        assert_eq!(fetched("https://127.0.0.1/a", 443, true).await.unwrap(), there);
        assert_eq!(fetched("https://127.0.0.1:80/a", 80, true).await.unwrap(), there);
        let refused = fetched("https://127.0.0.1/a", 443, false).await.unwrap_err();
        // A clock that is not set yet makes certificates invalid, so a retry may help.
        assert_matches!(refused, WebError::NoAnswer { .. });
        assert!(chain(&refused).contains("certificate"), "{refused:?}");
    }

    #[test]
    fn user_in_a_url_becomes_a_header() {
        let (url, header) = without_user("https://token:x%40y@a:1/keys/@b");
        assert_eq!(
            (&*url, header.unwrap()),
            ("https://a:1/keys/@b", "Basic dG9rZW46eEB5".parse().unwrap())
        );
        assert_eq!(without_user("http://a?b=@"), ("http://a?b=@".to_owned(), None));
    }
}
