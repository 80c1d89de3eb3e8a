//! Tunnels with a TUN device and a UDP socket.
//!
//! The kernel handles many packets with one call on both sides: by segmentation offload at the device, and by
//! `UDP_SEGMENT` and `UDP_GRO` at the socket (`quinn-udp`). Each direction has a thread, because tasks of a
//! runtime wake up too slowly for a packet.

use std::io;
use std::net::UdpSocket;
use std::sync::Arc;
use std::thread::JoinHandle;

use quinn_udp::UdpSocketState;
use rustix::event::{EventfdFlags, eventfd};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};

use crate::udp::device::Device;
use crate::udp::sessions::Sessions;
use crate::udp::tunnel::Tunnel;
use crate::udp::{Call, Peers, UdpTunnelSettings, UdpTunnels};
use base::host::process::take_turns;
use base::tasks::{self, Tasks};

/// Buffers of the socket in bytes: some milliseconds at full speed.
const SOCKET_BYTES: usize = 4 << 20;

/// Tunnels in the network namespace of the calling thread.
#[derive(Debug, Clone, Copy, Default)]
pub struct TunUdpTunnels;

impl UdpTunnels for TunUdpTunnels {
    fn start<'a>(
        &'a self,
        settings: &'a UdpTunnelSettings,
        peers: Peers,
        tasks: &'a Tasks,
    ) -> Call<'a, ()> {
        Box::pin(async move {
            let socket = UdpSocket::bind(settings.local)?;
            let state = UdpSocketState::new((&socket).into())?;
            // `quinn-udp` forbids fragments, which a path with a smaller MTU needs.
            set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DONT)?;
            state.set_send_buffer_size((&socket).into(), SOCKET_BYTES)?;
            state.set_recv_buffer_size((&socket).into(), SOCKET_BYTES)?;
            let tunnel = Arc::new(Tunnel {
                device: Device::open(&settings.name, settings.mtu)?,
                socket,
                state,
                peers,
                sessions: settings.keys.clone().map(Sessions::new),
                stop: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            });
            let (out, back) = (tunnel.clone(), tunnel.clone());
            let threads = [
                tasks::thread("flannel-out", move || {
                    ended(take_turns().and_then(|()| out.outward()));
                })?,
                tasks::thread("flannel-in", move || {
                    ended(take_turns().and_then(|()| back.inward()));
                })?,
            ];
            tasks.spawn("tunnel", |stop| async move {
                stop.cancelled().await;
                if let Err(why) = rustix::io::write(&tunnel.stop, &1_u64.to_ne_bytes()) {
                    return tracing::error!(%why, "cannot stop the tunnel");
                }
                drop(tunnel);
                let has_panicked = |thread: JoinHandle<()>| thread.join().is_err();
                if tasks::blocking(move || threads.into_iter().any(has_panicked)).await {
                    tracing::error!("the tunnel has failed");
                }
            });
            Ok(())
        })
    }
}

fn ended(result: io::Result<()>) {
    if let Err(why) = result {
        tracing::warn!(%why, "the tunnel has ended");
    }
}
