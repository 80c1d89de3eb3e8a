//! The live data on this machine: where it is, and who may use it now.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::{Result, refused};
use crate::machine::tree::{self, Name, Tree};
use crate::program::Program;
use base::file_error::failed;
use fleet_api::data::disks::{Disks as _, LocalDisks};
use fleet_api::data::folder::DataFolder;
use fleet_api::wire::copies::{DataCopy, Permit};
use fleet_api::wire::data;

/// Types of `statfs(2)` whose files are on another computer: NFS, SMB, CIFS, SMB2, Ceph, FUSE and 9p.
const NETWORK_TYPES: [i64; 7] =
    [0x6969, 0x517b, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x6573_5546, 0x0102_1997];

const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for the units of some data to stop. A database may write long.
const STOP_TIMEOUT: Duration = Duration::from_mins(10);
/// Time for their containers to go after that.
const CONTAINER_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The newest copy of some data.
#[derive(Debug, Clone)]
pub(super) struct Live {
    pub(super) name: String,
    /// Directory or file, without symbolic links.
    pub(super) path: PathBuf,
    /// Id of this copy, if it has a mark.
    pub(super) id: Option<String>,
}

pub(super) fn fleet_files() -> DataFolder {
    DataFolder::below(Path::new("/run"))
}

pub(super) fn device_of(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|about| about.dev())
}

/// Returns the path of some data, which need not exist. It is `None` for a volume with driver options.
pub(super) fn path_of(name: &str) -> Option<PathBuf> {
    let path = LocalDisks::default().path(name);
    let has_options = data::is_volume(name) && !path.ends_with("_data");
    (!has_options).then(|| path.canonicalize().unwrap_or(path))
}

/// Returns the paths of all data that this machine knows.
pub(super) fn all_paths() -> Vec<PathBuf> {
    LocalDisks::default().names().iter().filter_map(|name| path_of(name)).collect()
}

/// Returns the path of data that an order wants to replace, or to tidy.
pub(super) fn replaceable(name: &str) -> Result<PathBuf> {
    if !data::is_name(name) {
        return refused(format!("`{name}` is not the name of data"));
    }
    path_of(name).map_or_else(|| refused(format!("the volume `{name}` has driver options")), Ok)
}

impl Live {
    /// Finds some data. The inner error is the reason why such data is never saved.
    pub(super) fn find(name: &str) -> Result<std::result::Result<Self, &'static str>> {
        let Some(path) = path_of(name) else { return Ok(Err("it has driver options")) };
        let copy = LocalDisks::default().look(name).filter(|copy| !copy.is_empty);

        // The store's record may be older than a removal or an unmount.
        let permit = fleet_files().permits().remove(name);
        if let Some(permit @ Permit::Require(_)) = permit
            && let Err(defect) = permit.check(copy.as_ref())
        {
            return refused(format!("the data `{name}` {defect}"));
        }
        let id = copy.as_ref().and_then(|copy| Some(copy.mark.as_ref()?.id.clone()));
        match copy {
            None if !path.is_dir() => return Ok(Err("it does not exist yet")),
            Some(DataCopy { obstacle, .. }) if !obstacle.is_empty() => {
                return refused(format!("the data `{name}` cannot be used: {obstacle}"));
            }
            Some(_) if !path.is_dir() && !path.is_file() => {
                return Ok(Err("it is a device or a socket"));
            }
            Some(_) | None => {}
        }

