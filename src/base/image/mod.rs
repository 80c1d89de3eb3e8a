//! Identity of an image: the root hash of `/usr`, the partition UUIDs derived from it, and the GUID of
//! a new disk.
//!
//! The image builder writes these values to the disk, and `corebox-init` finds its slot by them.

pub mod cpio;
pub mod gpt;
pub mod verity;

use std::fmt;

use hex::FromHex;

/// GUID of a disk as the build writes it. The first boot replaces it by a random one.
pub const NEW_DISK: Uuid = Uuid([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);

/// File that exists while the running system is on trial, and may still fall back.
pub const TRIAL_MARK: &str = "/run/corebox-on-trial";

/// Directory that only a system in memory has, with its disk image `corebox.img`.
pub const LIVE: &str = "/run/corebox/live";

/// Option of the kernel command line that carries the root hash.
const CMDLINE_OPTION: &str = "usrhash=";

/// Root of the dm-verity hash tree over `/usr`: SHA-256.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct RootHash(pub [u8; 32]);

/// A UUID, with its bytes in the order of the text form.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Uuid(pub [u8; 16]);

/// Error for a kernel command line without a usable root hash.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadRootHash {
    #[error("there is no `usrhash=`")]
    Missing,
    /// The value is not a SHA-256.
    #[error("`usrhash={0}` is not 64 hexadecimal digits")]
    Malformed(String),
}

impl RootHash {
    /// Returns the root hash on the kernel command line. The last `usrhash=` counts.
    pub fn from_cmdline(cmdline: &str) -> Result<Self, BadRootHash> {
        let digits = cmdline
            .split_ascii_whitespace()
            .filter_map(|word| word.strip_prefix(CMDLINE_OPTION))
            .next_back()
            .ok_or(BadRootHash::Missing)?;
        Self::parse(digits).ok_or_else(|| BadRootHash::Malformed(digits.to_owned()))
    }

    /// Parses 64 hexadecimal digits.
    pub fn parse(digits: &str) -> Option<Self> {
        FromHex::from_hex(digits).ok().map(Self)
    }

    /// Returns the UUID of the partition that holds `/usr`: the first half of the hash.
    pub fn usr_uuid(&self) -> Uuid {
        Uuid(std::array::from_fn(|at| self.0[at]))
    }

    /// Returns the UUID of the partition that holds the hash tree: the second half.
    pub fn verity_uuid(&self) -> Uuid {
        Uuid(std::array::from_fn(|at| self.0[16 + at]))
    }
}

impl Uuid {
    /// Returns the UUID of version 4 (RFC 9562) for random bytes.
    pub const fn of_random(mut bytes: [u8; 16]) -> Self {
        bytes[6] = bytes[6] & 0x0f | 0x40;
        bytes[8] = bytes[8] & 0x3f | 0x80;
        Self(bytes)
    }
}

impl From<[u8; 32]> for RootHash {
    fn from(hash: [u8; 32]) -> Self {
        Self(hash)
    }
}

impl From<RootHash> for [u8; 32] {
    fn from(RootHash(hash): RootHash) -> Self {
        hash
    }
}

impl fmt::Display for RootHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for RootHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

    #[test]
    fn halves_of_the_root_hash_are_partition_uuids() {
        let hash = RootHash::from_cmdline(&format!("panic=1 usrhash={HASH} quiet\n")).unwrap();
        assert_eq!(hash.usr_uuid().0, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]);
        assert_eq!(format!("{:?}", hash.usr_uuid()), HASH[..32]);
        assert_eq!(format!("{:?}", hash.verity_uuid()), HASH[32..]);
        assert_eq!(hash.to_string(), HASH);
    }

    #[test]
    fn last_root_hash_on_the_command_line_counts() {
        let cmdline = format!("usrhash={} usrhash={HASH}", "f".repeat(64));
        assert_eq!(RootHash::from_cmdline(&cmdline).unwrap().to_string(), HASH);
    }

    #[test]
    fn missing_or_malformed_root_hash_is_refused() {
        assert_eq!(RootHash::from_cmdline("panic=1 xusrhash=1"), Err(BadRootHash::Missing));
        let signed = format!("+{}", &HASH[1..]);
        for malformed in ["", "12", &HASH[1..], &HASH.replace('a', "+"), &signed, &"ü".repeat(32)]
        {
            let refused = RootHash::from_cmdline(&format!("usrhash={malformed}"));
            assert_eq!(refused, Err(BadRootHash::Malformed(malformed.to_owned())));
        }
    }
}
