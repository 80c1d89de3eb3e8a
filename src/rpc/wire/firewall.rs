//! The host firewall of a cluster, as its configs, its settings and the reports of its machines name it.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Most openings of a config or a setting. Each machine's report repeats them.
pub const OPENINGS_MAX: usize = 64;
/// Ports that are always open, for vulcand or for a container that publishes them.
pub const WEB_PORTS: [Opening; 2] = [Opening::tcp(80), Opening::tcp(443)];
/// The store, which demands certificates, WireGuard and DHCP. A machine needs them before anybody knows it.
const JOINING_PORTS: [Opening; 6] = [
    Opening::tcp(2379),
    Opening::tcp(2380),
    Opening::udp(51_820),
    Opening::udp(51_821),
    Opening::udp(68),
    Opening::udp(546),
];
/// Port of sshd, unless a machine has others.
pub const SSH_PORT: u16 = 22;

/// File below `/run` with the openings of this machine's firewall, as a list of JSON. It exists while there is one.
pub const OPENINGS_FILE: &str = "corebox/firewall.json";

/// Ports that a firewall lets through, such as `2222` or `8000-8099/udp from 192.0.2.0/24`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Opening {
    pub first: u16,
    pub last: u16,
    pub is_udp: bool,
    /// Sources that may pass; `None` for all.
    pub from: Option<IpNet>,
}

/// Text that is not an [`Opening`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{}` is not a port such as `5432`, `53/udp` or `8000-8099 from 192.0.2.0/24`", .0.escape_debug())]
pub struct BadOpening(String);

/// Opening with sources for a port that everybody reaches anyway. Its owner would think that it is closed to others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` has no effect, since that port is open to everybody")]
pub struct FutileSources(Opening);

impl Opening {
    /// Returns one port of TCP for all sources.
    pub const fn tcp(port: u16) -> Self {
        Self { first: port, last: port, is_udp: false, from: None }
    }

    /// Returns one port of UDP for all sources.
    pub const fn udp(port: u16) -> Self {
        Self { is_udp: true, ..Self::tcp(port) }
    }

    /// Returns `true` if it has all the ports of another one, for whichever sources.
    pub const fn covers(&self, other: &Self) -> bool {
        self.is_udp == other.is_udp && self.first <= other.first && other.last <= self.last
    }
}

impl FromStr for Opening {
    type Err = BadOpening;

    fn from_str(text: &str) -> Result<Self, BadOpening> {
        parse(&text.to_ascii_lowercase()).ok_or_else(|| BadOpening(text.trim().to_owned()))
    }
}

fn parse(text: &str) -> Option<Opening> {
    let network = |text: &str| text.parse().ok().or(text.parse::<IpAddr>().ok().map(IpNet::from));
    let (ports, from) = match text.split_whitespace().collect::<Vec<_>>()[..] {
        [ports] => (ports, None),
        [ports, "from", sources] => (ports, Some(network(sources)?.trunc())),
        _ => return None,
    };

    let (range, protocol) = ports.split_once('/').unwrap_or((ports, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let (first, last, is_udp) = (first.parse().ok()?, last.parse().ok()?, protocol == "udp");
    let is_valid = (1..=last).contains(&first) && (is_udp || protocol == "tcp");
    is_valid.then_some(Opening { first, last, is_udp, from })
}

impl fmt::Display for Opening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.first)?;
        if self.last != self.first {
            write!(f, "-{}", self.last)?;
        }
        if self.is_udp {
            f.write_str("/udp")?;
        }
        self.from.map_or(Ok(()), |sources| write!(f, " from {sources}"))
    }
}

impl TryFrom<String> for Opening {
    type Error = BadOpening;

    fn try_from(text: String) -> Result<Self, BadOpening> {
        text.parse()
    }
}

impl From<Opening> for String {
    fn from(opening: Opening) -> Self {
        opening.to_string()
    }
}

