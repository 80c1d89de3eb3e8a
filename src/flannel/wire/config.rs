//! Configuration of a network: the JSON text at `PREFIX/config`.

use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use crate::wire::Backend;
use crate::wire::fields::Fields;
use crate::wire::range::SubnetRange;
use crate::wire::subnets::Subnets;

/// Smallest and largest MTU that the kernel allows for a tunnel with IPv4.
const MTU_MIN: u32 = 68;
const MTU_MAX: u32 = 65_535;

/// Network of all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkConfig {
    /// IPv4 subnets; `None` for a network without IPv4.
    pub v4: Option<SubnetRange>,
    /// IPv6 subnets.
    pub v6: Option<SubnetRange>,
    /// Data plane.
    pub backend: Backend,
    /// MTU of the path between the nodes; `None` for that of the interface.
    pub mtu: Option<u32>,
}

/// Error of a configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("the text is not valid JSON: {0}")]
    Json(String),
    #[error("`{0}` is missing")]
    Missing(String),
    #[error("`{key}` is {value}: {rule}")]
    Value {
        /// Path of the field, such as `Backend.VNI`.
        key: String,
        value: String,
        /// Rule that the value breaks.
        rule: String,
    },
}

/// Keys and limits of one address family.
struct Family {
    enable: &'static str,
    enabled: bool,
    network: &'static str,
    subnet_len: &'static str,
    min: &'static str,
    max: &'static str,
    /// Longest prefix of the network, which leaves room for four subnets of four addresses.
    network_len_max: u8,
    subnet_len_default: u8,
}

const V4: Family = Family {
    enable: "EnableIPv4",
    enabled: true,
    network: "Network",
    subnet_len: "SubnetLen",
    min: "SubnetMin",
    max: "SubnetMax",
    network_len_max: 28,
    subnet_len_default: 24,
};

const V6: Family = Family {
    enable: "EnableIPv6",
    enabled: false,
    network: "IPv6Network",
    subnet_len: "IPv6SubnetLen",
    min: "IPv6SubnetMin",
    max: "IPv6SubnetMax",
    network_len_max: 124,
    subnet_len_default: 64,
};

impl NetworkConfig {
    /// Parses a configuration.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let fields = Fields::parse(text)?;
        let backend = fields.object("Backend", "Backend.")?;
        let mtu = match &backend {
            Some(backend) => backend.number("MTU", MTU_MAX)?.filter(|mtu| *mtu > 0),
            None => None,
        };
        if let (Some(backend), Some(mtu)) = (&backend, mtu.filter(|mtu| *mtu < MTU_MIN)) {
            return Err(backend.invalid("MTU", mtu, &format!("the minimum is {MTU_MIN}")));
        }
        let v4 = range::<Ipv4Net>(&fields, &V4)?;
        let v6 = range::<Ipv6Net>(&fields, &V6)?;
        if v4.is_none() && v6.is_none() {
            let rule = "then `EnableIPv6` must be `true`";
            return Err(fields.invalid(V4.enable, "false", rule));
        }
        let backend = Backend::of(backend.as_ref())?;
        if v6.is_some() && !backend.has_ipv6() {
            let rule = format!("the backend {} has only IPv4", backend.name());
            return Err(fields.invalid(V6.enable, "true", &rule));
        }
        Ok(Self { v4, v6, backend, mtu })
    }

    /// Returns the ranges of both families.
    pub fn ranges(&self) -> impl Iterator<Item = &SubnetRange> {
        self.v4.iter().chain(&self.v6)
    }

    /// Returns the networks of both families.
    pub fn networks(&self) -> impl Iterator<Item = IpNet> {
        self.ranges().map(|range| range.network)
    }

    /// Returns `true` if a node may have these subnets.
    pub fn allows(&self, subnets: &Subnets) -> bool {
        let allows = |range: Option<&SubnetRange>, subnet: Option<IpNet>| match (range, subnet) {
            (Some(range), Some(subnet)) => range.contains(subnet),
            (None, None) => true,
            _ => false,
        };
        allows(self.v4.as_ref(), subnets.v4.map(IpNet::V4))
            && allows(self.v6.as_ref(), subnets.v6.map(IpNet::V6))
    }
}

