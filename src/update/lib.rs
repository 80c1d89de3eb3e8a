//! Installation and operating system updates.
//!
//! ```text
//!   omahad ─Omaha, payload─▶ engine ─D-Bus─▶ locksmith ─▶ the lock, fleet's drain, a reboot
//!     └─▶ a feed on any server ─┘ └─▶ the other slot
//!   installer: writes the image to a new disk
//!   wire: payloads, Omaha, feeds, the lock, rollouts, reboot windows
//! ```
//!
//! **Not here:** building images (`os-image`), and booting a slot (`init`).

pub mod cli;
pub mod engine;
pub mod installer;
pub mod locksmith;
mod machine_tls;
pub mod omahad;
pub mod wire;
