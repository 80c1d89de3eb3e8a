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
use store::snapshot::{SnapshotMember, saved_members};

/// Database of the v3 keys, in the data directory.
const DATABASE: &str = "member/snap/db";
/// Name under which a restoration keeps the directory `member` of etcd.
pub(super) const KEPT: &str = "member.etcd";

#[derive(Debug, thiserror::Error)]
#[error("`{}` has etcd data, whose files CoreBox does not use", path.display())]
pub struct StockDataError {
    path: PathBuf,
    /// Command that converts them, if they have v3 keys.
    command: Option<String>,
}

impl Hint for StockDataError {
    fn hint(&self) -> Option<String> {
        Some(match &self.command {
            Some(command) => format!(
                "stop all etcd members, check that the command names all of them, and move the v3 \
                 keys and users over with `{command}`; v2 keys are not moved"
            ),
            None => "these are v2 keys: start with another `etcd --data-dir`, and copy them from \
                the running etcd"
                .to_owned(),
        })
    }
}

/// Refuses a data directory that has etcd data, and none of ours.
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
        tracing::warn!("the data directory also has etcd files, whose keys are not served");
        return Ok(());
    }
    let command = has(DATABASE).then(|| {
        let file = disk.map(&config.data_dir.join(DATABASE));
        let members = file.ok().and_then(|file| saved_members(&file).ok());
        restore_command(config, &members.unwrap_or_default())
    });
    Err(StockDataError { path: config.data_dir.clone(), command })
}

/// Returns `true` if `file` is the etcd database in this data directory.
pub(super) fn is_database_of(data_dir: &Path, file: &Path) -> bool {
    let real = |path: &Path| std::fs::canonicalize(path).ok();
    real(&data_dir.join(DATABASE)).is_some_and(|database| Some(database) == real(file))
}

/// Returns the command that converts the data. The members are those in the database: the flags of a
/// member that has data often list only those before it, or none.
fn restore_command(config: &Config, saved: &[SnapshotMember]) -> String {
    let data_dir = config.data_dir.to_string_lossy();
    let database = config.data_dir.join(DATABASE);
    let name_of = |member: &SnapshotMember| match member.name.as_str() {
        "" => format!("{:x}", member.id),
        name => name.to_owned(),
    };
    let own = saved.iter().find(|member| member.peer_urls == config.advertise_peer);
    let own = own.or_else(|| saved.iter().find(|member| member.name == config.name));
    let name = own.map_or_else(|| config.name.clone(), name_of);
    let peer_urls = own.map_or(&config.advertise_peer, |own| &own.peer_urls);
    let listed = saved.iter().flat_map(|member| {
        member.peer_urls.iter().map(move |url| format!("{}={url}", name_of(member)))
    });
    let members = match &config.initial_members {
        _ if own.is_some() => listed.collect::<Vec<_>>().join(","),
        InitialMembers::Static { cluster, .. } => cluster.clone(),
        InitialMembers::Discovery(_) | InitialMembers::Srv { .. } => {
            "NAME=PEER-URL,OF=EACH-MEMBER".to_owned()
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
        &name,
        "--initial-advertise-peer-urls",
        &peer_urls.join(","),
        "--initial-cluster",
        &members,
        "--initial-cluster-token",
        config.initial_members.token(),
    ];
    words.map(base::shell::word).join(" ")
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
    fn command_lists_the_members_of_the_database() {
        let member = |id, name: &str| {
            let peer_urls = vec![format!("http://10.0.0.{id}:2380")];
            SnapshotMember { id, name: name.to_owned(), peer_urls, ..SnapshotMember::default() }
        };
        let config = Config::read(|flag| (flag == "name").then(|| "b".to_owned())).unwrap();
        let command = restore_command(&config, &[member(1, "a"), member(2, "b"), member(3, "")]);
        let expected = " --name b --initial-advertise-peer-urls http://10.0.0.2:2380 --initial-cluster \
                        a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,3=http://10.0.0.3:2380 ";
        assert!(command.contains(expected), "{command}");
    }

    #[test]
    fn own_data_is_accepted() {
        let own = ["member/wal/0000000000000001.wal", "member/wal/spare-0000000000000001.wal"];
        for files in [&[][..], &own, &["member/identity", DATABASE], &["log"]] {
            assert_eq!(refusal(files), None, "{files:?}");
        }
    }
}
