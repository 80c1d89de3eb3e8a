//! Manifest of a payload: its images and patches, signed.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::wire::hash_tree::BLOCK;
use crate::wire::payload::key::{SIGNATURE_BYTES, SigningKey, TrustedKeys};
use crate::wire::payload::{CHUNK_BLOCKS, REFERENCE_BLOCKS_MAX, SEGMENT_BLOCKS_MAX};
use base::board::Board;
use base::image::RootHash;
use hex::FromHex as _;

/// Beginning of a payload, with the version of its format.
const MAGIC: &[u8; 8] = b"CoreBox1";
/// That of a payload for another board than amd64, which readers of the first format would install. Its signature
/// covers it, so nobody can turn it into the first.
const MAGIC_WITH_BOARD: &[u8; 8] = b"CoreBox2";

/// Size of the head in bytes: the magic, the length of the manifest, its signature.
pub const HEAD_BYTES: usize = MAGIC.len() + size_of::<u32>() + SIGNATURE_BYTES;

/// Longest manifest in bytes. A usual one has 3 KiB, and each patch adds at most 5 KiB.
pub const MANIFEST_BYTES_MAX: usize = 1 << 20;

/// Largest image in bytes, eight times the size of a slot.
const IMAGE_BYTES_MAX: u64 = 4 << 30;

/// Error for a payload that must not be installed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadPayload {
    #[error("the file is not a CoreBox update, or needs a newer version")]
    Magic,
    #[error("the update manifest has {0} bytes, and the limit is {MANIFEST_BYTES_MAX}")]
    ManifestSize(u32),
    /// No trusted key has signed the manifest.
    #[error("the update is not signed with a key that this machine trusts")]
    Signature,
    #[error("cannot read the update manifest: {0}")]
    Manifest(String),
    #[error("the update is for {found}, and this machine is {own}")]
    Board { found: Board, own: Board },
}

/// Content of a payload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Version of the system.
    pub version: String,
    #[serde(default, skip_serializing_if = "Board::is_default")]
    pub board: Board,
    /// File system of `/usr`.
    pub usr: Image,
    pub kernel: Image,
    /// SHA-256 of the kernel image.
    #[serde(serialize_with = "write_hash", deserialize_with = "read_hash")]
    pub kernel_sha256: [u8; 32],
    /// Differences from older systems.
    #[serde(default)]
    pub patches: Vec<Patch>,
    /// Offset of the data in the payload, in bytes. All other offsets begin there.
    #[serde(skip)]
    pub data_at: u64,
}

/// Image in a payload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    pub bytes: u64,
    /// Root of its hash tree.
    #[serde(serialize_with = "write_hash", deserialize_with = "read_hash")]
    pub root_hash: RootHash,
    /// Offset of its hash tree, which is not compressed.
    pub tree_at: u64,
    /// Offset of its first chunk. The chunks follow each other.
    pub chunks_at: u64,
    /// Compressed size of each chunk, in bytes.
    pub chunks: Vec<u32>,
}

/// Differences between the system of a payload and an older one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Patch {
    /// Root hash of the older `/usr`.
    #[serde(serialize_with = "write_hash", deserialize_with = "read_hash")]
    pub from: RootHash,
    /// Offset of the first segment. The segments of `/usr` and of the kernel image follow each other.
    pub at: u64,
    /// New blocks of `/usr`.
    pub usr: Vec<Segment>,
    /// New blocks of the kernel image.
    pub kernel: Vec<Segment>,
}

/// Blocks that only the new image has, compressed with blocks that only the old image has.
///
/// Both are counted in the order of their image, without the blocks that the two images share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u32; 4]", into = "[u32; 4]")]
pub struct Segment {
    /// Compressed size in bytes.
    pub bytes: u32,
    /// Number of new blocks.
    pub blocks: u32,
    /// First of the old blocks that it refers to.
    pub reference_at: u32,
    /// Number of old blocks that it refers to.
    pub reference_blocks: u32,
}

impl Patch {
    /// Returns the offset of the first segment of the kernel image.
    pub fn kernel_at(&self) -> u64 {
        self.at + self.usr.iter().map(|segment| u64::from(segment.bytes)).sum::<u64>()
    }
}

impl From<[u32; 4]> for Segment {
    fn from([bytes, blocks, reference_at, reference_blocks]: [u32; 4]) -> Self {
        Self { bytes, blocks, reference_at, reference_blocks }
    }
}

