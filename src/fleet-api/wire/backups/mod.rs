//! The keys by which `fleetctl` asks for backups, restores and moves, and by which it and `status` see them.
//!
//! ```text
//!   fleetctl ─▶ jobs, policies ─▶ the member that leads the backups ─▶ catalogs, roll call ─▶ promise ─▶ status
//! ```
//! `docs/formats/backups.md` describes them.
//!
//! **Not here:** the work itself (the crate `backup`).

mod catalog;
mod job;
mod policy;
pub mod promise;
mod roll_call;
mod source;

pub use catalog::{
    Catalog, Cause, Leftover, Place, Point, Retry, Stranded, Unfinished, age, counted, size,
};
pub use job::{Action, Expiry, Handover, Job, JobPhase, JobResult, Question, Restore};
pub use policy::{BadPolicy, Keep, Policy, spellings};
pub use roll_call::{Reply, RollCall};
pub use source::{Source, SourceError};

/// Key with the id of the member that leads the backups.
pub const LEADER: &str = "/_corebox/backups/leader";
/// Key with the [`RollCall`]. It expires soon after the last one.
pub const ROLL_CALL: &str = "/_corebox/backups/roll-call";
/// Directories of the [`Job`]s, the [`Catalog`]s, the [`Policy`]s and the [`Expiry`]s, each by stack.
pub const JOBS: &str = "/_corebox/backups/jobs";
pub const CATALOGS: &str = "/_corebox/backups/catalogs";
pub const POLICIES: &str = "/_corebox/backups/policies";
pub const EXPIRIES: &str = "/_corebox/backups/expiries";

/// Time in which the leader has to take a new job.
pub const WAITING_TTL: std::time::Duration = std::time::Duration::from_secs(40);

/// Id of the place in the cluster's bucket. A member's place has the id of its machine.
pub const S3: &str = "s3";
