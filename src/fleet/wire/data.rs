//! Data that keeps units on one machine: its names, its key in the registry, and its routes below `/fleet/v1`.
//!
//! | route | body | effect |
//! |---|---|---|
//! | `GET /data` | | a list of [`Data`] |
//! | `PUT /data/{key}` | [`Home`] | says that the data is on this machine now |
//! | `DELETE /data/{key}` | | forgets where it is |

use serde::{Deserialize, Serialize};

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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Data {
    pub name: String,
    #[serde(rename = "machineID")]
    pub machine: String,
    /// Units that name it, without templates.
    pub units: Vec<String>,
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
