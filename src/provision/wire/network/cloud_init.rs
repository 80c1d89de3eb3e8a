//! Parser for cloud-init's `network-config`: version 1, a list, and version 2, which is netplan's format.

use serde_json::Value;

use super::address::{Cidr, Mac, name};
use super::error::{Mistake, NetworkError};
use super::interface::{Automatic, Interface, Kind, Lines, Network, Setup};
use super::links::{Links, add_gateway, add_names, bond_options, number, route};
use super::part::Part;
use base::yaml::scalar::as_bool;

const KINDS: &str = "a supported kind: there are interfaces, bonds and VLANs";

pub(super) fn parse(json: &Value) -> Result<Network, NetworkError> {
    let network = Part::new("network", json.get("network").unwrap_or(json));
    let mut links = Links::default();
    if network.text("config").as_deref() != Some("disabled") {
        let read = network.get("version").required(|version| match version {
            "1" | "2" => Ok(version == "1"),
            _ => Err(Mistake::value(version, "1 or 2")),
        })?;
        if read { version_1(&network, &mut links)? } else { version_2(&network, &mut links)? }
    }
    links.finish(&network)
}

fn version_1<'a>(network: &Part<'a>, links: &mut Links<'a>) -> Result<(), NetworkError> {
    let mut shared = Vec::new();
    for entry in network.list("config") {
        let (kind, below) = match entry.text("type").unwrap_or_default().as_str() {
            "physical" => (Kind::Physical, Vec::new()),
            "bond" => {
                (Kind::Bond(bond_options(&entry.get("params"))?), entry.list("bond_interfaces"))
            }
            "vlan" => {
                (Kind::Vlan(entry.get("vlan_id").required(number)?), vec![entry.get("vlan_link")])
            }
            "nameserver" | "route" => {
                shared.push(entry);
                continue;
            }
            "loopback" => continue,
            other => return Err(entry.get("type").wrong(Mistake::value(other, KINDS))),
        };
        let mut setup = Setup { mtu_bytes: entry.read("mtu", number)?, ..Setup::default() };
        // A value that cannot be read must not cost the machine its addresses.
        setup.accepts_routers = entry.read("accept-ra", flag).unwrap_or_default();
        for subnet in entry.list("subnets") {
            add_subnet(&subnet, &mut setup)?;
        }
        let name = entry.get("name").required(name)?;
        let mac = entry.read("mac_address", Mac::parse)?;
        links.add(
            &entry,
            &name.clone(),
            Interface { name, mac, kind, setup, ..Interface::default() },
            below,
        )?;
    }
    shared.iter().try_for_each(|entry| add_shared(entry, links))
}

/// Adds name servers or a route that stand beside the interfaces.
fn add_shared(entry: &Part<'_>, links: &mut Links<'_>) -> Result<(), NetworkError> {
    if entry.text("type").as_deref() == Some("route") {
        let route = route(entry)?;
        let reaches = |setup: &Setup| {
            route
                .gateway
                .is_some_and(|gateway| setup.addresses.iter().any(|own| own.contains(gateway)))
        };
        let best = links
            .setups()
            .min_by_key(|setup| (!reaches(setup), setup.automatic != Automatic::Dhcp));
        best.ok_or_else(|| entry.wrong(Mistake::Missing("an interface")))?.routes.push(route);
        return Ok(());
    }
    let add = |setup: &mut Setup| add_names(setup, &entry.get("address"), &entry.get("search"));
    match entry.text("interface") {
        Some(_) => add(&mut links.named(&entry.get("interface"))?.setup),
        None => links.setups().try_for_each(add),
    }
}

/// Adds a subnet of version 1, or a network of OpenStack, which has the same keys.
pub(super) fn add_subnet(subnet: &Part<'_>, setup: &mut Setup) -> Result<(), NetworkError> {
    let automatic = match subnet.text("type").unwrap_or_default().as_str() {
        "dhcp" | "dhcp4" | "ipv4_dhcp" => Automatic::Dhcp,
        "dhcp6" | "ipv6_dhcp" | "ipv6_dhcpv6-stateful" | "ipv6_dhcpv6-stateless" => {
            Automatic::DhcpIpv6
        }
        "ipv6_slaac" => Automatic::Routers,
        "manual" => Automatic::Nothing,
        "static" | "static6" | "ipv4" | "ipv6" | "" => {
            let netmask = subnet.text("netmask").or(subnet.text("prefix"));
            let address = subnet.first(&["address", "ip_address"]);
            setup.addresses.push(address.required(|text| own_address(text, netmask.as_deref()))?);
            add_gateway(setup, &subnet.get("gateway"))?;
            Automatic::Nothing
        }
        other => return Err(subnet.get("type").wrong(Mistake::value(other, "a type of subnet"))),
    };
    setup.automatic = setup.automatic.max(automatic);
    setup.has_dhcp_ipv6 |= automatic == Automatic::DhcpIpv6;
    for entry in subnet.list("routes") {
        setup.routes.push(route(&entry)?);
    }
    add_names(setup, &subnet.get("dns_nameservers"), &subnet.get("dns_search"))
}

