//! Both directions of a tunnel, each in a thread of its own.

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use rustix::event::{PollFd, PollFlags, poll};
use tokio::time::Instant;
use tun_rs::VirtioNetHdr;

use crate::udp::device::{BUFFER_BYTES, Device};
use crate::udp::packet::{self, Checksums, Joined, PACKET_BYTES_MAX, Shape};
use crate::udp::peers::{Accepts, Lost, Peer, Peers};
use crate::udp::sessions::{self, PublicKey, SEALED_BYTES, Session, Sessions};
use crate::udp::train::Train;

/// Number of joined datagrams that one read of the socket may give.
const DATAGRAMS_MAX: usize = 4;
/// Bit of the first byte of a packet whose transport checksum is partial. Its version is 4, so the bit is
/// free.
const PARTIAL: u8 = 0x80;

/// Device and socket of a tunnel.
pub(super) struct Tunnel {
    pub(super) device: Device,
    pub(super) socket: UdpSocket,
    pub(super) state: UdpSocketState,
    pub(super) peers: Peers,
    /// Encrypted sessions, if this node sends and accepts nothing else.
    pub(super) sessions: Option<Sessions>,
    /// Readable when the tunnel has to stop.
    pub(super) stop: OwnedFd,
}

impl Tunnel {
    /// Carries packets from the device to the nodes.
    pub(super) fn outward(&self) -> io::Result<()> {
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut outward =
            Outward { tunnel: self, train: Train::default(), plain: vec![0; PACKET_BYTES_MAX] };
        loop {
            match self.device.read(&mut buffer) {
                Ok((offload, packet)) => outward.push(packet, offload),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    outward.send();
                    if self.wait(&self.device, PollFlags::IN)?.is_stopped() {
                        return Ok(());
                    }
                }
                Err(error) if is_gone(&error) => return Err(error),
                Err(_) => {}
            }
        }
    }

    /// Carries packets from the nodes to the device.
    pub(super) fn inward(&self) -> io::Result<()> {
        let mut buffers = vec![vec![0; PACKET_BYTES_MAX]; DATAGRAMS_MAX];
        let mut opened = vec![0; PACKET_BYTES_MAX * DATAGRAMS_MAX];
        loop {
            let mut found = [RecvMeta::default(); DATAGRAMS_MAX];
            let mut slices: Vec<_> =
                buffers.iter_mut().map(|buffer| IoSliceMut::new(buffer)).collect();
            let count = match self.state.recv((&self.socket).into(), &mut slices, &mut found) {
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if self.wait(&self.socket, PollFlags::IN)?.is_stopped() {
                        return Ok(());
                    }
                    continue;
                }
                Err(error) if is_gone(&error) => return Err(error),
                Err(_) => continue,
            };
            let mut inward = Inward {
                tunnel: self,
                joined: None,
                memory: Vec::new(),
                session: None,
                peer: None,
            };
            let mut opened = &mut opened[..];
            for (buffer, meta) in buffers.iter_mut().zip(&found).take(count) {
                for frame in buffer[..meta.len].chunks_mut(meta.stride.max(1)) {
                    opened = inward.take(frame, opened, meta)?;
                }
            }
            inward.flush()?;
        }
    }

    /// Waits until a descriptor is ready or the tunnel has to stop.
    fn wait(&self, ready: &impl AsFd, flags: PollFlags) -> io::Result<Woken> {
        let mut waited = [PollFd::new(ready, flags), PollFd::new(&self.stop, PollFlags::IN)];
        match poll(&mut waited, None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(if waited[1].revents().is_empty() { Woken::Ready } else { Woken::Stopped })
    }

    /// Sends datagrams of one length. As in any network, they may get lost.
    fn transmit(&self, node: SocketAddrV4, datagrams: &[u8], datagram_bytes: usize) {
        let transmit = Transmit {
            destination: node.into(),
            ecn: None,
            contents: datagrams,
            segment_size: Some(datagram_bytes),
            src_ip: None,
        };
        loop {
            match self.state.try_send((&self.socket).into(), &transmit) {
                Ok(()) => return,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if self
                        .wait(&self.socket, PollFlags::OUT)
                        .is_ok_and(|woken| !woken.is_stopped())
                    {
                        continue;
                    }
                    return;
                }
                // The kernel makes fragments of single datagrams only.
                Err(_) if datagrams.len() > datagram_bytes => {
                    let single = |datagram| self.transmit(node, datagram, datagram_bytes);
                    return datagrams.chunks(datagram_bytes).for_each(single);
                }
                Err(why) => {
                    tracing::trace!(%node, %why, "packets were lost");
                    return self.peers.lose(Lost::NotSent);
                }
            }
        }
    }
}

