//! Installs an image on the disk of a real machine.
//!
//! ```text
//!  target: which disk, what is on it ─▶ writer: check, write, read back ─▶ settings, boot_entry: for the first boot
//! ```
//! The disk changes only after the whole image was checked. Its first bytes, with the partition table, are erased
//! first and written last. So a disk whose installation failed never boots a part of an image.

mod boot_entry;
pub mod drivers;
mod image;
pub mod release;
mod settings;
mod target;
mod writer;

pub use boot_entry::{VARIABLES, add_boot_entry};
pub use image::{Image, OpenError, open_in_feed};
pub use settings::{
    CLOUD_CONFIG, ConfigError, add_cloud_config, add_ignition, add_kernel_options, add_oem_files,
    read_partitions,
};
pub use target::{Target, TargetError, partition_table};
pub use writer::{ImageError, Proof, give_own_uuids, verify, write};
