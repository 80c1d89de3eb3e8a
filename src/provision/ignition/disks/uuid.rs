//! UUIDs in the spellings of configs and of Debian's tools.

use base::image::Uuid;
use base::random::secret;
use hex::FromHex;

/// Returns the digits of a UUID in lowercase. `mdadm` separates them by colons.
pub(super) fn digits(uuid: &str) -> String {
    uuid.replace(['-', ':'], "").to_ascii_lowercase()
}

pub(super) fn parse(text: &str) -> Option<Uuid> {
    FromHex::from_hex(digits(text)).ok().map(Uuid)
}

pub(super) fn text(uuid: Uuid) -> String {
    let bytes = uuid.0;
    [0..4, 4..6, 6..8, 8..10, 10..16].map(|part| hex::encode(&bytes[part])).join("-")
}

/// Returns a UUID of version 4 (RFC 9562).
pub(super) fn random() -> Uuid {
    Uuid::of_random(secret())
}
