//! Keys by which fleet and the load balancers work together: the routes of services, and the addresses in use.
//!
//! `/balancers/ID` has a list such as `["10.0.0.5:8080"]`. A balancer lists an instance of a service while it may send
//! requests there, and until the last one has ended. fleet stops a leaving instance when no list has it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Not;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::keys::{Delete, Expect, Keys, KeysFailure, Read, Write, leaves};
use crate::wire::firewall::MachinePort;
use crate::wire::keys_v2::Code;
use base::route::{Route, Rule};

/// Directory of the lists.
pub const PREFIX: &str = "/balancers";

/// Time for which the list of a dead balancer stays.
pub const TTL: Duration = Duration::from_secs(15);

/// Directory below fleet's registry with a [`Frontend`] for each deployed service, whether it has instances or not.
pub const ROUTES: &str = "_routes";

/// Name of the cluster's secret that seals the private keys of balancers.
pub const SEAL_KEY: &str = "vulcand-seal-key";

/// Host of a request that asks a balancer whether visitors may come. RFC 6761 keeps it from all sites.
pub const PROBE_HOST: &str = "balancer.invalid";
/// Its answer if they may.
pub const SERVING: &str = "serving\n";
/// Its answer while it only serves those who still come.
pub const LEAVING: &str = "leaving\n";

/// Port of a container that refuses each connection. So its kernel shows that it is there, however busy its program is.
pub const REFUSING_PORT: u16 = 9;

/// End of the name below which a service with `Names=` lists the instances that run, but are not healthy now.
pub const UNHEALTHY: &str = "@unhealthy";

/// Route of a service, with its settings. An unknown field is refused, since it may be there to keep clients out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
#[expect(clippy::struct_excessive_bools, reason = "each is a setting of its own")]
pub struct Frontend {
    /// Requests for the service; empty if it gets none.
    pub route: String,
    pub priority: i64,
    /// `true` if the instances speak HTTP/2.
    #[serde(skip_serializing_if = "Not::not")]
    pub http2: bool,
    /// `true` if a client stays with one instance.
    #[serde(skip_serializing_if = "Not::not")]
    pub sticky: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strip_prefix: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub request_headers: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub response_headers: BTreeMap<String, String>,
    /// Addresses and networks of the clients; all if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<String>,
    /// Lines of `htpasswd`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub logins: Vec<String>,
    /// `None` for a route that does not say, as those that 0.3.0 has deployed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub https: Option<Https>,
    /// Milliseconds for which an instance may be silent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body_bytes_max: Option<u64>,
    #[serde(skip_serializing_if = "Not::not")]
    pub compresses: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub redirects: Vec<Redirect>,
    /// `true` if no instance gets its requests.
    #[serde(skip_serializing_if = "Not::not")]
    pub only_redirects: bool,
    /// Port of the instances, for one of the `further` routes that does not use that of the service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The other routes of the service, by name. They have none of the fields from this one on.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub further: BTreeMap<String, Self>,
    /// HTML for browsers while no instance answers. It is too long for the key of each instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub down_page: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cluster_ports: Vec<ClusterPort>,
}

/// Sends a client to another URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Redirect {
    /// Regular expression for `http://HOST/PATH?QUERY`.
    pub pattern: String,
    /// Text in which `${1}` is a group.
    pub replacement: String,
    pub is_permanent: bool,
}

/// Port of every balancer that leads to the instances of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ClusterPort {
    pub number: u16,
    pub is_udp: bool,
    /// Port of the instances.
    pub target: u16,
    /// `true` if a connection begins with the client's address, in version 1 of the PROXY protocol.
    pub names_client: bool,
}

impl ClusterPort {
    /// Returns the port of the balancers.
    pub const fn outer(&self) -> MachinePort {
        MachinePort { number: self.number, is_udp: self.is_udp }
    }

    /// Returns the port of the instances.
    pub const fn inner(&self) -> MachinePort {
        MachinePort { number: self.target, is_udp: self.is_udp }
    }
}

