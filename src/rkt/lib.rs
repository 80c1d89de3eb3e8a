//! rkt: runs a container image as a plain process of a systemd unit, without a daemon.
//!
//! ```text
//!   cli ─┬─▶ image   registry or file ─▶ trust ─▶ store of blobs and unpacked layers
//!        └─▶ pod     flags + image ─▶ pod ─┬─▶ fly: a chroot; the app takes this process
//!                                          └─▶ supervisor: namespaces, network, one crun for each app
//! ```
//! Every mount is in a namespace of the pod, and ends with it. `docs/formats/rkt.md` describes the files.
//!
//! **Not here:** namespaces, capabilities and the seccomp filter of an app, which `crun` sets up.

pub mod cli;
mod config;
mod error;
mod files;
mod image;
mod kernel;
mod pod;
pub mod unused_images;
