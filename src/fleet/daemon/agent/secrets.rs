//! Gives units their secrets, as systemd's credentials.
//!
//! ```text
//!  /run/fleet/secrets/UNIT/NAME                      the value, for root alone; from the start to the unload
//!  /run/fleet/secrets/UNIT/.docker/config.json       the logins of registries among them
//!  /run/systemd/system/UNIT.d/10-fleet-secrets.conf  LoadCredential= for each, and DOCKER_CONFIG for logins
//! ```

use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};

use crate::daemon::job::Unit;
use base::cli::context::{NAME_RULE, is_name};
use base::durable_file::{self, Attributes, WriteError};
use fleet_api::wire::login;
use fleet_api::wire::stack::SECRETS_FOLDER;
use rpc::keys::Keys;
use rpc::trust_http::TrustError;

const DROP_IN: &str = "10-fleet-secrets.conf";
/// Directory of the logins. No secret has such a name.
const LOGINS: &str = ".docker";

/// A unit cannot have its secrets.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error("`Secret={0}` is invalid: {NAME_RULE}")]
    Name(String),
    #[error("only a service can have `Secret=`")]
    NoService,
    #[error("cannot get the secret `{name}`")]
    Fetch { name: String, source: TrustError },
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("cannot remove the secrets")]
    Remove(#[source] io::Error),
}

/// Checks that a unit can have the secrets that it names.
pub fn check(unit: &Unit) -> Result<(), SecretError> {
    let names = &unit.requirements.secrets;
    if let Some(name) = names.iter().find(|name| !is_name(name)) {
        return Err(SecretError::Name(name.clone()));
    }
    if names.is_empty() || unit.name.as_str().strip_suffix(".service").is_some() {
        Ok(())
    } else {
        Err(SecretError::NoService)
    }
}

/// Place of the secrets on this machine.
#[derive(Debug, Clone)]
pub struct SecretFolder {
    values: PathBuf,
    units: PathBuf,
}

impl SecretFolder {
    /// Uses the directories below `/run`.
    pub fn below(run: &Path) -> Self {
        Self { values: run.join(SECRETS_FOLDER), units: run.join("systemd/system") }
    }

    fn drop_in(&self, unit: &str) -> PathBuf {
        self.units.join(format!("{unit}.d")).join(DROP_IN)
    }

    /// Tells systemd about the secrets of a unit.
    pub fn declare(&self, unit: &Unit) -> Result<(), SecretError> {
        if unit.requirements.secrets.is_empty() {
            return Ok(());
        }
        check(unit)?;
        let mut text = "[Service]\n".to_owned();
        for name in &unit.requirements.secrets {
            writeln!(text, "LoadCredential={name}:{}/%n/{name}", self.values.display()).ok();
        }
        if unit.requirements.secrets.iter().any(|name| name.starts_with(login::PREFIX)) {
            writeln!(text, "Environment=DOCKER_CONFIG={}/%n/{LOGINS}", self.values.display()).ok();
        }
        durable_file::replace(
            &self.drop_in(unit.name.as_str()),
            text.as_bytes(),
            Attributes::default(),
        )?;
        Ok(())
    }

    /// Returns the names of the secrets that a unit has declared.
    pub fn declared(&self, unit: &str) -> Vec<String> {
        let text = std::fs::read_to_string(self.drop_in(unit)).unwrap_or_default();
        let name =
            |line: &str| Some(line.strip_prefix("LoadCredential=")?.split_once(':')?.0.to_owned());
        text.lines().filter_map(name).collect()
    }

    /// Returns `true` if systemd finds a value for each of them.
    pub fn has_values(&self, unit: &str) -> bool {
        self.declared(unit).iter().all(|name| self.values.join(unit).join(name).exists())
    }

    /// Writes their present values.
    pub async fn fetch(&self, unit: &str, keys: &dyn Keys) -> Result<(), SecretError> {
        let folder = self.values.join(unit);
        let write =
            |file: &Path, value: &[u8]| durable_file::replace(file, value, Attributes::mode(0o600));
        let mut logins = Vec::new();
        for name in &self.declared(unit) {
            let value = keys
                .secret(name)
                .await
                .map_err(|source| SecretError::Fetch { name: name.clone(), source })?;
            write(&folder.join(name), &value)?;
            logins.extend(name.starts_with(login::PREFIX).then_some(value));
        }
        if !logins.is_empty() {
            write(&folder.join(LOGINS).join("config.json"), login::joined(&logins).as_bytes())?;
        }
        Ok(())
    }

    /// Removes the values of a unit, and its drop-in.
    pub fn remove(&self, unit: &str) -> Result<(), SecretError> {
        let (values, drop_in) = (self.values.join(unit), self.drop_in(unit));
        if values.exists() {
            base::file_tree::remove(&values).map_err(SecretError::Remove)?;
        }
        if drop_in.exists() {
            std::fs::remove_file(&drop_in).map_err(SecretError::Remove)?;
            // The directory stays if it has drop-ins of others.
            std::fs::remove_dir(self.units.join(format!("{unit}.d"))).ok();
        }
        Ok(())
    }
}
