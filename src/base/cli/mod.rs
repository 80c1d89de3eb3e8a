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

/// Refuses a program that the client for macOS lacks.
pub fn needs_linux(name: &str, output: &mut output::Output) -> crate::exit::Exit {
    output.complain(format_args!(
        "{name} needs Linux; this program has only the operator's commands"
    ));
    crate::exit::Exit::Failure
}
