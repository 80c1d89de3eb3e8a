//! A member's port for backups: it checks who asks, and passes on to the files, the relay or the images.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use http::request::Parts;
use http::{Method, StatusCode};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::sleep;

use crate::error::{BackupError, Result, refused};
use crate::images::keeper::Keeper;
use crate::order::Order;
use crate::place::failures::Failures;
use crate::place::files::Files;
use crate::place::keys::{self, Key, Sealing, Spare};
use crate::place::relay::Relay;
use crate::place::rights::{Route, Target};
use crate::place::shelf::Shelf;
use crate::place::{Kind, cluster_directory, has_bucket, plain};
use crate::store::{Store, now, tls_file};
use base::http::listen::{self, ConnectionLimit};
use base::net::tls::{
    ClientRules, KeyPair, Protocols, Role, RoleRules, ServerTls, ServerTlsOptions,
};
use base::net::{Address, CertificateSlot, Net as _, TokioNet};
use base::tasks::Tasks;
use fleet_api::wire::backups::{JOBS, Job, Source};
use fleet_api::wire::built::ImageRequest;
use rpc::calls::Callee;
use rpc::wire::backups::{ORDERS, PORT};
use rpc::wire::calls::{Rank, Topic};
use rpc::wire::trust::{CLIENTS, Client, ClusterIdentity, IDENTITY, ROLE_AUTHORITIES};

/// Spare copies of the keys of this member's disk and of the bucket.
const SPARE_FILE: &str = "/var/lib/corebox/backup-agent/key";
const SPARE_SECRET: &str = "corebox-data-key";

/// Number of files that are in memory at once, on their way to the disk or to the bucket.
const UPLOADS_MAX: usize = 3;
const CONNECTIONS_MAX: usize = 256;

/// Interval between two looks for a rotation or a confirmed copy. Only a change leads to a request to the bucket.
const WATCH_INTERVAL: Duration = Duration::from_secs(10);
/// Further delay after a failure.
const RETRY_DELAY: Duration = Duration::from_mins(1);

/// Shelf of another cluster, with its key.
type Foreign = (Arc<Shelf>, Key);

/// Client of the port, by its certificate.
enum Standing<'a> {
    /// It has the cluster's secret.
    Member,
    /// It has the machine's id.
    Worker(&'a str),
    Stranger,
}

pub(crate) struct Server {
    pub(crate) store: Store,
    /// Id of this member.
    machine: String,
    relay: Arc<Relay>,
    failures: Failures,
    /// Those for the disk and for the bucket, so that one that hangs stops no other.
    uploads: [Semaphore; 2],
    /// Held while the key of the disk or of the bucket is made.
    opening: [Mutex<()>; 2],
    /// Source of the last restore of each stack, with the id of its job.
    sources: parking_lot::Mutex<BTreeMap<String, (String, Foreign)>>,
}

/// Serves the port, and the calls that upload images to this machine.
pub(crate) async fn start(store: Store, machine: String, tasks: &Tasks) -> Result<Arc<Keeper>> {
    let failed = |error| BackupError::Refused(format!("cannot listen on port {PORT}: {error}"));
    let (certificate, key) = (tls_file("member.pem").into(), tls_file("member-key.pem").into());
    let tls = ServerTls::new(ServerTlsOptions {
        identity: KeyPair { certificate, key },
        clients: Some(ClientRules::of(tls_file("ca.pem"))),
        protocols: Protocols::default(),
        alpn: &[b"http/1.1"],
    });
    let tls = tls.map_err(failed)?;
    // Each request asks the store about that.
    tls.admit_roles(RoleRules { authorities: ROLE_AUTHORITIES.into(), ended: Arc::new(|_| None) });

    let net = TokioNet::default();
    let incoming = match net.bind(&Address::Tcp((Ipv6Addr::UNSPECIFIED, PORT).into())).await {
        Ok(both) => both,
        Err(_) => {
            net.bind(&Address::Tcp((Ipv4Addr::UNSPECIFIED, PORT).into())).await.map_err(failed)?
        }
    };

    let server = Arc::new(Server {
        store,
        machine: machine.clone(),
        relay: Arc::default(),
        failures: Failures::default(),
        uploads: [(); 2].map(|()| Semaphore::new(UPLOADS_MAX)),
        opening: Default::default(),
        sources: parking_lot::Mutex::default(),
    });
    tasks.spawn_until_stopped("seals", keep_sealed(server.clone()));
    let keeper = Keeper::new(server.clone(), tasks.clone());
    let router = {
        let (server, keeper) = (server.clone(), keeper.clone());
        move |call| {
            let (server, keeper) = (server.clone(), keeper.clone());
            Router::new()
                .fallback(move |request| server.clone().answer(keeper.clone(), call, request))
        }
    };

    let limit = ConnectionLimit::new(CONNECTIONS_MAX);
    listen::serve_limited(tls.listen(incoming), router(None), &limit, tasks);
    let (Store { keys, net, .. }, stop) = (server.store.clone(), tasks.stopping());
    Callee { keys, net, machine, topic: Topic::Images }.answer(tasks, move |io, ring| {
        listen::http1_connection(io, router(Some(ring.rank)), stop.clone())
    });
    Ok(keeper)
}

