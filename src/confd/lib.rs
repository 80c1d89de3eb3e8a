//! confd: writes files from templates and the keys of the store, and reloads the services that read them.
//!
//! ```text
//!   cli ─▶ config ─▶ run: once, at intervals, or with a watch
//!                     │
//!   resource ─▶ source: keys ─▶ template: text ─▶ sync: stage, check, replace, reload ─▶ destination
//! ```
//! The old file stays until the new one is complete and has passed its check.
//!
//! **Not here:** the clients of the store (the crate `rpc`).

mod cli;
mod config;
mod destination;
mod files;
mod machine;
mod resource;
mod run;
mod source;
mod sync;
mod template;
#[cfg(test)]
mod tests;
mod toml;

pub use cli::APPLET;
#[cfg(fuzzing)]
pub use template::trial::fuzz as fuzz_template;
