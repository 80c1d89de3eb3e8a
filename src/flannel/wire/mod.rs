//! flannel's formats: keys and values in the store, and the files for containers.
//!
//! ```text
//!   PREFIX/config                    ─▶ config ─▶ range: the subnets to choose from
//!   PREFIX/subnets/10.42.7.0-24      ─▶ subnets (the key), `Attributes` of `rpc` (the value)
//!   /run/flannel/subnet.env          ◀─ subnet_env ─┬─▶ docker_opts: options of a Docker daemon
//!                                                   └─▶ cni: configuration of container plugins
//!   flanneld -listen, -remote        ─▶ remote
//! ```
//! All formats but `status` are compatible with flannel 0.7 and 0.20.
//!
//! **Not here:** decisions and I/O; `daemon` has them.

pub mod backend;
pub mod cni;
pub mod config;
pub mod docker_opts;
mod fields;
pub mod range;
#[cfg(test)]
mod recordings;
pub mod remote;
pub mod status;
pub mod subnet_env;
pub mod subnets;

pub use backend::Backend;
pub use config::{ConfigError, NetworkConfig};
pub use range::SubnetRange;
pub use rpc::wire::subnet_lease::{Attributes, Dialect};
pub use subnet_env::SubnetEnv;
pub use subnets::Subnets;