fn version_2<'a>(network: &Part<'a>, links: &mut Links<'a>) -> Result<(), NetworkError> {
    for (section, entries) in network.entries() {
        for (at, (id, entry)) in entries.entries().enumerate() {
            let mut interface = Interface { setup: netplan_setup(&entry)?, ..Interface::default() };
            let below;
            (interface.kind, below) = match section {
                "ethernets" => (Kind::Physical, Vec::new()),
                "bonds" => {
                    (Kind::Bond(bond_options(&entry.get("parameters"))?), entry.list("interfaces"))
                }
                "vlans" => (Kind::Vlan(entry.get("id").required(number)?), vec![entry.get("link")]),
                other => return Err(entries.wrong(Mistake::value(other, KINDS))),
            };
            let matching = entry.get("match");
            if matching.json.is_null() {
                interface.name = name(id).map_err(|mistake| entry.wrong(mistake))?;
                let is_virtual = interface.kind != Kind::Physical;
                interface.mac = entry.read("macaddress", Mac::parse)?.filter(|_| is_virtual);
            } else {
                interface.name = format!("match{at}");
                interface.mac = matching.read("macaddress", Mac::parse)?;
                interface.patterns.push((
                    "Name",
                    matching.read("name", pattern)?.unwrap_or_else(|| "*".to_owned()),
                ));
                interface
                    .patterns
                    .extend(matching.read("driver", pattern)?.map(|driver| ("Driver", driver)));
            }
            links.add(&entry, id, interface, below)?;
        }
    }
    Ok(())
}

fn netplan_setup(entry: &Part<'_>) -> Result<Setup, NetworkError> {
    let mut setup = Setup { mtu_bytes: entry.read("mtu", number)?, ..Setup::default() };
    setup.accepts_routers = entry.read("accept-ra", flag)?;
    for (key, automatic) in [
        ("accept-ra", Automatic::Routers),
        ("dhcp6", Automatic::DhcpIpv6),
        ("dhcp4", Automatic::Dhcp),
    ] {
        if entry.read(key, flag)? == Some(true) {
            setup.automatic = automatic;
            setup.has_dhcp_ipv6 |= automatic == Automatic::DhcpIpv6;
        }
    }
    for address in entry.list("addresses") {
        // An address with options is the only key of a map.
        let text = address.entries().next().map(|(key, _)| key.to_owned()).or(address.scalar());
        let parsed = Cidr::parse(&text.unwrap_or_default(), None);
        setup.addresses.push(parsed.map_err(|mistake| address.wrong(mistake))?);
    }
    add_gateway(&mut setup, &entry.get("gateway4"))?;
    add_gateway(&mut setup, &entry.get("gateway6"))?;
    for entry in entry.list("routes") {
        setup.routes.push(route(&entry)?);
    }
    for rule in entry.list("routing-policy") {
        setup.rules.push(lines(&rule, RULE_KEYS)?);
    }
    setup.dhcp = lines(&entry.get("dhcp4-overrides"), DHCP_KEYS)?;
    let names = entry.get("nameservers");
    add_names(&mut setup, &names.get("addresses"), &names.get("search"))?;
    Ok(setup)
}

fn flag(text: &str) -> Result<bool, Mistake> {
    // cloud-init also has the values of the kernel's `accept_ra`.
    let numeric = ["0", "1", "2"].contains(&text).then(|| text != "0");
    as_bool(text).or(numeric).ok_or_else(|| Mistake::value(text, "`true` or `false`"))
}

/// Parses the address of an interface. Without a netmask it has the one that cloud-init assumes.
fn own_address(text: &str, netmask: Option<&str>) -> Result<Cidr, Mistake> {
    Cidr::parse(text, netmask.or(Some(if text.contains(':') { "64" } else { "24" })))
}

/// Keys of netplan with those of systemd-networkd, which take the same values.
const RULE_KEYS: &[(&str, &str)] = &[
    ("from", "From"),
    ("to", "To"),
    ("table", "Table"),
    ("priority", "Priority"),
    ("mark", "FirewallMark"),
    ("suppress-prefix-length", "SuppressPrefixLength"),
    ("type-of-service", "TypeOfService"),
];
const DHCP_KEYS: &[(&str, &str)] = &[
    ("use-routes", "UseRoutes"),
    ("use-dns", "UseDNS"),
    ("use-domains", "UseDomains"),
    ("use-ntp", "UseNTP"),
    ("use-mtu", "UseMTU"),
    ("route-metric", "RouteMetric"),
    ("send-hostname", "SendHostname"),
    ("hostname", "Hostname"),
];

fn lines(part: &Part<'_>, keys: &[(&str, &'static str)]) -> Result<Lines, NetworkError> {
    let word = |text: &str| {
        let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || ".:/-".contains(c));
        if is_plain {
            Ok(text.to_owned())
        } else {
            Err(Mistake::value(text, "a number, an address or a switch"))
        }
    };
    let line = |(from, to): &(&str, &'static str)| {
        Some(part.read(from, word).transpose()?.map(|value| (*to, value)))
    };
    keys.iter().filter_map(line).collect()
}

fn pattern(text: &str) -> Result<String, Mistake> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "._-*?[]".contains(c);
    if text.chars().all(fits) {
        Ok(text.to_owned())
    } else {
        Err(Mistake::value(text, "a pattern"))
    }
}
