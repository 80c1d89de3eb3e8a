//! Rules that give packets to the outside the address of this node. Pure.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use crate::netlink::firewall::Family;
use crate::netlink::{Condition, NatTable, Ports, Rule, Verdict};

/// Mark of packets about which kube-proxy has decided.
const DECIDED: u32 = 0x4000;

/// Returns the table of a network. `own` is the subnet of this node.
///
/// The rules and their order are those of flannel, see `testbed/golden/flannel-0.20.txt`.
pub fn table(network: IpNet, own: IpNet, ports: Ports) -> NatTable {
    let rule =
        |conditions: &[Condition], verdict| Rule { conditions: conditions.to_vec(), verdict };
    let rules = vec![
        rule(&[Condition::Marked(DECIDED)], Verdict::Return),
        // Between containers all addresses stay as they are.
        rule(&[Condition::From(network), Condition::To(network)], Verdict::Return),
        rule(
            &[Condition::From(network), Condition::NotTo(multicast(network))],
            Verdict::Masquerade(ports),
        ),
        // A container of this node sees the address of an outside client. For one of another node, the
        // answer has to come back through this one.
        rule(&[Condition::NotFrom(network), Condition::To(own)], Verdict::Return),
        rule(&[Condition::NotFrom(network), Condition::To(network)], Verdict::Masquerade(ports)),
    ];
    NatTable { rules, ..no_table(network) }
}

/// Returns the table of a network without rules.
pub fn no_table(network: IpNet) -> NatTable {
    let family = Family::of(network.addr());
    // Several networks may exist, and `nft` accepts no colon in a name.
    let name = format!("flannel-{}", network.addr()).replace(':', "_");
    NatTable { name, family, rules: Vec::new() }
}

fn multicast(like: IpNet) -> IpNet {
    match like {
        IpNet::V4(_) => Ipv4Net::new_assert([224, 0, 0, 0].into(), 4).into(),
        IpNet::V6(_) => Ipv6Net::new_assert([0xff00, 0, 0, 0, 0, 0, 0, 0].into(), 8).into(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    /// Returns `true` if a packet from `from` to `to` is masqueraded.
    fn masquerades(table: &NatTable, from: &str, to: &str) -> bool {
        let [from, to] = [from, to].map(|ip| ip.parse::<IpAddr>().unwrap());
        let holds = |condition: &Condition| match condition {
            Condition::Of(_)
            | Condition::Marked(_)
            | Condition::Through(_)
            | Condition::Known
            | Condition::Redirected => false,
            Condition::From(network) => network.contains(&from),
            Condition::NotFrom(network) => !network.contains(&from),
            Condition::To(network) => network.contains(&to),
            Condition::NotTo(network) => !network.contains(&to),
        };
        let rule = table.rules.iter().find(|rule| rule.conditions.iter().all(holds));
        rule.is_some_and(|rule| rule.verdict == Verdict::Masquerade(Ports::Random))
    }

    #[test]
    fn only_packets_that_cross_the_border_are_masqueraded() {
        for (network, own, here, there, outside, multicast) in [
            ("10.42.0.0/16", "10.42.7.0/24", "10.42.7.2", "10.42.8.2", "192.0.2.1", "224.0.0.5"),
            (
                "fc00:42::/48",
                "fc00:42:0:7::/64",
                "fc00:42:0:7::2",
                "fc00:42:0:8::2",
                "2001:db8::1",
                "ff02::5",
            ),
        ] {
            let table = table(network.parse().unwrap(), own.parse().unwrap(), Ports::Random);
            for (from, to, expected) in [
                (here, outside, true),
                (here, there, false),
                (there, here, false),
                (here, multicast, false),
                (outside, here, false),
                (outside, there, true),
                (outside, outside, false),
            ] {
                assert_eq!(masquerades(&table, from, to), expected, "{from} to {to}");
            }
        }
    }
}
