//! Compare-and-swap of a JSON document in a v2 key.
//!
//! A writer reads the document with its index, and swaps it at that index. After
//! [`KeysFailure::is_conflict`] it begins again.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::keys::{Delete, Expect, Keys, KeysFailure, Read, Write};
use crate::wire::keys_v2::{Code, Node};

/// Index of a document that does not exist. No change of the store has it.
pub const ABSENT: u64 = 0;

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

/// Takes or renews a lease: a key with its holder's name. Returns `false` if another one has it.
pub async fn hold(
    keys: &dyn Keys,
    path: &str,
    holder: &str,
    ttl: Duration,
) -> Result<bool, KeysFailure> {
    let expect = match read(keys, path).await? {
        Some((other, _)) if other != holder => return Ok(false),
        Some((_, index)) => Expect::Index(index),
        None => Expect::Absent,
    };
    match keys.put(path, Write::set(holder).with_ttl(ttl).expecting(expect)).await {
        Err(failure) if failure.is_conflict() => Ok(false),
        written => written.map(|_| true),
    }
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
