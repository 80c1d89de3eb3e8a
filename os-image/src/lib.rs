//! Image builder: creates a sparse disk image from Debian packages, `corebox` and `corebox-init`.
//!
//! ```text
//! packages ─ tree ─┐
//! Docker ──────────┤
//! rootfs/ ─────────┼─ /usr ─ erofs ─ verity ─ root hash ─┐
//! corebox ─────────┘                                     ├─ UKI ─ ESP ─┐
//! corebox-init ─ initrd ─────────────────────────────────┘             ├─ GPT ─ corebox.img
//!                               /usr and its hash tree, OEM, ROOT, GRUB ─┘
//! ```
//!
//! The build needs no loop devices. The same packages and sources give the same bytes, except for
//! the journals of ROOT and OEM. `docs/formats/image.md` describes the partitions.
//!
//! The image is for the board of the two programs. The build runs programs of that board, so for another one
//! `cargo xtask` starts it with an emulator.
//!
//! [`live`] packs the disk for PXE and as an ISO. [`debian`] makes a Debian package of the program alone.
//! [`kubernetes`] builds an extension that is not part of the image.
//!
//! **Not here:** building the programs (`xtask`), update payloads, signing.

pub mod apt;
pub mod debian;
pub mod esp;
pub mod extension;
pub mod files;
pub mod filesystems;
mod firmware;
pub mod grub;
pub mod history;
mod ids;
pub mod image;
pub mod initrd;
mod kexec;
pub mod kubernetes;
pub mod layout;
mod licenses;
mod list;
pub mod live;
pub mod lock;
pub mod manifest;
pub mod modules;
pub mod plan;
pub mod program;
pub mod progress;
#[cfg(test)]
mod rootfs;
pub mod table;
pub mod tools;
pub mod tree;
pub mod uki;
pub mod update_key;
pub mod usr;
pub mod verity;

/// Timestamp of the image's files in seconds since the Unix epoch: 2015-01-01, UTC.
pub const EPOCH_SECONDS: u64 = 1_420_070_400;

/// Directory of this crate, with `rootfs/`, `flavours/`, `extensions/`, `debian/` and `packages.lock`.
const SOURCES: &str = env!("CARGO_MANIFEST_DIR");
