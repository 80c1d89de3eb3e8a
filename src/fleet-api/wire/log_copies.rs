//! The messages of the call by which a member copies the logs and the history of another machine.
//!
//! ```text
//!   machine ─ the id of its boot ─▶ member ─ Wish ─▶ machine ─ Piece, Piece, … ─▶ member
//! ```

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::wire::history::Sample;
use crate::wire::logs::Line;

/// Longest time without a [`Piece`], since each minute has a sample.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(150);

/// End of the copy so far.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Wish {
    /// Cursor of the journal behind its last line of this boot; empty if it has none.
    pub cursor: String,
    /// Unix time of its last sample.
    pub sampled_at: u64,
}

/// Message of the machine. A worker may send anything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Piece {
    Line { line: Line, cursor: String },
    Sample(Sample),
}
