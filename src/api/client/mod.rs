//! Clients of the daemons: etcd's v2 and v3 APIs, and fleet's API.
//!
//! ```text
//!   mirror ─▶ Keys (trait) ─┬─▶ keys_http ─▶ http ─▶ platform::net
//!                           ├─▶ keys_v3 ─▶ v3
//!                           └─▶ keys_memory: a store in memory, for tests and simulations
//!   v3: etcd's v3 API over gRPC ─▶ platform::net
//!   s3: objects of an S3-like store ─▶ http
//!   web: files and services at `http://` and `https://` URLs ─▶ http
//! ```
//!
//! **Not here:** TLS, which is a network of its own (`platform::net::tls`), and the types of fleet's
//! registry (`agents::fleet`).

pub mod login;
pub mod update;
