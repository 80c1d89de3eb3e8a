//! Asks a balancer at its public address whether visitors may come.

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use http::{HeaderValue, header};

use crate::roster::Candidates;
use base::http::client::{HttpClient, HttpError, Request};
use base::url::Origin;
use rpc::balancers::{LEAVING, PROBE_HOST, SERVING};

/// Timeout of a probe, and length of a round.
pub(crate) const ROUND: Duration = Duration::from_secs(1);
/// Ports at which a balancer may speak plain HTTP. With ACME it serves only at the first one, and says so.
const PORTS: [u16; 2] = [80, 8181];

/// Result of a probe, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hearing {
    Serving,
    /// It still serves, and will stop.
    Leaving,
    /// The machine answers, and its balancer does not serve.
    Refused,
    /// This machine has no way to such an address.
    NoRoute,
    Silent,
}

pub trait Prober: fmt::Debug + Send + Sync {
    /// Returns within a [`ROUND`].
    fn probe(&self, address: IpAddr) -> BoxFuture<'_, Hearing>;
}

/// Probes each address at once, from the machine `own`. Many NATs return no packet to its sender, so loopback may answer
/// for that machine's IPv4 address.
pub(crate) async fn all(
    prober: &dyn Prober,
    candidates: &Candidates,
    own: &str,
) -> BTreeMap<IpAddr, Hearing> {
    let ask = async |address: IpAddr, is_own: bool| {
        let inner = (is_own && address.is_ipv4()).then_some(Ipv4Addr::LOCALHOST.into());
        let hearings =
            join_all([address].into_iter().chain(inner).map(|it| prober.probe(it))).await;
        (address, hearings.into_iter().fold(Hearing::Silent, Ord::min))
    };

    let mut asked = Vec::new();
    for (id, candidate) in candidates {
        asked.extend(candidate.addresses.iter().map(|address| ask(*address, id == own)));
    }
    join_all(asked).await.into_iter().collect()
}

/// Its client must keep no connections, since visitors need new ones.
#[derive(Debug)]
pub struct HttpProber(pub HttpClient);

impl HttpProber {
    async fn ask(&self, address: IpAddr, port: u16) -> Hearing {
        let request = Request::get("/").with(header::HOST, HeaderValue::from_static(PROBE_HOST));
        match self.0.call(&Origin::tcp(address.to_string(), port), request.within(ROUND)).await {
            Ok(response) if response.body == SERVING => Hearing::Serving,
            Ok(response) if response.body == LEAVING => Hearing::Leaving,
            Err(HttpError::Connect { source, .. })
                if source.kind() != ErrorKind::ConnectionRefused =>
            {
                let has_no_way = matches!(
                    source.kind(),
                    ErrorKind::NetworkUnreachable | ErrorKind::AddrNotAvailable
                );
                if has_no_way { Hearing::NoRoute } else { Hearing::Silent }
            }
            Ok(_) | Err(_) => Hearing::Refused,
        }
    }
}

impl Prober for HttpProber {
    fn probe(&self, address: IpAddr) -> BoxFuture<'_, Hearing> {
        Box::pin(async move {
            let mut asked: FuturesUnordered<_> =
                PORTS.into_iter().map(|port| self.ask(address, port)).collect();
            let mut best = Hearing::Silent;
            while best > Hearing::Leaving
                && let Some(hearing) = asked.next().await
            {
                best = best.min(hearing);
            }
            best
        })
    }
}
