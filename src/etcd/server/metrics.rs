//! `/metrics`: the member's metrics, with the names that dashboards for etcd expect.
//!
//! Metrics of a garbage collector, of bbolt and of defragmentation are absent, because CoreBox has
//! none of these.

use std::path::Path;

use axum::response::Response;
use http::StatusCode;

use crate::consensus::Member;
use crate::consensus::grpc_metrics::{CODES, MethodMetrics};
use crate::server::response::with_body;
use crate::server::version::{CLUSTER_VERSION, SERVER_VERSION};
use base::host::process::{self, Process};
use base::metrics::{CONTENT_TYPE, Counter, Kind, Page};
use store::stats::V2Operation;

/// Responds with all metrics of a member.
pub(super) fn metrics(member: &Member) -> Response {
    let mut page = Page::default();
    server(&mut page, member);
    proposals(&mut page, member);
    disk(&mut page, member);
    keys_v2(&mut page, member);
    keys_v3(&mut page, member);
    calls(&mut page, member);
    peers(&mut page, member);
    with_process(page)
}

/// Responds with a page of metrics, followed by those of this process.
pub fn with_process(mut page: Page) -> Response {
    // Without a readable `/proc`, only this part is missing.
    if let Ok(process) = process::read(Path::new(process::PROC)) {
        of_process(&mut page, &process);
    }
    with_body(StatusCode::OK, CONTENT_TYPE, page.into_text())
}

fn server(page: &mut Page, member: &Member) {
    let status = member.status();
    let (id, metrics) = (member.id(), member.metrics());
    let changes = metrics.leadership().changes;
    page.family(
        Kind::Gauge,
        "etcd_cluster_version",
        "Which version is running. 1 for 'cluster_version' label with current cluster version",
        [(format!("cluster_version=\"{}\"", minor(CLUSTER_VERSION)), 1)],
    );
    let mut gauge = |name, about, value: bool| page.one(Kind::Gauge, name, about, u8::from(value));
    gauge("etcd_server_has_leader", "Whether or not a leader exists.", status.leader.is_some());
    gauge("etcd_server_is_leader", "Whether or not this member is a leader.", status.is_leader);
    gauge("etcd_server_is_learner", "Whether or not this member is a learner.", !member.is_voter());
    page.one(
        Kind::Gauge,
        "corebox_cluster_version",
        "Version of the messages and log entries that all members use.",
        member.cluster_version(),
    );
    page.one(
        Kind::Counter,
        "etcd_server_leader_changes_seen_total",
        "The number of leader changes seen.",
        changes,
    );
    page.family(
        Kind::Gauge,
        "etcd_server_id",
        "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
        [(format!("server_id=\"{id:x}\""), 1)],
    );
    page.family(
        Kind::Gauge,
        "etcd_server_version",
        "Which version is running. 1 for 'server_version' label with current version.",
        [(format!("server_version=\"{SERVER_VERSION}\""), 1)],
    );
    let followers = metrics.followers();
    page.histograms(
        "etcd_network_peer_round_trip_time_seconds",
        "Round-Trip-Time histogram between peers",
        &followers
            .iter()
            .map(|(id, follower)| (format!("To=\"{id:x}\""), &follower.round_trips))
            .collect::<Vec<_>>(),
    );
    page.family(
        Kind::Counter,
        "etcd_network_peer_sent_failures_total",
        "The total number of send failures from peers.",
        followers.iter().map(|(id, follower)| (format!("To=\"{id:x}\""), follower.fail.get())),
    );
}

fn proposals(page: &mut Page, member: &Member) {
    let (status, metrics) = (member.status(), member.metrics());
    for (kind, name, about, value) in [
        (
            Kind::Gauge,
            "etcd_server_proposals_committed_total",
            "The total number of consensus proposals committed.",
            status.committed,
        ),
        (
            Kind::Gauge,
            "etcd_server_proposals_applied_total",
            "The total number of consensus proposals applied.",
            status.applied,
        ),
        (
            Kind::Gauge,
            "etcd_server_proposals_pending",
            "The current number of pending proposals to commit.",
            metrics.proposals_pending.get(),
        ),
        (
            Kind::Counter,
            "etcd_server_proposals_failed_total",
            "The total number of failed proposals seen.",
            metrics.proposals_failed.get(),
        ),
        (
            Kind::Counter,
            "etcd_server_read_indexes_failed_total",
            "The total number of failed read indexes seen.",
            metrics.reads_failed.get(),
        ),
    ] {
        page.one(kind, name, about, value);
    }
}

