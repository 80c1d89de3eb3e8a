//! The memory twin of [`Destinations`]: the members' disks and a bucket, with their faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::destinations::{Call, Destinations};
use crate::error::{BackupError, Result, refused};
use crate::leader::tests::cluster::{Cluster, Files, MIB, Versions};
use crate::leader::tests::daemon::Daemon;
use crate::manifest::Manifest;
use crate::place::remote::Repository;
use crate::place::{Inventory, Kind};
use fleet_api::wire::built::ImageRequest;

/// Words of a destination that refuses.
pub(super) const NO_WRITES: &str = "403 Forbidden: storage cap exceeded";
pub(super) const NO_READS: &str = "403 Forbidden: download cap exceeded";
pub(super) const NO_ANSWER: &str = "it does not answer";

/// Times after which a request, and a command of restic, give up.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const RESTIC_TIMEOUT: Duration = Duration::from_mins(15);
/// Time of a request, and bytes that restic moves in a second.
const LATENCY: Duration = Duration::from_millis(10);
const BYTES_PER_SECOND: u64 = 25 * MIB;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    RefusesWrites,
    /// It lists its files, and gives none of the data.
    RefusesReads,
    /// It accepts connections, and never answers.
    Hangs,
    /// It answers requests, and takes no data.
    Stalls,
    /// It answers reads, and each write hangs.
    Freezes,
}

/// Kind of a call. The last two are commands of restic that move data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    List,
    Change,
    Delete,
    Download,
    Upload,
}

/// Files by the names of their data.
pub(super) type Snapshot = BTreeMap<String, Files>;

#[derive(Debug, Clone, Default)]
pub(super) struct Repo {
    /// By their ids.
    pub(super) snapshots: BTreeMap<String, Snapshot>,
    pub(super) manifests: BTreeMap<String, Manifest>,
    /// `true` if its data has wrong bytes.
    pub(super) is_damaged: bool,
    /// Size of its packs that are gone.
    pub(super) lost_bytes: u64,
}

/// One destination.
#[derive(Debug, Clone, Default)]
pub(super) struct Shelf {
    /// By their stacks.
    pub(super) repos: BTreeMap<String, Repo>,
    pub(super) fault: Option<Fault>,
}

fn tree_of(snapshot: &Snapshot) -> String {
    let files = snapshot.iter().map(|(name, it)| format!("{name}@{}+{}", it.version, it.bytes));
    files.collect::<Vec<_>>().join(",")
}

pub(super) fn bytes(snapshot: &Snapshot) -> u64 {
    snapshot.values().map(|files| files.bytes).sum()
}

pub(super) fn time_for(bytes: u64) -> Duration {
    LATENCY + Duration::from_millis(bytes * 1_000 / BYTES_PER_SECOND)
}

impl Repo {
    /// Returns the files of a backup, unless a snapshot is missing.
    fn content(&self, manifest: &Manifest) -> Option<Snapshot> {
        let mut all = Snapshot::new();
        for part in &manifest.parts {
            all.extend(self.snapshots.values().find(|it| tree_of(it) == part.tree)?.clone());
        }
        Some(all)
    }

    /// Returns a snapshot, with all of its data.
    pub(super) fn download(&self, id: &str) -> Result<Snapshot> {
        let found = self.snapshots.get(id).filter(|_| !self.is_damaged);
        found.cloned().ok_or_else(damaged)
    }
}

fn damaged() -> BackupError {
    BackupError::Damaged("a pack has wrong bytes".to_owned())
}

fn versions(snapshot: &Snapshot) -> Versions {
    snapshot.iter().map(|(name, files)| (name.clone(), files.version)).collect()
}

impl Shelf {
    /// Returns the ids and the contents of the backups that are whole here.
    pub(super) fn restorable(&self) -> impl Iterator<Item = (String, Versions)> {
        self.repos.values().filter(|repo| !repo.is_damaged).flat_map(|repo| {
            let all = repo.manifests.iter();
            all.filter_map(|(id, it)| Some((id.clone(), versions(&repo.content(it)?))))
        })
    }
}

impl Cluster {
    /// Returns the id of the member at an address.
    fn member_at(&self, address: &str) -> Result<String> {
        let mut members = self.hosts.iter().filter(|(_, it)| it.is_on() && !it.is_worker);
        let found = members.find(|(_, host)| host.address() == address);
        found.map_or_else(|| refused("no route to host"), |(id, _)| Ok(id.clone()))
    }

