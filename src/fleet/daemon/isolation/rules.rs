//! The table `inet fleet-isolation`: rules that depend only on the ranges and the firewall, and sets that follow the policy. Pure.
//!
//! The rules judge each packet, so a connection ends with its permission. They know its client and its server from the
//! tracking of connections, as `ct original ip saddr` and `ct reply ip saddr`.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};

use crate::daemon::isolation::policy::{Policy, Ranges};
use crate::daemon::services::{forwarding, losses};
use base::docker::RESOLVER;
use fleet_api::wire::isolation::{BRIDGE, WEB_PORTS};
use fleet_api::wire::service::MachinePort;
use rpc::wire::firewall::{self, Opening};

pub const TABLE: &str = "fleet-isolation";

/// Addresses of the metadata services of clouds: the link-local ones, Azure's, Alibaba's and Oracle's.
const METADATA: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16),
    Ipv4Net::new_assert(Ipv4Addr::new(168, 63, 129, 16), 32),
    Ipv4Net::new_assert(Ipv4Addr::new(100, 100, 100, 200), 32),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 0, 0, 192), 32),
];

/// Devices of other containers, whose addresses may look like those of the LAN. Docker closes its further networks itself.
const OTHER_CONTAINERS: [&str; 6] = ["docker*", "cni*", "vethrk*", "cali*", "cilium*", "podman*"];

/// Source ports with which strangers reach the balancers of other machines, and those of all other clients on a machine.
/// The first are above the ports that Linux gives to sockets. They survive a cloud's NAT, unlike any mark in a packet.
const STRANGER_PORTS: &str = "61000-65535";
const OTHER_PORTS: &str = "1024-60999";

/// Set of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Set {
    /// Source and destination that share a network.
    Pairs,
    /// Each container of this machine, paired with itself.
    Selves,
    /// Those that have a way out.
    Outward,
    /// Those that count as strangers at balancers and published ports.
    Strangers,
    /// Their ports that other machines reach.
    Routed,
    RoutedUdp,
    /// Each with its `MachinePorts=`.
    GrantedTcp,
    GrantedUdp,
    Machines,
    /// Each with its published ports.
    PublishedTcp,
    PublishedUdp,
    /// Map from a machine to the address at which balancers see its strangers.
    Marking,
}

impl Set {
    pub const ALL: [Self; 12] = [
        Self::Pairs,
        Self::Selves,
        Self::Outward,
        Self::Strangers,
        Self::Routed,
        Self::RoutedUdp,
        Self::GrantedTcp,
        Self::GrantedUdp,
        Self::Machines,
        Self::PublishedTcp,
        Self::PublishedUdp,
        Self::Marking,
    ];

    /// Returns its name and its type.
    pub const fn declaration(self) -> (&'static str, &'static str) {
        let [address, pair, port] =
            ["ipv4_addr", "ipv4_addr . ipv4_addr", "ipv4_addr . inet_service"];
        match self {
            Self::Pairs => ("pairs", pair),
            Self::Selves => ("selves", pair),
            Self::Outward => ("outward", address),
            Self::Strangers => ("strangers", address),
            Self::Routed => ("routed", port),
            Self::RoutedUdp => ("routed_udp", port),
            Self::GrantedTcp => ("granted_tcp", port),
            Self::GrantedUdp => ("granted_udp", port),
            Self::Machines => ("machines", address),
            Self::PublishedTcp => ("published_tcp", port),
            Self::PublishedUdp => ("published_udp", port),
            Self::Marking => ("marking", "ipv4_addr : ipv4_addr"),
        }
    }
}

/// Element of a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Element {
    Address(Ipv4Addr),
    Pair(Ipv4Addr, Ipv4Addr),
    Port(Ipv4Addr, u16),
    /// Key and value of a map.
    Mapping(Ipv4Addr, Ipv4Addr),
}

pub type Elements = BTreeSet<(Set, Element)>;

