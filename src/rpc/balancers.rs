//! Addresses that load balancers still use: `/balancers/ID` has a list such as `["10.0.0.5:8080"]`.
//!
//! A balancer lists an instance of a service while it may send requests there, and until the last one has
//! ended. fleet stops a leaving instance when no list has it.

use std::time::Duration;

use crate::keys::{Delete, Expect, Keys, KeysFailure, Read, Write, leaves};
use crate::wire::keys_v2::Code;

/// Directory of the lists.
pub const PREFIX: &str = "/balancers";

/// Time for which the list of a dead balancer stays.
pub const TTL: Duration = Duration::from_secs(15);

/// Returns an address as the lists have it.
pub fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Writes the list of the balancer `id`. An empty list has no key.
pub async fn set(keys: &dyn Keys, id: &str, addresses: &[String]) -> Result<(), KeysFailure> {
    let path = format!("{PREFIX}/{id}");
    let written = if addresses.is_empty() {
        keys.delete(&path, Delete { recursive: false, dir: false, expect: Expect::Anything }).await
    } else {
        keys.put(&path, Write::set(serde_json::json!(addresses).to_string()).with_ttl(TTL)).await
    };
    match written {
        Err(failure) if !failure.is(Code::KeyNotFound) => Err(failure),
        _ => Ok(()),
    }
}

/// Returns `true` if a balancer lists `address`.
pub async fn is_used(keys: &dyn Keys, address: &str) -> Result<bool, KeysFailure> {
    let folder = match keys.get(PREFIX, Read::QUORUM).await {
        Err(failure) if failure.is(Code::KeyNotFound) => None,
        read => read?.event.node,
    };
    let lists = folder.iter().flat_map(leaves);
    let lists = lists.filter_map(|(_, list)| serde_json::from_str::<Vec<String>>(list).ok());
    Ok(lists.flatten().any(|listed| listed == address))
}