fn range<T: std::str::FromStr + Into<IpNet>>(
    fields: &Fields,
    family: &Family,
) -> Result<Option<SubnetRange>, ConfigError> {
    if !fields.flag(family.enable, family.enabled)? {
        return Ok(None);
    }
    let needed = "a network such as `10.42.0.0/16` is needed";
    let network = fields.parsed::<T>(family.network, needed)?;
    let network = network.ok_or_else(|| fields.missing(family.network))?.into().trunc();
    let len = network.prefix_len();
    if len > family.network_len_max {
        let rule =
            format!("the network is too small; the longest prefix is /{}", family.network_len_max);
        return Err(fields.invalid(family.network, network, &rule));
    }
    // Four subnets are the least, as the first one is not used.
    let (shortest, longest) = (len + 2, family.network_len_max + 2);
    let subnet_len = fields.number(family.subnet_len, u8::MAX)?.filter(|len| *len > 0);
    let subnet_len = subnet_len.unwrap_or(family.subnet_len_default.max(shortest));
    if !(shortest..=longest).contains(&subnet_len) {
        let rule = format!("{network} can be split into subnets from /{shortest} to /{longest}");
        return Err(fields.invalid(family.subnet_len, subnet_len, &rule));
    }
    let bound = |key| {
        let Some(ip) = fields.parsed::<IpAddr>(key, "an address is needed")? else {
            return Ok(None);
        };
        if !network.contains(&ip) {
            return Err(fields.invalid(key, ip, &format!("it is not in {network}")));
        }
        let subnet = IpNet::new(ip, subnet_len).ok().filter(|subnet| *subnet == subnet.trunc());
        let rule = format!("no subnet with the prefix /{subnet_len} begins there");
        subnet.map(Some).ok_or_else(|| fields.invalid(key, ip, &rule))
    };
    let (first, last) = ends(network, subnet_len);
    let first = bound(family.min)?.unwrap_or(first);
    let last = bound(family.max)?.unwrap_or(last);
    if last < first {
        let rule = format!("`{}` is {}, which is later", family.min, first.addr());
        return Err(fields.invalid(family.max, last.addr(), &rule));
    }
    Ok(Some(SubnetRange { network, subnet_len, first, last }))
}

