//! In-process members for the tests of the services.

mod cost;
mod mirror;
mod session;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tonic::Request;

use crate::consensus::identity::Cluster;
use crate::consensus::log_writer::WriterKind;
use crate::consensus::member::{Member, Options, Seams};
use crate::server::access::Access;
use crate::server::client_port::ClientPort;
use crate::server::v3::deletions::Deletions;
use crate::server::v3::{Limits, Service, Shared, Users};
use crate::server::{peer, v2};
use base::clock::{ManualClock, Timestamp};
use base::disk::MemoryDisk;
use base::http::client::HttpClient;
use base::http::listen::{self, ConnectionLimit};
use base::net::{Address, MemoryNet, Net as _};
use base::random::Random;
use base::tasks::Tasks;
use rpc::v3::{Client, Settings};
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::{kv_server::Kv as _, maintenance_server::Maintenance as _};

/// A cluster on a network in memory.
pub(crate) struct TestCluster {
    net: MemoryNet,
    cluster: Cluster,
    tasks: Tasks,
    /// Listener of each member for its peers.
    peer_ports: BTreeMap<u64, Tasks>,
}

impl TestCluster {
    /// Creates a cluster without started members.
    pub(crate) fn new(names: &[&str]) -> Self {
        let listed = names.iter().enumerate();
        let listed: Vec<_> =
            listed.map(|(at, name)| format!("{name}=http://10.0.0.{at}:2380")).collect();
        let cluster = Cluster::parse(&listed.join(","), "test").unwrap();
        let peer_ports = cluster.members.keys().map(|id| (*id, Tasks::default())).collect();
        Self { net: MemoryNet::default(), cluster, tasks: Tasks::default(), peer_ports }
    }

    /// Returns an HTTP client for the members.
    pub(crate) fn http(&self) -> HttpClient {
        HttpClient::new(Arc::new(self.net.clone()))
    }

    /// Returns the network of the members.
    pub(crate) fn net(&self) -> MemoryNet {
        self.net.clone()
    }

    /// Serves the API of a member at an address such as `10.0.1.1:2379`. Returns a client for it.
    pub(crate) async fn serve(&self, service: &Service, address: &str) -> Client {
        let incoming = self.net.bind(&Address::Tcp(address.parse().unwrap())).await.unwrap();
        let v2 = v2::Service {
            member: service.member.clone(),
            clock: service.member.clock(),
            deadline: service.deadline,
            stop: service.stop.clone(),
            passwords: v2::V2Passwords::default(),
        };
        let port = ClientPort::new(service.clone().into(), v2, Access::default());
        listen::serve_http1_and_http2(incoming, port, &ConnectionLimit::default(), &self.tasks);
        self.client(address)
    }

    pub(crate) fn client(&self, address: &str) -> Client {
        let settings = Settings::of(vec![format!("http://{address}").parse().unwrap()]);
        Client::new(Arc::new(self.net.clone()), self.tasks.clone(), settings)
    }

    /// Lets a member refuse new connections of its peers.
    pub(crate) async fn close_peer_port(&self, member: u64) {
        self.peer_ports[&member].clone().drain(Duration::from_secs(1)).await.unwrap();
    }

    /// Starts a member.
    pub(crate) async fn start(&self, name: &str) -> Service {
        self.start_with(name, |_| {}).await
    }

