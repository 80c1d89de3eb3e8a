//! The seam to the volumes and directories of a machine, and their marks.
//!
//! A mark is an extended attribute of the directory, which only root outside of a container can read. Where there can
//! be none, as on a file or on NFS, the machine's index has it. The index also names the paths that it has marked.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::wire::copies::{DataCopy, Mark};
use crate::wire::data;
use base::durable_file::{self, Attributes};
use base::sha256::Sha256;

/// Start of the attribute's name.
const ATTRIBUTE: &str = "trusted.corebox.copy";
/// Longest value of the attribute, in bytes.
const MARK_BYTES_MAX: usize = 128;
/// Entry that an import leaves in a mount point while it replaces the files.
const SWAP: &str = ".corebox-swap";
/// Length of the name that Docker gives a volume without one.
const ANONYMOUS_CHARS: usize = 64;

/// Data on one machine.
pub trait Disks {
    /// Returns the names of the volumes, and of the paths that were marked.
    fn names(&self) -> BTreeSet<String>;

    fn look(&self, name: &str) -> Option<DataCopy>;

    /// Gives a copy its mark, and syncs that.
    fn mark(&self, name: &str, mark: &Mark) -> io::Result<()>;
}

/// File of the index.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct IndexEntry {
    name: String,
    /// Mark that the path cannot carry, and the [`kind_of`] that path.
    mark: Option<(Mark, String)>,
}

#[derive(Debug, Clone)]
pub struct LocalDisks {
    /// Docker's `daemon.json`.
    docker_config: PathBuf,
    index: PathBuf,
    attribute: &'static str,
}

impl Default for LocalDisks {
    fn default() -> Self {
        Self {
            docker_config: "/etc/docker/daemon.json".into(),
            index: "/var/lib/fleet/copies".into(),
            attribute: ATTRIBUTE,
        }
    }
}

impl LocalDisks {
    /// Returns the directory of Docker's volumes. A question to Docker would start it on every machine.
    fn volumes(&self) -> PathBuf {
        let config = fs::read(&self.docker_config).unwrap_or_default();
        let config: serde_json::Value = serde_json::from_slice(&config).unwrap_or_default();
        Path::new(config["data-root"].as_str().unwrap_or("/var/lib/docker")).join("volumes")
    }

    /// Returns the path of some data. That of a volume with driver options is the file with these.
    pub fn path(&self, name: &str) -> PathBuf {
        if name.starts_with('/') {
            return name.into();
        }

        // Docker mounts a volume with options only while a container uses it.
        let volume = self.volumes().join(name);
        let options = volume.join("opts.json");
        if options.exists() { options } else { volume.join("_data") }
    }

    fn entry(&self, name: &str) -> IndexEntry {
        read_entry(&self.index.join(data::file_name(name))).unwrap_or_default()
    }

    fn inspect(&self, name: &str) -> io::Result<Option<DataCopy>> {
        let path = self.path(name);
        let is_directory = fs::metadata(&path)?.is_dir();
        let has_files = !is_directory || fs::read_dir(&path)?.next().is_some();
        if is_directory && path.join(SWAP).exists() {
            return Err(io::Error::other("an import was interrupted"));
        }

        let kind = kind_of(&path)?;
        let indexed = self.entry(name).mark.filter(|(_, own)| *own == kind).map(|(mark, _)| mark);
        let mark = if indexed.is_some() { indexed } else { self.read_attribute(name, &path)? };
        let is_empty = !has_files && mark.is_none();
        let copy = DataCopy { mark, is_empty, ..DataCopy::default() };
        Ok((!is_empty || data::is_volume(name)).then_some(copy))
    }

    /// Returns the attribute for some data. Two names of one directory have generations of their own.
    fn attribute(&self, name: &str) -> String {
        format!("{}.{}", self.attribute, hex::encode(&Sha256::digest(name)[..8]))
    }

