//! Forwards the clients of a machine that is not needed as a member.
//!
//! TLS is between each client and the member, so clients keep their roles, and the machine lends none.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::daemon::config::Config;
use crate::daemon::healing::standing::Standing;
use crate::daemon::run::{Context, bind};
use crate::daemon::run_error::RunError;
use crate::proxy::endpoints::Endpoints;
use crate::proxy::tunnel;
use base::http::listen::{self, ConnectionLimit};
use base::tasks::Tasks;
use base::url::Url;

/// Client ports of a spare.
#[derive(Debug)]
pub(super) struct Spare {
    endpoints: Arc<Mutex<Endpoints>>,
    /// Client URLs of the members that have a quorum.
    serving: watch::Sender<Vec<Url>>,
}

fn plain(url: &Url) -> Url {
    Url { origin: url.origin.without_tls(), target: url.target.clone() }
}

impl Spare {
    /// Serves the client ports until the tasks stop.
    pub(super) async fn start(
        config: &Config,
        context: &Context,
        tasks: &Tasks,
    ) -> Result<Self, RunError> {
        let endpoints = Arc::new(Mutex::new(Endpoints::new(config.proxy.failure_wait)));
        let serving = watch::Sender::new(Vec::new());
        let mut urls: Vec<_> = config.listen_client.iter().map(plain).collect();
        urls.sort();
        urls.dedup();
        // Each client connection needs another one to a member.
        let limit = ConnectionLimit::new((context.connections_max / 2).max(1));
        for incoming in bind(&*context.seams.net, &urls, None).await? {
            let (net, dial) = (context.seams.net.clone(), config.proxy.dial);
            let (endpoints, serving) = (endpoints.clone(), serving.subscribe());
            listen::accept(incoming, &limit, tasks, move |(client, _), stop| {
                let (net, endpoints, mut serving) =
                    (net.clone(), endpoints.clone(), serving.clone());
                async move {
                    let candidates = endpoints.lock().all(Instant::now());
                    let connected = stop
                        .run_until_cancelled(tunnel::connect(&*net, candidates, &endpoints, dial));
                    let Some(Some((url, member))) = connected.await else { return };
                    // A client has only this address, so it would never leave a member that hangs.
                    let is_left =
                        async { drop(serving.wait_for(|urls| !urls.contains(&url)).await) };
                    tokio::select! {
                        biased;
                        () = tunnel::forward(client, member, &stop) => {}
                        () = is_left => {}
                    }
                }
            });
        }
        Ok(Self { endpoints, serving })
    }

    /// Leads clients to those members of a cluster that have a leader. If none has, the last ones stay.
    pub(super) fn follow(&self, cluster: u64, others: &[Standing], context: &Context) {
        let serving = others.iter().filter_map(|other| other.cluster.as_ref());
        let serving = serving.filter(|other| other.id == cluster && other.leader.is_some());
        let urls = serving.filter_map(|other| other.client_urls.first()?.parse().ok());
        let urls: Vec<_> = urls.map(|url| plain(&url)).collect();
        if !urls.is_empty() {
            self.serving.send_replace(urls.clone());
            self.endpoints.lock().replace(urls, &context.seams.random);
        }
    }
}
