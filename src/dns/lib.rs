//! Keeps the DNS records of a cluster's sites: they name the balancers that serve. One member does it, by a lease.
//!
//! ```text
//!   store ─▶ sources ─┬─▶ roster ─▶ goal ─┬─▶ records ─▶ plan ─┬─▶ provider
//!          probe ─────┘                   ├─▶ questions ───────┤
//!                                         ├─▶ proofs ──────────┴─▶ name_servers
//!                                         └─▶ hook
//! ```
//! `keeper` runs these parts, `survey` looks at a host, and `setting` reads the owner's words. The seeded model in `tests` checks three invariants:
//!
//! - A host with a route never loses its last address.
//! - A record that names another machine never changes.
//! - Once things are quiet, the records name just the balancers that serve.
//!
//! **Not here:** the keys (`rpc::wire::dns`), the wait of a machine that leaves (`rpc::dns`), and the daemon's command
//! line (the crate `cluster`).

mod goal;
mod hook;
mod keeper;
mod name_servers;
mod plan;
mod probe;
mod proofs;
pub mod provider;
mod questions;
mod records;
mod roster;
mod saved;
pub mod setting;
mod sources;
mod survey;
#[cfg(test)]
mod tests;

pub use hook::Hook;
pub use keeper::{Duties, Keeper};
pub use probe::HttpProber;
pub use records::Authority;
