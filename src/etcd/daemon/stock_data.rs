//! Recognizes the data directory of stock etcd, on which a member would begin without keys and users.
//!
//! | etcd | files |
//! |---|---|
//! | 3.x | `member/snap/db`, `member/wal/` |
//! | 2.1 to 2.3 | `member/snap/`, `member/wal/` |
//! | 2.0 | `snap/`, `wal/` |
//! | 0.4 | `conf`, `log` |

use std::path::{Path, PathBuf};

use crate::daemon::config::{Config, InitialMembers};
use base::disk::{self, Disk};
use base::exit::Hint;

/// Database of the v3 keys, in the data directory.
const DATABASE: &str = "member/snap/db";
/// Name under which a restoration keeps the folder `member` of etcd.
pub(super) const KEPT: &str = "member.etcd";

/// The data directory has data of stock etcd.
#[derive(Debug, thiserror::Error)]
#[error("`{}` has the data of etcd, whose files CoreBox does not use", path.display())]
pub struct StockDataError {
    path: PathBuf,
    /// Command that converts them, if they have v3 keys.
    command: Option<String>,
}

impl Hint for StockDataError {
    fn hint(&self) -> Option<String> {
        Some(match &self.command {
            Some(command) => format!(
                "stop all members of etcd, then move the v3 keys and users over with `{command}`; v2 keys are not moved"
            ),
            None => "these are v2 keys: start with another `etcd --data-dir`, and copy them from the running etcd".to_owned(),
        })
    }
}

/// Refuses a data directory that has data of etcd, and none of ours.
pub fn refuse(disk: &dyn Disk, config: &Config) -> Result<(), StockDataError> {
    // The member reports a directory that cannot be read.
    let has = |name: &str| disk::exists(disk, &config.data_dir.join(name)).unwrap_or(false);
    let is_log = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.strip_suffix(".wal")
            .and_then(|name| name.split_once('-'))
            .is_some_and(|(_, index)| index.len() == 16 && !name.starts_with("spare"))
    };
    let has_log = |folder| {
        disk.list(&config.data_dir.join(folder)).is_ok_and(|files| files.iter().any(is_log))
    };
    if !(has(DATABASE) || has_log("member/wal") || has_log("wal") || has("conf") && has("log")) {
        return Ok(());
    }
    if has("member/identity") || has("proxy") {
        // An earlier release has begun a member here.
        tracing::warn!("the data directory also has files of etcd, whose keys are not served");
        return Ok(());
    }
    let command = has(DATABASE).then(|| restore_command(config));
    Err(StockDataError { path: config.data_dir.clone(), command })
}

/// Returns `true` if `file` is the database of etcd in this data directory.
pub(super) fn is_database_of(data_dir: &Path, file: &Path) -> bool {
    let real = |path: &Path| std::fs::canonicalize(path).ok();
    real(&data_dir.join(DATABASE)).is_some_and(|database| Some(database) == real(file))
}

fn restore_command(config: &Config) -> String {
    let data_dir = config.data_dir.to_string_lossy();
    let database = config.data_dir.join(DATABASE);
    let members = match &config.initial_members {
        InitialMembers::Static { cluster, .. } => cluster.as_str(),
        InitialMembers::Discovery { .. } | InitialMembers::Srv { .. } => {
            "NAME=PEER-URL,OF=EACH-MEMBER"
        }
    };
    let words = [
        "etcdutl",
        "snapshot",
        "restore",
        &database.to_string_lossy(),
        "--skip-hash-check",
        "--data-dir",
        &data_dir,
        "--name",
        &config.name,
        "--initial-advertise-peer-urls",
        &config.advertise_peer.join(","),
        "--initial-cluster",
        members,
        "--initial-cluster-token",
        config.initial_members.token(),
    ];
    words.map(quoted).join(" ")
}

/// Quotes a word for a shell, if it needs that.
fn quoted(word: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_./:=,".contains(letter);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::disk::MemoryDisk;
    use base::random::Random;

    /// Returns the hint with which a data directory with these files is refused.
    fn refusal(files: &[&str]) -> Option<String> {
        let disk = MemoryDisk::new(Random::seeded(1), 0);
        for file in files {
            let path = Path::new("/my data").join(file);
            disk.create_folder(path.parent().unwrap()).unwrap();
            disk.open(&path).unwrap();
        }
        let config = Config::read(|flag| (flag == "data-dir").then(|| "/my data".to_owned()));
        refuse(&disk, &config.unwrap()).err()?.hint()
    }

    #[test]
    fn data_of_every_version_of_etcd_is_refused() {
        let hint = refusal(&[DATABASE]).unwrap();
        assert!(hint.contains("`etcdutl snapshot restore '/my data/member/snap/db' "), "{hint}");
        let log = "wal/0000000000000000-0000000000000000.wal";
        for files in [&[format!("member/{log}").as_str()][..], &[log], &["conf", "log"]] {
            assert!(refusal(files).unwrap().contains("v2 keys"), "{files:?}");
        }
    }

    #[test]
    fn own_data_is_accepted() {
        let own = ["member/wal/0000000000000001.wal", "member/wal/spare-0000000000000001.wal"];
        for files in [&[][..], &own, &["member/identity", DATABASE], &["log"]] {
            assert_eq!(refusal(files), None, "{files:?}");
        }
    }
}
