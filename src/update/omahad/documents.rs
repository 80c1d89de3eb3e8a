//! Place of the rules and the machines: the store of a cluster, or the directory of one server.
//!
//! ```text
//! rules.json      {"PATH": [INDEX, "TEXT"], …}, with the paths and texts of the store
//! machines/XX     a table of machines
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use crate::wire::rollout::{FOLDER, Kind};
use base::durable_file::{self, Attributes};
use base::exit::chain;
use base::file_lock::{Access, FileLock};
use base::tasks::{Tasks, blocking};
use rpc::document::{self, ABSENT};
use rpc::keys::{Delete, Expect, Keys, KeysFailure, Write, leaves};
use rpc::mirror::{self, Change, Entry, Snapshot};
use rpc::wire::keys_v2::Code;

const RULES: &str = "rules.json";
const MOVED_RULES: &str = "rules.json.moved";
const MACHINES: &str = "machines";

/// Interval at which a server looks for changes of the file with the rules.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of attempts to change a document that others change too.
pub(super) const ATTEMPTS_MAX: u32 = 10;

/// Content of the file with the rules.
type Rules = BTreeMap<String, (u64, String)>;

/// Place of the documents. Clones are the same place.
#[derive(Debug, Clone)]
pub enum Documents {
    /// The store, which several servers may share.
    Store(Arc<dyn Keys>),
    /// The directory with the packages.
    Folder(PathBuf),
}

/// Failed access.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    #[error(transparent)]
    Store(#[from] KeysFailure),
    #[error("cannot use the rules in `{}`", folder.display())]
    Folder { folder: PathBuf, source: io::Error },
    /// Somebody has written something else.
    #[error("`{path}` is not a document of omahad")]
    Invalid {
        /// Its key.
        path: String,
        source: serde_json::Error,
    },
    /// Others were always faster.
    #[error("too many others change the rules")]
    Busy,
}

impl Documents {
    /// Returns the text of a document, and the index of its last change.
    pub(super) async fn read(&self, path: &str) -> Result<Option<(String, u64)>, DocumentError> {
        match self {
            Self::Store(keys) => Ok(document::read(&**keys, path).await?),
            Self::Folder(folder) => {
                Ok(in_folder(folder, rules).await?.remove(path).map(|(index, text)| (text, index)))
            }
        }
    }

    /// Writes a document if its last change is still at `index`. Returns the new index, or `None` if it is not.
    pub(super) async fn swap(
        &self,
        path: &str,
        document: &impl Serialize,
        index: u64,
    ) -> Result<Option<u64>, DocumentError> {
        let folder = match self {
            Self::Store(keys) => {
                return match document::swap(&**keys, path, document, index).await {
                    Err(failure) if failure.is_conflict() => Ok(None),
                    swapped => Ok(Some(swapped?)),
                };
            }
            Self::Folder(folder) => folder,
        };
        let (path, text) = (path.to_owned(), serde_json::to_string(document));
        change_rules(folder, move |all| {
            if all.get(&path).map_or(ABSENT, |(index, _)| *index) != index {
                return Ok(None);
            }
            all.insert(path, (index + 1, text?));
            Ok(Some(index + 1))
        })
        .await
    }

    /// Removes a document, if there is one.
    pub async fn remove(&self, kind: Kind, name: &str) -> Result<(), DocumentError> {
        let path = kind.path(name);
        match self {
            Self::Store(keys) => match keys
                .delete(&path, Delete { recursive: false, dir: false, expect: Expect::Anything })
                .await
            {
                Err(failure) if !failure.is(Code::KeyNotFound) => Err(failure.into()),
                Ok(_) | Err(_) => Ok(()),
            },
            Self::Folder(folder) => {
                change_rules(folder, move |all| Ok(all.remove(&path))).await.map(drop)
            }
        }
    }

    /// Moves the rules of a directory here, so that a server keeps them when it gets a store. Those that are here win.
    pub async fn adopt(&self, folder: &Path) -> Result<(), DocumentError> {
        let all = in_folder(folder, rules).await?;
        if all.is_empty() || matches!(self, Self::Folder(_)) {
            return Ok(());
        }
        for (path, (_, text)) in all {
            let document = serde_json::from_str::<serde_json::Value>(&text);
            let document =
                document.map_err(|source| DocumentError::Invalid { path: path.clone(), source })?;
            self.swap(&path, &document, ABSENT).await?;
        }
        in_folder(folder, |folder| fs::rename(folder.join(RULES), folder.join(MOVED_RULES))).await
    }

