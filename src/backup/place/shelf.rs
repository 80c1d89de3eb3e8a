//! Files of one cluster's backups, in a directory or in a bucket. Both have the layout of restic.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;

use crate::error::{BackupError, Result, refused};
use crate::place::{IN_BUCKET, Kind, POINTS, repository};
use base::durable_file::PendingFile;
use base::file_error::failed;
use base::host::conditions::DiskUse;
use base::http::web::redacted;
use base::s3::{Depth, Location, S3Error, SCHEME};
use base::tasks::blocking;
use fleet_api::wire::backups::Source;

/// Directory of a member's own place. It may be a mount point.
const DISK: &str = "/var/lib/corebox/backups";
/// Files with the cluster's bucket. The later one wins, as for the backups of the store.
const BUCKET_FILES: [&str; 2] = ["/etc/corebox/backup.env", "/etc/corebox/settings/backup.env"];

/// Use of a member's disk from which it takes no more data, in percent.
pub(crate) const FULL_PERCENT: u8 = 80;
/// Bytes between two syncs. A sync of the store's log may have to wait for one.
const SYNC_BYTES: usize = 4 << 20;
/// Removals that a bucket gets at once.
const REMOVALS_AT_ONCE: usize = 8;
/// Timeout for a call to a bucket. After two minutes restic would repeat its request, and never learn the reason.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(100);

/// Held while a file is written, so that only one sync at a time competes with the store.
static WRITING: Mutex<()> = Mutex::new(());

#[derive(Debug)]
pub(crate) enum Shelf {
    Directory(PathBuf),
    Bucket(Box<Location>),
}

fn bucket_variables() -> BTreeMap<String, String> {
    let files = BUCKET_FILES.iter().filter_map(|path| fs::read(path).ok());
    let mut all: BTreeMap<_, _> = files.flat_map(|text| base::env_file::parse(&text)).collect();
    all.retain(|_, value| !value.is_empty());
    all
}

/// Returns `true` if the cluster's store is backed up to a bucket.
pub(crate) fn has_bucket() -> bool {
    bucket_variables().get("BACKUP_PLACE").is_some_and(|place| place.starts_with(SCHEME))
}

/// Returns the name of a shelf in a sentence.
pub(super) fn description(kind: Kind) -> String {
    match kind {
        Kind::S3 => bucket_variables()
            .get("BACKUP_PLACE")
            .map_or_else(|| "the bucket".to_owned(), |address| format!("the bucket {address}")),
        Kind::Source => "the bucket of the other cluster".to_owned(),
        Kind::Disk | Kind::Relay => format!("the disk with `{DISK}`"),
    }
}

/// Waits for a call to a bucket.
async fn answered<T>(
    location: &Location,
    call: impl Future<Output = std::result::Result<T, S3Error>>,
) -> Result<T> {
    let Ok(answer) = tokio::time::timeout(BUCKET_TIMEOUT, Box::pin(call)).await else {
        let what = format!("the bucket {}", redacted(location.bucket.url()));
        return Err(BackupError::Hung { what, limit: BUCKET_TIMEOUT });
    };
    Ok(answer?)
}

impl Shelf {
    pub(super) fn on_disk(cluster: &str) -> Self {
        Self::Directory(Path::new(DISK).join(cluster))
    }

    pub(super) fn in_bucket(cluster: &str) -> Result<Self> {
        let variables = bucket_variables();
        let Some(address) = variables.get("BACKUP_PLACE") else {
            return refused("there is no bucket");
        };
        let location = Location::parse(address, |name| variables.get(name).cloned())?;
        Ok(Self::below(location, &format!("{IN_BUCKET}/{cluster}/")))
    }

