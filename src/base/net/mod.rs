//! The network, as far as we speak to it: byte streams, and names that become addresses.
//!
//! One deadline rule: nothing here gives up by itself, so every caller brings its own deadline.
//! The simulator never delivers what a partition swallowed.

use std::fmt;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::pin::Pin;

use tokio::io::{AsyncRead, AsyncWrite};

mod dial;
mod layered;
pub mod memory;
mod prefixed;
#[cfg_attr(target_os = "macos", path = "resolver_of_macos.rs")]
mod resolver;
pub mod srv;
pub mod tls;
pub mod tokio_net;

pub use dial::{dial, first_address, within};
pub use layered::{Layer, Layered};
pub use memory::{MemoryNet, literal_address};
pub use prefixed::with_prefix;
pub use tls::CertificateSlot;
pub use tokio_net::TokioNet;

/// A call across the seam.
pub type Call<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

/// A connection, whoever carries it.
pub trait Io: AsyncRead + AsyncWrite + Send + Sync + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Io for T {}

/// Where to listen or to connect to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Address {
    Tcp(SocketAddr),
    /// A unix socket's path.
    Unix(PathBuf),
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(addr) => write!(f, "{addr}"),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

impl From<SocketAddr> for Address {
    fn from(addr: SocketAddr) -> Self {
        Self::Tcp(addr)
    }
}

/// The other end of a connection that came in.
#[derive(Debug, Clone, Default)]
pub struct Caller {
    /// Its address; `None` for a unix socket.
    pub address: Option<SocketAddr>,
    /// Its certificate, if it has one.
    pub certificate: CertificateSlot,
}

impl Caller {
    /// Returns the caller at an address, without a certificate.
    pub fn at(address: Option<SocketAddr>) -> Self {
        Self { address, certificate: CertificateSlot::default() }
    }

    /// Returns its IP address.
    pub fn ip(&self) -> Option<IpAddr> {
        self.address.map(|address| address.ip())
    }
}

/// A connection that came in, and its other end.
pub type Accepted = (Box<dyn Io>, Caller);

/// Protocol that a client names while it encrypts a connection (RFC 7301).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Alpn {
    /// None: HTTP/1.1, or a protocol of our own.
    Unnamed,
    /// HTTP/2, which gRPC servers insist on.
    Http2,
}

/// Connections coming in.
pub trait Incoming: Send {
    /// Waits for the next connection. Cancel safe: no connection is lost.
    fn accept(&mut self) -> Call<'_, Accepted>;

    /// Returns where this listens; the port is the real one where port 0 was asked for.
    fn local(&self) -> Address;

    /// Returns its socket, if the kernel has one.
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

pub trait Net: fmt::Debug + Send + Sync {
    /// Listens at `address`. A unix socket's stale file is replaced.
    fn bind<'a>(&'a self, address: &'a Address) -> Call<'a, Box<dyn Incoming>>;

    /// Connects to `address`. Waits for as long as it takes.
    fn connect<'a>(&'a self, address: &'a Address) -> Call<'a, Box<dyn Io>>;

    /// Encrypts a connection, as the client of the server `host`. A network without certificates
    /// cannot.
    fn secure<'a>(
        &'a self,
        _io: Box<dyn Io>,
        _host: &'a str,
        _alpn: Alpn,
    ) -> Call<'a, Box<dyn Io>> {
        Box::pin(async {
            Err(io::Error::new(io::ErrorKind::Unsupported, "this network has no TLS"))
        })
    }

    /// Resolves a hostname; an address in text form is its own answer.
    fn resolve<'a>(&'a self, host: &'a str) -> Call<'a, Vec<IpAddr>>;

    /// Returns the hosts and ports of the SRV records with this name; none if there are no such records.
    /// A network without name servers cannot.
    fn services<'a>(&'a self, _name: &'a str) -> Call<'a, Vec<(String, u16)>> {
        Box::pin(async {
            Err(io::Error::new(io::ErrorKind::Unsupported, "this network has no name servers"))
        })
    }

    /// Returns the hostnames of an address. A network without name servers knows none.
    fn names_of(&self, _address: IpAddr) -> Call<'_, Vec<String>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Takes the sockets that the service manager opened for us (`sd_listen_fds(3)`), once.
    fn inherited(&self) -> io::Result<Vec<Box<dyn Incoming>>>;
}

/// Everything that any network must do. `local` must be an address that can be bound.
///
/// # Panics
///
/// If the network breaks the contract.
#[expect(clippy::unwrap_used, reason = "only tests call it, also those of other crates")]
pub async fn contract(net: &dyn Net, local: Address) {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let mut incoming = net.bind(&local).await.unwrap();
    let address = incoming.local();
    let (client, server) = tokio::join!(net.connect(&address), incoming.accept());
    let (mut client, (mut server, _)) = (client.unwrap(), server.unwrap());
    client.write_all(b"ping").await.unwrap();
    client.shutdown().await.unwrap();
    let mut heard = Vec::new();
    server.read_to_end(&mut heard).await.unwrap();
    assert_eq!(heard, b"ping", "what was said before a half-close arrives");
    server.write_all(b"pong").await.unwrap();
    drop(server);
    let mut heard = Vec::new();
    client.read_to_end(&mut heard).await.unwrap();
    assert_eq!(heard, b"pong", "a half-closed connection still carries the answer");

    let taken = net.bind(&address).await.map(drop).unwrap_err();
    assert_eq!(taken.kind(), io::ErrorKind::AddrInUse);
    drop(incoming);
    let refused = net.connect(&address).await.map(drop).unwrap_err();
    assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused, "{refused}");
    assert_eq!(net.resolve("127.0.0.1").await.unwrap(), [IpAddr::from([127, 0, 0, 1])]);
}
