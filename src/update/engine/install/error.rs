//! Errors of an installation, with the numbers that update servers know.

use std::io;

use crate::engine::slots::SlotError;
use crate::engine::source::TransferError;
use crate::wire::crau;
use crate::wire::hash_tree::BadTree;
use crate::wire::payload::BadPayload;

/// Error while a payload is installed.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// The payload must not be installed.
    #[error(transparent)]
    Payload(#[from] BadPayload),
    /// A CoreOS payload must not be installed.
    #[error(transparent)]
    Crau(#[from] crau::PayloadError),
    /// The payload cannot be read.
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Slot(#[from] SlotError),
    /// A device returned an error.
    #[error("cannot {action} the {name}")]
    Disk {
        /// Attempted operation.
        action: &'static str,
        /// Name of the image.
        name: &'static str,
        source: io::Error,
    },
    /// The image is larger than its partition.
    #[error("the new {name} has {bytes} bytes, but its partition has {room_bytes}")]
    TooLarge {
        /// Name of the image.
        name: &'static str,
        /// Size of the image.
        bytes: u64,
        /// Size of the partition.
        room_bytes: u64,
    },
    #[error("the update has a corrupt hash tree for the {name}")]
    Tree {
        /// Name of the image.
        name: &'static str,
        source: BadTree,
    },
    /// The data do not match the hash tree.
    #[error("the update has a corrupt {name}, at block {block}")]
    Block {
        /// Name of the image.
        name: &'static str,
        /// Number of the block.
        block: usize,
    },
    /// The written data do not match the payload.
    #[error("the {0} was written wrongly")]
    Content(&'static str),
    /// The payload has another version than the server announced.
    #[error("the update has version {found}, but the server announced {announced}")]
    Version {
        /// Version in the payload.
        found: String,
        /// Version in the response of the server.
        announced: String,
    },
    /// A CoreOS payload has no kernel.
    #[error("the update has no kernel image")]
    NoKernel,
}

impl InstallError {
    /// Returns the number that `update_engine` reports in the `errorcode` of an event.
    pub const fn code(&self) -> u32 {
        match self {
            Self::Payload(BadPayload::Magic) => 21,
            Self::Payload(
                BadPayload::ManifestSize(_) | BadPayload::Manifest(_) | BadPayload::Board { .. },
            ) => 23,
            Self::Payload(BadPayload::Signature) => 18,
            Self::Crau(error) => error.code(),
            Self::Transfer(error) => error.code(),
            Self::Slot(error) => error.code(),
            Self::Disk { .. } => 14,
            Self::TooLarge { .. } => 13,
            Self::Tree { .. } | Self::Block { .. } => 29,
            Self::Version { .. } => 12,
            Self::Content(_) => 15,
            Self::NoKernel => 16,
        }
    }
}

/// Returns a conversion for the errors of a device.
pub(super) fn disk_error(
    action: &'static str,
    name: &'static str,
) -> impl Fn(io::Error) -> InstallError {
    move |source| InstallError::Disk { action, name, source }
}