    /// Starts a member with other settings.
    pub(crate) async fn start_with(
        &self,
        name: &str,
        change: impl FnOnce(&mut Options),
    ) -> Service {
        let id = self.cluster.named(name).unwrap();
        let mut options = Options::new(id, self.cluster.clone(), "/data".into());
        change(&mut options);
        options.writer = WriterKind::Task;
        let election = Duration::from_millis(options.election_ms);
        let random = Arc::new(Random::seeded(id));
        let seams = Seams {
            net: Arc::new(self.net.clone()),
            disk: Arc::new(MemoryDisk::new(Random::seeded(1), 0)),
            clock: Arc::new(ManualClock::at(Timestamp::from_secs(1_000))),
            random: random.clone(),
        };
        let member = Member::start(options, seams).await.unwrap();
        let url = self.cluster.members[&id].peer_urls[0].strip_prefix("http://").unwrap();
        let incoming = self.net.bind(&Address::Tcp(url.parse().unwrap())).await.unwrap();
        peer::serve(incoming, &member, &self.peer_ports[&id]);
        Service::new(Shared {
            member,
            random,
            deadline: Duration::from_secs(7),
            election,
            stop: CancellationToken::new(),
            deletions: Deletions::new(self.tasks.clone()),
            readers: Arc::default(),
            users: Users::default(),
            limits: Limits::default(),
        })
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_version_waits_for_a_member_on_trial() {
    use crate::consensus::versions::{FIRST, USERS};
    // One of them leads.
    for on_trial in ["a", "b", "c"] {
        let (cluster, mark) =
            (TestCluster::new(&["a", "b", "c"]), tempfile::NamedTempFile::new().unwrap());
        let mut services = Vec::new();
        for name in ["a", "b", "c"] {
            let trial = |options: &mut Options| {
                options.trial_mark = (name == on_trial).then(|| mark.path().to_owned());
            };
            services.push(cluster.start_with(name, trial).await);
        }
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(services[0].member.cluster_version(), FIRST);
        drop(mark);
        assert!(services[0].member.reaches_version(USERS).await);
    }
}

#[tokio::test(start_paused = true)]
async fn history_is_in_use_until_it_is_compacted() {
    let service = TestCluster::new(&["a"]).start("a").await;
    for _ in 0..3 {
        let put = pb::PutRequest { key: "a".into(), value: vec![0; 1000], ..Default::default() };
        service.put(Request::new(put)).await.unwrap();
    }
    let status = service.status(Request::new(pb::StatusRequest {})).await.unwrap().into_inner();
    assert!(status.db_size > 3000 && status.db_size_in_use == status.db_size, "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn idle_watches_end_when_their_callers_lose_the_right() {
    use base::http::client::Request as Http;
    use store::Command;
    use store::auth::v2::AuthV2Change;
    use store::auth::{AuthChange, Author};
    let cluster = TestCluster::new(&["a"]);
    let service = cluster.start("a").await;
    cluster.serve(&service, "10.0.1.1:2379").await;
    let (http, origin) = (cluster.http(), base::url::Origin::tcp("10.0.1.1", 2379));
    let json = |method: &str, path: &str, body: &str| {
        Http::new(method.parse().unwrap(), path).with_body("application/json", body.to_owned())
    };
    let change = async |method, path, body| {
        let answer = http.call(&origin, json(method, path, body)).await.unwrap();
        assert!(answer.status.is_success(), "{path}: {answer:?}");
    };
    let soon = Duration::from_secs(5);
    let mut v2 = http.open(&origin, Http::get("/v2/keys/a?wait=true&stream=true")).await.unwrap();
    let create = json("POST", "/v3/watch", r#"{"create_request":{"key":"YQ=="}}"#);
    let mut v3 = http.open(&origin, create).await.unwrap();
    v3.chunk().await.unwrap();
    change("POST", "/v3/auth/user/add", r#"{"name":"root","options":{"no_password":true}}"#).await;
    change("POST", "/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#).await;
    change("PUT", "/v2/auth/users/root", r#"{"user":"root","password":"pw"}"#).await;
    let no_keys = r#"{"role":"guest","permissions":{"kv":{"read":["/b"],"write":[]}}}"#;
    change("PUT", "/v2/auth/roles/guest", no_keys).await;
    change("PUT", "/v2/keys/a?value=before", "").await;
    assert!(v2.chunk().await.unwrap().is_some(), "the guest still has its right");
    let enable = [
        Command::AuthV2(AuthV2Change::Enable(true)),
        Command::Auth(Author::Cluster, AuthChange::Enable),
    ];
    service.member.propose(enable.into(), soon).await.unwrap();
    assert_eq!(tokio::time::timeout(soon, v2.chunk()).await.unwrap().unwrap(), None);
    let ended = tokio::time::timeout(soon, v3.chunk()).await.unwrap().unwrap().unwrap();
    assert!(String::from_utf8_lossy(&ended).contains(r#""canceled":true"#), "{ended:?}");
}
