//! Turns the section `kubernetes` into an extension, files and units. Pure.
//!
//! All that depends on the running machine is left to the `kubernetes` crate.

use serde_json::json;

use super::cluster_tls::{file, hosts, set};
use crate::wire::cloud_config::config::{CloudConfig, FILE_MODE, Unit, WriteFile};
use crate::wire::cloud_config::substitute::Addresses;
use crate::wire::kubernetes::{Kubernetes, POD_NETWORK, SECRETS, SETTINGS, Secrets, Section};
use base::net::tls::Secret;
use rpc::wire::trust::fingerprint;

/// Unit that starts the agent. Stopping it stops all Kubernetes units.
const TARGET: &str = "kubernetes.target";
/// Units of the store. Without one of them in the config, the section starts the first.
pub(super) const STORES: [&str; 3] = ["etcd2.service", "etcd.service", "etcd-member.service"];

/// Adds what the section stands for. An unusable one still starts the store, whose cluster counts on this member.
/// A machine without a `secret` joins by a token.
pub(super) fn expand(
    config: &mut CloudConfig,
    secret: Option<&str>,
    hostname: &str,
    addresses: &Addresses,
) {
    let wish = config.coreos.kubernetes.clone();
    if wish != Kubernetes::Absent && secret.is_some() {
        start(config, &STORES);
    }
    let Kubernetes::Given(section) = wish else { return };
    let Section { extension, former_secret, mut settings } = *section;
    config.coreos.extensions.push(extension);
    let known = [&addresses.private_ipv4, &addresses.public_ipv4];
    let own = config.coreos.own_address.filter(|own| own.is_local).map(|own| own.ip);
    settings.address =
        settings.address.or(own).or(known.iter().find_map(|address| address.parse().ok()));
    settings.names.extend(hosts(&config.coreos, hostname, addresses));
    settings.has_token = secret.is_none();
    let mut files = Vec::new();
    if let Some(secret) = secret {
        let secrets =
            match config.coreos.former_tls_secret.as_deref().filter(|former| *former != secret) {
                Some(former) => Secrets {
                    rotation: fingerprint(&Secret::new(secret)).ok(),
                    ..Secrets::of(secret, Some(former))
                },
                None => Secrets::of(secret, former_secret.as_deref()),
            };
        files.push(file(SECRETS, format!("{:#}\n", json!(secrets)), "", 0o600));
    }
    files.push(file(SETTINGS, format!("{:#}\n", json!(settings)), "", 0o600));
    if settings.has_flannel {
        if secret.is_some() {
            let network = settings.pod_network.unwrap_or_else(|| POD_NETWORK.to_string());
            let network = json!({"Network": network, "Backend": {"Type": "vxlan"}});
            set(&mut config.coreos.flannel, "FLANNELD_NETWORK", &network.to_string());
        }
        start(config, &["flanneld.service"]);
        files.push(flannel_for_pods());
        let shared = "Docker has the lower half of the subnet, and pods have the upper one.\n";
        files.push(file("/run/flannel/shared", shared.to_owned(), "", FILE_MODE));
    }
    // The user's own files come later, and win.
    config.write_files.splice(0..0, files);
    start(config, &[TARGET]);
}

/// Returns flannel's file for CNI if the section has another CNI. containerd takes the first file by name.
pub(super) fn outdated(config: &CloudConfig) -> Option<WriteFile> {
    let Kubernetes::Given(section) = &config.coreos.kubernetes else { return None };
    (!section.settings.has_flannel).then(flannel_for_pods)
}

fn flannel_for_pods() -> WriteFile {
    // Without the gateway a pod has no route to Services. Without `forceAddress` none starts in a new subnet.
    let bridge = json!({"hairpinMode": true, "isDefaultGateway": true, "forceAddress": true});
    let plugins = json!({"cniVersion": "1.0.0", "name": "pods", "plugins": [
        {"type": "flannel", "delegate": bridge},
        {"type": "portmap", "capabilities": {"portMappings": true}},
    ]});
    file("/etc/cni/net.d/10-flannel.conflist", format!("{plugins:#}\n"), "", FILE_MODE)
}

/// Starts the first of these units, unless the config decides about one. The store comes before all other units.
pub(super) fn start(config: &mut CloudConfig, names: &[&str]) {
    let units = &mut config.coreos.units;
    let decides = |unit: &Unit| unit.mask || !unit.command.is_empty();
    if !units.iter().any(|unit| names.contains(&&*unit.name) && decides(unit)) {
        let unit =
            Unit { name: names[0].to_owned(), command: "start".to_owned(), ..Unit::default() };
        units.insert(if names == STORES { 0 } else { units.len() }, unit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::kubernetes::tests::config;

    fn started(more: &str) -> Vec<String> {
        let mut config = CloudConfig::parse(&config(more)).unwrap();
        expand(&mut config, Some("secret"), "", &Addresses::default());
        config
            .coreos
            .units
            .into_iter()
            .filter(|unit| unit.command == "start")
            .map(|unit| unit.name)
            .collect()
    }

    #[test]
    fn section_starts_what_it_needs_once() {
        assert_eq!(started(""), ["etcd2.service", "flanneld.service", TARGET]);
        assert_eq!(started("cni: other"), ["etcd2.service", TARGET]);
        assert_eq!(started("cni: mistake"), ["etcd2.service"]);
        let own = "\n  units: [{name: etcd.service, command: start}, {name: flanneld.service, mask: true}]";
        assert_eq!(started(own), ["etcd.service", TARGET]);
    }
}
