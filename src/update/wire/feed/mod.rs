//! Feed: a signed list of versions, which any web server can serve. `docs/formats/feed.md` describes it.
//!
//! ```text
//!  bytes ─ signature ─▶ Feed ─ board, clock, serial ─▶ current ─ floors ─▶ the next version of a machine
//! ```
//! **Not here:** fetching it (`engine::feed`), and writing its directory (`omahad::feed`).

mod versions;

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::versions::{NoVersion, changes_between, inputs};
use crate::wire::age;
use crate::wire::kernel_name::is_version;
use crate::wire::omaha::digest::Sha256;
use crate::wire::payload::key::{SigningKey, TrustedKeys};
use crate::wire::rollout::is_older;
use base::board::Board;
use base::clock::Timestamp;
use rpc::wire::report::PackageChange;

/// File name of the feed for amd64. [`Board::file`] gives the others.
pub const NAME: &str = "stable.json";

/// Longest feed, in bytes. A usual one has 20 KiB.
pub const BYTES_MAX: usize = 1 << 20;

/// Time for which a feed is valid. It bounds how long somebody can hide an update by serving an old one.
const VALIDITY: Duration = Duration::from_hours(30 * 24);

/// Difference between two clocks that is no fault.
pub const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_hours(24);

const FORMAT: u32 = 1;
const SIGNATURES_MAX: usize = 8;

/// Beginning of the signed text. No signature of a payload or an image can stand for that of a feed.
const CONTEXT: &str = "CoreBox feed 1\n";

/// Reason to refuse a feed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadFeed {
    #[error("the feed is cut off after {0} bytes")]
    Cut(usize),
    #[error("the file is not a feed: {0}")]
    Malformed(String),
    #[error("the feed has format {0}, which needs a newer version")]
    Format(u32),
    #[error("the feed is altered, or not signed with a trusted key")]
    Signature,
    #[error("the feed is for the board `{found}`, not for `{wanted}`")]
    Board { found: String, wanted: String },
    #[error("the feed expired on {0}, and its publisher has not renewed it")]
    Expired(String),
    #[error("the feed is dated {0}, in the future: the clock is wrong here or at its publisher")]
    Early(String),
    #[error("the feed is a replay: its serial is {found}, and {seen} was seen before")]
    Replayed { found: u64, seen: u64 },
}

/// Versions that a publisher offers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Feed {
    pub board: String,
    /// Number that grows with each signature.
    pub serial: u64,
    /// Unix times of its signature and of its end.
    pub issued: u64,
    pub expires: u64,
    /// The latest first.
    pub versions: Vec<Entry>,
}

/// Version in a feed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    pub version: String,
    /// Oldest version that may update to it; empty for any.
    pub floor: String,
    /// `true` if no machine may install it. It stays, so that its number is not used again.
    pub withdrawn: bool,
    /// Commit of its sources, and the digest of all its [`inputs`].
    pub commit: String,
    pub inputs: String,
    /// Public keys that its image trusts, in PEM; empty if they are unknown.
    pub keys: String,
    /// Last day on which Debian had no newer packages for it.
    pub packages_date: String,
    /// Version before it, and the packages that have changed since.
    pub previous: String,
    pub changes: Vec<PackageChange>,
    pub payload: File,
    /// Files for installations, by their names in a build. Only the latest versions have them.
    pub files: BTreeMap<String, File>,
}

/// File beside a feed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    /// Its name, which is also its relative URL.
    pub url: String,
    pub bytes: u64,
    /// SHA-256 in hexadecimal digits.
    pub sha256: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct Envelope {
    format: u32,
    #[serde(default)]
    signatures: Vec<String>,
    #[serde(default)]
    feed: Value,
}

/// Returns `true` if a URL is that of a feed, and not of an Omaha server.
pub fn is_feed(url: &str) -> bool {
    url.rsplit_once('.').is_some_and(|(_, ending)| ending == "json")
}

/// Returns the URL that the names of a feed's files are appended to.
pub fn base_of(url: &str) -> &str {
    url.rfind('/').map_or("", |slash| &url[..=slash])
}

/// Returns the URL of a board's feed. It is beside that of amd64, so one setting serves all machines.
pub fn url_for(url: &str, board: Board) -> String {
    let (base, name) = url.split_at(base_of(url).len());
    let is_own = name.contains(&format!("-{board}."));
    if is_own { url.to_owned() } else { format!("{base}{}", board.file(name)) }
}

