//! The keys of `[X-Service]` that isolate a container, and their meaning. Pure.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::wire::UnitFile;
use crate::wire::service::{MachinePort, SECTION, machine_ports};
use rpc::wire::firewall::Opening;

/// Start of the name of a container's bridge, and of its network in Docker. A number follows.
pub const BRIDGE: &str = "fl-";
/// Variable of a unit with that number.
pub const VARIABLE: &str = "FLEET_BRIDGE";
/// Value of `--network` in a unit. Without the variable it names no network, so the container does not start.
pub const DOCKER_NETWORK: &str = "fl-${FLEET_BRIDGE}";

/// Key of `[Unit]` that denies a container the rights of its machine. Daemons of 0.3.0 ignore it.
pub const STRANGER_KEY: &str = "X-Stranger";

/// Most isolated containers on a machine. Each takes two addresses of its /24.
pub const CONTAINERS_MAX: usize = 128;
/// Most networks of a container.
pub const NETWORKS_MAX: usize = 32;
/// Most ports in `MachinePorts=`, and most published ports that a machine announces.
pub const PORTS_MAX: usize = 512;
/// Ports of vulcand that are open to everybody.
pub const WEB_PORTS: [u16; 3] = [80, 443, 8181];

/// Networks of an isolated container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// Empty for a container that is not isolated.
    pub networks: BTreeSet<String>,
    /// Those of them without a way out.
    pub internal: BTreeSet<String>,
    /// Ports of the machines that it may use.
    pub machine_ports: BTreeSet<MachinePort>,
    /// `true` if balancers and published ports treat it like any client from outside.
    #[serde(default)]
    pub is_stranger: bool,
}

impl Membership {
    pub fn is_isolated(&self) -> bool {
        !self.networks.is_empty()
    }

    /// Returns `true` if it reaches the internet, the LAN and published ports.
    pub fn has_way_out(&self) -> bool {
        !self.is_isolated() || !self.networks.is_subset(&self.internal)
    }

    /// Returns `true` if it is isolated, and yet counts as its machine at balancers and published ports.
    pub fn passes_for_machine(&self) -> bool {
        self.is_isolated() && self.has_way_out() && !self.is_stranger
    }
}

/// Returns `true` for a name that Docker accepts for a volume, and that needs no quotes anywhere.
pub fn is_network(name: &str) -> bool {
    name.len() <= 128 && crate::wire::data::is_volume(name)
}

/// Returns the value of `--network` in a unit's `docker run`.
pub fn docker_network(file: &UnitFile) -> Option<&str> {
    file.run_line()?.network()
}

/// Returns those of a unit's `published` ports that are open beyond its machine.
pub fn reachable_ports(
    published: &BTreeSet<MachinePort>,
    file: &UnitFile,
) -> BTreeSet<MachinePort> {
    let lists = file.values(SECTION, "Publish").flat_map(str::split_whitespace);
    let local =
        lists.filter(|it| it.parse().is_ok_and(|port| is_on_loopback(port, &file.canonical())));
    published - &local.filter_map(machine_ports).flatten().collect()
}

/// Returns `true` if the text of a unit maps this port on loopback, and on no other address. It looks at all words,
/// since a plain unit may start its container in a shell, or by another program.
pub fn is_on_loopback(port: Opening, unit: &str) -> bool {
    let number = port.to_string().replace("/udp", "");
    let words = unit.split(|letter: char| letter.is_whitespace() || "='\"".contains(letter));
    let mappings = words.filter(|word| word.ends_with("/udp") == port.is_udp);
    let outer = mappings.filter_map(|word| word.rsplit_once(':')?.0.strip_suffix(&number));

    let addresses: Vec<_> = outer.filter(|it| it.is_empty() || it.ends_with(':')).collect();
    !addresses.is_empty() && addresses.iter().all(|it| ["127.0.0.1:", "[::1]:"].contains(it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_port_without_another_mapping_is_on_loopback() {
        let unit = "docker run -p 127.0.0.1:81:80 -p 81:53/udp --publish=[::1]:82:80 -p 182:80 \
                    -p 127.0.0.1:83:80 -p 10.0.0.1:83:80";
        let ports = ["81", "81/udp", "82", "83", "84"];
        let found = ports.map(|port| is_on_loopback(port.parse().unwrap(), unit));
        assert_eq!(found, [true, false, true, false, false]);
    }

    #[test]
    fn port_on_loopback_opens_nothing_of_its_machine() {
        let text = "[Service]\nExecStart=docker run -p 127.0.0.1:81-82:1-2 -p 83:1 a\n[X-Service]\nPublish=81-82 83";
        let published = machine_ports("81-83").unwrap().collect();
        let found = reachable_ports(&published, &UnitFile::parse(text).unwrap());
        assert_eq!(found, machine_ports("83").unwrap().collect());
    }
}
