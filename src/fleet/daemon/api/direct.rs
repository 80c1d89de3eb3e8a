//! The API inside a client, for `fleetctl --driver=etcd`. It needs no daemon, and registers no machine.
//!
//! Reading a large registry takes longer than the command. So the client then calls the daemon of a member, if it can.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::daemon::api::handlers::ApiHandler;
use crate::daemon::api::server;
use crate::daemon::registry::RegistryClient;
use crate::daemon::view::{ClusterView, Health};
use base::http::client::HttpClient;
use base::http::guard::Guard;
use base::http::listen;
use base::net::{Address, MemoryNet, Net as _};
use base::tasks::Tasks;
use fleet_api::client::FleetClient;
use fleet_api::wire::api::SOCKET;
use fleet_api::wire::registry::LeaseObject;
use fleet_api::wire::{Key, RegistryPaths};
use rpc::calls::{CALL_TIMEOUT, Caller};
use rpc::document;
use rpc::keys::Keys;
use rpc::wire::calls::Topic;

/// Reads the registry within `deadline`, and returns a client of an API on it that lives as long as `tasks`.
/// With a `caller`, a member may serve the API instead.
pub async fn client(
    keys: Arc<dyn Keys>,
    caller: Option<Caller>,
    paths: RegistryPaths,
    deadline: Duration,
    tasks: &Tasks,
) -> io::Result<FleetClient> {
    // The view would retry for ever, and hide the reason.
    let lease = document::read(&*keys, &paths.path(&Key::EngineLeader)).await;
    let lease = lease.map_err(io::Error::other)?.map(|(text, _)| LeaseObject::parse(&text));
    if let Some(caller) = caller.filter(|_| lease.is_some_and(|lease| lease.is_large)) {
        let http = HttpClient::new(caller.line(Topic::Fleet)).with_connect_deadline(CALL_TIMEOUT);
        let client = FleetClient::through_store(http, deadline);
        if client.machines().await.is_ok() {
            return Ok(client);
        }
    }

    let view = ClusterView::follow(keys.clone(), &paths, Duration::ZERO, tasks);
    view.set_present(true);
    tokio::time::timeout(deadline, view.health().wait_for(Health::live))
        .await?
        .map_err(io::Error::other)?;
    let handler = ApiHandler::new(RegistryClient::new(keys, paths, view), u16::MAX);
    let net = Arc::new(MemoryNet::default());
    let incoming = net.bind(&Address::Unix(SOCKET.into())).await?;
    listen::serve(
        incoming,
        server::router(watch::channel(Some(Arc::new(handler))).1, Guard::Open),
        tasks,
    );
    Ok(FleetClient::through_store(HttpClient::new(net), deadline))
}
