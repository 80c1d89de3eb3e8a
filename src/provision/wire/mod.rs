//! Formats of configs and metadata. Pure: bytes in, values out.

pub mod cloud_config;
pub mod extension;
pub mod network;
pub mod ssh_keys;
