//! Answers the requests for images on a member, and decides who may make them.
//!
//! | client | it may |
//! |---|---|
//! | a machine with the secret, and an admin's call | all |
//! | a worker | read the images of its units, and those that an order tells it to pull |

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use http::StatusCode;
use tokio::sync::{Mutex, Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::error::{BackupError, Result, refused};
use crate::images::chunks::{Chunk, Chunks, Origin};
use crate::images::members::{self, MemberClient};
use crate::images::unneeded::Unneeded;
use crate::order::{Order, Step};
use crate::place::server::Server;
use crate::place::{Kind, has_bucket, unread};
use crate::store::Store;
use base::tasks::Tasks;
use fleet_api::wire::built::{self, CHUNK_BYTES, ImageRequest, PACKED_BYTES_MAX};
use rpc::members_http::MembersClient;
use rpc::wire::backups::ORDERS;
use rpc::wire::prefixes::FLEET;
use rpc::wire::trust::{GRANTS, Grant};

/// Chunks that are in memory at once for clients, and on their way from an admin.
const READS_MAX: usize = 8;
const UPLOADS_MAX: usize = 6;
/// Time after which a read goes on without its turn, since the clients that have the turns may be dead.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);
const UPLOAD_TIMEOUT: Duration = Duration::from_mins(5);
const STORE_TIMEOUT: Duration = Duration::from_secs(8);
/// Time for which a worker waits for its grant. The engine writes that right after the unit's machine.
const GRANT_TIMEOUT: Duration = Duration::from_secs(2);
const GRANT_INTERVAL: Duration = Duration::from_millis(100);

/// Images of one member.
pub(crate) struct Keeper {
    pub(super) places: Arc<Server>,
    /// The disk and the bucket each have one, so that a bucket that hangs stops no deploy. It is locked while chunks are
    /// removed, and while an image is declared to be needed.
    pub(super) unneeded: [Mutex<Unneeded>; 2],
    /// Begins a round of the upkeep, since a chunk is missing or may have come.
    pub(super) wakeup: Notify,
    reads: Arc<Semaphore>,
    uploads: Semaphore,
    tasks: Tasks,
}

/// Chunk that keeps its turn until it is sent.
struct Outgoing {
    packed: Bytes,
    _turn: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Outgoing {
    fn as_ref(&self) -> &[u8] {
        &self.packed
    }
}

impl Keeper {
    pub(crate) fn new(places: Arc<Server>, tasks: Tasks) -> Arc<Self> {
        let (reads, uploads) = (Arc::new(Semaphore::new(READS_MAX)), Semaphore::new(UPLOADS_MAX));
        Arc::new(Self {
            places,
            unneeded: Default::default(),
            wakeup: Notify::new(),
            reads,
            uploads,
            tasks,
        })
    }

    pub(super) fn store(&self) -> &Store {
        &self.places.store
    }

    /// `worker` is the id of the client, unless that may do all.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        request: ImageRequest<'_>,
        worker: Option<&str>,
        body: Body,
    ) -> Result<Response> {
        if let Some(worker) = worker {
            let is_allowed = match request {
                ImageRequest::Read { image, .. } => self.is_granted(worker, image).await?,
                ImageRequest::Has(_)
                | ImageRequest::Put(_)
                | ImageRequest::Keep { .. }
                | ImageRequest::Copy { .. }
                | ImageRequest::Check { .. } => false,
            };
            if !is_allowed {
                return Ok((StatusCode::FORBIDDEN, "a worker only reads the images of its units")
                    .into_response());
            }
        }

        let disk = self.chunks(Kind::Disk, "").await?;
        match request {
            ImageRequest::Read { image, chunk } => return self.read(&disk, image, chunk).await,
            ImageRequest::Has(name) if disk.has(name).await? => {}
            ImageRequest::Has(_) => return Ok(StatusCode::NOT_FOUND.into_response()),
            ImageRequest::Put(name) => {
                let _turn = self.uploads.acquire().await;
                return put(&disk, name, body).await;
            }
            ImageRequest::Keep { image, restored } => self.keep(&disk, image, restored).await?,
            ImageRequest::Copy { image, to_bucket: false } => self.hold(&disk, image, None).await?,
            ImageRequest::Copy { image, to_bucket: true } => self.copy_to_bucket(image).await?,
            ImageRequest::Check { image, to_bucket } => {
                let place = if to_bucket { self.chunks(Kind::S3, "").await? } else { disk };
                place.check(&place.parts_of(image).await?).await?;
                self.wakeup.notify_one();
                self.complete(&place, image).await?;
            }
        }
        Ok(Response::default())
    }

    async fn is_granted(&self, worker: &str, image: &str) -> Result<bool> {
        let is_pulled = |order: &Order| matches!(&order.step, Step::Prepare { images, .. } if images.iter().any(|it| built::digest_in(it) == Some(image)));

        let until = Instant::now() + GRANT_TIMEOUT;
        loop {
            let grant = self.store().read::<Grant>(&format!("{FLEET}/{GRANTS}/{worker}")).await?;
            if grant.is_some_and(|grant| grant.images.contains(image))
                || self.store().list(&format!("{ORDERS}/{worker}")).await?.values().any(is_pulled)
            {
                return Ok(true);
            }
            if Instant::now() > until {
                return Ok(false);
            }
            sleep(GRANT_INTERVAL).await;
        }
    }

    pub(super) async fn chunks(&self, kind: Kind, stack: &str) -> Result<Chunks> {
        let storage = self.places.shelf(kind, stack).await?;
        let key = if kind == Kind::Disk {
            None
        } else {
            Some(self.places.key(kind, stack, &storage).await?)
        };
        Ok(Chunks { shelf: storage, key })
    }

    async fn read(&self, disk: &Chunks, image: &str, name: &str) -> Result<Response> {
        let turn = timeout(TURN_TIMEOUT, self.reads.clone().acquire_owned())
            .await
            .ok()
            .and_then(std::result::Result::ok);
        let parts = disk.parts_of(image).await?;
        if !parts.is_empty() && !parts.contains(name) {
            return Ok((StatusCode::FORBIDDEN, "that is no part of the image").into_response());
        }

        let chunk = if parts.is_empty() { None } else { disk.get(name).await? };
        let Some(Chunk { packed, .. }) = chunk else {
            self.wakeup.notify_one();
            return Ok(StatusCode::NOT_FOUND.into_response());
        };
        Ok(Bytes::from_owner(Outgoing { packed, _turn: turn }).into_response())
    }

    async fn others(&self) -> Result<Vec<MemberClient>> {
        let trust = &self.store().trust;
        let own =
            MembersClient::new(trust.http.clone(), STORE_TIMEOUT).id_at(&trust.endpoints).await;
        let own = own.or_else(|why| refused(why.to_string()))?;
        Ok(members::all(self.store())
            .await?
            .into_iter()
            .filter(|member| member.id != own)
            .collect())
    }

    /// Completes an image in a place, from this member, the others, or the bucket.
    pub(super) async fn complete(&self, place: &Chunks, image: &str) -> Result<()> {
        if place.complete(image, &[]).await.is_ok() {
            return Ok(());
        }
        let mut origins = vec![Origin::Shelf(self.chunks(Kind::Disk, "").await?)];
        origins.extend(self.others().await?.into_iter().map(Origin::Member));

        // The bucket is opened only if it is needed, since it may hang.
        match place.complete(image, &origins).await {
            Err(_) if has_bucket() && place.key.is_none() => {
                origins.push(Origin::Shelf(self.chunks(Kind::S3, "").await?));
                place.complete(image, &origins).await
            }
            result => result,
        }
    }

    /// Completes an image, and keeps it until a version or a backup can name it.
    async fn hold(&self, place: &Chunks, image: &str, restored: Option<&str>) -> Result<()> {
        match restored {
            Some(stack) => {
                let foreign = Origin::Shelf(self.chunks(Kind::Source, stack).await?);
                place.complete(image, &[foreign]).await?;
            }
            None => self.complete(place, image).await?,
        }
        let mut unneeded = self.unneeded[usize::from(place.key.is_some())].lock().await;
        unneeded.reprieve(place, &place.parts_of(image).await?).await?;
        place.complete(image, &[]).await
    }

    async fn copy_to_bucket(&self, image: &str) -> Result<()> {
        self.hold(&self.chunks(Kind::S3, "").await?, image, None).await
    }

    /// Returns once a second member has the image, or else the bucket. The others get it afterwards.
    async fn keep(
        self: &Arc<Self>,
        disk: &Chunks,
        image: &str,
        restored: Option<&str>,
    ) -> Result<()> {
        self.hold(disk, image, restored).await?;
        self.wakeup.notify_one();
        let mut copies = FuturesUnordered::new();
        for member in self.others().await? {
            let image = image.to_owned();
            copies.push(self.begin(async move {
                member.order(ImageRequest::Copy { image: &image, to_bucket: false }).await
            }));
        }
        let (keeper, own) = (self.clone(), image.to_owned());
        let in_bucket =
            has_bucket().then(|| self.begin(async move { keeper.copy_to_bucket(&own).await }));

        let mut causes = Vec::new();
        while let Some(result) = copies.next().await {
            let Err(error) = result else { return Ok(()) };
            causes.push(error.sentence());
        }
        let has_copy =
            causes.is_empty() || OptionFuture::from(in_bucket).await.is_some_and(|it| it.is_ok());
        if has_copy {
            Ok(())
        } else {
            refused(format!("no second member takes it: {}", causes.join("; ")))
        }
    }

    /// Begins a copy that goes on if nobody waits for its result.
    fn begin<F>(&self, copy: F) -> impl Future<Output = Result<()>> + use<F>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let ((sender, result), copy) = (oneshot::channel(), Box::pin(copy));
        self.tasks.spawn_until_stopped("image", async move {
            let copied = copy
                .await
                .inspect_err(|error| tracing::warn!(why = error.sentence(), "image not copied"));
            drop(sender.send(copied));
        });
        async { result.await.unwrap_or(Err(BackupError::Cancelled)) }
    }
}

