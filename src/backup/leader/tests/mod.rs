//! The leader's protocol in memory, on a paused clock.
//!
//! ```text
//!   owner ─▶ jobs ─▶ Leader ─▶ daemon ─┬─▶ the store ─▶ orders ─▶ machine ─┐
//!                                      ├─▶ fleetd ─────────────────────────┼─▶ cluster
//!                                      └─▶ shelves ────────────────────────┘
//! ```
//! Only the leader, its clients and the judgement of `status` are the product's. `cluster` has the true state, in which
//! services write after each step. It notes each broken invariant of the crate, and the end of a [`world::World`] fails
//! for those.
//!
//! **Not here:** restic, rsync, the freezer and fleet's daemon. The suites `nodes` and `soak` have them.

mod cluster;
mod daemon;
mod fleetd;
mod machine;
mod owner;
mod shelves;
mod world;

mod copies;
mod histories;
mod pairs;
mod previews;
mod restores;
mod takeover;
mod upkeep;
