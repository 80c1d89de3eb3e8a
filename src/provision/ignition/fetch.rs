//! Fetches a resource into a file as a stream: unpacks it, and verifies its hash.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flate2::write::MultiGzDecoder;
use http::header::{ACCEPT, HeaderName, LOCATION};
use ring::digest::{Context, SHA256, SHA512};
use tokio::time::{Instant, timeout};
use tracing::info;

use super::ask_for_time;
use super::error::{IgnitionError, at, refuse};
use super::staging::Staging;
use crate::wire::ignition::config::{Ignition, Resource};
use crate::wire::ignition::{CONFIG_BYTES_MAX, data_url};
use base::file_error::failed;
use base::free_space::FreeSpace;
use base::http::client::StreamingResponse;
use base::http::download::{DownloadError, Retries, RetryPolicy, Transfer, Transient, download};
use base::http::proxy::Proxies;
use base::http::web::{WebClient, WebError, WebRequest, redacted, redirect};
use base::net::Net;
use base::net::tls::{Authorities, ClientTls, ClientTlsOptions};

const AGENT: &str = concat!("corebox/", env!("CARGO_PKG_VERSION"));

/// Servers of configs choose the version of the specification by this.
const ACCEPTED: &str = "application/vnd.coreos.ignition+json;version=3.6.0, */*;q=0.1";

/// Timeout for the headers, unless the config has one.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for progress of a body.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Space that stays free. It is less than the usual reserve, since a refusal fails the first boot.
const RESERVE_BYTES: u64 = 64 << 20;
/// Time after which a failed download is not tried again, unless the config has `httpTotal`.
const TIMEOUT: Duration = Duration::from_mins(5);
/// Longest timeout that a config can set.
const TIMEOUT_MAX: Duration = Duration::from_hours(24);
const FIRST_WAIT: Duration = Duration::from_millis(100);
const LONGEST_WAIT: Duration = Duration::from_secs(5);

/// Failed attempt.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Server(#[from] DownloadError),
    #[error(transparent)]
    Write(io::Error),
    #[error("the content is not gzip, or is cut off")]
    NotGzip,
    #[error("{0}")]
    DataUrl(&'static str),
    #[error("`{0}` is not a valid header name")]
    HeaderName(String),
    #[error("the content has the hash {0}, which is not the one of the config")]
    WrongHash(String),
}

impl Transient for Failure {
    fn is_transient(&self) -> bool {
        matches!(self, Self::Server(error) if error.is_transient())
    }
}

impl From<WebError> for Failure {
    fn from(error: WebError) -> Self {
        Self::Server(error.into())
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        let is_gzip =
            [io::ErrorKind::InvalidInput, io::ErrorKind::UnexpectedEof, io::ErrorKind::WriteZero]
                .contains(&error.kind());
        if is_gzip { Self::NotGzip } else { Self::Write(error) }
    }
}

/// Refuses a URL scheme that cannot be fetched.
pub(super) fn check_scheme(resource: &Resource) -> Result<(), IgnitionError> {
    match &*resource.scheme() {
        "" | "data" | "http" | "https" => Ok(()),
        other => Err(IgnitionError::Unsupported(format!(
            "the scheme `{other}` of `{}`",
            redacted(resource.url())
        ))),
    }
}

/// Client with the settings of the configs that have been read.
pub(super) struct Fetcher<'a> {
    net: Arc<dyn Net>,
    staging: &'a Staging,
    web: WebClient,
    settings: Ignition,
}

impl<'a> Fetcher<'a> {
    pub(super) fn new(net: Arc<dyn Net>, staging: &'a Staging) -> Self {
        let web = WebClient::new(net.clone(), AGENT).with_proxies(Proxies::of_process());
        Self { net, staging, web, settings: Ignition::default() }
    }

    /// Uses the timeouts, proxies and CAs of a config from now on.
    pub(super) async fn configure(&mut self, settings: Ignition) -> Result<(), IgnitionError> {
        let old = std::mem::replace(&mut self.settings, settings.clone());
        let Ignition { proxy, security, .. } = settings;
        if (&old.proxy, &old.security) == (&proxy, &security) {
            return Ok(());
        }
        let own = Proxies::read(|name| match name {
            "http_proxy" => proxy.http_proxy.clone(),
            "https_proxy" => proxy.https_proxy.clone().or_else(|| proxy.http_proxy.clone()),
            "no_proxy" => Some(proxy.no_proxy.join(",")),
            _ => None,
        });
        let proxies = if proxy.http_proxy.is_some() || proxy.https_proxy.is_some() {
            own
        } else {
            Proxies::of_process()
        };
        self.web = WebClient::new(self.net.clone(), AGENT).with_proxies(proxies);
        let plain = self.web.with_tls(ClientTls::default());
        let mut bundle = Vec::new();
        for (number, resource) in security.tls.certificate_authorities.iter().enumerate() {
            let place = format!("ignition.security.tls.certificateAuthorities.{number}");
            bundle.extend(self.bytes(resource).await.map_err(at("CA", &place))?);
            bundle.push(b'\n');
            let authorities =
                Authorities::SystemAnd(vec![self.staging.put(Path::new("/"), &bundle)?]);
            let tls =
                ClientTls::new(ClientTlsOptions { authorities, ..ClientTlsOptions::default() });
            if tls.check().is_err() {
                return refuse("it has no certificate in PEM").map_err(at("CA", &place));
            }
            self.web = plain.with_tls(tls);
        }
        Ok(())
    }

