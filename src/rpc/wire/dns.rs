//! Keys of the member that keeps the cluster's DNS records. `docs/formats/dns.md` describes them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use base::route::wildcard_of;

/// Directory of the keys.
pub const DIRECTORY: &str = "/_corebox/dns";
/// Key with the id of that member, and a TTL.
pub const LEADER: &str = "/_corebox/dns/leader";
/// Key with the [`Roster`].
pub const ROSTER: &str = "/_corebox/dns/roster";
/// Key with the [`Records`].
pub const RECORDS: &str = "/_corebox/dns/records";
/// Key with the [`HookState`].
pub const HOOK: &str = "/_corebox/dns/hook";
/// Key with the TXT records that the member has to remove again.
pub const TEXTS: &str = "/_corebox/dns/texts";
/// Directory with a key for each machine that visitors may come to. It gets a TTL once only caches name the machine.
pub const LISTED: &str = "/_corebox/dns/listed";
/// Directory of the [`Question`]s.
pub const QUESTIONS: &str = "/_corebox/dns/questions";

/// Key with the [`Zones`], and directory of the [`Proof`]s. They are below vulcand's directory, which balancers may use.
pub const ZONES: &str = "acme/zones";
pub const PROOFS: &str = "acme/proofs";

/// Default and highest TTL of the records, in seconds. A reboot waits for it.
pub const TTL: u32 = 60;
pub const TTL_MAX: u32 = 300;

/// Value of the setting `dns`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DnsSetting {
    /// Empty for none.
    pub provider: String,
    /// `HOST[:PORT]` of the name server, or of an API that is not the provider's own.
    pub server: String,
    pub zones: Zones,
    pub ttl: u32,
    /// Name of the secret with the key.
    pub secret: String,
}

/// Names whose records the cluster may keep. All are in lower case, without a last dot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Zones {
    pub names: BTreeSet<String>,
    /// Names such as `*.preview.shop.example`, which get records and a certificate without a route.
    pub wildcards: BTreeSet<String>,
    /// Hosts and wildcards that it leaves alone.
    pub exceptions: BTreeSet<String>,
}

impl Zones {
    /// Returns the innermost zone of a name, whether it is an exception or not.
    pub fn around(&self, name: &str) -> Option<&str> {
        let mut parents = std::iter::successors(Some(name), |own| Some(own.split_once('.')?.1));
        parents.find_map(|parent| self.names.get(parent)).map(String::as_str)
    }

    /// Returns the zone of a name whose records the cluster may keep.
    pub fn of(&self, name: &str) -> Option<&str> {
        let is_exception = self.exceptions.contains(name)
            || wildcard_of(name).is_some_and(|any| self.exceptions.contains(&any));
        self.around(name).filter(|_| !is_exception)
    }
}

/// Balancers that visitors are to come to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    /// Id of the member that has written it.
    pub keeper: String,
    /// By machine id.
    pub balancers: BTreeMap<String, Balancer>,
    /// Balancers that do not serve, with the reasons. One is among the `balancers` too if there is no better one.
    pub left_out: BTreeMap<String, Absence>,
    /// Balancers that have failed lately.
    pub losses: BTreeMap<String, Loss>,
}

impl Roster {
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        self.balancers.values().flat_map(|one| &one.addresses).copied().collect()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Balancer {
    pub hostname: String,
    pub addresses: BTreeSet<IpAddr>,
}

/// Reason why a balancer is to get no visitors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Absence {
    /// Its machine is drained, or shuts down.
    Leaving,
    /// It does not answer at its address.
    Silent,
    /// fleet has lost its machine.
    Unregistered,
    /// It has no address, or only a private one while others have public ones.
    NoAddress,
    /// It has not answered for long enough.
    Proving,
    /// There are more balancers than a DNS response should have.
    #[serde(other)]
    Surplus,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// Number of the failures that have followed each other closely.
    pub count: u32,
    /// Unix time of the last one.
    pub at: u64,
}

/// State of the records.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Records {
    /// Serial of the setting that it follows.
    pub serial: u64,
    /// All addresses that the cluster's records may have. One is added before any record gets it.
    pub addresses: BTreeSet<IpAddr>,
    /// `true` if each record that the cluster keeps has just these.
    pub is_settled: bool,
    pub hosts: BTreeMap<String, Host>,
    /// Number of further hosts, which exceed the limit.
    pub surplus: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    pub verdict: Verdict,
    /// `true` if it had no records before the cluster's.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_made: bool,
    /// Unix time at which it has lost its last route.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unrouted_at: Option<u64>,
    /// Cause of the last failure, if nothing has succeeded since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// Result of the last look at the records of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    #[default]
    Unknown,
    /// The cluster keeps them.
    Kept,
    /// It needs none, since it follows this wildcard or the target of its CNAME, which the cluster keeps.
    Follows(String),
    /// They have these addresses of other machines.
    Foreign(BTreeSet<IpAddr>),
    /// It has this record, beside which there can be no address.
    Blocked(String),
}

impl Verdict {
    /// Returns `true` if the host leads to the balancers that serve.
    pub const fn is_looked_after(&self) -> bool {
        matches!(self, Self::Kept | Self::Follows(_))
    }

    /// Returns `true` if the cluster leaves the records alone.
    pub const fn is_obstacle(&self) -> bool {
        matches!(self, Self::Foreign(_) | Self::Blocked(_))
    }

    /// Returns the sentence for records that the cluster leaves alone.
    pub fn obstacle(&self, host: &str) -> Option<String> {
        let cause = match self {
            Self::Unknown | Self::Kept | Self::Follows(_) => return None,
            Self::Foreign(addresses) => {
                let all: Vec<_> = addresses.iter().take(3).map(ToString::to_string).collect();
                format!("they name {}, which is no machine of the cluster", all.join(" and "))
            }
            Self::Blocked(record) => format!("{record} is in the way"),
        };
        Some(format!("the DNS records of {host} are left alone, since {cause}"))
    }
}

/// Last call of the setting `balancer-hook`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HookState {
    /// Digest of the last message that has arrived, and of its URL.
    pub told: String,
    pub failure: Option<String>,
}

/// Question what the cluster would do with the records of some hosts. It changes none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Question {
    pub hosts: BTreeSet<String>,
    /// `None` until the member has looked.
    pub answers: Option<BTreeMap<String, Host>>,
}

/// TXT record by which a balancer proves a name to a CA. The balancer removes the key when its order has ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Proof {
    /// Name in the certificate.
    pub name: String,
    pub text: String,
    pub state: ProofState,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProofState {
    #[default]
    Asked,
    /// It is not published yet, for this reason.
    Waiting(String),
    /// All name servers that answer have it.
    Published,
    Refused(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_in_its_innermost_zone_unless_it_is_an_exception() {
        let set = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let zones = Zones {
            names: set(&["shop.example", "eu.shop.example"]),
            exceptions: set(&["cdn.shop.example", "*.old.shop.example"]),
            ..Zones::default()
        };

        for (name, zone) in [
            ("shop.example", Some("shop.example")),
            ("*.a.shop.example", Some("shop.example")),
            ("www.eu.shop.example", Some("eu.shop.example")),
            ("myshop.example", None),
            ("example", None),
            ("cdn.shop.example", None),
            ("a.old.shop.example", None),
        ] {
            assert_eq!(zones.of(name), zone, "{name}");
        }
    }
}
