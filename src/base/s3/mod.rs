//! Objects in a store that speaks the protocol of Amazon S3.
//!
//! A long object is sent and read in parts, so that only one part is in memory. A failed or stopped
//! upload leaves no object and no parts. A busy store is asked again.
//!
//! **Not here:** the signatures, which are those of `rusty-s3`.

use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderValue, Method, StatusCode, header};
use md5::{Digest as _, Md5};
use percent_encoding::percent_decode_str;
use rusty_s3::{Credentials, S3Action, UrlStyle};

use crate::backoff::Backoff;
use crate::http::client::{HttpClient, HttpError, Request, Response};
use crate::http::web::redacted;
use crate::url::Url;

mod location;
mod responses;
#[cfg(test)]
mod tests;

pub use location::{Location, LocationError, SCHEME};

/// Size of a part in bytes. An object has at most 10,000 parts.
const PART_BYTES: usize = 16 << 20;
/// Timeout for a part, and for each other request.
const TIMEOUT: Duration = Duration::from_mins(5);
/// Timeout for the removal of an unfinished upload. A service manager waits 90 s after SIGTERM.
const ABORT_TIMEOUT: Duration = Duration::from_secs(30);
/// Most tries of a request, and the first and longest wait between them.
const TRIES_MAX: u32 = 6;
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(8));
/// Most pages of a listing, with usually 1,000 names each.
const PAGES_MAX: usize = 1_000;
/// Longest part of a refusal that is shown, in characters.
const REASON_CHARS_MAX: usize = 300;

/// A call to the store failed.
#[derive(Debug, thiserror::Error)]
pub enum S3Error {
    /// The name of the bucket or the address of the store is invalid.
    #[error("`{0}` is not the address of a bucket")]
    Address(String),
    /// No answer.
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("the store refused to {what}: {status} {reason}")]
    Refused {
        /// The refused action.
        what: &'static str,
        status: StatusCode,
        /// Beginning of its body.
        reason: String,
    },
    #[error("the server does not speak the S3 protocol")]
    Protocol,
    #[error("the listing has more than {PAGES_MAX} pages")]
    Endless,
    #[error("the upload was stopped")]
    Stopped,
    /// An upload has failed, and its removal too.
    #[error("the parts of an unfinished upload remain in the bucket")]
    Unfinished(#[source] Box<Self>),
}

/// Address of a bucket, and the key for it.
#[derive(Debug, Clone)]
pub struct S3Settings {
    /// Address of the store; that of Amazon if there is none.
    pub endpoint: Option<String>,
    pub region: String,
    /// Key and its secret.
    pub credentials: Credentials,
}

/// Extent of a listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    Children,
    /// The objects of all directories below.
    All,
}

/// Content of a directory, by the names in it.
#[derive(Debug, Default)]
pub struct Listing {
    /// Objects with their sizes in bytes, sorted.
    pub objects: Vec<(String, u64)>,
    /// Directories, each with a slash at its end.
    pub directories: Vec<String>,
}

const CONTENT_MD5: &str = "content-md5";

#[derive(Debug)]
pub struct Bucket {
    url: String,
    requests: rusty_s3::Bucket,
    credentials: Credentials,
    http: HttpClient,
}

impl Bucket {
    /// Describes a bucket. Nothing is sent.
    pub fn new(http: HttpClient, name: &str, settings: S3Settings) -> Result<Self, S3Error> {
        let S3Settings { endpoint, region, credentials } = settings;
        // Other stores usually have one hostname for all buckets. Amazon's certificates cover no dots.
        let in_path = endpoint.is_some() || name.contains('.');
        let style = if in_path { UrlStyle::Path } else { UrlStyle::VirtualHost };
        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        // Without a slash at its end, the name of the bucket would replace the last step of the path.
        let endpoint = format!("{}/", endpoint.trim_end_matches('/'));
        let bad = || S3Error::Address(format!("{}{name}", redacted(&endpoint)));
        let is_name = name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        if !is_name || endpoint.parse::<Url>().is_err() {
            return Err(bad());
        }
        let url = endpoint.parse().map_err(|_| bad())?;
        let bucket = rusty_s3::Bucket::new(url, style, name.to_owned(), region);
        Ok(Self {
            url: format!("{endpoint}{name}"),
            requests: bucket.map_err(|_| bad())?,
            credentials,
            http,
        })
    }

    /// Returns the store's URL, with the bucket's name as the first step of its path.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Sends a request to the signed address of an action, and again if the failure may pass.
    async fn send(
        &self,
        action: &impl S3Action<'_>,
        mut request: Request,
    ) -> Result<Response, S3Error> {
        if request.method == Method::POST && request.body.is_empty() {
            request = request.with(header::CONTENT_LENGTH, HeaderValue::from(0));
        }
        let (mut backoff, mut tries) = (Backoff::new(RETRY.0, RETRY.1), 1);
        loop {
            // Each plus stands for a space in the query, which some stores do not know.
            let signed = action.sign(TIMEOUT).as_str().replace('+', "%20");
            let bad = |_| S3Error::Address(redacted(&signed));
            let Url { origin, target } = signed.parse().map_err(bad)?;
            let signed = Request { target, ..request.clone() }.within(TIMEOUT);
            let answer = self.http.call(&origin, signed).await;
            let may_pass = match &answer {
                Ok(response) => is_busy(response.status),
                Err(error) => !error.nothing_was_sent(),
            };
            if !may_pass || tries == TRIES_MAX {
                return Ok(answer?);
            }
            tries += 1;
            tokio::time::sleep(backoff.next_wait()).await;
        }
    }

