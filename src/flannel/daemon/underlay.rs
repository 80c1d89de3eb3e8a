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
    /// Published addresses. They name the interface that has one of them, if there is one.
    pub published: Vec<IpAddr>,
}

/// Interface that carries the packets between the nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    /// Index of the interface.
    pub device: u32,
    pub name: String,
    pub mtu: u32,
    /// IPv4 address, if the network has IPv4.
    pub v4: Option<Ipv4Addr>,
    /// IPv6 address, if the network has IPv6.
    pub v6: Option<Ipv6Addr>,
}

/// No interface can be used.
#[derive(Debug, thiserror::Error)]
pub enum UnderlayError {
    #[error("cannot read the interfaces")]
    Read(#[from] io::Error),
    /// The choice matches nothing.
    #[error("no interface has the name or address `{0}`")]
    Unknown(String),
    #[error("there is no default route")]
    NoDefaultRoute,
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
///
/// The node stays with the one that it had `before` while that has its addresses. So neither a floating
/// address nor the default route of a VPN moves it.
pub async fn find(
    netlink: &dyn Netlink,
    choice: &Choice,
    families: Families,
    before: Option<&Underlay>,
) -> Result<Underlay, UnderlayError> {
    let links = netlink.links().await?;
    let addresses = netlink.addresses().await?;
    let (index, mut preferred) = match before.and_then(|before| before.kept(&addresses)) {
        Some(kept) => kept,
        None => chosen(netlink, &links, &addresses, choice).await?,
    };
    preferred.extend(&choice.published);
    let link = links.iter().find(|link| link.index == index);
    underlay(link.ok_or(UnderlayError::NoDefaultRoute)?, &addresses, &preferred, families)
}

/// Index of an interface, and its addresses that were named.
type Named = (u32, Vec<IpAddr>);

impl Underlay {
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.v4.map(IpAddr::V4).into_iter().chain(self.v6.map(IpAddr::V6))
    }

    /// Returns the interface with those of its global addresses that it still has, if there are any.
    fn kept(&self, addresses: &[LinkAddress]) -> Option<Named> {
        let has = |ip: &IpAddr| {
            addresses.iter().any(|at| at.link == self.device && at.ip == *ip && at.global)
        };
        let kept: Vec<_> = self.addresses().filter(has).collect();
        (!kept.is_empty()).then_some((self.device, kept))
    }
}

async fn chosen(
    netlink: &dyn Netlink,
    links: &[Link],
    addresses: &[LinkAddress],
    choice: &Choice,
) -> Result<Named, UnderlayError> {
    if let Some(named) = named(links, addresses, choice) {
        return Ok(named);
    }
    let is_published = |at: &&LinkAddress| choice.published.contains(&at.ip);
    // A floating address on `lo` is reached through another interface.
    let is_loopback = |at: &&LinkAddress| {
        addresses.iter().any(|other| other.link == at.link && other.ip.is_loopback())
    };
    let found = match choice.reaches {
        Some(ip) => {
            netlink.path_to(ip).await?.map(|path| (path.device, Vec::from_iter(path.source)))
        }
        None if !choice.interfaces.is_empty() || !choice.patterns.is_empty() => {
            return Err(UnderlayError::Unknown(described(choice)));
        }
        None => match addresses.iter().filter(is_published).find(|at| !is_loopback(at)) {
            Some(at) => Some((at.link, Vec::new())),
            None => netlink.default_route().await?.map(|index| (index, Vec::new())),
        },
    };
    found.ok_or(UnderlayError::NoDefaultRoute)
}

fn described(choice: &Choice) -> String {
    let patterns = choice.patterns.iter().map(Regex::as_str);
    choice.interfaces.iter().map(String::as_str).chain(patterns).collect::<Vec<_>>().join("`, `")
}

fn named(links: &[Link], addresses: &[LinkAddress], choice: &Choice) -> Option<Named> {
    let first = |matches: &dyn Fn(&str) -> bool| {
        let by_ip = addresses.iter().find(|at| matches(&at.ip.to_string()));
        let by_name = || links.iter().find(|link| matches(&link.name));
        by_ip.map(|at| (at.link, vec![at.ip])).or_else(|| Some((by_name()?.index, Vec::new())))
    };
    let exactly = choice.interfaces.iter().find_map(|wanted| {
        let wanted = wanted.parse::<IpAddr>().map_or_else(|_| wanted.clone(), |ip| ip.to_string());
        first(&|text| text == wanted)
    });
    exactly.or_else(|| {
        choice.patterns.iter().find_map(|pattern| first(&|text| pattern.is_match(text)))
    })
}

/// Returns the interface with its `preferred` addresses, else with its first global ones, else with others.
fn underlay(
    link: &Link,
    addresses: &[LinkAddress],
    preferred: &[IpAddr],
    families: Families,
) -> Result<Underlay, UnderlayError> {
    let best = |is_v4: bool| {
        let family =
            addresses.iter().filter(|at| at.link == link.index && at.ip.is_ipv4() == is_v4);
        let rank = |at: &&LinkAddress| {
            let place = preferred.iter().position(|ip| *ip == at.ip);
            (place.unwrap_or(usize::MAX), !at.global)
        };
        family.min_by_key(rank).map(|at| at.ip).filter(|ip| !ip.is_loopback())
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
        let found = match find(netlink, choice, V4, None).await {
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
    async fn named_address_is_used_even_if_it_is_not_the_first() {
        let netlink = machine();
        let second = "198.51.100.1".parse().unwrap();
        netlink.add_address(2, second);
        netlink.interfaces.set_default_route(Some(3));
        for choice in [
            Choice { interfaces: vec![format!("{second}")], ..Choice::default() },
            Choice { patterns: vec![Regex::new("^198").unwrap()], ..Choice::default() },
            Choice { reaches: "198.51.100.7".parse().ok(), ..Choice::default() },
            Choice { published: vec![second], ..Choice::default() },
        ] {
            check(&netlink, &choice, "eth0 198.51.100.1").await;
        }
        let translated = Choice { published: vec![[203, 0, 113, 1].into()], ..Choice::default() };
        check(&netlink, &translated, "eth1 10.0.0.1").await;
    }

    #[tokio::test]
    async fn node_stays_until_it_loses_its_address() {
        let (netlink, choice) = (machine(), Choice::default());
        netlink.interfaces.set_default_route(Some(2));
        let before = find(&netlink, &choice, V4, None).await.unwrap();
        let (own, floating) = ([192, 0, 2, 1].into(), [192, 0, 2, 99].into());
        netlink.interfaces.remove_address(own);
        netlink.add_address(2, floating);
        netlink.add_address(2, own);
        netlink.interfaces.set_default_route(Some(3));
        assert_eq!(find(&netlink, &choice, V4, Some(&before)).await.unwrap(), before);
        netlink.interfaces.remove_address(own);
        assert_eq!(find(&netlink, &choice, V4, Some(&before)).await.unwrap().name, "eth1");
    }

    #[tokio::test]
    async fn default_route_decides_without_a_choice() {
        let netlink = machine();
        check(&netlink, &Choice::default(), "there is no default route").await;
        netlink.interfaces.set_default_route(Some(3));
        check(&netlink, &Choice::default(), "eth1 10.0.0.1").await;
        let both = Families { v4: true, v6: true };
        assert!(find(&netlink, &Choice::default(), both, None).await.unwrap().v6.is_some());
    }
}
