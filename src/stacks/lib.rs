//! From a Compose file to the running services of a stack.
//!
//! ```text
//!   compose: files ─▶ units           pure
//!   gather:  Survey ─▶ Facts          reads the cluster, and runs preflight jobs; nothing that runs is changed
//!   returns: a release ─▶ Facts       the same for a rollback
//!   changes: Facts ─▶ lines, losses   what the owner is told, and asked
//!   confinement: Facts ─▶ refusals    what the role `deploy` may not have
//!   plan:    Facts ─▶ steps, commit   pure
//!   apply:   steps ─▶ the cluster     also for a restore
//! ```
//! The commit of a release is one write, and fleet's engine does the rest. A deploy that is cut off before it has changed
//! no service.
//!
//! **Not here:** questions, printing and `docker build` (`fleetctl`), and the rollout of each service (`fleet`).

pub mod apply;
pub mod boards;
pub mod changes;
mod checks;
pub mod cluster;
pub mod compose;
pub mod confinement;
pub mod error;
pub mod expiry;
pub mod gather;
mod guards;
mod images;
mod isolation;
pub mod members;
pub mod plan;
pub mod preflight;
pub mod progress;
pub mod returns;
mod routes;
mod secrets;
pub mod state;
pub mod untried;
pub mod updates;
pub mod variables;
