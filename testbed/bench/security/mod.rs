//! `bench security`: what TLS, users, roles and snapshots cost, as ratios of figures of the same run.

mod workers;

use std::net::SocketAddrV4;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::net::tls::{TlsFiles, Trust};
use base::net::{Alpn, Net, TokioNet};
use base::tasks::Tasks;
use clap::Args;
use futures_util::{TryFutureExt as _, TryStreamExt as _, stream};
use rpc::v3::{Client as Store, Settings};
use rpc::wire::v3::authpb;
use rpc::wire::v3::etcdserverpb as pb;
use testbed::error::{LabError, chain};
use testbed::etcd::{Member, TestEnv};
use testbed::etcd_v3;
use testbed::proc;
use testbed::process::Program;
use testbed::wait;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::etcd::rows::{Op, READ};
use crate::etcd::servers::{ETCD, refused};
use crate::etcd::unary::Access;
use crate::etcd::work::float;
use crate::etcd::{kv, load, stay_on_few_cores};
use crate::figures::Figures;
use crate::{measure_rows, runtime};

/// Number of clients of a load.
const CLIENTS: usize = 64;
/// Duration of a load before the measurement.
const WARM_UP: Duration = Duration::from_millis(500);
/// Puts over so many keys.
const PUTS: Op = Op::Put { keys: 10_000 };
/// New connections a second.
const CONNECTIONS: u32 = 1_000;
/// Length of the values in a large store.
const VALUE_BYTES: usize = 16 << 10;
/// Timeout for a program.
const PROGRAM: Duration = Duration::from_mins(5);
/// Interval at which memory is read.
const LOOK: Duration = Duration::from_millis(20);
/// Password of the only user.
const PASSWORD: &str = "bench";

const ROWS: [&str; 6] = ["tls", "connections", "users", "workers", "snapshot", "restore"];

/// Rows, repetitions and amount of data.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rows to measure, by default all
    #[arg(long, num_args = 1.., value_name = "NAME", value_parser = ROWS)]
    rows: Vec<String>,
    /// Number of rounds; figures are medians
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=99))]
    rounds: u8,
    /// Duration of each load, in seconds
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// Size of the data in a snapshot
    #[arg(long, default_value_t = 1024, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=8192))]
    mebibytes: u32,
}

impl Options {
    fn time(&self) -> Duration {
        Duration::from_secs(self.seconds.into())
    }
}

/// Measures the program under test, and etcd where a row compares both. Prints a table.
pub(super) fn run(options: &Options) -> Result<(), LabError> {
    stay_on_few_cores()?;
    measure_rows(&ROWS, &options.rows, |row, figures| {
        let site = Site::new(row)?;
        let work = async {
            match row {
                "tls" => site.tls(options, figures).await,
                "connections" => site.connections(options, figures).await,
                "users" => site.users(options, figures).await,
                "workers" => site.workers(options, figures).await,
                "snapshot" => site.snapshot(options, figures).await,
                _ => site.restore(options, figures).await,
            }
        };
        runtime()?.block_on(work)
    })
}

/// Directory with certificates, in which members run.
struct Site {
    test_env: TestEnv,
}

impl Site {
    fn new(row: &str) -> Result<Self, LabError> {
        let base = testbed::lab::root().with_file_name("bench");
        let test_env = TestEnv::new(&base.to_string_lossy(), row)?;
        let server = format!("server={}", test_env.host);
        let certs = Program::new(testbed::binary()).args(["certs", &server, "--client", "root"]);
        certs.arg("--dir").arg(test_env.dir.join("certs")).run(PROGRAM)?;
        Ok(Self { test_env })
    }

    fn file(&self, name: &str) -> String {
        self.test_env.dir.join("certs").join(name).display().to_string()
    }

    /// Returns a member with a port for TLS beside the plain one.
    fn member(&self, name: &str) -> Result<(Member, SocketAddrV4), LabError> {
        let member = Member::new(&self.test_env, name)?;
        let secure = self.test_env.ports(1)?[0];
        let urls = format!("http://{},https://{secure}", member.client);
        let listed = member.listed();
        let member = member
            .flag("listen-client-urls", urls)
            .flag("initial-cluster", listed)
            .flag("cert-file", self.file("server.pem"))
            .flag("key-file", self.file("server-key.pem"))
            .flag("trusted-ca-file", self.file("ca.pem"))
            .flag("client-cert-auth", "true")
            .flag("quota-backend-bytes", (8_u64 << 30).to_string());
        Ok((member, secure))
    }

