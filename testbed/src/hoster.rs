//! A lab like a hoster's network, around the flat one of [`crate::net`].
//!
//! ```text
//!   the operator ── router ──┬── public link: a /32 for each machine, one machine behind 1:1 NAT, a stranger
//!   198.51.100.2             └── private link: 10.99.0.0/24, with a smaller MTU and no way in from the others
//! ```
//! The router is the lab's own namespace, so everybody reaches the lab's services.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use crate::error::LabError;
use crate::net::Net;
use crate::process::Program;

/// Bridge of the public link.
pub(crate) const BRIDGE: &str = "pub0";
/// Number of the machine behind NAT.
pub const BEHIND_NAT: u8 = 3;
/// Address of the operator's computer.
pub const OPERATOR: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 2);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const NAT_GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 1);
const NAT_CARD: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 13);
const QUICK: Duration = Duration::from_mins(1);

/// Returns the address of a machine on the internet.
#[must_use]
pub const fn public(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, 10 + number)
}

/// Returns its IPv6 address.
#[must_use]
pub fn public_ipv6(number: u8) -> Ipv6Addr {
    Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x10 + u16::from(number))
}

/// Returns the public addresses of some machines, with commas.
#[must_use]
pub fn listed(numbers: &[u8]) -> String {
    numbers.iter().map(|number| public(*number).to_string()).collect::<Vec<_>>().join(",")
}

/// Returns the hardware address of a machine's public card.
#[must_use]
pub fn hardware(number: u8) -> String {
    format!("52:54:00:cb:01:{number:02x}")
}

/// Returns the namespace of the operator.
#[must_use]
pub fn outside(net: &Net) -> String {
    format!("{}-n200", net.namespace())
}

/// Returns the namespace of a stranger who has rented a machine on the public link.
#[must_use]
pub fn stranger(net: &Net) -> String {
    format!("{}-n201", net.namespace())
}

/// Builds the network. Machines that start later get their second card.
pub fn open(net: &Net) -> Result<(), LabError> {
    let (lab, outside, stranger, nat) =
        (net.namespace(), outside(net), stranger(net), public(BEHIND_NAT));
    let script = format!(
        "ip netns add {outside}; ip netns add {stranger}
        ip netns exec {lab} sysctl -qw net.ipv4.conf.{{all,default}}.send_redirects=0 net.ipv6.conf.all.forwarding=1
        ip -n {lab} -batch - <<END
link add {BRIDGE} address {} type bridge forward_delay 0
address add {GATEWAY}/24 dev {BRIDGE}
address add {NAT_GATEWAY}/24 dev {BRIDGE}
address add fe80::1/64 dev {BRIDGE} nodad
address add 2001:db8::1/64 dev {BRIDGE} nodad
link set {BRIDGE} up
link add out0 type veth peer name host0 netns {outside}
address add 198.51.100.1/24 dev out0
link set out0 up
link add stranger0 type veth peer name host0 netns {stranger}
link set stranger0 master {BRIDGE} up
END
        plug() {{ ip -n $1 link set lo up; ip -n $1 address add $2/24 dev host0; ip -n $1 link set host0 up; ip -n $1 route add default via $3; }}
        plug {outside} {OPERATOR} 198.51.100.1
        plug {stranger} 203.0.113.200 {GATEWAY}
        ip -n {stranger} route add {nat} via {GATEWAY}
        ip -n {stranger} address add 2001:db8::200/64 dev host0 nodad
        ip netns exec {lab} nft -f - <<END
table ip hoster {{
    chain arriving {{ type nat hook prerouting priority -100; ip daddr {nat} dnat to {NAT_CARD}; }}
    chain own {{ type nat hook output priority -100; ip daddr {nat} dnat to {NAT_CARD}; }}
    chain leaving {{ type nat hook postrouting priority 100; ip saddr {NAT_CARD} snat to {nat}; }}
    chain passing {{ type filter hook forward priority 0; iifname != lab0 oifname lab0 drop; }}
}}
END",
        hardware(0)
    );
    Program::line("bash -euc").arg(script).run(QUICK).map(drop)
}

/// Returns the files for systemd-networkd of a machine, by their paths below `/etc`. There is no DHCP on the public link.
#[must_use]
pub fn network_files(number: u8) -> [(&'static str, String); 2] {
    let (address, gateway) = if number == BEHIND_NAT {
        (format!("{NAT_CARD}/24"), NAT_GATEWAY)
    } else {
        (format!("{}/32", public(number)), GATEWAY)
    };
    let outer = format!(
        "[Match]\nMACAddress={}\n[Network]\nAddress={address}\nAddress={}/64\nDNS={gateway}\nIPv6AcceptRA=no\n\
         [Route]\nGateway={gateway}\nGatewayOnLink=yes\n[Route]\nGateway=fe80::1\n",
        hardware(number),
        public_ipv6(number)
    );
    let inner = format!(
        "[Match]\nMACAddress={}\n[Link]\nMTUBytes=1450\n[Network]\nAddress={}/24\nIPv6AcceptRA=no\n",
        Net::hardware(number),
        Net::address(number)
    );
    [("systemd/network/10-public.network", outer), ("systemd/network/10-private.network", inner)]
}

/// Returns the `network.conf` that `corebox machine install` would leave on a machine.
pub(crate) fn oem_file(number: u8) -> String {
    if number == BEHIND_NAT {
        format!("public-address={}\n", public(number))
    } else {
        String::new()
    }
}
