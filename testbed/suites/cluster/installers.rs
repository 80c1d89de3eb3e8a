//! The settings with which well-known installers start etcd, and the effect of their flags.

use std::fs;

use rpc::wire::v3::etcdserverpb as pb;
use testbed::etcd::{ANSWER, Member, START};
use testbed::etcd_v3::{self, Client};
use testbed::http::{self, Request};
use testbed::process::{Lifetime, Program};
use testbed::wait;

/// Name, data and addresses, which all installers set. `{…}` is replaced.
const ADDRESSES: &str = "name=one data-dir={dir}/{installer} listen-metrics-urls=http://{metrics}
    listen-client-urls={scheme}://{client} advertise-client-urls={scheme}://{client}
    listen-peer-urls={scheme}://{peer} initial-advertise-peer-urls={scheme}://{peer}";
const CERTIFICATES: &str =
    "cert-file={dir}/one.pem key-file={dir}/one-key.pem trusted-ca-file={dir}/ca.pem
    peer-cert-file={dir}/one.pem peer-key-file={dir}/one-key.pem peer-trusted-ca-file={dir}/ca.pem";

/// Name of an installer, its scheme, and its other settings. Those in capitals are variables.
const INSTALLERS: [(&str, &str, &str); 8] = [
    (
        "kubeadm-1.31",
        "https",
        "client-cert-auth=true peer-client-cert-auth=true snapshot-count=10000 initial-cluster=one=https://{peer}
         experimental-initial-corrupt-check=true experimental-watch-progress-notify-interval=5s",
    ),
    (
        "kubeadm-1.34",
        "https",
        "client-cert-auth=true peer-client-cert-auth=true snapshot-count=10000 initial-cluster=one=https://{peer}
         feature-gates=InitialCorruptCheck=true watch-progress-notify-interval=5s",
    ),
    (
        "talos",
        "https",
        "auto-tls=false peer-auto-tls=false client-cert-auth=true peer-client-cert-auth=true
         initial-cluster-state=new experimental-initial-corrupt-check=true
         experimental-watch-progress-notify-interval=5s experimental-compact-hash-check-enabled=true",
    ),
    (
        "talos-etcd-3.6",
        "https",
        "auto-tls=false peer-auto-tls=false client-cert-auth=true peer-client-cert-auth=true
         feature-gates=InitialCorruptCheck=true,CompactHashCheck=true watch-progress-notify-interval=5s
         listen-client-http-urls=https://{http}",
    ),
    (
        "k0s",
        "https",
        "client-cert-auth=true peer-client-cert-auth=true enable-pprof=false log-level=info tls-min-version=TLS1.2
         cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    ),
    (
        "kubespray",
        "https",
        "ETCD_METRICS=basic ETCD_ELECTION_TIMEOUT=5000 ETCD_HEARTBEAT_INTERVAL=250 ETCD_PROXY=off
         ETCD_INITIAL_CLUSTER_TOKEN=k8s_etcd ETCD_AUTO_COMPACTION_RETENTION=8 ETCD_SNAPSHOT_COUNT=100000
         ETCD_QUOTA_BACKEND_BYTES=2147483648 ETCD_MAX_REQUEST_BYTES=10485760 ETCD_MAX_SNAPSHOTS=5 ETCD_MAX_WALS=5
         ETCD_ENABLE_V2=true ETCD_CLIENT_CERT_AUTH=true ETCD_PEER_CLIENT_CERT_AUTH=True
         ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=True ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL=5s",
    ),
    (
        "bitnami",
        "http",
        "ETCD_ON_K8S=yes ETCD_LOG_LEVEL=info ETCD_AUTO_TLS=false ETCD_CLIENT_CERT_AUTH=false ETCD_CERT_FILE=
         ETCD_INITIAL_CLUSTER_STATE= ETCD_AUTH_TOKEN=jwt,priv-key={dir}/one-key.pem,sign-method=ES256,ttl=10m
         ETCD_AUTO_COMPACTION_MODE=revision ETCD_AUTO_COMPACTION_RETENTION=1000 ETCD_MAX_TXN_OPS=10000",
    ),
    (
        "flatcar",
        "http",
        "ETCD_IMAGE_TAG=v3.5.16 ETCD_USER=etcd ETCD_SSL_DIR=/etc/ssl/certs enable-v2=true log-outputs=stdout
         wal-dir={dir}/wal strict-reconfig-check=true auto-compaction-retention=1",
    ),
];

