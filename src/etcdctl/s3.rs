//! Objects in a store that speaks the protocol of Amazon S3.
//!
//! A long object is sent and read in parts, so that only one part is in memory. A failed upload leaves no
//! object and no parts.
//!
//! **Not here:** the signatures, which are those of `rusty-s3`, and retries.

use std::io;
use std::time::Duration;

use http::{Method, StatusCode, header};
use rusty_s3::actions::{CreateMultipartUpload, ListObjectsV2};
use rusty_s3::{Credentials, S3Action, UrlStyle};

use base::http::client::{HttpClient, HttpError, Request, Response};
use base::url::{Url, UrlError};

/// Size of a part in bytes. An object has at most 10,000 parts.
const PART_BYTES: usize = 16 << 20;
/// Time limit for a part, and for each other request.
const DEADLINE: Duration = Duration::from_mins(5);
/// Longest part of a refusal that is shown, in characters.
const REASON_CHARS_MAX: usize = 300;

/// A call to the store failed.
#[derive(Debug, thiserror::Error)]
pub enum S3Error {
    /// The name of the bucket or the address of the store is invalid.
    #[error("`{0}` is not the address of a bucket")]
    Address(String),
    /// The signed address cannot be used.
    #[error("cannot use the address of the store")]
    Url(#[from] UrlError),
    /// No answer.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// The store refused.
    #[error("the store refused to {what}: {status} {reason}")]
    Refused {
        /// The refused action.
        what: &'static str,
        /// Status of the response.
        status: StatusCode,
        /// Beginning of its body.
        reason: String,
    },
    /// The response is not that of S3.
    #[error("the server does not speak the protocol of S3")]
    Protocol,
    /// The local side of a transfer failed.
    #[error(transparent)]
    Local(#[from] io::Error),
}

/// Address of a bucket, and the key for it.
#[derive(Debug, Clone)]
pub struct S3Settings {
    /// Address of the store; that of Amazon if there is none.
    pub endpoint: Option<String>,
    /// Region.
    pub region: String,
    /// Key and its secret.
    pub credentials: Credentials,
}

/// A bucket.
#[derive(Debug)]
pub struct Bucket {
    requests: rusty_s3::Bucket,
    credentials: Credentials,
    http: HttpClient,
}

impl Bucket {
    /// Describes a bucket. Nothing is sent.
    pub fn new(http: HttpClient, name: &str, settings: S3Settings) -> Result<Self, S3Error> {
        let S3Settings { endpoint, region, credentials } = settings;
        // Other stores usually have one host name for all buckets.
        let style = if endpoint.is_some() { UrlStyle::Path } else { UrlStyle::VirtualHost };
        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let bad = || S3Error::Address(format!("{endpoint} {name}"));
        let url = endpoint.parse().map_err(|_| bad())?;
        let bucket = rusty_s3::Bucket::new(url, style, name.to_owned(), region);
        Ok(Self { requests: bucket.map_err(|_| bad())?, credentials, http })
    }

    /// Sends a request to the signed address of an action.
    async fn send(
        &self,
        action: &impl S3Action<'_>,
        request: Request,
    ) -> Result<Response, S3Error> {
        let Url { origin, target } = action.sign(DEADLINE).as_str().parse()?;
        let request = Request { target, ..request }.within(DEADLINE);
        Ok(self.http.call(&origin, request).await?)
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

    /// Stores an object of `size` bytes. `read` returns the bytes at a position.
    pub async fn put(
        &self,
        object: &str,
        size: u64,
        read: impl Fn(u64, usize) -> io::Result<Vec<u8>>,
    ) -> Result<(), S3Error> {
        let create = self.requests.create_multipart_upload(Some(&self.credentials), object);
        let created = self.ask("begin an upload", Method::POST, create, Vec::new()).await?;
        let created = CreateMultipartUpload::parse_response(&created.body);
        let created = created.map_err(|_| S3Error::Protocol)?;
        let id = created.upload_id();
        let sent = self.put_parts(object, id, size, read).await;
        if sent.is_err() {
            let abort = self.requests.abort_multipart_upload(Some(&self.credentials), object, id);
            if let Err(error) = self.ask("drop an upload", Method::DELETE, abort, Vec::new()).await
            {
                tracing::warn!(%error, object, "the parts of a failed upload remain");
            }
        }
        sent
    }

    async fn put_parts(
        &self,
        object: &str,
        id: &str,
        size: u64,
        read: impl Fn(u64, usize) -> io::Result<Vec<u8>>,
    ) -> Result<(), S3Error> {
        let mut tags = Vec::new();
        let (mut at, mut number) = (0, 1);
        while at < size {
            let length = usize::try_from(size - at).unwrap_or(PART_BYTES).min(PART_BYTES);
            let part = self.requests.upload_part(Some(&self.credentials), object, number, id);
            let response = self.ask("store a part", Method::PUT, part, read(at, length)?).await?;
            let tag = response.headers.get(header::ETAG).and_then(|tag| tag.to_str().ok());
            tags.push(tag.ok_or(S3Error::Protocol)?.to_owned());
            at += length as u64;
            number += 1;
        }
        let tags = tags.iter().map(String::as_str);
        let complete =
            self.requests.complete_multipart_upload(Some(&self.credentials), object, id, tags);
        let list = complete.clone().body();
        let request = Request::new(Method::POST, "").with_body("text/xml", list);
        let response = checked("complete an upload", self.send(&complete, request).await?)?;
        // A failure may come after the status 200 was sent.
        let body = String::from_utf8_lossy(&response.body);
        if body.contains("<Error>") {
            return Err(refused("complete an upload", response.status, &body));
        }
        Ok(())
    }

    /// Returns the names of all objects with this beginning, sorted.
    pub async fn list(&self, prefix: &str) -> Result<Vec<String>, S3Error> {
        let (mut names, mut next) = (Vec::new(), None::<String>);
        loop {
            let mut list = self.requests.list_objects_v2(Some(&self.credentials));
            list.with_prefix(prefix);
            if let Some(next) = next.take() {
                list.with_continuation_token(next);
            }
            let page = self.ask("list objects", Method::GET, list, Vec::new()).await?;
            let page = ListObjectsV2::parse_response(&page.body).map_err(|_| S3Error::Protocol)?;
            names.extend(page.contents.into_iter().map(|object| object.key));
            next = page.next_continuation_token;
            if next.is_none() {
                names.sort();
                return Ok(names);
            }
        }
    }

    /// Removes an object.
    pub async fn remove(&self, object: &str) -> Result<(), S3Error> {
        let delete = self.requests.delete_object(Some(&self.credentials), object);
        self.ask("remove an object", Method::DELETE, delete, Vec::new()).await.map(drop)
    }

    /// Reads an object, and gives its parts to `write`, in order.
    pub async fn get(
        &self,
        object: &str,
        mut write: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), S3Error> {
        let mut at = 0;
        loop {
            let get = self.requests.get_object(Some(&self.credentials), object);
            let range = format!("bytes={at}-{}", at + PART_BYTES - 1);
            let range = range.parse().map_err(|_| S3Error::Protocol)?;
            let request = Request::get("").with(header::RANGE, range);
            let response = self.send(&get, request).await?;
            if at > 0 && response.status == StatusCode::RANGE_NOT_SATISFIABLE {
                return Ok(());
            }
            let response = checked("read an object", response)?;
            write(&response.body)?;
            at += response.body.len();
            if response.status != StatusCode::PARTIAL_CONTENT || response.body.len() < PART_BYTES {
                return Ok(());
            }
        }
    }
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::{Arc, Mutex};

    use axum::Router;
    use axum::body::{Bytes, to_bytes};
    use axum::extract::State;

    use super::*;
    use base::http::listen;
    use base::net::{Address, MemoryNet, Net as _};
    use base::tasks::Tasks;

    /// Objects and unfinished parts of a small store.
    #[derive(Debug, Default)]
    struct Store {
        objects: BTreeMap<String, Vec<u8>>,
        parts: BTreeMap<u32, Vec<u8>>,
        refuses_part: Option<u32>,
    }
    type Shared = Arc<Mutex<Store>>;

    async fn serve(
        State(store): State<Shared>,
        request: http::Request<axum::body::Body>,
    ) -> http::Response<axum::body::Body> {
        let (head, body) = request.into_parts();
        let body: Bytes = to_bytes(body, usize::MAX).await.unwrap();
        let query: BTreeMap<String, String> =
            form_urlencoded::parse(head.uri.query().unwrap().as_bytes()).into_owned().collect();
        assert!(query.contains_key("X-Amz-Signature"), "each request is signed");
        let object = head.uri.path().trim_start_matches("/backups").trim_start_matches('/');
        let mut store = store.lock().unwrap();
        let response = http::Response::builder();
        let xml = |text: String| http::Response::new(text.into());
        match (head.method.as_str(), query.get("partNumber")) {
            ("POST", None) if query.contains_key("uploads") => xml(
                "<InitiateMultipartUploadResult><UploadId>7</UploadId></InitiateMultipartUploadResult>"
                    .to_owned(),
            ),
            ("POST", None) => {
                let whole = std::mem::take(&mut store.parts).into_values().flatten().collect();
                store.objects.insert(object.to_owned(), whole);
                xml("<CompleteMultipartUploadResult/>".to_owned())
            }
            ("PUT", Some(number)) => {
                let number = number.parse().unwrap();
                if store.refuses_part == Some(number) {
                    let text = "<Error><Code>QuotaExceeded</Code><Message>full</Message></Error>";
                    return response.status(403).body(text.into()).unwrap();
                }
                store.parts.insert(number, body.to_vec());
                response.header("ETag", format!("\"{number}\"")).body(Vec::new().into()).unwrap()
            }
            ("DELETE", None) => {
                if query.contains_key("uploadId") {
                    store.parts.clear();
                } else {
                    store.objects.remove(object);
                }
                response.status(204).body(Vec::new().into()).unwrap()
            }
            ("GET", None) if query.contains_key("list-type") => {
                let names = store.objects.keys().filter(|name| name.starts_with(&query["prefix"]));
                let names = names.map(|name| {
                    format!(
                        "<Contents><Key>{name}</Key><LastModified>x</LastModified><ETag>x</ETag>\
                         <Size>1</Size></Contents>"
                    )
                });
                xml(format!(
                    "<ListBucketResult><MaxKeys>1000</MaxKeys>{}</ListBucketResult>",
                    names.collect::<String>()
                ))
            }
            ("GET", None) => {
                let range = head.headers[header::RANGE].to_str().unwrap();
                let (begin, end) =
                    range.strip_prefix("bytes=").unwrap().split_once('-').unwrap();
                let (begin, end): (usize, usize) = (begin.parse().unwrap(), end.parse().unwrap());
                let Some(all) = store.objects.get(object) else {
                    return response.status(404).body("<Code>NoSuchKey</Code>".into()).unwrap();
                };
                if begin >= all.len() {
                    return response.status(416).body(Vec::new().into()).unwrap();
                }
                let part = all[begin..all.len().min(end + 1)].to_vec();
                response.status(206).body(part.into()).unwrap()
            }
            other => panic!("{other:?}"),
        }
    }

    async fn bucket(store: &Shared, tasks: &Tasks) -> Bucket {
        let net = Arc::new(MemoryNet::default());
        let address = Address::Tcp(([127, 0, 0, 1], 9000).into());
        let router = Router::new().fallback(serve).with_state(store.clone());
        listen::serve(net.bind(&address).await.unwrap(), router, tasks);
        let settings = S3Settings {
            endpoint: Some("http://127.0.0.1:9000".to_owned()),
            region: "eu-west-1".to_owned(),
            credentials: Credentials::new("key", "secret"),
        };
        Bucket::new(HttpClient::new(net), "backups", settings).unwrap()
    }

    #[tokio::test]
    async fn long_object_goes_and_comes_in_parts() {
        let (store, tasks) = (Shared::default(), Tasks::default());
        let bucket = bucket(&store, &tasks).await;
        for size in [2 * PART_BYTES + 5, PART_BYTES] {
            let bytes: Vec<u8> = (0..size).map(|at| u8::try_from(at % 251).unwrap()).collect();
            let read = |at, length| {
                let at = usize::try_from(at).unwrap();
                Ok(bytes[at..at + length].to_vec())
            };
            bucket.put("a/1.db", size as u64, read).await.unwrap();
            let mut back = Vec::new();
            let write = |part: &[u8]| {
                back.extend_from_slice(part);
                Ok(())
            };
            bucket.get("a/1.db", write).await.unwrap();
            assert!(back == bytes, "{size} bytes come back");
        }
        assert_eq!(bucket.list("a/").await.unwrap(), ["a/1.db"]);
        bucket.remove("a/1.db").await.unwrap();
        assert!(bucket.list("a/").await.unwrap().is_empty());
        let missing = bucket.get("a/1.db", |_| Ok(())).await.unwrap_err().to_string();
        assert_eq!(missing, "the store refused to read an object: 404 Not Found NoSuchKey");
    }

    #[tokio::test]
    async fn failed_upload_leaves_nothing() {
        let (store, tasks) = (Shared::default(), Tasks::default());
        store.lock().unwrap().refuses_part = Some(2);
        let bucket = bucket(&store, &tasks).await;
        let read = |_, length| Ok(vec![0; length]);
        let failed = bucket.put("a", 20 << 20, read).await.unwrap_err().to_string();
        assert_eq!(failed, "the store refused to store a part: 403 Forbidden full");
        let store = store.lock().unwrap();
        assert!(store.parts.is_empty() && store.objects.is_empty());
    }
}
