//! The seam of a DNS provider: it lists the records of one name, and adds, removes or retimes some.
//!
//! ```text
//!   Provider ─┬─▶ cloudflare, digitalocean, hetzner ─▶ rest
//!             ├─▶ route53 ─▶ signature, rest
//!             └─▶ rfc2136
//! ```
//! No edit both adds and removes, so one that is cut short leaves no name without its addresses.
//!
//! **Not here:** the choice of the edits (`plan`).

pub(crate) mod cloudflare;
pub(crate) mod digitalocean;
pub(crate) mod hetzner;
#[cfg(test)]
pub(crate) mod memory;
pub(crate) mod rest;
pub(crate) mod rfc2136;
pub(crate) mod route53;
mod signature;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use futures_util::future::BoxFuture;

use base::random::Random;

/// First label of the records that prove a name to a CA.
pub(crate) const CHALLENGE: &str = "_acme-challenge";
/// Timeout for one request.
const TIMEOUT: Duration = Duration::from_secs(10);

pub type Call<'a, T> = BoxFuture<'a, Result<T, ProviderError>>;

/// Failed call. Its texts are the provider's, without control characters.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProviderError {
    #[error("the provider cannot be reached: {0}")]
    Unreachable(String),
    #[error("the provider refuses the key: {0}")]
    Denied(String),
    #[error("the provider has no zone {0}, or the key does not reach it")]
    NoZone(String),
    #[error("the provider limits the rate of requests")]
    Limited(Duration),
    #[error("the provider refuses the request: {0}")]
    Refused(String),
    #[error("the provider's answer is not understood")]
    Unreadable,
}

/// Name in a zone. Both are whole names in lower case, without a last dot.
#[derive(Debug, Clone, Copy)]
pub struct Place<'a> {
    pub zone: &'a str,
    pub name: &'a str,
}

impl<'a> Place<'a> {
    /// Returns the name as a zone file writes it.
    fn relative(self) -> &'a str {
        self.name.strip_suffix(self.zone).and_then(|rest| rest.strip_suffix('.')).unwrap_or("@")
    }
}

/// Type of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    A,
    Aaaa,
    Txt,
    Cname,
    Ns,
    /// It decides about the addresses in a way of its own, such as an alias of Route 53. Its value describes it.
    Special,
    Other,
}

impl Kind {
    const NAMED: [(Self, &str); 5] = [
        (Self::A, "A"),
        (Self::Aaaa, "AAAA"),
        (Self::Txt, "TXT"),
        (Self::Cname, "CNAME"),
        (Self::Ns, "NS"),
    ];

    fn of(name: &str) -> Self {
        Self::NAMED.iter().find(|row| row.1 == name).map_or(Self::Other, |row| row.0)
    }

    fn name(self) -> &'static str {
        Self::NAMED.iter().find(|row| row.0 == self).map_or("", |row| row.1)
    }

    /// Returns a value as a zone file writes it.
    fn written(self, value: &str) -> String {
        if self == Self::Txt { format!("\"{value}\"") } else { value.to_owned() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub kind: Kind,
    /// An address in its usual form, a text without quotes, or a name as in [`Place`].
    pub value: String,
    /// `None` if the provider chooses it.
    pub ttl: Option<u32>,
    /// The provider's own id or spelling of it.
    pub handle: String,
    /// `true` if visitors get the addresses of the provider's CDN in its place.
    pub is_proxied: bool,
}

impl Record {
    pub(crate) fn new(kind: Kind, written: &str, ttl: Option<u32>) -> Self {
        let value = match written.parse::<std::net::IpAddr>() {
            _ if kind == Kind::Txt => written.trim_matches('"').to_owned(),
            Ok(address) => address.to_string(),
            Err(_) => written.trim_end_matches('.').to_ascii_lowercase(),
        };
        Self { kind, value, ttl, handle: written.to_owned(), is_proxied: false }
    }
}

/// Change of the records of one type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edit {
    pub kind: Kind,
    /// The records as they were listed. A provider that can compare them changes nothing if they differ by now.
    pub before: Vec<Record>,
    pub action: Action,
    /// TTL of the records afterwards.
    pub ttl: u32,
    /// `true` if new records go through the provider's CDN.
    pub is_proxied: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Add(BTreeSet<String>),
    Remove(BTreeSet<String>),
    Retime,
}

