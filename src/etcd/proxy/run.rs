//! Runs a proxy: serves clients, finds the members, and stops gracefully.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::consensus::identity::Cluster;
use crate::daemon::bootstrap::BootstrapError;
use crate::daemon::config::{Config, InitialMembers};
use crate::daemon::run::{ClientListeners, Context, Notification, notify_ready};
use crate::daemon::run_error::RunError;
use crate::daemon::srv_members::SrvMembers;
use crate::proxy::config::Mode;
use crate::proxy::endpoints::Endpoints;
use crate::proxy::forward::{Forwarder, Http2Refusal, Port, ProxyService};
use crate::proxy::metrics::ProxyMetrics;
use crate::proxy::peer_urls_file::PeerUrlsFile;
use crate::proxy::refresh::Refresh;
use crate::proxy::timed::TimedNet;
use crate::proxy::{relay, tunnel};
use crate::trust::securing::encrypted;
use base::http::client::HttpClient;
use base::http::listen::{self, ConnectionLimit};
use base::http::protocol::{self, Protocol};
use base::limits::{HTTP2_STREAMS_MAX, STOP_GRACE};
use base::net::{Accepted, Net};
use base::tasks::Tasks;

/// Maximum number of idle connections to one member, as in etcd's proxy.
const IDLE_CONNECTIONS_MAX: usize = 128;

/// Runs a proxy until `stop`. It answers 503 until the members are known. `members` is the network
/// for calls to them.
pub async fn run(
    config: Config,
    context: Context,
    members: Arc<dyn Net>,
    listeners: ClientListeners,
    stop: CancellationToken,
) -> Result<(), RunError> {
    let net = TimedNet { net: members.clone(), read: config.proxy.read, write: config.proxy.write };
    let http = HttpClient::new(Arc::new(net))
        .with_connect_deadline(config.proxy.dial)
        .with_idle_max(IDLE_CONNECTIONS_MAX);
    let forward = Arc::new(Forwarder {
        http,
        endpoints: Mutex::new(Endpoints::new(config.proxy.failure_wait)),
        mode: config.proxy.mode.unwrap_or(Mode::ReadWrite),
        access: config.access.clone(),
        body_bytes_max: config.limits.json_bytes_max(),
        metrics: ProxyMetrics::default(),
    });
    let (tasks, servers) = (Tasks::default(), Tasks::default());
    let upstream = Upstream {
        forward: forward.clone(),
        net: members.clone(),
        dial: config.proxy.dial,
        tasks: tasks.clone(),
    };
    serve(listeners, &upstream, context.connections_max, &servers);
    let ended = follow_members(config, &context, upstream, &tasks, stop).await;
    let drained = servers.drain(STOP_GRACE / 2).await;
    let rest = tasks.drain(STOP_GRACE / 5).await;
    for late in [drained, rest].into_iter().filter_map(Result::err) {
        tracing::warn!("{late}");
    }
    ended
}

/// The way to the members. Clones share it.
#[derive(Clone)]
struct Upstream {
    forward: Arc<Forwarder>,
    net: Arc<dyn Net>,
    /// Timeout for a connection.
    dial: Duration,
    /// Owner of the streams to members.
    tasks: Tasks,
}

/// Finds the members, and follows changes of their URLs until `stop`.
async fn follow_members(
    config: Config,
    context: &Context,
    Upstream { forward, net, .. }: Upstream,
    tasks: &Tasks,
    stop: CancellationToken,
) -> Result<(), RunError> {
    let ready = notify_ready(context, tasks);
    let report_status = |text: &str| {
        tracing::info!("{text}");
        (context.notify)(Notification::Status(text));
    };
    let peer_urls_file = PeerUrlsFile::new(context.seams.disk.clone(), &config.data_dir);
    let finding = peer_urls(&config, &peer_urls_file, context, report_status);
    let Some(peer_urls) = stop.run_until_cancelled(finding).await else { return Ok(()) };
    let refresh = Refresh {
        http: HttpClient::new(net),
        forward,
        peer_urls: peer_urls?,
        prefers_tls: config.security.secures_in_steps,
        client_urls: Vec::new(),
        peer_urls_file,
        listen: config.listen_client,
        random: context.seams.random.clone(),
    };
    report_status("proxy: forwards requests to the members");
    let found = move || ready.cancel();
    tasks.spawn("refresh", |stop| refresh.run(config.proxy.refresh_interval, found, stop));
    stop.cancelled().await;
    tracing::info!("stopping");
    Ok(())
}