    /// Writes a table of machines.
    pub(super) async fn put_table(&self, name: String, text: String) -> Result<(), DocumentError> {
        match self {
            Self::Store(keys) => {
                Ok(keys.put(&Kind::Machines.path(&name), Write::set(text)).await.map(drop)?)
            }
            Self::Folder(folder) => {
                in_folder(folder, move |folder| {
                    replace(&folder.join(MACHINES).join(name), text.as_bytes())
                })
                .await
            }
        }
    }

    /// Returns all documents. The indexes are those of [`Self::swap`] only for a directory.
    pub(super) async fn list(&self) -> Result<Snapshot, DocumentError> {
        let entry = |modified_index, value| Entry { value, modified_index };
        let entries = match self {
            Self::Store(keys) => match keys.list(FOLDER).await {
                Err(failure) if failure.is(Code::KeyNotFound) => BTreeMap::new(),
                listed => {
                    let folder = listed?.event.node.unwrap_or_default();
                    let all = leaves(&folder).into_iter();
                    all.map(|(path, text)| (path.to_owned(), entry(ABSENT, text.to_owned())))
                        .collect()
                }
            },
            Self::Folder(folder) => {
                let all = in_folder(folder, with_machines).await?.into_iter();
                all.map(|(path, (index, text))| (path, entry(index, text))).collect()
            }
        };
        Ok(Snapshot { index: 0, entries })
    }

    /// Sends all documents, and then their changes, until the tasks stop.
    pub(super) fn follow(&self, tasks: &Tasks) -> mpsc::Receiver<Change> {
        let folder = match self {
            Self::Store(keys) => return mirror::follow(keys.clone(), FOLDER, tasks),
            Self::Folder(folder) => folder.join(RULES),
        };
        let ((changes, reader), documents) = (mpsc::channel(1), self.clone());
        tasks.spawn("rules of the directory", |stop| async move {
            let mut sent = None;
            while !stop.is_cancelled() {
                // The file is small, and its time may be the same after a change.
                let now = Some(fs::read(&folder).ok());
                if now != sent {
                    let listed = documents.list().await;
                    sent = now;
                    let change = listed
                        .map_or_else(|error| Change::Lost { why: chain(&error) }, Change::Listed);
                    changes.send(change).await.ok();
                }
                stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await;
            }
        });
        reader
    }

    /// Changes a document, and returns it. `change` gets a new one if there is none. Nothing is written if it
    /// changes nothing.
    pub async fn edit<T>(
        &self,
        kind: Kind,
        name: &str,
        change: impl Fn(&mut T),
    ) -> Result<T, DocumentError>
    where
        T: Clone + Default + PartialEq + Serialize + DeserializeOwned,
    {
        let path = kind.path(name);
        for _ in 0..ATTEMPTS_MAX {
            let (text, index) =
                self.read(&path).await?.unwrap_or_else(|| ("{}".to_owned(), ABSENT));
            let before: T = serde_json::from_str(&text)
                .map_err(|source| DocumentError::Invalid { path: path.clone(), source })?;
            let mut after = before.clone();
            change(&mut after);
            if (after == before && index != ABSENT)
                || self.swap(&path, &after, index).await?.is_some()
            {
                return Ok(after);
            }
        }
        Err(DocumentError::Busy)
    }
}

async fn in_folder<T: Send + 'static>(
    folder: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, DocumentError> {
    let folder = folder.to_owned();
    blocking(move || work(&folder).map_err(|source| DocumentError::Folder { folder, source })).await
}

/// Changes the file with the rules, one writer at a time.
async fn change_rules<T: Send + 'static>(
    folder: &Path,
    change: impl FnOnce(&mut Rules) -> io::Result<T> + Send + 'static,
) -> Result<T, DocumentError> {
    in_folder(folder, |folder| {
        let _lock = FileLock::acquire(File::open(folder)?, Access::Exclusive)?;
        let mut all = rules(folder)?;
        let result = change(&mut all)?;
        replace(&folder.join(RULES), &serde_json::to_vec_pretty(&all)?)?;
        Ok(result)
    })
    .await
}

fn rules(folder: &Path) -> io::Result<Rules> {
    match fs::read(folder.join(RULES)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Rules::new()),
        text => Ok(serde_json::from_slice(&text?)?),
    }
}

fn with_machines(folder: &Path) -> io::Result<Rules> {
    let mut all = rules(folder)?;
    for table in fs::read_dir(folder.join(MACHINES)).into_iter().flatten().flatten() {
        // A temporary file may be gone.
        let Ok(text) = fs::read_to_string(table.path()) else { continue };
        all.insert(Kind::Machines.path(&table.file_name().to_string_lossy()), (ABSENT, text));
    }
    Ok(all)
}

fn replace(path: &Path, text: &[u8]) -> io::Result<()> {
    durable_file::replace(path, text, Attributes::default()).map_err(|error| error.source)
}