    fn shelf(&mut self, address: &str, kind: Kind) -> Result<&mut Shelf> {
        let member = self.member_at(address)?;
        if kind == Kind::Disk {
            return Ok(&mut self.host(&member).shelf);
        }
        self.bucket.as_mut().map_or_else(|| refused("the cluster has no bucket"), Ok)
    }

    pub(super) fn repo(&mut self, at: &Repository) -> Result<&mut Repo> {
        let found = self.shelf(&at.host, at.kind)?.repos.get_mut(&at.stack);
        found.map_or_else(|| refused("repository does not exist"), Ok)
    }

    /// Stores a snapshot, and returns its id.
    pub(super) fn upload(&mut self, to: &Repository, snapshot: Snapshot) -> Result<String> {
        let id = format!("{:064x}", self.next_number());
        self.repo(to)?.snapshots.insert(id.clone(), snapshot);
        Ok(id)
    }

    /// Checks the first invariant for the backups of a repository.
    fn audit(&mut self, at: &Repository) {
        let Ok(repo) = self.repo(at) else { return };
        let all = repo.manifests.iter().map(|(id, it)| (id.clone(), repo.content(it)));

        for (id, content) in all.collect::<Vec<_>>() {
            let place = format!("the backup {id} on {}", at.host);
            self.require(content.is_some(), || format!("{place} is listed without its snapshots"));

            let content = content.unwrap_or_default();
            let is_sound = content.values().all(|files| !files.is_torn)
                && self.was_a_moment(&versions(&content));
            self.require(is_sound, || format!("{place} is of no single moment: {content:?}"));
        }
    }
}

impl Daemon {
    /// Takes the time of a call, and fails as the destination does. One that hangs goes on once its fault is over.
    pub(super) async fn reach(&self, host: &str, kind: Kind, access: Access) -> Result<()> {
        self.while_alive().await;
        sleep(LATENCY).await;

        let began = Instant::now();
        loop {
            let fault = self.cluster.lock().shelf(host, kind)?.fault;
            let timeout = match (fault, access) {
                (Some(Fault::RefusesWrites), Access::Change | Access::Upload) => {
                    return refused(NO_WRITES);
                }
                (Some(Fault::RefusesReads), Access::Download) => return refused(NO_READS),
                (Some(Fault::Hangs), Access::Download)
                | (Some(Fault::Hangs | Fault::Stalls | Fault::Freezes), Access::Upload) => {
                    RESTIC_TIMEOUT
                }
                (Some(Fault::Hangs), _) | (Some(Fault::Freezes), Access::Change) => REQUEST_TIMEOUT,
                _ => return Ok(()),
            };
            if began.elapsed() >= timeout {
                return refused(NO_ANSWER);
            }
            sleep(REQUEST_TIMEOUT).await;
        }
    }

    fn call<'a, T: Send>(
        &'a self,
        at: &'a Repository,
        access: Access,
        work: impl FnOnce(&mut Cluster) -> Result<T> + Send + 'a,
    ) -> Call<'a, T> {
        Box::pin(async move {
            self.reach(&at.host, at.kind, access).await?;
            self.while_alive().await;
            let result = work(&mut self.cluster.lock());

            if matches!(access, Access::Change | Access::Delete | Access::Upload) {
                self.cluster.lock().audit(at);
                self.has_written(&format!("{access:?} at {at:?}")).await;
            }
            result
        })
    }
}

impl Destinations for Daemon {
    fn has_bucket(&self) -> bool {
        self.cluster.lock().bucket.is_some()
    }

    fn inventory<'a>(&'a self, host: &'a str, kind: Kind) -> Call<'a, Inventory> {
        Box::pin(async move {
            self.reach(host, kind, Access::List).await?;
            let mut cluster = self.cluster.lock();
            let machine = cluster.member_at(host)?;

            let ids = |repo: &Repo| repo.manifests.keys().cloned().collect();
            let repos = cluster.shelf(host, kind)?.repos.iter();
            let stacks =
                repos.map(|(it, repo)| (it.clone(), (kind == Kind::Disk).then(|| ids(repo))));
            Ok(Inventory { machine, stacks: stacks.collect() })
        })
    }

