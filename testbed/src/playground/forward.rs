//! Ports on this computer's loopback that lead into the lab.
//!
//! A port of the machines leads to any of them that accepts the connection, like a DNS name with
//! all their addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinHandle, JoinSet};

use crate::error::LabError;
use crate::net::{self, Net};

/// Time after which the next machine is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Connections of all ports. Each takes two of the usual 1024 descriptors. Further ones wait.
const CONNECTIONS_MAX: usize = 300;
/// Pause after a connection that could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Numbers of the machines that have power.
pub(super) type Powered = watch::Receiver<BTreeSet<u8>>;

/// Destination inside the lab.
#[derive(Debug, Clone, Copy)]
pub(super) enum Target {
    /// This port of any machine.
    Machines(u16),
    Server(SocketAddrV4),
}

/// Listens on this computer's loopback. Port 0 is any free one.
pub(super) fn listen(port: u16) -> Result<std::net::TcpListener, LabError> {
    let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, port);
    std::net::TcpListener::bind(address).map_err(|source| LabError::Listen { address, source })
}

/// Thread in the lab's namespace that copies the bytes. It ends with the process.
#[derive(Debug, Clone)]
pub(super) struct Forwarder {
    runtime: Handle,
    powered: Powered,
    places: Arc<Semaphore>,
}

/// Open port. Dropping it closes the port and its connections.
#[derive(Debug)]
pub(super) struct Forward {
    address: SocketAddrV4,
    task: JoinHandle<()>,
}

impl Forwarder {
    pub(super) fn start(namespace: &str, powered: Powered) -> Result<Self, LabError> {
        let namespace = namespace.to_owned();
        let (sender, started) = mpsc::channel();
        std::thread::spawn(move || {
            let failure = net::enter(&namespace, || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                sender.send(Ok(runtime.handle().clone())).ok();
                runtime.block_on(std::future::pending())
            });
            sender.send(failure).ok();
        });

        let runtime = started.recv().map_err(io::Error::other).flatten().map_err(failed)?;
        Ok(Self { runtime, powered, places: Arc::new(Semaphore::new(CONNECTIONS_MAX)) })
    }

    /// Forwards the connections of a listener.
    pub(super) fn add(
        &self,
        listener: std::net::TcpListener,
        target: Target,
    ) -> Result<Forward, LabError> {
        let port = listener.local_addr().map_err(failed)?.port();
        let _context = self.runtime.enter();
        listener.set_nonblocking(true).map_err(failed)?;
        let listener = TcpListener::from_std(listener).map_err(failed)?;

        let task = self.runtime.spawn(self.clone().accept(listener, target));
        Ok(Forward { address: SocketAddrV4::new(Ipv4Addr::LOCALHOST, port), task })
    }

    /// Returns the numbers of the machines that have power.
    pub(super) fn machines(&self) -> BTreeSet<u8> {
        self.powered.borrow().clone()
    }

    async fn accept(self, listener: TcpListener, target: Target) {
        let mut connections = JoinSet::new();
        loop {
            let Ok((client, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let place = Arc::clone(&self.places).acquire_owned().await;
            let relay = self.clone().relay(client, target);

            while connections.try_join_next().is_some() {}
            connections.spawn(async {
                relay.await;
                drop(place);
            });
        }
    }

    async fn relay(mut self, client: TcpStream, target: Target) {
        let port = match target {
            Target::Machines(port) => port,
            Target::Server(address) => {
                if let Some(server) = connect(address).await {
                    copy(client, server).await;
                }
                return;
            }
        };

        for number in self.machines() {
            let Some(server) = connect(SocketAddrV4::new(Net::address(number), port)).await else {
                continue;
            };
            // A machine without power closes nothing, and a browser would keep using its connection.
            tokio::select! {
                biased;
                () = copy(client, server) => {}
                _ = self.powered.wait_for(|numbers| !numbers.contains(&number)) => {}
            }
            return;
        }
    }
}

impl Forward {
    pub(super) const fn address(&self) -> SocketAddrV4 {
        self.address
    }
}

impl Drop for Forward {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn connect(address: SocketAddrV4) -> Option<TcpStream> {
    tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.ok()?.ok()
}

/// Copies both directions until they end. An error closes both connections, which tells their owners.
async fn copy(mut client: TcpStream, mut server: TcpStream) {
    client.set_nodelay(true).ok();
    server.set_nodelay(true).ok();
    tokio::io::copy_bidirectional(&mut client, &mut server).await.ok();
}

fn failed(source: io::Error) -> LabError {
    LabError::Request { target: "the lab's network".to_owned(), source }
}
