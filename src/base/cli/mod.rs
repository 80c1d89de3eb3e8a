//! Parts of all command lines.
//!
//! ```text
//!   argv ─▶ go_flags ─▶ Applet ─┬─▶ runtime: a client ─▶ output
//!                               └─▶ daemon: log, signals, readiness, watchdog
//! ```

pub mod applet;
pub mod consent;
pub mod context;
pub mod daemon;
pub mod endpoints;
pub mod environment;
pub mod go_flags;
pub mod local_store;
pub mod output;
pub mod runtime;
pub mod tabs;
mod watchdog;

/// Name of the binary.
pub const BINARY: &str = "corebox";
