//! Metadata of Hetzner Cloud, which is YAML.

use serde_json::Value;

use super::{Metadata, facts, list, no_cloud, text};
use crate::wire::cloud_config::content::decode;

/// Reads the document `metadata`, and the list `metadata/private-networks`.
pub fn metadata(server: &Value, networks: &Value) -> Metadata {
    let mut metadata = no_cloud::metadata(server);
    let subnets = list(server, "/network-config/config/0/subnets").iter();
    let ipv6 = subnets.map(|subnet| text(subnet, "/address")).find(|address| address.contains(':'));
    let addresses = &mut metadata.addresses;
    ipv6.unwrap_or_default()
        .split('/')
        .next()
        .unwrap_or_default()
        .clone_into(&mut addresses.public_ipv6);
    addresses.public_ipv4 = text(server, "/public-ipv4");
    addresses.private_ipv4 = text(networks, "/0/ip");
    let names = [
        ("INSTANCE_ID", "/instance-id"),
        ("REGION", "/region"),
        ("AVAILABILITY_ZONE", "/availability-zone"),
    ];
    Metadata { facts: facts(server, &names), ..metadata }
}

/// Decodes user-data. The service takes only text, so people encode what they have compressed.
pub fn user_data(given: Vec<u8>) -> Vec<u8> {
    decode(given.clone(), "base64").unwrap_or(given)
}
