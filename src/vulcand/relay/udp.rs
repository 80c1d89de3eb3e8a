//! Leads the datagrams of a client to one instance, until that leaves or the client is silent.

#![expect(clippy::disallowed_types, reason = "the seam of the network has no datagrams")]

use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use nix::libc::in6_pktinfo;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::proxy::Proxy;
use crate::relay::{Target, Targets};
use base::limits::CONNECT_TIMEOUT;
use base::net::{first_address, within};
use base::tasks::Tasks;

/// Most clients of a port at a time. The datagrams of further ones are dropped.
const CLIENTS_MAX: usize = 10_000;
/// Time without a datagram after which a client is forgotten, at the latest after twice that.
const IDLE_TIME: Duration = Duration::from_secs(30);
const DATAGRAM_BYTES_MAX: usize = 65_535;

/// Source of a datagram.
#[derive(Clone, Copy)]
struct Client {
    address: SocketAddr,
    /// Address to which it has sent. On a machine with several, the client takes answers only from this one.
    arrival: Option<in6_pktinfo>,
}

/// Way of one client to its instance.
struct Flow {
    socket: UdpSocket,
    target: Arc<Target>,
    used_at: Mutex<Instant>,
}

struct Port {
    socket: UdpSocket,
    targets: Arc<Targets>,
    flows: Mutex<BTreeMap<SocketAddr, Arc<Flow>>>,
    /// Owner of the flows.
    tasks: Tasks,
}

pub(super) async fn open(
    proxy: &Proxy,
    (interface, number): (&str, u16),
    targets: Arc<Targets>,
    closed: CancellationToken,
) -> io::Result<()> {
    let socket = if interface.is_empty() {
        bind(Ipv6Addr::UNSPECIFIED.into(), number)
            .or_else(|_| bind(Ipv4Addr::UNSPECIFIED.into(), number))?
    } else {
        let until = Some(Instant::now() + CONNECT_TIMEOUT);
        bind(within(until, first_address(&*proxy.net, interface)).await??, number)?
    };

    let port =
        Arc::new(Port { socket, targets, flows: Mutex::default(), tasks: proxy.tasks.child() });
    proxy.tasks.spawn_short(async move {
        closed.run_until_cancelled(port.serve()).await;
        port.tasks.stop();
    });
    Ok(())
}

fn socket_for(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    socket.set_nonblocking(true).map(|()| socket)
}

fn bind(address: IpAddr, port: u16) -> io::Result<UdpSocket> {
    let address = SocketAddr::new(address, port);
    let socket = socket_for(address)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
        setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
    }

    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

