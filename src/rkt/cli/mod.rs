//! The command lines of `rkt` and `toolbox`.
//!
//! ```text
//!   rkt ─┬─▶ run ─▶ flags ─▶ values   run, prepare, run-prepared, enter
//!        ├─▶ pods                     list, status, stop, rm, gc
//!        └─▶ images                   fetch, image …, trust
//! ```
//!
//! **Not here:** the work, which `image` and `pod` do.

mod env_files;
mod flags;
mod images;
mod networks;
mod pods;
pub mod rkt;
mod run;
mod show;
pub mod toolbox;
mod values;