#[test]
fn members_start_with_the_settings_of_installers() {
    let test_env = super::test_env("installers");
    super::certs(&test_env.dir, &[&format!("one={}", test_env.host)]);
    for (installer, scheme, own) in INSTALLERS {
        let ports = test_env.ports(4).unwrap();
        let certificates = if scheme == "https" { CERTIFICATES } else { "" };
        let mut settings = format!("{ADDRESSES} {certificates} {own}")
            .replace("{installer}", installer)
            .replace("{scheme}", scheme);
        for (name, port) in ["{metrics}", "{client}", "{peer}", "{http}"].iter().zip(&ports) {
            settings = settings.replace(name, &port.to_string());
        }
        let words = settings.split_whitespace();
        let words = words.map(|word| word.replace("{dir}", &test_env.dir.to_string_lossy()));
        let (variables, flags): (Vec<_>, Vec<_>) =
            words.partition(|word| word.starts_with("ETCD_"));
        let program = Program::new("env").args(variables).arg(testbed::binary()).arg("etcd");
        let log = test_env.dir.join(format!("{installer}.log"));
        let program = program.args(flags.iter().map(|flag| format!("--{flag}")));
        let _running = program.start(Lifetime::Owned, &log).unwrap();
        super::wait_for_file(&log, "ready to serve client requests", START);
        for path in ["/livez", "/readyz", "/health?exclude=NOSPACE&serializable=true"] {
            assert_eq!(super::get_at(ports[0], path).unwrap().status, 200, "{installer}: {path}");
        }
    }
}

