//! Interface and address at which the other nodes reach this one.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use regex::Regex;

use crate::netlink::Netlink;
use base::exit::Hint;
use base::interfaces::{Link, LinkAddress};

/// Choice of the administrator. The first one that names an interface counts, in the order of the fields.
#[derive(Debug, Clone, Default)]
pub struct Choice {
    /// Names or addresses of interfaces.
    pub interfaces: Vec<String>,
    /// Patterns for their addresses and names.
    pub patterns: Vec<Regex>,
    /// Address that the interface must reach.
    pub reaches: Option<IpAddr>,
}

/// Interface that carries the packets between the nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    /// Index of the interface.
    pub device: u32,
    /// Name.
    pub name: String,
    /// MTU.
    pub mtu: u32,
    /// IPv4 address, if the network has IPv4.
    pub v4: Option<Ipv4Addr>,
    /// IPv6 address, if the network has IPv6.
    pub v6: Option<Ipv6Addr>,
}

/// No interface can be used.
#[derive(Debug, thiserror::Error)]
pub enum UnderlayError {
    /// The tables cannot be read.
    #[error("cannot read the interfaces")]
    Read(#[from] io::Error),
    /// The choice matches nothing.
    #[error("no interface has the name or address `{0}`")]
    Unknown(String),
    /// There is no default route.
    #[error("there is no default route")]
    NoDefaultRoute,
    /// The interface has no address of a family that the network has.
    #[error("interface `{name}` has no {family} address")]
    NoAddress {
        /// The interface.
        name: String,
        /// `IPv4` or `IPv6`.
        family: &'static str,
    },
}

impl Hint for UnderlayError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoDefaultRoute => {
                Some("name the interface between the nodes with `flanneld --iface`".to_owned())
            }
            Self::Read(_) | Self::Unknown(_) | Self::NoAddress { .. } => None,
        }
    }
}

/// Families of the network.
#[derive(Debug, Clone, Copy)]
pub struct Families {
    /// `true` for a network with IPv4.
    pub v4: bool,
    /// `true` for a network with IPv6.
    pub v6: bool,
}

/// Finds the interface.
pub async fn find(
    netlink: &dyn Netlink,
    choice: &Choice,
    families: Families,
) -> Result<Underlay, UnderlayError> {
    let links = netlink.links().await?;
    let addresses = netlink.addresses().await?;
    if let Some(link) = named(&links, &addresses, choice) {
        return underlay(link, &addresses, families);
    }
    let index = match choice.reaches {
        Some(ip) => netlink.path_to(ip).await?.map(|path| path.device),
        None if choice.interfaces.is_empty() && choice.patterns.is_empty() => {
            netlink.default_route().await?
        }
        None => return Err(UnderlayError::Unknown(described(choice))),
    };
    let link = links.iter().find(|link| Some(link.index) == index);
    let link = link.ok_or(UnderlayError::NoDefaultRoute)?;
    underlay(link, &addresses, families)
}

fn described(choice: &Choice) -> String {
    let patterns = choice.patterns.iter().map(Regex::as_str);
    choice.interfaces.iter().map(String::as_str).chain(patterns).collect::<Vec<_>>().join("`, `")
}

fn named<'a>(links: &'a [Link], addresses: &[LinkAddress], choice: &Choice) -> Option<&'a Link> {
    let with = |index: u32| links.iter().find(|link| link.index == index);
    let by_name_or_ip =
        choice.interfaces.iter().find_map(|wanted| match wanted.parse::<IpAddr>() {
            Ok(ip) => {
                addresses.iter().find(|address| address.ip == ip).and_then(|at| with(at.link))
            }
            Err(_) => links.iter().find(|link| link.name == *wanted),
        });
    by_name_or_ip.or_else(|| {
        choice.patterns.iter().find_map(|pattern| {
            let by_ip = addresses.iter().find(|address| pattern.is_match(&address.ip.to_string()));
            let by_ip = by_ip.and_then(|address| with(address.link));
            by_ip.or_else(|| links.iter().find(|link| pattern.is_match(&link.name)))
        })
    })
}

