//! Installs an image on the disk of a real machine.
//!
//! ```text
//!  target: which disk, what is on it ─▶ writer: image, read back ─▶ cloud_config: for the first boot
//! ```
//! The first bytes, with the partition table, are written last. So a disk whose installation failed never
//! boots a part of an image.

mod cloud_config;
mod image;
mod target;
mod writer;

pub use cloud_config::{ConfigError, add_cloud_config, read_partitions};
pub use image::{Image, OpenError};
pub use target::{Target, TargetError};
pub use writer::{ImageError, write};
