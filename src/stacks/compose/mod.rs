//! Translates Compose files into services. Pure: texts and variables in, units and warnings out.
//!
//! ```text
//!   files ─▶ tree, variables ─▶ stack ─▶ service ─┬─▶ flags, ports, networks, mounts, build
//!                                 │               └─▶ traefik
//!                                 └─▶ draft, words ─▶ deployed ─▶ unit files
//! ```
//! Each key has its effect, a warning, or a refusal with its line. Equal input gives equal units.
//!
//! **Not here:** the deploy ([`crate::gather`] and the steps after it). The engine knows no Compose.

mod advice;
mod backup;
mod build;
mod checks;
mod copies;
mod deployed;
mod directories;
mod draft;
mod flags;
mod host_paths;
mod image_volumes;
mod imports;
mod merge;
mod mounts;
mod networks;
mod owners;
mod peers;
mod placement;
mod ports;
mod private;
mod privileges;
mod project;
mod restart;
mod routes;
mod service;
mod stack;
mod tags;
#[cfg(test)]
mod tests;
mod traefik;
mod tree;
mod unused;
pub mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, io};

use serde::{Deserialize, Serialize};

pub(crate) use deployed::STAMP_KEY;
pub use draft::versioned_secret;
use fleet_api::wire::backups::Policy;
use fleet_api::wire::stack::service_key;
use fleet_api::wire::{UnitFile, UnitName, image};
pub use networks::{Deployed as DeployedNetwork, EXTERNAL_KEY};
pub use private::is_part_of_unit;
pub use project::variables_in;
pub use stack::translate;

/// Longest file that is read, in bytes.
pub const FILE_BYTES_MAX: usize = 1 << 20;

/// The file or the directory at a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found {
    Missing,
    /// A file, with at most one byte more than [`FILE_BYTES_MAX`].
    File {
        bytes: Vec<u8>,
        is_executable: bool,
    },
    /// A directory with these names.
    Directory(BTreeSet<String>),
}

/// Owner and mode of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

/// The user's files, by absolute paths.
pub trait Files {
    fn look(&self, path: &str) -> io::Result<Found>;

    /// Returns the owner and the mode of a file or a directory, if they are known.
    fn access(&self, _path: &str) -> Option<Access> {
        None
    }
}

/// Wishes of the user for a translation.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Request {
    /// Absolute paths of the Compose files. Later ones change earlier ones.
    pub paths: Vec<String>,
    /// Name of the stack, from the command line.
    pub name: Option<String>,
    /// Absolute paths of the files that replace `.env`.
    pub env_files: Vec<String>,
    pub profiles: Vec<String>,
    /// Keys of the only services to deploy; empty for all.
    pub only: Vec<String>,
    /// Variables of the shell.
    pub variables: BTreeMap<String, String>,
    /// Variables that the cluster keeps for the stack. Those of the shell and the files win.
    #[serde(skip)]
    pub stored: BTreeMap<String, String>,
    /// `HOST/PREFIX` for the images that are built. Without it the cluster keeps them.
    pub registry: Option<String>,
    /// `true` if a service with both `build` and `image` is built, also without a registry.
    pub builds_all: bool,
    /// Text that makes the units new, so that they pull their images again.
    pub stamp: Option<String>,
    /// `true` if its containers reach only their networks. Without a choice they do if one has only internal networks.
    pub isolates: Option<bool>,
    /// `true` if the units are only shown, and without the values from outside of the files.
    #[serde(skip)]
    pub masks: bool,
    /// `true` if a service with [privileges](Service::privileges) is refused.
    #[serde(skip)]
    pub is_confined: bool,
}

/// Facts of the cluster for a translation. The default is that of a `--dry-run`, which asks none.
#[derive(Debug, Clone, Default)]
pub struct Known {
    /// Images that have been built, by service.
    pub built: BTreeMap<String, String>,
    /// Secret from which those of the stack get their names; `None` on a cluster without secrets.
    pub salt: Option<Vec<u8>>,
    /// Names of secrets that the cluster has. Units get the logins of their registries.
    pub secrets: BTreeSet<String>,
    /// Units of the stack's deployed versions, by their names.
    pub deployed: BTreeMap<String, UnitFile>,
    /// Names of those that have several instances.
    pub scaled: BTreeSet<String>,
    /// Images as the cluster has found them, by service. Without a cluster there are none.
    pub images: BTreeMap<String, Image>,
    /// Networks of the cluster's services, by name; `None` if they are not known.
    pub networks: Option<BTreeMap<String, DeployedNetwork>>,
    /// `true` if a machine does not know `HTTPS=`.
    pub has_old_machines: bool,
    /// Names of the deployed units whose containers gain by passing for their machines.
    pub privileged: BTreeSet<String>,
    /// The same as [`Request::isolates`], if the user has made no choice.
    pub isolates: Option<bool>,
}

/// Image of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Image {
    /// Paths of its `VOLUME`s.
    pub volumes: BTreeSet<String>,
    /// `true` if it has a `HEALTHCHECK`.
    pub has_check: bool,
    /// Value of `X-Pulled=`, which tells this version from one with the same tag. It overrides [`Request::stamp`],
    /// and an empty one removes the line. Without either, the deployed value stays.
    pub stamp: Option<String>,
}

