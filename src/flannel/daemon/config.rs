//! Settings of the daemon, and the services that it uses.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::daemon::firewall::FirewallSettings;
use crate::daemon::joined_networks::JoinedNetworks;
use crate::daemon::underlay::Choice;
use crate::echo::Echo;
use crate::netlink::Netlink;
use crate::udp::UdpTunnels;
use crate::wire::Dialect;
use base::host::Host;
use base::random::Random;
use rpc::keys::Keys;

/// Settings.
#[derive(Debug, Clone)]
pub struct Config {
    /// Directory of the network in the store.
    pub prefix: String,
    /// Details in which the lease documents differ.
    pub dialect: Dialect,
    /// Device of the backend `udp`.
    pub udp_device: String,
    /// Interface between the nodes.
    pub choice: Choice,
    /// Published address, if it is not that of the interface.
    pub public_ip: Option<Ipv4Addr>,
    /// Published IPv6 address.
    pub public_ipv6: Option<Ipv6Addr>,
    /// File for container engines.
    pub subnet_file: PathBuf,
    /// File with the private key of this node, for the backend `wireguard`.
    pub wireguard_key: PathBuf,
    /// Rules for the packets of the network.
    pub firewall: FirewallSettings,
    /// Configuration for a store that has none, as JSON.
    pub initial_network: Option<String>,
    /// `true` to apply a changed configuration without a command.
    pub applies_changes: bool,
    /// `true` if another flanneld stands in for the store, and has only the keys of flannel.
    pub is_remote: bool,
    /// Time to live of the lease.
    pub lease_ttl: Duration,
    /// Time before its expiry at which the lease is renewed.
    pub renew_margin: Duration,
}

/// Services and identity that the daemon uses.
#[derive(Debug, Clone)]
pub struct Context {
    /// The store.
    pub keys: Arc<dyn Keys>,
    /// The kernel's network tables.
    pub netlink: Arc<dyn Netlink>,
    /// Runs the commands of the backend `extension`.
    pub host: Arc<dyn Host>,
    /// Echo requests to the other nodes.
    pub echo: Arc<dyn Echo>,
    /// Tunnels in user space.
    pub udp: Arc<dyn UdpTunnels>,
    /// Networks of this daemon.
    pub networks: JoinedNetworks,
    /// Id of this machine. Without one, another machine with the same address is not recognized.
    pub machine_id: Option<String>,
    pub random: Arc<Random>,
}