    /// Fetches a config or a certificate.
    pub(super) async fn bytes(&self, resource: &Resource) -> Result<Vec<u8>, IgnitionError> {
        let staged = self.file(resource, Path::new("/"), CONFIG_BYTES_MAX as u64).await?;
        Ok(std::fs::read(&staged).map_err(failed("read", &staged))?)
    }

    /// Fetches content for `path`, and returns the staged file.
    pub(super) async fn file(
        &self,
        resource: &Resource,
        path: &Path,
        bytes_max: u64,
    ) -> Result<PathBuf, IgnitionError> {
        check_scheme(resource)?;
        let staged = self.staging.name_for(path);
        let total = seconds(self.settings.timeouts.http_total);
        let mut retries = Retries::new(RetryPolicy {
            attempts_max: u32::MAX,
            patience: if total.is_some() { Duration::MAX } else { TIMEOUT },
            first_wait: FIRST_WAIT,
            longest_wait: LONGEST_WAIT,
        });
        let fetch = async {
            let mut content = Content::create(self, resource, &staged, bytes_max)?;
            match &*resource.scheme() {
                "" => content.finish(),
                "data" => {
                    let bytes = data_url::decode(resource.url());
                    content.write(&bytes.map_err(Failure::DataUrl)?)?;
                    content.finish()
                }
                _ => download(&mut content, &mut retries, STALL_TIMEOUT).await,
            }
        };
        let fetched = timeout(total.unwrap_or(TIMEOUT_MAX), Box::pin(fetch)).await;
        match (fetched, retries.last_cause()) {
            (Ok(Ok(())), _) => Ok(staged),
            (Ok(Err(failure)), _) => refuse(failure),
            (Err(_), Some(cause)) => refuse(format!("`httpTotal` has passed: {cause}")),
            (Err(_), None) => {
                refuse(format!("`{}` takes longer than `httpTotal`", redacted(resource.url())))
            }
        }
    }

    /// Returns the response after all redirects. The headers of the config do not follow them.
    async fn open(
        &self,
        resource: &Resource,
        range: Option<(HeaderName, String)>,
    ) -> Result<StreamingResponse, Failure> {
        let mut request = WebRequest::get(resource.url().replace(' ', "%20"));
        for header in &resource.http_headers {
            let Some(value) = header.value.clone() else { continue };
            let invalid = |_| Failure::HeaderName(header.name.clone());
            request.headers.push((HeaderName::try_from(&header.name).map_err(invalid)?, value));
        }
        let deadline = self.settings.timeouts.http_response_headers;
        let deadline =
            deadline.map_or(HEADERS_TIMEOUT, |given| seconds(Some(given)).unwrap_or(TIMEOUT));
        let mut redirects = 0;
        loop {
            if request.headers.iter().all(|(name, _)| name != ACCEPT) {
                request.headers.push((ACCEPT, ACCEPTED.to_owned()));
            }
            request.headers.extend(range.clone());
            ask_for_time();
            let response = self.web.open(&request, deadline).await?;
            let location = response.headers.get(LOCATION).and_then(|value| value.to_str().ok());
            match (response.status.as_u16(), location) {
                (301..=303 | 307 | 308, Some(location)) => {
                    redirects += 1;
                    request = WebRequest::get(
                        redirect(&request.url, location, redirects).map_err(WebError::from)?.url,
                    );
                }
                _ => return Ok(response),
            }
        }
    }
}

/// Converts a timeout of a config. Zero is none.
fn seconds(given: Option<i64>) -> Option<Duration> {
    let seconds = u64::try_from(given?).ok().filter(|seconds| *seconds > 0)?;
    Some(Duration::from_secs(seconds).min(TIMEOUT_MAX))
}

fn too_large(room: u64) -> io::Error {
    io::Error::other(format!(
        "the content is larger than the {} MiB that there is room for",
        room >> 20
    ))
}

/// Content of a resource on its way into a staged file.
struct Content<'a> {
    fetcher: &'a Fetcher<'a>,
    resource: &'a Resource,
    staged: &'a Path,
    bytes_max: u64,
    writer: Writer,
    /// Number of bytes before they are unpacked.
    received: u64,
    /// Last request to systemd for more time.
    asked: Instant,
}

enum Writer {
    Plain(Box<Sink>),
    Gunzip(Box<MultiGzDecoder<Sink>>),
}

