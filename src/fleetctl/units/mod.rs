//! Commands for plain units and their machines, as fleet 1.0 has them, with `drain`, `rebalance`, `restart` and `why`.

pub(crate) mod content;
pub(crate) mod draining;
pub(crate) mod lifecycle;
pub(crate) mod listings;
pub(crate) mod remote;
pub(crate) mod restarting;
pub(crate) mod waiting;
pub(crate) mod why;
