//! Units with `[X-Service]`: rolling updates, health checks and service discovery.
//!
//! ```text
//!   API:           claims, releases ─▶ registry ─▶ deployed
//!   leader:        deployed ─▶ survey ─▶ batches, placing, responses ─▶ rollout, global_rollout, runs ─▶ orders
//!   each machine:  containers ─▶ checks, life ─▶ monitor, health ─▶ directory ─▶ dns, steady, losses ─▶ forwarding
//! ```
//! **Not here:** the HTTP handlers (`api`), and the reverse proxy (vulcand).

mod batches;
pub mod checks;
mod claims;
pub mod containers;
pub mod deployed;
pub mod directory;
pub mod dns;
mod execs;
pub mod forwarding;
pub mod global_rollout;
pub mod health;
mod life;
pub mod losses;
pub mod monitor;
pub mod placing;
mod refusal;
pub mod releases;
pub mod removal;
pub mod responses;
pub mod rollout;
pub mod runs;
pub mod steady;
pub mod survey;
pub mod trial;

pub use deployed::{Service, Services};