/// Returns the interface with its first global addresses, else with others.
fn underlay(
    link: &Link,
    addresses: &[LinkAddress],
    families: Families,
) -> Result<Underlay, UnderlayError> {
    let of_link = || addresses.iter().filter(|address| address.link == link.index);
    let best = |is_v4: bool| {
        let family = || of_link().filter(|address| address.ip.is_ipv4() == is_v4);
        let found = family().find(|address| address.global).or_else(|| family().next());
        found.map(|address| address.ip).filter(|ip| !ip.is_loopback())
    };
    let missing = |family| UnderlayError::NoAddress { name: link.name.clone(), family };
    let v4 = match best(true) {
        Some(IpAddr::V4(ip)) => Some(ip),
        _ => None,
    };
    let v6 = match best(false) {
        Some(IpAddr::V6(ip)) => Some(ip),
        _ => None,
    };
    if families.v4 && v4.is_none() {
        return Err(missing("IPv4"));
    }
    if families.v6 && v6.is_none() {
        return Err(missing("IPv6"));
    }
    let (v4, v6) = (v4.filter(|_| families.v4), v6.filter(|_| families.v6));
    Ok(Underlay { device: link.index, name: link.name.clone(), mtu: link.mtu, v4, v6 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::MemoryNetlink;

    const V4: Families = Families { v4: true, v6: false };

    fn machine() -> MemoryNetlink {
        let netlink = MemoryNetlink::default();
        for (name, ips) in
            [("eth0", &["169.254.7.7", "192.0.2.1"][..]), ("eth1", &["10.0.0.1", "fd00::1"])]
        {
            let link = netlink.interfaces.add_physical(name);
            for ip in ips {
                netlink.add_address(link, ip.parse().unwrap());
            }
        }
        netlink
    }

    async fn check(netlink: &MemoryNetlink, choice: &Choice, expected: &str) {
        let found = match find(netlink, choice, V4).await {
            Ok(found) => format!("{} {}", found.name, found.v4.unwrap()),
            Err(error) => error.to_string(),
        };
        assert_eq!(found, expected, "{choice:?}");
    }

    #[tokio::test]
    async fn interface_is_found_by_name_address_pattern_or_path() {
        let netlink = machine();
        let interfaces = |names: &[&str]| Choice {
            interfaces: names.iter().map(|name| (*name).to_owned()).collect(),
            ..Choice::default()
        };
        check(&netlink, &interfaces(&["eth9", "eth1"]), "eth1 10.0.0.1").await;
        check(&netlink, &interfaces(&["192.0.2.1"]), "eth0 192.0.2.1").await;
        let unknown = "no interface has the name or address `eth9`, `10.0.0.9`";
        check(&netlink, &interfaces(&["eth9", "10.0.0.9"]), unknown).await;
        check(&netlink, &interfaces(&["lo"]), "interface `lo` has no IPv4 address").await;
        let pattern =
            |text| Choice { patterns: vec![Regex::new(text).unwrap()], ..Choice::default() };
        check(&netlink, &pattern(r"^10\."), "eth1 10.0.0.1").await;
        check(&netlink, &pattern("^eth"), "eth0 192.0.2.1").await;
        let reaches = Choice { reaches: "10.0.0.7".parse().ok(), ..Choice::default() };
        check(&netlink, &reaches, "eth1 10.0.0.1").await;
    }

    #[tokio::test]
    async fn default_route_decides_without_a_choice() {
        let netlink = machine();
        check(&netlink, &Choice::default(), "there is no default route").await;
        netlink.interfaces.set_default_route(Some(3));
        check(&netlink, &Choice::default(), "eth1 10.0.0.1").await;
        let both = Families { v4: true, v6: true };
        assert!(find(&netlink, &Choice::default(), both).await.unwrap().v6.is_some());
    }
}