        let system =
            rustix::fs::statfs(&path).map_err(|error| failed("read", &path)(error.into()))?;
        if NETWORK_TYPES.contains(&system.f_type) {
            return Ok(Err("it is on a network file system"));
        }
        Ok(Ok(Self { name: name.to_owned(), path, id }))
    }

    /// Returns `true` if a copy of this data has the files of another. A name alone does not tell: there may be a link
    /// or a mount in between.
    pub(super) fn contains(&self, inner: &Self) -> bool {
        let part = Path::new(&inner.name).strip_prefix(&self.name);
        let mut between = inner.path.ancestors().take_while(|path| path.starts_with(&self.path));
        part.is_ok_and(|part| self.path.join(part) == inner.path)
            && between.all(|path| device_of(path) == device_of(&self.path))
    }

    pub(super) fn parent(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    pub(super) fn root(&self) -> &OsStr {
        self.path.file_name().unwrap_or_default()
    }

    /// Returns the paths of some of its entries, for a message.
    pub(super) fn paths(&self, names: &[Name]) -> Vec<String> {
        names
            .iter()
            .map(|name| self.parent().join(tree::path(name)).display().to_string())
            .collect()
    }

    pub(super) fn tree(&self) -> Result<Tree> {
        let tree = Tree::read(self.parent(), self.root())?;
        if tree.entries.is_empty() {
            refused(format!("the data `{}` is gone", self.name))
        } else {
            Ok(tree)
        }
    }
}

/// Keeps units from starting on some data, and transfers from changing it, until the files are dropped.
pub(super) async fn lock(
    names: impl IntoIterator<Item = &String, IntoIter: Send>,
) -> Result<Vec<File>> {
    let (mut locks, until) = (Vec::new(), Instant::now() + LOCK_TIMEOUT);
    for name in names {
        locks.push(loop {
            match fleet_files().lock(name).map_err(failed("lock", name.as_ref()))? {
                Some(lock) => break lock,
                None if Instant::now() > until => {
                    return refused(format!("a transfer has the data `{name}`"));
                }
                None => sleep(POLL_INTERVAL).await,
            }
        });
    }
    Ok(locks)
}

/// Returns a property of each of some units.
pub(super) async fn property(name: &str, units: &BTreeSet<String>) -> Result<Vec<String>> {
    if units.is_empty() {
        return Ok(Vec::new());
    }
    let show =
        Program::new("systemctl").args(["show", "--value", "--property", name, "--"]).args(units);
    let text = show.within(SYSTEMCTL_TIMEOUT).output().await?;
    Ok(text.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect())
}

/// Waits until fleet has stopped some units for the cluster's lock of their data, and until no container writes to
/// that. Returns the locks on this machine.
pub(super) async fn until_unused(
    names: &BTreeSet<String>,
    units: &BTreeSet<String>,
) -> Result<Vec<File>> {
    let paths: Vec<_> = names.iter().filter_map(|name| path_of(name)).collect();
    // A container that mounts a directory above, as a monitor does, loses nothing by an exchange.
    let is_inside = |source: &Path| paths.iter().any(|path| source.starts_with(path));
    let (until, mut active_at) = (Instant::now() + STOP_TIMEOUT, Instant::now());
    loop {
        let states = property("ActiveState", units).await?;
        let obstacle = if states.iter().any(|state| !["inactive", "failed"].contains(&&**state)) {
            active_at = Instant::now();
            "its units do not stop"
        } else if let Some(id) = super::freeze::containers(&is_inside).await?.first() {
            if active_at.elapsed() > CONTAINER_TIMEOUT {
                return refused(format!(
                    "the container {id:.12} has the data, and is none of its units"
                ));
            }
            "a container still has the data"
        } else {
            // A unit that has started meanwhile is stopped soon, since its check waits for these locks.
            let locks = lock(names).await?;
            let again = property("ActiveState", units).await?;
            if again == states {
                return Ok(locks);
            }
            "its units start again and again"
        };

        if Instant::now() > until {
            return refused(obstacle);
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_behind_a_link_or_a_mount_is_no_part_of_the_outer_one() {
        let live = |name: &str, path: &str| Live { name: name.into(), path: path.into(), id: None };
        let outer = live("/srv", "/usr");

        assert!(outer.contains(&live("/srv/bin", "/usr/bin")));
        assert!(!outer.contains(&live("/srv/bin", "/etc")));
        assert!(!outer.contains(&live("/srv-bin", "/usr/bin")));
        assert!(!live("/", "/").contains(&live("/proc", "/proc")));
    }
}
