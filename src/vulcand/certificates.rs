//! Certificates of the listeners, the choice of one for a name, and the settings for ordering one by ACME.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio_rustls::rustls::sign::CertifiedKey;

use crate::config::{Checked, Config};
use crate::error::ObjectError;
use crate::wire::seal::SealKey;
use crate::wire::{AutoCert, Issuer, KeyPair, Kind, Object};
use base::clock::Timestamp;
use base::net::tls::{Holder, certified_key};
use base::route::options::{self, LETS_ENCRYPT, is_public};
use base::route::wildcard_of;
use base::url::Url;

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
                || wildcard_of(&name).is_some_and(|any| self.names.contains(&any))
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
        let all =
            [exact, listed, self.ordered.get(name), wide, listed_wide, self.ordered_wildcard(name)];
        all.into_iter().flatten().min_by_key(|one| one.flaw(None, now).is_some())
    }

    /// Returns the wildcard from ACME that covers a name.
    pub(crate) fn ordered_wildcard(&self, name: &str) -> Option<&Arc<Certificate>> {
        self.ordered.get(&wildcard_of(name)?)
    }

    /// Returns `true` if a host has a certificate for this name that needs no successor yet.
    pub(crate) fn has_own(&self, name: &str, now: Timestamp) -> bool {
        self.own(name).into_iter().flatten().any(|one| !one.ends_soon(now))
    }

    fn own(&self, name: &str) -> [Option<&Arc<Certificate>>; 4] {
        let (any, Self { of_hosts, by_content, .. }) =
            (wildcard_of(name).unwrap_or_default(), self);
        [of_hosts.get(name), by_content.get(name), of_hosts.get(&any), by_content.get(&any)]
    }
}

/// Way to get the certificate of a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Wish {
    pub(crate) email: String,
    pub(crate) directory: String,
    /// Seconds before the expiry at which it is renewed.
    pub(crate) renew_before: Option<u64>,
    /// End of the present certificate, and the time at which the CA wants its renewal.
    pub(crate) advice: Option<(u64, u64)>,
    pub(crate) proofs: Proofs,
}

/// Ways in which the cluster can prove a name to a CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Proofs {
    Http,
    Dns,
    /// DNS comes first, since it also works for a site that the CA cannot reach yet. They take turns after failures.
    Both,
}

impl Wish {
    pub(crate) fn of_issuer(issuer: &Issuer) -> Result<Self, ObjectError> {
        options::email(&issuer.email).map_err(ObjectError::inside("Email"))?;
        let email = if issuer.email == options::NO_EMAIL { "" } else { &issuer.email };
        Self::new(email, &issuer.directory_url)
    }

    pub(crate) fn of_host(name: &str, auto: &AutoCert) -> Result<Self, ObjectError> {
        if !auto.key.is_empty() {
            return Err(ObjectError::Invalid(
                "Key",
                "of `AutoCert` is not supported; without it vulcand makes one",
            ));
        }
        if !is_public(&name.to_ascii_lowercase()) {
            return Err(ObjectError::Invalid(
                "AutoCert",
                "needs a public hostname without a wildcard",
            ));
        }
        let renew_before =
            Some(Duration::from_nanos(auto.renew_before).as_secs()).filter(|seconds| *seconds > 0);
        Ok(Self { renew_before, ..Self::new(&auto.email, &auto.directory_url)? })
    }

    pub(crate) fn new(email: &str, directory: &str) -> Result<Self, ObjectError> {
        let directory = if directory.is_empty() { LETS_ENCRYPT } else { directory };
        if !directory.starts_with("https://") || directory.parse::<Url>().is_err() {
            return Err(ObjectError::Invalid("DirectoryURL", "is not a URL with `https://`"));
        }
        Ok(Self {
            email: email.to_owned(),
            directory: directory.to_owned(),
            renew_before: None,
            advice: None,
            proofs: Proofs::Http,
        })
    }
}
