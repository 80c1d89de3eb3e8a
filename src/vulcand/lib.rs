//! `vulcand`, the load balancer whose configuration is in the store, and its client `vctl`.
//!
//! ```text
//!   vctl ─▶ api ─▶ store ─▶ follow ─▶ config ─▶ table ◀─ proxy ◀─ clients
//!                    ▲        │        checks    index     │ middleware
//!              usage, acme    └─▶ saved  services          └─▶ servers
//! ```
//! `wire` has the keys and their JSON. `handshakes` tries what clients get. `relay` has the TCP and UDP ports of services.
//! `complaints` lets fleet judge a deploy by its responses. `run` puts the parts together.
//!
//! **Not here:** the language of routes (`base::route`), and the health of services (the crate `fleet`).

mod acme;
mod api;
mod certificates;
pub mod cli;
mod complaints;
mod config;
mod error;
mod follow;
mod handshakes;
mod index;
mod metrics;
mod middleware;
mod proxy;
mod relay;
pub mod report;
mod run;
mod saved;
mod services;
mod settings;
mod stats;
mod table;
#[cfg(test)]
mod tests;
mod usage;
mod wire;

#[cfg(fuzzing)]
pub use proxy::fuzz_preface;
