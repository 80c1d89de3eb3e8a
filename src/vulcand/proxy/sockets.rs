//! Listening sockets. systemd keeps a copy of each, so that a restart refuses no connection.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU32;
use std::sync::Arc;

use parking_lot::Mutex;
use socket2::SockRef;
use tokio::time::Instant;

use base::cli::daemon::{keep_socket, release_socket};
use base::limits::CONNECT_TIMEOUT;
use base::net::{Address, Incoming, Net, first_address, within};

/// Index that no interface has.
const NO_INTERFACE: Option<NonZeroU32> = NonZeroU32::new(i32::MAX as u32);

pub(crate) struct Sockets {
    net: Arc<dyn Net>,
    /// Those of the last process that no listener has taken yet.
    inherited: Mutex<Vec<Box<dyn Incoming>>>,
}

impl std::fmt::Debug for Sockets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sockets")
    }
}

impl Sockets {
    pub(crate) fn new(net: Arc<dyn Net>) -> Self {
        let inherited = net
            .inherited()
            .inspect_err(|error| tracing::warn!(%error, "inherited sockets not used"));
        Self { net, inherited: Mutex::new(inherited.unwrap_or_default()) }
    }

    /// Listens at `HOST:PORT`, at all addresses for `:PORT`, or at the path of a unix socket.
    pub(crate) async fn bind(&self, address: &str) -> io::Result<Box<dyn Incoming>> {
        if address.starts_with('/') {
            return self.open(Address::Unix(address.into())).await;
        }
        let parts =
            address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let (host, port) = parts.ok_or(io::ErrorKind::InvalidInput)?;
        let at = async |ip| self.open(Address::Tcp(SocketAddr::new(ip, port))).await;
        if !host.is_empty() {
            let until = Some(Instant::now() + CONNECT_TIMEOUT);
            return at(within(until, first_address(&*self.net, host)).await??).await;
        }
        match at(Ipv6Addr::UNSPECIFIED.into()).await {
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                at(Ipv4Addr::UNSPECIFIED.into()).await
            }
            bound => bound,
        }
    }

    async fn open(&self, address: Address) -> io::Result<Box<dyn Incoming>> {
        let known = self.inherited.lock().extract_if(.., |one| one.local() == address).next();
        if let Some(known) = known {
            return Ok(known);
        }
        self.net.bind(&address).await.inspect(|incoming| keep_socket(&**incoming))
    }

    /// Closes the inherited sockets that no listener has taken. Their clients would wait for ever.
    pub(crate) fn close_unused(&self) {
        for incoming in self.inherited.lock().drain(..) {
            release_socket(&*incoming);
        }
    }
}

/// Refuses new clients, so that the queue can run empty before [`close`]. Handshakes under way still complete. A filter
/// for SYN would need `CAP_NET_ADMIN`.
pub(super) fn refuse_new_clients(incoming: &dyn Incoming) {
    let Some(descriptor) = incoming.descriptor() else { return };
    // On Linux this is `SO_BINDTOIFINDEX`, which holds for IPv6 too.
    if let Err(error) = SockRef::from(&descriptor).bind_device_by_index_v4(NO_INTERFACE) {
        tracing::warn!(%error, "the last clients may be reset");
    }
}

/// Stops listening, so that clients try another machine. systemd's copy of the socket would accept them until it is
/// closed too, and then reset them.
pub(super) fn close(incoming: &dyn Incoming) {
    if let Some(descriptor) = incoming.descriptor()
        && let Err(error) = rustix::net::shutdown(descriptor, rustix::net::Shutdown::Read)
    {
        tracing::debug!(%error, "the socket listens until systemd closes it");
    }
    release_socket(incoming);
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use base::net::TokioNet;

    #[tokio::test]
    async fn client_at_a_stop_is_served_or_refused() {
        let net = TokioNet::default();
        let mut incoming = net.bind(&Address::Tcp((Ipv4Addr::LOCALHOST, 0).into())).await.unwrap();
        let address = incoming.local();
        let mut early = net.connect(&address).await.unwrap();
        let refusal = async || net.connect(&address).await.err().map(|error| error.kind());

        refuse_new_clients(&*incoming);
        assert_eq!(refusal().await, Some(io::ErrorKind::ConnectionRefused));

        early.write_u8(7).await.unwrap();
        assert_eq!(incoming.accept().await.unwrap().0.read_u8().await.unwrap(), 7);

        close(&*incoming);
        assert_eq!(refusal().await, Some(io::ErrorKind::ConnectionRefused));
    }
}
