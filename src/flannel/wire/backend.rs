//! Settings of the data planes: `Backend` in the network's configuration.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use crate::wire::config::ConfigError;
use crate::wire::fields::Fields;

/// Largest VXLAN network identifier.
const VNI_MAX: u32 = (1 << 24) - 1;

/// Data plane, by its name in `Backend.Type`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Backend {
    /// `alloc`: subnets without a data plane.
    Alloc,
    /// `host-gw`: routes through the other nodes, which must be on the same link.
    HostGw,
    /// `udp`: packets in datagrams, carried by the daemon.
    Udp(Udp),
    /// `vxlan`: the kernel's VXLAN.
    Vxlan(Vxlan),
    /// `ipip`: the kernel's IP-in-IP tunnel, for IPv4 only.
    Ipip(Ipip),
    /// `wireguard`: the kernel's encrypted tunnel.
    Wireguard(Wireguard),
    /// `extension`: commands of the administrator.
    Extension(Extension),
}

/// Settings of `udp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Udp {
    /// Port of all nodes.
    pub port: u16,
    /// `true` to encrypt the packets. flannel does not have this.
    pub encrypt: bool,
    /// `false` to accept only complete packets, as flannel sends them.
    pub partial_checksums: bool,
}

/// Settings of `vxlan`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vxlan {
    /// VXLAN network identifier.
    pub vni: u32,
    /// UDP port of all nodes.
    pub port: u16,
    /// `true` for the group policy extension.
    pub gbp: bool,
    /// `true` if the device learns addresses from packets.
    pub learning: bool,
    /// `true` if nodes on the same link are reached without a tunnel.
    pub direct_routing: bool,
}

/// Settings of `ipip`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ipip {
    /// `true` if nodes on the same link are reached without a tunnel.
    pub direct_routing: bool,
}

/// Settings of `wireguard`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wireguard {
    /// UDP port of all nodes.
    pub port: u16,
    /// UDP port of all nodes for IPv6.
    pub port_v6: u16,
    /// Key that all nodes share.
    pub shared_key: Option<SharedKey>,
    /// Seconds between two packets that keep a path through firewalls open; zero for none.
    pub keepalive: u16,
}

/// Key that nobody else may know.
#[derive(Clone, PartialEq, Eq)]
pub struct SharedKey(pub [u8; 32]);

impl fmt::Debug for SharedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SharedKey")
    }
}

/// Commands of `extension`, for `sh -c`. An empty one does nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Extension {
    /// Runs first. Its output becomes the backend data of the lease.
    pub pre_startup: String,
    /// Runs after the node has its subnet.
    pub post_startup: String,
    /// Runs for each subnet of another node.
    pub subnet_add: String,
    /// Runs when another node has lost its subnet.
    pub subnet_remove: String,
    /// Runs when the daemon stops.
    pub shutdown: String,
}

impl Backend {
    /// Default port of `udp`.
    pub const UDP_PORT: u16 = 8285;
    /// Default port of `vxlan`: that of Linux, not the registered one.
    pub const VXLAN_PORT: u16 = 8472;

    /// Names of all backends.
    const NAMES: &'static str = "alloc, extension, host-gw, ipip, udp, vxlan or wireguard";

    /// Returns the name in `Backend.Type`.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Alloc => "alloc",
            Self::HostGw => "host-gw",
            Self::Udp(_) => "udp",
            Self::Vxlan(_) => "vxlan",
            Self::Ipip(_) => "ipip",
            Self::Wireguard(_) => "wireguard",
            Self::Extension(_) => "extension",
        }
    }

    /// Returns `true` if only nodes can send packets through the backend.
    pub const fn is_encrypted(&self) -> bool {
        matches!(self, Self::Wireguard(_) | Self::Udp(Udp { encrypt: true, .. }))
    }

    /// Returns `true` if the backend can connect IPv6 subnets.
    pub const fn has_ipv6(&self) -> bool {
        !matches!(self, Self::Udp(_) | Self::Ipip(_))
    }

    /// Returns `BackendType` of a lease. The original leaves it out for `udp` and `alloc`.
    pub const fn lease_type(&self) -> &'static str {
        match self {
            Self::Alloc | Self::Udp(_) => "",
            Self::HostGw
            | Self::Vxlan(_)
            | Self::Ipip(_)
            | Self::Wireguard(_)
            | Self::Extension(_) => self.name(),
        }
    }

    /// Reads the settings. A network without a `Backend` uses `udp`.
    pub(super) fn of(fields: Option<&Fields>) -> Result<Self, ConfigError> {
        let Some(fields) = fields else {
            return Ok(Self::Udp(Udp {
                port: Self::UDP_PORT,
                encrypt: false,
                partial_checksums: true,
            }));
        };
        let port = |default| {
            let port = fields.number("Port", u16::MAX)?;
            Ok::<_, ConfigError>(port.filter(|port| *port != 0).unwrap_or(default))
        };
        let command = |key| fields.text(key).map(|text| text.unwrap_or_default().to_owned());
        let name = fields.text("Type")?.ok_or_else(|| fields.missing("Type"))?;
        Ok(match name.to_ascii_lowercase().as_str() {
            "alloc" => Self::Alloc,
            "host-gw" => Self::HostGw,
            "udp" => Self::Udp(Udp {
                port: port(Self::UDP_PORT)?,
                encrypt: fields.flag("Encrypt", false)?,
                partial_checksums: fields.flag("PartialChecksums", true)?,
            }),
            "vxlan" => Self::Vxlan(Vxlan {
                vni: fields.number("VNI", VNI_MAX)?.unwrap_or(1),
                port: port(Self::VXLAN_PORT)?,
                gbp: fields.flag("GBP", false)?,
                learning: fields.flag("Learning", false)?,
                direct_routing: fields.flag("DirectRouting", false)?,
            }),
            "ipip" => Self::Ipip(Ipip { direct_routing: fields.flag("DirectRouting", false)? }),
            "extension" => Self::Extension(Extension {
                pre_startup: command("PreStartupCommand")?,
                post_startup: command("PostStartupCommand")?,
                subnet_add: command("SubnetAddCommand")?,
                subnet_remove: command("SubnetRemoveCommand")?,
                shutdown: command("ShutdownCommand")?,
            }),
            "wireguard" => {
                if let Some(mode) = fields.text("Mode")?.filter(|mode| *mode != "separate") {
                    let rule = "only `separate` is supported: one device for each address family";
                    return Err(fields.invalid("Mode", mode, rule));
                }
                let shared_key = fields.text("PSK")?.filter(|key| !key.is_empty()).map(|key| {
                    let key = BASE64.decode(key).ok().and_then(|key| key.try_into().ok());
                    // The error must not contain the key.
                    let rule = "a key of 32 bytes in base64 is needed, as `wg genpsk` prints it";
                    key.map(SharedKey).ok_or_else(|| fields.invalid("PSK", "not a key", rule))
                });
                Self::Wireguard(Wireguard {
                    port: fields.number("ListenPort", u16::MAX)?.unwrap_or(51_820),
                    port_v6: fields.number("ListenPortV6", u16::MAX)?.unwrap_or(51_821),
                    shared_key: shared_key.transpose()?,
                    keepalive: fields.number("PersistentKeepaliveInterval", u16::MAX)?.unwrap_or(0),
                })
            }
            "ipsec" | "aws-vpc" | "gce" | "ali-vpc" | "tencent-vpc" => {
                return Err(fields.invalid("Type", name, "this backend is not supported yet"));
            }
            _ => {
                let rule = format!("it must be {}", Self::NAMES);
                return Err(fields.invalid("Type", name, &rule));
            }
        })
    }
}
