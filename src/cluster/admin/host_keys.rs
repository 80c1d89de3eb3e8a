//! The file `known_hosts` of a cluster's directory: the host key of each machine with the secret, by its id.
//!
//! A line `#ID NOTE` says how the key has got there. OpenSSH takes it for a comment, and 0.3.0 keeps it.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use crate::admin::founding::{self, Folder};
use crate::error::Result;
use base::clock::{Clock as _, SystemClock, Timestamp};
use provision::wire::ssh_keys::PublicKey;

const FIRST_SEEN: &str = "first seen at ";

/// Knowledge about a host key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Familiarity {
    New,
    /// The store has shown it, at this time if that is known. Whoever was an admin then could have planted it.
    Seen(Option<String>),
    /// The owner has answered for it, or has installed its machine.
    Confirmed,
}

impl fmt::Display for Familiarity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::New => f.write_str("NOT SEEN BEFORE"),
            Self::Seen(Some(time)) => write!(f, "NOT CONFIRMED, {FIRST_SEEN}{time}"),
            Self::Seen(None) => f.write_str("NOT CONFIRMED, seen before"),
            Self::Confirmed => f.write_str("as you have confirmed it"),
        }
    }
}

/// Way in which a host key gets into the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Witness {
    Program,
    Owner,
}

/// Lines of the file, by their first words.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct HostKeys(BTreeMap<String, String>);

/// The note names its key, so it is void once somebody replaces that line.
fn confirmation(key: &str) -> String {
    format!("confirmed {}", PublicKey::of(key).map_or_default(|key| key.fingerprint()))
}

impl HostKeys {
    pub(crate) fn of(&self, id: &str) -> Option<&String> {
        self.0.get(id)
    }

    pub(crate) fn familiarity(&self, key: &str) -> Familiarity {
        let Some((id, _)) = self.0.iter().find(|(_, own)| *own == key) else {
            return Familiarity::New;
        };
        let note = self.0.get(&format!("#{id}")).map_or("", String::as_str);
        if note == confirmation(key) {
            return Familiarity::Confirmed;
        }
        Familiarity::Seen(note.strip_prefix(FIRST_SEEN).map(str::to_owned))
    }

    fn pin(&mut self, id: &str, key: &str, witness: Witness, now: &str) {
        let is_new = self.0.insert(id.to_owned(), key.to_owned()).is_none_or(|old| old != key);
        let note = match witness {
            Witness::Owner => confirmation(key),
            Witness::Program if is_new => format!("{FIRST_SEEN}{now}"),
            Witness::Program => return,
        };
        self.0.insert(format!("#{id}"), note);
    }
}

impl Folder {
    pub(crate) fn known_hosts(&self) -> PathBuf {
        self.0.join("known_hosts")
    }

    pub(crate) fn host_keys(&self) -> Result<HostKeys> {
        let text = founding::read_or_empty(&self.known_hosts())?;
        let pairs = text.lines().filter_map(|line| line.split_once(' '));
        Ok(HostKeys(pairs.map(|(id, key)| (id.to_owned(), key.trim().to_owned())).collect()))
    }

    /// Saves host keys, each with the id of its machine.
    pub(crate) fn pin(
        &self,
        new: impl IntoIterator<Item = (String, String)>,
        witness: Witness,
    ) -> Result<()> {
        let before = self.host_keys()?;
        let (mut after, now) =
            (before.clone(), Timestamp::from_secs(SystemClock.now().as_secs()).rfc3339());
        for (id, key) in new {
            after.pin(&id, &key, witness, &now);
        }
        if after == before {
            return Ok(());
        }

        let lines: Vec<_> = after.0.iter().map(|(id, key)| format!("{id} {key}\n")).collect();
        founding::write(&self.known_hosts(), &lines.concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl";
    const OTHER: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAfuCHKVTjquxvt6CM6tdG4SLp1Btn/nOeHHE5UOzRdf";

    #[test]
    fn only_the_owner_confirms_a_key() {
        let mut all = HostKeys::default();
        assert_eq!(all.familiarity(KEY), Familiarity::New);

        for now in ["noon", "night"] {
            all.pin("a", KEY, Witness::Program, now);
        }
        assert_eq!(all.familiarity(KEY).to_string(), "NOT CONFIRMED, first seen at noon");

        for witness in [Witness::Owner, Witness::Program] {
            all.pin("a", KEY, witness, "later");
        }
        assert_eq!(all.familiarity(KEY), Familiarity::Confirmed);

        all.0.insert("a".to_owned(), OTHER.to_owned());
        assert_eq!(all.familiarity(OTHER), Familiarity::Seen(None));
    }
}
