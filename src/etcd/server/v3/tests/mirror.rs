//! The mirror of v3 keys, between members.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::server::v3::tests::TestCluster;
use rpc::v3::Client;
use rpc::v3::mirror::{Mapping, Mirror};
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::request_op::Request;
use rpc::wire::v3::prefix;

fn put(key: &str) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.into(), value: vec![0], ..Default::default() };
    pb::RequestOp { request: Some(Request::RequestPut(put)) }
}

async fn write(client: &Client, ops: Vec<pb::RequestOp>) {
    let txn = pb::TxnRequest { success: ops, ..Default::default() };
    client.write(|mut services| async move { services.kv.txn(txn).await }).await.unwrap();
}

fn delete(key: &str) -> pb::RequestOp {
    let delete = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
    pb::RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
}

/// Runs a mirror until the destination has these keys.
async fn run_until(mirror: &mut Mirror, destination: &Client, expected: &str) {
    let copied = async {
        loop {
            let (key, range_end) = prefix::range(Vec::new());
            let all = pb::RangeRequest { key, range_end, ..Default::default() };
            let found = destination.range(&all).await.unwrap().kvs;
            let keys = found.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned());
            if keys.collect::<Vec<_>>().join(" ") == expected {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        biased;
        failed = mirror.run() => panic!("{failed:?}"),
        copied = tokio::time::timeout(Duration::from_mins(1), copied) => copied.unwrap(),
    }
}

#[tokio::test(start_paused = true)]
async fn copy_survives_a_pause_and_a_compaction() {
    let (from, to) = (TestCluster::new(&["a"]), TestCluster::new(&["a"]));
    let source = from.serve(&from.start("a").await, "10.0.1.1:2379").await;
    let destination = to.serve(&to.start("a").await, "10.0.1.1:2379").await;
    write(&destination, vec![put("own")]).await;
    write(&source, ["a/1", "a/2", "b"].map(put).into()).await;
    let mapping = Mapping { prefix: b"a/".into(), destination: b"c/".into() };
    let mut mirror = Mirror::new(source.clone(), destination.clone(), mapping, None, 2);
    run_until(&mut mirror, &destination, "c/1 c/2 own").await;
    write(&source, vec![delete("a/1"), put("a/3")]).await;
    run_until(&mut mirror, &destination, "c/2 c/3 own").await;
    write(&source, vec![delete("a/2"), put("a/4")]).await;
    write(&source, vec![put("b")]).await;
    let compact = pb::CompactionRequest { revision: 5, physical: false };
    source.write(|mut services| async move { services.kv.compact(compact).await }).await.unwrap();
    run_until(&mut mirror, &destination, "c/3 c/4 own").await;
    assert!(mirror.count().load(Ordering::Relaxed) >= 6);
}

#[tokio::test(start_paused = true)]
async fn changes_that_are_compacted_cannot_be_first() {
    let cluster = TestCluster::new(&["a"]);
    let client = cluster.serve(&cluster.start("a").await, "10.0.1.1:2379").await;
    for _ in 0..3 {
        write(&client, vec![put("a")]).await;
    }
    let compact = pb::CompactionRequest { revision: 4, physical: false };
    client.write(|mut services| async move { services.kv.compact(compact).await }).await.unwrap();
    let mapping = Mapping { prefix: Vec::new(), destination: b"copy/".into() };
    let mut mirror = Mirror::new(client.clone(), client, mapping, Some(2), 128);
    let failed = tokio::time::timeout(Duration::from_mins(1), mirror.run()).await;
    let Err(error) = failed.expect("the mirror ends");
    assert_eq!(error.to_string(), "the changes since revision 2 are compacted");
}
