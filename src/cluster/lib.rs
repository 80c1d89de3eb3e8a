//! A cluster as its owner sees it: its founding, machines and settings, who has access, and each machine's agent for all that.
//!
//! ```text
//!  cli ─┬─▶ admin, settings, machines ─▶ store ─▶ the members
//!       ├─▶ install ─▶ a rented server, by ssh
//!       └─▶ agent ─┬─▶ worker ─▶ identity, gateway
//!                  ├─▶ holder: a machine with the secret
//!                  └─▶ keeper ─▶ effects, logins, firewall: the settings on this machine
//! ```
//! **Not here:** the rights of each role and the issue of certificates (`etcd::trust`), the formats
//! (`rpc::wire::trust`), and the sections of the cloud-config (`provision::wire::trust`).

pub mod admin;
pub mod agent;
pub mod cli;
mod error;
mod install;
mod itself;
pub mod log_receiver;
mod machines;
mod settings;
pub mod store;
pub mod webhook;
