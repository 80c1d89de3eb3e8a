//! Rules of the kernel that lead connections from steady addresses to instances, and end those without one. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::Ipv4Addr;

/// First half of the addresses. RFC 2544 keeps them off the internet.
pub const NETWORK: [u8; 2] = [198, 18];

/// Match for a SYN that is repeated after 6 to 20 s without an answer, as by the listed instance of a lost machine.
/// The kernel tracks such a connection for 120 s from its first packet, and counts no repetitions.
const IS_UNANSWERED: &str =
    "meta l4proto tcp ct status & (confirmed | seen-reply) == confirmed ct expiration 100s-114s";

/// Script that lets a container reach itself by its steady address. With `br_netfilter`, the bridge itself would
/// return the packet to the container's port, which it does only in hairpin mode.
const HAIRPIN: &str = r#"grep -qsx 1 /proc/sys/net/bridge/bridge-nf-call-iptables || exit 0
ip -oneline link show type bridge_slave | grep -E ' master (docker0|fl-[0-9]+) ' |
    while IFS=':@ ' read -r _ port _; do echo "link set dev $port type bridge_slave hairpin on"; done |
    ip -force -batch -
"#;

/// Script that aborts the connections from steady addresses to lost instances, since a client that only waits sends
/// no packet to the table. Its arguments are a file with the lost addresses, and a directory with the network
/// namespaces of containers. Only the tracking of connections knows the instance behind a socket.
const ABORT: &str = r#"[ -s "$1" ] || exit 0
awk 'NR == FNR { lost[$1]; next }
    $3 == "tcp" && $6 ~ /^(ESTABLISHED|SYN_SENT)$/ {
        count = 0
        for (at = 4; at <= NF; at++) if (split($at, pair, "=") == 2 && pair[1] ~ /^(src|dst|[sd]port)$/) own[++count] = pair[2]
        if (own[2] !~ /^198\.18\./ || !(own[5] in lost)) next
        filter = filter (filter ? " or " : "") "( src " own[1] ":" own[3] " and dst " own[2] ":" own[4] " )"
        if (++found % 100 == 0) { print filter; filter = "" }
    }
    END { if (filter) print filter }' "$1" /proc/net/nf_conntrack |
while read -r filter; do
    ss --kill --tcp --numeric "$filter"
    for namespace in "$2"/*; do
        [ ! -e "$namespace" ] || nsenter --net="$namespace" ss --kill --tcp --numeric "$filter"
    done
done > /dev/null
"#;

/// Returns the script that loads a table. Its arguments are the table's file, and then those of `ABORT`.
///
/// It is one script since each instance that comes or goes loads a table on all machines, and systemd needs longer to
/// start a program than these take.
pub fn loading_script() -> String {
    format!("(\n{HAIRPIN})\nnft -f \"$1\" || exit\nshift\n(\n{ABORT})\nexit 0\n")
}

/// Addresses of the listed instances, by steady address.
pub type Targets = BTreeMap<Ipv4Addr, Vec<Ipv4Addr>>;

/// Returns the commands for `nft` that replace the table. They take effect at once, or not at all.
///
/// A connection stays with its instance when that leaves the lists, so that it can finish its requests. If the
/// instance is `lost`, the client's next packet ends the connection.
pub fn table(targets: &Targets, lost: &BTreeSet<Ipv4Addr>) -> String {
    let mut text = "add table ip fleet-names\ndelete table ip fleet-names\n".to_owned();
    if targets.is_empty() {
        return text;
    }

    text.push_str("table ip fleet-names {\nchain instances {\n");
    for (address, hosts) in targets.iter().filter(|(_, hosts)| !hosts.is_empty()) {
        let map: Vec<_> =
            hosts.iter().enumerate().map(|(at, host)| format!("{at}: {host}")).collect();
        let (count, map) = (map.len(), map.join(", "));
        _ = writeln!(text, "ip daddr {address} dnat to numgen random mod {count} map {{ {map} }}");
    }
    text.push_str("}\nchain refusal { meta l4proto tcp reject with tcp reset; reject; }\n");

    let lost: Vec<_> = unlisted(targets, lost).iter().map(ToString::to_string).collect();
    text.push_str("chain ends {\n");
    if !lost.is_empty() {
        _ = writeln!(text, "ct reply ip saddr {{ {} }} goto refusal", lost.join(", "));
    }
    _ = writeln!(text, "{IS_UNANSWERED} goto refusal\n}}");

    let network = format!("ip daddr {}.{}.0.0/16", NETWORK[0], NETWORK[1]);
    let lead = format!("{network} jump instances");
    let refuse = format!("{network} goto refusal");
    // This comes before the translation, which a reset for a bridged client would not pass on its way back.
    let end = format!("{network} jump ends");
    // An instance on the same bridge would answer directly, from an address that the client does not expect.
    let answer = format!("ct original {network} masquerade");
    for (name, kind, hook, priority, rule) in [
        ("end", "filter", "prerouting", -150, &end),
        ("end", "filter", "output", -150, &end),
        ("lead", "nat", "prerouting", -101, &lead),
        ("lead", "nat", "output", -101, &lead),
        ("refuse", "filter", "forward", -1, &refuse),
        ("refuse", "filter", "output", -1, &refuse),
        ("answer", "nat", "postrouting", 99, &answer),
    ] {
        _ = writeln!(
            text,
            "chain {name}-{hook} {{ type {kind} hook {hook} priority {priority}; {rule}; }}"
        );
    }
    text + "}\n"
}

/// Returns the lost addresses that are not listed. A new container may have got the address of a lost one.
pub(super) fn unlisted(targets: &Targets, lost: &BTreeSet<Ipv4Addr>) -> BTreeSet<Ipv4Addr> {
    lost - &targets.values().flatten().copied().collect()
}
