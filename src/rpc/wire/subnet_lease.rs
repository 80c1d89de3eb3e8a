//! flannel's lease of a subnet: the JSON text at `PREFIX/subnets/SUBNET`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Details in which the flannel versions differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// flannel 0.7, which uses the v2 keys.
    V2,
    /// Its successors, which use the v3 keys.
    V3,
}

/// Node that has a subnet. The store refuses a worker's lease with any other field.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Attributes {
    /// IPv4 address at which other nodes reach this one.
    #[serde(rename = "PublicIP")]
    pub public_ip: Option<Ipv4Addr>,
    /// IPv6 address.
    #[serde(rename = "PublicIPv6")]
    pub public_ipv6: Option<Ipv6Addr>,
    /// Backend, or empty for `udp` and `alloc`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub backend_type: String,
    /// Data of the backend for IPv4, such as the hardware address of a VXLAN device.
    pub backend_data: Option<Value>,
    /// Data of the backend for IPv6.
    #[serde(rename = "BackendV6Data")]
    pub backend_v6_data: Option<Value>,
    /// Machine id. flannel does not know it, so two of its machines with one address share a subnet.
    ///
    /// Only the node itself writes its lease. So other programs never drop this field.
    #[serde(rename = "MachineID")]
    pub machine_id: Option<String>,
}

impl Attributes {
    pub fn parse(text: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(text)
    }

    /// Formats a lease as flannel does.
    pub fn to_json(&self, dialect: Dialect) -> String {
        let kind = Some(&self.backend_type).filter(|kind| !kind.is_empty());
        let fields = [
            ("PublicIP", json!(self.public_ip)),
            ("PublicIPv6", json!(self.public_ipv6)),
            ("BackendType", json!(kind)),
            ("BackendData", json!(self.backend_data)),
            ("BackendV6Data", json!(self.backend_v6_data)),
            ("MachineID", json!(self.machine_id)),
        ];
        let is_written = |(name, value): &(&str, Value)| {
            !value.is_null() || (dialect == Dialect::V3 && *name == "PublicIPv6")
        };
        let fields = fields.into_iter().filter(is_written);
        let fields: Vec<_> = fields.map(|(name, value)| format!("\"{name}\":{value}")).collect();
        format!("{{{}}}", fields.join(","))
    }

    /// Returns the public addresses, that of IPv4 first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.public_ip.map(IpAddr::V4).into_iter().chain(self.public_ipv6.map(IpAddr::V6))
    }

    /// Returns the public address of the same family as `like`.
    pub fn address_of_family(&self, like: IpAddr) -> Option<IpAddr> {
        self.addresses().find(|own| own.is_ipv4() == like.is_ipv4())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Leases from `testbed/golden/flannel.txt` and `flannel-0.20.txt`.
    #[test]
    fn lease_is_written_as_flannel_does() {
        for (dialect, text) in [
            (Dialect::V2, r#"{"PublicIP":"192.0.2.12"}"#),
            (
                Dialect::V2,
                r#"{"PublicIP":"192.0.2.12","BackendType":"vxlan","BackendData":{"VtepMAC":"7a:11:22:33:44:55"}}"#,
            ),
            (
                Dialect::V3,
                concat!(
                    r#"{"PublicIP":"192.0.2.12","PublicIPv6":null,"BackendType":"vxlan","BackendData":{"VNI":1,"#,
                    r#""VtepMAC":"7a:11:22:33:44:55"}}"#,
                ),
            ),
            (
                Dialect::V3,
                concat!(
                    r#"{"PublicIP":"192.0.2.11","PublicIPv6":"2001:db8::11","BackendType":"vxlan","#,
                    r#""BackendData":{"VNI":1},"BackendV6Data":{"VNI":1}}"#,
                ),
            ),
            (
                Dialect::V3,
                r#"{"PublicIP":"192.0.2.11","PublicIPv6":null,"BackendType":"extension","BackendData":"data-of-mine"}"#,
            ),
        ] {
            assert_eq!(Attributes::parse(text).unwrap().to_json(dialect), text);
        }
    }

    #[test]
    fn foreign_value_is_refused_and_unknown_fields_are_not() {
        for text in ["nonsense", "", r#"{"PublicIP":"x"}"#] {
            assert!(Attributes::parse(text).is_err(), "{text}");
        }
        assert_eq!(Attributes::parse(r#"{"New":1}"#).unwrap(), Attributes::default());
    }
}
