//! Leads a TCP connection to the first instance that takes it.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::proxy::{Proxy, serve_socket};
use crate::relay::{Target, Targets};
use base::net::{Address, Io, Net};

/// Most connections of a port. They have a limit of their own, so that they never take the place of a site's clients.
const CONNECTIONS_MAX: usize = 10_000;
/// Time without an answer after which the next instance is dialed too.
const STAGGER: Duration = Duration::from_millis(300);

pub(super) async fn open(
    proxy: &Arc<Proxy>,
    (address, number): (&str, u16),
    targets: Arc<Targets>,
    closed: CancellationToken,
) -> io::Result<()> {
    let incoming = proxy.sockets.bind(address).await?;
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let shared = proxy.clone();
    serve_socket(proxy, incoming, (permits, closed), move |io, caller, permit| {
        let proxy = shared.clone();
        let targets = targets.in_turn();
        shared.tasks.spawn_until_stopped("relay", async move {
            let _permit = permit;
            if let Err(error) = relay(&proxy, io, header(caller.address, number), targets).await {
                tracing::debug!(port = number, %error, "connection broken");
            }
        });
    });
    Ok(())
}

async fn relay(
    proxy: &Proxy,
    mut near: Box<dyn Io>,
    header: String,
    targets: Vec<Arc<Target>>,
) -> io::Result<()> {
    let (target, mut far) = timeout(proxy.settings.dial, connect(&*proxy.net, targets)).await??;
    if target.names_client {
        far.write_all(header.as_bytes()).await?;
    }

    let copied =
        target.lost.run_until_cancelled(tokio::io::copy_bidirectional(&mut near, &mut far)).await;
    copied.ok_or(io::ErrorKind::HostUnreachable)?.map(drop)
}

async fn connect(
    net: &dyn Net,
    targets: Vec<Arc<Target>>,
) -> io::Result<(Arc<Target>, Box<dyn Io>)> {
    let mut untried = targets.into_iter();
    let mut dials = FuturesUnordered::new();
    loop {
        let latest = untried.next();
        dials.extend(latest.clone().map(|target| async move {
            (net.connect(&Address::Tcp(target.address)).await, target)
        }));

        match timeout(STAGGER, dials.next()).await {
            Ok(Some((Ok(io), target))) => return Ok((target, io)),
            Ok(Some((Err(_), target))) => target.fail(),
            Ok(None) => return Err(io::Error::other("no instance takes it")),
            Err(_) => latest.iter().for_each(|target| target.fail()),
        }
    }
}

/// Returns the line of the PROXY protocol. Its destination has only the port.
fn header(client: Option<SocketAddr>, port: u16) -> String {
    match client.map(|client| (client.ip().to_canonical(), client.port())) {
        Some((IpAddr::V4(address), from)) => {
            format!("PROXY TCP4 {address} 0.0.0.0 {from} {port}\r\n")
        }
        Some((IpAddr::V6(address), from)) => format!("PROXY TCP6 {address} :: {from} {port}\r\n"),
        None => "PROXY UNKNOWN\r\n".to_owned(),
    }
}
