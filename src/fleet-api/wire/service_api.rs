//! CoreBox's routes for services, below `/fleet/v1/services`.
//!
//! | route | body | effect |
//! |---|---|---|
//! | `GET /services`, `GET /services/{name}` | | a list of [`Service`], or one; `?stack=` limits it, and that of `/units` |
//! | `PUT /services/{unit}` | [`Deploy`] | deploys a file |
//! | `POST /services/{name}` | [`ServiceChange`] | scales, stops, starts, promotes or rolls back |
//! | `POST /check` | [`Trial`] | refuses as these deploys would, and changes nothing |

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::wire::boards::Variants;
use crate::wire::image::Pin;
use crate::wire::registry::Starts;
use crate::wire::service_record::{Hold, Runs, Version};
use crate::wire::unit_file::{UnitFile, UnitOption};

/// Query parameter of a deploy or a change: its author, for the events.
pub const AUTHOR: &str = "by";
/// Query parameter of a deploy: the Unix time of its version. A client of 0.3.0 gives the services of a stack the same.
pub const DEPLOY_TIME: &str = "at";

/// Request to deploy a unit file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Deploy {
    /// Lines of the file.
    pub options: Vec<UnitOption>,
    /// Point at which the deploy waits for [`ServiceChange::Promote`].
    pub hold: Option<Hold>,
    /// Lines that replace the file of the stable version, for a rollback.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallback: Vec<UnitOption>,
    /// `true` if a job has done the work of this version already, as in restored data.
    #[serde(default, rename = "isDone", skip_serializing_if = "std::ops::Not::not")]
    pub is_done: bool,
}

impl Deploy {
    /// Returns the request for a deploy without a hold.
    pub fn of(file: &UnitFile) -> Self {
        Self { options: file.options().to_vec(), ..Self::default() }
    }
}

/// Changes of several services, to be checked together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    /// Services that are destroyed first.
    pub destroyed: Vec<String>,
    /// Services that are deployed again unchanged.
    pub kept: Vec<String>,
    /// Names and lines of the files, in the order of their deploys.
    pub deployed: Vec<(String, Vec<UnitOption>)>,
    /// Machines that get some data first, by its name. Its units must fit there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub homes: BTreeMap<String, String>,
    /// Stack that gets a release with these changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stack: Option<String>,
    /// Services that are destroyed last. The deployed ones may take their names and routes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<String>,
    /// Data that other stacks may write to as well. Without this, any is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared: Option<BTreeSet<String>>,
    /// Boards of the images of the deployed ones, by their names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variants: BTreeMap<String, Variants>,
    /// `true` for a rollback.
    #[serde(default, rename = "goesBack", skip_serializing_if = "std::ops::Not::not")]
    pub goes_back: bool,
}

/// Request to change a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ServiceChange {
    /// Keep so many instances.
    Scale(u32),
    /// Remove the instances, or suspend the schedule, until [`Self::Start`] or a deploy.
    Stop,
    Start,
    /// Complete a canary or blue-green deploy.
    Promote,
    /// Cancel a deploy, or deploy this version, by default the previous one.
    Rollback(Option<u32>),
}

/// Deployed service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::struct_excessive_bools, reason = "each is a key of the format")]
pub struct Service {
    /// Name of its template or global unit.
    pub name: String,
    pub phase: Phase,
    /// Number of instances that it should have.
    pub wanted: usize,
    /// Number of healthy instances.
    pub healthy: usize,
    /// Last version that was healthy everywhere.
    pub stable: Option<u32>,
    /// Version that is being deployed.
    pub next: Option<u32>,
    /// What is wrong; empty if nothing is.
    pub problem: String,
    /// Seconds that the replacement of one instance may take.
    pub patience: u64,
    /// Services whose deploys this one waits for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub awaits: Vec<String>,
    /// Secrets of all its versions.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub secrets: BTreeSet<String>,
    /// `true` if it runs once for each version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_job: bool,
    /// `true` if its instances replicate among themselves.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_peers: bool,
    /// `true` if the last deploy has failed, and no command has followed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_returned: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stopped: bool,
    /// Value of `Instances=` in its latest file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared: Option<u32>,
    /// Text of its `Schedule=`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub schedule: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runs: Option<Runs>,
    /// Image that its latest file names.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub image: String,
    /// Images of the versions, by their [`essence`](crate::wire::image::essence).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, Pin>,
    /// Data of the stable version that the next one does not use.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub left_behind: BTreeSet<String>,
    /// Last versions, the oldest first.
    pub versions: Vec<Version>,
    /// Instances, by their number or machine.
    pub instances: Vec<Instance>,
}

impl Service {
    /// Returns `true` if the last run of its schedule has failed, or was missed.
    pub fn has_failed_run(&self) -> bool {
        self.runs.as_ref().is_some_and(|runs| !runs.failure.is_empty())
    }

    /// Returns the phase for people. `phase` itself ignores the runs of a schedule, since deploys wait for it.
    pub fn shown_phase(&self) -> Phase {
        if self.phase == Phase::Healthy && self.has_failed_run() {
            Phase::Degraded
        } else {
            self.phase
        }
    }

    /// Returns the version that is being deployed, or else the stable one.
    pub fn current(&self) -> Option<&Version> {
        self.versions.iter().find(|version| Some(version.number) == self.next.or(self.stable))
    }
}

/// Summary of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// All instances are healthy, and have the stable version.
    Healthy,
    /// A new version replaces the stable one.
    Deploying,
    /// A deploy waits for `promote`.
    Waiting,
    /// Instances start, stop, or return to the stable version.
    Changing,
    /// Instances are missing or unhealthy.
    Degraded,
}

/// Instance of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Instance {
    pub unit: String,
    /// Id of its machine; empty if it has none.
    #[serde(rename = "machineID")]
    pub machine_id: String,
    /// Version; `None` for a file that was not deployed.
    pub version: Option<u32>,
    pub condition: Condition,
    /// Last failure.
    pub failure: String,
    #[serde(flatten)]
    pub starts: Starts,
}

/// Condition of a unit, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Condition {
    /// It passes its check, and clients find it.
    Healthy,
    /// It passes its check, but its version is not promoted.
    Standby,
    /// It has not passed for long enough yet.
    Starting,
    /// Somebody has stopped it, or it has ended.
    Stopped,
    /// It was healthy on this machine, but is not now.
    Unhealthy,
    /// It has failed before it was healthy on this machine.
    Failed,
    /// It has no machine.
    #[serde(other)]
    Unplaced,
}

impl Condition {
    /// Returns `true` if the unit passes its check.
    pub fn is_ready(self) -> bool {
        matches!(self, Self::Healthy | Self::Standby)
    }

    /// Returns `true` if the unit should pass its check, but does not.
    pub fn is_broken(self) -> bool {
        matches!(self, Self::Unhealthy | Self::Failed)
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}
