//! Command lines of `fleetd` and `fleetctl`. No decisions here.

mod fence;
pub mod fleetctl;
pub mod fleetd;
mod isolation;
mod keeper;
