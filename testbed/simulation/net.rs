//! Implements the product's network and clock on the simulator.
//!
//! A simulated stream never sends a lost segment again, so it stays silent after a partition. Every
//! call needs a deadline, and a new connection after a timeout.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::clock::{Clock, Timestamp};
use base::net::tls::ClientCertificate;
use base::net::{
    Accepted, Address, Call, Caller, CertificateSlot, Incoming, Io, Net, literal_address,
};
use store::auth::ROOT;
use turmoil::net::{TcpListener, TcpStream};

/// Network of the simulated host that calls it.
#[derive(Debug, Clone, Copy)]
pub struct TurmoilNet;

struct Listener(TcpListener);

/// Returns the name in the certificate of a client. Its address proves it here. Only root may change
/// the members of a cluster with users.
pub fn name(client: IpAddr) -> String {
    if crate::run::is_operator(client) { ROOT.to_owned() } else { format!("client-{client}") }
}

impl Incoming for Listener {
    fn accept(&mut self) -> Call<'_, Accepted> {
        Box::pin(async move {
            let (io, from) = self.0.accept().await?;
            let certificate = CertificateSlot::of(ClientCertificate::named(name(from.ip())));
            Ok((Box::new(io) as Box<dyn Io>, Caller { address: Some(from), certificate }))
        })
    }

    fn local(&self) -> Address {
        let unknown = SocketAddr::from(([0, 0, 0, 0], 0));
        Address::Tcp(self.0.local_addr().unwrap_or(unknown))
    }
}

fn tcp(address: &Address) -> io::Result<SocketAddr> {
    match address {
        Address::Tcp(addr) => Ok(*addr),
        Address::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
    }
}

impl Net for TurmoilNet {
    fn bind<'a>(&'a self, address: &'a Address) -> Call<'a, Box<dyn Incoming>> {
        Box::pin(async move {
            let listener = TcpListener::bind(tcp(address)?).await?;
            Ok(Box::new(Listener(listener)) as Box<dyn Incoming>)
        })
    }

    fn connect<'a>(&'a self, address: &'a Address) -> Call<'a, Box<dyn Io>> {
        Box::pin(
            async move { Ok(Box::new(TcpStream::connect(tcp(address)?).await?) as Box<dyn Io>) },
        )
    }

    fn resolve<'a>(&'a self, host: &'a str) -> Call<'a, Vec<IpAddr>> {
        Box::pin(async move { literal_address(host) })
    }

    fn inherited(&self) -> io::Result<Vec<Box<dyn Incoming>>> {
        Ok(Vec::new())
    }
}

/// Wall clock of a host: simulated time plus an offset.
#[derive(Debug)]
pub struct SimClock {
    /// Time at the start of the simulation.
    start: Timestamp,
    /// Offset that was added since, in nanoseconds.
    offset_nanos: AtomicU64,
}

impl SimClock {
    /// Creates a clock that shows `start` at the start of the simulation.
    pub fn starting_at(start: Timestamp) -> Self {
        Self { start, offset_nanos: AtomicU64::new(0) }
    }

    /// Sets the offset. Replaces the previous one.
    pub fn set_offset(&self, offset: Duration) {
        self.offset_nanos
            .store(u64::try_from(offset.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

impl Clock for SimClock {
    fn now(&self) -> Timestamp {
        let offset = Duration::from_nanos(self.offset_nanos.load(Ordering::Relaxed));
        self.start.plus(turmoil::sim_elapsed().unwrap_or_default()).plus(offset)
    }
}
