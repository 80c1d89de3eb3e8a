//! Tunnel in user space: the packets of a TUN device, each in a UDP datagram.
//!
//! ```text
//!   daemon ──▶ UdpTunnels ──┬─▶ TunUdpTunnels ─▶ tunnel ─▶ packet, train, sessions
//!                           └─▶ MemoryUdpTunnels: remembers what was started
//! ```
//! flannel's `udp` sends nothing but the packet. To nodes that accept it, this tunnel sends packets with partial
//! checksums, or encrypted ones. The others work without encryption, so anybody who reaches their port can send
//! packets into the network.

use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddrV4;
use std::pin::Pin;
use std::sync::Arc;

use base::tasks::Tasks;

mod device;
pub mod memory;
mod packet;
pub mod peers;
mod replay;
pub mod sessions;
mod train;
pub mod tun;
mod tunnel;

pub use memory::MemoryUdpTunnels;
pub use peers::{Accepts, Lost, Peer, Peers};
pub use sessions::{Keys, PublicKey};
pub use tun::TunUdpTunnels;

/// Future returned by the trait.
pub type Call<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

/// Tunnel to start.
#[derive(Debug, Clone)]
pub struct UdpTunnelSettings {
    /// Name of the device.
    pub name: String,
    /// MTU of the device.
    pub mtu: u16,
    /// Address of the socket.
    pub local: SocketAddrV4,
    /// Keys for encryption. With them, nothing is sent or accepted in the clear.
    pub keys: Option<Arc<Keys>>,
}

/// Starts tunnels.
pub trait UdpTunnels: fmt::Debug + Send + Sync {
    /// Creates a device, and carries its packets until the tasks stop.
    fn start<'a>(
        &'a self,
        settings: &'a UdpTunnelSettings,
        peers: Peers,
        tasks: &'a Tasks,
    ) -> Call<'a, ()>;
}