    /// Returns a network with the certificate of the client.
    fn net(&self) -> Result<Arc<dyn Net>, LabError> {
        let files = TlsFiles {
            authorities: Some(self.file("ca.pem")),
            certificate: Some(self.file("root.pem")),
            key: Some(self.file("root-key.pem")),
        };
        let net = files.secure(Arc::new(TokioNet::default()), Trust::Known);
        net.map_err(|source| LabError::Request { target: "the certificates".to_owned(), source })
    }

    /// Compares encrypted connections with plain ones to the same member.
    async fn tls(&self, options: &Options, figures: &mut Figures) -> Result<(), LabError> {
        let (mut member, secure) = self.member("one")?;
        member.start_healthy()?;
        kv::fill(member.client, Op::Put { keys: u64::MAX }, READ).await?;
        let encrypted = Access { tls: Some(self.net()?), token: None };
        for (name, op) in [("put", PUTS), ("get", Op::Get)] {
            for _ in 0..options.rounds {
                let plain = rate(&Access::default(), member.client, op, options).await?;
                let tls = rate(&encrypted, secure, op, options).await?;
                figures.add_with_least(&format!("{name} with TLS ÷ without"), 0.8, tls / plain);
            }
        }
        Ok(())
    }

    /// Compares the CPU time of new connections with etcd's.
    async fn connections(&self, options: &Options, figures: &mut Figures) -> Result<(), LabError> {
        let (mut ours, ours_at) = self.member("ours")?;
        let (peer, peer_at) = self.member("peer")?;
        let mut peer = peer.by(&testbed::peers().join(ETCD));
        ours.start_healthy()?;
        peer.start_healthy()?;
        let net = self.net()?;
        for _ in 0..options.rounds {
            let own = connect(&net, ours_at, ours.id()?, options.time()).await?;
            let other = connect(&net, peer_at, peer.id()?, options.time()).await?;
            let name = "CPU time of a new connection with TLS ÷ etcd's";
            figures.add(name, "", Some(0.7), own / other);
            figures.add("the same, ours", "µs", None, own * 1e6);
        }
        Ok(())
    }

    /// Compares reads of a user with a role with those of a member without users.
    async fn users(&self, options: &Options, figures: &mut Figures) -> Result<(), LabError> {
        let (mut open, _) = self.member("open")?;
        let (mut closed, _) = self.member("closed")?;
        for member in [&mut open, &mut closed] {
            member.start_healthy()?;
            kv::fill(member.client, Op::Put { keys: u64::MAX }, READ).await?;
        }
        let token = enable_users(closed.client).await?;
        let token = token.parse().map_err(|_| missing("a token for a header"))?;
        let user = Access { tls: None, token: Some(token) };
        for _ in 0..options.rounds {
            let off = rate(&Access::default(), open.client, Op::Get, options).await?;
            let on = rate(&user, closed.client, Op::Get, options).await?;
            figures.add_with_least("get with users and roles ÷ without", 0.95, on / off);
        }
        Ok(())
    }

    /// Measures puts while a snapshot is sent.
    async fn snapshot(&self, options: &Options, figures: &mut Figures) -> Result<(), LabError> {
        let (mut member, _) = self.member("one")?;
        member.start_healthy()?;
        fill(member.client, options.mebibytes).await?;
        let clients = || kv::clients(member.client, PUTS, CLIENTS);
        for _ in 0..options.rounds {
            let time = tokio::time::sleep(options.time());
            let (quiet, ()) = load::during(clients(), WARM_UP, time).await?;
            let before = proc::memory(member.id()?)?;
            let id = member.id()?;
            let window = async {
                let begun = Instant::now();
                let (bytes, most) = with_memory(id, read_snapshot(member.client)).await;
                (bytes, most, begun.elapsed())
            };
            let (busy, (bytes, most, took)) = load::during(clients(), WARM_UP, window).await?;
            let ratio = busy.per_mille(990)? / quiet.per_mille(990)?;
            figures.add("p99 of puts during a snapshot ÷ before", "", Some(1.5), ratio);
            figures.add("memory that it adds", "MiB", Some(64.0), most? - before);
            figures.add("p99 of puts before", "ms", None, quiet.per_mille(990)?);
            let mebibytes = u32::try_from(bytes? >> 20).unwrap_or(u32::MAX);
            figures.add("size of the snapshot", "MiB", None, mebibytes.into());
            figures.add("time that it takes", "s", None, took.as_secs_f64());
        }
        Ok(())
    }

