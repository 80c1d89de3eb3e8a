//! Small packets, and a tunnel that reads and writes each one with a call of its own.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::thread::{CpuSet, sched_setaffinity};
use testbed::error::LabError;
use testbed::net;
use tun_rs::{DeviceBuilder, SyncDevice};

use crate::flannel::nodes::{Nodes, ip};

const PORT: u16 = 7000;
const PACKET: [u8; 100] = [7; 100];
/// Receive buffer, so that bursts are not lost.
const BUFFER_BYTES: usize = 16 << 20;
/// Time without a packet after which nothing follows.
const SILENCE: Duration = Duration::from_millis(300);

/// Sends packets as fast as possible from the first node to an address of the second one. Returns the number
/// that arrives in a second.
pub(super) fn each_second(nodes: &Nodes, to: Ipv4Addr, seconds: u8) -> Result<f64, LabError> {
    let failed = |source| LabError::Request { target: to.to_string(), source };
    let receiver = net::enter(&nodes.namespace(2), || {
        let socket = UdpSocket::bind((to, PORT))?;
        rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES)?;
        socket.set_read_timeout(Some(SILENCE))?;
        Ok(socket)
    });
    let receiver = receiver.map_err(failed)?;
    let sender = net::enter(&nodes.namespace(1), || UdpSocket::bind("0.0.0.0:0"));
    let sender = sender.map_err(failed)?;
    let receiving = thread::spawn(move || {
        pin(1)?;
        let (mut count, mut buffer) = (0_u32, [0; 256]);
        loop {
            match receiver.recv(&mut buffer) {
                Ok(_) => count += 1,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(count),
                Err(error) => return Err(error),
            }
        }
    });
    let duration = Duration::from_secs(seconds.into());
    let sending = thread::spawn(move || {
        pin(0)?;
        let begun = Instant::now();
        while begun.elapsed() < duration {
            // A full queue loses packets, as it would anywhere.
            sender.send_to(&PACKET, (to, PORT)).ok();
        }
        Ok(())
    });
    let ended = |_| LabError::Missing("a thread of the benchmark".to_owned());
    sending.join().map_err(ended)?.map_err(failed)?;
    let count = receiving.join().map_err(ended)?.map_err(failed)?;
    Ok(f64::from(count) / duration.as_secs_f64())
}

/// Runs the calling thread on one core.
fn pin(core: usize) -> io::Result<()> {
    let mut cores = CpuSet::new();
    cores.set(core);
    Ok(sched_setaffinity(None, &cores)?)
}

/// Tunnel between the nodes without any batches. Its threads end with the process.
pub(super) struct PlainTunnel(Ipv4Addr);

impl PlainTunnel {
    pub(super) fn start(nodes: &Nodes) -> Result<Self, LabError> {
        let port = 8290;
        for (number, other) in [(1_u8, 2), (2, 1)] {
            let node = nodes.namespace(number);
            let opened = net::enter(&node, || {
                let device = DeviceBuilder::new().name("plain0").mtu(1472).build_sync()?;
                Ok((device, UdpSocket::bind((Nodes::address(number.into()), port))?))
            });
            let target = "plain0".to_owned();
            let (device, socket) = opened.map_err(|source| LabError::Request { target, source })?;
            ip(&format!("-n {node} addr add 10.62.0.{number}/24 dev plain0"))?;
            let (device, socket) = (Arc::new(device), Arc::new(socket));
            let peer = SocketAddr::from((Nodes::address(other), port));
            let core = usize::from(number - 1);
            let (out_device, out_socket) = (device.clone(), socket.clone());
            thread::spawn(move || outward(&out_device, &out_socket, peer, core));
            thread::spawn(move || inward(&device, &socket, core));
        }
        Ok(Self(Ipv4Addr::new(10, 62, 0, 2)))
    }

    /// Address of the second node.
    pub(super) const fn address(&self) -> Ipv4Addr {
        self.0
    }
}

fn outward(
    device: &SyncDevice,
    socket: &UdpSocket,
    peer: SocketAddr,
    core: usize,
) -> io::Result<()> {
    pin(core)?;
    let mut packet = [0; 1500];
    loop {
        let length = device.recv(&mut packet)?;
        socket.send_to(&packet[..length], peer).ok();
    }
}

fn inward(device: &SyncDevice, socket: &UdpSocket, core: usize) -> io::Result<()> {
    pin(core)?;
    let mut packet = [0; 1500];
    loop {
        let length = socket.recv(&mut packet)?;
        device.send(&packet[..length]).ok();
    }
}