impl From<Segment> for [u32; 4] {
    fn from(segment: Segment) -> Self {
        [segment.bytes, segment.blocks, segment.reference_at, segment.reference_blocks]
    }
}

/// Beginning of a payload.
#[derive(Debug, Clone)]
pub struct Head {
    /// Size of the manifest, which follows the head.
    pub manifest_bytes: usize,
    magic: [u8; 8],
    signature: [u8; SIGNATURE_BYTES],
}

impl Head {
    /// Parses the first [`HEAD_BYTES`] of a payload.
    pub fn parse(bytes: &[u8; HEAD_BYTES]) -> Result<Self, BadPayload> {
        let parts = bytes.split_first_chunk();
        let known = parts.filter(|(magic, _)| [MAGIC, MAGIC_WITH_BOARD].contains(magic));
        let (&magic, rest) = known.ok_or(BadPayload::Magic)?;
        let (length, signature) = rest.split_first_chunk().ok_or(BadPayload::Magic)?;
        let length = u32::from_le_bytes(*length);
        let signature = signature.try_into().map_err(|_| BadPayload::Magic)?;
        match usize::try_from(length) {
            Ok(manifest_bytes @ ..=MANIFEST_BYTES_MAX) => {
                Ok(Self { manifest_bytes, magic, signature })
            }
            _ => Err(BadPayload::ManifestSize(length)),
        }
    }

    /// Verifies and parses the manifest.
    pub fn manifest(&self, bytes: &[u8], keys: &TrustedKeys) -> Result<Manifest, BadPayload> {
        if !keys.verify(&signed_text(self.magic, bytes), &self.signature) {
            return Err(BadPayload::Signature);
        }
        Manifest::unverified(bytes)
    }
}

fn signed_text(magic: [u8; 8], manifest: &[u8]) -> Vec<u8> {
    if magic == *MAGIC { manifest.to_vec() } else { [&magic, manifest].concat() }
}

impl Manifest {
    /// Parses a manifest without a look at its signature.
    pub(crate) fn unverified(bytes: &[u8]) -> Result<Self, BadPayload> {
        let manifest: Self = serde_json::from_slice(bytes)
            .map_err(|error| BadPayload::Manifest(error.to_string()))?;
        manifest.check()?;
        Ok(Self { data_at: (HEAD_BYTES + bytes.len()) as u64, ..manifest })
    }

    /// Writes the head and the manifest of a payload.
    pub fn sign(&self, key: &SigningKey) -> serde_json::Result<Vec<u8>> {
        let manifest = serde_json::to_vec(self)?;
        let length = u32::try_from(manifest.len()).unwrap_or(u32::MAX);
        let magic = if self.board.is_default() { MAGIC } else { MAGIC_WITH_BOARD };
        let signature = key.sign(&signed_text(*magic, &manifest));
        Ok([&magic[..], &length.to_le_bytes(), &signature, &manifest].concat())
    }

    /// Refuses values that no payload has, so that they cannot waste memory.
    fn check(&self) -> Result<(), BadPayload> {
        let bad = |what: &str| Err(BadPayload::Manifest(format!("{what} cannot be right")));
        let allowed = |c: char| c.is_ascii_alphanumeric() || ".-_~".contains(c);
        if self.version.is_empty() || self.version.len() > 64 || !self.version.chars().all(allowed)
        {
            return bad("the version");
        }
        for image in [&self.usr, &self.kernel] {
            let chunk_bytes = (CHUNK_BLOCKS * BLOCK) as u64;
            if !(1..=IMAGE_BYTES_MAX).contains(&image.bytes)
                || image.chunks.len() as u64 != image.bytes.div_ceil(chunk_bytes)
                || image.chunks.iter().any(|bytes| u64::from(*bytes) > 2 * chunk_bytes)
            {
                return bad("the size of an image");
            }
        }
        let is_large = |segment: &Segment| {
            segment.blocks as usize > SEGMENT_BLOCKS_MAX
                || segment.reference_blocks as usize > REFERENCE_BLOCKS_MAX
                || segment.bytes as usize > 2 * SEGMENT_BLOCKS_MAX * BLOCK
        };
        if self.patches.iter().flat_map(|patch| patch.usr.iter().chain(&patch.kernel)).any(is_large)
        {
            return bad("the size of a patch");
        }
        Ok(())
    }
}

