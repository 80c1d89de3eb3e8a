//! Forwards connections from loopback to an apiserver that is ready, so that a cluster needs no load balancer.
//!
//! TLS is between the client and the apiserver.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::copy_bidirectional;
use tokio::sync::watch;
use tokio::time::Instant;

use super::API_PORT;
use super::apiservers::View;
use base::http::dial;
use base::http::listen::{self, ConnectionLimit};
use base::net::{Alpn, Incoming, Io, Net};
use base::random::Random;
use base::tasks::Tasks;
use base::url::Origin;

/// Most connections at once. Each program has one or two.
const CONNECTIONS_MAX: usize = 400;
/// Time limit for one apiserver. Clients wait ten seconds for their handshake.
const CONNECT_DEADLINE: Duration = Duration::from_secs(3);

pub(crate) fn serve(
    incoming: Box<dyn Incoming>,
    net: Arc<dyn Net>,
    view: watch::Receiver<View>,
    tasks: &Tasks,
) {
    let random = Random::from_system();
    listen::accept(
        incoming,
        &ConnectionLimit::new(CONNECTIONS_MAX),
        tasks,
        move |(client, _), stop| {
            let (hosts, net, view) = (in_order(&view.borrow(), &random), net.clone(), view.clone());
            async move {
                stop.run_until_cancelled(forward(client, hosts, &*net, view)).await;
            }
        },
    );
}

/// Returns the hosts to try: the ready ones by chance, then the others.
fn in_order(view: &View, random: &Random) -> Vec<String> {
    let mut all = view.apiservers.clone();
    all.sort_by_cached_key(|it| (!it.is_ready(), random.next_u64()));
    all.into_iter().map(|it| it.host).collect()
}

/// Returns `true` if clients are better off with another apiserver. By themselves they notice a dead machine after
/// a minute, and an apiserver that has lost its store never.
fn is_left(view: &View, host: &str) -> bool {
    view.has_api() && view.apiservers.iter().all(|it| it.host != host || it.is_lost)
}

async fn forward(
    mut client: Box<dyn Io>,
    hosts: Vec<String>,
    net: &dyn Net,
    mut view: watch::Receiver<View>,
) {
    for host in hosts {
        let (origin, until) = (Origin::tcp(&*host, API_PORT), Instant::now() + CONNECT_DEADLINE);
        let Ok(mut server) = dial::connect(net, &origin, Alpn::Unnamed, Some(until)).await else {
            continue;
        };
        let is_left = async { drop(view.wait_for(|view| is_left(view, &host)).await) };
        return tokio::select! {
            biased;
            _ = copy_bidirectional(&mut client, &mut server) => {}
            () = is_left => tracing::info!(host, "connection closed, since another apiserver is ready"),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::version::tests::view;

    #[test]
    fn ready_apiservers_share_the_clients() {
        let (view, random) = (view(&["", "1.34.3", "1.34.3"]), Random::seeded(1));
        let orders: std::collections::BTreeSet<_> =
            (0..20).map(|_| in_order(&view, &random).concat()).collect();
        assert_eq!(Vec::from_iter(orders), ["120", "210"]);
    }

    #[test]
    fn lost_apiserver_is_left_only_for_a_ready_one() {
        assert!(is_left(&view(&["", "1.34.3"]), "0"));
        assert!(is_left(&view(&["1.34.3"]), "no member"));
        assert!(!is_left(&view(&["", "1.34.3"]), "1"));
        assert!(!is_left(&view(&["", ""]), "0"));
    }
}
