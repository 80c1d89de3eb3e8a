//! The table `inet corebox`, as a script for `nft`. Pure.
//!
//! It judges by source, since behind the NAT of a cloud every card looks private.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use base::interfaces::{Link, LinkAddress, is_private};
use rpc::wire::firewall::{Opening, WEB_PORTS};

/// Script that removes the table, also if there is none.
pub(super) const REMOVAL: &str = "table inet corebox\ndelete table inet corebox\n";

/// Devices of containers and of their network.
const OWN_DEVICES: [&str; 10] =
    ["lo", "docker*", "br-*", "fl-*", "flannel*", "cni*", "veth*", "rkt*", "cali*", "cilium*"];
/// vulcand's own port. With ACME it would serve the sites without TLS.
pub(crate) const PLAIN_HTTP: Opening = Opening::tcp(8181);

/// Facts about the cluster that the rules need. They outlast a boot without the store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Neighbours {
    /// Addresses of the members.
    pub(super) members: BTreeSet<String>,
    /// Those in flannel's leases, and the container network if it has no tunnel.
    pub(super) leases: BTreeSet<String>,
    /// `true` once the store has shown that ACME is off.
    pub(super) serves_plain_http: bool,
    /// Last known ports of this machine's sshd.
    pub(super) ssh_ports: BTreeSet<u16>,
}

/// Network interfaces of this machine.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Cards {
    /// Names of those that only a private network reaches.
    private: Vec<String>,
    /// Names of those with a default route, which may look like devices of containers.
    uplinks: Vec<String>,
    /// Addresses at which strangers may reach a published port.
    outer: Vec<IpNet>,
}

impl Cards {
    /// `uplinks` are the indexes of the links with a default route.
    pub(super) fn of(links: &[Link], addresses: &[LinkAddress], uplinks: &BTreeSet<u32>) -> Self {
        let mut cards = Self::default();
        for link in links {
            let own = addresses.iter().filter(|at| at.link == link.index && at.global);
            let own: Vec<_> = own.map(|at| at.ip).collect();
            let is_plain = link
                .name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
            let is_own = OWN_DEVICES.iter().any(|pattern| base::glob::matches(pattern, &link.name));

            if uplinks.contains(&link.index) {
                cards.uplinks.extend(is_plain.then(|| link.name.clone()));
            } else if is_own && link.name != "lo" {
                continue;
            } else if is_plain && !is_own && !own.is_empty() && own.iter().copied().all(is_private)
            {
                cards.private.push(link.name.clone());
                continue;
            }
            cards.outer.extend(own.into_iter().map(IpNet::from));
        }
        cards
    }
}

/// Returns `true` if the output of `nft list table` has the rules, and not only their chains.
pub(super) fn is_whole(listing: &str) -> bool {
    listing.matches("jump trusted").count() == 2 && listing.contains("established")
}