fn disk(page: &mut Page, member: &Member) {
    let metrics = member.metrics();
    page.histograms(
        "etcd_disk_wal_fsync_duration_seconds",
        "The latency distributions of fsync called by WAL.",
        &[("", &metrics.wal_sync)],
    );
    page.one(
        Kind::Gauge,
        "etcd_disk_wal_write_bytes_total",
        "Total number of bytes written in WAL.",
        metrics.wal_bytes.get(),
    );
    page.histograms(
        "etcd_debugging_snap_save_total_duration_seconds",
        "The total latency distributions of save called by snapshot.",
        &[("", &metrics.checkpoints)],
    );
}

fn keys_v2(page: &mut Page, member: &Member) {
    let stats = &member.metrics().keys_v2;
    let writes = [
        (V2Operation::Set, "set"),
        (V2Operation::Create, "create"),
        (V2Operation::Update, "update"),
        (V2Operation::CompareAndSwap, "compareAndSwap"),
        (V2Operation::Delete, "delete"),
        (V2Operation::CompareAndDelete, "compareAndDelete"),
    ];
    let labels = |action: &str| format!("action=\"{action}\"");
    let gets = stats.of(V2Operation::Get);
    let mut counter =
        |name, about, samples: Vec<(String, u64)>| page.family(Kind::Counter, name, about, samples);
    counter(
        "etcd_debugging_store_reads_total",
        "Total number of reads action by (get/getRecursive), local to this member.",
        vec![(labels("get"), gets.success.get())],
    );
    counter(
        "etcd_debugging_store_reads_failed_total",
        "Failed read actions by (get/getRecursive), local to this member.",
        vec![(labels("get"), gets.fail.get())],
    );
    counter(
        "etcd_debugging_store_writes_total",
        "Total number of writes (e.g. set/compareAndDelete) seen by this member.",
        writes
            .iter()
            .map(|(operation, name)| (labels(name), stats.of(*operation).success.get()))
            .collect(),
    );
    counter(
        "etcd_debugging_store_writes_failed_total",
        "Failed write actions (e.g. set/compareAndDelete), seen by this member.",
        writes
            .iter()
            .map(|(operation, name)| (labels(name), stats.of(*operation).fail.get()))
            .collect(),
    );
    let plain = |value| vec![(String::new(), value)];
    counter(
        "etcd_debugging_store_expires_total",
        "Total number of expired keys.",
        plain(stats.expired.get()),
    );
    counter(
        "etcd_debugging_store_watch_requests_total",
        "Total number of incoming watch requests (new or reestablished).",
        plain(stats.watches.get()),
    );
    page.one(
        Kind::Gauge,
        "etcd_debugging_store_watchers",
        "Count of currently active watchers.",
        stats.watchers.get(),
    );
}

fn keys_v3(page: &mut Page, member: &Member) {
    let snapshot = member.read(|machine| machine.keys_v3.snapshot());
    let bytes = store::keys_v3::bytes(&snapshot);
    for (name, about, value) in [
        (
            "etcd_mvcc_db_total_size_in_bytes",
            "Total size of the underlying database physically allocated in bytes.",
            bytes.to_string(),
        ),
        (
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Total size of the underlying database logically in use in bytes.",
            bytes.to_string(),
        ),
        (
            "etcd_debugging_mvcc_keys_total",
            "Total number of keys.",
            snapshot.keys_count().to_string(),
        ),
        (
            "etcd_debugging_mvcc_current_revision",
            "The current revision of store.",
            snapshot.revision().to_string(),
        ),
        (
            "etcd_debugging_mvcc_compact_revision",
            "The revision of the last compaction in store.",
            snapshot.compact_revision().to_string(),
        ),
        (
            "etcd_server_quota_backend_bytes",
            "Current backend storage quota size in bytes.",
            member.quota().quota_bytes.unwrap_or(0).to_string(),
        ),
        (
            "etcd_debugging_mvcc_watch_stream_total",
            "Total number of watch streams.",
            member.metrics().watch_streams.get().to_string(),
        ),
        (
            "etcd_debugging_mvcc_watcher_total",
            "Total number of watchers.",
            member.metrics().watchers.get().to_string(),
        ),
    ] {
        page.one(Kind::Gauge, name, about, value);
    }
    let changes = &member.metrics().changes_v3;
    for (name, about, count) in [
        ("etcd_mvcc_put_total", "Total number of puts seen by this member.", &changes.puts),
        (
            "etcd_mvcc_delete_total",
            "Total number of deletes seen by this member.",
            &changes.deletes,
        ),
        ("etcd_mvcc_txn_total", "Total number of txns seen by this member.", &changes.txns),
    ] {
        page.one(Kind::Counter, name, about, count.get());
    }
}