impl Port {
    async fn serve(self: &Arc<Self>) {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            // A datagram that cannot be passed on is lost, as on any network.
            if let Ok((length, client)) =
                self.socket.async_io(Interest::READABLE, || self.receive(&mut buffer)).await
                && let Some(flow) = self.flow_of(client)
            {
                *flow.used_at.lock() = Instant::now();
                flow.socket.send(&buffer[..length]).await.ok();
            }
        }
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, Client)> {
        let mut parts = [IoSliceMut::new(buffer)];
        let mut control = nix::cmsg_space!(in6_pktinfo);
        let message = recvmsg::<SockaddrStorage>(
            self.socket.as_raw_fd(),
            &mut parts,
            Some(&mut control),
            MsgFlags::empty(),
        )?;

        // The routes choose the interface of an answer.
        let arrival = message.cmsgs()?.find_map(|it| {
            if let ControlMessageOwned::Ipv6PacketInfo(info) = it {
                Some(in6_pktinfo { ipi6_ifindex: 0, ..info })
            } else {
                None
            }
        });
        let address = message.address.and_then(|source| {
            let as_ipv6 = source.as_sockaddr_in6().map(|it| SocketAddr::from(*it));
            as_ipv6.or_else(|| source.as_sockaddr_in().map(|it| SocketAddr::from(*it)))
        });
        Ok((message.bytes, Client { address: address.ok_or(io::ErrorKind::InvalidData)?, arrival }))
    }

    fn flow_of(self: &Arc<Self>, client: Client) -> Option<Arc<Flow>> {
        let mut flows = self.flows.lock();
        if let Some(known) = flows.get(&client.address) {
            return Some(known.clone());
        }

        let target =
            self.targets.in_turn().into_iter().next().filter(|_| flows.len() < CLIENTS_MAX)?;
        let socket = socket_for(target.address).ok()?;
        socket.connect(&target.address.into()).ok()?;
        let socket = UdpSocket::from_std(socket.into()).ok()?;

        let flow = Arc::new(Flow { socket, target, used_at: Mutex::new(Instant::now()) });
        flows.insert(client.address, flow.clone());
        let port = self.clone();
        let own = flow.clone();
        self.tasks.spawn_until_stopped("flow", async move {
            port.answer(&own, client).await;
            port.flows.lock().remove(&client.address);
        });
        Some(flow)
    }

    /// Passes the answers of an instance on, until the flow ends.
    async fn answer(&self, flow: &Flow, client: Client) {
        loop {
            let ready = tokio::select! {
                biased;
                () = flow.target.left.cancelled() => return,
                ready = flow.socket.ready(Interest::READABLE | Interest::ERROR) => ready,
                () = sleep(IDLE_TIME) => {
                    if flow.used_at.lock().elapsed() >= IDLE_TIME {
                        return;
                    }
                    continue;
                }
            };

            // Nothing listens there, so the client's next datagram tries another instance.
            if !ready.is_ok_and(|ready| !ready.is_error()) {
                return flow.target.fail();
            }
            self.pass_back(flow, client).ok();
            tokio::task::consume_budget().await;
        }
    }

    /// It has a buffer only while it runs, so a waiting flow has none.
    fn pass_back(&self, flow: &Flow, Client { address, arrival }: Client) -> io::Result<usize> {
        let mut datagram = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        flow.socket.try_recv_buf(&mut datagram)?;

        let source: Vec<_> = arrival.iter().map(ControlMessage::Ipv6PacketInfo).collect();
        let parts = [IoSlice::new(&datagram)];
        let address = SockaddrStorage::from(address);
        Ok(sendmsg(self.socket.as_raw_fd(), &parts, &source, MsgFlags::empty(), Some(&address))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn instance(name: &'static str, tasks: &Tasks) -> Arc<Target> {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tasks.spawn_until_stopped("instance", async move {
            while let Ok((_, client)) = socket.recv_from(&mut [0; 8]).await {
                socket.send_to(name.as_bytes(), client).await.unwrap();
            }
        });

        let [left, lost] = [(); 2].map(|()| CancellationToken::new());
        Arc::new(Target { address, names_client: false, failed_at: Mutex::default(), left, lost })
    }

    #[tokio::test]
    async fn client_stays_with_its_instance_until_that_leaves() {
        let tasks = Tasks::default();
        let first = instance("a", &tasks).await;
        let second = instance("b", &tasks).await;
        let targets = Arc::new(Targets {
            all: vec![first.clone(), second.clone()].into(),
            ..Targets::default()
        });
        let socket = bind(Ipv4Addr::LOCALHOST.into(), 0).unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        client.connect(socket.local_addr().unwrap()).await.unwrap();

        let port = Arc::new(Port {
            socket,
            targets: targets.clone(),
            flows: Mutex::default(),
            tasks: tasks.child(),
        });
        let served = port.clone();
        tasks.spawn_until_stopped("port", async move { served.serve().await });
        let ask = async || {
            let mut name = [0];
            client.send(b"?").await.unwrap();
            client.recv(&mut name).await.unwrap();
            name
        };
        assert_eq!([ask().await, ask().await], [*b"a", *b"a"]);

        *targets.all.write() = vec![second];
        first.left.cancel();
        while !port.flows.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        assert_eq!(ask().await, *b"b");
    }
}
