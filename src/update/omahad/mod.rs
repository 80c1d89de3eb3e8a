//! `omahad`: an update server.
//!
//! ```text
//!  publish:  images of a build, older packages ─▶ payload ─▶ Store, a directory
//!  check:    machine ─▶ answer ─▶ State: channel, group, rollout ─▶ the version, or a reason to wait
//!  event:    machine ─▶ answer ─▶ State: machines; a failure stops a group in safe mode
//!  package:  by ranges ◀─ Store
//! ```
//! Rules and machines are in the cluster's store, so several servers can work side by side. Each one needs the
//! packages. Without a cluster the same documents are in the directory of the server.

mod answer;
mod catalog;
pub mod documents;
pub mod feed;
pub mod known;
pub mod machines;
mod metrics;
pub mod overview;
mod page;
pub mod publish;
mod ranges;
pub mod rollout;
pub mod serve;
pub mod state;
pub mod store;

pub use store::{Store, StoreError};

#[cfg(test)]
mod tests;
