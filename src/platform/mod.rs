//! Layer 1: traits for everything outside of the process.
//!
//! ```text
//!   agents ──▶ trait (terms of the domain) ──┬─▶ real implementation, named after its base
//!                                            └─▶ memory: twin for tests and simulation
//!
//!  systemd   DbusSystemd, over the system bus     MemorySystemd: jobs that take time and fail
//!   host      Linux, by system calls and files     MemoryHost: records the programs that ran
//!   netlink   Rtnetlink, nftables                  MemoryNetlink: tables in memory
//!   carrier   TunCarrier: a TUN device and UDP     MemoryCarrier: starts nothing
//!   echo      Icmp: echo requests                  MemoryEcho: nodes that answer
//!   disk      Files                                MemoryDisk: loses unsynced data in a crash
//!   net       TokioNet, names by hickory           MemoryNet: pipes in this process
//! ```
//! Each trait has a folder. Its `mod.rs` contains the types, and the contract that all
//! implementations must pass. Clocks and random numbers are in [`crate::foundation`].
//!
//! **Not here:** decisions. An implementation executes one operation and returns its result.

pub mod carrier;
mod checksum;
pub mod echo;
