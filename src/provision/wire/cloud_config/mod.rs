//! Cloud-config and the other kinds of user-data that coreos-cloudinit accepts.
//!
//! ```text
//!  bytes ─▶ user_data (gunzip, substitute, kind) ─▶ yaml ─▶ fit ─┬─▶ config ─▶ outputs: files
//!                                   │                (by schema)  └─▶ validate: findings
//!                                   └─ syntax error, no header ─▶ access: hostname, users, keys
//! ```
//! Hyphens and underscores in keys are equivalent. Parts that do not match the schema are dropped
//! and reported. They never keep the rest from being applied; only an unusable `tls-secret` does.
//!
//! **Not here:** fetching and applying user-data (`cloudinit`).

pub mod access;
pub mod config;
pub mod content;
pub mod finding;
pub mod fit;
pub mod hostname;
pub mod metadata;
pub mod multipart;
pub mod outputs;
pub mod patterns;
pub mod schema;
pub mod substitute;
pub mod tls_secret;
pub mod user_data;
pub mod validate;
