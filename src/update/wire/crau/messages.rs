//! Protobuf messages of a payload.
//!
//! Lists of messages are kept as bytes and decoded one by one. An empty message takes two bytes in the
//! manifest and far more in memory, so a short manifest could otherwise fill it.

use bytes::Bytes;

/// Description of a payload.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Manifest {
    /// [`Operation`]s for the partition with `/usr`.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(super) partition_operations: Vec<Bytes>,
    /// [`Operation`]s without effect. They cover the data that clients without procedures do not know.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(super) noop_operations: Vec<Bytes>,
    #[prost(uint32, required, tag = "3")]
    pub(super) block_size: u32,
    /// Offset of the [`Signatures`] after the manifest.
    #[prost(uint64, optional, tag = "4")]
    pub(super) signatures_offset: Option<u64>,
    #[prost(uint64, optional, tag = "5")]
    pub(super) signatures_size: Option<u64>,
    #[prost(message, optional, tag = "9")]
    pub(super) new_partition_info: Option<InstallInfo>,
    /// [`Procedure`]s.
    #[prost(bytes = "bytes", repeated, tag = "10")]
    pub(super) procedures: Vec<Bytes>,
}

/// Size and SHA-256 of a partition or a file.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct InstallInfo {
    #[prost(uint64, required, tag = "1")]
    pub(super) size: u64,
    #[prost(bytes = "vec", required, tag = "2")]
    pub(super) hash: Vec<u8>,
}

/// Operations for something other than the partition with `/usr`.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Procedure {
    #[prost(enumeration = "ProcedureKind", required, tag = "1")]
    pub(super) kind: i32,
    /// [`Operation`]s.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(super) operations: Vec<Bytes>,
    #[prost(message, optional, tag = "4")]
    pub(super) new_info: Option<InstallInfo>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub(super) enum ProcedureKind {
    Kernel = 0,
    /// Expected measurements of the boot, for a server that checks them.
    PcrPolicy = 1,
}

/// Change of some blocks.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Operation {
    #[prost(enumeration = "OperationKind", required, tag = "1")]
    pub(super) kind: i32,
    /// Offset of the data after the manifest.
    #[prost(uint32, required, tag = "2")]
    pub(super) data_offset: u32,
    #[prost(uint32, required, tag = "3")]
    pub(super) data_length: u32,
    #[prost(message, repeated, tag = "6")]
    pub(super) dst_extents: Vec<Extent>,
    #[prost(bytes = "vec", optional, tag = "8")]
    pub(super) data_sha256_hash: Option<Vec<u8>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub(super) enum OperationKind {
    /// The data are the new blocks.
    Replace = 0,
    /// The data are the new blocks, compressed with bzip2.
    ReplaceBz = 1,
    /// The new blocks are old ones.
    Move = 2,
    /// The data are differences from old blocks.
    Bsdiff = 3,
}

/// Consecutive blocks.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Extent {
    #[prost(uint64, required, tag = "1")]
    pub(super) start_block: u64,
    #[prost(uint64, required, tag = "2")]
    pub(super) num_blocks: u64,
}

/// Signatures of a payload, one for each key.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Signatures {
    #[prost(message, repeated, tag = "1")]
    pub(super) signatures: Vec<Signature>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Signature {
    #[prost(uint32, required, tag = "1")]
    pub(super) version: u32,
    #[prost(bytes = "vec", required, tag = "2")]
    pub(super) data: Vec<u8>,
}
