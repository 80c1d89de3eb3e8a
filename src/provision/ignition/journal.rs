//! Makes the planned changes of files. They are written down first, so a run that is cut off can be ended.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tracing::info;

use super::Target;
use super::error::{IgnitionError, refuse};
use super::leftovers::Leftovers;
use super::mounts::{Mount, Mounts};
use super::staging::Staging;
use super::tree::{Content, Edit, Folders, Rights, Tree, locate};
use base::clock::{Clock as _, SystemClock};
use base::durable_file::{Attributes, replace};
use base::file_error::{FileError, failed};
use base::file_tree::remove;

/// File that says that a config has been applied.
pub(crate) const RESULT: &str = "/etc/.ignition-result.json";

const FORMAT: u32 = 1;

/// Name of an entry until it replaces another one.
const NEW: &str = ".ignition-new";

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Journal {
    format: u32,
    mounts: Vec<Mount>,
    pub(super) edits: Vec<(PathBuf, Edit)>,
    /// Edits of ROOT below the mounts. The stored journal has them among `edits`.
    #[serde(skip)]
    hidden_edits: Vec<(PathBuf, Edit)>,
    /// Paths that the edits create. They are removed again if one of the edits fails.
    #[serde(default)]
    created: Vec<PathBuf>,
    /// Content of [`RESULT`]; `None` if the edits are only a part of a config.
    pub(super) result: Option<Value>,
}

/// Returns the content of [`RESULT`] for a run that ends now.
pub(super) fn result(target: &Target) -> Value {
    let date = SystemClock.now().rfc3339();
    let mut result = json!({
        "provisioningBootID": target.host.boot_id(), "provisioningDate": date, "userConfigProvided": true,
    });
    if let Some(previous) =
        fs::read(target.at(RESULT)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok())
    {
        result["previousReport"] = previous;
    }
    result
}

pub(super) fn write_result(target: &Target, result: &Value) -> Result<(), IgnitionError> {
    let path =
        Tree::new(&target.root, &Folders::new(), &Staging::of(&target.root)).resolve(RESULT)?;
    Ok(replace(
        &target.at(&path.to_string_lossy()),
        format!("{result:#}\n").as_bytes(),
        Attributes::mode(0o600),
    )?)
}

impl Journal {
    /// Takes the edits of a tree, unless they overfill a mount.
    pub(super) fn of(tree: Tree<'_>, mounts: &Mounts) -> Result<Self, IgnitionError> {
        for (top, real) in
            mounts.folders.iter().filter_map(|(top, real)| Some((top, real.as_ref()?)))
        {
            let size = |(path, edit): &(PathBuf, Edit)| match edit {
                Edit::Put(Content::File(staged), _)
                    if locate(&mounts.folders, path)?.starts_with(real) =>
                {
                    staged.metadata().ok()
                }
                Edit::Put(..)
                | Edit::Remove
                | Edit::Adjust(_)
                | Edit::HardLink(_)
                | Edit::MoveFrom(_) => None,
            };
            let bytes: u64 =
                tree.edits.iter().filter_map(size).map(|metadata| metadata.len()).sum();
            if rustix::fs::statvfs(real).is_ok_and(|disk| bytes > disk.f_bfree * disk.f_frsize) {
                return refuse(format!(
                    "the files below `{}` do not fit on its file system",
                    top.display()
                ));
            }
        }
        let is_read_only = |mount: &&Mount| {
            mount.options.iter().flat_map(|list| list.split(',')).any(|option| option == "ro")
        };
        for mount in mounts.list.iter().filter(is_read_only) {
            let is_on_it = |path: &&PathBuf| tree.mount_of(path) == Some(&mount.path);
            if let Some(path) = tree.edits.iter().map(|(path, _)| path).find(is_on_it) {
                return refuse(format!(
                    "`{}` is on a file system with the option `ro`",
                    path.display()
                ));
            }
        }
        let is_new = |(path, edit): &&(PathBuf, Edit)| {
            matches!(edit, Edit::Put(..) | Edit::HardLink(_))
                && matches!(tree.before(path), Ok(None))
        };
        let created = tree.edits.iter().filter(is_new).map(|(path, _)| path.clone()).collect();
        Ok(Self {
            format: FORMAT,
            mounts: mounts.list.clone(),
            edits: tree.edits,
            hidden_edits: tree.hidden_edits,
            created,
            result: None,
        })
    }

