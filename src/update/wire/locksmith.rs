//! Documents of the lock that machines hold while they reboot.
//!
//! ```text
//!   /coreos.com/updateengine/rebootlock/semaphore      slots and their holders, as locksmith has them
//!   /coreos.com/updateengine/rebootlock/holders/ID     since when and why a machine holds a slot
//!   /coreos.com/updateengine/rebootlock/groups/NAME/…  the same for a group of machines
//! ```
//! locksmith would remove fields of the semaphore that it does not know. So `holders` has keys of its own.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use base::clock::Timestamp;
use rpc::wire::prefixes::REBOOT_LOCK;

/// Characters that Go's `url.QueryEscape` encodes. It writes a blank as `+`.
const ENCODED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b' ');
/// Characters that are encoded in an id, so that it is one element of a key.
const ENCODED_IN_ID: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');

/// Returns the directory of a group; an empty name is that of the default group.
pub fn folder(group: &str) -> String {
    if group.is_empty() {
        return REBOOT_LOCK.to_owned();
    }
    let group = utf8_percent_encode(group, ENCODED).to_string().replace(' ', "+");
    format!("{REBOOT_LOCK}/groups/{group}")
}

/// Returns the name of a holder's key below `holders`.
pub fn key_of(id: &str) -> String {
    utf8_percent_encode(id, ENCODED_IN_ID).to_string()
}

/// Returns the id of the holder with this key.
pub fn id_of(key: &str) -> String {
    let name = key.rsplit('/').next().unwrap_or_default();
    percent_decode_str(name).decode_utf8_lossy().into_owned()
}

/// Since when and why a machine holds a slot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Holder {
    /// Start, in seconds since 1970.
    pub since: u64,
    /// Seconds after which the machine should be back.
    pub ttl: u64,
    /// Id of the boot in which the slot was taken.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub boot_id: String,
    /// Reason, for people.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Version of the system before the reboot.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub version_before: String,
    /// Version of the system after it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub version_after: String,
    /// Reason for which the machine keeps the slot although it is back.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub problem: String,
    /// Hardware addresses of the machine. Clones with one id have different ones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hardware: Vec<String>,
}

impl Holder {
    /// Seconds after which a machine should be back: a new system has three tries of ten minutes.
    pub const TTL: u64 = 3600;

    /// Returns `true` if the machine should be back, but nobody has heard from it.
    pub fn is_stale(&self, now: Timestamp) -> bool {
        self.problem.is_empty() && now.since(Timestamp::from_secs(self.since)).as_secs() > self.ttl
    }

    /// Returns `true` if the holder is not the machine with these hardware addresses, although it has its id.
    pub fn is_clone_of(&self, hardware: &[String]) -> bool {
        !hardware.is_empty()
            && !self.hardware.is_empty()
            && hardware.iter().all(|own| !self.hardware.contains(own))
    }

    /// Returns the reason for which no other machine may reboot, as the end of a sentence.
    pub fn trouble(&self, now: Timestamp) -> Option<String> {
        if self.is_stale(now) {
            let since = Timestamp::from_secs(self.since).rfc3339();
            return Some(format!("has been rebooting since {since} and is not back"));
        }
        (!self.problem.is_empty()).then(|| self.problem.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_the_names_of_the_original() {
        assert_eq!(folder(""), "/coreos.com/updateengine/rebootlock");
        let group = folder("rack 1/a&b~*ü");
        assert_eq!(group, format!("{REBOOT_LOCK}/groups/rack+1%2Fa%26b~%2A%C3%BC"));
        assert_eq!(key_of("a/../b."), "a%2F%2E%2E%2Fb%2E");
        assert_eq!(id_of("/x/holders/a%2F%2E%2E%2Fb%2E"), "a/../b.");
    }

    #[test]
    fn holder_is_stale_after_its_time() {
        let holder = Holder { since: 1000, ttl: 60, ..Holder::default() };
        let at = |seconds| holder.is_stale(Timestamp::from_secs(seconds));
        assert_eq!([at(900), at(1060), at(1061)], [false, false, true]);
    }
}
