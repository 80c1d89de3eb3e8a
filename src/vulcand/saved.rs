//! The file with the last configuration, for a start without the store.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::config::{Config, Source};
use crate::settings::Settings;
use crate::wire::json;
use crate::wire::seal::SealKey;
use base::durable_file::{self, Attributes};
use base::exit::chain;

const FORMAT: u32 = 1;

/// Values by their paths below their directories.
#[derive(Serialize, Deserialize)]
pub(crate) struct Saved {
    format: u32,
    /// Directory of `keys` in the store.
    prefix: String,
    pub(crate) keys: BTreeMap<String, String>,
    pub(crate) services: BTreeMap<String, String>,
    #[serde(default)]
    pub(crate) routes: BTreeMap<String, String>,
    /// The cluster's seal key, unless the command line has one.
    #[serde(default)]
    pub(crate) seal_key: Option<String>,
}

impl Saved {
    pub(crate) fn of(config: &Config, settings: &Settings) -> Self {
        let [keys, services, routes] =
            [Source::Keys, Source::Services, Source::Routes].map(|source| config.values(source));
        let seal_key = config.seal_key().filter(|_| settings.seal_key.is_none()).map(SealKey::text);
        Self { format: FORMAT, prefix: settings.prefix.clone(), keys, services, routes, seal_key }
    }

    /// Reads the file, if there is one for this directory.
    pub(crate) fn read(path: &Path, prefix: &str) -> io::Result<Option<Self>> {
        let saved: Self = match std::fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => serde_json::from_slice(&read?)?,
        };
        if saved.format != FORMAT {
            return Err(io::Error::other(format!("its format {} is unknown", saved.format)));
        }
        Ok(Some(saved).filter(|saved| saved.prefix == prefix))
    }

    /// Replaces the file. Only its owner may read it, since it has passwords and keys.
    pub(crate) fn write(&self, path: &Path) {
        let written =
            durable_file::replace(path, json::text(self).as_bytes(), Attributes::mode(0o600));
        if let Err(error) = written {
            tracing::warn!(why = chain(&error), "configuration not saved");
        }
    }
}