    /// Compares the time from a snapshot to a healthy member with etcd's.
    async fn restore(&self, options: &Options, figures: &mut Figures) -> Result<(), LabError> {
        let file = self.test_env.dir.join("snapshot.db");
        let (mut source, _) = self.member("source")?;
        source.start_healthy()?;
        fill(source.client, options.mebibytes).await?;
        let etcdctl = Program::new(testbed::binary()).arg("etcdctl").env("ETCDCTL_API", "3");
        let endpoint = format!("--endpoints={}", source.client);
        etcdctl.args([&endpoint, "snapshot", "save"]).arg(&file).run(PROGRAM)?;
        drop(source);
        let stock = testbed::peers();
        for round in 0..options.rounds.min(3) {
            let (ours, _) = self.member(&format!("ours{round}"))?;
            let own = restored(Program::new(testbed::binary()).arg("etcdutl"), ours, &file)?;
            let (peer, _) = self.member(&format!("peer{round}"))?;
            let peer = peer.by(&stock.join(ETCD));
            let other = restored(Program::new(stock.join("newest/etcdutl")), peer, &file)?;
            figures.add("time of a restoration ÷ etcd's", "", Some(0.5), own / other);
            figures.add("time of a restoration", "s", None, own);
        }
        Ok(())
    }
}

fn missing(what: &str) -> LabError {
    LabError::Missing(what.to_owned())
}

/// Returns the operations per second of [`CLIENTS`].
async fn rate(
    access: &Access,
    address: SocketAddrV4,
    op: Op,
    options: &Options,
) -> Result<f64, LabError> {
    let clients = kv::clients_as(access, address, op, CLIENTS);
    let window = tokio::time::sleep(options.time());
    let (latencies, ()) = load::during(clients, WARM_UP, window).await?;
    Ok(float(latencies.count()) / options.time().as_secs_f64())
}

/// Opens [`CONNECTIONS`] a second, each for one request. Returns the server's CPU time for one.
async fn connect(
    net: &Arc<dyn Net>,
    address: SocketAddrV4,
    id: u32,
    time: Duration,
) -> Result<f64, LabError> {
    let before = proc::cpu(id)?;
    let mut requests = JoinSet::new();
    let mut tick = tokio::time::interval(Duration::from_secs(1) / CONNECTIONS);
    let (begun, mut opened) = (Instant::now(), 0_u32);
    while begun.elapsed() < time {
        tick.tick().await;
        requests.spawn(ask(net.clone(), address));
        opened += 1;
    }
    while let Some(asked) = requests.join_next().await {
        let asked = asked.map_err(|error| missing(&error.to_string()))?;
        asked.map_err(|source| LabError::Request { target: address.to_string(), source })?;
    }
    if f64::from(opened) < 0.9 * f64::from(CONNECTIONS) * time.as_secs_f64() {
        return Err(missing(&format!("only {opened} connections were opened")));
    }
    Ok((proc::cpu(id)? - before) / f64::from(opened))
}

