//! The lease of a worker in flannel's network, and its claims of isolated addresses. Pure.
//!
//! All machines route by these keys, so a false one would take the packets of another machine.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use serde_json::{Map, Value};

use crate::trust::rights::{Denied, KeyWrite, Rights, Verdict, require};
use crate::trust::worker_keys::{OTHER_ADDRESS, OTHER_FORMAT, is_pinned, parsed, parsed_strictly};
use rpc::wire::isolation::{self, ADDRESSES_MAX, Claims, RANGE_KEY};
use rpc::wire::prefixes::NETWORK;
use rpc::wire::subnet_lease::Attributes as Lease;
use store::tree_v2::Depth;

/// Leases of one machine. It has a second one while the network is renumbered.
const LEASES_MAX: usize = 2;

/// Parses a worker's lease. flannel in Go takes a field in any case, so no other spelling may pass.
fn new_lease(text: &str) -> Option<Lease> {
    let lease: Lease = parsed_strictly(text)?;
    // Data of another shape would escape the comparison of its identities.
    let is_plain = backend_data(&lease).all(Value::is_object);
    is_plain.then_some(lease)
}

fn backend_data(lease: &Lease) -> impl Iterator<Item = &Value> {
    lease.backend_data.iter().chain(&lease.backend_v6_data)
}

/// Returns the keys and hardware addresses by which tunnels tell machines apart, each in one spelling.
fn identities(lease: &Lease) -> Vec<String> {
    let octets = |mac: &str| -> Vec<_> {
        mac.split(':').map(|part| u8::from_str_radix(part, 16).ok()).collect()
    };
    let identity = |(name, value): (&String, &Value)| match (&*name.to_lowercase(), value.as_str()?)
    {
        ("publickey", key) => Some(key.to_owned()),
        ("vtepmac", mac) => Some(format!("{:?}", octets(mac))),
        _ => None,
    };
    backend_data(lease).filter_map(Value::as_object).flatten().filter_map(identity).collect()
}

/// Parses the name of a lease, such as `10.42.7.0-24&fc00:42:0:7::-64`.
fn subnets(name: &str) -> Option<Vec<IpNet>> {
    let parts = name.split('&').filter(|part| *part != "0.0.0.0-0");
    let subnet = |part: &str| {
        part.replacen('-', "/", 1).parse().ok().filter(|net: &IpNet| *net == net.trunc())
    };
    parts
        .map(subnet)
        .collect::<Option<Vec<_>>>()
        .filter(|all| matches!(all[..], [_] | [IpNet::V4(_), IpNet::V6(_)]))
}

/// Returns a field of the network's configuration. flannel takes its name in any case.
fn field<'a>(config: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    config.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// Returns `true` if the configuration of the network gives out such a subnet.
fn fits(subnet: IpNet, config: &Map<String, Value>) -> bool {
    let field = |name| field(config, name);
    let (network, length, usual) = match subnet {
        IpNet::V4(_) => (field("Network"), field("SubnetLen"), 24),
        IpNet::V6(_) => (field("IPv6Network"), field("IPv6SubnetLen"), 64),
    };
    let Some(network) = network.and_then(|text| text.as_str()?.parse::<IpNet>().ok()) else {
        return false;
    };
    let own = subnet.prefix_len();
    network.contains(&subnet)
        && match length.and_then(Value::as_u64).filter(|length| *length > 0) {
            Some(length) => u64::from(own) == length,
            // A small network has smaller subnets.
            None => own == usual || (own > usual && own <= network.prefix_len() + 2),
        }
}