/// Sentence about a place in a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Note {
    pub file: String,
    /// Line, from 1; 0 for the whole file.
    pub line: usize,
    /// Path of the key, such as `services.db.image`.
    pub key: String,
    pub text: String,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.file)?;
        if self.line > 0 {
            write!(f, ":{}", self.line)?;
        }
        if !self.key.is_empty() {
            write!(f, ": {}", self.key)?;
        }
        write!(f, ": {}", self.text)
    }
}

/// All that a translation has to say.
#[derive(Debug, Default)]
pub struct Notes {
    pub warnings: BTreeSet<Note>,
    /// With any of these, no unit may be used.
    pub refusals: BTreeSet<Note>,
}

impl Notes {
    fn warn(&mut self, note: Note) {
        self.warnings.insert(note);
    }

    /// Keeps a refusal, so that the user learns of all at once.
    fn take<T>(&mut self, result: Result<T, Note>) -> Option<T> {
        result.map_err(|note| self.refusals.insert(note)).ok()
    }
}

/// Result of a translation.
#[derive(Debug, Default)]
pub struct Stack {
    pub name: String,
    /// `true` if nothing but its directory has named it.
    pub is_name_derived: bool,
    /// Services, each after those that it needs.
    pub services: Vec<Service>,
    /// Keys of all services in the files, also if those are refused.
    pub keys: BTreeSet<String>,
    /// Names of the units that are not asked for, without their ends.
    pub inactive: BTreeSet<String>,
    pub is_isolated: bool,
    /// `true` if it has a network that other stacks may have too.
    pub has_named_networks: bool,
    /// Variables of the cluster that have another value here, and that a service asks for.
    pub overridden: BTreeSet<String>,
    /// Builds of the services that are asked for, by their keys, also if other keys are refused.
    pub builds: BTreeMap<String, Build>,
    /// Settings of `x-backup`.
    pub backup: Option<Policy>,
    pub notes: Notes,
}

/// Service of a stack.
#[derive(Debug)]
pub struct Service {
    /// Name in the Compose file.
    pub key: String,
    pub unit: UnitName,
    pub file: UnitFile,
    pub image: String,
    /// Number of the words behind the image that `entrypoint` has given.
    pub entry_words: Option<usize>,
    /// Values of `-p`, by those of `Publish=`.
    pub mappings: BTreeMap<String, String>,
    pub build: Option<Build>,
    /// The warning about a `build` that is ignored in favour of `image`.
    pub unbuilt: Option<Note>,
    /// Values of its `Secret=`, by name.
    pub secrets: BTreeMap<String, Secret>,
    /// `true` if it has values that a cluster with secrets keeps out of the unit.
    pub has_private_values: bool,
    /// Value of `pull_policy`; empty if it has none.
    pub pull_policy: String,
    /// Data that must exist already, as with `external: true`.
    pub external: BTreeSet<String>,
    /// Data that other stacks may write to as well.
    pub shared: BTreeSet<String>,
    /// Variables that its keys have asked for.
    pub variables: variables::Asked,
    /// Those whose values stand in its unit.
    pub public: BTreeSet<String>,
    /// Its keys that reach beyond its container, and that the role `deploy` may not use.
    pub privileges: BTreeSet<Note>,
    /// `true` if an `env_file` is empty, or is missing and not required.
    pub lacks_env_file: bool,
    /// Volumes that keep a `VOLUME` of the image or a volume without a name, by their paths in the container.
    /// The name is empty for files that are only set aside.
    pub kept: BTreeMap<String, String>,
    /// Those of these paths that the deployed version does not keep, each with its directory in that data. Their
    /// present files have to be moved there before that version stops.
    pub rescued: BTreeMap<String, String>,
    /// The deployed version with mounts of these files, to which a rollback returns.
    pub fallback: Option<UnitFile>,
}

impl Service {
    /// Returns the service of a unit that has been deployed before. The cluster has all that it needs.
    pub fn deployed(unit: UnitName, file: UnitFile) -> Self {
        Self {
            key: service_key(unit.as_str()).to_owned(),
            image: image::named_in(&file).unwrap_or_default().to_owned(),
            unit,
            file,
            entry_words: None,
            mappings: BTreeMap::new(),
            build: None,
            unbuilt: None,
            secrets: BTreeMap::new(),
            has_private_values: false,
            pull_policy: String::new(),
            external: BTreeSet::new(),
            shared: BTreeSet::new(),
            variables: BTreeMap::new(),
            public: BTreeSet::new(),
            privileges: BTreeSet::new(),
            lacks_env_file: false,
            kept: BTreeMap::new(),
            rescued: BTreeMap::new(),
            fallback: None,
        }
    }
}

/// Value of a secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// Image that `docker build` makes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Build {
    /// Name in the registry, without a tag.
    pub repository: String,
    /// Value of `--platform`; `None` if the cluster decides.
    pub platform: Option<String>,
    /// Flags, and then the context.
    pub arguments: Vec<String>,
    /// Variables with the values of its secrets. They may come from `.env`.
    pub variables: BTreeMap<String, Secret>,
}

/// Returns `true` for the name of a secret that a translation has made for a stack.
pub fn is_secret_of(stack: &str, name: &str) -> bool {
    let Some((start, version)) = name.rsplit_once('.') else { return false };
    start.starts_with(&draft::secret_prefix(stack))
        && version.len() == draft::VERSION_DIGITS
        && version.bytes().all(|digit| digit.is_ascii_hexdigit())
}
