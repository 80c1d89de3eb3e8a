//! Shows a cluster: `corebox status`, `events`, `dashboard` and `exporter`, which only read. The notifier and the log shipper tell others.
//!
//! ```text
//!   store ─▶ observer ─▶ findings ─────┬─▶ table of promises ─┬─▶ the screen, and the notifier
//!   daemons of this machine ─▶ machine ┘                      └─▶ overview ─┬─▶ page, with `stacks`, `sites`, `charts` and `logs`
//!                              └─▶ watcher ─▶ the machine's report          └─▶ metrics
//! ```
//! A row is unknown until evidence confirms it. `attendance`, `conditions`, `data_backups`, `directory`, `https`,
//! `isolation`, `own_rows`, `reports`, `services`, `snapshots`, `standing` and `updates` each judge some of the promises.
//!
//! This crate stands above the products, since it reads the formats of each.
//!
//! **Not here:** the writer of events, which is fleet's leader.

mod attendance;
mod charts;
pub mod cli;
mod conditions;
mod data_backups;
mod directory;
mod dns;
mod findings;
mod https;
mod isolation;
mod logs;
mod machine;
mod metrics;
mod names;
mod notifier;
mod observer;
mod overview;
mod own_rows;
mod promises;
mod reports;
mod services;
mod shipper;
mod sites;
mod snapshots;
mod stacks;
mod standing;
mod table;
mod updates;
mod watcher;
mod web;

pub use watcher::watch_machine;
