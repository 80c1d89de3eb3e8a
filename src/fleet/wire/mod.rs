//! fleet's formats: unit files, unit names, requirements, registry keys and the HTTP API.
//!
//! ```text
//!  unit_file ─▶ requirements ─▶ (the engine decides)     names, glob: used by all
//!      │
//!      ├─▶ registry: keys and values under `/_coreos.com/fleet/` in the store
//!      └─▶ api: JSON for `fleetctl` and other HTTP clients
//! ```
//! All formats are compatible with fleet 1.0.0.
//!
//! **Not here:** decisions and I/O; `daemon` has them.

pub mod api;
pub mod glob;
pub mod names;
pub mod registry;
pub mod requirements;
pub mod unit_file;

pub use names::UnitName;
pub use registry::{JobState, Key, RegistryPaths};
pub use requirements::Requirements;
pub use unit_file::{UnitFile, UnitHash, UnitOption};
