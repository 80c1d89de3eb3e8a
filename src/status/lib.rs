//! Shows a cluster: `corebox status`, `events`, `dashboard` and `exporter`, which only read, and the notifier.
//!
//! ```text
//!   store ─▶ observer ─▶ findings ─▶ overview ─┬─▶ page     the dashboard, with `stacks` and `logs`
//!                                       │      └─▶ metrics  the exporter
//!   daemons of this machine ─▶ machine ─┴─▶ areas           summaries and problems, for all three
//!                              └─▶ watcher ─▶ the machine's report in the store ─▶ reports
//! ```
//! This crate stands above the products, since it reads the formats of each.
//!
//! **Not here:** the writer of events, which is fleet's leader.

mod areas;
pub mod cli;
mod conditions;
mod data_backups;
mod findings;
mod logs;
mod machine;
mod metrics;
mod notifier;
mod observer;
mod overview;
mod reports;
mod stacks;
mod standing;
mod updates;
mod watcher;
mod web;

pub use watcher::watch_machine;
