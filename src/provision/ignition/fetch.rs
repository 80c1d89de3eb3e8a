//! Fetches a resource into a file as a stream: unpacks it, and verifies its hash.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flate2::write::MultiGzDecoder;
use http::header::{ACCEPT, CONTENT_LENGTH, HeaderName, LOCATION};
use ring::digest::{Context, SHA256, SHA512};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::boot::ask_for_time;
use super::error::{IgnitionError, at, refuse};
use super::staging::Staging;
use crate::wire::ignition::config::{Ignition, Resource};
use crate::wire::ignition::{CONFIG_BYTES_MAX, data_url};
use base::backoff::Backoff;
use base::exit::chain;
use base::file_error::failed;
use base::hex::hex;
use base::http::client::StreamingResponse;
use base::http::proxy::Proxies;
use base::http::web::{WebClient, WebError, WebRequest, redacted, redirect};
use base::net::Net;
use base::net::tls::{Authorities, ClientTls, ClientTlsOptions};

const AGENT: &str = concat!("corebox/", env!("CARGO_PKG_VERSION"));

/// Servers of configs choose the version of the specification by this.
const ACCEPTED: &str = "application/vnd.coreos.ignition+json;version=3.6.0, */*;q=0.1";

/// Time limit for the headers, unless the config has one.
const HEADERS_DEADLINE: Duration = Duration::from_secs(10);
/// Time limit for each piece of a body.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Time after which a failed download is not tried again, unless the config has `httpTotal`.
const PATIENCE: Duration = Duration::from_mins(5);
/// Longest time limit that a config can set.
const DEADLINE_MAX: Duration = Duration::from_hours(24);
const FIRST_WAIT: Duration = Duration::from_millis(100);
const LONGEST_WAIT: Duration = Duration::from_secs(5);

/// Space that a download leaves free, in bytes.
const RESERVE_BYTES: u64 = 64 << 20;

/// Failed attempt.
enum Failure {
    Passing(String),
    Final(String),
}

impl From<WebError> for Failure {
    fn from(error: WebError) -> Self {
        let is_passing = matches!(error, WebError::NoAnswer { .. });
        if is_passing { Self::Passing(chain(&error)) } else { Self::Final(chain(&error)) }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        let is_gzip =
            [io::ErrorKind::InvalidInput, io::ErrorKind::UnexpectedEof, io::ErrorKind::WriteZero]
                .contains(&error.kind());
        Self::Final(if is_gzip {
            "the content is not gzip, or is cut off".to_owned()
        } else {
            error.to_string()
        })
    }
}