/// Keeps the seals of the bucket's key up to date while no backup runs. It makes no key.
async fn keep_sealed(server: Arc<Server>) {
    let mut done = None;
    loop {
        sleep(WATCH_INTERVAL).await;
        if has_bucket()
            && let Err(error) = server.seal_if_changed(&mut done).await
        {
            tracing::warn!(why = error.sentence(), "seals of the bucket's key not checked");
            sleep(RETRY_DELAY).await;
        }
    }
}

impl Server {
    /// A `call` is only for images. It comes from an admin, or from the role that deploys.
    async fn answer(
        self: Arc<Self>,
        images: Arc<Keeper>,
        call: Option<Rank>,
        request: Request,
    ) -> Response {
        let (head, body) = request.into_parts();
        let forbidden = || plain(StatusCode::FORBIDDEN, "only an order of the cluster allows this");

        let answer = async {
            let worker = match self.client(&head).await? {
                Standing::Worker(id) => Some(id),
                Standing::Stranger if call.is_none() => return Ok(forbidden()),
                Standing::Member | Standing::Stranger => None,
            };
            if let Some(request) = ImageRequest::parse(&head.method, head.uri.path()) {
                if call == Some(Rank::Reader) && !request.is_upload() {
                    return Ok(plain(StatusCode::FORBIDDEN, "this context only sends images"));
                }
                return Box::pin(images.answer(request, worker, body)).await;
            }
            let Some(route) = Route::parse(head.uri.path()).filter(|_| call.is_none()) else {
                return Ok(plain(StatusCode::BAD_REQUEST, "there is nothing at this path"));
            };

            if let Some(id) = worker {
                if route.target == Target::Inventory {
                    return Ok(forbidden());
                }
                // The order of one stack may read the backup of another.
                let orders = self.store.list::<Order>(&format!("{ORDERS}/{id}")).await?;
                if !orders.values().any(|order| route.is_granted(&head.method, &order.step)) {
                    return Ok(forbidden());
                }
            }
            Ok(Box::pin(self.serve(&head, route, worker, body)).await)
        };
        answer.await.unwrap_or_else(|error: BackupError| {
            tracing::warn!(path = head.uri.path(), why = error.sentence(), "request failed");
            plain(StatusCode::INTERNAL_SERVER_ERROR, error.sentence())
        })
    }