    /// Lists the clusters in another bucket by their directories, the oldest first.
    pub(super) async fn of_clusters(source: &Source) -> Result<Vec<(String, Self)>> {
        let mut clusters = Self::below(source.location()?, "").directories(IN_BUCKET).await?;
        clusters.sort_by_key(|name| name.rsplit('-').next()?.parse::<u64>().ok());

        let with_shelf = |cluster: String| {
            let shelf = Self::below(source.location()?, &format!("{IN_BUCKET}/{cluster}/"));
            Ok((cluster, shelf))
        };
        clusters.into_iter().map(with_shelf).collect()
    }

    /// `directory` is empty, or ends with a slash.
    pub(super) fn below(mut location: Location, directory: &str) -> Self {
        location.prefix += directory;
        Self::Bucket(Box::new(location))
    }

    /// Returns the path of a file, or its name in the bucket.
    pub(crate) fn name(&self, file: &str) -> String {
        match self {
            Self::Directory(root) => format!("{}/{file}", root.display()),
            Self::Bucket(location) => format!("{}{file}", location.prefix),
        }
    }

    /// Returns the address of a directory, as restic takes it.
    pub(crate) fn for_restic(&self, directory: &str) -> String {
        match self {
            Self::Directory(_) => self.name(directory),
            Self::Bucket(location) => {
                format!("s3:{}/{}", location.bucket.url(), self.name(directory))
            }
        }
    }

    /// Returns the use of its disk; `None` for a bucket.
    pub(crate) fn disk_percent(&self) -> Option<u8> {
        let Self::Directory(root) = self else { return None };
        Some(root.ancestors().find_map(|path| DiskUse::read(path).ok())?.percent())
    }

    /// Returns the reason why it takes no more data.
    pub(crate) fn lack_of_room(&self) -> Option<String> {
        let percent = self.disk_percent().filter(|percent| *percent >= FULL_PERCENT)?;
        Some(format!("its disk is {percent} % full, and backups stop at {FULL_PERCENT} %"))
    }

    /// Stores a file, whole or not at all. It is synced when this returns.
    pub(crate) async fn put(&self, file: &str, bytes: Bytes) -> Result<()> {
        let name = self.name(file);
        match self {
            Self::Bucket(location) => {
                answered(location, location.bucket.put_whole(&name, bytes)).await
            }
            Self::Directory(root) => {
                let (root, path) = (root.clone(), PathBuf::from(name));
                Ok(blocking(move || write(&root, &path, &bytes).map_err(failed("write", &path)))
                    .await?)
            }
        }
    }

    /// Reads a file, or as much of a range as it has. Returns `None` if there is no such file.
    pub(crate) async fn get(&self, file: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let name = self.name(file);
        if let Self::Bucket(location) = self {
            return answered(location, location.bucket.read(&name, range)).await;
        }
        let path = PathBuf::from(name);
        Ok(blocking(move || absent(read(&path, range)).map_err(failed("read", &path))).await?)
    }

    /// Returns the sizes of all files below a directory, by their paths in it.
    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<(String, u64)>> {
        let name = self.name(directory) + "/";
        if let Self::Bucket(location) = self {
            let mut all =
                answered(location, location.bucket.listing(&name, Depth::All)).await?.objects;
            // Some stores list their directories as objects.
            all.retain(|(name, _)| !name.is_empty() && !name.ends_with('/'));
            return Ok(all);
        }
        let path = PathBuf::from(name);
        Ok(blocking(move || files(&path).map_err(failed("list", &path))).await?)
    }

    /// Returns the ids of a stack's backups.
    pub(crate) async fn points(&self, stack: &str) -> Result<BTreeSet<String>> {
        let files = self.list(&format!("{}/{POINTS}", repository(stack))).await?;
        Ok(files.into_iter().map(|(id, _)| id).collect())
    }

