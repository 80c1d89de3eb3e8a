//! The work of a put, counted instead of timed: allocations and syncs, from the gRPC body to its response.

use axum::body::Body;
use futures_util::future::join_all;
use http::Request;
use http_body_util::BodyExt as _;
use prost::Message as _;

use crate::server::v3::calls::GrpcRouter;
use crate::server::v3::tests::TestCluster;
use rpc::wire::v3::etcdserverpb as pb;

/// Number of puts by each client.
const ROUNDS: u64 = 50;

/// Work for a hundred puts.
#[derive(Debug)]
struct Cost {
    allocations: u64,
    kilobytes: u64,
    syncs: u64,
    entries: u64,
}

fn request(key: u64) -> Request<Body> {
    let put =
        pb::PutRequest { key: key.to_be_bytes().into(), value: vec![7; 256], ..Default::default() };
    let head = u32::try_from(put.encoded_len()).unwrap().to_be_bytes();
    let message = [&[0], &head[..], &put.encode_to_vec()].concat();
    Request::post("/etcdserverpb.KV/Put").body(Body::from(message)).unwrap()
}

fn cost(clients: u64) -> Cost {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    let service = runtime.block_on(TestCluster::new(&["a"]).start("a"));
    let grpc = GrpcRouter::new(service.clone().into());
    let client = async |requests: Vec<Request<Body>>| {
        for request in requests {
            let Ok(response) = grpc.call(request).await;
            let response = response.into_body().collect().await.unwrap();
            assert_eq!(response.trailers().unwrap()["grpc-status"], "0");
        }
    };
    runtime.block_on(client(vec![request(u64::MAX)]));
    let requests = |client| (0..ROUNDS).map(|round| request(round * clients + client)).collect();
    let requests: Vec<_> = (0..clients).map(requests).collect();
    let counts = || (service.member.metrics().wal_sync.count(), service.member.applied());
    let (syncs, entries) = counts();
    let memory = allocation_counter::measure(|| {
        drop(runtime.block_on(join_all(requests.into_iter().map(client))));
    });
    let share = |count| count * 100 / (clients * ROUNDS);
    Cost {
        allocations: share(memory.count_total),
        kilobytes: share(memory.bytes_total / 1000),
        syncs: share(counts().0 - syncs),
        entries: share(counts().1 - entries),
    }
}

#[test]
fn lone_put_has_one_sync_and_few_allocations() {
    let cost = cost(1);
    assert!(cost.syncs == 100 && cost.allocations < 7800 && cost.kilobytes < 2100, "{cost:?}");
}

#[test]
fn concurrent_puts_share_entries_and_syncs() {
    let cost = cost(64);
    assert!(
        cost.syncs <= 2 && cost.entries <= 2 && cost.allocations < 1950 && cost.kilobytes < 750,
        "{cost:?}"
    );
}
