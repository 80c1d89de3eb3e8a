//! `flanneld`, `flannel` and `mk-docker-opts`: one network for the containers of all nodes.
//!
//! ```text
//!   cli ─┬─▶ daemon ─┬─▶ netlink: the kernel's tunnels, routes and address translation
//!        │           ├─▶ udp: a tunnel in user space
//!        │           └─▶ echo: packets of which length reach a node
//!        └─▶ cni: connects a container
//!   wire: keys and values in the store, files for containers
//! ```
//! `netlink`, `udp` and `echo` are seams, each with a twin in memory.
//!
//! **Not here:** the store's clients (`rpc`).

#[cfg(target_os = "linux")]
mod checksum;
#[cfg(target_os = "linux")]
pub mod cli;
#[cfg(target_os = "linux")]
pub mod cni;
#[cfg(target_os = "linux")]
pub mod daemon;
#[cfg(target_os = "linux")]
pub mod echo;
#[cfg(target_os = "linux")]
pub mod netlink;
#[cfg(target_os = "linux")]
pub mod udp;
pub mod wire;
