//! Names in a fleet machine's keys that the store checks when a worker writes them.

/// Metadata of a machine that gets no units, and whose units move away. The value is the reason.
pub const DRAIN: &str = "corebox.drain";

/// Metadata of a machine whose drain or rebalance was given up. The value is the reason.
pub const MOVE_FAILED: &str = "corebox.move-failed";

/// Capability of a machine that never leads.
pub const DISABLE_ENGINE: &str = "DISABLE_ENGINE";
