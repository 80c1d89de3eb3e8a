//! Registers this proxy at the members, and finds the others.
//!
//! The keys and values are those of etcd's proxy: `prefix/address` with the address and the name of
//! the machine as JSON.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::grpc_proxy::service::Proxy;
use base::backoff::Backoff;
use rpc::v3::{ClientError, Session};
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::prefix;

/// First and longest wait before a retry.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));
/// Time to remove the registration when the proxy stops. The lease removes it later.
const GOODBYE: Duration = Duration::from_secs(1);

/// Value of a registration.
#[derive(Debug, Serialize, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "PascalCase")]
struct Registration {
    /// Always 0, which means that the address was added.
    #[serde(default)]
    op: i32,
    addr: String,
    /// JSON of [`Metadata`].
    #[serde(default)]
    metadata: String,
}

#[derive(Debug, Default, Serialize, Deserialize, PartialEq, Eq)]
struct Metadata {
    name: String,
}

/// Converts a proxy to the value of its key.
fn encode(name: &str, address: &str) -> Vec<u8> {
    let metadata = serde_json::json!(Metadata { name: name.to_owned() }).to_string();
    let registration = Registration { op: 0, addr: address.to_owned(), metadata };
    serde_json::to_vec(&registration).unwrap_or_default()
}

/// Converts the value of a key to a proxy in the list of members.
fn decode(value: &[u8]) -> Option<pb::Member> {
    let registration: Registration = serde_json::from_slice(value).ok()?;
    let metadata: Metadata = serde_json::from_str(&registration.metadata).unwrap_or_default();
    Some(pb::Member {
        name: metadata.name,
        client_ur_ls: vec![registration.addr],
        ..Default::default()
    })
}

impl Proxy {
    /// Returns the key below which the proxies are registered.
    fn registrations(&self) -> Option<Vec<u8>> {
        let resolver = self.config.resolver.as_ref()?;
        let mut key = format!("{}/", resolver.prefix).into_bytes();
        self.namespace.add_to_name(&mut key);
        Some(key)
    }

    /// Keeps this proxy registered until `stop`.
    pub(super) async fn register(self, stop: CancellationToken) {
        let mut retry = Backoff::new(RETRY.0, RETRY.1);
        loop {
            let registered = stop.run_until_cancelled(self.register_once()).await;
            let Some(registered) = registered else { return };
            match registered {
                Ok(session) => {
                    retry.reset();
                    if stop.run_until_cancelled(session.ended()).await.is_none() {
                        // The lease removes the key if no member answers.
                        drop(tokio::time::timeout(GOODBYE, session.close()).await);
                        return;
                    }
                    tracing::warn!("the registration has expired; registering again");
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot register this proxy; retrying");
                    self.client.switch_endpoint();
                    if stop
                        .run_until_cancelled(tokio::time::sleep(retry.next_wait()))
                        .await
                        .is_none()
                    {
                        return;
                    }
                }
            }
        }
    }

    async fn register_once(&self) -> Result<Session, ClientError> {
        let ttl = self.config.resolver.as_ref().map_or(0, |resolver| resolver.ttl);
        let session = Session::open(&self.client, ttl).await?;
        let mut key = self.registrations().unwrap_or_default();
        key.extend_from_slice(self.config.advertised.as_bytes());
        let value = encode(&self.config.name, &self.config.advertised);
        let put = pb::PutRequest { key, value, lease: session.lease(), ..Default::default() };
        self.client.write(|mut services| async move { services.kv.put(put).await }).await?;
        Ok(session)
    }

    /// Returns the proxies, or only this one if none is registered.
    pub(super) async fn proxies(&self) -> Result<Vec<pb::Member>, ClientError> {
        let mut proxies = Vec::new();
        if let Some(key) = self.registrations() {
            let (key, range_end) = prefix::range(key);
            let range =
                pb::RangeRequest { key, range_end, serializable: true, ..Default::default() };
            let found = self.client.range(&range).await?;
            proxies.extend(found.kvs.iter().filter_map(|kv| decode(&kv.value)));
        }
        if proxies.is_empty() {
            proxies.extend(decode(&encode(&self.config.name, &self.config.advertised)));
        }
        Ok(proxies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registration_is_that_of_etcd() {
        let value = encode("vm", "127.0.0.1:24371");
        let etcd = r#"{"Op":0,"Addr":"127.0.0.1:24371","Metadata":"{\"name\":\"vm\"}"}"#;
        assert_eq!(String::from_utf8(value).unwrap(), etcd);
        let member = decode(etcd.as_bytes()).unwrap();
        assert_eq!(
            (member.name.as_str(), &*member.client_ur_ls),
            ("vm", &["127.0.0.1:24371".to_owned()][..])
        );
        assert_eq!(decode(b"other"), None);
    }
}
