//! Seals and opens the secrets of units. Neither the log nor a snapshot has their values.

use serde_json::Value;

use crate::trust::{Refusal, Trust, refused};
use base::cli::context::{NAME_RULE, is_name};
use base::clock::{Clock as _, Timestamp};
use base::seal;
use rpc::balancers::SEAL_KEY;
use rpc::keys::leaves;
use rpc::wire::keys_v2::Event;
use rpc::wire::prefixes::{CERTIFICATES, VULCAND};
use rpc::wire::trust::{COMPOSE_SALT, SECRET_BYTES_MAX, SECRETS, is_cluster_secret};
use store::Expect;
use store::tree_v2::{Depth, TreeV2};

/// Secrets on which stored values depend. No client replaces them, of whatever version.
const WRITTEN_ONCE: [&str; 2] = [SEAL_KEY, COMPOSE_SALT];

fn path(name: &str) -> Result<String, Refusal> {
    if is_name(name) { Ok(format!("{SECRETS}/{name}")) } else { refused(NAME_RULE) }
}

/// Returns a key of the store whose value needs the seal key of the balancers.
pub(super) fn sealed_for_balancers(tree: &TreeV2, now: Timestamp) -> Option<String> {
    let find = |directory: &str, is_sealed: fn(&Value) -> bool| {
        let found: Event = (&tree.get(directory, Depth::All, now).ok()?).into();
        let mut all = found.node.iter().flat_map(leaves);
        let sealed =
            all.find(|(_, text)| serde_json::from_str(text).is_ok_and(|it| is_sealed(&it)));
        sealed.map(|(path, _)| path.to_owned())
    };

    find(CERTIFICATES, |record| !record["KeyPair"].is_null())
        .or_else(|| {
            find(&format!("{VULCAND}/hosts"), |host| !host["Settings"]["KeyPair"].is_null())
        })
        .or_else(|| find(&format!("{VULCAND}/acme/accounts"), |_| true))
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

        let is_fixed = WRITTEN_ONCE.contains(&name);
        let expect = if is_fixed { Expect::Absent } else { Expect::Anything };
        if self.put(path(name)?, seal::seal(key, name, value), None, expect).await? {
            Ok(())
        } else if is_fixed {
            refused(format!("the secret `{name}` belongs to the cluster, and cannot be replaced"))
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
            let now = self.member.clock().now();
            if let Some(sealed) =
                self.member.read(|machine| sealed_for_balancers(&machine.keys_v2, now))
            {
                return refused(format!(
                    "the secret `{name}` is missing, and a new one would not open `{sealed}`"
                ));
            }

            let value = hex::encode(base::random::secret::<32>());
            self.put(path(name)?, seal::seal(key, name, value.as_bytes()), None, Expect::Absent)
                .await?;
        }
        let Some(sealed) = self.stored(&path(name)?) else {
            return refused(format!("there is no secret `{name}`"));
        };
        let opened = keys.secret_keys.iter().find_map(|key| seal::open(key, name, &sealed.value));
        opened.ok_or_else(|| {
            let remedy = if is_cluster_secret(name) {
                "run `corebox cluster reseal`"
            } else {
                "set it again"
            };
            Refusal::Transient(format!(
                "the secret `{name}` was sealed with another `tls-secret`; {remedy}"
            ))
        })
    }
}
