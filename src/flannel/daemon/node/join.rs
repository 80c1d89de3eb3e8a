//! Start of a node: its configuration, tunnels and subnet.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddrV4};
use std::sync::Arc;

use ipnet::IpNet;

use crate::daemon::acquire::{self, AcquireError, acquire};
use crate::daemon::config::{Config, Context};
use crate::daemon::extension::Extension;
use crate::daemon::joined_networks::Collision;
use crate::daemon::node::{Carried, Node, create_tunnel};
use crate::daemon::plane::{self, Identity, Own, Segment};
use crate::daemon::registry::{Registry, RegistryError};
use crate::daemon::underlay::{self, Families, Underlay, UnderlayError};
use crate::daemon::wireguard_key;
use crate::netlink::{Family, Mac, Tunnel};
use crate::udp::{Keys, Peers, UdpTunnelSettings};
use crate::wire::backend::Udp;
use crate::wire::{Attributes, Backend, NetworkConfig, Subnets};
use base::exit::Hint;
use base::sha256::Sha256;
use base::tasks::Tasks;

/// The node cannot join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The configuration cannot be read.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// There is no interface between the nodes.
    #[error(transparent)]
    Underlay(#[from] UnderlayError),
    #[error("cannot get a subnet")]
    Acquire(#[from] AcquireError),
    /// A container could get the address of the node.
    #[error("the subnets of {network} include {ip}, the address of `{interface}`")]
    Overlap {
        /// Network of the configuration.
        network: IpNet,
        /// Address of the node.
        ip: IpAddr,
        interface: String,
    },
    /// Other nodes cannot route through a translated address.
    #[error("host-gw needs the address of `{interface}`, {ip}, but {public} is published")]
    Translated {
        interface: String,
        ip: IpAddr,
        /// Published address.
        public: IpAddr,
    },
    /// Another network of this node is in the way.
    #[error(transparent)]
    Collision(#[from] Collision),
    /// The tunnel cannot have the configured MTU.
    #[error("`Backend.MTU` is {wanted}, but `{interface}` has only {available}")]
    LargeMtu {
        /// Configured MTU.
        wanted: u32,
        interface: String,
        /// Its MTU.
        available: u32,
    },
    /// The tunnel leaves too few bytes of a packet.
    #[error("containers would have an MTU of {found}, and need {needed}")]
    SmallMtu {
        /// MTU for containers.
        found: u32,
        /// Smallest MTU of their protocols.
        needed: u32,
    },
    /// There are no random numbers for a key.
    #[error("cannot create a key for encryption")]
    Key(#[from] snow::Error),
    /// The key of this node cannot be read or written.
    #[error(transparent)]
    PrivateKey(#[from] wireguard_key::KeyError),
    #[error("cannot create the tunnel `{name}`")]
    Tunnel {
        /// Name of the device.
        name: String,
        source: io::Error,
    },
}

impl Hint for JoinError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Registry(RegistryError::NoConfig(path)) => Some(format!(
                "create it with `etcdctl set {path} '{{\"Network\":\"10.42.0.0/16\"}}'`, or with `flanneld --network`"
            )),
            Self::Underlay(error) => error.hint(),
            Self::Acquire(AcquireError::SameAddress { .. }) => Some(
                "give each machine its own address, or name one with `flanneld --public-ip`"
                    .to_owned(),
            ),
            Self::Registry(_)
            | Self::Acquire(_)
            | Self::Overlap { .. }
            | Self::Translated { .. }
            | Self::Collision(_)
            | Self::LargeMtu { .. }
            | Self::SmallMtu { .. }
            | Self::Key(_)
            | Self::PrivateKey(_)
            | Self::Tunnel { .. } => None,
        }
    }
}

/// Knowledge from before, which a node keeps when it joins again.
#[derive(Debug, Clone, Default)]
pub struct Memory {
    /// Subnets that the node had.
    pub previous: Option<Subnets>,
    /// Ids of other machines that use the same public address.
    pub rivals: BTreeSet<String>,
    /// Configuration that the node had.
    pub network: Option<NetworkConfig>,
    /// Interface that it had.
    pub underlay: Option<Underlay>,
}

/// Place of this node in a network, before anything is changed.
#[derive(Debug)]
pub struct Plan {
    network: NetworkConfig,
    underlay: Underlay,
    attributes: Attributes,
    /// MTU for containers.
    mtu: u32,
}

impl Plan {
    /// Checks that this node can use a configuration.
    pub async fn new(
        config: &Config,
        context: &Context,
        network: NetworkConfig,
        memory: &Memory,
    ) -> Result<Self, JoinError> {
        let families = Families { v4: network.v4.is_some(), v6: network.v6.is_some() };
        let before = memory.underlay.as_ref();
        let underlay = underlay::find(&*context.netlink, &config.choice, families, before).await?;
        let attributes = Attributes {
            public_ip: config.public_ip.or(underlay.v4).filter(|_| families.v4),
            public_ipv6: config.public_ipv6.or(underlay.v6).filter(|_| families.v6),
            backend_type: network.backend.lease_type().to_owned(),
            machine_id: context.machine_id.clone(),
            ..Attributes::default()
        };
        check(&network, &underlay, &attributes)?;
        context.networks.check(&config.prefix, &network)?;
        let mtu = container_mtu(&network, &underlay)?;
        Ok(Self { network, underlay, attributes, mtu })
    }

    /// Returns the configuration.
    pub const fn network(&self) -> &NetworkConfig {
        &self.network
    }
}

/// Creates the tunnels and acquires the subnets.
pub async fn join(
    config: &Config,
    context: &Context,
    registry: &Registry,
    Plan { network, underlay, mut attributes, mtu }: Plan,
    memory: &Memory,
    tasks: &Tasks,
) -> Result<Node, JoinError> {
    context.networks.claim(&config.prefix, &network)?;
    let has_moved =
        memory.underlay.as_ref().is_some_and(|before| !before.addresses().eq(underlay.addresses()));
    let keys = match &network.backend {
        Backend::Udp(udp) if udp.encrypt => Some(Arc::new(Keys::generate()?)),
        Backend::Alloc
        | Backend::HostGw
        | Backend::Udp(_)
        | Backend::Vxlan(_)
        | Backend::Ipip(_)
        | Backend::Wireguard(_)
        | Backend::Extension(_) => None,
    };
    let private = if let Backend::Wireguard(_) = &network.backend {
        Some(wireguard_key::read_or_create(&config.wireguard_key)?)
    } else {
        None
    };
    let mut segments = Vec::new();
    for network_of_family in network.networks() {
        let is_v4 = network_of_family.addr().is_ipv4();
        let local = if is_v4 { underlay.v4.map(IpAddr::V4) } else { underlay.v6.map(IpAddr::V6) };
        let Some(local) = local else { continue };
        let public = attributes.address_of_family(local).unwrap_or(local);
        let own = Own { mac: tunnel_mac(context, local, public), private: private.clone() };
        let mut tunnel = plane::tunnel(&network.backend, underlay.device, local, mtu, &own);
        if let Some(Tunnel { name, mac: Some(mac), .. }) = &mut tunnel
            && !has_moved
        {
            // Peers know the address of an existing device, and flannel 0.7 forgets it only after a minute.
            let existing = context.netlink.hardware_address(name).await;
            *mac = existing.ok().flatten().unwrap_or(*mac);
        }
        let segment =
            Segment { network: network_of_family, local, underlay: underlay.device, tunnel };
        // A tunnel that the kernel refuses must not cost a subnet.
        let state = create_tunnel(&*context.netlink, &segment).await?;
        let identity = Identity {
            mac: state.and_then(|state| state.mac).unwrap_or(own.mac),
            key: state.and_then(|state| state.key).or(keys.as_ref().map(|keys| keys.public())),
        };
        let data = plane::backend_data(&network.backend, identity, registry.dialect());
        if is_v4 {
            attributes.backend_data = data;
        } else {
            attributes.backend_v6_data = data;
        }
        segments.push(segment);
    }
    let mut extension = None;
    if let Backend::Extension(commands) = &network.backend {
        let (started, data) = Extension::start(context.host.clone(), commands.clone()).await;
        attributes.backend_data = data;
        extension = Some(started);
    }
    let me = acquire::Node {
        attributes: &attributes,
        previous: memory.previous,
        rivals: &memory.rivals,
    };
    let acquired = acquire(registry, &network, me, &context.random).await?;
    let carried = match (&network.backend, underlay.v4) {
        (Backend::Udp(udp), Some(ip)) => {
            let settings = UdpTunnelSettings {
                name: config.udp_device.clone(),
                mtu: u16::try_from(mtu).unwrap_or(u16::MAX),
                local: SocketAddrV4::new(ip, udp.port),
                keys: keys.clone(),
            };
            Some(carry(context, *udp, settings, tasks).await?)
        }
        _ => None,
    };
    for network in network.networks() {
        let family = Family::of(network.addr());
        if let Err(why) = context.netlink.enable_forwarding(family).await {
            tracing::warn!(%why, "cannot make the kernel forward the packets of containers");
        }
    }
    if let Some(extension) = &extension {
        extension.joined(network.networks(), &acquired.subnets, &attributes).await;
    }
    let peers = BTreeMap::new();
    Ok(Node {
        network,
        underlay,
        segments,
        mtu,
        acquired,
        peers,
        isolated: None,
        carried,
        extension,
        applied: None,
        partners: BTreeMap::new(),
        refused: BTreeSet::new(),
    })
}

/// Starts the tunnel of the udp backend.
async fn carry(
    context: &Context,
    udp: Udp,
    settings: UdpTunnelSettings,
    tasks: &Tasks,
) -> Result<Carried, JoinError> {
    let peers = Peers::default();
    let started = context.udp.start(&settings, peers.clone(), tasks).await;
    let device = settings.name;
    match started {
        Ok(()) => Ok(Carried { peers, udp, device }),
        Err(source) => Err(JoinError::Tunnel { name: device, source }),
    }
}

fn check(
    network: &NetworkConfig,
    underlay: &Underlay,
    attributes: &Attributes,
) -> Result<(), JoinError> {
    let interface = underlay.name.clone();
    for ip in underlay.addresses() {
        if let Some(range) = network.ranges().find(|range| range.covers(ip)) {
            return Err(JoinError::Overlap { network: range.network, ip, interface });
        }
        let public = attributes.address_of_family(ip).filter(|public| *public != ip);
        if let (Backend::HostGw, Some(public)) = (&network.backend, public) {
            return Err(JoinError::Translated { interface, ip, public });
        }
    }
    Ok(())
}

/// Returns the MTU for containers.
fn container_mtu(network: &NetworkConfig, underlay: &Underlay) -> Result<u32, JoinError> {
    let (wanted, available) = (network.mtu.unwrap_or(underlay.mtu), underlay.mtu);
    // The other tunnels send fragments.
    if wanted > available && matches!(network.backend, Backend::Vxlan(_) | Backend::Ipip(_)) {
        return Err(JoinError::LargeMtu { wanted, interface: underlay.name.clone(), available });
    }
    let found = plane::mtu(&network.backend, wanted, network.v6.is_some());
    // RFC 8200 and RFC 791.
    let needed = if network.v6.is_some() { 1280 } else { 68 };
    if found < needed { Err(JoinError::SmallMtu { found, needed }) } else { Ok(found) }
}

/// Returns the hardware address of a new tunnel. It stays the same, so that the peers need no new entry
/// after a restart. Both addresses are part of it: copied disk images share their machine id, and behind a
/// NAT also their local address.
fn tunnel_mac(context: &Context, local: IpAddr, public: IpAddr) -> Mac {
    let identity = context.machine_id.clone().unwrap_or_else(|| context.random.hex(16));
    let translated = if public == local { String::new() } else { public.to_string() };
    let sum = Sha256::default().with(identity).with(local.to_string()).with(translated).finalize();
    let mut mac = Mac::default();
    mac.copy_from_slice(&sum[..6]);
    // Locally administered, and for one receiver.
    mac[0] = mac[0] & 0xfc | 2;
    mac
}
