//! The API inside a client, for `fleetctl --driver=etcd`. It needs no daemon, and registers no machine.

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
use base::url::{Origin, Url};
use fleet_api::client::FleetClient;
use fleet_api::wire::RegistryPaths;
use fleet_api::wire::api::SOCKET;
use rpc::document;
use rpc::keys::Keys;

/// Reads the registry within `deadline`, and returns a client of an API on it that lives as long as `tasks`.
pub async fn client(
    keys: Arc<dyn Keys>,
    paths: RegistryPaths,
    deadline: Duration,
    tasks: &Tasks,
) -> io::Result<FleetClient> {
    // The view would retry for ever, and hide the reason.
    document::read(&*keys, paths.root()).await.map_err(io::Error::other)?;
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
    let url = Url { origin: Origin::unix(SOCKET), target: "/".to_owned() };
    Ok(FleetClient::new(HttpClient::new(net), url, deadline))
}
