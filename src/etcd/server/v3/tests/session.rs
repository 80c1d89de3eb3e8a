//! Sessions of the v3 client, on a member.

use std::time::Duration;

use tokio::time::timeout;

use crate::server::v3::tests::TestCluster;
use rpc::v3::{Client, Session};

const LONG: Duration = Duration::from_mins(5);

async fn client() -> Client {
    let cluster = TestCluster::new(&["a"]);
    cluster.serve(&cluster.start("a").await, "10.0.1.1:2379").await
}

async fn wins(session: &Session) -> bool {
    session.wait_for_turn(b"name", b"value").await.unwrap().is_some()
}

#[tokio::test(start_paused = true)]
async fn next_session_has_its_turn_after_the_first() {
    let client = client().await;
    let first = Session::open(&client, 5).await.unwrap();
    let second = Session::open(&client, 5).await.unwrap();
    let won = first.wait_for_turn(b"name", b"value").await.unwrap().unwrap();
    assert_eq!(won.kvs[0].value, b"value");
    let waits = async {
        tokio::select! {
            biased;
            () = first.ended() => panic!("the lease was not renewed"),
            () = second.ended() => panic!("the lease was not renewed"),
            _ = wins(&second) => panic!("two sessions have the lock"),
            () = tokio::time::sleep(LONG) => {}
        }
    };
    waits.await;
    let (closed, won) = tokio::join!(first.close(), wins(&second));
    closed.unwrap();
    assert!(won);
}

#[tokio::test(start_paused = true)]
async fn session_without_renewals_loses_its_place() {
    let client = client().await;
    let paused = Session::open(&client, 5).await.unwrap();
    let next = Session::open(&client, 1_000).await.unwrap();
    assert!(wins(&paused).await);
    assert!(timeout(LONG, wins(&next)).await.unwrap());
    timeout(Duration::from_secs(5), paused.ended()).await.unwrap();
    assert!(paused.wait_for_turn(b"name", b"").await.is_err(), "its lease is gone");
}
