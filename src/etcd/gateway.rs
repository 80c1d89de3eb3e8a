//! `etcd gateway`: forwards TCP connections to the members in turn.
//!
//! The gateway does not read the data, so it also forwards TLS between clients and members.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::daemon::run::{Context, Notification, bind};
use crate::daemon::run_error::RunError;
use crate::proxy::endpoints::Endpoints;
use crate::proxy::tunnel;
use base::http::listen::{self, ConnectionLimit};
use base::limits::{CONNECT_TIMEOUT, STOP_GRACE};
use base::tasks::Tasks;
use base::url::Url;

/// Settings of a gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayConfig {
    pub listen: Url,
    /// Client URLs of the members.
    pub endpoints: Vec<Url>,
    /// Time during which a failed endpoint is used only if all others fail too.
    pub retry_delay: Duration,
}

/// Runs a gateway until `stop`.
pub async fn run(
    config: GatewayConfig,
    context: Context,
    stop: CancellationToken,
) -> Result<(), RunError> {
    let net = context.seams.net;
    let listeners = bind(&*net, std::slice::from_ref(&config.listen), None).await?;
    let mut endpoints = Endpoints::new(config.retry_delay);
    // TLS is between the clients and the members.
    let members = config.endpoints.into_iter();
    let members = members.map(|url| Url { origin: url.origin.without_tls(), ..url });
    endpoints.replace(members.collect(), &context.seams.random);
    let endpoints = Arc::new(Mutex::new(endpoints));
    let tasks = Tasks::default();
    // Each client connection needs another one to a member.
    let connection_limit = ConnectionLimit::new((context.connections_max / 2).max(1));
    for incoming in listeners {
        tracing::info!(address = %incoming.local(), "gateway is listening");
        let (net, endpoints) = (net.clone(), endpoints.clone());
        listen::accept(incoming, &connection_limit, &tasks, move |(client, _from), stop| {
            let (net, endpoints) = (net.clone(), endpoints.clone());
            async move {
                let candidates = endpoints.lock().in_turn(Instant::now());
                let connecting = tunnel::connect(&*net, candidates, &endpoints, CONNECT_TIMEOUT);
                if let Some(Some((_, member))) = stop.run_until_cancelled(connecting).await {
                    tunnel::forward(client, member, &stop).await;
                }
            }
        });
    }
    tracing::info!("ready to proxy client requests");
    (context.notify)(Notification::Ready);
    stop.cancelled().await;
    tracing::info!("stopping");
    if let Err(late) = tasks.drain(STOP_GRACE).await {
        tracing::warn!("{late}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::consensus::Seams;
    use crate::consensus::log_writer::WriterKind;
    use base::clock::SystemClock;
    use base::disk::MemoryDisk;
    use base::net::{Address, MemoryNet, Net as _};
    use base::random::Random;

    fn address(number: u8) -> Address {
        Address::Tcp(([10, 0, 0, number], 2379).into())
    }

    /// Starts a server that sends `number` to each client.
    async fn start_server(net: &MemoryNet, number: u8, tasks: &Tasks) {
        let incoming = net.bind(&address(number)).await.unwrap();
        listen::accept(
            incoming,
            &ConnectionLimit::default(),
            tasks,
            move |(mut io, _), _| async move {
                tokio::io::AsyncWriteExt::write_u8(&mut io, number).await.unwrap();
            },
        );
    }

    #[tokio::test(start_paused = true)]
    async fn members_take_turns_except_an_unavailable_one() {
        let net = MemoryNet::default();
        let tasks = Tasks::default();
        start_server(&net, 1, &tasks).await;
        start_server(&net, 2, &tasks).await;
        let url = |number: u8| format!("http://10.0.0.{number}:2379").parse().unwrap();
        let config = GatewayConfig {
            listen: url(9),
            endpoints: vec![url(1), url(2), url(3)],
            retry_delay: Duration::from_mins(1),
        };
        let random = Random::seeded(1);
        let seams = Seams {
            net: Arc::new(net.clone()),
            disk: Arc::new(MemoryDisk::new(random.fork(), 0)),
            clock: Arc::new(SystemClock),
            random: Arc::new(random),
        };
        let ready = CancellationToken::new();
        let sender = ready.clone();
        let notify = Arc::new(move |_: Notification<'_>| sender.cancel());
        let context = Context { seams, notify, writer: WriterKind::Task, connections_max: 100 };
        tasks.spawn("gateway", |stop| async move { run(config, context, stop).await.unwrap() });
        ready.cancelled().await;
        let mut received = Vec::new();
        for _ in 0..6 {
            let mut io = net.connect(&address(9)).await.unwrap();
            received.push(io.read_u8().await.unwrap());
        }
        received.sort_unstable();
        assert!(received.starts_with(&[1, 1]) && received.ends_with(&[2, 2]), "{received:?}");
        tasks.drain(STOP_GRACE).await.unwrap();
    }
}
