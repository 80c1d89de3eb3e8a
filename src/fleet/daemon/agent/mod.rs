//! Runs the units that the registry assigns to this machine, and reports their states.
//!
//! ```text
//!   view ─▶ reconciler ─▶ plan ─▶ unit_jobs ─▶ unit_folder, secrets, drop_ins, fence, systemd
//!               ├─▶ gate: units that wait for their data
//!               └─▶ publisher, reasons ─▶ registry ◀─ presence
//! ```
//! **Not here:** health checks (`services`), and the output of units (`logs`).

pub mod drop_ins;
pub mod fence;
pub mod gate;
mod loads;
pub mod plan;
pub mod presence;
pub mod publisher;
pub mod reasons;
pub mod reconciler;
pub mod secrets;
pub mod unit_folder;
pub mod unit_jobs;
pub mod vitals;

pub use reconciler::{Agent, LoadedUnits};
