//! Units with `Networks=`: each container has a bridge of its own, and reaches only those that share a network with it.
//!
//! ```text
//!   leader:   range ─▶ the store ─▶ flanneld: routes
//!   fleetd:   agent ─▶ networks ─▶ ledger ◀─▶ the claims of all machines
//!                                    ▼
//!                                 policy, in a file
//!                                    ▼
//!   root:     each start: bridge ─▶ keeper ─▶ rules ─▶ kernel
//! ```
//! `docs/adr/0034-isolation.md` says why no packet passes during a change.
//!
//! **Not here:** the networks of a Compose file (`stacks`), and the steady addresses (`services`).

pub mod bridge;
#[cfg(target_os = "linux")]
pub mod keeper;
#[cfg(target_os = "linux")]
pub mod kernel;
pub mod ledger;
pub mod networks;
pub mod policy;
pub mod range;
pub mod request;
pub mod rules;
#[cfg(test)]
mod tests;
