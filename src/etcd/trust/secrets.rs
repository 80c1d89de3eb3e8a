//! Seals and opens the secrets of units. Neither the log nor a snapshot has their values.

use crate::trust::{Refusal, Trust, refused};
use base::cli::context::{NAME_RULE, is_name};
use base::seal;
use rpc::balancers::SEAL_KEY;
use rpc::wire::trust::{SECRET_BYTES_MAX, SECRETS};
use store::Expect;

fn path(name: &str) -> Result<String, Refusal> {
    if is_name(name) { Ok(format!("{SECRETS}/{name}")) } else { refused(NAME_RULE) }
}

impl Trust {
    pub(crate) async fn set_secret(&self, name: &str, value: &[u8]) -> Result<(), Refusal> {
        if value.len() > SECRET_BYTES_MAX {
            return refused("a secret has at most 64 KiB");
        }
        let keys = self.current_keys().await?;
        let Some(key) = keys.secret_keys.first() else {
            return refused("this member has no key for secrets");
        };
        if self.put(path(name)?, seal::seal(key, name, value), None, Expect::Anything).await? {
            Ok(())
        } else {
            refused(format!("`{SECRETS}/{name}` is not a key of the store"))
        }
    }

    pub(crate) async fn secret(&self, name: &str) -> Result<Vec<u8>, Refusal> {
        let keys = self.current_keys().await?;
        // Several balancers may be the first to ask, and must get the same key.
        if name == SEAL_KEY
            && self.stored(&path(name)?).is_none()
            && let Some(key) = keys.secret_keys.first()
        {
            let value = hex::encode(base::random::secret::<32>());
            self.put(path(name)?, seal::seal(key, name, value.as_bytes()), None, Expect::Absent)
                .await?;
        }
        let Some(sealed) = self.stored(&path(name)?) else {
            return refused(format!("there is no secret `{name}`"));
        };
        let opened = keys.secret_keys.iter().find_map(|key| seal::open(key, name, &sealed.value));
        opened.ok_or_else(|| {
            Refusal::Transient(format!(
                "the secret `{name}` was sealed with another `tls-secret`; set it again"
            ))
        })
    }
}
