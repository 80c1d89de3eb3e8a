//! The store's servers: one port for clients, one for members.
//!
//! ```text
//!  http::listen ─▶ client_port ─┬─▶ v3: gRPC and its JSON ────────┐
//!                               ├─▶ v2 ───────────────────────────┼─▶ consensus::Member
//!                               └─▶ health, metrics, debug ───────┤
//!  http::listen ─▶ peer ─┬─▶ frames between members ──────────────┤
//!                        └─▶ GET /members, /members/hashkv ───────┘
//! ```
//! **Not here:** connections, which are in `base::http`, and the logic of the store, which is in
//! `consensus` and `store`.

pub mod access;
pub(crate) mod claims;
pub mod client_port;
mod debug;
pub mod hash_kv;
pub mod health;
pub mod metrics;
pub mod passwords;
pub mod peer;
pub mod response;
mod trust_api;
pub mod v2;
pub mod v3;
pub mod version;