async fn ask(net: Arc<dyn Net>, address: SocketAddrV4) -> std::io::Result<()> {
    let io = TcpStream::connect(address).await?;
    let mut io = net.secure(Box::new(io), &address.ip().to_string(), Alpn::Unnamed).await?;
    let request = format!("GET /version HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    io.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    io.read_to_end(&mut answer).await?;
    if answer.starts_with(b"HTTP/1.1 200") {
        Ok(())
    } else {
        Err(std::io::ErrorKind::InvalidData.into())
    }
}

/// Makes a user who may read and write all keys, turns users on, and returns a token.
async fn enable_users(address: SocketAddrV4) -> Result<String, LabError> {
    let url = format!("http://{address}").parse().map_err(|_| missing("an address"))?;
    let store =
        Store::new(Arc::new(TokioNet::default()), Tasks::default(), Settings::of(vec![url]));
    let done = async {
        for name in ["root", "ann"] {
            let request = pb::AuthUserAddRequest {
                name: name.to_owned(),
                password: PASSWORD.to_owned(),
                ..pb::AuthUserAddRequest::default()
            };
            store.write(|mut to| async move { to.auth.user_add(request).await }).await?;
        }
        let request = pb::AuthRoleAddRequest { name: "all".to_owned() };
        store.write(|mut to| async move { to.auth.role_add(request).await }).await?;
        let perm = authpb::Permission {
            perm_type: authpb::permission::Type::Readwrite.into(),
            key: vec![0],
            range_end: vec![0],
        };
        let request = pb::AuthRoleGrantPermissionRequest { name: "all".into(), perm: Some(perm) };
        store.write(|mut to| async move { to.auth.role_grant_permission(request).await }).await?;
        for (user, role) in [("root", "root"), ("ann", "all")] {
            let request = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
            store.write(|mut to| async move { to.auth.user_grant_role(request).await }).await?;
        }
        let request = pb::AuthEnableRequest {};
        store.write(|mut to| async move { to.auth.auth_enable(request).await }).await?;
        let request = pb::AuthenticateRequest { name: "ann".into(), password: PASSWORD.into() };
        store.write(|mut to| async move { to.auth.authenticate(request).await }).await
    };
    done.await.map(|answer| answer.token).map_err(|error| missing(&chain(&error)))
}

/// Fills a store with values that cannot be compressed.
async fn fill(address: SocketAddrV4, mebibytes: u32) -> Result<(), LabError> {
    let client = etcd_v3::Client::new(address);
    let random = base::random::Random::seeded(1);
    let values = u64::from(mebibytes) * ((1 << 20) / VALUE_BYTES as u64);
    let puts = stream::iter((0..values).map(Ok)).try_for_each_concurrent(CLIENTS, |number| {
        let value = (0..VALUE_BYTES / 8).flat_map(|_| random.next_u64().to_le_bytes()).collect();
        let key = format!("large/{number:08}").into_bytes();
        client.put_with(pb::PutRequest { key, value, ..pb::PutRequest::default() }).map_ok(drop)
    });
    puts.await.map_err(|status| refused(address, &status))
}

/// Reads a snapshot and drops it. Returns its size in bytes.
async fn read_snapshot(address: SocketAddrV4) -> Result<u64, LabError> {
    let mut client = etcd_v3::Client::new(address);
    let read = async {
        let stream = client.maintenance.snapshot(pb::SnapshotRequest {}).await?;
        let (mut stream, mut bytes) = (stream.into_inner(), 0);
        while let Some(message) = stream.message().await? {
            bytes += message.blob.len() as u64;
        }
        Ok(bytes)
    };
    read.await.map_err(|status| refused(address, &status))
}

/// Waits for `work`, and returns the highest memory of a process meanwhile, in MiB.
async fn with_memory<T>(id: u32, work: impl Future<Output = T>) -> (T, Result<f64, LabError>) {
    let mut work = std::pin::pin!(work);
    let mut most = 0.0;
    loop {
        match proc::memory(id) {
            Ok(now) => most = f64::max(most, now),
            Err(error) => return (work.await, Err(error)),
        }
        if let Ok(done) = tokio::time::timeout(LOOK, work.as_mut()).await {
            return (done, Ok(most));
        }
    }
}

/// Restores a snapshot and starts the member. Returns the time until it is healthy, in seconds.
fn restored(program: Program, mut member: Member, file: &Path) -> Result<f64, LabError> {
    let begun = Instant::now();
    let peer = format!("http://{}", member.peer);
    let restore = program.args(["snapshot", "restore"]).arg(file).arg("--data-dir");
    let restore = restore.arg(&member.data).args(["--name", &member.name]);
    let restore = restore.args(["--initial-cluster", &member.listed()]);
    restore.args(["--initial-advertise-peer-urls", &peer]).run(PROGRAM)?;
    member.start()?;
    wait::until_exactly("the restored member to be healthy", PROGRAM, || member.is_healthy())?;
    Ok(begun.elapsed().as_secs_f64())
}
