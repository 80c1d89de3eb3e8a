//! The store's cluster in one process, on a simulated network, disk and clock, from one seed.
//!
//! ```text
//!   run ─┬─▶ members: the product's `Member` and servers, on `net` and a disk that fails
//!        ├─▶ v2_client, v3_client, watcher: the product's clients; `recorder` keeps their history
//!        ├─▶ daemons: those of the container network, in runs of their own
//!        ├─▶ fleet: machines that run units, in runs of their own
//!        ├─▶ restarts: machines that take turns to restart, in runs of their own
//!        ├─▶ permissions: users whose permission changes while they write, in runs of their own
//!        ├─▶ member_writer: changes the v3 keys through each member
//!        ├─▶ faults: partitions, delays, crashes, slow and failing disks, leadership transfers
//!        └─▶ invariants after every step; linearizability and guarantees of the history at the end
//!
//!   healing ─▶ whole daemons with `--self-healing`, whose machines are wiped, moved and lost
//! ```
//! The same seed gives the same run, event by event. `docs/adr/0004-simulation.md` has the reasons.

pub mod context;
pub mod daemons;
pub mod fleet;
pub mod guarantees;
pub mod healing;
pub mod invariants;
pub mod linearizability;
pub mod member_writer;
pub mod model;
pub mod net;
pub mod permissions;
pub mod recorder;
pub mod restarts;
pub mod run;
pub mod v2_client;
pub mod v3_client;
pub mod watcher;

pub use run::{Outcome, Setup, run};

use etcd::consensus::mistakes::{Mistake, Mistakes};

/// Plants the mistake with this name.
///
/// Fails if there is no such mistake, or if this build has none; the error has the names, or the
/// command.
pub fn planted(name: &str) -> Result<Mistakes, String> {
    let known = Mistake::ALL.iter().find(|(known, _)| *known == name);
    let Some((_, mistake)) = known else {
        let names: Vec<_> = Mistake::ALL.iter().map(|(name, _)| *name).collect();
        return Err(format!("no mistake `{name}`; the names are {}", names.join(" ")));
    };
    plant(*mistake)
}

#[cfg(feature = "planted-mistakes")]
#[expect(clippy::unnecessary_wraps, reason = "same signature as without the feature")]
fn plant(mistake: Mistake) -> Result<Mistakes, String> {
    Ok(Mistakes::planted(mistake))
}

#[cfg(not(feature = "planted-mistakes"))]
fn plant(_mistake: Mistake) -> Result<Mistakes, String> {
    Err("this build has no mistakes to plant; use `cargo xtask sim --break NAME`".to_owned())
}
