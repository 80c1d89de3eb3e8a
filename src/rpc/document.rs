//! Compare-and-swap of a JSON document in a v2 key.
//!
//! A writer reads the document with its index, and swaps it at that index. After
//! [`KeysFailure::is_conflict`] it begins again.

use std::collections::BTreeMap;

use serde::Serialize;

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