impl<'a> Content<'a> {
    fn create(
        fetcher: &'a Fetcher<'a>,
        resource: &'a Resource,
        staged: &'a Path,
        bytes_max: u64,
    ) -> io::Result<Self> {
        let file = File::create(staged)?;
        let free = FreeSpace::of(&file)?.available_bytes;
        // The small files of a config must also fit on a disk that has less than its reserve.
        let room = bytes_max.min(free - RESERVE_BYTES.min(free / 2));
        let hash = expected_hash(resource).map(|(function, _)| {
            Context::new(if function == "sha256" { &SHA256 } else { &SHA512 })
        });
        let sink = Sink { file, hash, bytes: 0, room };
        let writer = match &*resource.compression {
            "gzip" => Writer::Gunzip(Box::new(MultiGzDecoder::new(sink))),
            _ => Writer::Plain(Box::new(sink)),
        };
        Ok(Self {
            fetcher,
            resource,
            staged,
            bytes_max,
            writer,
            received: 0,
            asked: Instant::now(),
        })
    }

    fn sink(&self) -> &Sink {
        match &self.writer {
            Writer::Plain(sink) => sink,
            Writer::Gunzip(decoder) => decoder.get_ref(),
        }
    }
}

impl Transfer for Content<'_> {
    type Error = Failure;

    fn url(&self) -> &str {
        self.resource.url()
    }

    async fn request(
        &self,
        range: Option<(HeaderName, String)>,
    ) -> Result<StreamingResponse, Failure> {
        self.fetcher.open(self.resource, range).await
    }

    fn resumes_at(&self) -> u64 {
        if self.sink().hash.is_some() { self.received } else { 0 }
    }

    fn restart(&mut self, bytes: Option<u64>) -> Result<(), Failure> {
        info!(url = redacted(self.url()), bytes, "download started");
        if self.received > 0 {
            // The space of the old file counts as free.
            self.sink().file.set_len(0)?;
            // A new inode, because the old decoder still writes when it is dropped.
            std::fs::remove_file(self.staged)?;
            *self = Self::create(self.fetcher, self.resource, self.staged, self.bytes_max)?;
        }
        let room = self.sink().room;
        if bytes.is_some_and(|bytes| bytes > room) { Err(too_large(room).into()) } else { Ok(()) }
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        if self.asked.elapsed() > STALL_TIMEOUT {
            self.asked = Instant::now();
            ask_for_time();
        }
        self.received += bytes.len() as u64;
        Ok(match &mut self.writer {
            Writer::Plain(sink) => sink.write_all(bytes),
            Writer::Gunzip(decoder) => decoder.write_all(bytes),
        }?)
    }

    fn finish(&mut self) -> Result<(), Failure> {
        if let Writer::Gunzip(decoder) = &mut self.writer {
            decoder.try_finish()?;
        }
        let found = self.sink().hash.clone().map(|hash| hex::encode(hash.finish().as_ref()));
        match found.zip(expected_hash(self.resource)) {
            Some((found, (function, sum))) if !found.eq_ignore_ascii_case(sum) => {
                Err(Failure::WrongHash(format!("{function}-{found}")))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Returns the hash function and the sum of the config.
fn expected_hash(resource: &Resource) -> Option<(&str, &str)> {
    resource.verification.hash.as_deref()?.split_once('-')
}

/// File that counts and hashes its bytes.
struct Sink {
    file: File,
    hash: Option<Context>,
    bytes: u64,
    room: u64,
}

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes += bytes.len() as u64;
        if self.bytes > self.room {
            return Err(too_large(self.room));
        }
        self.hash.iter_mut().for_each(|hash| hash.update(bytes));
        self.file.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde_json::json;

    use super::*;
    use base::http::scripted::{Reply, ScriptedServer, origin};
    use base::net::MemoryNet;
    use base::sha256::Sha256;
    use base::tasks::Tasks;

    #[tokio::test(start_paused = true)]
    async fn download_resumes_only_if_a_hash_is_verified() {
        let verified = json!({"hash": format!("sha256-{}", hex::encode(Sha256::digest("abcd")))});
        for (verification, rest, has_range) in [
            (&verified, Reply::status(206, "", "cd"), true),
            (&verified, Reply::ok("abcd"), true),
            (&json!({}), Reply::ok("abcd"), false),
        ] {
            let net = MemoryNet::default();
            let tasks = Tasks::default();
            let root = tempfile::tempdir().unwrap();
            let cut = Reply::RawLast("HTTP/1.1 200 X\r\nContent-Length: 4\r\n\r\nab".to_owned());
            let server = ScriptedServer::start(&net, &origin(), &tasks, vec![cut, rest]).await;
            let staging = Staging::within(root.path()).unwrap();
            let mut fetcher = Fetcher::new(Arc::new(net), &staging);
            fetcher.web = fetcher.web.with_proxies(Proxies::default());
            let resource =
                json!({"source": "http://10.0.0.1:2379/a", "verification": verification});
            assert_eq!(
                fetcher.bytes(&Resource::deserialize(resource).unwrap()).await.unwrap(),
                b"abcd"
            );
            assert_eq!(server.requests()[1].contains("range: bytes=2-"), has_range);
        }
    }
}