    async fn ask(
        &self,
        what: &'static str,
        method: Method,
        action: impl S3Action<'_>,
        body: Vec<u8>,
    ) -> Result<Response, S3Error> {
        let request = Request { body: body.into(), ..Request::new(method, "") };
        checked(what, self.send(&action, request).await?)
    }

    async fn upload(
        &self,
        what: &'static str,
        mut action: impl S3Action<'_>,
        body: Bytes,
    ) -> Result<Response, S3Error> {
        // A bucket with Object Lock takes no data without a checksum, and every store knows this one.
        let sum = STANDARD.encode(Md5::digest(&body));
        let value = HeaderValue::try_from(&sum).map_err(|_| S3Error::Protocol)?;
        action.headers_mut().insert(CONTENT_MD5, sum);

        let request = Request { body, ..Request::new(Method::PUT, "") };
        let request = request.with(header::HeaderName::from_static(CONTENT_MD5), value);
        checked(what, self.send(&action, request).await?)
    }

    /// Stores an object by one request. It must not be empty.
    pub async fn put_whole(&self, object: &str, bytes: Bytes) -> Result<(), S3Error> {
        let put = self.requests.put_object(Some(&self.credentials), object);
        self.upload("store an object", put, bytes).await.map(drop)
    }

    /// Stores an object like [`Self::put_whole`]. Returns `true` if the bucket keeps versions, so that a removal
    /// frees no room.
    pub async fn probe_versioning(&self, object: &str, bytes: Bytes) -> Result<bool, S3Error> {
        let put = self.requests.put_object(Some(&self.credentials), object);
        let response = self.upload("store an object", put, bytes).await?;
        Ok(response.headers.get("x-amz-version-id").is_some_and(|id| id.as_bytes() != b"null"))
    }

    /// Stores an object in parts, unless `stop` ends before.
    pub async fn put(&self, object: &str, bytes: &[u8], stop: impl Future) -> Result<(), S3Error> {
        let mut stop = pin!(stop);
        let create = self.requests.create_multipart_upload(Some(&self.credentials), object);
        let created = tokio::select! {
            biased;
            created = self.ask("begin an upload", Method::POST, create, Vec::new()) => created?,
            _ = &mut stop => return Err(S3Error::Stopped),
        };
        let created: responses::Upload = responses::parse(&created.body)?;
        let id = created.upload_id.as_str();
        let sent = tokio::select! {
            biased;
            _ = stop => Err(S3Error::Stopped),
            sent = self.put_parts(object, id, bytes) => sent,
        };
        let Err(error) = sent else { return Ok(()) };
        let abort = self.requests.abort_multipart_upload(Some(&self.credentials), object, id);
        let aborted = self.ask("drop an upload", Method::DELETE, abort, Vec::new());
        match tokio::time::timeout(ABORT_TIMEOUT, aborted).await {
            Ok(Ok(_) | Err(S3Error::Refused { status: StatusCode::NOT_FOUND, .. })) => Err(error),
            Ok(Err(_)) | Err(_) => Err(S3Error::Unfinished(Box::new(error))),
        }
    }

    async fn put_parts(&self, object: &str, id: &str, bytes: &[u8]) -> Result<(), S3Error> {
        let mut tags = Vec::new();
        for (number, bytes) in (1..=u16::MAX).zip(bytes.chunks(PART_BYTES)) {
            let part = self.requests.upload_part(Some(&self.credentials), object, number, id);
            let response = self.upload("store a part", part, bytes.to_vec().into()).await?;
            let tag = response.headers.get(header::ETAG).and_then(|tag| tag.to_str().ok());
            tags.push(tag.ok_or(S3Error::Protocol)?.to_owned());
        }
        let tags = tags.iter().map(String::as_str);
        let complete =
            self.requests.complete_multipart_upload(Some(&self.credentials), object, id, tags);
        let list = complete.clone().body().map_err(|_| S3Error::Protocol)?;
        let request = Request::new(Method::POST, "").with_body("text/xml", list);
        let response = checked("complete an upload", self.send(&complete, request).await?)?;
        // A failure may come after the status 200 was sent.
        let body = String::from_utf8_lossy(&response.body);
        if body.contains("<Error") {
            return Err(refused("complete an upload", response.status, &body));
        }
        Ok(())
    }