/// Need of a route for HTTPS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Https {
    /// It is required while the cluster has ACME on.
    Auto,
    Required,
    /// Plain HTTP is served too.
    Optional,
}

impl Https {
    /// Returns `true` if no request is served in plain text.
    pub const fn is_required(self, has_acme: bool) -> bool {
        match self {
            Self::Auto => has_acme,
            Self::Required => true,
            Self::Optional => false,
        }
    }
}

impl Frontend {
    /// Returns a route without settings.
    pub fn plain(route: String) -> Self {
        Self { route, ..Self::default() }
    }

    /// Returns the fields `route` and `frontend` of an instance's key. A route with settings is only in the
    /// second one, so a released balancer cannot serve it without its login.
    pub fn listed(&self) -> (Option<String>, Option<Box<Self>>) {
        if *self == Self::plain(self.route.clone()) {
            (Some(self.route.clone()).filter(|route| !route.is_empty()), None)
        } else {
            (None, Some(Self { down_page: None, ..self.clone() }.into()))
        }
    }

    /// Returns all routes of the service with their names. That of the first one is empty.
    pub fn routes(&self) -> impl Iterator<Item = (&str, &Self)> {
        let further = self.further.iter().map(|(name, route)| (name.as_str(), route));
        [("", self)].into_iter().chain(further).filter(|(_, own)| !own.route.is_empty())
    }

    /// Returns the rules of this route alone.
    pub fn rules(&self) -> Vec<Rule> {
        Route::parse(&self.route).map_or_default(|route| route.0)
    }

    /// Returns the hosts of all routes, as [`Rule::name`] has them.
    pub fn names(&self) -> BTreeSet<String> {
        self.routes().flat_map(|(_, own)| own.rules()).filter_map(|rule| rule.name()).collect()
    }

    /// Returns `true` if a route of each is for the same requests.
    pub fn clashes(&self, other: &Self) -> bool {
        self.routes().any(|(_, own)| other.routes().any(|(_, other)| own.is_rival_of(other)))
    }

    /// The same for these two routes alone.
    pub fn is_rival_of(&self, other: &Self) -> bool {
        self.priority == other.priority && Route(self.rules()).clashes(&Route(other.rules()))
    }

    /// Returns `true` if the balancers of 0.3.0 would refuse it.
    pub fn is_unknown_to_old_balancers(&self) -> bool {
        let Self { https, timeout_ms, body_bytes_max, compresses, down_page, .. } = self;
        https.is_some()
            || timeout_ms.is_some()
            || body_bytes_max.is_some()
            || *compresses
            || down_page.is_some()
            || !(self.redirects.is_empty()
                && self.further.is_empty()
                && self.cluster_ports.is_empty())
    }
}

/// Returns an address as the lists have it.
pub fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Writes the list of the balancer `id`. An empty list has no key.
pub async fn set(keys: &dyn Keys, id: &str, addresses: &[String]) -> Result<(), KeysFailure> {
    let path = format!("{PREFIX}/{id}");
    let written = if addresses.is_empty() {
        keys.delete(&path, Delete { recursive: false, dir: false, expect: Expect::Anything }).await
    } else {
        keys.put(&path, Write::json(&addresses).with_ttl(TTL)).await
    };
    match written {
        Err(failure) if !failure.is(Code::KeyNotFound) => Err(failure),
        _ => Ok(()),
    }
}

/// Returns `true` if a balancer lists one of the `addresses`.
pub async fn is_used(keys: &dyn Keys, addresses: &[String]) -> Result<bool, KeysFailure> {
    let folder = match keys.get(PREFIX, Read::QUORUM).await {
        Err(failure) if failure.is(Code::KeyNotFound) => None,
        read => read?.event.node,
    };
    let lists = folder.iter().flat_map(leaves);
    let lists = lists.filter_map(|(_, list)| serde_json::from_str::<Vec<String>>(list).ok());
    Ok(lists.flatten().any(|listed| addresses.contains(&listed)))
}
