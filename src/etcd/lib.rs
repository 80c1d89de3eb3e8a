//! `etcd` and `discovery`: members of the store, their proxies, and the certificates of a cluster.
//!
//! ```text
//!   cli ─┬─▶ daemon ─▶ server ─▶ consensus ─▶ the crate `store`
//!        │     └─▶ proxy: if the data directory has one, `--proxy` is set, or the cluster is full
//!        ├─▶ grpc_proxy: forwards gRPC calls to members, and combines equal ones
//!        ├─▶ gateway: forwards TCP connections to members
//!        ├─▶ discovery: gives out URLs for new clusters, with a member inside
//!        └─▶ certificates: `corebox certs`
//! ```
//!
//! **Not here:** the replicated state and its files (`store`), the clients (`rpc`, `etcdctl`).

pub mod certificates;
pub mod cli;
pub mod consensus;
pub mod daemon;
pub mod discovery;
pub mod gateway;
pub mod grpc_proxy;
pub mod limits;
pub mod proxy;
pub mod server;
pub mod trust;