/// Returns the name of a scheme that cannot be fetched as an error.
pub(super) fn check_scheme(resource: &Resource) -> Result<(), String> {
    match &*resource.scheme() {
        "" | "data" | "http" | "https" => Ok(()),
        other => Err(format!("the scheme `{other}` of `{}`", redacted(resource.url()))),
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

    /// Uses the time limits, proxies and authorities of a config from now on.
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
        let (plain, mut bundle) = (self.web.with_tls(ClientTls::default()), Vec::new());
        for (number, resource) in security.tls.certificate_authorities.iter().enumerate() {
            let place = format!("ignition.security.tls.certificateAuthorities.{number}");
            bundle.extend(self.bytes(resource).await.map_err(at("authority", &place))?);
            bundle.push(b'\n');
            let authorities = Authorities::SystemAnd(self.staging.put(Path::new("/"), &bundle)?);
            let tls =
                ClientTls::new(ClientTlsOptions { authorities, ..ClientTlsOptions::default() });
            if tls.check().is_err() {
                return refuse("it has no certificate in PEM").map_err(at("authority", &place));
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
        check_scheme(resource).map_err(IgnitionError::Unsupported)?;
        let (staged, began) = (self.staging.name_for(path), Instant::now());
        let total = seconds(self.settings.timeouts.http_total);
        let (mut backoff, mut last) = (Backoff::new(FIRST_WAIT, LONGEST_WAIT), String::new());
        let attempts = async {
            loop {
                match self.attempt(resource, &staged, bytes_max).await {
                    Ok(()) => return Ok(()),
                    Err(Failure::Passing(why)) if total.is_some() || began.elapsed() < PATIENCE => {
                        if std::mem::replace(&mut last, why) != last {
                            warn!(why = last, "download failed; retrying");
                        }
                        sleep(backoff.next_wait()).await;
                    }
                    Err(Failure::Passing(why) | Failure::Final(why)) => return refuse(why),
                }
            }
        };
        match timeout(total.unwrap_or(DEADLINE_MAX), attempts).await {
            Ok(fetched) => fetched.map(|()| staged),
            Err(_) if last.is_empty() => {
                refuse(format!("`{}` takes longer than `httpTotal`", redacted(resource.url())))
            }
            Err(_) => refuse(format!("`httpTotal` has passed: {last}")),
        }
    }

    async fn attempt(
        &self,
        resource: &Resource,
        staged: &Path,
        bytes_max: u64,
    ) -> Result<(), Failure> {
        let file = File::create(staged)?;
        let disk = rustix::fs::fstatvfs(&file).map_err(io::Error::from)?;
        let free = disk.f_bavail * disk.f_frsize;
        let room = bytes_max.min(free - RESERVE_BYTES.min(free / 2));
        let expected = resource.verification.hash.as_deref().and_then(|hash| hash.split_once('-'));
        let hash = expected.map(|(function, _)| {
            Context::new(if function == "sha256" { &SHA256 } else { &SHA512 })
        });
        let mut sink = Sink { file, hash, bytes: 0, room };
        if resource.compression == "gzip" {
            let mut gunzip = MultiGzDecoder::new(&mut sink);
            self.copy(resource, &mut gunzip, room).await?;
            gunzip.try_finish()?;
        } else {
            self.copy(resource, &mut sink, room).await?;
        }
        match sink.hash.map(|hash| hex(hash.finish().as_ref())).zip(expected) {
            Some((found, (function, sum))) if !found.eq_ignore_ascii_case(sum) => {
                Err(Failure::Final(format!(
                    "the content has the hash {function}-{found}, which is not the one of the config"
                )))
            }
            Some(_) | None => Ok(()),
        }
    }

    async fn copy(
        &self,
        resource: &Resource,
        to: &mut impl Write,
        room: u64,
    ) -> Result<(), Failure> {
        let url = resource.url();
        match &*resource.scheme() {
            "" => return Ok(()),
            "data" => {
                return Ok(to.write_all(
                    &data_url::decode(url).map_err(|why| Failure::Final(why.to_owned()))?,
                )?);
            }
            _ => {}
        }
        let mut response = self.open(resource).await?;
        let length = response
            .headers
            .get(CONTENT_LENGTH)
            .and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
        info!(url = redacted(url), bytes = length, "download started");
        if length.is_some_and(|length| length > room) {
            return Err(too_large(room).into());
        }
        let (silent, mut asked) = (
            |_| Failure::Passing(format!("`{}` has fallen silent", redacted(url))),
            Instant::now(),
        );
        while let Some(chunk) = timeout(SILENCE_MAX, response.chunk())
            .await
            .map_err(silent)?
            .map_err(|it| WebError::of(url, it))?
        {
            to.write_all(&chunk)?;
            if asked.elapsed() > SILENCE_MAX {
                asked = Instant::now();
                ask_for_time();
            }
        }
        Ok(())
    }

    /// Returns a response with the content. The headers of the config do not follow a redirect.
    async fn open(&self, resource: &Resource) -> Result<StreamingResponse, Failure> {
        let mut request = WebRequest::get(resource.url().replace(' ', "%20"));
        for (name, value) in
            resource.http_headers.iter().filter_map(|it| Some((&it.name, it.value.clone()?)))
        {
            let name = HeaderName::try_from(name)
                .map_err(|_| Failure::Final(format!("`{name}` cannot be a header")))?;
            request.headers.push((name, value));
        }
        let deadline = self.settings.timeouts.http_response_headers;
        let deadline =
            deadline.map_or(HEADERS_DEADLINE, |given| seconds(Some(given)).unwrap_or(PATIENCE));
        let mut redirects = 0;
        loop {
            if request.headers.iter().all(|(name, _)| name != ACCEPT) {
                request.headers.push((ACCEPT, ACCEPTED.to_owned()));
            }
            ask_for_time();
            let response = self.web.open(&request, deadline).await?;
            let location = response.headers.get(LOCATION).and_then(|it| it.to_str().ok());
            let refusal = format!(
                "`{}` answers with status {}",
                redacted(&request.url),
                response.status.as_u16()
            );
            match (response.status.as_u16(), location) {
                (200 | 204, _) => return Ok(response),
                (301..=303 | 307 | 308, Some(location)) => {
                    redirects += 1;
                    request = WebRequest::get(
                        redirect(&request.url, location, redirects).map_err(WebError::from)?.url,
                    );
                }
                (429 | 500.., _) => return Err(Failure::Passing(refusal)),
                _ => return Err(Failure::Final(refusal)),
            }
        }
    }
}

/// Converts a time limit of a config. Zero is none.
fn seconds(given: Option<i64>) -> Option<Duration> {
    let seconds = u64::try_from(given?).ok().filter(|seconds| *seconds > 0)?;
    Some(Duration::from_secs(seconds).min(DEADLINE_MAX))
}

fn too_large(room: u64) -> io::Error {
    io::Error::other(format!(
        "the content is larger than the {} MiB that there is room for",
        room >> 20
    ))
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
