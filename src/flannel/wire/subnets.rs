//! Subnets of a node, and their key in the store, such as `10.42.7.0-24&fc00:42:0:7::-64`.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// Subnets of one node. At least one is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subnets {
    /// IPv4 subnet.
    pub v4: Option<Ipv4Net>,
    /// IPv6 subnet.
    pub v6: Option<Ipv6Net>,
}

/// Error for a key that names no subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it is not a subnet such as `10.42.7.0-24`")]
pub struct BadSubnets;

impl Subnets {
    /// Returns the subnets of both families.
    pub fn iter(&self) -> impl Iterator<Item = IpNet> + use<> {
        self.v4.map(IpNet::V4).into_iter().chain(self.v6.map(IpNet::V6))
    }

    /// Returns `true` if an address is in both.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.iter().any(|one| other.iter().any(|other| overlap(one, other)))
    }

    /// Returns the subnet of the same family as `like`.
    pub fn of_family(&self, like: IpAddr) -> Option<IpNet> {
        self.iter().find(|subnet| subnet.addr().is_ipv4() == like.is_ipv4())
    }
}

/// Returns `true` if an address is in both networks.
pub fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}

impl From<IpNet> for Subnets {
    fn from(subnet: IpNet) -> Self {
        match subnet {
            IpNet::V4(v4) => Self { v4: Some(v4), v6: None },
            IpNet::V6(v6) => Self { v4: None, v6: Some(v6) },
        }
    }
}

/// Formats the last part of the key. A node without IPv4 has the subnet `0.0.0.0-0`.
impl fmt::Display for Subnets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (ip, len) =
            self.v4.map_or((Ipv4Addr::UNSPECIFIED, 0), |v4| (v4.addr(), v4.prefix_len()));
        write!(f, "{ip}-{len}")?;
        let Some(v6) = self.v6 else { return Ok(()) };
        write!(f, "&{}-{}", v6.addr(), v6.prefix_len())
    }
}

impl FromStr for Subnets {
    type Err = BadSubnets;

    fn from_str(key: &str) -> Result<Self, BadSubnets> {
        fn subnet<T: FromStr>(text: &str) -> Result<T, BadSubnets> {
            text.replacen('-', "/", 1).parse().map_err(|_| BadSubnets)
        }
        let (v4, v6) = match key.split_once('&') {
            Some((v4, v6)) => (v4, Some(subnet::<Ipv6Net>(v6)?)),
            None => (key, None),
        };
        let v4 = Some(subnet::<Ipv4Net>(v4)?).filter(|v4| v4.prefix_len() > 0);
        // An address within the subnet, such as `10.42.3.7-24`, would hide the key of the subnet itself.
        let is_whole = v4.is_none_or(|v4| v4 == v4.trunc()) && v6.is_none_or(|v6| v6 == v6.trunc());
        if is_whole && (v4.is_some() || v6.is_some()) {
            Ok(Self { v4, v6 })
        } else {
            Err(BadSubnets)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_read_and_written() {
        for key in ["10.42.7.0-24", "10.42.7.0-24&fc00:42:0:7::-64", "0.0.0.0-0&fc00:42:0:7::-64"] {
            assert_eq!(key.parse::<Subnets>().unwrap().to_string(), key);
        }
        let subnets: Subnets = "10.42.7.0-24&fc00:42:0:7::-64".parse().unwrap();
        let shown: Vec<_> = subnets.iter().map(|subnet| subnet.to_string()).collect();
        assert_eq!(shown, ["10.42.7.0/24", "fc00:42:0:7::/64"]);
    }

    #[test]
    fn foreign_key_is_refused() {
        for key in
            ["", "x", "10.42.7.0", "10.42.7.0-33", "10.42.3.7-24", "0.0.0.0-0", "10.42.7.0-24&x"]
        {
            assert_eq!(key.parse::<Subnets>(), Err(BadSubnets), "{key}");
        }
    }
}
