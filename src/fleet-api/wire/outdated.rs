//! The record of the images whose tags have moved on. `docs/formats/stacks.md` describes it. Pure.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::wire::UnitFile;
use crate::wire::image::Pin;

/// Key of the store with the [`Outdated`].
pub const OUTDATED: &str = "/_corebox/outdated";
/// Key of `[Unit]` by which a service wants each new image of its tag.
pub const AUTO_UPDATE_KEY: &str = "X-AutoUpdate";

/// Result of the last check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Outdated {
    /// Unix time of its end; 0 before the first one.
    pub checked_at: u64,
    /// `true` while a command waits for the next one.
    pub is_asked: bool,
    /// By the name of a service's unit.
    pub updates: BTreeMap<String, ImageUpdate>,
    /// Reasons why registries have not told, by tag.
    pub failures: BTreeMap<String, String>,
    /// Last digests that the cluster has deployed by itself, by the name of the unit. None is deployed twice.
    pub tried: BTreeMap<String, Vec<String>>,
}

/// A newer image of a service. Digests are their digits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageUpdate {
    pub tag: String,
    pub running: String,
    pub latest: String,
    /// Unix time at which `latest` was first seen.
    pub since: u64,
    /// Reason why the cluster has not deployed it by itself, and the Unix time of that attempt.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub failure: String,
    pub failed_at: u64,
}

impl Outdated {
    /// Returns the update of a service, unless that has got another image since the check.
    pub fn of(&self, unit: &str, pin: Option<&Pin>) -> Option<&ImageUpdate> {
        let pin = pin?;
        self.updates.get(unit).filter(|update| pin.has(&update.running) && !pin.has(&update.latest))
    }

    pub fn has_tried(&self, unit: &str, digest: &str) -> bool {
        self.tried.get(unit).is_some_and(|all| all.iter().any(|own| own == digest))
    }
}

/// Returns `true` if the cluster deploys the new images of a unit by itself.
pub fn updates_itself(file: &UnitFile) -> bool {
    file.values("Unit", AUTO_UPDATE_KEY).last() == Some("true")
}
