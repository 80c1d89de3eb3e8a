//! Access to a cluster: its founding, the contexts of people, and the agent by which a worker joins.
//!
//! ```text
//!  cli ─┬─▶ founding: configs and the owner's context
//!       ├─▶ machines, rotation, securing ─▶ store ─▶ the members
//!       ├─▶ recovery ─▶ the data directory of this machine's store
//!       └─▶ agent ─┬─▶ worker ─▶ identity, gateway
//!                  └─▶ holder: a machine with the secret
//! ```
//! **Not here:** the rights of each role and the issue of certificates (`etcd::trust`), the formats
//! (`rpc::wire::trust`), and the sections of the cloud-config (`provision::wire::trust`).

pub mod agent;
pub mod cli;
mod error;
mod founding;
mod machines;
mod recovery;
pub mod rotation;
pub mod securing;
pub mod store;