/// Returns the script that replaces the table in one transaction. `system` has the open ports of the system itself.
pub(super) fn script(
    open: &[Opening],
    neighbours: &Neighbours,
    system: &[Opening],
    cards: &Cards,
) -> String {
    // A worker writes its own lease, so only what parses gets into the script.
    let network = |text: &String| {
        text.parse().ok().or(text.parse::<std::net::IpAddr>().ok().map(IpNet::from))
    };
    let peers: Vec<IpNet> =
        neighbours.members.iter().chain(&neighbours.leases).filter_map(network).collect();

    let mut trusted = vec!["ct state established,related accept".to_owned()];
    let inner: String =
        cards.uplinks.iter().flat_map(|name| ["iifname != \"", name, "\" "]).collect();
    trusted.extend(OWN_DEVICES.map(|name| format!("{inner}iifname \"{name}\" accept")));
    trusted.extend(sets(&peers).map(|(family, set)| format!("{family} saddr {set} accept")));
    for card in &cards.private {
        let private = "10.0.0.0/8, 100.64.0.0/10, 172.16.0.0/12, 192.168.0.0/16";
        trusted.push(format!("iifname \"{card}\" ip saddr {{ {private} }} accept"));
        trusted.push(format!("iifname \"{card}\" ip6 saddr fc00::/7 accept"));
    }

    let system = system.iter().copied().chain(neighbours.serves_plain_http.then_some(PLAIN_HTTP));
    // With a policy that drops, `nft flush table` would lock everybody out.
    let mut input = [
        "type filter hook input priority filter; policy accept",
        "jump trusted",
        "meta l4proto { icmp, ipv6-icmp } accept",
    ]
    .map(str::to_owned)
    .to_vec();
    input.extend(system.chain(open.iter().copied()).map(|it| accepting(&it, "th dport")));
    input.push("drop".to_owned());

    // Docker's `-p` never passes the input hook. flanneld would open a chain that drops everything.
    let mut forward = ["type filter hook forward priority filter; policy accept", "jump trusted"]
        .map(str::to_owned)
        .to_vec();
    // A neighbour could also route to a translated address that is not the machine's, such as a service of Kubernetes.
    for (family, set) in sets(&cards.outer) {
        let fits = |it: &&Opening| it.from.is_none_or(|from| family_of(&from) == family);
        forward.extend(WEB_PORTS.iter().chain(open).filter(fits).map(|it| {
            format!(
                "ct status dnat ct original {family} daddr {set} {}",
                accepting(it, "ct original proto-dst")
            )
        }));
    }
    forward.push("iifname != \"lo\" drop".to_owned());

    let mut text = format!("{REMOVAL}table inet corebox {{\n");
    for (name, rules) in [("trusted", trusted), ("input", input), ("forward", forward)] {
        _ = writeln!(text, "    chain {name} {{\n        {}\n    }}", rules.join("\n        "));
    }
    text + "}\n"
}

/// Returns the set of each family that some networks have.
fn sets(networks: &Vec<IpNet>) -> impl Iterator<Item = (&'static str, String)> {
    let all = IpNet::aggregate(networks);
    ["ip", "ip6"].into_iter().filter_map(move |family| {
        let own: Vec<_> =
            all.iter().filter(|it| family_of(it) == family).map(ToString::to_string).collect();
        (!own.is_empty()).then(|| (family, format!("{{ {} }}", own.join(", "))))
    })
}

/// Returns the rule for an opening. `port` is the expression for the port of a packet.
fn accepting(Opening { first, last, is_udp, from }: &Opening, port: &str) -> String {
    let from = from.map_or_default(|sources| format!("{} saddr {sources} ", family_of(&sources)));
    let ports = if first == last { first.to_string() } else { format!("{first}-{last}") };
    format!("{from}meta l4proto {} {port} {ports} accept", if *is_udp { "udp" } else { "tcp" })
}

const fn family_of(network: &IpNet) -> &'static str {
    if matches!(network, IpNet::V4(_)) { "ip" } else { "ip6" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn card_with_a_public_address_or_the_default_route_is_not_private() {
        let cards = [
            "br-nat 172.31.0.5",
            "lan 10.0.0.5",
            "both 10.0.1.5 2001:db8::5",
            "idle",
            "a\"b 10.0.2.5",
            "docker0 10.244.0.1",
        ];
        let (mut links, mut addresses) = (Vec::new(), Vec::new());
        for (index, card) in (1..).zip(cards) {
            let mut words = card.split(' ');
            links.push(Link {
                index,
                name: words.next().unwrap().into(),
                physical: true,
                up: true,
                mtu: 1500,
            });
            addresses.extend(words.map(|ip| LinkAddress {
                link: index,
                ip: ip.parse().unwrap(),
                global: true,
            }));
        }
        let cards = Cards::of(&links, &addresses, &[1].into());
        assert_eq!((&*cards.private, cards.outer.len()), (&["lan".to_owned()][..], 4));

        let script = script(&[], &Neighbours::default(), &[], &cards);
        assert!(
            script.contains(r#"iifname != "br-nat" iifname "br-*" accept"#) && is_whole(&script)
        );
    }

    #[test]
    fn text_of_a_lease_never_becomes_a_rule() {
        let leases = ["203.0.113.5", "203.0.113.5/32", "1.1.1.1 } accept; flush ruleset"]
            .map(str::to_owned)
            .into();
        let script =
            script(&[], &Neighbours { leases, ..Neighbours::default() }, &[], &Cards::default());
        assert!(
            script.contains("ip saddr { 203.0.113.5/32 } accept") && !script.contains("flush"),
            "{script}"
        );
    }
}
