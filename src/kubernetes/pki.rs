//! Kubernetes certificates and keys, all derived from `tls-secret`. Pure.
//!
//! The CAs are separate from the store's, so no certificate of one works for the other.

use std::io;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde_json::{Value, json};

use crate::Secrets;
use base::clock::Timestamp;
use base::net::tls::{Authority, Issued, Secret, Subject, Validity};

/// Group that may do everything.
const MASTERS: &str = "system:masters";

/// Key in an `EncryptionConfiguration`.
#[derive(Serialize)]
pub(crate) struct EncryptionKey {
    pub(crate) name: String,
    secret: String,
}

/// Returns the keys that decrypt Secrets in the store. The first one encrypts.
pub(crate) fn encryption_keys(secrets: &Secrets) -> Vec<EncryptionKey> {
    let key = |text: &String| {
        let secret = Secret::new(text);
        let name = hex::encode(&secret.bytes("name of the key")[..8]);
        EncryptionKey { name, secret: STANDARD.encode(secret.bytes("encryption")) }
    };
    let former = secrets.former_secret.iter().filter(|former| **former != secrets.secret);
    [&secrets.secret].into_iter().chain(former).map(key).collect()
}

/// CA with its own certificate.
#[derive(Debug)]
pub(crate) struct Issuer {
    secret: Secret,
    authority: Authority,
    pub(crate) own: Issued,
}

impl Issuer {
    /// Returns the CA for the cluster's components and users.
    pub(crate) fn cluster(secrets: &Secrets) -> io::Result<Self> {
        Self::named(secrets, "kubernetes")
    }

    pub(crate) fn named(secrets: &Secrets, name: &str) -> io::Result<Self> {
        let secret = Secret::new(&secrets.secret);
        let (authority, own) = secret.named_authority(name)?;
        Ok(Self { secret, authority, own })
    }

    pub(crate) fn issue(
        &self,
        name: &str,
        group: Option<&str>,
        hosts: &[String],
    ) -> io::Result<Issued> {
        let subject = Subject { name: name.to_owned(), hosts: hosts.to_vec() };
        self.secret.issue_in(group, &self.authority, &subject)
    }

    /// Certifies the key of a worker until the end of the next day, since Kubernetes revokes nothing.
    pub(crate) fn certify(
        &self,
        key: &str,
        subject: &Subject,
        group: Option<&str>,
        now: Timestamp,
    ) -> io::Result<String> {
        self.authority.certify_in(group, key, subject, Validity { from: now, days: 1 })
    }

    pub(crate) fn admin(&self) -> io::Result<Issued> {
        self.issue("admin", Some(MASTERS), &[])
    }

    /// Returns an admin kubeconfig that needs no other files.
    pub(crate) fn admin_kubeconfig(&self, server: &str) -> io::Result<String> {
        Ok(portable_kubeconfig(server, &self.own.certificate, &self.admin()?))
    }
}

/// Returns a kubeconfig with its certificates inside. It works with any address of an apiserver, also through a
/// tunnel, because it asks for a name that each of them has.
pub(crate) fn portable_kubeconfig(server: &str, authority: &str, user: &Issued) -> String {
    let cluster = json!({
        "server": server,
        "tls-server-name": "kubernetes",
        "certificate-authority-data": STANDARD.encode(authority),
    });
    let user = json!({
        "client-certificate-data": STANDARD.encode(&user.certificate),
        "client-key-data": STANDARD.encode(&user.key),
    });
    kubeconfig(&cluster, &user)
}

pub(crate) fn kubeconfig(cluster: &Value, user: &Value) -> String {
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "corebox", "cluster": cluster}],
        "users": [{"name": "corebox", "user": user}],
        "contexts": [{"name": "corebox", "context": {"cluster": "corebox", "user": "corebox"}}],
        "current-context": "corebox",
    });
    serde_yaml::to_string(&config).expect("JSON is YAML")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clusters depend on these bytes: other ones make their stored Secrets unreadable.
    #[test]
    fn encryption_key_never_changes() {
        let keys = encryption_keys(&Secrets::of("new", Some("old")));
        assert_eq!(
            (&*keys[0].name, &*keys[0].secret),
            ("2669e4773bedf5da", "2LbxP0S/tXrw1jf7Eaq8H//pTPF8aWqZZgRv7UPaNYA=")
        );
        assert_eq!(json!(keys[1..]), json!(encryption_keys(&Secrets::of("old", Some("old")))));
    }

    #[test]
    fn authorities_have_keys_of_their_own() {
        let secrets = Secrets::of("secret", None);
        let keys = std::collections::BTreeSet::from([
            Secret::new("secret").authority().unwrap().1.key,
            Issuer::cluster(&secrets).unwrap().own.key,
            Issuer::named(&secrets, "front-proxy").unwrap().own.key,
        ]);
        assert_eq!(keys.len(), 3);
    }
}