/// Reason for the end of a wait.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Woken {
    Ready,
    Stopped,
}

impl Woken {
    const fn is_stopped(self) -> bool {
        matches!(self, Self::Stopped)
    }
}

/// Packets on their way to the nodes.
struct Outward<'a> {
    tunnel: &'a Tunnel,
    train: Train,
    /// Memory for a packet before it is encrypted.
    plain: Vec<u8>,
}

impl Outward<'_> {
    fn push(&mut self, packet: &[u8], offload: VirtioNetHdr) {
        let tunnel = self.tunnel;
        let Some(peer) = destination(packet).and_then(|ip| tunnel.peers.peer_of(ip)) else {
            return tunnel.peers.lose(Lost::NoPeer);
        };
        peer.sent.fetch_add(packet.len() as u64, Ordering::Relaxed);
        let session = match (&tunnel.sessions, &peer.accepts) {
            (Some(sessions), Accepts::Sealed(key)) => {
                let (session, hello) = sessions.to(key, Instant::now());
                if let Some(hello) = hello {
                    tunnel.transmit(peer.node, &hello, hello.len());
                }
                session
            }
            _ => None,
        };
        let checksums = match peer.accepts {
            Accepts::Complete => Checksums::Complete,
            Accepts::Partial | Accepts::Sealed(_) => Checksums::Partial,
        };
        packet::cut(packet, offload, checksums, |checksums, headers, payload| {
            self.push_segment(&peer, session.as_deref(), checksums, headers, payload);
        });
    }

    fn push_segment(
        &mut self,
        peer: &Peer,
        session: Option<&Session>,
        checksums: Checksums,
        headers: &[u8],
        payload: &[u8],
    ) {
        let mark = if checksums == Checksums::Partial { PARTIAL } else { 0 };
        let write = |place: &mut [u8]| {
            place[..headers.len()].copy_from_slice(headers);
            place[headers.len()..].copy_from_slice(payload);
            place[0] |= mark;
        };
        let length = headers.len() + payload.len();
        let Accepts::Sealed(key) = &peer.accepts else {
            self.make_room(peer.node, length);
            return self.train.push(peer.node, length, write);
        };
        let plain = &mut self.plain[..length];
        write(plain);
        if let Some(session) = session {
            let length = length + SEALED_BYTES as usize;
            self.make_room(peer.node, length);
            let plain = &self.plain[..length - SEALED_BYTES as usize];
            return self.train.push(peer.node, length, |frame| session.seal(plain, frame));
        }
        let sessions = self.tunnel.sessions.as_ref();
        if !sessions.is_some_and(|sessions| sessions.hold(key, self.plain[..length].to_vec())) {
            self.tunnel.peers.lose(Lost::NotSent);
        }
    }

    fn make_room(&mut self, node: SocketAddrV4, length: usize) {
        if !self.train.fits(node, length, self.tunnel.state.max_gso_segments()) {
            self.send();
        }
    }

    fn send(&mut self) {
        if let Some(node) = self.train.node() {
            self.tunnel.transmit(node, self.train.bytes(), self.train.datagram_bytes);
            self.train.clear();
        }
    }
}

/// Packets on their way to the device.
struct Inward<'a, 'p> {
    tunnel: &'a Tunnel,
    joined: Option<Joined<'p>>,
    memory: Vec<&'p [u8]>,
    /// Session and sender of the last packet. The next one mostly has the same.
    session: Option<(u32, Arc<Session>)>,
    peer: Option<Arc<Peer>>,
}

