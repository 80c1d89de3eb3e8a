//! `flanneld`: gives this node a subnet of the cluster's network, and reaches the subnets of the others.
//!
//! ```text
//!  store ─▶ registry ─▶ acquire: this node's subnet ─▶ subnet.env ─▶ container engine
//!              └─▶ leases of the others ─▶ plane: the wanted devices and entries
//!                                            └─▶ node ─▶ netlink ◀─ repairs ─ session ◀─ run
//!              flannel status, Prometheus ◀─ health ◀─ reach: which packets arrive
//! ```
//! The nodes know each other only through the store. The kernel forwards the packets, also while the
//! daemon or the store is stopped.
//!
//! **Not here:** formats (`wire`), clouds' route tables, Kubernetes.

pub mod acquire;
pub mod config;
pub mod extension;
pub mod firewall;
mod guard;
pub mod health;
mod isolated;
mod joined_networks;
pub mod masquerade;
mod networks;
pub mod node;
mod own_lease;
mod peer_leases;
pub mod plane;
pub mod reach;
pub mod registry;
pub mod remote;
pub mod run;
pub mod server;
mod session;
#[cfg(test)]
mod tests;
pub mod underlay;
mod wireguard_key;

pub use config::{Config, Context};
pub use joined_networks::{Collision, JoinedNetworks};
pub use networks::{Networks, serve, serve_networks};
pub use run::run;
