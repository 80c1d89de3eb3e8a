//! Merges named fragments of ssh keys into a user's `authorized_keys`.
//!
//! ```text
//!   ~/.ssh/authorized_keys.d/NAME ──▶ fragments (pure) ──▶ ~/.ssh/authorized_keys
//! ```
//! [`fragments`] applies changes, and [`folder`] reads and writes the files.
//!
//! **Not here:** the syntax of keys (`wire::ssh_keys`) and their sources, such as
//! `coreos-cloudinit`.

pub mod folder;
pub mod fragments;