    /// Returns the names of the objects in a directory, sorted. `folder` is empty or ends with a slash.
    pub async fn list(&self, folder: &str) -> Result<Vec<String>, S3Error> {
        let Listing { objects, .. } = self.listing(folder, Depth::Children).await?;
        Ok(objects.into_iter().map(|(name, _)| name).collect())
    }

    /// Lists a directory. `folder` is empty or ends with a slash.
    pub async fn listing(&self, folder: &str, depth: Depth) -> Result<Listing, S3Error> {
        let (mut all, mut next) = (Listing::default(), None::<String>);
        for _ in 0..PAGES_MAX {
            let mut list = self.requests.list_objects_v2(Some(&self.credentials));
            list.with_prefix(folder);
            if depth == Depth::Children {
                list.with_delimiter("/");
            }
            if let Some(next) = next.take() {
                list.with_continuation_token(next);
            }

            let page = self.ask("list objects", Method::GET, list, Vec::new()).await?;
            // The parser takes any other page for an empty listing.
            if !String::from_utf8_lossy(&page.body).contains("<ListBucket") {
                return Err(S3Error::Protocol);
            }
            let page: responses::Page = responses::parse(&page.body)?;
            let objects = page.contents.iter();
            all.objects.extend(objects.filter_map(|it| Some((name_in(folder, &it.key)?, it.size))));
            let below = page.common_prefixes.iter();
            all.directories.extend(below.filter_map(|it| name_in(folder, &it.prefix)));

            next = page.next_continuation_token.filter(|token| !token.is_empty());
            if next.is_none() {
                all.objects.sort();
                return Ok(all);
            }
        }
        Err(S3Error::Endless)
    }

    /// Reads an object, or a range of it that is not empty, by one request. Returns `None` if there is no such object.
    pub async fn read(
        &self,
        object: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<Bytes>, S3Error> {
        let get = self.requests.get_object(Some(&self.credentials), object);
        let mut request = Request::get("");
        if let Some(Range { start, end }) = range {
            let range = format!("bytes={start}-{}", end.saturating_sub(1)).parse();
            request = request.with(header::RANGE, range.map_err(|_| S3Error::Protocol)?);
        }

        let response = self.send(&get, request).await?;
        // A missing bucket and a wrong endpoint have the same status.
        let is_missing = response.status == StatusCode::NOT_FOUND
            && String::from_utf8_lossy(&response.body).contains("NoSuchKey");
        match response.status {
            _ if is_missing => Ok(None),
            StatusCode::RANGE_NOT_SATISFIABLE => Ok(Some(Bytes::new())),
            _ => Ok(Some(checked("read an object", response)?.body)),
        }
    }

    pub async fn remove(&self, object: &str) -> Result<(), S3Error> {
        let delete = self.requests.delete_object(Some(&self.credentials), object);
        self.ask("remove an object", Method::DELETE, delete, Vec::new()).await.map(drop)
    }

    /// Reads an object, and gives its parts to `write`, in order.
    pub async fn get<E: From<S3Error>>(
        &self,
        object: &str,
        mut write: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut at = 0;
        loop {
            let get = self.requests.get_object(Some(&self.credentials), object);
            let range = format!("bytes={at}-{}", at + PART_BYTES - 1);
            let range = range.parse().map_err(|_| S3Error::Protocol)?;
            let request = Request::get("").with(header::RANGE, range);
            let response = self.send(&get, request).await?;
            if response.status == StatusCode::RANGE_NOT_SATISFIABLE {
                return Ok(());
            }
            let response = checked("read an object", response)?;
            write(&response.body)?;
            at += response.body.len();
            // Some stores send a part with the status 200, so only the header tells it from the whole.
            let is_part = response.headers.contains_key(header::CONTENT_RANGE);
            if !is_part || response.body.len() < PART_BYTES {
                return Ok(());
            }
        }
    }
}

/// Returns the name that a listed key has in `folder`. Stores send a key encoded like a form, encoded
/// like a path, or as it is, and not all of them say which.
fn name_in(folder: &str, key: &str) -> Option<String> {
    let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let readings = [decoded(&key.replace('+', " ")), decoded(key), key.to_owned()];
    readings.iter().find_map(|key| key.strip_prefix(folder)).map(str::to_owned)
}

/// Returns `true` for the statuses after which Amazon's clients try again.
const fn is_busy(status: StatusCode) -> bool {
    matches!(status.as_u16(), 429 | 500 | 502 | 503 | 504)
}

fn checked(what: &'static str, response: Response) -> Result<Response, S3Error> {
    if response.status.is_success() {
        return Ok(response);
    }
    Err(refused(what, response.status, &String::from_utf8_lossy(&response.body)))
}

fn refused(what: &'static str, status: StatusCode, body: &str) -> S3Error {
    let between = |tag: &str| {
        let (_, rest) = body.split_once(&format!("<{tag}>"))?;
        rest.split_once('<').map(|(text, _)| text.to_owned())
    };
    let reason = between("Message").or_else(|| between("Code")).unwrap_or_default();
    S3Error::Refused { what, status, reason: reason.chars().take(REASON_CHARS_MAX).collect() }
}
