//! The variables that the cluster keeps for a stack, in place of a `.env` on each computer. They are one secret.

use std::collections::BTreeMap;

use crate::cluster::Cluster;
use crate::error::{Result, StackError};
use fleet_api::wire::data;
use rpc::wire::trust::SECRET_BYTES_MAX;

/// Values by name.
pub type Variables = BTreeMap<String, String>;

/// Returns the name of the secret. It is one of the cluster's own, so `secret` neither sets nor removes it.
pub fn secret_name(stack: &str) -> String {
    format!("corebox-env-{}", data::file_name(stack))
}

impl Cluster {
    /// Returns the variables of a stack. A cluster without secrets has none.
    pub async fn variables(&self, stack: &str) -> Result<Variables> {
        let Some(text) = self.secret(&secret_name(stack)).await? else {
            return Ok(Variables::new());
        };
        // serde's message could quote a value.
        serde_json::from_slice(&text).map_err(|_| StackError::DamagedVariables(stack.to_owned()))
    }

    /// Replaces them.
    pub async fn set_variables(&self, stack: &str, variables: &Variables) -> Result<()> {
        let (name, what) = (secret_name(stack), "Error storing variables");
        let vault = self.vault.as_ref().ok_or(StackError::NoStore)?;
        if variables.is_empty() {
            return vault.remove(&name).await.map(drop).map_err(StackError::store(what));
        }

        let text = serde_json::json!(variables).to_string();
        if text.len() > SECRET_BYTES_MAX {
            return Err(StackError::TooManyVariables);
        }
        let set = vault.trust.set_secret(&name, text.as_bytes()).await;
        set.map_err(|source| StackError::Secret { what, source })
    }
}
