//! Formats of the store's client APIs.

pub mod keys_v2;
pub mod peer_urls;
pub mod recovery;
pub mod trust;
pub mod v3;