/// Writes the gRPC metrics. From its first call on, a method has a sample for each code, because
/// a rate needs the zero before the first failure.
fn calls(page: &mut Page, member: &Member) {
    let all: Vec<_> = member.metrics().grpc.methods().collect();
    let labels = |path: &str, method: &MethodMetrics| {
        let (service, name) = path.trim_start_matches('/').split_once('/').unwrap_or_default();
        let kind = method.kind;
        format!("grpc_method=\"{name}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"")
    };
    let mut counter = |name, about, count: fn(&MethodMetrics) -> u64| {
        let samples = all.iter().map(|(path, method)| (labels(path, method), count(method)));
        page.family(Kind::Counter, name, about, samples);
    };
    counter("grpc_server_started_total", "Total number of RPCs started on the server.", |method| {
        method.started.get()
    });
    counter(
        "grpc_server_msg_received_total",
        "Total number of RPC stream messages received on the server.",
        |method| method.messages.received.get(),
    );
    counter(
        "grpc_server_msg_sent_total",
        "Total number of gRPC stream messages sent by the server.",
        |method| method.messages.sent.get(),
    );
    let called = || all.iter().filter(|(_, method)| method.started.get() > 0);
    page.family(
        Kind::Counter,
        "grpc_server_handled_total",
        "Total number of RPCs completed on the server, regardless of success or failure.",
        called().flat_map(|(path, method)| {
            let labels = labels(path, method);
            let code = move |(code, count): (&str, &Counter)| {
                (format!("grpc_code=\"{code}\",{labels}"), count.get())
            };
            CODES.into_iter().zip(&method.handled).map(code)
        }),
    );
    let took = called().map(|(path, method)| (labels(path, method), &method.took));
    page.histograms(
        "grpc_server_handling_seconds",
        "Histogram of response latency (seconds) of gRPC that had been application-level handled by the server.",
        &took.collect::<Vec<_>>(),
    );
    let bytes =
        |count: fn(&MethodMetrics) -> u64| all.iter().map(|(_, method)| count(method)).sum::<u64>();
    for (name, about, value) in [
        (
            "etcd_network_client_grpc_received_bytes_total",
            "The total number of bytes received from grpc clients.",
            bytes(|method| method.bytes.received.get()),
        ),
        (
            "etcd_network_client_grpc_sent_bytes_total",
            "The total number of bytes sent to grpc clients.",
            bytes(|method| method.bytes.sent.get()),
        ),
    ] {
        page.one(Kind::Counter, name, about, value);
    }
}

/// Writes the traffic between this member and each other one, for connections of either side.
fn peers(page: &mut Page, member: &Member) {
    let metrics = member.metrics();
    let others = member.members().into_iter().filter(|(id, _)| *id != member.id());
    let traffic: Vec<_> = others.map(|(id, _)| (id, metrics.peer_traffic(id))).collect();
    page.family(
        Kind::Counter,
        "etcd_network_peer_sent_bytes_total",
        "The total number of bytes sent to peers.",
        traffic.iter().map(|(id, bytes)| (format!("To=\"{id:x}\""), bytes.sent.get())),
    );
    page.family(
        Kind::Counter,
        "etcd_network_peer_received_bytes_total",
        "The total number of bytes received from peers.",
        traffic.iter().map(|(id, bytes)| (format!("From=\"{id:x}\""), bytes.received.get())),
    );
}

fn of_process(page: &mut Page, process: &Process) {
    page.one(
        Kind::Counter,
        "process_cpu_seconds_total",
        "Total user and system CPU time spent in seconds.",
        process.cpu_seconds,
    );
    for (name, about, value) in [
        ("process_open_fds", "Number of open file descriptors.", process.open_fds),
        ("process_max_fds", "Maximum number of open file descriptors.", process.max_fds),
        ("os_fd_used", "The number of used file descriptors.", process.open_fds),
        ("os_fd_limit", "The file descriptor limit.", process.max_fds),
        ("process_resident_memory_bytes", "Resident memory size in bytes.", process.resident_bytes),
        ("process_virtual_memory_bytes", "Virtual memory size in bytes.", process.virtual_bytes),
    ] {
        page.one(Kind::Gauge, name, about, value);
    }
    page.one(
        Kind::Gauge,
        "process_start_time_seconds",
        "Start time of the process since unix epoch in seconds.",
        process.start_seconds,
    );
}

/// Returns `3.5` of `3.5.0`.
fn minor(version: &str) -> &str {
    version.rsplit_once('.').map_or(version, |(minor, _)| minor)
}