/// Returns openings as `corebox cluster set` takes them.
pub fn listed(openings: &[Opening]) -> String {
    openings.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Returns the ports that a firewall opens to all, if sshd has these.
pub fn system_ports(ssh: impl IntoIterator<Item = u16>) -> Vec<Opening> {
    ssh.into_iter().map(Opening::tcp).chain(WEB_PORTS).chain(JOINING_PORTS).collect()
}

/// Returns `true` if everybody reaches a published port behind a firewall with these openings, or without one.
pub fn is_open_to_all(port: Opening, open: Option<&[Opening]>) -> bool {
    open.is_none_or(|open| {
        WEB_PORTS.iter().chain(open).any(|it| it.from.is_none() && it.covers(&port))
    })
}

/// Checks that the sources of each opening have an effect. `further` are open to all, beside the system's own ports.
pub fn check_sources(open: &[Opening], further: &[Opening]) -> Result<(), FutileSources> {
    let always = [&system_ports([SSH_PORT]), further].concat();
    let for_all = || always.iter().chain(open).filter(|it| it.from.is_none());

    let mut limited = open.iter().filter(|entry| entry.from.is_some());
    let futile = limited.find(|entry| for_all().any(|it| it.covers(entry)));
    futile.map_or(Ok(()), |entry| Err(FutileSources(*entry)))
}

/// Wish of a cluster for the firewalls of its machines.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Firewall {
    /// The config of each machine decides.
    #[default]
    AsConfigured,
    Off,
    /// It is on, and these ports are open beside the system's own.
    On(Vec<Opening>),
}

/// Value of the setting `firewall`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FirewallSetting {
    pub lasting: Firewall,
    /// Openings that each machine tries for a minute, until the owner's command makes them last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trial: Option<Vec<Opening>>,
}

/// Port of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MachinePort {
    pub number: u16,
    pub is_udp: bool,
}

impl MachinePort {
    pub const fn tcp(number: u16) -> Self {
        Self { number, is_udp: false }
    }
}

impl From<MachinePort> for Opening {
    fn from(MachinePort { number, is_udp }: MachinePort) -> Self {
        Self { is_udp, ..Self::tcp(number) }
    }
}

impl fmt::Display for MachinePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.number, if self.is_udp { "/udp" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn usual_spellings_are_read_and_slips_are_refused() {
        for (typed, shown) in [
            (" 22/TCP ", "22"),
            ("53/udp  from 192.0.2.7", "53/udp from 192.0.2.7/32"),
            ("1-65535 from 2001:db8::1/32", "1-65535 from 2001:db8::/32"),
        ] {
            assert_eq!(typed.parse::<Opening>().unwrap().to_string(), shown);
        }
        for slip in ["", "0", "65536", "9-8", "80:80", "ssh", "1/sctp", "1 from", "1 from a", "1 2"]
        {
            assert!(slip.parse::<Opening>().is_err(), "{slip}");
        }
    }

    #[test]
    fn sources_are_refused_for_a_port_that_everybody_reaches() {
        let is_taken = |list: &str| {
            let open: Vec<_> = list.split(',').map(|it| it.parse().unwrap()).collect();
            check_sources(&open, &[]).is_ok()
        };
        for list in ["22", "1-65535 from 10.0.0.0/8", "443/udp from 192.0.2.7"] {
            assert!(is_taken(list), "{list}");
        }
        for list in ["22 from 192.0.2.7", "2379 from 192.0.2.7", "20-30,25 from 192.0.2.7"] {
            assert!(!is_taken(list), "{list}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default()
        })]
        #[test]
        fn accepted_text_is_shown_as_the_same_opening(
            text in "[+0-9]{0,5}(-[0-9]{0,5})?(/[udtcp]{3})?( from [0-9a-f.:/;]{0,12})?\\PC?"
        ) {
            if let Ok(opening) = text.parse::<Opening>() {
                prop_assert_eq!(opening.to_string().parse(), Ok(opening));
            }
        }
    }
}
