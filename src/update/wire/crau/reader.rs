//! Splits the bytes of a payload into its parts, and checks the whole at the end.

use crate::wire::crau::error::PayloadError;
use crate::wire::crau::manifest::Manifest;
use crate::wire::crau::{Content, NewSystem, PublicKeys, Write};
use base::sha256::Sha256;

/// Beginning of a payload: the magic, and the version as a number of 64 bits.
const FORMAT: [u8; 12] = *b"CrAU\0\0\0\0\0\0\0\x01";

/// Size of the format and the length of the manifest.
const HEADER_BYTES: usize = FORMAT.len() + size_of::<u64>();

/// Longest manifest, in bytes. A `/usr` of 2 GiB has one of 130 KB.
const MANIFEST_BYTES_MAX: usize = 1 << 20;

/// Reader for one payload, whose bytes arrive in pieces of any size.
///
/// It keeps one part of the payload in memory: the manifest, or the data of one operation.
#[derive(Debug)]
pub struct Reader {
    keys: PublicKeys,
    announced: Content,
    stage: Stage,
    /// Beginning of the part that is arriving.
    part: Vec<u8>,
    /// Hash of all complete parts.
    hash: Sha256,
}

#[derive(Debug)]
enum Stage {
    Header,
    Manifest {
        bytes: usize,
    },
    /// The data of the first operation are arriving, or the signatures after the last one.
    Data(Manifest),
    Complete {
        /// Hash of the bytes before the signatures.
        signed: Sha256,
        signatures: Vec<u8>,
        system: NewSystem,
    },
    Failed(PayloadError),
}

impl Reader {
    /// Creates a reader for the payload that the update server announced.
    pub fn new(keys: PublicKeys, announced: Content) -> Self {
        Self { keys, announced, stage: Stage::Header, part: Vec::new(), hash: Sha256::default() }
    }

    /// Takes bytes from the beginning of `input` up to the next write, or all of them.
    ///
    /// Call it until it returns `None`. An error is final.
    pub fn feed(&mut self, input: &mut &[u8]) -> Result<Option<Write>, PayloadError> {
        let result = self.read(input);
        if let Err(error) = &result {
            self.stage = Stage::Failed(error.clone());
        }
        result
    }

    /// Checks that the payload is complete, as announced, and signed. Returns what the targets must
    /// contain now.
    pub fn finish(self) -> Result<NewSystem, PayloadError> {
        match self.stage {
            Stage::Header | Stage::Manifest { .. } | Stage::Data(_) => Err(self.wrong_size()),
            Stage::Failed(error) => Err(error),
            Stage::Complete { signed, signatures, system } => {
                if self.hash.finalize()[..] != self.announced.sha256 {
                    return Err(PayloadError::Hash);
                }
                self.keys.verify(&signed.finalize(), &signatures)?;
                Ok(system)
            }
        }
    }

    fn read(&mut self, input: &mut &[u8]) -> Result<Option<Write>, PayloadError> {
        while !input.is_empty() {
            let part_bytes = match &self.stage {
                Stage::Header => HEADER_BYTES,
                Stage::Manifest { bytes } => *bytes,
                Stage::Data(manifest) => {
                    let next = manifest.operations.front();
                    next.map_or(manifest.signatures_bytes, |operation| operation.data_bytes)
                }
                Stage::Complete { .. } => return Err(self.wrong_size()),
                Stage::Failed(error) => return Err(error.clone()),
            };
            let missing = part_bytes - self.part.len();
            let (taken, rest) = input.split_at(missing.min(input.len()));
            self.part.extend_from_slice(taken);
            *input = rest;
            if taken.len() == missing
                && let Some(write) = self.end_part()?
            {
                return Ok(Some(write));
            }
        }
        Ok(None)
    }

    /// Handles a complete part.
    fn end_part(&mut self) -> Result<Option<Write>, PayloadError> {
        let part = std::mem::take(&mut self.part);
        let before = self.hash.clone();
        self.hash.update(&part);
        match &mut self.stage {
            Stage::Header => self.stage = Stage::Manifest { bytes: manifest_bytes(&part)? },
            Stage::Manifest { bytes } => {
                let before_data = (HEADER_BYTES + *bytes) as u64;
                let manifest = Manifest::decode(part)?;
                if before_data + manifest.data_bytes != self.announced.size_bytes {
                    return Err(self.wrong_size());
                }
                self.stage = Stage::Data(manifest);
            }
            Stage::Data(manifest) => {
                if let Some(operation) = manifest.operations.pop_front() {
                    return operation.unpack(part);
                }
                let system = manifest.system;
                self.stage = Stage::Complete { signed: before, signatures: part, system };
            }
            Stage::Complete { .. } | Stage::Failed(_) => {}
        }
        Ok(None)
    }

    fn wrong_size(&self) -> PayloadError {
        PayloadError::Size { announced_bytes: self.announced.size_bytes }
    }
}

/// Returns the length of the manifest.
fn manifest_bytes(header: &[u8]) -> Result<usize, PayloadError> {
    let length = header.strip_prefix(&FORMAT).and_then(|length| length.first_chunk());
    let bytes = u64::from_be_bytes(*length.ok_or(PayloadError::Format)?);
    match usize::try_from(bytes) {
        Ok(bytes @ ..=MANIFEST_BYTES_MAX) => Ok(bytes),
        _ => Err(PayloadError::ManifestSize { bytes }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claimed_lengths_allocate_nothing() {
        let announced = Content { size_bytes: 1 << 30, sha256: [0; 32] };
        for (bytes, refused) in [(1 << 20, false), ((1 << 20) + 1, true), (u64::MAX, true)] {
            let mut reader = Reader::new(PublicKeys::default(), announced);
            let payload = [&FORMAT[..], &bytes.to_be_bytes(), b"\x0a"].concat();
            let expected =
                if refused { Err(PayloadError::ManifestSize { bytes }) } else { Ok(None) };
            assert_eq!(reader.feed(&mut &payload[..]), expected);
            assert!(reader.part.capacity() < 100, "{}", reader.part.capacity());
        }
    }
}
