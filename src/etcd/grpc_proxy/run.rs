//! Runs a gRPC proxy: serves clients, registers the proxy, and stops gracefully.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::daemon::run::{Context, Notification, bind};
use crate::daemon::run_error::RunError;
use crate::daemon::security::SecurityError;
use crate::grpc_proxy::cache::Cache;
use crate::grpc_proxy::config::GrpcProxyConfig;
use crate::grpc_proxy::feed::Feeds;
use crate::grpc_proxy::namespace::Namespace;
use crate::grpc_proxy::renewals::Renewals;
use crate::grpc_proxy::service::{Handler, Pages, Proxy};
use base::http::client::HttpClient;
use base::http::listen::{self, ConnectionLimit};
use base::limits::STOP_GRACE;
use base::net::tls::ServerTls;
use base::tasks::Tasks;
use rpc::v3::{Client, Settings};

/// Runs a proxy until `stop`. It starts without the members, and finds them when they answer.
pub async fn run(
    config: GrpcProxyConfig,
    context: Context,
    stop: CancellationToken,
) -> Result<(), RunError> {
    let tls = config.tls.clone().map(ServerTls::new).transpose().map_err(SecurityError::from)?;
    let net = &*context.seams.net;
    let listeners = bind(net, std::slice::from_ref(&config.listen), tls.as_ref()).await?;
    let metrics = bind(net, config.listen_metrics.as_slice(), tls.as_ref()).await?;
    let net = config.member_tls.clone().secure(context.seams.net.clone(), config.trust);
    let net = net.map_err(SecurityError::from)?;
    let checks_clients = config.tls.as_ref().is_some_and(|tls| tls.clients.is_some());
    if config.member_tls.certificate.is_some() && !checks_clients {
        tracing::warn!(
            "clients without a certificate reach the members through this proxy: give it \
             `--trusted-ca-file`, or give the store users"
        );
    }
    let (tasks, servers) = (Tasks::default(), Tasks::default());
    let settings = Settings {
        // The member limits the time of a call, and waits for a lock have no limit.
        command: Duration::MAX,
        request_bytes_max: config.request_bytes_max,
        response_bytes_max: config.response_bytes_max,
        ..Settings::of(config.endpoints.clone())
    };
    let client = Client::new(net.clone(), tasks.clone(), settings);
    let registers = config.resolver.is_some();
    let proxy = Proxy {
        namespace: Namespace::new(config.namespace.as_str()),
        feeds: Feeds::new(client.clone(), tasks.clone()),
        renewals: Renewals::start(client.clone(), &tasks),
        client,
        http: HttpClient::new(net),
        stop: servers.stopping(),
        cache: Arc::new(Mutex::new(Cache::default())),
        config: config.into(),
    };
    let connection_limit = ConnectionLimit::new(context.connections_max);
    for incoming in listeners {
        tracing::info!(address = %incoming.local(), "gRPC proxy is listening");
        let handler = Handler(proxy.clone());
        listen::serve_http1_and_http2(incoming, handler, &connection_limit, &servers);
    }
    for incoming in metrics {
        let pages = Pages(proxy.clone());
        listen::accept(incoming, &connection_limit, &servers, move |(io, _from), stop| {
            listen::http1_connection(io, pages.clone(), stop)
        });
    }
    if registers {
        servers.spawn("register", |stop| proxy.register(stop));
    }
    tracing::info!("started gRPC proxy");
    (context.notify)(Notification::Ready);
    stop.cancelled().await;
    tracing::info!("stopping");
    // Open calls are finished first, while the connection to the members exists.
    let drained = servers.drain(STOP_GRACE / 2).await;
    let rest = tasks.drain(STOP_GRACE / 5).await;
    for late in [drained, rest].into_iter().filter_map(Result::err) {
        tracing::warn!("{late}");
    }
    Ok(())
}