impl Edit {
    /// Returns an edit that keeps the TTL of the `found` records, if they have one of its type.
    pub(crate) fn of(kind: Kind, found: &[Record], action: Action, ttl: u32) -> Self {
        let before: Vec<_> = found.iter().filter(|record| record.kind == kind).cloned().collect();
        let kept = before.first().and_then(|first| first.ttl).filter(|_| action != Action::Retime);
        let is_proxied = kind != Kind::Txt && found.iter().any(|record| record.is_proxied);
        Self { kind, before, action, ttl: kept.unwrap_or(ttl), is_proxied }
    }

    fn added(&self) -> impl Iterator<Item = &String> {
        let values = if let Action::Add(values) = &self.action { Some(values) } else { None };
        values.into_iter().flatten()
    }

    fn removes(&self, record: &Record) -> bool {
        matches!(&self.action, Action::Remove(values) if values.contains(&record.value))
    }

    fn removed(&self) -> impl Iterator<Item = &Record> {
        self.before.iter().filter(|record| self.removes(record))
    }

    fn retimed(&self) -> impl Iterator<Item = &Record> {
        self.before.iter().filter(|_| self.action == Action::Retime)
    }
}

pub trait Provider: fmt::Debug + Send + Sync {
    /// Returns the records of just this name, and none of a wildcard. Those that are not of the `wanted` kinds may be
    /// one record of [`Kind::Other`], but for a CNAME.
    fn list<'a>(&'a self, place: Place<'a>, wanted: &'a [Kind]) -> Call<'a, Vec<Record>>;

    /// Returns once the provider has taken an edit. Its name servers may follow later.
    fn apply<'a>(&'a self, place: Place<'a>, edit: &'a Edit) -> Call<'a, ()>;

    /// Returns the names or the addresses of a zone's name servers.
    fn name_servers<'a>(&'a self, zone: &'a str) -> Call<'a, Vec<String>> {
        Box::pin(async move {
            let found = self.list(Place { zone, name: zone }, &[Kind::Ns]).await?;
            Ok(found.into_iter().filter(|it| it.kind == Kind::Ns).map(|it| it.value).collect())
        })
    }
}

/// Adds a TXT record or removes it, unless that has happened. Returns `false` if a CNAME is in the way.
pub(crate) async fn set_text(
    provider: &dyn Provider,
    place: Place<'_>,
    text: &str,
    ttl: Option<u32>,
) -> Result<bool, ProviderError> {
    let found = provider.list(place, &[Kind::Txt]).await?;
    if found.iter().any(|record| matches!(record.kind, Kind::Cname | Kind::Special | Kind::Ns)) {
        return Ok(false);
    }

    let exists = found.iter().any(|record| record.kind == Kind::Txt && record.value == text);
    let texts = [text.to_owned()].into();
    let action = match (exists, ttl) {
        (false, Some(_)) => Action::Add(texts),
        (true, None) => Action::Remove(texts),
        (true, Some(_)) | (false, None) => return Ok(true),
    };
    provider.apply(place, &Edit::of(Kind::Txt, &found, action, ttl.unwrap_or(0))).await?;
    Ok(true)
}

/// Shows that the key may change a zone, by a TXT record that it removes again.
pub async fn check(provider: &dyn Provider, zone: &str, ttl: u32) -> Result<(), ProviderError> {
    let name = format!("{CHALLENGE}.{zone}");
    let text = format!("corebox-check-{}", Random::from_system().hex(8));
    for ttl in [Some(ttl), None] {
        set_text(provider, Place { zone, name: &name }, &text, ttl).await?;
    }
    Ok(())
}
