//! The seam between the leader and all that keeps backups: the members' ports, and restic.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use futures_util::future::BoxFuture;
use serde::de::IgnoredAny;

use crate::error::Result;
use crate::images::members::MemberClient;
use crate::manifest::Manifest;
use crate::place::remote::{Remote, Repository};
use crate::place::{Inventory, Kind};
use crate::restic::Restic;
use crate::store::Store;
use fleet_api::wire::backups::CATALOGS;
use fleet_api::wire::built::ImageRequest;

pub(crate) type Call<'a, T> = BoxFuture<'a, Result<T>>;

/// An error has the words of the disk or the bucket that has failed. Only a file that is absent, or whose bytes were
/// read and are wrong, is [`Damaged`](crate::error::BackupError::Damaged).
pub(crate) trait Destinations: fmt::Debug + Send + Sync {
    fn has_bucket(&self) -> bool;

    /// Asks a member what its disk, or the bucket, holds.
    fn inventory<'a>(&'a self, host: &'a str, kind: Kind) -> Call<'a, Inventory>;

    /// Returns the ids of the backups.
    fn points<'a>(&'a self, at: &'a Repository) -> Call<'a, BTreeSet<String>>;

    /// Returns the size of the packs, indexes and snapshots. Only [`Self::prune`] and [`Self::purge`] lower it.
    fn stored_bytes<'a>(&'a self, at: &'a Repository) -> Call<'a, u64>;

    fn manifest<'a>(&'a self, at: &'a Repository, id: &'a str) -> Call<'a, Manifest>;

    /// Lists a backup, whose snapshots must be there.
    fn add<'a>(&'a self, at: &'a Repository, manifest: &'a Manifest) -> Call<'a, ()>;

    /// Removes the manifest of a backup.
    fn remove<'a>(&'a self, at: &'a Repository, id: &'a str) -> Call<'a, ()>;

    /// Removes the whole repository, its manifests first.
    fn purge<'a>(&'a self, at: &'a Repository) -> Call<'a, ()>;

    /// Fails if the destination takes no more data: it is full, or refuses writes.
    fn check_room<'a>(&'a self, at: &'a Repository) -> Call<'a, ()>;

    fn has_repository<'a>(&'a self, at: &'a Repository) -> Call<'a, bool>;

    /// Removes the locks of killed commands.
    fn unlock<'a>(&'a self, at: &'a Repository) -> Call<'a, ()>;

    /// Creates the repository, with the chunks of another one.
    fn init<'a>(&'a self, at: &'a Repository, like: Option<&'a Repository>) -> Call<'a, ()>;

    /// Returns the hashes of the snapshots' contents, by their ids.
    fn trees<'a>(&'a self, at: &'a Repository) -> Call<'a, BTreeMap<String, String>>;

    /// Copies snapshots. They get other ids.
    fn copy<'a>(
        &'a self,
        to: &'a Repository,
        from: &'a Repository,
        snapshots: &'a [&'a str],
    ) -> Call<'a, ()>;

    /// Removes snapshots, and the data that only they have.
    fn prune<'a>(&'a self, at: &'a Repository, snapshots: &'a [&'a str]) -> Call<'a, ()>;

    /// Checks the structure, and reads the part of the data with this number, or else all of it.
    fn check<'a>(&'a self, at: &'a Repository, part: Option<u64>) -> Call<'a, ()>;

    /// Lets a member copy or check a built image.
    fn order_image<'a>(&'a self, host: &'a str, request: ImageRequest<'a>) -> Call<'a, ()>;
}

/// The destinations of this cluster, reached with this member's certificate.
#[derive(Debug)]
pub(crate) struct Members(pub(crate) Store);

impl Members {
    fn remote(&self, at: &Repository) -> Remote {
        Remote::new(&self.0, at.clone())
    }

    async fn restic(&self, at: &Repository) -> Result<Restic> {
        Restic::open(&self.remote(at)).await
    }

