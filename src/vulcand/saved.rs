//! The file with the last configuration, for a start without the store.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::config::{Config, Source};
use crate::settings::Settings;
use crate::wire::json;
use crate::wire::seal::SealKey;
use base::durable_file::{self, Attributes};
use base::env_file;
use base::exit::chain;
use rpc::wire::isolation::ROUTED_FILE;
use rpc::wire::services::Entry;

const FORMAT: u32 = 1;
/// Files that flanneld writes once it routes the container network, and the range of isolated containers.
const SUBNET_FILE: &str = "/run/flannel/subnet.env";

/// Values by their paths below their directories.
#[derive(Serialize, Deserialize)]
pub(crate) struct Saved {
    format: u32,
    /// Directory of `keys` in the store.
    prefix: String,
    pub(crate) keys: BTreeMap<String, String>,
    pub(crate) services: BTreeMap<String, String>,
    #[serde(default)]
    pub(crate) routes: BTreeMap<String, String>,
    /// The cluster's seal key, unless the command line has one.
    #[serde(default)]
    pub(crate) seal_key: Option<String>,
    /// The container network, as `ADDRESS/BITS`, if this machine had one.
    #[serde(default)]
    network: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    isolated: Option<String>,
}

impl Saved {
    pub(crate) fn of(config: &Config, settings: &Settings) -> Self {
        let [keys, services, routes] =
            [Source::Keys, Source::Services, Source::Routes].map(|source| config.values(source));
        let seal_key = config.seal_key().filter(|_| settings.seal_key.is_none()).map(SealKey::text);
        let (prefix, [network, isolated]) = (settings.prefix.clone(), container_networks());
        Self { format: FORMAT, prefix, keys, services, routes, seal_key, network, isolated }
    }

    /// Drops the instances in a container network that is not there, as after a boot without the store. Their packets
    /// would go to the default route, and the requests would hang.
    fn drop_unreachable(&mut self, present: &[Option<String>; 2]) {
        let saved = [self.network.clone(), self.isolated.clone()].into_iter().zip(present);
        for lost in saved.filter_map(|(network, present)| network.filter(|_| present.is_none())) {
            self.drop_within(&lost);
        }
    }

    fn drop_within(&mut self, network: &str) {
        let Some((first, bits)) = network.split_once('/') else { return };
        let (Ok(first), Ok(bits)) = (first.parse::<Ipv4Addr>(), bits.parse::<u32>()) else {
            return;
        };

        self.services.retain(|_, text| {
            let host = serde_json::from_str(text).ok().and_then(|it: Entry| it.host.parse().ok());
            host.is_none_or(|host: Ipv4Addr| {
                (host.to_bits() ^ first.to_bits()).leading_zeros() < bits
            })
        });
    }

    /// Reads the file, if there is one for this directory.
    pub(crate) fn read(path: &Path, prefix: &str) -> io::Result<Option<Self>> {
        let mut saved: Self = match std::fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => serde_json::from_slice(&read?)?,
        };
        if saved.format != FORMAT {
            return Err(io::Error::other(format!("its format {} is unknown", saved.format)));
        }
        saved.drop_unreachable(&container_networks());
        Ok(Some(saved).filter(|saved| saved.prefix == prefix))
    }

    /// Replaces the file. Only its owner may read it, since it has passwords and keys.
    pub(crate) fn write(&self, path: &Path) {
        let written =
            durable_file::replace(path, json::text(self).as_bytes(), Attributes::mode(0o600));
        if let Err(error) = written {
            tracing::warn!(why = chain(&error), "configuration not saved");
        }
    }
}

fn container_networks() -> [Option<String>; 2] {
    let network =
        |file: PathBuf| env_file::parse(&std::fs::read(file).ok()?).remove("FLANNEL_NETWORK");
    [SUBNET_FILE.into(), Path::new(SUBNET_FILE).with_file_name(ROUTED_FILE)].map(network)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn containers_are_dropped_only_while_their_network_is_down() {
        let entry = |host: &str| json!(Entry { host: host.into(), ..Entry::default() }).to_string();
        let services = json!({"a/1": entry("10.244.7.2"), "a/2": entry("10.245.0.1"), "a/3": entry("198.19.7.1")});
        let saved = json!({"format": 1, "prefix": "", "keys": {}, "services": services, "network": "10.244.0.0/16", "isolated": "198.19.0.0/16"});
        let mut saved: Saved = serde_json::from_value(saved).unwrap();

        saved.drop_unreachable(&[saved.network.clone(), saved.isolated.clone()]);
        assert_eq!(saved.services.len(), 3);
        saved.drop_unreachable(&[None, None]);
        assert_eq!(saved.services.keys().collect::<Vec<_>>(), ["a/2"]);
    }
}
