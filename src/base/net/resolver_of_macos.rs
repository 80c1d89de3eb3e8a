//! Asks the resolver of macOS, which also knows the name servers of a VPN. It gives only addresses.

use std::io;
use std::net::IpAddr;

#[derive(Debug, Default)]
pub(super) struct Resolver;

impl Resolver {
    pub(super) async fn addresses(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        Ok(tokio::net::lookup_host((host, 0)).await?.map(|address| address.ip()).collect())
    }

    pub(super) async fn services(&self, _name: &str) -> io::Result<Vec<(String, u16)>> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "SRV records need Linux"))
    }

    pub(super) async fn names_of(&self, _address: IpAddr) -> io::Result<Vec<String>> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "PTR records need Linux"))
    }
}
