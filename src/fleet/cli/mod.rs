//! Command lines of `fleetd` and `fleetctl`. No decisions here.

pub mod fleetctl;
pub mod fleetd;