    /// Returns the names in a directory that has only directories.
    pub(crate) async fn directories(&self, directory: &str) -> Result<Vec<String>> {
        let name = self.name(directory) + "/";
        if let Self::Bucket(location) = self {
            let all = answered(location, location.bucket.listing(&name, Depth::Children)).await?;
            return Ok(all
                .directories
                .iter()
                .map(|name| name.trim_end_matches('/').to_owned())
                .collect());
        }
        let all = blocking(move || base::directory::list(name.as_ref())).await?;
        Ok(all.iter().filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }

    /// Removes a file, if it exists.
    pub(crate) async fn remove(&self, file: &str) -> Result<()> {
        let name = self.name(file);
        if let Self::Bucket(location) = self {
            return answered(location, location.bucket.remove(&name)).await;
        }

        // A manifest must be gone before its snapshots are, and an index before its packs.
        let path = PathBuf::from(name);
        let remove = move || {
            let removed = fs::remove_file(&path).and_then(|()| sync_parent(&path));
            absent(removed).map(drop).map_err(failed("remove", &path))
        };
        Ok(blocking(remove).await?)
    }

    pub(super) async fn remove_all(&self, directory: &str) -> Result<()> {
        if matches!(self, Self::Directory(_)) {
            let path = PathBuf::from(self.name(directory));
            let remove =
                move || base::file_tree::remove(&path).and_then(|()| absent(sync_parent(&path)));
            return Ok(blocking(remove)
                .await
                .map(drop)
                .map_err(failed("remove", directory.as_ref()))?);
        }

        let files = stream::iter(self.list(directory).await?);
        let remove = |(file, _)| async move { self.remove(&format!("{directory}/{file}")).await };
        files.map(remove).buffer_unordered(REMOVALS_AT_ONCE).try_collect().await
    }
}

pub(super) fn absent<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

fn write(root: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let _turn = WRITING.lock();
    let missing: Vec<_> = path.ancestors().skip(1).take_while(|it| !it.exists()).collect();
    for directory in missing.into_iter().rev() {
        fs::create_dir(directory)?;
        sync_parent(directory)?;
    }

    let pending = PendingFile::create(&root.join("upload"))?;
    for (number, part) in bytes.chunks(SYNC_BYTES).enumerate() {
        if number > 0 {
            pending.file().sync_data()?;
        }
        pending.file().write_all(part)?;
    }
    pending.commit(path)
}

fn read(path: &Path, range: Option<Range<u64>>) -> io::Result<Bytes> {
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    let Range { start, end } = range.unwrap_or(0..size);

    let length = end.min(size).saturating_sub(start);
    let mut bytes = vec![0; length.try_into().map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, start)?;
    Ok(bytes.into())
}

fn files(root: &Path) -> io::Result<Vec<(String, u64)>> {
    let (mut found, mut directories) = (Vec::new(), vec![String::new()]);
    while let Some(directory) = directories.pop() {
        for entry in absent(fs::read_dir(root.join(&directory)))?.into_iter().flatten() {
            let entry = entry?;
            let name = format!("{directory}{}", entry.file_name().display());
            match absent(entry.metadata())? {
                Some(about) if about.is_dir() => directories.push(name + "/"),
                Some(about) => found.push((name, about.len())),
                None => {}
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn directory_tells_a_missing_file_from_a_failure() {
        let root = tempfile::tempdir().unwrap();
        let shelf = Shelf::Directory(root.path().join("cluster"));
        assert_eq!(shelf.list("a").await.unwrap(), []);

        shelf.put("a/b/c", "0123".into()).await.unwrap();
        assert_eq!(shelf.list("a").await.unwrap(), [("b/c".to_owned(), 4)]);
        assert_eq!(shelf.get("a/b/c", Some(2..9)).await.unwrap().unwrap(), "23");
        assert_eq!(shelf.get("a/b/d", None).await.unwrap(), None);
        shelf.get("a/b/c/d", None).await.unwrap_err();
        shelf.list("a/b/c").await.unwrap_err();

        shelf.remove_all("a").await.unwrap();
        shelf.remove("a/b/c").await.unwrap();
        assert_eq!(shelf.list("").await.unwrap(), []);
    }
}