/// Returns the peer URLs: those of the last run, else those of the initial members.
async fn peer_urls(
    config: &Config,
    peer_urls_file: &PeerUrlsFile,
    context: &Context,
    report_status: impl Fn(&str),
) -> Result<Vec<String>, BootstrapError> {
    let known = peer_urls_file.read().unwrap_or_else(|error| {
        let path = peer_urls_file.path();
        tracing::warn!(%error, path = %path.display(), "cannot read the saved peer URLs");
        None
    });
    let mut known = known.unwrap_or_default();
    let members = match &config.initial_members {
        InitialMembers::Discovery(discovery) if !known.is_empty() => {
            tracing::warn!(
                url = discovery.token(),
                "the members are known: the discovery URL has no effect"
            );
            return Ok(known);
        }
        InitialMembers::Discovery(discovery) => {
            discovery.find(context.seams.net.clone(), None, report_status).await?
        }
        InitialMembers::Srv { domain, .. } => {
            match SrvMembers::find(&*context.seams.net, domain).await {
                Ok(found) => found.listed(),
                Err(error) if known.is_empty() => return Err(BootstrapError::Srv(error)),
                Err(error) => {
                    tracing::warn!(%error, "the members of the last run are used");
                    return Ok(known);
                }
            }
        }
        InitialMembers::Static { cluster, .. } => cluster.clone(),
    };
    let cluster = Cluster::parse(&members, config.initial_members.token());
    let cluster = cluster.map_err(|source| BootstrapError::Cluster { source })?;
    let listed = cluster.members.into_values().flat_map(|peer| peer.peer_urls);
    let mut listed: Vec<_> = listed.filter(|url| !known.contains(url)).collect();
    // The discovery service still has the URLs from before the cluster was secured.
    if config.security.secures_in_steps {
        listed = encrypted(&listed);
    }
    // If all members have new URLs, only the flags can name them. Without flags, the list has only
    // this machine.
    if known.is_empty() || listed != config.advertise_peer {
        known.extend(listed);
    }
    Ok(known)
}

fn serve(listeners: ClientListeners, upstream: &Upstream, connections_max: usize, tasks: &Tasks) {
    // Each client connection may need another one to a member.
    let connection_limit = ConnectionLimit::new((connections_max / 2).max(1));
    for incoming in listeners.metrics {
        let forward = upstream.forward.clone();
        listen::accept(incoming, &connection_limit, tasks, move |(io, caller), stop| {
            let from = caller.ip();
            let service = ProxyService { forward: forward.clone(), port: Port::Metrics, from };
            listen::http1_connection(io, service, stop)
        });
    }
    for (incoming, _) in listeners.clients {
        let upstream = upstream.clone();
        listen::accept(incoming, &connection_limit, tasks, move |accepted, stop| {
            connection(accepted, upstream.clone(), stop)
        });
    }
}

/// Serves one connection. HTTP/1.1 is forwarded by request. HTTP/2 goes to one member, as a byte
/// stream if the proxy need not look at its requests.
async fn connection(
    (io, caller): Accepted,
    Upstream { forward, net, dial, tasks }: Upstream,
    stop: CancellationToken,
) {
    let io = match protocol::detect(io, &stop).await {
        None => return,
        Some((Protocol::Http1, io)) => {
            let service = ProxyService { forward, port: Port::Clients, from: caller.ip() };
            return Box::pin(listen::http1_connection(io, service, stop)).await;
        }
        Some((Protocol::Http2, io)) => io,
    };
    let refuse =
        |io, why| Box::pin(listen::http2_connection(io, why, HTTP2_STREAMS_MAX, stop.clone()));
    if forward.mode == Mode::ReadOnly {
        return refuse(io, Http2Refusal::ReadOnly).await;
    }
    let candidates = forward.endpoints().all(tokio::time::Instant::now());
    let connecting = tunnel::connect(&*net, candidates, &forward.endpoints, dial);
    match stop.run_until_cancelled(connecting).await {
        None => {}
        Some(None) => {
            refuse(io, Http2Refusal::Unavailable).await;
        }
        Some(Some((url, member))) => {
            let _counted = forward.metrics.tunnels.enter();
            if url.origin.is_encrypted() || forward.access.restricts() {
                let member = (url.origin, member);
                Box::pin(relay::forward(io, member, forward.clone(), tasks, &stop)).await;
            } else {
                Box::pin(tunnel::forward(io, member, &stop)).await;
            }
        }
    }
}
