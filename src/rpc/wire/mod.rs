//! Formats of the store's client APIs, and of the keys that several products share.
//!
//! `docs/formats/README.md` says how to add a field.

pub mod backups;
pub mod calls;
pub mod dns;
pub mod firewall;
pub mod isolation;
pub mod keys_v2;
pub mod machines;
pub mod masks;
pub mod peer_urls;
pub mod prefixes;
pub mod recovery;
pub mod report;
pub mod requests;
pub mod scope;
pub mod semaphore;
pub mod services;
pub mod settings;
pub mod subnet_lease;
pub mod trust;
pub mod v3;
