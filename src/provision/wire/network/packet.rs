//! Parser for the network data in Packet's metadata: bonds over all physical interfaces.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use serde_json::Value;

use super::address::{Cidr, Mac, ip, name};
use super::bond;
use super::error::{Mistake, NetworkError};
use super::interface::{Interface, Interfaces, Kind, Network, Route, Setup};
use super::part::Part;

/// Default bond of an interface.
const BOND: &str = "bond0";

/// Default name servers.
const DNS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(8, 8, 8, 8)), IpAddr::V4(Ipv4Addr::new(8, 8, 4, 4))];

pub(super) fn parse(json: &Value) -> Result<Network, NetworkError> {
    let network = Part::new("network", json.get("network").unwrap_or(json));
    let links = network.list("interfaces");
    if links.is_empty() {
        return Err(network.wrong(Mistake::Missing("the list of interfaces")));
    }
    let mode = network.json.pointer("/bonding/mode").and_then(Value::as_u64);
    let mut interfaces = Interfaces::default();
    for link in &links {
        add(link, mode, &mut interfaces)?;
    }
    // The first interface's bond has index 0 and gets the addresses.
    interfaces.at(0).setup = setup(&network)?;
    interfaces.finish().map_err(|mistake| network.wrong(mistake))
}

/// Adds a physical interface and, if necessary, its bond.
fn add(
    link: &Part<'_>,
    mode: Option<u64>,
    interfaces: &mut Interfaces,
) -> Result<(), NetworkError> {
    let mac = link.read("mac", Mac::parse)?;
    let called = link.read("name", name)?;
    if mac.is_none() && called.is_none() {
        return Err(link.wrong(Mistake::Missing("`mac`")));
    }
    let bond = link.read("bond", name)?.unwrap_or_else(|| BOND.to_owned());
    let index = interfaces.named(bond).map_err(|mistake| link.wrong(mistake))?;
    let bond = interfaces.at(index);
    if bond.kind == Kind::Physical {
        bond.kind = Kind::Bond(bond::packet_defaults(mode));
        bond.mac = mac;
    }
    let member = Interface {
        name: called.unwrap_or_default(),
        mac,
        children: BTreeSet::from([index]),
        ..Interface::default()
    };
    interfaces.add(member).map(drop).map_err(|mistake| link.wrong(mistake))
}

fn setup(network: &Part<'_>) -> Result<Setup, NetworkError> {
    let mut setup = Setup::default();
    let mut reached = BTreeSet::new();
    for block in network.list("addresses") {
        let netmask = block.text("cidr").or(block.text("netmask"));
        let address = block.read("address", |text| Cidr::parse(text, netmask.as_deref()))?;
        let address = address.ok_or_else(|| block.wrong(Mistake::Missing("`address`")))?;
        setup.addresses.push(address);
        let Some(gateway) = block.read("gateway", ip)? else { continue };
        let destination = match (block.json.get("public"), gateway) {
            (Some(Value::Bool(true)), _) => Cidr::default_route(gateway),
            (_, IpAddr::V4(_)) => private_network(),
            (_, IpAddr::V6(_)) => continue,
        };
        // Later address blocks repeat the route through their own gateways.
        if reached.insert(destination) {
            setup.routes.push(Route::via(destination, gateway));
        }
    }
    let dns = network.list("dns");
    for server in &dns {
        let text = server.json.as_str().unwrap_or_default();
        setup.dns.push(ip(text).map_err(|mistake| server.wrong(mistake))?);
    }
    if dns.is_empty() {
        setup.dns.extend(DNS);
    }
    Ok(setup)
}

/// Returns the network of all private addresses at Packet.
fn private_network() -> Cidr {
    Cidr::parse("10.0.0.0/8", None).expect("this is an address with its prefix")
}
