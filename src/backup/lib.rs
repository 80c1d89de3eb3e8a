//! Backs up, restores and moves the data of stacks, with restic and rsync, and keeps the images that `deploy` builds.
//!
//! ```text
//!   fleetctl ─▶ job ─▶ leader ─▶ orders ─▶ machine: copies, freezes, exchanges ─┐ restic, rsync
//!                        │ manifests, copies, checks                            │
//!                        └──────────▶ place: a member's disk, or a bucket ◀─────┘
//!   deploy ─▶ images: on each member and in the bucket ─▶ the registry on each machine's loopback ─▶ Docker
//! ```
//! `corebox-backup.service` runs on each machine. One with the secret also serves a place, and may lead.
//!
//! These hold at all times:
//!
//! 1. A listed backup is complete in its place, and is a state that `kill -9` of the stack could have left.
//! 2. A move loses no write. Only a person's restore goes back in time.
//! 3. No copy is removed before its successor is synced and recorded. No service stays frozen or stopped because a
//!    client or a daemon has died.
//!
//! **Not here:** the commands (`fleetctl`), their keys (`fleet_api`), and the backups of the store (`etcdctl`).

#[cfg(target_os = "linux")]
mod agent;
pub mod cli;
mod destinations;
mod error;
mod identity;
mod images;
mod leader;
#[cfg(target_os = "linux")]
mod machine;
mod manifest;
mod order;
mod place;
mod program;
mod restic;
mod store;

/// Directory of the daemon's sockets and of the lists of frozen cgroups.
const RUN: &str = "/run/corebox-backup";
/// Start of the names that imports and restores leave in a mount point.
const OWN_PREFIX: &str = ".corebox-";
/// Pattern of the attributes with which fleet marks the live copy. No other copy may have them.
const MARKS: &str = "trusted.corebox.*";
