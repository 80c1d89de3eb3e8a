//! Parser for the network data in DigitalOcean's metadata.

use serde_json::Value;

use super::address::{Cidr, Mac, ip};
use super::error::NetworkError;
use super::interface::{Interface, Network, Setup};
use super::links::{Links, add_gateway};
use super::part::Part;

pub(super) fn parse(json: &Value) -> Result<Network, NetworkError> {
    let droplet = Part::new("droplet", json);
    let mut links = Links::default();
    for (role, cards) in droplet.get("interfaces").entries() {
        for card in cards.elements() {
            let mut setup =
                Setup { dns: droplet.get("dns").get("nameservers").each(ip)?, ..Setup::default() };
            // A reserved address of the account leads to the anchor, which has no route of its own.
            for kind in ["ipv4", "ipv6", "anchor_ipv4"] {
                let block = card.get(kind);
                let netmask = block.first(&["netmask", "cidr"]).scalar();
                setup.addresses.extend(
                    block.read("ip_address", |text| Cidr::parse(text, netmask.as_deref()))?,
                );
                if role == "public" && kind != "anchor_ipv4" {
                    add_gateway(&mut setup, &block.get("gateway"))?;
                }
            }
            let mac = card.read("mac", Mac::parse)?;
            links.add(&card, "", Interface { mac, setup, ..Interface::default() }, Vec::new())?;
        }
    }
    links.finish(&droplet)
}
