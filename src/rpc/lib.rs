//! etcd's messages, and the clients of both of its APIs. Products reach the store only through them.
//!
//! ```text
//!   mirror ─▶ Keys (trait) ─┬─▶ keys_http ─▶ base::http: the v2 API
//!                           └─▶ keys_v3 ─▶ v3: gRPC ─▶ base::net
//!   calls: connections to a daemon of another machine, through a member
//!   dns: asks the member that keeps the DNS records, and waits for it
//!   lease: lets one machine at a time do some work
//!   wire: the messages of both APIs
//! ```
//!
//! **Not here:** the servers (the crate `etcd`), and the twin of `Keys` in memory (`store::memory_keys`).

pub mod balancers;
pub mod calls;
pub mod dns;
pub mod document;
pub mod endpoints;
pub mod keys;
pub mod keys_contract;
pub mod keys_http;
pub mod keys_v3;
pub mod lease;
pub mod members_http;
pub mod mirror;
pub mod skipped_release;
pub mod trust_http;
pub mod v3;
pub mod wire;
