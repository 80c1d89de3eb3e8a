//! Certificates of the listeners, and the choice of one for a name.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio_rustls::rustls::sign::CertifiedKey;

use crate::config::{Checked, Config};
use crate::error::ObjectError;
use crate::wire::seal::SealKey;
use crate::wire::{KeyPair, Kind, Object};
use base::clock::Timestamp;
use base::net::tls::{Holder, certified_key};

/// Certificate with its private key.
#[derive(Debug)]
pub(crate) struct Certificate {
    pub(crate) key: Arc<CertifiedKey>,
    /// Its names in lower case.
    names: Vec<String>,
    pub(crate) from: Timestamp,
    pub(crate) until: Timestamp,
}

/// Reason why clients refuse a certificate.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Flaw {
    #[error("the certificate has expired at {}", .0.rfc3339())]
    Expired(Timestamp),
    #[error("the certificate is not valid before {}", .0.rfc3339())]
    Early(Timestamp),
    #[error("the certificate is for {0}, and not for this host")]
    OtherNames(String),
}

impl Certificate {
    pub(crate) fn of(pair: &KeyPair) -> Result<Self, ObjectError> {
        let invalid = |why: &str| ObjectError::Certificate(why.into());
        let key = certified_key(&pair.cert.0, &pair.key.0).map_err(invalid)?;
        let holder = key.cert.first().and_then(|own| Holder::of(own));
        let Holder { subject, valid_from, valid_until, .. } =
            holder.ok_or_else(|| invalid("the certificate is damaged"))?;
        let names = if subject.hosts.is_empty() { vec![subject.name] } else { subject.hosts };
        let names = names
            .iter()
            .filter(|name| !name.is_empty())
            .map(|name| name.to_ascii_lowercase())
            .collect();
        Ok(Self { key, names, from: valid_from, until: valid_until })
    }

    /// Opens a `KeyPair`. Returns `None` if it is empty, or if there is no seal key yet.
    pub(crate) fn open(
        sealed: &Value,
        key: Option<&SealKey>,
    ) -> Result<Option<Arc<Self>>, ObjectError> {
        let pair = key.filter(|_| !sealed.is_null()).map(|key| key.open(sealed)).transpose()?;
        pair.map(|pair| Self::of(&pair).map(Arc::new)).transpose()
    }

    /// Returns `true` in its last two weeks, or in the last sixth of a short life.
    pub(crate) fn ends_soon(&self, now: Timestamp) -> bool {
        self.until.since(now) <= Duration::from_hours(14 * 24).min(self.until.since(self.from) / 6)
    }

    /// Returns its flaw for the clients of `name`. Without a name, only the dates count.
    pub(crate) fn flaw(&self, name: Option<&str>, now: Timestamp) -> Option<Flaw> {
        let covers = |name: &str| {
            let name = name.to_ascii_lowercase();
            self.names.contains(&name)
                || wildcard(&name).is_some_and(|any| self.names.contains(&any))
        };
        if now > self.until {
            Some(Flaw::Expired(self.until))
        } else if now < self.from {
            Some(Flaw::Early(self.from))
        } else {
            name.filter(|name| !covers(name)).map(|_| Flaw::OtherNames(self.names.join(", ")))
        }
    }
}

fn wildcard(name: &str) -> Option<String> {
    name.split_once('.').map(|(_, rest)| format!("*.{rest}"))
}

/// Certificates by name.
#[derive(Debug, Default)]
pub(crate) struct Certificates {
    /// Those of hosts, by the name of the key.
    pub(crate) of_hosts: BTreeMap<String, Arc<Certificate>>,
    /// The same by each name in them. Of several, it has the one that expires last.
    by_content: BTreeMap<String, Arc<Certificate>>,
    /// Those from ACME.
    pub(crate) ordered: BTreeMap<String, Arc<Certificate>>,
    pub(crate) default: Option<Arc<Certificate>>,
}

impl Certificates {
    pub(crate) fn of(config: &Config) -> Self {
        let mut all = Self::default();
        for (name, entry) in
            [Kind::Host, Kind::Certificate].into_iter().flat_map(|kind| config.list(kind, ""))
        {
            let Checked::Certificate(Some(own)) = &entry.checked else { continue };
            let Object::Host(host) = &entry.object else {
                all.ordered.insert(name.to_owned(), own.clone());
                continue;
            };
            all.of_hosts.insert(name.to_ascii_lowercase(), own.clone());
            if host.settings.default {
                all.default = Some(own.clone());
            }
            for name in &own.names {
                if all.by_content.get(name).is_none_or(|other| other.until < own.until) {
                    all.by_content.insert(name.clone(), own.clone());
                }
            }
        }
        all
    }

    /// Returns the certificate for a name in lower case. One that is valid now comes first.
    pub(crate) fn find(&self, name: &str, now: Timestamp) -> Option<&Arc<Certificate>> {
        let [exact, listed, wide, listed_wide] = self.own(name);
        let all = [exact, listed, self.ordered.get(name), wide, listed_wide].into_iter().flatten();
        all.min_by_key(|one| one.flaw(None, now).is_some())
    }

    /// Returns `true` if a host has a certificate for this name that needs no successor yet.
    pub(crate) fn has_own(&self, name: &str, now: Timestamp) -> bool {
        self.own(name).into_iter().flatten().any(|one| !one.ends_soon(now))
    }

    fn own(&self, name: &str) -> [Option<&Arc<Certificate>>; 4] {
        let (any, Self { of_hosts, by_content, .. }) = (wildcard(name).unwrap_or_default(), self);
        [of_hosts.get(name), by_content.get(name), of_hosts.get(&any), by_content.get(&any)]
    }
}