    fn read_attribute(&self, name: &str, path: &Path) -> io::Result<Option<Mark>> {
        let mut value = [0; MARK_BYTES_MAX];
        match rustix::fs::getxattr(path, self.attribute(name), &mut value[..]) {
            Ok(length) => Ok(parse(&value[..length])),
            Err(Errno::NODATA | Errno::NOTSUP | Errno::RANGE) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns `false` if the path cannot carry a mark. An editor replaces a file, and the mark with it.
    fn write_attribute(&self, name: &str, path: &Path, mark: &Mark) -> io::Result<bool> {
        if !path.is_dir() {
            return Ok(false);
        }

        let directory = File::open(path)?;
        let value = format!("{} {} {}", mark.id, mark.since, mark.generation);
        let flags = XattrFlags::empty();
        match rustix::fs::fsetxattr(&directory, self.attribute(name), value.as_bytes(), flags) {
            Ok(()) => directory.sync_all().map(|()| true),
            Err(Errno::NOTSUP | Errno::PERM | Errno::ACCESS | Errno::ROFS) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

impl Disks for LocalDisks {
    fn names(&self) -> BTreeSet<String> {
        let list = |directory: &Path| base::directory::list(directory).unwrap_or_default();
        let is_anonymous = |name: &str| {
            name.len() == ANONYMOUS_CHARS && name.bytes().all(|digit| digit.is_ascii_hexdigit())
        };

        let volumes = list(&self.volumes()).into_iter().filter(|path| path.is_dir());
        let volumes = volumes.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()));
        let indexed = list(&self.index).into_iter().filter_map(|file| read_entry(&file));
        let named = volumes.filter(|name| !is_anonymous(name));
        named.chain(indexed.map(|entry| entry.name)).filter(|name| data::is_name(name)).collect()
    }

    fn look(&self, name: &str) -> Option<DataCopy> {
        use io::ErrorKind::{NotADirectory, NotFound};

        self.inspect(name).unwrap_or_else(|error| {
            let exists = !matches!(error.kind(), NotFound | NotADirectory);
            exists.then(|| DataCopy { obstacle: error.to_string(), ..DataCopy::default() })
        })
    }

    fn mark(&self, name: &str, mark: &Mark) -> io::Result<()> {
        let path = self.path(name);
        let is_carried = self.write_attribute(name, &path, mark)?;
        let mark = if is_carried { None } else { Some((mark.clone(), kind_of(&path)?)) };

        let entry = IndexEntry { name: name.to_owned(), mark };
        if self.entry(name) == entry {
            return Ok(());
        }
        let file = self.index.join(data::file_name(name));
        durable_file::replace(&file, &serde_json::to_vec(&entry)?, Attributes::default())
            .map_err(|error| error.source)
    }
}

fn read_entry(file: &Path) -> Option<IndexEntry> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}

fn parse(value: &[u8]) -> Option<Mark> {
    let mut words = str::from_utf8(value).ok()?.split(' ');
    let id = words.next()?.to_owned();
    Some(Mark { id, since: words.next()?.parse().ok()?, generation: words.next()?.parse().ok()? })
}

/// Returns the type of a path and of its file system. They tell a share from the empty directory below its mount.
fn kind_of(path: &Path) -> io::Result<String> {
    let own = if path.is_dir() { "directory" } else { "file" };
    Ok(format!("{own} {:x}", rustix::fs::statfs(path)?.f_type))
}

/// Disks in memory: marks by the names of the data that has files.
#[derive(Debug, Clone, Default)]
pub struct MemoryDisks(pub Arc<Mutex<BTreeMap<String, Option<Mark>>>>);

impl Disks for MemoryDisks {
    fn names(&self) -> BTreeSet<String> {
        self.0.lock().keys().cloned().collect()
    }

    fn look(&self, name: &str) -> Option<DataCopy> {
        Some(DataCopy { mark: self.0.lock().get(name)?.clone(), ..DataCopy::default() })
    }

    fn mark(&self, name: &str, mark: &Mark) -> io::Result<()> {
        *self.0.lock().get_mut(name).ok_or(io::ErrorKind::NotFound)? = Some(mark.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::copies::tests::mark;

    fn contract(disks: &dyn Disks, name: &str, write_files: impl FnOnce()) {
        assert_eq!(disks.look(name).filter(|copy| !copy.is_empty), None);
        write_files();
        assert_eq!(disks.look(name), Some(DataCopy::default()));

        for generation in [1, 2] {
            let mark = mark("a", 1, generation);
            disks.mark(name, &mark).unwrap();
            assert_eq!(disks.look(name).unwrap().mark, Some(mark));
        }
        assert!(disks.names().contains(name));
    }

    /// Returns disks below a directory. Only root could use the real attribute.
    fn local(root: &Path) -> LocalDisks {
        let docker_config = root.join("daemon.json");
        fs::write(&docker_config, serde_json::json!({"data-root": root}).to_string()).unwrap();
        LocalDisks { docker_config, index: root.join("index"), attribute: "user.copy" }
    }

    #[test]
    fn both_keep_the_contract() {
        let memory = MemoryDisks::default();
        contract(&memory, "db", || drop(memory.0.lock().insert("db".into(), None)));

        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path).display().to_string();
        let disks = local(root.path());
        for (name, file) in [
            ("db".to_owned(), "volumes/db/_data/table"),
            ("device".to_owned(), "volumes/device/opts.json"),
            (at("srv"), "srv/table"),
            (at("one.sqlite"), "one.sqlite"),
        ] {
            fs::create_dir_all(Path::new(&at(file)).parent().unwrap()).unwrap();
            contract(&disks, &name, || fs::write(at(file), "").unwrap());
        }

        std::os::unix::fs::symlink(at("srv"), at("link")).unwrap();
        assert_eq!(disks.look(&at("link")), Some(DataCopy::default()));
    }

    #[test]
    fn replaced_file_keeps_its_mark_but_no_directory_in_its_place() {
        let root = tempfile::tempdir().unwrap();
        let disks = local(root.path());
        let name = root.path().join("settings").display().to_string();
        fs::write(&name, "one").unwrap();
        disks.mark(&name, &mark("a", 1, 1)).unwrap();

        fs::remove_file(&name).unwrap();
        fs::write(&name, "two").unwrap();
        assert!(disks.look(&name).unwrap().mark.is_some());

        fs::remove_file(&name).unwrap();
        fs::create_dir(&name).unwrap();
        assert_eq!(disks.look(&name), None);

        fs::create_dir(Path::new(&name).join(SWAP)).unwrap();
        assert_eq!(disks.look(&name).unwrap().obstacle, "an import was interrupted");
    }
}