/// Returns the content of all sets.
pub fn elements(policy: &Policy) -> Elements {
    let of_port = |[tcp, udp]: [Set; 2], address, port: &MachinePort| {
        (if port.is_udp { udp } else { tcp }, Element::Port(address, port.number))
    };
    let mut all = Vec::new();

    for claim in policy.claims.values() {
        let (own, membership) = (claim.address, &claim.membership);
        let pairs = policy.peers_of(claim).flat_map(|peer| [(own, peer), (peer, own)]);
        all.extend(pairs.map(|(from, to)| (Set::Pairs, Element::Pair(from, to))));
        all.push((Set::Selves, Element::Pair(own, own)));
        all.extend(membership.has_way_out().then_some((Set::Outward, Element::Address(own))));
        all.extend(membership.is_stranger.then_some((Set::Strangers, Element::Address(own))));

        let routed = claim.routed_port.into_iter().chain([losses::PORT]);
        all.extend(routed.map(|port| (Set::Routed, Element::Port(own, port))));
        all.extend(
            claim
                .further_ports
                .iter()
                .map(|port| of_port([Set::Routed, Set::RoutedUdp], own, port)),
        );
        let granted = membership.machine_ports.iter();
        all.extend(granted.map(|port| of_port([Set::GrantedTcp, Set::GrantedUdp], own, port)));
    }

    for (machine, ports) in &policy.machines {
        all.push((Set::Machines, Element::Address(*machine)));
        all.extend(
            ports.iter().map(|it| of_port([Set::PublishedTcp, Set::PublishedUdp], *machine, it)),
        );
    }
    all.extend(
        policy.marking.iter().map(|(from, to)| (Set::Marking, Element::Mapping(*from, *to))),
    );
    all.into_iter().collect()
}

/// Returns the elements to remove and to add. Most changes concern another machine, and leave nearly all of them alone.
pub fn changes(before: &Policy, after: &Policy) -> [Elements; 2] {
    let none = BTreeSet::new();
    let networks = before.peers.keys().chain(after.peers.keys());
    let moved = networks.flat_map(|name| {
        let [old, new] = [before, after].map(|it| it.peers.get(name).unwrap_or(&none));
        old.symmetric_difference(new)
    });
    let moved: BTreeSet<_> = moved.collect();

    let concerned = |own: &Policy, other: &Policy| {
        let mut own = own.clone();
        own.machines.retain(|address, ports| other.machines.get(address) != Some(ports));
        own.marking.retain(|address, part| other.marking.get(address) != Some(part));
        if own.claims == other.claims {
            own.peers.values_mut().for_each(|all| all.retain(|address| moved.contains(address)));
        }
        elements(&own)
    };
    let (old, new) = (concerned(before, after), concerned(after, before));
    [&old - &new, &new - &old]
}

/// Returns the commands for `nft` that replace the rules of the existing table. Its sets keep their elements.
pub fn script(ranges: &Ranges, open: Option<&[Opening]>) -> String {
    let mut text = format!("flush table inet {TABLE}\n");
    for (name, kind) in Set::ALL.map(Set::declaration) {
        let object = if kind.contains(':') { "map" } else { "set" };
        _ = writeln!(text, "add {object} inet {TABLE} {name} {{ type {kind}; }}");
    }

    for (head, rules) in chains(ranges, open)
        .map(|(head, rules)| (head, rules.replace("BRIDGES", &format!("\"{BRIDGE}*\""))))
    {
        let name = head.split(' ').next().unwrap_or_default();
        _ = writeln!(text, "add chain inet {TABLE} {head}");
        for rule in rules.lines().map(str::trim) {
            _ = writeln!(text, "add rule inet {TABLE} {name} {rule}");
        }
    }
    text
}

/// Returns the rules that keep a stranger from each port which a firewall with these openings closes.
fn public_ports(isolated: Ipv4Net, open: Option<&[Opening]>) -> String {
    let Some(open) = open else { return String::new() };
    let admits = |it: &&Opening| it.from.is_none_or(|from| from.contains(&IpNet::V4(isolated)));

    let mut rules = String::new();
    for Opening { first, last, is_udp, .. } in firewall::WEB_PORTS.iter().chain(open).filter(admits)
    {
        let protocol = if *is_udp { "udp" } else { "tcp" };
        let ports = if first == last { first.to_string() } else { format!("{first}-{last}") };
        _ = writeln!(rules, "meta l4proto {protocol} ct original proto-dst {ports} return");
    }
    rules + "drop"
}

