//! Operations of a payload: their place, and their data.

use std::io::Read as _;

use bytes::Bytes;
use bzip2::bufread::BzDecoder;
use prost::Message as _;

use crate::wire::crau::error::PayloadError;
use crate::wire::crau::messages::{self, OperationKind};
use crate::wire::crau::{Target, Write};
use base::sha256::Sha256;

/// Largest size of an operation's data, in bytes, compressed and decompressed. CoreOS writes 1 MiB with
/// each operation.
const OPERATION_BYTES_MAX: u64 = 8 << 20;

/// Target of some operations.
#[derive(Debug, Clone, Copy)]
pub(super) struct Destination {
    pub(super) target: Target,
    /// New size of the target.
    pub(super) size_bytes: u64,
    pub(super) block_bytes: u32,
}

/// Data in the payload, and their use.
#[derive(Debug)]
pub(super) struct Operation {
    /// Offset after the manifest.
    pub(super) data_offset: u32,
    /// `0 < data_bytes <= OPERATION_BYTES_MAX`
    pub(super) data_bytes: usize,
    sha256: [u8; 32],
    /// `None` for data that we do not use.
    place: Option<Place>,
}

#[derive(Debug)]
struct Place {
    target: Target,
    compressed: bool,
    offset_bytes: u64,
    /// Size of the blocks. The data may be shorter.
    room_bytes: u64,
    /// Bytes from the offset to the new end of the target.
    rest_bytes: u64,
}

impl Operation {
    /// Decodes an operation. Without a destination its data are checked and dropped.
    pub(super) fn decode(
        message: Bytes,
        destination: Option<Destination>,
    ) -> Result<Self, PayloadError> {
        let message = messages::Operation::decode(message).map_err(PayloadError::Manifest)?;
        let place = destination.map(|destination| Place::new(&message, destination)).transpose()?;
        let data_offset = message.data_offset;
        let sha256 =
            message.data_sha256_hash.ok_or(PayloadError::DataHashMissing { data_offset })?;
        let sha256 = sha256.try_into().map_err(|_| PayloadError::ManifestValue("SHA-256"))?;
        if !(1..=OPERATION_BYTES_MAX).contains(&message.data_length.into()) {
            return Err(PayloadError::ManifestValue("size of data"));
        }
        Ok(Self { data_offset, data_bytes: message.data_length as usize, sha256, place })
    }

    /// Checks the data of this operation, and unpacks them.
    pub(super) fn unpack(self, data: Vec<u8>) -> Result<Option<Write>, PayloadError> {
        let data_offset = self.data_offset;
        if Sha256::digest(&data)[..] != self.sha256 {
            return Err(PayloadError::DataHash { data_offset });
        }
        let Some(place) = self.place else { return Ok(None) };
        let mut data = if place.compressed {
            // One byte more than fits shows that there is too much.
            let mut unpacked = Vec::new();
            let mut decoder = BzDecoder::new(&data[..]).take(place.room_bytes + 1);
            decoder.read_to_end(&mut unpacked).map_err(|_| PayloadError::Data { data_offset })?;
            unpacked
        } else {
            data
        };
        if data.len() as u64 > place.room_bytes {
            return Err(PayloadError::Data { data_offset });
        }
        // The last blocks may be padded.
        data.truncate(usize::try_from(place.rest_bytes).unwrap_or(usize::MAX));
        Ok(Some(Write { target: place.target, offset_bytes: place.offset_bytes, data }))
    }
}

impl Place {
    fn new(message: &messages::Operation, to: Destination) -> Result<Self, PayloadError> {
        let compressed = match OperationKind::try_from(message.kind) {
            Ok(OperationKind::Replace) => false,
            Ok(OperationKind::ReplaceBz) => true,
            Ok(OperationKind::Move | OperationKind::Bsdiff) => return Err(PayloadError::Delta),
            Err(_) => return Err(PayloadError::ManifestValue("type of an operation")),
        };
        // Only a delta collects blocks from several places.
        let [extent] = message.dst_extents[..] else { return Err(PayloadError::Delta) };
        let bytes = |blocks: u64| blocks.checked_mul(to.block_bytes.into());
        let place = bytes(extent.start_block).zip(bytes(extent.num_blocks));
        let Some((offset_bytes, room_bytes @ 1..=OPERATION_BYTES_MAX)) = place else {
            return Err(PayloadError::ManifestValue("extent"));
        };
        let rest_bytes = to.size_bytes.saturating_sub(offset_bytes);
        if rest_bytes == 0 {
            return Err(PayloadError::ManifestValue("extent"));
        }
        Ok(Self { target: to.target, compressed, offset_bytes, room_bytes, rest_bytes })
    }
}
