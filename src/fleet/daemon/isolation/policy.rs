//! All that one machine enforces. fleetd writes it to a file, from which root's processes read it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use base::durable_file::{self, Attributes, WriteError};
use base::env_file;
use fleet_api::wire::isolation::Membership;
use fleet_api::wire::service::MachinePort;
use rpc::wire::firewall::{OPENINGS_FILE, Opening};
use rpc::wire::isolation::{PEER_IPS, PUBLIC_IP, ROUTED_FILE};

/// Addresses that flanneld routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ranges {
    /// Those of all isolated containers.
    #[serde(with = "as_text")]
    pub isolated: Ipv4Net,
    /// Those of all other containers.
    #[serde(with = "as_text")]
    pub shared: Ipv4Net,
    /// First address of this machine's part; `None` if the range is too small for it.
    pub part: Option<Ipv4Addr>,
    /// Address by which other machines know this one.
    pub public: Option<Ipv4Addr>,
    pub mtu: u32,
}

impl Ranges {
    /// Reads flanneld's files below `/run`. Returns `None` while it routes no isolated range.
    pub fn read(run: &Path) -> Option<Self> {
        let (own, others) = (variables(run, ROUTED_FILE)?, variables(run, "subnet.env")?);
        let isolated = own.get("FLANNEL_NETWORK")?.parse().ok()?;
        let part = own.get("FLANNEL_SUBNET")?.parse::<Ipv4Net>().ok()?.trunc();

        Some(Self {
            isolated,
            shared: others.get("FLANNEL_NETWORK")?.parse().ok()?,
            part: (part != isolated).then(|| part.network()),
            public: own.get(PUBLIC_IP).and_then(|text| text.parse().ok()),
            mtu: own.get("FLANNEL_MTU")?.parse().ok()?,
        })
    }
}

/// Returns the addresses in the leases of the other machines.
pub fn leased_addresses(run: &Path) -> Option<BTreeSet<Ipv4Addr>> {
    let all = variables(run, ROUTED_FILE)?.remove(PEER_IPS)?;
    Some(all.split(',').filter_map(|text| text.parse().ok()).collect())
}

/// Returns the openings of the machine's firewall; `None` if it has none. A damaged file opens nothing.
pub fn openings(run: &Path) -> Option<Vec<Opening>> {
    match std::fs::read(run.join(OPENINGS_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        read => Some(serde_json::from_slice(&read.unwrap_or_default()).unwrap_or_default()),
    }
}

fn variables(run: &Path, file: &str) -> Option<BTreeMap<String, String>> {
    Some(env_file::parse(&std::fs::read(run.join("flannel").join(file)).ok()?))
}

/// Returns the address with a last byte in the part that begins at `first`.
pub fn address_in(first: Ipv4Addr, last_byte: u8) -> Ipv4Addr {
    let [a, b, c, _] = first.octets();
    Ipv4Addr::new(a, b, c, last_byte)
}

/// Isolated container on this machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// It is odd. The address below it is that of its gateway.
    pub address: Ipv4Addr,
    pub membership: Membership,
    /// Port at which load balancers reach it for its first route.
    pub routed_port: Option<u16>,
    /// The others at which they do.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub further_ports: BTreeSet<MachinePort>,
}

impl Claim {
    /// Returns the number of its bridge.
    pub const fn bridge(&self) -> u8 {
        self.address.octets()[3] / 2
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    pub ranges: Option<Ranges>,
    /// Containers that may run, by unit.
    pub claims: BTreeMap<String, Claim>,
    /// Containers on other machines, for each network of those.
    pub peers: BTreeMap<String, BTreeSet<Ipv4Addr>>,
    /// Addresses of all machines, with their published ports.
    pub machines: BTreeMap<Ipv4Addr, BTreeSet<MachinePort>>,
    /// Addresses of the other machines that mark the connections of strangers, each with the start of its part.
    pub marking: BTreeMap<Ipv4Addr, Ipv4Addr>,
    /// Openings of this machine's firewall; `None` if it has none.
    pub open: Option<Vec<Opening>>,
    /// Reason why the other units with `Networks=` have to wait.
    pub obstacle: String,
}

impl Policy {
    fn file(run: &Path) -> PathBuf {
        run.join("fleet/isolation.json")
    }

    /// Reads the file below `/run`. Without one, nothing is isolated.
    pub fn read(run: &Path) -> io::Result<Self> {
        match std::fs::read(Self::file(run)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            text => Ok(serde_json::from_slice(&text?)?),
        }
    }

    pub fn write(&self, run: &Path) -> Result<(), WriteError> {
        let text = serde_json::to_vec(self).unwrap_or_default();
        durable_file::replace(&Self::file(run), &text, Attributes::mode(0o600))
    }

    /// Returns the containers that share a network with one of this machine, including that one.
    pub fn peers_of<'a>(&'a self, own: &'a Claim) -> impl Iterator<Item = Ipv4Addr> + 'a {
        let networks = &own.membership.networks;
        let near = self.claims.values().filter(|it| !it.membership.networks.is_disjoint(networks));
        let far = networks.iter().filter_map(|name| self.peers.get(name)).flatten();
        near.map(|it| it.address).chain(far.copied())
    }
}

mod as_text {
    use ipnet::Ipv4Net;
    use serde::{Deserialize as _, Deserializer, Serializer, de};

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(super) fn serialize<S: Serializer>(range: &Ipv4Net, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(range)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Ipv4Net, D::Error> {
        String::deserialize(from)?.parse().map_err(de::Error::custom)
    }
}
