//! Manifest of a payload: its operations in the order of their data.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message as _;

use crate::wire::crau::error::PayloadError;
use crate::wire::crau::messages::{self, InstallInfo, Procedure, ProcedureKind};
use crate::wire::crau::operation::{Destination, Operation};
use crate::wire::crau::{Content, NewSystem, Target};

/// Largest number of operations: 16 GiB in pieces of 1 MiB.
const OPERATIONS_MAX: usize = 16_384;

/// Longest list of signatures, in bytes. One signature has 264.
const SIGNATURES_BYTES_MAX: usize = 4 << 10;

/// Valid manifest. The data of the operations follow each other without gaps, then come the signatures.
#[derive(Debug)]
pub(super) struct Manifest {
    pub(super) operations: VecDeque<Operation>,
    /// `0 < signatures_bytes <= SIGNATURES_BYTES_MAX`
    pub(super) signatures_bytes: usize,
    /// Size of everything after the manifest.
    pub(super) data_bytes: u64,
    pub(super) system: NewSystem,
}

impl Manifest {
    pub(super) fn decode(manifest: Vec<u8>) -> Result<Self, PayloadError> {
        let manifest =
            messages::Manifest::decode(Bytes::from(manifest)).map_err(PayloadError::Manifest)?;
        let mut operations = Vec::new();
        let mut add = |messages: Vec<Bytes>, target: Option<(Target, Content)>| {
            if messages.len() > OPERATIONS_MAX - operations.len() {
                return Err(PayloadError::ManifestValue("number of operations"));
            }
            let destination = target.map(|(target, content)| Destination {
                target,
                size_bytes: content.size_bytes,
                block_bytes: manifest.block_size,
            });
            for message in messages {
                operations.push(Operation::decode(message, destination)?);
            }
            Ok(())
        };
        let usr = content(manifest.new_partition_info, "partition")?;
        add(manifest.partition_operations, Some((Target::Usr, usr)))?;
        let mut kernel = None;
        for procedure in manifest.procedures {
            let procedure = Procedure::decode(procedure).map_err(PayloadError::Manifest)?;
            match ProcedureKind::try_from(procedure.kind) {
                Ok(ProcedureKind::Kernel) if kernel.is_none() => {
                    let new = content(procedure.new_info, "kernel")?;
                    add(procedure.operations, Some((Target::Kernel, new)))?;
                    kernel = Some(new);
                }
                Ok(ProcedureKind::PcrPolicy) => add(procedure.operations, None)?,
                Ok(ProcedureKind::Kernel) | Err(_) => {
                    return Err(PayloadError::ManifestValue("procedure"));
                }
            }
        }

        operations.sort_by_key(|operation| operation.data_offset);
        let mut end = 0;
        for operation in &operations {
            if u64::from(operation.data_offset) != end {
                return Err(PayloadError::ManifestValue("offset of data"));
            }
            end += operation.data_bytes as u64;
        }
        let place = manifest.signatures_offset.zip(manifest.signatures_size);
        let Some((offset, bytes @ 1..)) = place else { return Err(PayloadError::Unsigned) };
        match usize::try_from(bytes) {
            Ok(signatures_bytes @ ..=SIGNATURES_BYTES_MAX) if offset == end => Ok(Self {
                operations: operations.into(),
                signatures_bytes,
                data_bytes: end + bytes,
                system: NewSystem { usr, kernel },
            }),
            _ => Err(PayloadError::ManifestValue("place of the signature")),
        }
    }
}

fn content(info: Option<InstallInfo>, name: &'static str) -> Result<Content, PayloadError> {
    let info = info.ok_or(PayloadError::NewContent(name))?;
    let sha256 = info.hash.try_into().map_err(|_| PayloadError::NewContent(name))?;
    Ok(Content { size_bytes: info.size, sha256 })
}