/// Returns the signed text. It does not depend on white space or on the order of keys.
fn signed_text(feed: &Value) -> String {
    let mut sorted = feed.clone();
    sorted.sort_all_objects();
    format!("{CONTEXT}{sorted}")
}

impl Feed {
    /// Verifies the signature of a feed, and parses it. [`Self::check`] tells if it is current.
    pub fn verify(bytes: &[u8], keys: &TrustedKeys) -> Result<Self, BadFeed> {
        let malformed = |error: serde_json::Error| BadFeed::Malformed(error.to_string());
        let text = bytes.trim_prefix(b"\xef\xbb\xbf");
        let envelope: Envelope = serde_json::from_slice(text)
            .map_err(|why| if why.is_eof() { BadFeed::Cut(bytes.len()) } else { malformed(why) })?;
        if envelope.format != FORMAT {
            return Err(BadFeed::Format(envelope.format));
        }

        let signed = signed_text(&envelope.feed);
        let signatures = envelope.signatures.iter().take(SIGNATURES_MAX);
        let mut signatures = signatures.filter_map(|it| STANDARD.decode(it).ok()?.try_into().ok());
        if !signatures.any(|signature| keys.verify(signed.as_bytes(), &signature)) {
            return Err(BadFeed::Signature);
        }

        let feed = Self::deserialize(envelope.feed).map_err(malformed)?;
        feed.check_entries().map(|()| feed)
    }

    /// Refuses values that no publisher writes, so that no name leaves the feed's directory.
    fn check_entries(&self) -> Result<(), BadFeed> {
        let bad = |what: &str| Err(BadFeed::Malformed(what.to_owned()));
        if !self.versions.iter().all(|entry| is_version(&entry.version)) {
            return bad("a version is malformed");
        }
        if !self.versions.is_sorted_by(|new, old| is_older(&old.version, &new.version)) {
            return bad("its versions are out of order");
        }
        if !self.files().all(File::is_sound) {
            return bad("the name, the size or the hash of a file is malformed");
        }
        Ok(())
    }

    /// Refuses a feed that is not the current one for a board. `seen` is the highest serial so far.
    pub fn check(&self, board: Board, seen: u64, now: Timestamp) -> Result<(), BadFeed> {
        self.check_board(board)?;
        if self.serial < seen {
            return Err(BadFeed::Replayed { found: self.serial, seen });
        }
        if self.issued > now.plus(CLOCK_DIFFERENCE_MAX).as_secs() {
            return Err(BadFeed::Early(age::date_of(self.issued)));
        }
        if self.expires < now.as_secs() {
            return Err(BadFeed::Expired(age::date_of(self.expires)));
        }
        Ok(())
    }

    pub fn check_board(&self, board: Board) -> Result<(), BadFeed> {
        let (found, wanted) = (self.board.clone(), board.coreos_name());
        if found == wanted { Ok(()) } else { Err(BadFeed::Board { found, wanted }) }
    }

    /// Returns the serial that later feeds must reach. One from a clock that ran ahead must not lock them out.
    pub fn serial_to_keep(&self, now: Timestamp) -> u64 {
        self.serial.min(now.plus(CLOCK_DIFFERENCE_MAX).as_secs())
    }

    /// Makes it valid from now on.
    pub fn renew(&mut self, now: Timestamp) {
        // With the time as its serial, a feed that starts anew is no replay.
        self.serial = now.as_secs().max(self.serial_to_keep(now) + 1);
        (self.issued, self.expires) = (now.as_secs(), now.plus(VALIDITY).as_secs());
    }

    /// Returns the text of its file.
    pub fn sign(&self, key: &SigningKey) -> String {
        let feed = serde_json::json!(self);
        let signatures = vec![STANDARD.encode(key.sign(signed_text(&feed).as_bytes()))];
        format!("{:#}\n", serde_json::json!(Envelope { format: FORMAT, signatures, feed }))
    }

    /// Returns all files that it names.
    pub fn files(&self) -> impl Iterator<Item = &File> {
        self.versions.iter().flat_map(|entry| entry.files.values().chain([&entry.payload]))
    }
}

impl File {
    /// Returns its SHA-256. Each file of a verified feed has one.
    pub fn digest(&self) -> Option<Sha256> {
        Sha256::parse(&self.sha256)
    }

    fn is_sound(&self) -> bool {
        let allowed = |letter: char| letter.is_ascii_alphanumeric() || "._-~".contains(letter);
        let is_name = self.url.starts_with(char::is_alphanumeric) && self.url.chars().all(allowed);
        is_name && self.bytes > 0 && self.digest().is_some()
    }
}

#[cfg(test)]
pub(crate) mod tests;
