//! `fleetd`: runs systemd units on the machines of a cluster, and rolls out the versions of services.
//!
//! ```text
//!   clients ─HTTP─▶ daemon ─▶ the store, systemd
//! ```
//!
//! **Not here:** the formats and the client (`fleet_api`), Compose files (`stacks`), and the commands (`fleetctl`).

#[cfg(target_os = "linux")]
pub mod cli;
pub mod daemon;
