//! `metadata/v1.json` of DigitalOcean.

use super::{BadMetadata, Metadata, facts, keys, list, object, text};
use crate::wire::cloud_config::substitute::Addresses;

/// Parses the metadata.
pub fn metadata(json: &[u8]) -> Result<Metadata, BadMetadata> {
    let droplet = object(json, "DigitalOcean")?;
    // First address of the family among the interfaces of a kind.
    let address = |kind: &str, family: &str| {
        let interfaces = list(&droplet, &format!("/interfaces/{kind}"));
        let pointer = format!("/{family}/ip_address");
        let mut addresses = interfaces.iter().map(|interface| text(interface, &pointer));
        addresses.find(|address| !address.is_empty()).unwrap_or_default()
    };
    let ssh_keys = list(&droplet, "/public_keys").iter().filter_map(|key| key.as_str());
    Ok(Metadata {
        hostname: text(&droplet, "/hostname"),
        ssh_keys: keys(ssh_keys),
        withdrawn_keys: Vec::new(),
        addresses: Addresses {
            private_ipv4: address("private", "ipv4"),
            private_ipv6: address("private", "ipv6"),
            public_ipv4: address("public", "ipv4"),
            public_ipv6: address("public", "ipv6"),
        },
        facts: facts(
            &droplet,
            &[
                ("REGION", "/region"),
                ("IPV4_ANCHOR_0", "/interfaces/public/0/anchor_ipv4/ip_address"),
            ],
        ),
        is_partial: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_has_a_name_keys_and_addresses() {
        // Example of DigitalOcean's metadata API reference.
        let json = br#"{"droplet_id": 2756294, "hostname": "sample-droplet",
            "public_keys": ["ssh-rsa AAAA sammy@one", "ssh-rsa BBBB sammy@two"],
            "region": "nyc3", "interfaces": {
              "private": [{"ipv4": {"ip_address": "10.132.255.113", "netmask": "255.255.0.0",
                "gateway": "10.132.0.1"}, "mac": "04:01:2a:0f:2a:02", "type": "private"}],
              "public": [{"ipv4": {"ip_address": "192.0.2.70", "netmask": "255.255.255.0",
                "gateway": "192.0.2.1"}, "ipv6": {"ip_address": "2001:db8::b003", "cidr": 64,
                "gateway": "2001:db8::1"}, "mac": "04:01:2a:0f:2a:01", "type": "public"}]},
            "dns": {"nameservers": ["2001:db8::8844", "192.0.2.8"]}}"#;
        let read = metadata(json).unwrap();
        assert_eq!(read.hostname, "sample-droplet");
        assert_eq!(read.ssh_keys, ["ssh-rsa AAAA sammy@one", "ssh-rsa BBBB sammy@two"]);
        let expected = Addresses {
            private_ipv4: "10.132.255.113".to_owned(),
            private_ipv6: String::new(),
            public_ipv4: "192.0.2.70".to_owned(),
            public_ipv6: "2001:db8::b003".to_owned(),
        };
        assert_eq!(read.addresses, expected);
    }

    #[test]
    fn empty_metadata_is_accepted() {
        assert_eq!(metadata(b"{}").unwrap(), Metadata::default());
        let odd = br#"{"interfaces": {"public": [], "private": {"a": 1}}, "public_keys": "x"}"#;
        assert_eq!(metadata(odd).unwrap(), Metadata::default());
        assert!(metadata(b"").is_err());
    }
}