    /// Asks a member of 0.3.0 for each stack that has a catalog, since it lists no stacks.
    async fn inventory_by_stacks(&self, at: &Repository) -> Result<Inventory> {
        let mut inventory = Inventory::default();
        for stack in self.0.list::<IgnoredAny>(CATALOGS).await?.into_keys() {
            let ids =
                self.remote(&Repository { stack: stack.clone(), ..at.clone() }).points().await?;
            if !ids.is_empty() {
                inventory.stacks.insert(stack, Some(ids));
            }
        }
        Ok(inventory)
    }
}

impl Destinations for Members {
    fn has_bucket(&self) -> bool {
        crate::place::has_bucket()
    }

    fn inventory<'a>(&'a self, host: &'a str, kind: Kind) -> Call<'a, Inventory> {
        Box::pin(async move {
            let at = Repository { host: host.to_owned(), kind, stack: String::new() };
            match self.remote(&at).inventory().await? {
                Some(inventory) => Ok(inventory),
                None => self.inventory_by_stacks(&at).await,
            }
        })
    }

    fn points<'a>(&'a self, at: &'a Repository) -> Call<'a, BTreeSet<String>> {
        Box::pin(async { self.remote(at).points().await })
    }

    fn stored_bytes<'a>(&'a self, at: &'a Repository) -> Call<'a, u64> {
        Box::pin(async { self.remote(at).stored_bytes().await })
    }

    fn manifest<'a>(&'a self, at: &'a Repository, id: &'a str) -> Call<'a, Manifest> {
        Box::pin(async { self.remote(at).manifest(id).await })
    }

    fn add<'a>(&'a self, at: &'a Repository, manifest: &'a Manifest) -> Call<'a, ()> {
        Box::pin(async { self.remote(at).add(manifest).await })
    }

    fn remove<'a>(&'a self, at: &'a Repository, id: &'a str) -> Call<'a, ()> {
        Box::pin(async { self.remote(at).remove(id).await })
    }

    fn purge<'a>(&'a self, at: &'a Repository) -> Call<'a, ()> {
        Box::pin(async { self.remote(at).purge().await })
    }

    fn check_room<'a>(&'a self, at: &'a Repository) -> Call<'a, ()> {
        Box::pin(async { self.remote(at).check_room().await })
    }

    fn has_repository<'a>(&'a self, at: &'a Repository) -> Call<'a, bool> {
        Box::pin(async { self.remote(at).has_repository().await })
    }

    fn unlock<'a>(&'a self, at: &'a Repository) -> Call<'a, ()> {
        Box::pin(async { self.remote(at).unlock().await })
    }

    fn init<'a>(&'a self, at: &'a Repository, like: Option<&'a Repository>) -> Call<'a, ()> {
        Box::pin(async move {
            let like = match like {
                Some(other) => Some(self.restic(other).await?),
                None => None,
            };
            self.restic(at).await?.init(like.as_ref()).await
        })
    }

    fn trees<'a>(&'a self, at: &'a Repository) -> Call<'a, BTreeMap<String, String>> {
        Box::pin(async { self.restic(at).await?.trees().await })
    }

    fn copy<'a>(
        &'a self,
        to: &'a Repository,
        from: &'a Repository,
        snapshots: &'a [&'a str],
    ) -> Call<'a, ()> {
        Box::pin(async { self.restic(to).await?.copy(&self.restic(from).await?, snapshots).await })
    }

    fn prune<'a>(&'a self, at: &'a Repository, snapshots: &'a [&'a str]) -> Call<'a, ()> {
        Box::pin(async { self.restic(at).await?.remove(snapshots).await })
    }

    fn check<'a>(&'a self, at: &'a Repository, part: Option<u64>) -> Call<'a, ()> {
        Box::pin(async move { self.restic(at).await?.check(part).await })
    }

    fn order_image<'a>(&'a self, host: &'a str, request: ImageRequest<'a>) -> Call<'a, ()> {
        Box::pin(async move { MemberClient::at(&self.0, host.to_owned()).order(request).await })
    }
}
