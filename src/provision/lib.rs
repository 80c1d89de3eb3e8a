//! Sets up a machine at each boot: its addresses, its cloud-config, its extensions and its ssh keys.
//!
//! ```text
//!   cli ─┬─▶ environment: `coreos-setup-environment`
//!        ├─▶ cloudinit: `coreos-cloudinit`
//!        ├─▶ extensions: `corebox extensions`
//!        └─▶ ssh_keys: `update-ssh-keys`
//!   wire: cloud-config, the metadata of clouds, network data, ssh keys
//! ```
//!
//! **Not here:** the seams of the host and of systemd (`base`).

pub mod cli;
pub mod cloudinit;
pub mod environment;
pub mod extensions;
pub mod ssh_keys;
pub mod wire;
