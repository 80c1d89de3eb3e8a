//! fleetd: schedules systemd units over a cluster.
//!
//! ```text
//!              store (v2 keys)
//!       source │          ▲ registry: our writes
//!              ▼          │
//!             view ───────┼─────────────┬──────────────┐
//!              │          │             │              │
//!           engine     presence       agent ──▶ publisher      server ◀── fleetctl
//!     lease, schedule  registration  plan ─▶ systemd  states   routes, handlers
//!     drain, rollout                 monitor ─▶ directory ─▶ dns
//!    feeder, collector
//! ```
//! Every machine runs all parts. The one with the lease is the leader and schedules units. While
//! the store is unavailable, units keep running, nothing is scheduled and the API answers 503.
//!
//! **Not here:** the formats, which belong to `wire`. Fencing is not supported.

pub mod agent;
pub mod checks;
pub mod cluster;
pub mod collector;
pub mod config;
pub mod direct;
pub mod directory;
pub mod discovery;
pub mod dns;
pub mod drain;
pub mod engine;
pub mod feeder;
pub mod global_rollout;
pub mod handlers;
pub mod health;
pub mod index;
pub mod job;
pub mod lease;
pub mod metrics;
pub mod monitor;
pub mod orders;
pub mod placements;
pub mod plan;
pub mod presence;
pub mod publisher;
pub mod reasons;
pub mod rebalance;
pub mod registry;
pub mod releases;
pub mod rollout;
pub mod routes;
pub mod run;
pub mod schedule;
pub mod server;
pub mod service_handlers;
pub mod services;
pub mod source;
pub mod states;
pub mod survey;
pub mod unit_body;
pub mod unit_folder;
pub mod unit_jobs;
pub mod vanished;
pub mod view;

#[cfg(test)]
mod tests;
