//! Decides when a stack ends, and which data ends with it. The leader of the backups then removes both.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::error::{Result, StackError};
use crate::gather::Facts;
use crate::state::data_of;
use base::clock::Timestamp;
use fleet_api::wire::backups::{CATALOGS, EXPIRIES, Expiry};
use fleet_api::wire::data::{STACKS, is_volume};
use rpc::document;

const WHAT: &str = "Error with the end of the stack";

/// Wish of a deploy for the life of its stack.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Lifetime {
    #[default]
    Unchanged,
    /// Up to a Unix time.
    Until(u64),
    Endless,
}

/// End of a stack, as the cluster has it and as a deploy leaves it.
#[derive(Debug, Default)]
pub struct End {
    before: Option<Expiry>,
    after: Option<Expiry>,
}

impl Cluster {
    /// Refuses an end for a stack that exists without one. The caller has the stack's lock.
    pub async fn end_of(&self, stack: &str, wish: Lifetime) -> Result<End> {
        let Some(keys) = self.vault.as_ref().map(|vault| &*vault.keys) else {
            let is_wanted = matches!(wish, Lifetime::Until(_));
            return if is_wanted { Err(StackError::NoStore) } else { Ok(End::default()) };
        };
        let before = document::parsed::<Expiry>(keys, &format!("{EXPIRIES}/{stack}")).await;
        let before = before.map_err(StackError::store(WHAT))?;

        let after = match (wish, before.clone()) {
            (Lifetime::Endless, _) | (Lifetime::Unchanged, None) => None,
            // A new stack with the name of a destroyed one does not inherit its end.
            (Lifetime::Unchanged, Some(_)) if self.members(stack).await?.is_empty() => None,
            (Lifetime::Unchanged, kept) => kept,
            (Lifetime::Until(at), Some(own)) => Some(Expiry { at, ..own }),
            (Lifetime::Until(at), None) => {
                let backups = document::read(keys, &format!("{CATALOGS}/{stack}")).await;
                if backups.map_err(StackError::store(WHAT))?.is_some()
                    || !self.members(stack).await?.is_empty()
                {
                    return Err(StackError::Lasting(stack.to_owned()));
                }
                Some(Expiry { at, ..Expiry::default() })
            }
        };
        Ok(End { before, after })
    }
}

impl End {
    /// Returns the line that tells of it, if the stack has or had an end.
    pub fn sentence(&self, stack: &str) -> Option<String> {
        let Some(Expiry { at, .. }) = self.after else {
            return self.before.as_ref().map(|_| format!("{stack} no longer expires"));
        };
        let time = Timestamp::from_secs(at).rfc3339();
        Some(format!(
            "{stack} expires at {time}, with its backups and the data that it has created"
        ))
    }

    /// Stores it, with the data that the deploy is about to create.
    pub async fn store(mut self, cluster: &Cluster, facts: &Facts) -> Result<()> {
        if let Some(expiry) = &mut self.after {
            expiry.data.extend(new_data(facts));
        }
        let Some(vault) = cluster.vault.as_ref().filter(|_| self.after != self.before) else {
            return Ok(());
        };

        let path = format!("{EXPIRIES}/{}", facts.stack.name);
        vault.replace(&path, self.after.as_ref()).await.map_err(StackError::store(WHAT))
    }
}

/// Returns the data that no machine has yet. A machine may have files at any other path without reporting them.
fn new_data(Facts { stack, state, .. }: &Facts) -> impl Iterator<Item = String> {
    let is_new = |name: &String| {
        (is_volume(name) || Path::new(name).starts_with(Path::new(STACKS).join(&stack.name)))
            && !state.exists(name)
            && stack
                .services
                .iter()
                .all(|it| !it.shared.contains(name) && !it.external.contains(name))
    };
    stack.services.iter().flat_map(|it| data_of(it.unit.as_str(), &it.file)).filter(is_new)
}
