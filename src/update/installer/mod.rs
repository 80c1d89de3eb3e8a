//! Installs an image on the disk of a real machine.
//!
//! ```text
//!  target: which disk, what is on it ─▶ writer: image, read back ─▶ settings: for the first boot
//! ```
//! The first bytes, with the partition table, are written last. So a disk whose installation failed never
//! boots a part of an image.

mod image;
mod settings;
mod target;
mod writer;

pub use image::{Image, OpenError};
pub use settings::{
    CLOUD_CONFIG, ConfigError, add_cloud_config, add_ignition, add_kernel_options, read_partitions,
};
pub use target::{Target, TargetError};
pub use writer::{ImageError, write};
