//! Connects to a host by its name.

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::time::{Instant, timeout_at};

use crate::net::{Address, Io, Net};

/// Connects to the first address of `host` that accepts, IPv4 before IPv6.
///
/// The error is that of the last address, or `TimedOut` at `until`. `None` sets no deadline: for a
/// caller whose own deadline also covers a greeting.
pub async fn dial(
    net: &dyn Net,
    host: &str,
    port: u16,
    until: Option<Instant>,
) -> io::Result<Box<dyn Io>> {
    let connecting = async {
        let mut last = no_address(host);
        for ip in addresses(net, host).await? {
            match net.connect(&Address::Tcp(SocketAddr::new(ip, port))).await {
                Ok(io) => return Ok(io),
                Err(error) => last = error,
            }
        }
        Err(last)
    };
    within(until, connecting).await?
}

/// Waits for `work`, at most until the deadline: then the error is `TimedOut`.
pub async fn within<T>(until: Option<Instant>, work: impl Future<Output = T>) -> io::Result<T> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "the deadline passed");
    match until {
        Some(until) => timeout_at(until, work).await.map_err(late),
        None => Ok(work.await),
    }
}

/// Resolves a host and returns its first address, IPv4 before IPv6.
pub async fn first_address(net: &dyn Net, host: &str) -> io::Result<IpAddr> {
    addresses(net, host).await?.into_iter().next().ok_or_else(|| no_address(host))
}

async fn addresses(net: &dyn Net, host: &str) -> io::Result<Vec<IpAddr>> {
    let mut found = net.resolve(host).await?;
    found.sort_by_key(IpAddr::is_ipv6);
    Ok(found)
}

fn no_address(host: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("`{host}` has no address"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::net::{Call, Incoming, MemoryNet};

    const PORT: u16 = 80;

    /// A network on which every name has these addresses.
    #[derive(Debug)]
    struct Named(MemoryNet, Vec<IpAddr>);

    impl Net for Named {
        fn bind<'a>(&'a self, address: &'a Address) -> Call<'a, Box<dyn Incoming>> {
            self.0.bind(address)
        }

        fn connect<'a>(&'a self, address: &'a Address) -> Call<'a, Box<dyn Io>> {
            self.0.connect(address)
        }

        fn resolve<'a>(&'a self, _host: &'a str) -> Call<'a, Vec<IpAddr>> {
            Box::pin(async { Ok(self.1.clone()) })
        }

        fn inherited(&self) -> io::Result<Vec<Box<dyn Incoming>>> {
            self.0.inherited()
        }
    }

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    #[tokio::test(start_paused = true)]
    async fn dial_goes_on_to_the_next_address() {
        let net = Named(MemoryNet::default(), vec![ip(1), ip(2)]);
        let refused = dial(&net, "a", PORT, None).await.map(drop).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        let _incoming = net.bind(&SocketAddr::new(ip(2), PORT).into()).await.unwrap();
        dial(&net, "a", PORT, None).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn host_without_an_address_is_named_in_the_error() {
        let net = Named(MemoryNet::default(), Vec::new());
        let error = dial(&net, "a", PORT, None).await.map(drop).unwrap_err();
        assert_eq!(error.to_string(), "`a` has no address");
    }

    #[tokio::test(start_paused = true)]
    async fn dial_ends_at_its_deadline() {
        let net = Named(MemoryNet::default(), vec![ip(1)]);
        let _incoming = net.bind(&SocketAddr::new(ip(1), PORT).into()).await.unwrap();
        let until = Instant::now() + Duration::from_secs(5);
        let mut waiting = Vec::new();
        let error = loop {
            match dial(&net, "a", PORT, Some(until)).await {
                Ok(io) => waiting.push(io),
                Err(error) => break error,
            }
        };
        assert_eq!((error.kind(), Instant::now()), (io::ErrorKind::TimedOut, until));
    }
}
