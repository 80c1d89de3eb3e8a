//! Commands of the role `deploy`, which a member runs for it. `docs/adr/0038-role-that-deploys.md` has the reasons.
//!
//! ```text
//!   client: builds, packs a parcel ─ call ─▶ the store adds the scope ─▶ agent ─▶ a process for each call:
//!     ◀───────────────────────────── output, questions, exit code ───────────────  command ─▶ Session, as for an admin
//! ```
//! The member trusts nothing in the `messages` of a client.
//!
//! **Not here:** the limits of a container (`stacks::confinement`).

pub mod agent;
mod client;
pub(crate) mod command;
pub(crate) mod messages;
pub(crate) mod parcel;

/// Refusal of any other command.
pub(crate) const NEEDS_ADMIN: &str = "The role `deploy` may not do this\n\
    hint: it has `corebox deploy` for Compose files, and `ps`, `logs`, `history`, `rollback`, `scale`, `stop`, `start`, \
    `restart` and `destroy`";