/// Stores an uploaded chunk. A mistake of the client is an answer, and no error of this member.
async fn put(disk: &Chunks, name: &str, body: Body) -> Result<Response> {
    let packed = match base::http::body::read_within(body, PACKED_BYTES_MAX, UPLOAD_TIMEOUT).await {
        Ok(packed) => packed,
        Err(error) => return Ok(unread(&error)),
    };
    if built::is_oversized(&packed) {
        let why = format!("a chunk has at most {CHUNK_BYTES} bytes");
        return Ok((StatusCode::PAYLOAD_TOO_LARGE, why).into_response());
    }

    let Some(chunk) = Chunk::check(name, packed).await else {
        let why = "the name is not the hash of the unpacked content";
        return Ok((StatusCode::BAD_REQUEST, why).into_response());
    };
    disk.put(name, chunk).await.map(|()| Response::default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::chunks::tests::in_directory;

    #[tokio::test]
    async fn oversized_or_wrong_chunk_is_a_mistake_of_the_client() {
        let directory = tempfile::tempdir().unwrap();
        let (disk, large) = (in_directory(directory.path()), vec![0; CHUNK_BYTES + 1]);

        for (content, body, status) in [
            (&b"a"[..], vec![0; PACKED_BYTES_MAX + 1], StatusCode::PAYLOAD_TOO_LARGE),
            (&large, built::pack(&large), StatusCode::PAYLOAD_TOO_LARGE),
            (b"a", built::pack(b"b"), StatusCode::BAD_REQUEST),
            (b"a", b"a".to_vec(), StatusCode::BAD_REQUEST),
        ] {
            let answer = put(&disk, &built::digest(content), body.into()).await.unwrap();
            assert_eq!(answer.status(), status);
        }
        assert!(disk.names().await.unwrap().is_empty());
    }
}