const PUT: Request<'_> = Request {
    method: "POST",
    path: "/v3/kv/put",
    body: Some(("application/json", r#"{"key":"YQ=="}"#)),
};

#[test]
fn api_that_is_off_is_not_served() {
    let test_env = super::test_env("apis-off");
    for (name, flag, statuses) in
        [("a", "enable-v2", [404, 200]), ("b", "enable-grpc-gateway", [200, 404])]
    {
        let mut member = super::unstarted(&test_env, name).flag(flag, "False");
        member.start_healthy().unwrap();
        let found =
            [member.get("/v2/keys/"), member.ask(&PUT)].map(|answer| answer.unwrap().status);
        assert_eq!(found, statuses, "{flag}");
        etcd_v3::run(async { Client::new(member.client).put("k", "v").await }).unwrap().unwrap();
    }
}

#[test]
fn http_and_grpc_can_have_ports_of_their_own() {
    let test_env = super::test_env("http-port");
    let http_port = test_env.ports(1).unwrap()[0];
    let member = super::unstarted(&test_env, "one");
    let mut member = member.flag("listen-client-http-urls", format!("http://{http_port}"));
    member.start().unwrap();
    let put = |at| etcd_v3::run(async { Client::new(at).put("k", "v").await }).unwrap();
    wait::until("a put", START, || put(member.client)).unwrap();
    assert_eq!(put(http_port).unwrap_err().code(), tonic::Code::Unimplemented);
    assert_eq!(http::ask_local(http_port, &PUT, ANSWER).unwrap().status, 200);
    assert_eq!(member.ask(&PUT).unwrap().status, 404);
}

#[test]
fn json_call_waits_while_the_limit_of_streams_is_reached() {
    let test_env = super::test_env("json-streams");
    let set = |member: Member| member.flag("max-concurrent-streams", "1");
    let member = super::started_with(&test_env, &["one"], set).remove(0);
    let create = Some(("application/json", r#"{"create_request":{"key":"aw=="}}"#));
    let request = Request { method: "POST", path: "/v3/watch", body: create };
    let mut watch = http::PartialResponse::ask(member.client, &request, ANSWER).unwrap();
    wait::until("the watch", ANSWER, || {
        let body = watch.received().map_err(|error| error.to_string())?.body;
        if body.contains("created") { Ok(()) } else { Err(body) }
    })
    .unwrap();
    http::ask_local(member.client, &PUT, ANSWER / 20).unwrap_err();
    drop(watch);
    assert_eq!(member.ask(&PUT).unwrap().status, 200);
}

#[test]
fn longest_request_reaches_all_members_and_their_disks() {
    const BYTES: usize = 32 << 20;
    let test_env = super::test_env("long-requests");
    let mut members = super::started_with(&test_env, &["a", "b", "c"], |member| {
        // On a busy computer, an entry of this size holds up the heartbeats for more than a second.
        let member = member.flag("election-timeout", "6000");
        member.flag("max-request-bytes", BYTES.to_string()).flag("max-txn-ops", "1000")
    });
    let leader = members[0].leader().unwrap();
    let follower = members.iter().find(|member| member.name != leader).unwrap().client;
    etcd_v3::run(async {
        let mut client = Client::new(follower);
        client.put("long", &"v".repeat(BYTES - 100)).await.unwrap();
        let refused = client.put("longer", &"v".repeat(BYTES)).await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: request is too large");
        let compare = pb::Compare { key: b"long".to_vec(), ..Default::default() };
        let txn =
            |count| pb::TxnRequest { compare: vec![compare.clone(); count], ..Default::default() };
        client.kv.txn(txn(1_000)).await.unwrap();
        client.kv.txn(txn(1_001)).await.unwrap_err();
    })
    .unwrap();
    members.iter_mut().for_each(Member::kill);
    super::start_all(&mut members);
    for member in &members {
        let range = pb::RangeRequest { key: b"long".to_vec(), ..Default::default() };
        let read = etcd_v3::run(async {
            Client::new(member.client).kv.max_decoding_message_size(2 * BYTES).range(range).await
        });
        assert_eq!(read.unwrap().unwrap().into_inner().kvs[0].value.len(), BYTES - 100);
    }
}

#[test]
fn idle_watch_gets_its_progress_at_the_set_interval() {
    let test_env = super::test_env("progress-interval");
    let set = |member: Member| member.flag("experimental-watch-progress-notify-interval", "200ms");
    let member = super::started_with(&test_env, &["one"], set).remove(0);
    etcd_v3::run(async {
        let client = Client::new(member.client);
        let create = pb::WatchCreateRequest {
            key: b"k".to_vec(),
            progress_notify: true,
            ..Default::default()
        };
        let mut stream = client.watch(create).await.unwrap();
        let progress = tokio::time::timeout(ANSWER, stream.next()).await.unwrap().unwrap();
        assert!(!progress.created && progress.events.is_empty(), "{progress:?}");
    })
    .unwrap();
}

#[test]
fn watch_with_a_signed_token_outlives_other_changes_of_roles() {
    let test_env = super::test_env("jwt-watch");
    let key = test_env.dir.join("key");
    fs::write(&key, "0123456789abcdef0123456789abcdef").unwrap();
    let token = format!("jwt,priv-key={},sign-method=HS256", key.display());
    let set = |member: Member| member.flag("auth-token", &token).flag("bcrypt-cost", "4");
    let member = super::started_with(&test_env, &["one"], set).remove(0);
    let etcdctl = |words: &str| {
        let endpoint = format!("--endpoints={}", member.client);
        crate::own_etcdctl("3").args(["--user=root:pw", &endpoint]).args(words.split(' '))
    };
    for words in ["user add root:pw", "auth enable", "put k first"] {
        etcdctl(words).run(ANSWER).unwrap();
    }
    let log = test_env.dir.join("watch.log");
    let _watch = etcdctl("watch k --rev=1").start(Lifetime::Owned, &log).unwrap();
    super::wait_for_file(&log, "first", ANSWER);
    for words in ["role add other", "put k second"] {
        etcdctl(words).run(ANSWER).unwrap();
    }
    super::wait_for_file(&log, "second", ANSWER);
}

#[test]
fn log_of_the_store_and_of_the_process_go_to_their_places() {
    let test_env = super::test_env("log-places");
    let (wal, file) = (test_env.dir.join("fast"), test_env.dir.join("etcd.log"));
    let set = |member: Member| {
        member
            .flag("wal-dir", wal.to_string_lossy())
            .flag("log-outputs", format!("stderr,{}", file.display()))
    };
    let mut member = super::started_with(&test_env, &["one"], set).remove(0);
    member.set("/k", "kept").unwrap();
    member.kill();
    assert_eq!(fs::read_to_string(&file).unwrap(), member.log().unwrap());
    let away = test_env.dir.join("away");
    fs::rename(&wal, &away).unwrap();
    let (_, refusal) = member.refused().unwrap();
    assert!(refusal.contains("the log of this member is missing"), "{refusal}");
    fs::rename(&away, &wal).unwrap();
    member.start_healthy().unwrap();
    assert_eq!(member.value("/k").unwrap(), "kept");
}

/// Forms two clusters in namespaces of its own: one by SRV records, one over unix sockets.
const FOUND: &str = r#"
ip link set lo up && cd "$1" && corebox=$2 || exit 1
echo 'nameserver 127.0.0.53' >resolv.conf && mount --bind resolv.conf /etc/resolv.conf || exit 1
records=
for n in 1 2; do
    records="$records --host-record=m$n.lab.test,127.0.0.$n --srv-host=_etcd-server._tcp.lab.test,m$n.lab.test,2380
        --srv-host=_etcd-client._tcp.lab.test,m$n.lab.test,2379"
done
/usr/sbin/dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --listen-address=127.0.0.53 \
    --bind-interfaces $records 2>dnsmasq.log &
until grep -q started dnsmasq.log; do kill -0 $! || exit 1; done
for n in 1 2; do
    "$corebox" etcd --name m$n --discovery-srv lab.test 2>m$n.log \
        --listen-peer-urls http://127.0.0.$n:2380 --initial-advertise-peer-urls http://127.0.0.$n:2380 \
        --listen-client-urls http://127.0.0.$n:2379 --advertise-client-urls http://127.0.0.$n:2379 &
    "$corebox" etcd --name u$n --initial-cluster u1=unix://u1:1,u2=unix://u2:1 2>u$n.log \
        --listen-peer-urls unix://u$n:1 --initial-advertise-peer-urls unix://u$n:1 \
        --listen-client-urls unix://u$n:2 --advertise-client-urls unix://u$n:2 &
done
for log in m1 m2 u1 u2; do
    until grep -q 'ready to serve' $log.log; do ! grep ERROR $log.log || exit 1; done
done
export ETCDCTL_API=3
"$corebox" etcdctl --discovery-srv lab.test --insecure-discovery member list | cut -d, -f3,4 | sort
"$corebox" etcdctl --endpoints "unix://$PWD/u2:2" member list | cut -d, -f3,4 | sort
"#;

#[test]
fn members_meet_by_srv_records_and_over_unix_sockets() {
    let test_env = super::test_env("srv");
    let unshare = "unshare --user --map-root-user --net --mount --pid --fork --kill-child sh -c";
    let program = Program::line(unshare).args([FOUND, "sh"]).arg(&test_env.dir);
    let listed = program.arg(testbed::binary()).run(START * 2).unwrap();
    let expected = " m1, http://m1.lab.test:2380\n m2, http://m2.lab.test:2380\n u1, unix://u1:1\n u2, unix://u2:1\n";
    assert_eq!(listed, expected);
}
