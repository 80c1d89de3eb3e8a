//! Data that keeps units on one machine: its names, its key in the registry, and its routes below `/fleet/v1`.
//!
//! | route | body | effect |
//! |---|---|---|
//! | `GET /data` | | a list of [`Data`]; with `?all=true` also those without a machine |
//! | `PUT /data/{key}` | [`Home`] | chooses the copy on this machine |
//! | `DELETE /data/{key}` | | forgets where it is |

use std::path::Path;

use serde::{Deserialize, Serialize};

use base::sha256::Sha256;

/// Query parameter that adds the data without a machine to the list.
pub const ALL: &str = "all";

/// Directory of a machine that has one with the relative directories of each stack.
pub const STACKS: &str = "/var/lib/fleet/data";

/// Longest name, in bytes.
const NAME_BYTES_MAX: usize = 250;

/// Value of `data/<key>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    /// Id of the machine.
    #[serde(rename = "machineID")]
    pub machine: String,
}

/// Data, as the API shows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Data {
    pub name: String,
    /// Id of its machine; empty if it has none.
    #[serde(rename = "machineID")]
    pub machine: String,
    /// Units that name it, without templates.
    pub units: Vec<String>,
    /// Last known address of its machine.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// Reason why its units cannot start, with the commands that decide; empty if they can.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub problem: String,
    /// Copies that the present machines report.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<ReportedCopy>,
}

/// Copy of data on one machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedCopy {
    #[serde(rename = "machineID")]
    pub machine: String,
    /// `None` if it has no mark.
    pub generation: Option<u64>,
    pub state: CopyState,
    /// `true` if the machine may not lead, as no worker may. Then only the owner can choose this copy.
    #[serde(default, rename = "isUnproved", skip_serializing_if = "std::ops::Not::not")]
    pub is_unproved: bool,
}

/// Standing of a copy among the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CopyState {
    /// Units start on it.
    Newest,
    /// Another one has replaced it, or it was forgotten.
    Old,
    /// The registry does not know its data.
    Orphan,
    /// It is a volume without files.
    Empty,
    /// Only the owner can tell whether it is the right one.
    #[serde(other)]
    Doubtful,
}

impl std::fmt::Display for CopyState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// Returns `true` for a name that Docker accepts for a volume or a container.
pub fn is_volume(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(is_plain)
}

/// Returns `true` for a volume, and for the one spelling of a directory below the root.
pub fn is_name(name: &str) -> bool {
    let is_part = |part: &str| !matches!(part, "" | "." | "..") && part.chars().all(is_plain);
    let is_path = |path: &str| path.len() < NAME_BYTES_MAX && path.split('/').all(is_part);
    name.strip_prefix('/').map_or_else(|| is_volume(name), is_path)
}

const fn is_plain(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '.' | '-')
}

/// Returns a name as one part of a path.
pub fn key_of(name: &str) -> String {
    name.replace('/', ":")
}

/// Returns the name of a [`key_of`].
pub fn name_of(key: &str) -> String {
    key.replace(':', "/")
}

/// Returns the name of the files that a machine keeps about data. A key may be too long for that.
pub fn file_name(name: &str) -> String {
    hex::encode(&Sha256::digest(name)[..12])
}

/// Returns `true` for the same data, and for a directory and one below it.
pub fn overlaps(one: &str, other: &str) -> bool {
    Path::new(one).starts_with(other) || Path::new(other).starts_with(one)
}
