//! Reads, checks and removes the secrets of a stack.

use std::collections::BTreeSet;

use crate::cluster::{Cluster, Vault};
use crate::compose::{self, Known, Stack};
use crate::error::{Result, StackError};
use crate::progress::{Report, Warning};
use base::docker::image_name::registry_of;
use fleet_api::wire::api::Unit;
use fleet_api::wire::{Requirements, login};
use rpc::document;
use rpc::trust_http::TrustError;
use rpc::wire::trust::{COMPOSE_SALT, SECRETS};

const READING: &str = "Error reading secrets";

/// Tells the translation of the salt, and of the logins for its images.
pub(crate) async fn read(
    cluster: &Cluster,
    stack: &Stack,
    known: &mut Known,
    report: &mut impl Report,
) -> Result<()> {
    let has_secrets = stack.services.iter().any(|service| !service.secrets.is_empty());
    let has_values = stack.services.iter().any(|service| service.has_private_values);
    let Some(vault) = &cluster.vault else {
        if has_secrets {
            return Err(StackError::NoStore);
        }
        if has_values {
            report.warn(Warning::OpenValues);
        }
        return Ok(());
    };

    let logins = stack.services.iter().map(|it| login::secret_name(&registry_of(&it.image)));
    let wanted = logins.chain((has_secrets || has_values).then(|| COMPOSE_SALT.to_owned()));
    known.secrets = vault.existing(wanted.collect()).await.map_err(StackError::store(READING))?;
    if has_secrets || has_values {
        let salt = salt(vault, &known.secrets).await;
        known.salt = Some(salt.map_err(|source| StackError::Secret { what: READING, source })?);
    }
    Ok(())
}

/// Returns those of a stack's secrets that the cluster has; `None` without its store.
pub(crate) async fn existing(cluster: &Cluster, stack: &Stack) -> Result<Option<BTreeSet<String>>> {
    let Some(vault) = &cluster.vault else { return Ok(None) };
    let all = stack.services.iter().flat_map(|it| Requirements::read(&it.unit, &it.file).secrets);
    vault.existing(all.collect()).await.map(Some).map_err(StackError::store(READING))
}

/// Returns the salt of stacks. It is made if it is not among the `names`.
async fn salt(
    Vault { trust, .. }: &Vault,
    names: &BTreeSet<String>,
) -> std::result::Result<Vec<u8>, TrustError> {
    if !names.contains(COMPOSE_SALT)
        && let Err(refusal) = trust.set_secret(COMPOSE_SALT, &base::random::secret::<32>()).await
    {
        // Another deploy may have been faster.
        return trust.secret(COMPOSE_SALT).await.or(Err(refusal));
    }
    trust.secret(COMPOSE_SALT).await
}

/// Refuses a stack that names a secret which is neither its own nor `known`.
pub(crate) fn check(stack: &Stack, known: &BTreeSet<String>) -> Result<()> {
    for service in &stack.services {
        let mut needed = Requirements::read(&service.unit, &service.file).secrets.into_iter();
        if let Some(name) =
            needed.find(|name| !service.secrets.contains_key(name) && !known.contains(name))
        {
            return Err(StackError::NoSecret { unit: service.unit.clone(), name });
        }
    }
    Ok(())
}

impl Cluster {
    /// Returns the value of a secret; `None` if the cluster has no such secret, or none at all.
    pub(crate) async fn secret(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let (Some(vault), what) = (&self.vault, READING) else { return Ok(None) };
        let stored = document::read(&*vault.keys, &format!("{SECRETS}/{name}")).await;
        if stored.map_err(StackError::store(what))?.is_none() {
            return Ok(None);
        }
        vault
            .trust
            .secret(name)
            .await
            .map(Some)
            .map_err(|source| StackError::Secret { what, source })
    }

    /// Removes the secrets of a stack that no unit, no version and no release names.
    pub async fn remove_unused_secrets(&self, stack: &str) -> Result<()> {
        let Some(vault) = &self.vault else { return Ok(()) };
        let what = "Error removing old secrets";
        let mut unused = vault.names().await.map_err(StackError::store(what))?;
        unused.retain(|name| compose::is_secret_of(stack, name));

        let history = self.fleet.stack_history(stack).await;
        let history = history.map_err(StackError::fleet(what))?.unwrap_or_default();
        unused.retain(|name| !history.has_secret(name));
        if unused.is_empty() {
            return Ok(());
        }

        let of_units: Vec<_> = self.units().await?.iter().flat_map(Unit::secrets).collect();
        let services = self.services().await?;
        for name in services.iter().flat_map(|service| &service.secrets).chain(&of_units) {
            unused.remove(name);
        }
        for name in &unused {
            vault.remove(name).await.map_err(StackError::store(what))?;
        }
        Ok(())
    }
}
