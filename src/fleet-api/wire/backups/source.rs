//! The bucket of another cluster, with all that opens its backups.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use serde::{Deserialize, Serialize};

use crate::wire::data;
use crate::wire::directory::{FORMER_SECRETS, MEMBER};
use base::net::tls::Secret;
use base::s3::{Location, LocationError};
use rpc::wire::trust::seal_key;

/// Value of the secret [`Source::secret_name`] during a restore.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Source {
    /// `s3://BUCKET/PREFIX`.
    pub address: String,
    pub variables: BTreeMap<String, String>,
    /// Keys with which that cluster has sealed its secrets, now and before its rotations.
    pub seal_keys: Vec<[u8; 32]>,
}

#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error(transparent)]
    Location(#[from] LocationError),
    #[error("cannot read `{}`", .0.display())]
    Read(PathBuf, #[source] io::Error),
    #[error("`{}` has no `tls-secret`", .0.display())]
    NoSecret(PathBuf),
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Source").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Source {
    /// Reads the directory of the cluster, and the variables for its bucket.
    pub fn read(
        address: &str,
        directory: &Path,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, SourceError> {
        Location::parse(address, &variable)?;
        let variables = Location::VARIABLES.into_iter();
        let variables = variables.filter_map(|name| Some((name.to_owned(), variable(name)?)));

        let (config, former) = (directory.join(MEMBER), directory.join(FORMER_SECRETS));
        let read = |path: &Path| {
            fs::read_to_string(path).map_err(|error| SourceError::Read(path.to_owned(), error))
        };
        let mut secrets = secrets_in(&read(&config)?);
        if secrets.is_empty() {
            return Err(SourceError::NoSecret(config));
        }
        if former.exists() {
            let text = read(&former)?;
            let lines = text.lines().filter_map(|line| line.split_once(": "));
            secrets.extend(lines.map(|(_, secret)| secret.trim().to_owned()));
        }

        let seal_keys = secrets.iter().map(|secret| seal_key(&Secret::new(secret))).collect();
        Ok(Self { address: address.to_owned(), variables: variables.collect(), seal_keys })
    }

    pub fn location(&self) -> Result<Location, LocationError> {
        Location::parse(&self.address, |name| self.variables.get(name).cloned())
    }

    pub fn secret_name(stack: &str) -> String {
        format!("corebox-restore-{}", data::file_name(stack))
    }
}

fn secrets_in(config: &str) -> Vec<String> {
    let Ok(root) = base::yaml::parse(config) else { return Vec::new() };
    let secret = |key| root.get("coreos")?.get(key)?.text();
    ["tls_secret", "former_tls_secret"].into_iter().filter_map(secret).collect()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn directory_gives_the_keys_of_all_its_secrets() {
        let directory = tempfile::tempdir().unwrap();
        let read = || {
            Source::read("s3://b/p", directory.path(), |name| {
                name.contains("KEY").then(|| "k".into())
            })
        };
        assert_matches!(read(), Err(SourceError::Read(..)));

        // YAML would read it as a number.
        let config = "#cloud-config\r\ncoreos:\r\n  tls_secret: 1e000 # mine\r\n";
        fs::write(directory.path().join("member.yml"), config).unwrap();
        fs::write(directory.path().join("former-secrets"), "until 2027-01-01T00:00:00Z: old\n")
            .unwrap();
        assert_eq!(
            read().unwrap().seal_keys,
            ["1e000", "old"].map(|it| seal_key(&Secret::new(it)))
        );
    }
}
