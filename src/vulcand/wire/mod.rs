//! Keys of vulcand and their values, as the store and the API have them.
//!
//! ```text
//!   key ─▶ objects ─▶ middlewares      json: Go's spellings      seal: private keys
//! ```
//! **Not here:** the checks of their meaning, which are in `config`.

pub(crate) mod json;
mod key;
pub(crate) mod middlewares;
mod objects;
pub(crate) mod seal;

pub(crate) use key::{Key, Kind};
pub(crate) use objects::*;
