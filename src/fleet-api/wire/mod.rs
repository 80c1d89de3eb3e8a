//! fleet's formats: unit files, unit names, requirements, registry keys and the HTTP API.
//!
//! ```text
//!  unit_file ─▶ requirements ─▶ (the engine decides)     names: used by all
//!      │
//!      ├─▶ registry: keys and values under `/_coreos.com/fleet/` in the store
//!      └─▶ api: JSON for `fleetctl` and other HTTP clients
//! ```
//! These formats are compatible with fleet 1.0.0. `built`, `copies`, `data`, `events`, `guards`, `history`, `image`, `isolation`,
//! `lock`, `log_copies`, `login`, `logs`, `outdated`, `vitals`, `words` and those about services and stacks are CoreBox's own.
//!
//! **Not here:** decisions and I/O; the crate `fleet` has them.

pub mod api;
pub mod backups;
pub mod boards;
pub mod built;
pub mod container_check;
pub mod copies;
pub mod data;
pub mod directory;
pub mod events;
pub mod guards;
pub mod history;
pub mod image;
pub mod isolation;
pub mod lock;
pub mod log_copies;
pub mod login;
pub mod logs;
pub mod names;
pub mod one_off;
pub mod outdated;
pub mod pace;
pub mod redirects;
pub mod registry;
pub mod requirements;
pub mod routes;
pub mod schedule;
pub mod service;
pub mod service_api;
pub mod service_record;
pub mod stack;
pub mod stack_api;
pub mod stack_record;
pub mod unit_file;
pub mod vitals;
pub mod words;

pub use names::UnitName;
pub use registry::{JobState, Key, RegistryPaths};
pub use requirements::Requirements;
pub use service::ServiceOptions;
pub use unit_file::{UnitFile, UnitHash, UnitOption};