/// SHA-256 that the manifest writes in hexadecimal digits.
trait Hash: Copy + From<[u8; 32]> + Into<[u8; 32]> {}

impl<T: Copy + From<[u8; 32]> + Into<[u8; 32]>> Hash for T {}

fn write_hash<S: Serializer, H: Hash>(hash: &H, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&hex::encode(Into::<[u8; 32]>::into(*hash)))
}

fn read_hash<'de, D: Deserializer<'de>, H: Hash>(from: D) -> Result<H, D::Error> {
    let digits = String::deserialize(from)?;
    <[u8; 32]>::from_hex(&digits)
        .ok()
        .map(H::from)
        .ok_or_else(|| serde::de::Error::custom("a hash is malformed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::payload::key::tests::pair;

    fn example() -> Manifest {
        let root_hash = RootHash([7; 32]);
        let bytes = (CHUNK_BLOCKS * BLOCK) as u64;
        let image = Image { bytes, root_hash, tree_at: 0, chunks_at: 4096, chunks: vec![500] };
        let segment = Segment { bytes: 9, blocks: 2, reference_at: 3, reference_blocks: 4 };
        let patch = Patch { from: root_hash, at: 5000, usr: vec![segment], kernel: Vec::new() };
        Manifest {
            version: "0.2.0-dev.7".to_owned(),
            board: Board::Amd64,
            usr: image.clone(),
            kernel: image,
            kernel_sha256: [8; 32],
            patches: vec![patch],
            data_at: 0,
        }
    }

    fn read(payload: &[u8], keys: &TrustedKeys) -> Result<Manifest, BadPayload> {
        let head = Head::parse(payload.first_chunk().unwrap())?;
        head.manifest(&payload[HEAD_BYTES..][..head.manifest_bytes], keys)
    }

    #[test]
    fn signed_manifest_is_read() {
        let (key, keys) = pair(1);
        let payload = example().sign(&key).unwrap();
        let manifest = read(&payload, &keys).unwrap();
        assert_eq!(manifest.data_at, payload.len() as u64);
        assert_eq!(Manifest { data_at: 0, ..manifest }, example());
        assert!(payload.ends_with(br#""usr":[[9,2,3,4]],"kernel":[]}]}"#));
    }

    #[test]
    fn any_changed_byte_is_refused() {
        let (key, keys) = pair(1);
        let payload = example().sign(&key).unwrap();
        for at in (0..payload.len()).filter(|at| !(8..12).contains(at)) {
            let mut changed = payload.clone();
            changed[at] ^= 1;
            let expected = if at < 8 { BadPayload::Magic } else { BadPayload::Signature };
            assert_eq!(read(&changed, &keys), Err(expected), "byte {at}");
        }
        assert_eq!(read(&payload, &pair(2).1), Err(BadPayload::Signature));
        let mut huge = payload;
        huge[8..12].fill(0xff);
        assert_eq!(read(&huge, &keys), Err(BadPayload::ManifestSize(u32::MAX)));
    }

    #[test]
    fn signed_nonsense_is_refused() {
        let (key, keys) = pair(1);
        let check = |change: &dyn Fn(&mut Manifest), what: &str| {
            let mut manifest = example();
            change(&mut manifest);
            let refused = read(&manifest.sign(&key).unwrap(), &keys).unwrap_err().to_string();
            assert!(refused.ends_with(&format!("{what} cannot be right")), "{refused}");
        };
        check(&|manifest| manifest.version = "../1".to_owned(), "the version");
        check(&|manifest| manifest.version = "1+3".to_owned(), "the version");
        check(&|manifest| manifest.usr.bytes += 1, "the size of an image");
        check(&|manifest| manifest.kernel.chunks = vec![u32::MAX], "the size of an image");
        check(&|manifest| manifest.patches[0].usr[0].blocks = 5000, "the size of a patch");
    }

    #[test]
    fn only_a_payload_for_amd64_has_the_first_format() {
        let (key, keys) = pair(1);
        let plain = example().sign(&key).unwrap();
        assert!(plain.starts_with(b"CoreBox1") && !plain.windows(5).any(|it| it == b"board"));

        let mut other = Manifest { board: Board::Arm64, ..example() }.sign(&key).unwrap();
        assert!(other.starts_with(b"CoreBox2"));
        assert_eq!(read(&other, &keys).unwrap().board, Board::Arm64);
        other[7] = b'1';
        assert_eq!(read(&other, &keys), Err(BadPayload::Signature));
    }
}
