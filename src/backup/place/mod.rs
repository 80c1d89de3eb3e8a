//! Places of backups. A member serves its own disk, and passes requests on to buckets.
//!
//! ```text
//!   restic, remote ─ mTLS ─▶ server ─▶ rights ─┬─▶ failures ─▶ files ─▶ shelf: a directory or a bucket, with `keys`
//!                                              └─▶ relay: joins the two machines of a move
//!   foreign: lists a bucket without its cluster
//! ```
//! **Not here:** the choice of places, and all that needs restic.

pub(crate) mod failures;
mod files;
pub(crate) mod foreign;
pub(crate) mod keys;
pub(crate) mod relay;
pub(crate) mod remote;
mod rights;
pub(crate) mod server;
pub(crate) mod shelf;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use serde::{Deserialize, Serialize};

use base::http::body::BodyError;
use rpc::wire::trust::ClusterIdentity;
pub(crate) use shelf::has_bucket;

/// Directory of the manifests in a repository. restic ignores it.
pub(crate) const POINTS: &str = "points";
/// Directory of the repositories on a shelf.
pub(crate) const STACKS: &str = "stacks";
/// Directory of the clusters in a bucket, beside the backups of the store.
const IN_BUCKET: &str = "data";
/// Status for a file whose bytes are wrong.
const DAMAGED: StatusCode = StatusCode::UNPROCESSABLE_ENTITY;

/// First part of a path on a member's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    /// The member's own disk.
    Disk,
    /// The cluster's bucket.
    S3,
    /// The bucket of another cluster, during a restore.
    Source,
    Relay,
}

impl Kind {
    const ALL: [Self; 4] = [Self::Disk, Self::S3, Self::Source, Self::Relay];

    const fn word(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::S3 => "s3",
            Self::Source => "source",
            Self::Relay => "relay",
        }
    }
}

/// Ids of backups by their stacks; `None` if they are not listed.
pub(crate) type Held = BTreeMap<String, Option<BTreeSet<String>>>;

/// Answer of a destination to a roll call.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Inventory {
    /// Id of the member that answers; empty for one of 0.3.0.
    pub(crate) machine: String,
    /// A bucket gives only the names of the stacks, since each list is billed.
    pub(crate) stacks: Held,
}

/// Returns the directory of a stack's repository on a shelf.
pub(crate) fn repository(stack: &str) -> String {
    format!("{STACKS}/{stack}")
}

fn plain(status: StatusCode, text: impl Into<String>) -> Response {
    (status, text.into()).into_response()
}

/// Returns the answer to an upload that was not read.
pub(crate) fn unread(error: &BodyError) -> Response {
    let status = match error {
        BodyError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        BodyError::TimedOut { .. } | BodyError::Broken(_) => StatusCode::BAD_REQUEST,
    };
    plain(status, error.to_string())
}

/// Returns the directory of a cluster. One that is founded again with the same secret has another.
fn cluster_directory(ClusterIdentity { id, founded }: &ClusterIdentity) -> String {
    format!("{id}-{founded}")
}
