//! Gives an image to one member, which passes it on. Each chunk that has arrived stays, so a second attempt sends the rest.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io::{self, BufReader};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use tokio::sync::mpsc;

use crate::stack::building::archive;
use crate::stack::building::builder::{BuildError, Built};
use base::http::client::{HttpClient, HttpError, Request};
use base::net::Net;
use base::tasks::blocking;
use base::url::Origin;
use fleet_api::wire::built::{self, ImageManifest, ImageRequest, PACKED_BYTES_MAX};
use fleet_api::wire::events::printable;
use rpc::calls::CALL_TIMEOUT;

/// Chunks that are on their way at once.
const CHUNKS_AT_ONCE: usize = 3;
const QUESTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a chunk: enough for an uplink of 400 kbit/s.
const CHUNK_TIMEOUT: Duration = Duration::from_mins(5);
/// Timeout for the copy on a second member.
const KEEP_TIMEOUT: Duration = Duration::from_mins(30);

#[derive(Debug, thiserror::Error)]
pub(super) enum UploadError {
    #[error(transparent)]
    Builder(#[from] BuildError),
    #[error("cannot read the saved image")]
    Archive(#[source] io::Error),
    #[error(transparent)]
    Connection(io::Error),
    #[error("{0}")]
    Refused(String),
}

#[derive(Debug)]
pub(super) struct Upload {
    http: HttpClient,
}

/// Bytes that a member has been sent, and those of the image so far.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tally {
    pub(super) sent: u64,
    pub(super) whole: u64,
}

impl Upload {
    pub(super) fn to(member: Arc<dyn Net>) -> Self {
        Self { http: HttpClient::new(member).with_connect_deadline(CALL_TIMEOUT) }
    }

    /// Returns `None` if the member lacks what the request names.
    async fn call(&self, request: Request) -> Result<Option<Vec<u8>>, UploadError> {
        let answer = async {
            let mut response = self.http.open(&Origin::tcp("member", 80), request).await?;
            let body =
                tokio::time::timeout(QUESTION_TIMEOUT, response.rest(PACKED_BYTES_MAX)).await;
            Ok((response.status, body.unwrap_or(Ok([].as_slice().into()))?))
        };
        match answer.await {
            Ok((StatusCode::OK, body)) => Ok(Some(body.into())),
            Ok((StatusCode::NOT_FOUND, _)) => Ok(None),
            Ok((status, body)) if body.is_empty() => Err(UploadError::Refused(status.to_string())),
            Ok((_, body)) => Err(UploadError::Refused(printable(&String::from_utf8_lossy(&body)))),
            Err(HttpError::Connect { source, .. } | HttpError::NoAnswer { source, .. }) => {
                Err(UploadError::Connection(source))
            }
            Err(error @ HttpError::Malformed { .. }) => {
                Err(UploadError::Connection(io::Error::other(error)))
            }
        }
    }

    /// Returns the digest of the image, once two members have it. `deployed` may be the same image, which spares its
    /// archive.
    pub(super) async fn run(
        &self,
        built: &Built<'_>,
        deployed: Option<&str>,
        progress: &dyn Fn(Tally),
    ) -> Result<String, UploadError> {
        if let Some(image) = deployed {
            let read = ImageRequest::Read { image, chunk: image }.request();
            let packed = self.call(read.within(QUESTION_TIMEOUT)).await?;
            let manifest =
                packed.and_then(|packed| ImageManifest::parse(&built::unpack(image, &packed)?));
            if manifest.is_some_and(|it| it.is_built_as(&built.id))
                && self.keep(image).await.is_ok()
            {
                return Ok(image.to_owned());
            }
        }

        let image = self.send(built, progress).await?;
        self.keep(&image).await.map(|()| image)
    }

    async fn keep(&self, image: &str) -> Result<(), UploadError> {
        let keep = ImageRequest::Keep { image, restored: None }.request().within(KEEP_TIMEOUT);
        self.call(keep)
            .await?
            .map(drop)
            .ok_or_else(|| UploadError::Refused("it has lost a part".to_owned()))
    }

    async fn send(
        &self,
        built: &Built<'_>,
        progress: &dyn Fn(Tally),
    ) -> Result<String, UploadError> {
        let (archive, _program) = built.save()?;
        let ((sender, mut chunks), id) = (mpsc::channel(1), built.id.clone());
        let cut = blocking(move || {
            archive::cut(BufReader::new(archive), &id, |digest, chunk| {
                sender
                    .blocking_send((digest.to_owned(), chunk))
                    .map_err(|_| io::ErrorKind::BrokenPipe.into())
            })
        });

        let (tally, seen) = (Cell::new(Tally::default()), RefCell::new(BTreeSet::new()));
        let offer = async |(digest, chunk): (String, Vec<u8>)| {
            let (whole, is_new) = (chunk.len() as u64, seen.borrow_mut().insert(digest.clone()));
            let sent = if is_new { self.send_chunk(&digest, chunk).await? } else { 0 };
            tally.update(|before| Tally { sent: before.sent + sent, whole: before.whole + whole });
            progress(tally.get());
            Ok(())
        };
        let chunks = stream::poll_fn(move |context| chunks.poll_recv(context));
        let all = chunks.map(offer).buffer_unordered(CHUNKS_AT_ONCE).try_collect::<()>();

        let (image, ()) = tokio::try_join!(async { cut.await.map_err(UploadError::Archive) }, all)?;
        Ok(image)
    }

    /// Returns the number of the bytes that were needed.
    async fn send_chunk(&self, digest: &str, chunk: Vec<u8>) -> Result<u64, UploadError> {
        // The question may wait behind other chunks.
        if self.call(ImageRequest::Has(digest).request().within(CHUNK_TIMEOUT)).await?.is_some() {
            return Ok(0);
        }
        let packed = blocking(move || built::pack(&chunk)).await;
        let (bytes, put) =
            (packed.len() as u64, ImageRequest::Put(digest).request().within(CHUNK_TIMEOUT));
        self.call(put.with_body("application/zstd", packed)).await.map(|_| bytes)
    }
}