/// Returns the second and the last subnet of a network. The address of the first subnet is that of the
/// network, which confuses many programs.
fn ends(network: IpNet, subnet_len: u8) -> (IpNet, IpNet) {
    let at = |ip| IpNet::new(ip, subnet_len).unwrap_or(network).trunc();
    let first = at(network.network());
    let after = match first.broadcast() {
        IpAddr::V4(ip) => IpAddr::V4(std::net::Ipv4Addr::from_bits(ip.to_bits().wrapping_add(1))),
        IpAddr::V6(ip) => IpAddr::V6(std::net::Ipv6Addr::from_bits(ip.to_bits().wrapping_add(1))),
    };
    (at(after), at(network.broadcast()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::backend::{Udp, Vxlan};

    /// Checks the range `FIRST LAST` of a configuration.
    fn check(text: &str, expected: &str) {
        let config = NetworkConfig::parse(text).unwrap();
        let ranges = config.ranges().map(|range| format!("{} {}", range.first, range.last));
        assert_eq!(ranges.collect::<Vec<_>>().join(" "), expected, "{text}");
    }

    /// The ranges are those in `testbed/golden/flannel-0.20.txt`.
    #[test]
    fn range_follows_from_the_network() {
        check(r#"{"Network":"10.42.0.0/16"}"#, "10.42.1.0/24 10.42.255.0/24");
        check(r#"{"Network":"10.42.9.0/24"}"#, "10.42.9.64/26 10.42.9.192/26");
        check(r#"{"Network":"10.42.9.0/28"}"#, "10.42.9.4/30 10.42.9.12/30");
        check(r#"{"Network":"10.42.9.7/24"}"#, "10.42.9.64/26 10.42.9.192/26");
        check(r#"{"Network":"10.0.0.0/8","SubnetLen":20}"#, "10.0.16.0/20 10.255.240.0/20");
        check(
            r#"{"network":"10.42.0.0/16","subnetMin":"10.42.9.0","subnetmax":"10.42.9.0","More":1}"#,
            "10.42.9.0/24 10.42.9.0/24",
        );
        check(
            r#"{"Network":"10.42.0.0/16","EnableIPv6":true,"IPv6Network":"fc00:42::/48","Backend":{"Type":"alloc"}}"#,
            "10.42.1.0/24 10.42.255.0/24 fc00:42:0:1::/64 fc00:42:0:ffff::/64",
        );
        check(
            r#"{"EnableIPv4":false,"EnableIPv6":true,"IPv6Network":"fc00:42::/63","Backend":{"Type":"vxlan"}}"#,
            "fc00:42:0:0:8000::/65 fc00:42:0:1:8000::/65",
        );
    }

    #[test]
    fn invalid_value_is_named_with_its_rule() {
        for (text, expected) in [
            ("nonsense", "the text is not valid JSON: expected ident at line 1 column 2"),
            ("[]", "the text is not valid JSON: it is not an object"),
            ("{}", "`Network` is missing"),
            (r#"{"Network":""}"#, "`Network` is missing"),
            (
                r#"{"Network":"fc00::/64"}"#,
                "`Network` is fc00::/64: a network such as `10.42.0.0/16` is needed",
            ),
            (
                r#"{"Network":"10.42.9.0/29"}"#,
                "`Network` is 10.42.9.0/29: the network is too small; the longest prefix is /28",
            ),
            (
                r#"{"Network":"10.42.0.0/16","SubnetLen":17}"#,
                "`SubnetLen` is 17: 10.42.0.0/16 can be split into subnets from /18 to /30",
            ),
            (
                r#"{"Network":"10.42.0.0/16","SubnetLen":31}"#,
                "`SubnetLen` is 31: 10.42.0.0/16 can be split into subnets from /18 to /30",
            ),
            (
                r#"{"Network":"10.42.0.0/16","SubnetLen":"24"}"#,
                "`SubnetLen` is \"24\": a whole number up to 255 is needed",
            ),
            (
                r#"{"Network":"10.42.0.0/16","SubnetMin":"10.42.9.77"}"#,
                "`SubnetMin` is 10.42.9.77: no subnet with the prefix /24 begins there",
            ),
            (
                r#"{"Network":"10.42.0.0/16","SubnetMax":"10.43.0.0"}"#,
                "`SubnetMax` is 10.43.0.0: it is not in 10.42.0.0/16",
            ),
            (
                r#"{"Network":"10.42.0.0/16","SubnetMin":"10.42.9.0","SubnetMax":"10.42.8.0"}"#,
                "`SubnetMax` is 10.42.8.0: `SubnetMin` is 10.42.9.0, which is later",
            ),
            (
                r#"{"Network":"10.42.0.0/16","EnableIPv6":true,"IPv6Network":"fc00::/48"}"#,
                "`EnableIPv6` is true: the backend udp has only IPv4",
            ),
            (r#"{"EnableIPv4":false}"#, "`EnableIPv4` is false: then `EnableIPv6` must be `true`"),
            (
                r#"{"Network":"10.42.0.0/16","Backend":"vxlan"}"#,
                "`Backend` is \"vxlan\": an object is needed",
            ),
            (r#"{"Network":"10.42.0.0/16","Backend":{}}"#, "`Backend.Type` is missing"),
            (
                r#"{"Network":"10.42.0.0/16","Backend":{"Type":"x"}}"#,
                "`Backend.Type` is x: it must be alloc, extension, host-gw, ipip, udp, vxlan or wireguard",
            ),
            (
                r#"{"Network":"10.42.0.0/16","Backend":{"Type":"gce"}}"#,
                "`Backend.Type` is gce: this backend is not supported yet",
            ),
            (
                r#"{"Network":"10.42.0.0/16","Backend":{"Type":"vxlan","VNI":"7"}}"#,
                "`Backend.VNI` is \"7\": a whole number up to 16777215 is needed",
            ),
            (
                r#"{"Network":"10.42.0.0/16","Backend":{"Type":"wireguard","PSK":"secret"}}"#,
                "`Backend.PSK` is not a key: a key of 32 bytes in base64 is needed, as `wg genpsk` prints it",
            ),
            (
                r#"{"Network":"10.42.0.0/16","Backend":{"Type":"udp","MTU":5}}"#,
                "`Backend.MTU` is 5: the minimum is 68",
            ),
        ] {
            assert_eq!(NetworkConfig::parse(text).unwrap_err().to_string(), expected, "{text}");
        }
    }

    #[test]
    fn backends_have_the_defaults_of_flannel() {
        let backend = |text: &str| {
            let text = format!(r#"{{"Network":"10.42.0.0/16"{text}}}"#);
            NetworkConfig::parse(&text).unwrap().backend
        };
        assert_eq!(
            backend(""),
            Backend::Udp(Udp { port: 8285, encrypt: false, partial_checksums: true })
        );
        let vxlan =
            Vxlan { vni: 1, port: 8472, gbp: false, learning: false, direct_routing: false };
        assert_eq!(backend(r#","Backend":{"Type":"vxlan","Port":0}"#), Backend::Vxlan(vxlan));
        let set = r#","backend":{"Type":"vxlan","VNI":42,"Port":4789,"DirectRouting":true}"#;
        let Backend::Vxlan(set) = backend(set) else { panic!("not vxlan") };
        assert_eq!((set.vni, set.port, set.direct_routing), (42, 4789, true));
    }

    #[test]
    fn subnets_must_fit_the_configuration() {
        let config = NetworkConfig::parse(r#"{"Network":"10.42.0.0/16"}"#).unwrap();
        let allows = |key: &str| config.allows(&key.parse().unwrap());
        assert!(allows("10.42.7.0-24"));
        assert!(!allows("10.42.7.0-25"));
        assert!(!allows("10.42.7.0-24&fc00::-64"));
    }
}
