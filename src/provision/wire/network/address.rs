//! Parsers for addresses, prefixes and names in network data.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::error::Mistake;

/// Longest interface name in bytes: `IFNAMSIZ` of the kernel without the trailing NUL.
const NAME_BYTES_MAX: usize = 15;

/// Longest domain in bytes (RFC 1035).
const DOMAIN_BYTES_MAX: usize = 253;

/// IP address with its prefix length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cidr {
    address: IpAddr,
    prefix: u8,
}

impl Cidr {
    /// Parses `ADDRESS/PREFIX`, `ADDRESS/NETMASK`, or an address with a separate netmask.
    pub(super) fn parse(text: &str, netmask: Option<&str>) -> Result<Self, Mistake> {
        let (address, own) = match text.split_once('/') {
            Some((address, prefix)) => (address, Some(prefix)),
            None => (text, None),
        };
        let address = ip(address)?;
        let netmask = own.or(netmask).ok_or(Mistake::Missing("the netmask"))?;
        Ok(Self { address, prefix: prefix(netmask, address)? })
    }

    pub(super) fn address(self) -> IpAddr {
        self.address
    }

    /// Returns the prefix of this address alone.
    pub(super) fn host(address: IpAddr) -> Self {
        Self { address, prefix: bits(address) }
    }

