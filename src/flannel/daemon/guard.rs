//! Keeps packets that come in by a network card out of an encrypted container network.
//!
//! The rules have a table of their own. Those in Docker's chain cannot ask for the state of a connection, since
//! `iptables` refuses to work with a chain that it cannot read.

use std::collections::BTreeSet;
use std::io;

use ipnet::IpNet;

use crate::daemon::masquerade;
use crate::netlink::{Condition, NatTable, Netlink, Rule, Verdict};
use base::interfaces::is_public;

/// Returns the indexes of the interfaces by which strangers may come. `underlay` is the one between the nodes.
pub(super) async fn cards(
    netlink: &dyn Netlink,
    underlay: u32,
    network: IpNet,
) -> io::Result<BTreeSet<u32>> {
    let mut cards = BTreeSet::from([underlay]);
    cards.extend(netlink.default_route().await?);
    cards.extend(netlink.links().await?.iter().filter(|link| link.physical).map(|link| link.index));

    // A bond or a VLAN is not physical.
    let addresses = netlink.addresses().await?;
    let is_outer =
        |ip| is_public(ip) && !network.contains(&ip) && ip.is_ipv4() == network.addr().is_ipv4();
    cards.extend(addresses.iter().filter(|at| is_outer(at.ip)).map(|at| at.link));
    Ok(cards)
}

/// Returns the table of a network. Without cards it has no rules.
pub(super) fn table(network: IpNet, cards: &BTreeSet<u32>) -> NatTable {
    let passing = [Condition::Known, Condition::Redirected]
        .map(|condition| Rule { conditions: vec![condition], verdict: Verdict::Accept });
    let dropping = cards.iter().map(|card| Rule {
        conditions: vec![Condition::Through(*card), Condition::To(network)],
        verdict: Verdict::Drop,
    });

    let rules = passing.into_iter().filter(|_| !cards.is_empty()).chain(dropping).collect();
    let like = masquerade::no_table(network);
    NatTable { name: format!("{}-guard", like.name), rules, ..like }
}
