//! fleetd: schedules systemd units over a cluster.
//!
//! ```text
//!   store (v2 keys) ─▶ source ─▶ view of the cluster ─┬─▶ engine: schedules units
//!        ▲                                            ├─▶ agent: runs them
//!        │                                            ├─▶ services: checks and updates them
//!        │                                            ├─▶ stacks: releases several at once
//!        │                                            ├─▶ data: finds their newest copies
//!        │                                            ├─▶ isolation: keeps their networks apart
//!        │                                            ├─▶ chronicle: writes events
//!        │                                            ├─▶ logs, history: keep what has happened
//!     registry: the writes of all                     └─▶ api: answers fleetctl
//! ```
//! Every machine runs all parts. The one with the lease is the leader and schedules units. While
//! the store is unavailable, units keep running, nothing is scheduled and the API answers 503.
//!
//! **Not here:** the formats, which belong to `fleet_api::wire`, and the tests of whole daemons, which type commands (`fleetctl`).

pub mod agent;
pub mod api;
pub mod chronicle;
pub mod cluster;
pub mod config;
pub mod context;
pub mod data;
pub mod engine;
pub mod history;
pub mod index;
pub mod isolation;
pub mod job;
pub mod logs;
pub mod metrics;
pub mod placements;
pub mod registry;
pub mod reject_reason;
mod restores;
pub mod run;
pub mod services;
pub mod source;
pub mod stacks;
pub mod states;
pub mod view;