impl Rights<'_> {
    pub(super) fn write_subnet(&self, path: &str, name: &str, write: KeyWrite<'_>) -> Verdict {
        let old = self.stored(path);
        let is_free = old.as_ref().is_none_or(|old| self.owns(&old.value));
        let put = match write {
            KeyWrite::Put(put) => put,
            KeyWrite::Delete(delete) => {
                is_pinned(&store::Expect::Equal(delete.compare.clone()), old.as_ref())?;
                return require(is_free, Denied::Role);
            }
        };
        is_pinned(&put.expect, old.as_ref())?;
        require(is_free, Denied::Role)?;
        let lease = new_lease(&put.value).ok_or(OTHER_FORMAT)?;
        require(
            lease.machine_id.as_deref() == Some(self.id()),
            Denied::Value("the lease names another machine"),
        )?;
        require(lease.addresses().all(|address| self.has_address(address)), OTHER_ADDRESS)?;
        if old.as_ref().is_some_and(|old| *old.value == put.value) {
            return Ok(());
        }
        let wanted = if old.is_some() { Vec::new() } else { self.new_subnets(name)? };
        self.check_others(&wanted, &lease)
    }

    /// Returns `true` if this machine has a stored lease. One that it could not have written is another's.
    fn owns(&self, stored: &str) -> bool {
        new_lease(stored).is_some_and(|lease| self.has_lease(&lease))
    }

    /// Returns `true` for a lease of this machine, and for a reservation of its address.
    fn has_lease(&self, lease: &Lease) -> bool {
        match &lease.machine_id {
            Some(id) if id == self.id() => true,
            // The machine before this one had its address. Only the connection proves that.
            Some(_) => lease.public_ip.is_some_and(|own| self.holder.from == Some(own.into())),
            None => lease.addresses().next().is_some_and(|address| self.has_address(address)),
        }
    }

    fn new_subnets(&self, name: &str) -> Result<Vec<IpNet>, Denied> {
        let config = self.document(&format!("{NETWORK}/config"));
        let wanted = subnets(name).filter(|all| all.iter().all(|subnet| fits(*subnet, &config)));
        wanted.ok_or(Denied::Value("the network has no such subnet"))
    }

    /// Returns `true` for an address in a subnet of this machine, or in its part of the isolated range.
    pub(super) fn has_container(&self, address: IpAddr) -> bool {
        let own = self.own_subnets();
        own.iter().any(|subnet| subnet.contains(&address))
            || self.parts_of(&own).iter().any(|part| IpNet::V4(*part).contains(&address))
    }

    fn own_subnets(&self) -> Vec<IpNet> {
        let folder = self.tree.get(&format!("{NETWORK}/subnets"), Depth::Children, self.now);
        let all = folder.map_or_default(|found| found.node.nodes).into_iter();
        let own = all.filter(|node| node.value.as_deref().is_some_and(|text| self.owns(text)));
        own.filter_map(|node| subnets(node.key.rsplit('/').next()?)).flatten().collect()
    }

    /// Returns the parts of the isolated range that go with some subnets.
    fn parts_of(&self, subnets: &[IpNet]) -> Vec<Ipv4Net> {
        let config = self.document(&format!("{NETWORK}/config"));
        let part = |subnet: &IpNet| {
            let IpNet::V4(subnet) = subnet else { return None };
            let range = isolation::parse_range(&self.stored(RANGE_KEY)?.value)?;
            isolation::part_of(range, field(&config, "Network")?.as_str()?.parse().ok()?, *subnet)
        };
        subnets.iter().filter_map(part).collect()
    }

    /// Checks a write of this machine's claims. It keeps a network while the unit stops, without a grant.
    pub(super) fn write_claims(&self, path: &str, write: KeyWrite<'_>) -> Verdict {
        let KeyWrite::Put(put) = write else { return Ok(()) };
        let old = self.stored(path);
        is_pinned(&put.expect, old.as_ref())?;
        require(put.ttl.is_some() && !put.refresh, Denied::Value("the key needs a TTL"))?;

        // Its addresses and ports give it nothing that root on a machine lacks.
        let Claims { part, networks, addresses, .. } = parsed(put)?;
        require(addresses.len() <= ADDRESSES_MAX, Denied::Value("it has too many addresses"))?;
        let is_own = |first: Ipv4Addr| {
            self.parts_of(&self.own_subnets()).iter().any(|part| part.network() == first)
        };
        require(part.is_none_or(is_own), Denied::Value("the addresses are another machine's"))?;

        let had = old.and_then(|old| old.parsed::<Claims>()).unwrap_or_default().networks;
        let granted = self.grant().networks;
        let is_allowed = |name| granted.contains(name) || had.contains_key(name);
        require(networks.keys().all(is_allowed), Denied::NotGranted)
    }

    /// Compares a lease with all others. `wanted` has its subnets if it is new.
    fn check_others(&self, wanted: &[IpNet], lease: &Lease) -> Verdict {
        let folder = self.tree.get(&format!("{NETWORK}/subnets"), Depth::Children, self.now);
        let claimed = identities(lease);
        let mut own = 0;
        for node in folder.map_or_default(|found| found.node.nodes) {
            let taken = node.key.rsplit('/').next().and_then(subnets).unwrap_or_default();
            let overlaps =
                |one: &IpNet| wanted.iter().any(|new| new.contains(one) || one.contains(new));
            require(!taken.iter().any(overlaps), Denied::Conflict)?;
            let Some(other) = node.value.and_then(|value| Lease::parse(&value).ok()) else {
                continue;
            };
            require(
                self.has_lease(&other)
                    || !identities(&other).iter().any(|one| claimed.contains(one)),
                Denied::Value("the lease has the key or the hardware address of another machine"),
            )?;
            own += usize::from(other.machine_id.as_deref() == Some(self.id()));
        }
        require(
            wanted.is_empty() || own < LEASES_MAX,
            Denied::Value("the machine has a subnet already"),
        )
    }
}
