//! The range of isolated containers in the store: its first use, and the networks that cannot carry it.

use std::net::Ipv4Addr;
use std::time::Duration;

use ipnet::Ipv4Net;
use serde_json::Value;
use tokio::time::sleep;

use crate::daemon::registry::RegistryClient;
use rpc::document;
use rpc::keys::{Expect, Keys, KeysFailure, Write};
use rpc::wire::isolation::{BACKENDS, DEFAULT_RANGE, RANGE_KEY, parse_range, part_of};
use rpc::wire::prefixes::NETWORK;

/// Interval between two looks for an isolated unit.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time after which the key is written again, if it is gone.
const REFRESH_INTERVAL: Duration = Duration::from_mins(1);

/// Creates the key while `machine` leads a cluster with an isolated unit. Never returns.
pub async fn announce(registry: RegistryClient, machine: String) {
    let (view, keys) = (registry.view(), registry.keys());
    loop {
        sleep(INTERVAL).await;
        let is_needed = view.is_led_by(&machine)
            && view.read(|cluster| cluster.units().any(|unit| unit.is_isolated()));
        if !is_needed {
            continue;
        }

        let write = Write::set(DEFAULT_RANGE.to_string()).expecting(Expect::Absent);
        match keys.put(RANGE_KEY, write).await {
            Err(why) if !why.is_conflict() => tracing::debug!(%why, "range not written; retrying"),
            Ok(_) | Err(_) => sleep(REFRESH_INTERVAL).await,
        }
    }
}

/// Returns the reason why the cluster's network cannot carry isolated containers.
pub async fn obstacle(keys: &dyn Keys) -> Result<Option<String>, KeysFailure> {
    let config = document::read(keys, &format!("{NETWORK}/config")).await?.map(|(text, _)| text);
    let range = document::read(keys, RANGE_KEY).await?.map(|(text, _)| text);
    let leases = document::list(keys, &format!("{NETWORK}/subnets")).await?;
    let leases: Vec<_> =
        leases.into_iter().map(|(name, node)| (name, node.value.unwrap_or_default())).collect();

    Ok(check(config.as_deref(), range.as_deref(), &leases).err())
}

/// `leases` has the name and the value of each.
fn check(
    config: Option<&str>,
    range: Option<&str>,
    leases: &[(String, String)],
) -> Result<(), String> {
    // flannel takes the names of fields in any case.
    let json = |text: &str| serde_json::from_str::<Value>(&text.to_lowercase()).unwrap_or_default();
    let config = json(config.unwrap_or_default());
    let network = config["network"].as_str().and_then(|text| text.parse::<Ipv4Net>().ok());
    let network = network
        .ok_or_else(|| format!("isolation needs flanneld, with an IPv4 network in `{NETWORK}`"))?
        .trunc();

    let backend = config["backend"]["type"].as_str().unwrap_or("udp");
    if !BACKENDS.contains(&backend) {
        let known = BACKENDS.join(", ");
        return Err(format!("flannel's backend is {backend}, and isolation needs one of {known}"));
    }

    let hint = format!("choose another range, as by `etcdctl set {RANGE_KEY} 100.64.0.0/12`");
    let range = range.map_or(Some(DEFAULT_RANGE), parse_range);
    let range = range.ok_or_else(|| format!("`{RANGE_KEY}` is no range from /8 to /23; {hint}"))?;
    if range.contains(&network) || network.contains(&range) {
        return Err(format!("the isolated range {range} overlaps flannel's network; {hint}"));
    }

    for (name, value) in leases {
        let subnet = name.split('&').next().unwrap_or_default().replace('-', "/").parse().ok();
        let machine =
            json(value)["publicip"].as_str().and_then(|text| text.parse::<Ipv4Addr>().ok());
        let Some((subnet, machine)) = subnet.filter(|it| network.contains(it)).zip(machine) else {
            continue;
        };

        if range.contains(&machine) {
            return Err(format!("the machine {machine} is in the isolated range {range}; {hint}"));
        }
        if part_of(range, network, subnet).is_none() {
            return Err(format!("{range} has no addresses left for the machine {machine}; {hint}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_that_cannot_carry_the_range_is_named() {
        let vxlan = r#"{"Network": "10.0.0.0/8", "Backend": {"Type": "VXLAN"}}"#;
        let lease = |name: &str| [(name.to_owned(), r#"{"PublicIP": "192.0.2.1"}"#.to_owned())];

        for (config, range, subnet, expected) in [
            (Some(vxlan), None, "10.0.7.0-24&fc00::-64", ""),
            (Some(vxlan), Some("100.64.0.0/12"), "10.1.7.0-24", ""),
            (Some(vxlan), None, "10.1.7.0-24", "no addresses left for the machine 192.0.2.1"),
            (Some(vxlan), Some("10.9.0.0/16"), "10.0.7.0-24", "overlaps"),
            (Some(vxlan), Some("192.0.0.0/16"), "10.0.7.0-24", "192.0.2.1 is in the isolated"),
            (Some(vxlan), Some("large"), "10.0.7.0-24", "is no range"),
            (Some(r#"{"Network": "10.0.0.0/8"}"#), None, "", "backend is udp"),
            (None, None, "", "needs flanneld"),
        ] {
            let why = check(config, range, &lease(subnet)).err().unwrap_or_default();
            assert!(why.contains(expected) && why.is_empty() == expected.is_empty(), "{why}");
        }
    }
}
