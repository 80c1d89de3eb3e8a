//! Texts and contents of a stack's releases in the store. No daemon follows them, so the history costs no memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::daemon::job::Unit;
use crate::daemon::registry::{RegistryClient, WriteResult};
use fleet_api::wire::registry::UnitObject;
use fleet_api::wire::stack_api::History;
use fleet_api::wire::stack_record::Contents;
use fleet_api::wire::{UnitFile, UnitHash, UnitName};
use rpc::document;
use rpc::keys::{KeysFailure, Write};

const TEXTS: &str = "texts";
const CONTENTS: &str = "contents";

/// Archive of one stack.
#[derive(Debug, Clone, Copy)]
pub struct Archive<'a> {
    pub registry: &'a RegistryClient,
    pub stack: &'a str,
}

impl Archive<'_> {
    fn path(&self, part: &str) -> String {
        format!("{}/{part}", self.registry.paths().archive(self.stack))
    }

    pub async fn save_text(&self, file: &UnitFile) -> WriteResult {
        let path = self.path(&format!("{TEXTS}/{}", file.hash()));
        let write = Write::json(&UnitObject { raw: file.canonical() });
        self.registry.keys().put(&path, write).await.map(drop)
    }

    /// Returns a unit of a release, or a version of a service.
    pub async fn unit(
        self,
        name: &UnitName,
        hash: UnitHash,
    ) -> Result<Option<Arc<Unit>>, KeysFailure> {
        let view = self.registry.view();
        let known =
            view.read(|cluster| cluster.services().get(name.as_str())?.units.get(&hash).cloned());
        if known.is_some() {
            return Ok(known);
        }

        let path = self.path(&format!("{TEXTS}/{hash}"));
        let object = document::parsed::<UnitObject>(&*self.registry.keys(), &path).await?;
        let file = object.and_then(|object| UnitFile::parse(&object.raw).ok());
        Ok(file.map(|file| Arc::new(Unit::with_hash(name.clone(), Arc::new(file), hash))))
    }

    pub async fn save_contents(&self, contents: &Contents) -> WriteResult {
        let path = self.path(&format!("{CONTENTS}/{}", contents.key()));
        self.registry.keys().put(&path, Write::json(contents)).await.map(drop)
    }

    /// Returns all contents, by their keys.
    pub async fn contents(&self) -> Result<BTreeMap<String, Contents>, KeysFailure> {
        document::all_parsed(&*self.registry.keys(), &self.path(CONTENTS)).await
    }

    /// Returns the hashes of all texts, as digits.
    pub async fn hashes(&self) -> Result<BTreeSet<String>, KeysFailure> {
        Ok(document::list(&*self.registry.keys(), &self.path(TEXTS)).await?.into_keys().collect())
    }

    /// Removes those of some texts and of a history's contents that its record does not need.
    pub async fn sweep(&self, hashes: &BTreeSet<String>, history: &History) -> WriteResult {
        let History { record, contents } = history;
        let releases = || record.releases.iter();
        let services =
            releases().filter_map(|it| history.contents_of(it)).flat_map(|it| &it.services);
        let of_changes = record.changes.iter().flat_map(|it| [it.old, it.fallback]).flatten();
        let needed = services.map(|it| it.hash).chain(of_changes).map(|hash| hash.to_string());
        let needed = needed.collect();

        let texts = hashes.difference(&needed).map(|hash| format!("{TEXTS}/{hash}"));
        let unused = contents.keys().filter(|key| releases().all(|it| it.contents != **key));
        let parts: Vec<_> = unused.map(|key| format!("{CONTENTS}/{key}")).chain(texts).collect();
        for part in parts {
            document::remove(&*self.registry.keys(), &self.path(&part)).await?;
        }
        Ok(())
    }

    pub async fn remove(&self) -> WriteResult {
        let path = self.registry.paths().archive(self.stack);
        document::remove(&*self.registry.keys(), &path).await.map(drop)
    }
}