/// Returns the chain that gives packets their source, and the one that takes a machine's from those of its strangers.
fn translations(&Ranges { isolated, shared, .. }: &Ranges, web: &str) -> [String; 2] {
    let to_balancer = format!("ip daddr @machines tcp dport {{ {web} }}");
    // The first translation counts, so this keeps a client's address from the masquerade of steady addresses.
    let leaving = format!(
        "ip saddr . ip daddr @selves masquerade
        ip saddr {isolated} ip daddr {isolated} snat ip to ip saddr
        ip saddr @strangers {to_balancer} masquerade to :{STRANGER_PORTS} fully-random
        ip saddr {isolated} {to_balancer} masquerade to :{OTHER_PORTS} fully-random
        ip saddr {shared} ip daddr != {shared} {to_balancer} masquerade to :{OTHER_PORTS} fully-random
        ip saddr @machines oifname != \"lo\" tcp sport {STRANGER_PORTS} {to_balancer} masquerade to :{OTHER_PORTS}
        ip saddr {isolated} masquerade fully-random"
    );
    let entering = format!(
        "tcp sport {STRANGER_PORTS} tcp dport {{ {web} }} snat ip to ip saddr map @marking"
    );
    [leaving, entering]
}

/// Returns the chains with their rules, each before those that lead to it. No hook has a chain that drops everything,
/// since flanneld would add its own rules to that.
fn chains(ranges: &Ranges, open: Option<&[Opening]>) -> [(&'static str, String); 9] {
    let Ranges { isolated, shared, .. } = *ranges;
    let [first, second] = forwarding::NETWORK;
    let steady = Ipv4Net::new_assert(Ipv4Addr::new(first, second, 0, 0), 16);
    let closed = Ipv4Net::aggregate(&[&[steady, isolated, shared][..], &METADATA].concat());
    let closed = closed.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let web = WEB_PORTS.map(|port| port.to_string()).join(", ");
    let (client, server, port) =
        ("ct original ip saddr", "ct reply ip saddr", "ct reply proto-src");
    // Docker has translated a port of this machine.
    let published = "ct status dnat ct original ip daddr @machines";
    let others = OTHER_CONTAINERS.map(|name| format!("oifname \"{name}\" drop")).join("\n");

    let to_machine = format!(
        "meta l4proto tcp {client} . {port} @granted_tcp accept
        meta l4proto udp {client} . {port} @granted_udp accept
        {client} != @outward drop
        meta l4proto tcp {port} {{ {web} }} accept
        {client} @strangers jump public-ports
        meta l4proto tcp {server} . {port} @published_tcp accept
        meta l4proto udp {server} . {port} @published_udp accept
        drop"
    );
    let passing = format!(
        "ip saddr . ip daddr @pairs accept
        iifname != BRIDGES meta l4proto icmp ct state related accept
        {server} @machines goto to-machine
        {published} meta l4proto tcp {client} . ct original proto-dst @granted_tcp accept
        {published} meta l4proto udp {client} . ct original proto-dst @granted_udp accept
        {client} {isolated} {client} != @outward drop
        {published} {client} @strangers jump public-ports
        {published} accept
        ct status dnat ct original ip daddr != {{ {steady}, 127.0.0.0/8 }} {server} {isolated} accept
        {client} @machines meta l4proto tcp {server} . {port} @routed accept
        {client} @machines meta l4proto udp {server} . {port} @routed_udp accept
        {server} {{ {closed} }} drop
        {others}
        {client} @outward accept
        drop"
    );
    let arriving = format!(
        "ct direction reply accept
        ip daddr {RESOLVER} meta l4proto {{ tcp, udp }} th dport 53 accept
        goto to-machine"
    );

    // Docker would translate a port that is published on loopback before the kernel refuses that address.
    let sources = format!(
        "iifname BRIDGES meta nfproto != ipv4 drop
        iifname BRIDGES ip daddr 127.0.0.0/8 drop
        iifname BRIDGES ip saddr != {isolated} drop
        ip saddr {isolated} fib saddr . iif oif missing drop"
    );
    let forward = format!(
        "ip saddr {isolated} goto passing
        ip daddr {isolated} goto passing
        oifname BRIDGES drop"
    );
    let input = format!("ip saddr {isolated} iifname != \"lo\" goto arriving");
    let [leaving, entering] = translations(ranges, &web);

    [
        ("public-ports", public_ports(isolated, open)),
        ("to-machine", to_machine),
        ("passing", passing),
        ("arriving", arriving),
        ("sources { type filter hook prerouting priority -300; }", sources),
        // A steady address without instances is refused before this.
        ("forwarded { type filter hook forward priority 1; }", forward),
        ("incoming { type filter hook input priority -2; }", input),
        ("leaving { type nat hook postrouting priority 98; }", leaving),
        ("entering { type nat hook input priority 98; }", entering),
    ]
}
