//! Kubernetes on this machine. The programs are upstream's; they get certificates, flags, units and restarts here.
//!
//! ```text
//!   cloud-config ─▶ settings, secrets ─▶ agent ─┬▶ refusals, claims in the store, version
//!                                               ├▶ files (pki) ─▶ units: control plane on members, node everywhere
//!                                               └▶ node labels, addons, a reboot request for a new version
//!   a worker has no secrets ─▶ workers: it asks, and the agents of members answer
//!   members ─▶ apiservers ─▶ gateway on loopback ◀─ kubelet, kube-proxy, kubectl
//!   locksmithd ─▶ reboot: drain, switch the extension, resume
//! ```
//! `docs/formats/kubernetes.md` has the files and keys.
//!
//! **Not here:** the cloud-config section and the download of the extension (`provision`).

mod addons;
mod agent;
mod api;
mod apiservers;
mod claims;
pub mod cli;
mod files;
mod gateway;
pub mod health;
mod node;
mod objects;
mod pki;
mod reboot;
mod refusals;
mod state;
mod version;
mod workers;

use provision::cloudinit::Root;
use provision::wire::kubernetes::{SECRETS, SETTINGS, Secrets, Settings};

/// Directory with the certificates and flags of this boot.
const FOLDER: &str = "/run/corebox/kubernetes";

/// Port of each apiserver.
const API_PORT: u16 = 6443;
/// Port of the gateway on loopback.
const GATEWAY_PORT: u16 = 7445;

/// Returns `true` if this machine has joined by a token.
fn has_token(root: &Root) -> bool {
    let text = std::fs::read(root.at(SETTINGS)).unwrap_or_default();
    serde_json::from_slice(&text).is_ok_and(|settings: Settings| settings.has_token)
}
