//! Elects a leader, which decides where units run.
//!
//! ```text
//!   lease ─▶ leader ─┬─▶ schedule ──────────────────────────────┬─▶ registry
//!                    ├─▶ drain, rollouts, generations ▶ orders ─┤
//!                    └─▶ feeder, grants, notices ───────────────┘
//!   rebalance plans moves on request; collector and vanished remove garbage; witness tells of silent machines
//! ```
//! **Not here:** the placement rules (`placements`), and rolling updates (`services`).

pub mod collector;
pub mod drain;
pub mod feeder;
mod generations;
pub mod grants;
pub mod leader;
pub mod lease;
mod machine_keys;
mod notices;
pub mod orders;
pub mod rebalance;
pub mod schedule;
pub mod vanished;
pub mod witness;

pub use leader::Engine;
