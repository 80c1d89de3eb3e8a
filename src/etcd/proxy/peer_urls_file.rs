//! File with the peer URLs of the last run: `DATA_DIR/proxy/cluster`, in the JSON format of etcd 2.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use base::disk::{self, Disk};

/// File in the directory of a proxy. The directory marks the data directory as a proxy's.
#[derive(Debug)]
pub struct PeerUrlsFile {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
}

#[derive(Serialize, Deserialize)]
struct Content {
    #[serde(rename = "PeerURLs")]
    peer_urls: Vec<String>,
}

impl PeerUrlsFile {
    /// Names the file in a data directory, without creating it.
    pub fn new(disk: Arc<dyn Disk>, data_dir: &Path) -> Self {
        Self { disk, folder: data_dir.join("proxy") }
    }

    /// Names the same file for a healing machine, which keeps it as a member too.
    pub fn of_healing(disk: Arc<dyn Disk>, data_dir: &Path) -> Self {
        Self { disk, folder: data_dir.join("healing") }
    }

    pub fn path(&self) -> PathBuf {
        self.folder.join("cluster")
    }

    /// Reads the peer URLs; `None` if there are none yet.
    pub fn read(&self) -> io::Result<Option<Vec<String>>> {
        let path = self.path();
        if !disk::exists(&*self.disk, &path)? {
            return Ok(None);
        }
        let content: Content = serde_json::from_slice(&disk::read(&*self.disk, &path)?)?;
        Ok(Some(content.peer_urls).filter(|urls| !urls.is_empty()))
    }

    /// Writes the peer URLs atomically: after a crash, the file has the old or the new ones.
    pub fn write(&self, peer_urls: &[String]) -> io::Result<()> {
        self.disk.create_folder(&self.folder)?;
        let text = serde_json::to_vec(&Content { peer_urls: peer_urls.to_vec() })?;
        disk::replace(&*self.disk, &self.path(), &text)
    }

    /// Removes the directory, which ends the role of a proxy.
    pub fn remove(&self) -> io::Result<()> {
        if !disk::exists(&*self.disk, &self.folder)? {
            return Ok(());
        }
        self.disk.list(&self.folder)?.iter().try_for_each(|file| self.disk.remove(file))?;
        self.disk.sync_folder(&self.folder)?;
        self.disk.remove_folder(&self.folder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::disk::MemoryDisk;
    use base::random::Random;

    #[test]
    fn file_has_the_format_of_etcd_2() {
        let disk = Arc::new(MemoryDisk::new(Random::seeded(1), 0));
        let file = PeerUrlsFile::new(disk.clone(), Path::new("/d"));
        assert_eq!(file.read().unwrap(), None);
        let urls = ["http://10.0.0.1:2380", "http://10.0.0.2:2380"].map(str::to_owned);
        file.write(&urls).unwrap();
        file.write(&urls[..1]).unwrap();
        disk.crash();
        let text = disk::read(&*disk, Path::new("/d/proxy/cluster")).unwrap();
        assert_eq!(text, br#"{"PeerURLs":["http://10.0.0.1:2380"]}"#);
        assert_eq!(file.read().unwrap().unwrap(), urls[..1]);
    }

    #[test]
    fn damaged_file_is_an_error() {
        let disk = Arc::new(MemoryDisk::new(Random::seeded(1), 0));
        let file = PeerUrlsFile::new(disk.clone(), Path::new("/d"));
        file.write(&[]).unwrap();
        assert_eq!(file.read().unwrap(), None);
        disk.open(&file.path()).unwrap().set_len(3).unwrap();
        file.read().unwrap_err();
    }
}