    async fn client<'a>(&self, head: &'a Parts) -> Result<Standing<'a>> {
        let slot = head.extensions.get::<CertificateSlot>();
        let Some(certificate) = slot.and_then(CertificateSlot::get) else {
            return Ok(Standing::Stranger);
        };
        let Some(holder) = &certificate.holder else { return Ok(Standing::Member) };

        let record = self.store.read::<Client>(&format!("{CLIENTS}/{}", holder.name)).await?;
        if holder.role != Role::Worker || record.is_some_and(|record| record.refuses(holder, now()))
        {
            return Ok(Standing::Stranger);
        }
        Ok(Standing::Worker(&holder.name))
    }

    async fn serve(
        &self,
        head: &Parts,
        route: Route<'_>,
        worker: Option<&str>,
        body: Body,
    ) -> Response {
        let Route { kind, stack, target } = route;
        if kind == Kind::Relay {
            return self.relay.accept(head, stack, target == Target::Send);
        }
        if target == Target::Failure {
            let why = self.failures.reason(route, head.uri.query().unwrap_or_default());
            return plain(StatusCode::OK, why.unwrap_or_default());
        }
        let reads = [Method::GET, Method::HEAD].contains(&head.method) && target != Target::Room;
        if kind == Kind::Source && !reads {
            return plain(StatusCode::FORBIDDEN, "the bucket of another cluster is only read");
        }

        let work = async {
            let storage = match (kind, target) {
                (Kind::Source, Target::Inventory) => self.any_source().await?,
                _ => self.shelf(kind, stack).await?,
            };
            let files = Files {
                shelf: &storage,
                key: Box::pin(self.key(kind, stack, &storage)),
                uploads: &self.uploads[usize::from(kind == Kind::S3)],
                machine: &self.machine,
                is_for_worker: worker.is_some(),
            };
            files.answer(head, route, body).await
        };
        self.failures.guard(head, route, Box::pin(work)).await
    }

    /// Returns the directory of this cluster. A restore of the store may change it.
    async fn cluster(&self) -> Result<String> {
        let identity = self.store.read::<ClusterIdentity>(IDENTITY).await?;
        let directory =
            identity.as_ref().map(cluster_directory).filter(|it| base::cli::context::is_name(it));
        directory
            .map_or_else(|| refused("the cluster has no identity yet; update all its members"), Ok)
    }

    /// Only the bucket of another cluster depends on the stack.
    pub(crate) async fn shelf(&self, kind: Kind, stack: &str) -> Result<Arc<Shelf>> {
        match kind {
            Kind::Source => Ok(self.source(stack).await?.0),
            Kind::S3 => Shelf::in_bucket(&self.cluster().await?).map(Arc::new),
            Kind::Disk | Kind::Relay => Ok(Arc::new(Shelf::on_disk(&self.cluster().await?))),
        }
    }

    pub(crate) async fn key(&self, kind: Kind, stack: &str, storage: &Shelf) -> Result<Key> {
        let spare = match kind {
            Kind::Source => return Ok(self.source(stack).await?.1),
            Kind::S3 => Spare::Secret(&self.store, SPARE_SECRET),
            Kind::Disk | Kind::Relay => Spare::File(Path::new(SPARE_FILE)),
        };
        let _turn = self.opening[usize::from(kind == Kind::S3)].lock().await;
        keys::open(storage, &spare, &keys::seal_keys()?).await
    }

    async fn seal_if_changed(&self, done: &mut Option<(String, Sealing)>) -> Result<()> {
        let bucket = self.shelf(Kind::S3, "").await?;
        keys::seal_if_changed(&bucket, &Spare::Secret(&self.store, SPARE_SECRET), done).await
    }

    /// Returns the bucket of the first running restore that has one.
    async fn any_source(&self) -> Result<Arc<Shelf>> {
        let mut found = refused("no restore runs");
        let jobs = self.store.list::<Job>(JOBS).await?;
        for (stack, _) in jobs.iter().filter(|(_, job)| !job.has_ended()) {
            found = self.shelf(Kind::Source, stack).await;
            if found.is_ok() {
                break;
            }
        }
        found
    }

    async fn source(&self, stack: &str) -> Result<Foreign> {
        let job =
            self.store.read::<Job>(&format!("{JOBS}/{stack}")).await?.filter(|it| !it.has_ended());
        let Some(Job { id, .. }) = job else { return refused("no restore runs") };
        if let Some((_, found)) = self.sources.lock().get(stack).filter(|(job, _)| *job == id) {
            return Ok(found.clone());
        }

        let secret = self.store.trust.secret(&Source::secret_name(stack)).await?;
        let Ok(source) = serde_json::from_slice(&secret) else {
            return refused("the source is damaged");
        };
        let (storage, key) = keys::find(&source, stack, Some(&self.cluster().await?)).await?;
        let found = (Arc::new(storage), key);
        self.sources.lock().insert(stack.to_owned(), (id, found.clone()));
        Ok(found)
    }
}
