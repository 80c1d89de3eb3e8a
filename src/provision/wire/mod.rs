//! Formats of configs and metadata. Pure: bytes in, values out.

pub mod butane;
pub mod cloud_config;
pub mod container_linux;
pub mod extension;
pub mod ignition;
pub mod kept;
pub mod kubernetes;
pub mod network;
pub mod ssh_keys;
pub mod trust;
