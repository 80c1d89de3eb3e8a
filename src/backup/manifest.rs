//! The manifest of a backup. A member writes it last, and a restore takes names and units only from it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use base::board::Board;
use fleet_api::wire::backups::{Point, Policy};
use fleet_api::wire::image::Pin;
use fleet_api::wire::{UnitOption, built};

pub(crate) const FORMAT: u32 = 1;

/// It is the same in all places.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Manifest {
    pub(crate) format: u32,
    /// It has no places.
    pub(crate) point: Point,
    pub(crate) parts: Vec<Part>,
    /// Directories that are saved with another one, with the name of that.
    pub(crate) nested: BTreeMap<String, String>,
    /// Services, each after those that it needs.
    pub(crate) services: Vec<SavedService>,
    /// Values of their secrets, in hexadecimal digits.
    pub(crate) secrets: BTreeMap<String, String>,
    pub(crate) policy: Option<Policy>,
}

/// One snapshot of restic, from one machine.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) machine: String,
    #[serde(default, skip_serializing_if = "Board::is_default")]
    pub(crate) arch: Board,
    /// Hash of the snapshot's content. Unlike its id, that is the same in each copy.
    pub(crate) tree: String,
    pub(crate) data: BTreeMap<String, Saved>,
}

/// Data in a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Saved {
    /// Directory whose only entry is the data.
    pub(crate) path: String,
    pub(crate) bytes: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SavedService {
    pub(crate) name: String,
    pub(crate) options: Vec<UnitOption>,
    pub(crate) image: Option<Pin>,
    /// Number of instances; `None` for a job and a global unit.
    pub(crate) instances: Option<u32>,
}

impl Manifest {
    /// Returns `None` for one of a later version. serde's message could quote a secret.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        serde_json::from_slice(text).ok().filter(|own: &Self| own.format == FORMAT)
    }

    /// Returns the digests of its images, of those that the members keep.
    pub(crate) fn images(&self) -> BTreeSet<String> {
        self.services.iter().flat_map(|service| built::images_of(&service.options)).collect()
    }

    /// Returns the names of the data with a directory of its own in a snapshot.
    pub(crate) fn names(&self) -> BTreeSet<String> {
        self.parts.iter().flat_map(|part| part.data.keys().cloned()).collect()
    }

    /// Leaves out all but some of these, and the directories in them.
    pub(crate) fn restrict(&mut self, names: &BTreeSet<String>) {
        for part in &mut self.parts {
            part.data.retain(|name, _| names.contains(name));
        }
        self.nested.retain(|_, outer| names.contains(outer));
        self.point.sizes.retain(|name, _| names.contains(name));
        self.point.nested.retain(|name| self.nested.contains_key(name));
    }

    /// Gives its data other names, and leaves out all that has none.
    pub(crate) fn rename(&mut self, names: &BTreeMap<String, String>) {
        fn renamed<T>(all: &mut BTreeMap<String, T>, names: &BTreeMap<String, String>) {
            let new = |(name, value)| Some((names.get(&name)?.clone(), value));
            *all = std::mem::take(all).into_iter().filter_map(new).collect();
        }

        for part in &mut self.parts {
            renamed(&mut part.data, names);
        }
        renamed(&mut self.point.sizes, names);
        let pair = |(inner, outer)| Some((names.get(inner)?.clone(), names.get(outer)?.clone()));
        self.nested = self.nested.iter().filter_map(pair).collect();
        self.point.nested = self.nested.keys().cloned().collect();
    }

    pub(crate) fn trees(&self) -> BTreeSet<&str> {
        self.parts.iter().map(|part| &*part.tree).collect()
    }
}

impl std::fmt::Debug for Manifest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Manifest").field("point", &self.point).finish_non_exhaustive()
    }
}
