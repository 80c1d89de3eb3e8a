//! Code that several products share and that knows none of them.
//!
//! ```text
//!   cli     `Applet`, flags, output, the frame of a daemon
//!   http    clients and servers; s3, docker                  url, env_file, image, route, yaml: formats
//!   seams   disk, host, interfaces, net (with TLS), systemd
//!   basics  board, clock, random, tasks, wait, limits, exit, journal, metrics
//! ```
//! A seam is a trait for one part of the outside world. Its directory has the real implementation, a twin in
//! memory for tests and the simulation, and the contract that both pass. A seam executes one operation
//! and decides nothing.
//!
//! **Not here:** etcd's messages and clients (the crate `rpc`), and seams that only one product uses.

pub mod backoff;
pub mod board;
pub mod cli;
pub mod clock;
pub mod directory;
pub mod disk;
pub mod docker;
pub mod durable_file;
pub mod env_file;
pub mod exit;
pub mod file_error;
pub mod file_lock;
pub mod file_tree;
pub mod free_space;
pub mod glob;
pub mod go;
pub mod go_duration;
pub mod go_path;
pub mod host;
pub mod http;
pub mod image;
pub mod interfaces;
pub mod journal;
pub mod limits;
mod linux_only;
pub mod metrics;
pub mod missing;
pub mod motd;
pub mod net;
pub mod random;
pub mod route;
pub mod s3;
pub mod seal;
pub mod sha256;
pub mod shell;
pub mod spool;
pub mod systemd;
pub mod tasks;
pub mod text;
pub mod url;
pub mod wait;
pub mod yaml;
