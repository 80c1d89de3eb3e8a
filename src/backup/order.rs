//! Orders of the leader to one machine, and their answers. All machines can read both.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::manifest::Saved;
use crate::place::remote::Repository;

/// Interval at which a machine renews its answer while it works.
pub(crate) const BEAT: Duration = Duration::from_secs(2);

/// Value of `orders/MACHINE/STACK`. A new one ends the one before, and its removal all that the job has begun.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) id: String,
    /// Id of the job. The steps of a job build on each other, in the memory of the machine's daemon.
    pub(crate) job: String,
    pub(crate) step: Step,
}

/// Names of data.
pub(crate) type Names = BTreeSet<String>;
/// For each name of data, the id of a snapshot and its place in that.
pub(crate) type Parts = BTreeMap<String, (String, Saved)>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(crate) enum Step {
    /// Bring the staging copies up to date, while the units run.
    Stage(Names),
    /// Freeze all that writes to this data. A machine that is alone in a backup also captures at once.
    Freeze { units: BTreeSet<String>, max_pause: u64, is_alone: bool },
    /// Copy what has changed since [`Step::Stage`], and thaw.
    Capture,
    /// Make a snapshot of the captured copies.
    Save(Repository),
    /// For data without room for staging copies: read the live files into a repository, while the units run.
    Prime(Repository),
    /// After that and [`Step::Freeze`]: make a snapshot of the live files, and thaw.
    SaveFrozen(Repository),

    /// Tell the sizes.
    Measure(Names),
    /// Tell which of this data is a mount point.
    FindMounts(Names),
    /// Tell which data of these sizes has no room beside the live files. Fails if it has none in their place either.
    FindRoom(BTreeMap<String, u64>),
    /// Wait until these units have stopped, and no container has the data.
    Stop { names: Names, units: BTreeSet<String> },
    /// Make empty directories for new copies of these sizes, and pull the images.
    Prepare { sizes: BTreeMap<String, u64>, images: BTreeSet<String> },
    /// Fill them from snapshots.
    Fetch { from: Repository, parts: Parts },
    /// Read and verify all files of snapshots, and write nothing. Fails if they may not fit in the place of the live files.
    Verify { from: Repository, parts: Parts },
    /// Fill them from another machine, until the next order.
    Receive(Repository),
    /// Send the data to that machine. The last pass has the units, which must have stopped.
    Send { names: Names, relay: Repository, stopped: Option<BTreeSet<String>> },
    /// Check and sync the new copies.
    Settle,
    /// Tell which of the new copies are gone, after an interruption.
    Confirm(Names),
    /// Put the new copies in the place of the live data. It can be repeated.
    Exchange { names: Names, stopped: BTreeSet<String> },
    /// Replace the live files by those of snapshots. No unit starts on them until it has ended. It can be repeated.
    Overwrite { from: Repository, parts: Parts, stopped: BTreeSet<String> },

    /// Tell what earlier exchanges have left beside this data.
    FindLeftovers(Names),
    /// Remove one of those.
    Discard { name: String, path: String },
    /// Remove some data for good, with those, once these units have stopped.
    Erase { name: String, stopped: BTreeSet<String> },
}

/// Value of `answers/MACHINE/STACK`. A worker may write anything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Answer {
    /// Id of the order.
    pub(crate) id: String,
    /// Rises while the machine works.
    pub(crate) beat: u64,
    /// Part of the work that is done, in percent.
    pub(crate) percent: Option<u8>,
    pub(crate) result: Option<Result<Outcome, String>>,
}

/// Result of a step. Each step fills only its own fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Outcome {
    pub(crate) data: BTreeMap<String, Saved>,
    /// Data that is left out, with the reasons.
    pub(crate) skipped: BTreeMap<String, String>,
    /// Directories whose files are a part of other data, each with the name of that.
    pub(crate) nested: BTreeMap<String, String>,
    /// Mount points in the data, whose files are left out.
    pub(crate) mounts: Vec<String>,
    /// Images that their registries do not have any more.
    pub(crate) lost_images: Vec<String>,
    /// Data that has no room for a second copy, with the reasons.
    pub(crate) cramped: BTreeMap<String, String>,
    /// Earlier files, by the names of their data.
    pub(crate) leftovers: BTreeMap<String, Vec<Saved>>,
    pub(crate) pause_ms: u64,
    pub(crate) snapshot: String,
}
