//! Updates of the operating system on this machine.
//!
//! ```text
//!  bus ─▶ daemon ─▶ attempt:  omaha, feed ─▶ policy ─▶ install ─▶ slots
//!          schedule             check          decide    download   verify, arm: the next boot tries it
//! ```
//!
//! A machine always has a bootable slot: the running one is never written, and the other one gets a
//! kernel image only after all its bytes were read back.
//!
//! **Not here:** counting the boots (systemd-boot), and accepting a system that works
//! (`boot-complete.target`, then `systemd-bless-boot`).

mod attempt;
pub mod bus;
pub mod client;
pub mod config;
pub mod daemon;
pub mod devices;
pub mod download;
mod extensions;
pub mod feed;
pub mod install;
pub mod omaha;
pub mod orders;
pub mod partition_table;
pub mod policy;
pub mod preferences;
pub mod schedule;
pub mod slots;
pub mod source;
pub mod state;
pub mod status;
mod stored_tree;
