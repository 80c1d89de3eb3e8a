//! JSON documents in v2 keys.
//!
//! A writer reads the document with its index, and swaps it at that index. After
//! [`KeysFailure::is_conflict`] it begins again; [`update`] does all that. Whoever may write a document reads it by [`get`],
//! which tells an absent one from one that cannot be read.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::keys::{Delete, Expect, Keys, KeysFailure, Read, Write};
use crate::wire::keys_v2::{Code, Node};
use crate::wire::settings::{NOTICE_SECONDS, Notice};
use base::clock::{Clock as _, SystemClock};

/// Index of a document that does not exist. No change of the store has it.
pub const ABSENT: u64 = 0;

/// Attempts of an [`update`] while others change the document too.
const ATTEMPTS_MAX: u32 = 20;

/// A key has something else than the expected document.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the key `{}` of the store, which is damaged or of a later version", path.escape_debug())]
pub struct Unreadable {
    pub path: String,
    source: serde_json::Error,
}

/// Returns the document in a listed key.
pub fn of_node<T: DeserializeOwned>(node: &Node) -> Result<T, Unreadable> {
    parse(&node.key, node.value.as_deref().unwrap_or_default())
}

fn parse<T: DeserializeOwned>(path: &str, text: &str) -> Result<T, Unreadable> {
    serde_json::from_str(text).map_err(|source| Unreadable { path: path.to_owned(), source })
}

/// Returns a document, with the index of its last change.
pub async fn get<T, E>(keys: &dyn Keys, path: &str) -> Result<Option<(T, u64)>, E>
where
    T: DeserializeOwned,
    E: From<KeysFailure> + From<Unreadable>,
{
    let Some((text, index)) = read(keys, path).await? else { return Ok(None) };
    Ok(Some((parse(path, &text)?, index)))
}

/// Changes a document as it is at that moment; an absent one is the default. Nothing is written if `edit` leaves it as it is.
pub async fn update<T, E>(keys: &dyn Keys, path: &str, edit: impl Fn(&mut T)) -> Result<(), E>
where
    T: Serialize + DeserializeOwned + Default + Clone + PartialEq + Sync,
    E: From<KeysFailure> + From<Unreadable>,
{
    let mut attempts = 0;
    loop {
        let (before, index) = get::<T, E>(keys, path).await?.unwrap_or((T::default(), ABSENT));
        let mut after = before.clone();
        edit(&mut after);
        if after == before {
            return Ok(());
        }

        attempts += 1;
        match swap(keys, path, &after, index).await {
            Err(failure) if failure.is_conflict() && attempts < ATTEMPTS_MAX => {}
            swapped => return Ok(swapped.map(drop)?),
        }
    }
}

/// Leaves an event for the cluster's history.
pub async fn post(keys: &dyn Keys, notice: &Notice) -> Result<(), KeysFailure> {
    let path = Notice::path(SystemClock.now(), u64::from_le_bytes(base::random::secret()));
    let write = Write::json(notice).with_ttl(Duration::from_secs(NOTICE_SECONDS));
    keys.put(&path, write).await.map(drop)
}

/// Returns the text of a document and the index of its last change, with a quorum.
pub async fn read(keys: &dyn Keys, path: &str) -> Result<Option<(String, u64)>, KeysFailure> {
    match keys.get(path, Read::QUORUM).await {
        Ok(found) => {
            let node = found.event.node.unwrap_or_default();
            Ok(Some((node.value.unwrap_or_default(), node.modified_index)))
        }
        Err(failure) if failure.is(Code::KeyNotFound) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Returns the keys of a directory by their names, with a quorum.
pub async fn list(keys: &dyn Keys, folder: &str) -> Result<BTreeMap<String, Node>, KeysFailure> {
    let found = match keys.list(folder).await {
        Err(failure) if failure.is(Code::KeyNotFound) => None,
        read => read?.event.node,
    };
    let named = |node: Node| Some((node.key.rsplit_once('/')?.1.to_owned(), node));
    Ok(found.unwrap_or_default().nodes.into_iter().filter_map(named).collect())
}

/// Reads a document. One that cannot be parsed, such as that of a later version, counts as none.
pub async fn parsed<T: DeserializeOwned>(
    keys: &dyn Keys,
    path: &str,
) -> Result<Option<T>, KeysFailure> {
    Ok(read(keys, path).await?.and_then(|(text, _)| serde_json::from_str(&text).ok()))
}

/// Reads the documents of a directory by their names, without those that cannot be parsed.
pub async fn all_parsed<T: DeserializeOwned>(
    keys: &dyn Keys,
    directory: &str,
) -> Result<BTreeMap<String, T>, KeysFailure> {
    let parse =
        |(name, node): (String, Node)| Some((name, serde_json::from_str(&node.value?).ok()?));
    Ok(list(keys, directory).await?.into_iter().filter_map(parse).collect())
}

/// Removes a key, or a directory with all its keys. Returns `false` if there is none.
pub async fn remove(keys: &dyn Keys, path: &str) -> Result<bool, KeysFailure> {
    match keys.delete(path, Delete { recursive: true, dir: false, expect: Expect::Anything }).await
    {
        Err(failure) if failure.is(Code::KeyNotFound) => Ok(false),
        removed => removed.map(|_| true),
    }
}

/// Writes a document if its last change is still at `index`. Returns the index of this change.
///
/// # Panics
///
/// If the document has a map whose keys are not strings.
pub async fn swap(
    keys: &dyn Keys,
    path: &str,
    document: &impl Serialize,
    index: u64,
) -> Result<u64, KeysFailure> {
    let text = serde_json::to_string(document).expect("the keys are strings");
    let expect = if index == ABSENT { Expect::Absent } else { Expect::Index(index) };
    let written = keys.put(path, Write::set(text).expecting(expect)).await?;
    Ok(written.event.node.map_or(written.index, |node| node.modified_index))
}
