//! Answers the requests for the files of one shelf: restic's REST protocol 2, the password and the manifests.

use std::ops::Range;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{Method, StatusCode, header};
use tokio::sync::Semaphore;

use crate::error::{BackupError, Result, refused};
use crate::place::keys::Key;
use crate::place::rights::{Route, Target};
use crate::place::shelf::Shelf;
use crate::place::{Held, Inventory, POINTS, STACKS, plain, repository, unread};
use base::cli::context::is_name;
use base::sha256::Sha256;

/// Largest file, in bytes. restic's packs have about 16 MiB, or the size of a directory's listing.
const FILE_BYTES_MAX: usize = 128 << 20;
const UPLOAD_TIMEOUT: Duration = Duration::from_mins(10);
const LISTING_TYPE: &str = "application/vnd.x.restic.rest.v2";
/// File that is written to see if a shelf takes writes.
const PROBE: &str = "probe";

/// Shelf, for one request.
pub(super) struct Files<'a> {
    pub(super) shelf: &'a Shelf,
    /// Its key, which is opened only if the request needs it.
    pub(super) key: BoxFuture<'a, Result<Key>>,
    /// Limit of the files that are in memory on their way to it.
    pub(super) uploads: &'a Semaphore,
    /// Id of this member.
    pub(super) machine: &'a str,
    pub(super) is_for_worker: bool,
}

impl Files<'_> {
    pub(super) async fn answer(
        self,
        head: &Parts,
        route: Route<'_>,
        body: Body,
    ) -> Result<Response> {
        let (storage, root) = (self.shelf, repository(route.stack));
        let reads = [Method::GET, Method::HEAD].contains(&head.method);
        let file = match route.target {
            Target::Config => format!("{root}/config"),
            Target::Manifest(id) => format!("{root}/{POINTS}/{id}"),
            Target::File("data", name) => format!("{root}/data/{}/{name}", &name[..2]),
            Target::File(directory, name) => format!("{root}/{directory}/{name}"),
            Target::Listing(directory) if reads => {
                return list(storage, &format!("{root}/{directory}")).await;
            }
            Target::Inventory if reads => {
                let inventory =
                    Inventory { machine: self.machine.to_owned(), stacks: stacks(storage).await? };
                return Ok(plain(StatusCode::OK, serde_json::json!(inventory).to_string()));
            }
            Target::Password if reads => {
                return Ok(plain(StatusCode::OK, self.key.await?.password(route.stack)));
            }
            Target::Room if reads => {
                check_room(storage)?;
                return storage.put(PROBE, "\n".into()).await.map(|()| Response::default());
            }
            Target::Repository if head.method == Method::POST => return Ok(Response::default()),
            Target::Repository if head.method == Method::DELETE => {
                storage.remove_all(&format!("{root}/{POINTS}")).await?;
                return storage.remove_all(&root).await.map(|()| Response::default());
            }
            Target::Listing(_)
            | Target::Inventory
            | Target::Password
            | Target::Room
            | Target::Failure
            | Target::Repository
            | Target::Send
            | Target::Receive => return Ok(StatusCode::METHOD_NOT_ALLOWED.into_response()),
        };

        match head.method {
            Method::POST => self.put(route.target, &file, body).await,
            Method::DELETE => storage.remove(&file).await.map(|()| Response::default()),
            _ if reads => self.get(head, route.target, &file).await,
            _ => Ok(StatusCode::METHOD_NOT_ALLOWED.into_response()),
        }
    }

    async fn get(self, head: &Parts, target: Target<'_>, file: &str) -> Result<Response> {
        let range = head.headers.get(header::RANGE).and_then(|it| range(it.to_str().ok()?));
        let Some(bytes) = self.shelf.get(file, range.clone()).await? else {
            return Ok(plain(StatusCode::NOT_FOUND, "there is no such file"));
        };

        if matches!(target, Target::Manifest(_)) {
            let opened = self.key.await?.open(file, &bytes).map(IntoResponse::into_response);
            return opened.ok_or_else(|| BackupError::Damaged(format!("`{file}` is damaged")));
        }
        let status = match range {
            Some(Range { start: 1.., .. }) if bytes.is_empty() => StatusCode::RANGE_NOT_SATISFIABLE,
            Some(_) => StatusCode::PARTIAL_CONTENT,
            None => StatusCode::OK,
        };
        Ok((status, [(header::CONTENT_LENGTH, bytes.len())], bytes).into_response())
    }

    /// Reads the body also for a refusal. restic would take a connection that closes early for one that has failed.
    async fn put(self, target: Target<'_>, file: &str, body: Body) -> Result<Response> {
        // Only members write the other files. Those are small, and must not wait behind packs.
        let is_named_by_hash = matches!(target, Target::File(..));
        let _turn = if is_named_by_hash { self.uploads.acquire().await.ok() } else { None };
        let read = base::http::body::read_within(body, FILE_BYTES_MAX, UPLOAD_TIMEOUT).await;
        let mut bytes = match read {
            Ok(bytes) => bytes,
            Err(error) => return Ok(unread(&error)),
        };

        if let Target::File(directory, name) = target {
            // So an existing file can only be replaced by itself.
            if hex::encode(Sha256::digest(&bytes)) != name {
                let why = "the name is not the hash of the content";
                return Ok(plain(StatusCode::BAD_REQUEST, why));
            }
            // A member needs locks and indexes to make room.
            if directory == "data" || self.is_for_worker {
                check_room(self.shelf)?;
            }
        } else {
            // A file that cannot be read is not replaced.
            let exists = self.shelf.get(file, None).await?.is_some();
            if target != Target::Config {
                bytes = Bytes::from(self.key.await?.seal(file, &bytes));
            } else if exists {
                return refused("the repository exists");
            }
        }
        self.shelf.put(file, bytes).await.map(|()| Response::default())
    }
}

fn check_room(shelf: &Shelf) -> Result<()> {
    shelf.lack_of_room().map_or(Ok(()), refused)
}

/// Returns the stacks of a bucket, or those that have backups on a disk, with the ids of these.
async fn stacks(shelf: &Shelf) -> Result<Held> {
    let mut all = Held::new();
    for stack in shelf.directories(STACKS).await?.into_iter().filter(|name| is_name(name)) {
        let ids = match shelf {
            Shelf::Bucket(_) => None,
            Shelf::Directory(_) => Some(shelf.points(&stack).await?),
        };
        if ids.as_ref().is_none_or(|ids| !ids.is_empty()) {
            all.insert(stack, ids);
        }
    }
    Ok(all)
}

async fn list(shelf: &Shelf, directory: &str) -> Result<Response> {
    let entry = |(path, size): (String, u64)| serde_json::json!({"name": path.rsplit('/').next(), "size": size});
    let all: serde_json::Value = shelf.list(directory).await?.into_iter().map(entry).collect();
    Ok(([(header::CONTENT_TYPE, LISTING_TYPE)], all.to_string()).into_response())
}

/// Parses `bytes=FIRST-LAST` or `bytes=FIRST-`. Returns `None` for the whole file.
fn range(text: &str) -> Option<Range<u64>> {
    let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
    let end = if last.is_empty() {
        FILE_BYTES_MAX as u64
    } else {
        last.parse::<u64>().ok()?.checked_add(1)?
    };
    Some(first.parse().ok()?..end).filter(|range| !range.is_empty() && text != "bytes=0-")
}