    /// Returns the default route's prefix for the family of `like`.
    pub(super) fn default_route(like: IpAddr) -> Self {
        let address = match like {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        Self { address, prefix: 0 }
    }

    /// Returns the network address: the host bits are zero.
    pub(super) fn network(self) -> Self {
        let host_bits = u32::from(bits(self.address) - self.prefix);
        let address = match self.address {
            IpAddr::V4(address) => {
                let mask = u32::MAX.checked_shl(host_bits).unwrap_or(0);
                Ipv4Addr::from_bits(address.to_bits() & mask).into()
            }
            IpAddr::V6(address) => {
                let mask = u128::MAX.checked_shl(host_bits).unwrap_or(0);
                Ipv6Addr::from_bits(address.to_bits() & mask).into()
            }
        };
        Self { address, ..self }
    }

    /// Returns `true` if an address belongs to the same network.
    pub(super) fn contains(self, address: IpAddr) -> bool {
        self.address.is_ipv4() == address.is_ipv4()
            && Self { address, ..self }.network() == self.network()
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

const fn bits(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(_) => 32,
        IpAddr::V6(_) => 128,
    }
}

/// Parses an IP address.
pub(super) fn ip(text: &str) -> Result<IpAddr, Mistake> {
    text.parse().map_err(|_| Mistake::value(text, "an IP address"))
}

/// Parses a netmask of `address`: a prefix length or an address.
fn prefix(netmask: &str, address: IpAddr) -> Result<u8, Mistake> {
    let wrong = || Mistake::value(netmask, "a netmask");
    if let Ok(length) = netmask.parse::<u8>() {
        return if length <= bits(address) { Ok(length) } else { Err(wrong()) };
    }
    let (ones, zeros) = match (netmask.parse(), address) {
        (Ok(IpAddr::V4(mask)), IpAddr::V4(_)) => {
            (mask.to_bits().leading_ones(), mask.to_bits().trailing_zeros())
        }
        (Ok(IpAddr::V6(mask)), IpAddr::V6(_)) => {
            (mask.to_bits().leading_ones(), mask.to_bits().trailing_zeros())
        }
        _ => return Err(wrong()),
    };
    let length = u8::try_from(ones).map_err(|_| wrong())?;
    if ones + zeros == u32::from(bits(address)) { Ok(length) } else { Err(wrong()) }
}

/// MAC address of an Ethernet interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mac([u8; 6]);

impl Mac {
    /// Parses six hexadecimal bytes, separated by colons or hyphens.
    pub(super) fn parse(text: &str) -> Result<Self, Mistake> {
        let wrong = || Mistake::value(text, "a MAC address");
        let mut parts = text.split([':', '-']);
        let mut bytes = [0; 6];
        for byte in &mut bytes {
            let part = parts.next().filter(|part| (1..=2).contains(&part.len()));
            // `from_str_radix` would accept a sign.
            let part = part.filter(|part| part.bytes().all(|digit| digit.is_ascii_hexdigit()));
            *byte = part.and_then(|part| u8::from_str_radix(part, 16).ok()).ok_or_else(wrong)?;
        }
        if parts.next().is_some() { Err(wrong()) } else { Ok(Self(bytes)) }
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// Parses an interface name. It becomes part of a file name and of a list of patterns.
pub(super) fn name(text: &str) -> Result<String, Mistake> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "._-@+".contains(c);
    let is_name = text.len() <= NAME_BYTES_MAX
        && text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
        && text.chars().all(fits);
    if is_name {
        Ok(text.to_owned())
    } else {
        Err(Mistake::value(text, "the name of an interface"))
    }
}

/// Parses a domain of the search list.
pub(super) fn domain(text: &str) -> Result<String, Mistake> {
    let fits = |c: char| c.is_alphanumeric() || "._-".contains(c);
    if !text.is_empty() && text.len() <= DOMAIN_BYTES_MAX && text.chars().all(fits) {
        Ok(text.to_owned())
    } else {
        Err(Mistake::value(text, "a domain"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn netmask_is_a_number_or_an_address() {
        for (address, netmask, read) in [
            ("192.0.2.7", Some("24"), Some("192.0.2.7/24")),
            ("192.0.2.7", Some("255.255.255.0"), Some("192.0.2.7/24")),
            ("192.0.2.7/255.255.255.255", None, Some("192.0.2.7/32")),
            ("192.0.2.7/25", Some("255.0.0.0"), Some("192.0.2.7/25")),
            ("0.0.0.0", Some("0.0.0.0"), Some("0.0.0.0/0")),
            ("2001:db8::1", Some("64"), Some("2001:db8::1/64")),
            ("2001:db8::1", Some("ffff:ffff::"), Some("2001:db8::1/32")),
            ("::", Some("::"), Some("::/0")),
            ("192.0.2.7", None, None),
            ("192.0.2.7", Some("33"), None),
            ("192.0.2.7", Some("255.0.255.0"), None),
            ("192.0.2.7", Some("ffff::"), None),
            ("2001:db8::1", Some("129"), None),
            ("192.0.2.256", Some("24"), None),
            ("192.0.2.7/", None, None),
        ] {
            let cidr = Cidr::parse(address, netmask).ok().map(|cidr| cidr.to_string());
            assert_eq!(cidr.as_deref(), read, "{address} {netmask:?}");
        }
    }

    #[test]
    fn network_address_has_no_host_bits() {
        for (address, network) in [
            ("10.1.2.3/8", "10.0.0.0/8"),
            ("10.1.2.3/0", "0.0.0.0/0"),
            ("10.1.2.3/32", "10.1.2.3/32"),
            ("2001:db8::1/32", "2001:db8::/32"),
            ("2001:db8::1/0", "::/0"),
        ] {
            assert_eq!(Cidr::parse(address, None).unwrap().network().to_string(), network);
        }
        let own = Cidr::parse("192.0.2.7/24", None).unwrap();
        assert!(own.contains(ip("192.0.2.1").unwrap()));
        assert!(!own.contains(ip("192.0.3.1").unwrap()));
        assert!(!own.contains(ip("::1").unwrap()));
    }

    #[test]
    fn mac_address_has_six_bytes() {
        for good in ["00:1A:2b:3c:4d:5e", "00-1a-2b-3c-4d-5e", "0:1a:2b:3c:4d:5e"] {
            assert_eq!(Mac::parse(good).unwrap().to_string(), "00:1a:2b:3c:4d:5e");
        }
        for bad in
            ["", "00:1a:2b:3c:4d", "00:1a:2b:3c:4d:5e:6f", "00:1a:2b:3c:4d:5g", "+1:0:0:0:0:0"]
        {
            assert!(Mac::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn interface_name_fits_into_a_file_name() {
        for good in ["eth0", "bond0.101", "enp0s31f6", "_a-b@c+d", "fifteen-letters"] {
            assert_eq!(name(good).unwrap(), good);
        }
        for bad in ["", ".", "..", "a/b", "a b", "a\nb", "eth*", "sixteen-letters0", "!eth0"] {
            assert!(name(bad).is_err(), "{bad}");
        }
    }
}