    fn points<'a>(&'a self, at: &'a Repository) -> Call<'a, BTreeSet<String>> {
        self.call(at, Access::List, |cluster| {
            let repo = cluster.shelf(&at.host, at.kind)?.repos.get(&at.stack);
            Ok(repo.iter().flat_map(|repo| repo.manifests.keys().cloned()).collect())
        })
    }

    fn stored_bytes<'a>(&'a self, at: &'a Repository) -> Call<'a, u64> {
        self.call(at, Access::List, |cluster| {
            let Ok(repo) = cluster.repo(at) else { return Ok(0) };
            Ok(repo.snapshots.values().map(bytes).sum::<u64>() - repo.lost_bytes)
        })
    }

    fn manifest<'a>(&'a self, at: &'a Repository, id: &'a str) -> Call<'a, Manifest> {
        self.call(at, Access::List, move |cluster| {
            let found = cluster.repo(at)?.manifests.get(id).cloned();
            found.ok_or_else(|| BackupError::Damaged(format!("`{id}` is missing")))
        })
    }

    fn add<'a>(&'a self, at: &'a Repository, manifest: &'a Manifest) -> Call<'a, ()> {
        self.call(at, Access::Change, |cluster| {
            cluster.repo(at)?.manifests.insert(manifest.point.id.clone(), manifest.clone());
            Ok(())
        })
    }

    fn remove<'a>(&'a self, at: &'a Repository, id: &'a str) -> Call<'a, ()> {
        self.call(at, Access::Delete, move |cluster| {
            cluster.repo(at)?.manifests.remove(id);
            Ok(())
        })
    }

    fn purge<'a>(&'a self, at: &'a Repository) -> Call<'a, ()> {
        self.call(at, Access::Delete, |cluster| {
            cluster.shelf(&at.host, at.kind)?.repos.remove(&at.stack);
            Ok(())
        })
    }

    fn check_room<'a>(&'a self, at: &'a Repository) -> Call<'a, ()> {
        Box::pin(self.reach(&at.host, at.kind, Access::Change))
    }

    fn has_repository<'a>(&'a self, at: &'a Repository) -> Call<'a, bool> {
        self.call(at, Access::List, |cluster| Ok(cluster.repo(at).is_ok()))
    }

    fn unlock<'a>(&'a self, at: &'a Repository) -> Call<'a, ()> {
        Box::pin(self.reach(&at.host, at.kind, Access::List))
    }

    fn init<'a>(&'a self, at: &'a Repository, _like: Option<&'a Repository>) -> Call<'a, ()> {
        self.call(at, Access::Upload, |cluster| {
            if cluster.repo(at).is_ok() {
                return refused("config file already exists");
            }
            cluster.shelf(&at.host, at.kind)?.repos.insert(at.stack.clone(), Repo::default());
            Ok(())
        })
    }

    fn trees<'a>(&'a self, at: &'a Repository) -> Call<'a, BTreeMap<String, String>> {
        self.call(at, Access::List, |cluster| {
            let snapshots = cluster.repo(at)?.snapshots.iter();
            Ok(snapshots.map(|(id, snapshot)| (id.clone(), tree_of(snapshot))).collect())
        })
    }

    fn copy<'a>(
        &'a self,
        to: &'a Repository,
        from: &'a Repository,
        snapshots: &'a [&'a str],
    ) -> Call<'a, ()> {
        Box::pin(async move {
            for id in snapshots {
                let read = self.call(from, Access::Download, |it| it.repo(from)?.download(id));
                let snapshot = read.await?;
                sleep(time_for(bytes(&snapshot))).await;
                self.call(to, Access::Upload, |cluster| cluster.upload(to, snapshot)).await?;
            }
            Ok(())
        })
    }

    fn prune<'a>(&'a self, at: &'a Repository, snapshots: &'a [&'a str]) -> Call<'a, ()> {
        self.call(at, Access::Delete, |cluster| {
            cluster.repo(at)?.snapshots.retain(|id, _| !snapshots.contains(&&**id));
            Ok(())
        })
    }

    fn check<'a>(&'a self, at: &'a Repository, _part: Option<u64>) -> Call<'a, ()> {
        self.call(at, Access::Download, |cluster| {
            if cluster.repo(at)?.is_damaged { Err(damaged()) } else { Ok(()) }
        })
    }

    fn order_image<'a>(&'a self, host: &'a str, _request: ImageRequest<'a>) -> Call<'a, ()> {
        Box::pin(self.reach(host, Kind::Disk, Access::List))
    }
}
