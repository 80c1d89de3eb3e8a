//! Writer of signed payloads, valid or not.

use std::io::Read as _;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use bzip2::Compression;
use bzip2::read::BzEncoder;
use prost::Message as _;
use ring::rand::SystemRandom;
use ring::signature::{RSA_PKCS1_SHA256, RsaKeyPair};

use crate::wire::crau::messages::{
    Extent, InstallInfo, Manifest, Operation, OperationKind, Procedure, ProcedureKind, Signature,
    Signatures,
};
use crate::wire::crau::{Content, PublicKeys};
use crate::wire::payload::key::TrustedKeys;
use base::sha256::Sha256;

/// Number of blocks in a piece, also in a last piece that is shorter.
const PIECE_BLOCKS: usize = 256;

/// Size of a signature as a protobuf message.
pub(super) const SIGNATURE_BYTES: u32 = 264;

/// Number of the first block in an extent without a place.
const HOLE: u64 = u64::MAX;

/// Payload without its signature.
#[derive(Debug, Clone)]
pub(super) struct Draft {
    pub(super) manifest: Manifest,
    pub(super) data: Vec<u8>,
}

pub(super) fn keys(pem: &str) -> PublicKeys {
    TrustedKeys::from_pem(pem.as_bytes()).unwrap().rsa().clone()
}

/// Returns the key that signs the payloads of the tests.
pub(super) fn key() -> PublicKeys {
    keys(include_str!("key.pub.pem"))
}

pub(super) fn content(bytes: &[u8]) -> Content {
    Content { size_bytes: bytes.len() as u64, sha256: Sha256::digest(bytes) }
}

pub(super) fn bzip2(bytes: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    BzEncoder::new(bytes, Compression::best()).read_to_end(&mut compressed).unwrap();
    compressed
}

impl Draft {
    /// Describes a system as `delta_generator` does.
    pub(super) fn new(usr: &[u8], kernel: Option<&[u8]>, block_bytes: u32) -> Self {
        let manifest = Manifest {
            block_size: block_bytes,
            new_partition_info: Some(info(usr)),
            ..Manifest::default()
        };
        let mut draft = Self { manifest, data: Vec::new() };
        draft.manifest.partition_operations = draft.add(usr);
        if let Some(kernel) = kernel {
            let operations = draft.add(kernel);
            for operation in &operations {
                let mut noop = Operation::decode(operation.clone()).unwrap();
                noop.kind = OperationKind::Replace.into();
                noop.dst_extents = vec![draft.hole(noop.data_length)];
                draft.manifest.noop_operations.push(encode(&noop));
            }
            let kind = ProcedureKind::Kernel.into();
            let procedure = Procedure { kind, operations, new_info: Some(info(kernel)) };
            draft.manifest.procedures.push(encode(&procedure));
        }
        draft.place_signature();
        draft
    }

    /// Adds `content` in pieces, each compressed if that makes it shorter.
    fn add(&mut self, content: &[u8]) -> Vec<Bytes> {
        let piece_bytes = PIECE_BLOCKS * self.manifest.block_size as usize;
        let pieces = content.chunks(piece_bytes).enumerate();
        let add = |(number, piece): (usize, &[u8])| {
            let compressed = bzip2(piece);
            let (kind, data) = if compressed.len() < piece.len() {
                (OperationKind::ReplaceBz, compressed)
            } else {
                (OperationKind::Replace, piece.to_vec())
            };
            let start_block = (number * PIECE_BLOCKS) as u64;
            let extent = Extent { start_block, num_blocks: PIECE_BLOCKS as u64 };
            encode(&self.operation(kind, extent, &data))
        };
        pieces.map(add).collect()
    }

    /// Adds `data` and describes them.
    pub(super) fn operation(
        &mut self,
        kind: OperationKind,
        extent: Extent,
        data: &[u8],
    ) -> Operation {
        let data_offset = u32::try_from(self.data.len()).unwrap();
        self.data.extend_from_slice(data);
        Operation {
            kind: kind.into(),
            data_offset,
            data_length: u32::try_from(data.len()).unwrap(),
            dst_extents: vec![extent],
            data_sha256_hash: Some(Sha256::digest(data).to_vec()),
        }
    }

    /// Announces a signature behind the data.
    pub(super) fn place_signature(&mut self) {
        self.manifest.signatures_offset = Some(self.data.len() as u64);
        self.manifest.signatures_size = Some(SIGNATURE_BYTES.into());
        self.manifest.noop_operations.push(encode(&Operation {
            kind: OperationKind::Replace.into(),
            data_offset: u32::try_from(self.data.len()).unwrap(),
            data_length: SIGNATURE_BYTES,
            dst_extents: vec![self.hole(SIGNATURE_BYTES)],
            data_sha256_hash: None,
        }));
    }

    fn hole(&self, bytes: u32) -> Extent {
        let num_blocks = bytes.div_ceil(self.manifest.block_size).into();
        Extent { start_block: HOLE, num_blocks }
    }

    /// Changes one operation of the partition.
    pub(super) fn change_operation(&mut self, at: usize, change: impl FnOnce(&mut Operation)) {
        let encoded = &mut self.manifest.partition_operations[at];
        let mut operation = Operation::decode(encoded.clone()).unwrap();
        change(&mut operation);
        *encoded = encode(&operation);
    }

    /// Returns the bytes before the signature.
    pub(super) fn unsigned(&self) -> Vec<u8> {
        let manifest = self.manifest.encode_to_vec();
        let mut payload = b"CrAU\0\0\0\0\0\0\0\x01".to_vec();
        payload.extend((manifest.len() as u64).to_be_bytes());
        payload.extend(manifest);
        payload.extend(&self.data);
        payload
    }

    /// Returns the payload with its signature.
    pub(super) fn signed(&self) -> Vec<u8> {
        let mut payload = self.unsigned();
        let signature = Signature { version: 2, data: sign(&payload) };
        payload.extend(Signatures { signatures: vec![signature] }.encode_to_vec());
        payload
    }
}

/// Signs with the private test key.
pub(super) fn sign(message: &[u8]) -> Vec<u8> {
    let (_, pem) = include_str!("key.pem").split_once("-----BEGIN PRIVATE KEY-----").unwrap();
    let (lines, _) = pem.split_once("-----END").unwrap();
    let der = BASE64_STANDARD.decode(lines.replace('\n', "")).unwrap();
    let key = RsaKeyPair::from_pkcs8(&der).unwrap();
    let mut signature = vec![0; key.public().modulus_len()];
    key.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message, &mut signature).unwrap();
    signature
}

pub(super) fn encode(message: &impl prost::Message) -> Bytes {
    message.encode_to_vec().into()
}

fn info(content: &[u8]) -> InstallInfo {
    InstallInfo { size: content.len() as u64, hash: Sha256::digest(content).to_vec() }
}
