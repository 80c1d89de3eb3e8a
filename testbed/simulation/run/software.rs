//! The software of a simulated member: the product's `Member` and servers, with random options.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use base::http::listen;
use base::net::{Address, Net as _};
use base::random::Random;
use base::tasks::Tasks;
use etcd::consensus::auto_compaction::AutoCompaction;
use etcd::consensus::log_writer::WriterKind;
use etcd::consensus::versions::Versions;
use etcd::consensus::{ChangeRules, Cluster, Member, Options, Seams};
use etcd::server::access::Access;
use etcd::server::client_port::ClientPort;
use etcd::server::v3::deletions::Deletions;
use etcd::server::{peer, v2, v3};
use store::wal::Sizes;

use crate::member_writer;
use crate::net::TurmoilNet;
use crate::run::{CLIENT_PORT, PEER_PORT, Setup, Slot};

/// Timeout of a member for a client's request.
const TIMEOUT: Duration = Duration::from_millis(900);
/// Number of entries that the clients and timers can write in one step, with a margin.
const STEP_ENTRIES_MAX: u64 = 16;

/// Software of a member's host, from one start to the next crash.
pub(super) async fn serve(
    options: Options,
    seams: Seams,
    member: Slot<Member>,
    failed: Slot<String>,
    stop: Arc<AtomicBool>,
) -> Result<(), Box<dyn std::error::Error>> {
    match start(options, seams, &stop).await {
        Ok(started) => *member.lock() = Some(started),
        // The simulation decides if the failure is allowed.
        Err(error) => {
            let why = error.to_string();
            *failed.lock() = Some(why);
        }
    }
    std::future::pending().await
}

async fn start(
    options: Options,
    seams: Seams,
    stop: &Arc<AtomicBool>,
) -> Result<Member, Box<dyn std::error::Error>> {
    let random = seams.random.fork();
    let election = Duration::from_millis(options.election_ms);
    let member = Member::start(options, seams).await?;
    let tasks = Tasks::default();
    let any = |port| Address::Tcp(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port));
    peer::serve(TurmoilNet.bind(&any(PEER_PORT)).await?, &member, &tasks);
    let grpc = v3::Service::new(v3::Shared {
        limits: v3::Limits::default(),
        member: member.clone(),
        random: Arc::new(random.fork()),
        deadline: TIMEOUT,
        election,
        stop: tasks.stopping(),
        deletions: Deletions::new(tasks.clone()),
        readers: Arc::default(),
        users: v3::Users::default(),
    });
    grpc.readers.watch(&tasks);
    let service = v2::Service {
        member: member.clone(),
        clock: member.clock(),
        deadline: TIMEOUT,
        stop: tasks.stopping(),
        passwords: v2::V2Passwords::default(),
    };
    let clients = TurmoilNet.bind(&any(CLIENT_PORT)).await?;
    let answers = ClientPort::new(Arc::new(grpc), service, Access::default());
    listen::serve_http1_and_http2(clients, answers, &listen::ConnectionLimit::default(), &tasks);
    let (writes, stop) = (member.clone(), stop.clone());
    tasks.spawn(
        "member-writer",
        |_| async move { member_writer::work(writes, random, &stop).await },
    );
    Ok(member)
}

/// Returns random options for a member.
pub(super) fn options(setup: &Setup, cluster: &Cluster, id: u64, random: &Random) -> Options {
    let heartbeat_ms = random.between(40, 80);
    let segment_bytes = random.between(4, 32) << 10;
    let compaction_ms = random.between(300, 3_000);
    let keep = AutoCompaction::Periodic(Duration::from_millis(compaction_ms));
    // A single member can write and purge an entry within one step, so that the checks never see it.
    let kept_min = if cluster.members.len() == 1 { STEP_ENTRIES_MAX } else { 0 };
    Options {
        heartbeat_ms,
        election_ms: heartbeat_ms * random.between(4, 6),
        writer: WriterKind::Task,
        sizes: Sizes { first_bytes: 4 << 10, segment_bytes },
        checkpoint_log_bytes: random.between(1, 16) << 10,
        entries_kept: kept_min + random.between(0, 10),
        quota_bytes: random.one_in(6).then(|| random.between(600, 3_000)),
        auto_compaction: random.one_in(4).then_some(keep),
        // Members do not publish their URLs here, so none counts as started.
        change_rules: ChangeRules { strict: false, ..ChangeRules::default() },
        versions: if random.one_in(4) { Versions::FIRST } else { Versions::OWN },
        mistakes: setup.mistakes,
        ..Options::new(id, cluster.clone(), PathBuf::from("/member"))
    }
}