    /// Ends a run that was cut off. Returns `false` if there is none.
    pub(super) async fn resume(target: &Target) -> Result<bool, IgnitionError> {
        let staging = Staging::of(&target.root);
        let text = match fs::read(staging.journal()) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            text => text.map_err(failed("read", &staging.journal()))?,
        };
        let Some(journal) =
            serde_json::from_slice::<Self>(&text).ok().filter(|journal| journal.format == FORMAT)
        else {
            return refuse(format!(
                "`{}` is of another version; `corebox reset` begins anew",
                staging.journal().display()
            ));
        };
        info!("an earlier run was cut off; its changes are completed");
        let replayed = journal.replay(target, &staging).await;
        staging.remove();
        replayed.map(|()| journal.result.is_some())
    }

    /// Makes the edits. Those on data disks come first and are not written down: a run that ends among them has not
    /// touched ROOT, and the next one may have another config or other disks.
    pub(super) async fn commit(
        &self,
        target: &Target,
        staging: &Staging,
    ) -> Result<(), IgnitionError> {
        Leftovers::record(&target.root, &self.edits)?;
        let is_on_root =
            |path: &Path| !self.mounts.iter().any(|mount| path.starts_with(&mount.path));
        let (edits, on_disks): (Vec<_>, _) =
            self.edits.iter().cloned().partition(|(path, _)| is_on_root(path));
        if !on_disks.is_empty() {
            let mounts = self.mounts.clone();
            Self { mounts, edits: on_disks, ..Self::default() }.edit(target).await?;
        }
        let created = self.created.iter().filter(|path| is_on_root(path)).cloned().collect();
        let journal = Self {
            format: FORMAT,
            edits: [self.hidden_edits.clone(), edits].concat(),
            created,
            result: self.result.clone(),
            ..Self::default()
        };
        sync(&target.root)?;
        let text = serde_json::to_vec(&journal).or_else(refuse)?;
        replace(&staging.journal(), &text, Attributes::mode(0o600))?;
        journal.replay(target, staging).await
    }

    /// Makes the edits, and removes the journal. One that fails would fail in each later boot too.
    async fn replay(&self, target: &Target, staging: &Staging) -> Result<(), IgnitionError> {
        let edited = self.edit(target).await;
        let done = edited.and_then(|()| {
            self.result.as_ref().map_or(Ok(()), |result| write_result(target, result))
        });
        if done.is_err() {
            for path in self.created.iter().rev().map(|path| target.at(&path.to_string_lossy())) {
                fs::remove_file(&path).or_else(|_| fs::remove_dir(&path)).ok();
            }
            sync(&target.root)?;
        }
        let removed = fs::remove_file(staging.journal())
            .and_then(|()| File::open(&staging.state)?.sync_all());
        removed.map_err(failed("remove", &staging.journal()))?;
        if done.is_ok() && self.result.is_some() {
            remove(&staging.state).ok();
        }
        done
    }

    async fn edit(&self, target: &Target) -> Result<(), IgnitionError> {
        let mounts = Mounts::open(target, &self.mounts).await?;
        let mut folders = mounts.folders.clone();
        folders.insert("/".into(), Some(target.root.clone()));
        let real = |path: &Path| locate(&folders, path).unwrap_or_default();
        let done = self.edits.iter().try_for_each(|(path, edit)| {
            apply(&real(path), edit, &real).map_err(failed("change", path))
        });
        let synced =
            done.and_then(|()| folders.values().flatten().try_for_each(|folder| sync(folder)));
        mounts.close(target).await?;
        Ok(synced?)
    }
}

fn sync(folder: &Path) -> Result<(), FileError> {
    File::open(folder)
        .and_then(|file| base::linux_only!(Ok(rustix::fs::syncfs(file)?)))
        .map_err(failed("sync", folder))
}

/// Makes one change, which may have been made before, and changed again by later edits.
pub(super) fn apply(path: &Path, edit: &Edit, real: &dyn Fn(&Path) -> PathBuf) -> io::Result<()> {
    let new = path.with_file_name(NEW);
    match edit {
        Edit::Remove => remove(path),
        Edit::Adjust(rights) => adjust(path, *rights),
        Edit::Put(Content::Folder, rights) => {
            if !path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
                remove(path).and_then(|()| fs::create_dir(path))?;
            }
            adjust(path, *rights)
        }
        Edit::Put(Content::File(staged), rights) => {
            adjust(staged, *rights)?;
            if fs::hard_link(staged, path).is_ok() {
                return Ok(());
            }
            remove(&new)?;
            if fs::hard_link(staged, &new).is_err() {
                fs::copy(staged, &new).and_then(|_| File::open(&new)?.sync_all())?;
                adjust(&new, *rights)?;
            }
            put_in_place(&new, path)
        }
        Edit::Put(Content::Link(target), rights) => {
            remove(&new)
                .and_then(|()| symlink(target, &new))
                .and_then(|()| adjust(&new, *rights))?;
            put_in_place(&new, path)
        }
        Edit::Put(Content::Other, _) => Err(ErrorKind::Unsupported.into()),
        Edit::HardLink(target) => remove(path).and_then(|()| fs::hard_link(real(target), path)),
        Edit::MoveFrom(_) if path.exists() => Ok(()),
        Edit::MoveFrom(from) => match fs::rename(real(from), path) {
            // Only the journal of an earlier version moves a home to another file system.
            Err(error) if error.kind() == ErrorKind::CrossesDevices => {
                let old = real(from).metadata()?;
                fs::create_dir(path).and_then(|()| {
                    adjust(
                        path,
                        Rights { mode: old.mode() & 0o7777, uid: old.uid(), gid: old.gid() },
                    )
                })
            }
            moved => moved,
        },
    }
}

fn put_in_place(new: &Path, path: &Path) -> io::Result<()> {
    if path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
        remove(path)?;
    }
    // If both names are one file, the kernel leaves both.
    fs::rename(new, path).and_then(|()| remove(new))
}

fn adjust(path: &Path, rights: Rights) -> io::Result<()> {
    let found = match path.symlink_metadata() {
        // A later edit has removed it.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    if (found.uid(), found.gid()) != (rights.uid, rights.gid) {
        lchown(path, Some(rights.uid), Some(rights.gid))?;
    }
    // After the owner, whose change clears special bits.
    if found.is_symlink() {
        Ok(())
    } else {
        fs::set_permissions(path, Permissions::from_mode(rights.mode))
    }
}