impl<'p> Inward<'_, 'p> {
    /// Handles a datagram. `opened` is memory for decrypted packets, of which the rest is returned.
    fn take(
        &mut self,
        frame: &'p mut [u8],
        opened: &'p mut [u8],
        meta: &RecvMeta,
    ) -> io::Result<&'p mut [u8]> {
        let peers = &self.tunnel.peers;
        let Some(sessions) = &self.tunnel.sessions else {
            self.deliver(frame, None)?;
            return Ok(opened);
        };
        let std::net::SocketAddr::V4(from) = meta.addr else { return Ok(opened) };
        if frame.first().is_some_and(|first| first >> 4 != 0) {
            peers.lose(Lost::Clear);
            return Ok(opened);
        }
        let Some(number) = sessions::number_of(frame) else {
            let is_known =
                |key: &_| peers.all().iter().any(|peer| peer.accepts == Accepts::Sealed(*key));
            if let Some(reply) = sessions.read_handshake(frame, is_known, Instant::now()) {
                for frame in &reply.frames {
                    self.tunnel.transmit(from, frame, frame.len());
                }
            }
            return Ok(opened);
        };
        let known = self.session.take().filter(|(known, _)| *known == number);
        let is_known = known.is_some();
        let session = known.map(|(_, session)| session).or_else(|| sessions.session(number));
        let Some(session) = session else {
            // This node has restarted. The other one has to learn it.
            peers.lose(Lost::Invalid);
            let peer = peers.all().into_iter().find(|peer| peer.node == from);
            if let Some(Accepts::Sealed(key)) = peer.map(|peer| peer.accepts)
                && let Some(hello) = sessions.greet(&key, Instant::now())
            {
                self.tunnel.transmit(from, &hello, hello.len());
            }
            return Ok(opened);
        };
        let Some(length) = session.open(frame, opened) else {
            peers.lose(Lost::Invalid);
            return Ok(opened);
        };
        if !is_known {
            for frame in sessions.confirm(&session) {
                self.tunnel.transmit(from, &frame, frame.len());
            }
        }
        let (packet, rest) = opened.split_at_mut(length);
        self.deliver(packet, Some(session.peer))?;
        self.session = Some((number, session));
        Ok(rest)
    }

    /// Writes a packet to the device, together with the next ones if possible. `sender` is the key with which
    /// it was encrypted.
    fn deliver(&mut self, packet: &'p mut [u8], sender: Option<PublicKey>) -> io::Result<()> {
        let Some(first) = packet.first_mut() else { return Ok(()) };
        let is_partial = *first & PARTIAL != 0;
        *first &= !PARTIAL;
        let packet = &*packet;
        let peers = &self.tunnel.peers;
        let Some(source) = source(packet) else {
            peers.lose(Lost::Invalid);
            return Ok(());
        };
        if self.peer.as_ref().is_none_or(|peer| !peer.subnet.contains(&source)) {
            self.peer = peers.peer_of(source);
        }
        let peer = self.peer.as_ref();
        if let Some(peer) = peer {
            peer.received.fetch_add(packet.len() as u64, Ordering::Relaxed);
        }
        if sender.is_some_and(|key| peer.is_none_or(|peer| peer.accepts != Accepts::Sealed(key))) {
            peers.lose(Lost::ForeignSource);
            return Ok(());
        }
        let can_join = |shape: &Shape| {
            is_partial
                || (shape.can_be_joined(self.tunnel.device.joins_udp())
                    && packet::is_correct(packet, *shape))
        };
        let Some(shape) = Shape::of(packet).filter(can_join) else {
            self.flush()?;
            return unless_gone(self.tunnel.device.write(packet));
        };
        if self.joined.as_mut().is_some_and(|joined| joined.push(packet, shape)) {
            return Ok(());
        }
        self.flush()?;
        let memory = std::mem::take(&mut self.memory);
        self.joined = Some(Joined::begin(packet, shape, memory));
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        let Some(mut joined) = self.joined.take() else { return Ok(()) };
        let written = self.tunnel.device.write_joined(&mut joined);
        self.memory = joined.into_parts();
        unless_gone(written)
    }
}

/// Returns the destination of an IPv4 packet.
fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    address(packet, 16)
}

fn source(packet: &[u8]) -> Option<Ipv4Addr> {
    address(packet, 12)
}

fn address(packet: &[u8], at: usize) -> Option<Ipv4Addr> {
    let header = packet.first_chunk::<20>().filter(|header| header[0] >> 4 == 4)?;
    Some(Ipv4Addr::new(header[at], header[at + 1], header[at + 2], header[at + 3]))
}

/// Returns an error only if the device is gone. Others concern single packets, which are lost.
fn unless_gone(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if is_gone(&error) { Err(error) } else { Ok(()) })
}

fn is_gone(error: &io::Error) -> bool {
    use rustix::io::Errno;
    [Errno::BADFD, Errno::BADF, Errno::NODEV]
        .map(Errno::raw_os_error)
        .map(Some)
        .contains(&error.raw_os_error())
}
