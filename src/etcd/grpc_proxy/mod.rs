//! `etcd grpc-proxy`: passes gRPC calls of many clients on to the members, over one connection.
//!
//! ```text
//!  run ─▶ service ─┬─▶ kv ─────▶ cache: serializable reads
//!                  ├─▶ watch ──▶ feed: one watch at the members for equal ones of clients
//!                  ├─▶ lease ──▶ renewals: one stream for all keep-alives
//!                  ├─▶ cluster ─▶ register: the proxies, instead of the members
//!                  ├─▶ turns: locks and elections
//!                  ├─▶ forward: all other calls, unchanged
//!                  └─▶ pages: health and metrics
//! ```
//! `namespace` maps the keys of clients to those of the members.
//!
//! **Not here:** TLS, and connections without a look at the calls, which `gateway` forwards.

pub mod cache;
mod cluster;
pub mod config;
mod feed;
mod forward;
mod identity;
mod kv;
mod lease;
pub mod namespace;
mod pages;
mod register;
mod renewals;
pub mod run;
mod service;
#[cfg(test)]
mod tests;
mod turns;
mod watch;
