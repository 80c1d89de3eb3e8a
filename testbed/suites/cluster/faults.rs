//! Misbehaving clients: the member refuses them with a clear error or lets them wait, serves all
//! others, and its memory stays small.

use std::time::Duration;

use rpc::wire::v3::etcdserverpb as pb;
use testbed::etcd::{ANSWER, Member};
use testbed::etcd_v3::{self, Client, put};
use testbed::faults::bad;
use testbed::faults::held::{self, HeldConnections};
use testbed::proc;
use testbed::progress::say;

use super::v3::until;

/// Limit for the growth of a member's memory, in MiB.
const GROWTH_MIB_MAX: f64 = 256.0;
/// Connections that send nothing, or part of a request.
const IDLE: usize = 10_000;
/// Descriptors that this process needs for other files.
const OTHER_DESCRIPTORS: usize = 100;
/// Connections that send one byte at a time.
const SLOW: usize = 1_000;
/// Watches of all keys whose clients never read.
const UNREAD_WATCHES: usize = 16;
/// Number and size of the values that these watches miss. A copy for each watch would exceed the
/// memory limit; the one copy in the store does not.
const UNREAD: usize = 320;
const UNREAD_BYTES: usize = 64 << 10;

/// Measures the growth of a member's memory.
struct Growth {
    id: u32,
    before: f64,
}

impl Growth {
    fn of(member: &Member) -> Self {
        let id = member.id().unwrap();
        Self { id, before: proc::memory(id).unwrap() }
    }

    #[track_caller]
    fn check(&self) {
        let grown = proc::memory(self.id).unwrap() - self.before;
        say(&format!("its memory grew by {grown:.1} MiB"));
        assert!(grown <= GROWTH_MIB_MAX, "its memory grew by {grown:.1} MiB");
    }
}

/// Checks that a member accepts a put, answers a get and is healthy.
async fn check_service(member: &Member) {
    let client = Client::new(member.client);
    client.put("served", "yes").await.unwrap();
    assert_eq!(client.get("served").await.unwrap(), "yes");
    assert_eq!(member.get("/health").unwrap().status, 200);
}

/// Waits until a member has more than `count` descriptors open.
async fn wait_for_descriptors(member: &Member, count: usize) {
    let folder = format!("/proc/{}/fd", member.id().unwrap());
    until("all connections to be accepted", || async {
        let open = std::fs::read_dir(&folder).unwrap().count();
        if open > count { Ok(()) } else { Err(format!("{open} descriptors")) }
    })
    .await;
}

#[test]
fn bad_requests_are_refused_without_side_effects() {
    const ROUNDS: usize = 5;
    let member = super::one_member("bad-requests");
    etcd_v3::run(async {
        check_service(&member).await;
        let growth = Growth::of(&member);
        let mut wrong = Vec::new();
        for bad in std::iter::repeat_n(bad::all(), ROUNDS).flatten() {
            match bad.ask(member.client, member.peer).await {
                Ok(answer) if answer == bad.refusal => {}
                other => wrong.push(format!("{:?}: {}: {other:?}", bad.defect, bad.name)),
            }
        }
        assert_eq!(wrong, [""; 0]);
        check_service(&member).await;
        growth.check();
        assert_eq!(member.get("/v2/keys/bad").unwrap().status, 404, "nothing of it was done");
    })
    .unwrap();
}

#[test]
fn idle_connections_do_not_disturb_other_clients() {
    held::allow_descriptors(IDLE + OTHER_DESCRIPTORS).unwrap();
    let member = super::one_member("idle-many");
    etcd_v3::run(async {
        let growth = Growth::of(&member);
        let mut idle = held::idle(member.client, IDLE).await.unwrap();
        wait_for_descriptors(&member, IDLE).await;
        check_service(&member).await;
        growth.check();
        assert_eq!(idle.count(), IDLE);
    })
    .unwrap();
}

#[test]
fn slow_senders_do_not_delay_other_clients() {
    let member = super::one_member("slow");
    etcd_v3::run(async {
        let growth = Growth::of(&member);
        let mut slow = held::slow(member.client, SLOW);
        wait_for_descriptors(&member, SLOW).await;
        check_service(&member).await;
        growth.check();
        assert_eq!(slow.count(), SLOW);
    })
    .unwrap();
}

/// Returns a put of `bytes` bytes.
fn large(key: u8, bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: vec![key], value: vec![b'x'; bytes], ..put() }
}

#[test]
fn unread_watches_do_not_fill_memory() {
    let member = super::one_member("deaf");
    etcd_v3::run(async {
        check_service(&member).await;
        let growth = Growth::of(&member);
        let mut unread: HeldConnections =
            held::never_reading(member.client, UNREAD_WATCHES).await.unwrap();
        wait_for_descriptors(&member, UNREAD_WATCHES).await;
        let client = Client::new(member.client);
        for key in (b'a'..=b'd').cycle().take(UNREAD) {
            client.put_with(large(key, UNREAD_BYTES)).await.unwrap();
        }
        let value = "x".repeat(UNREAD_BYTES);
        for number in 0..UNREAD / 4 {
            member.set(&format!("/much/{}", number % 4), &value).unwrap();
        }
        check_service(&member).await;
        growth.check();
        assert_eq!(unread.count(), UNREAD_WATCHES);
    })
    .unwrap();
}

#[test]
fn member_reserves_descriptors_for_itself() {
    const DESCRIPTORS: usize = 100;
    let test_env = super::test_env("descriptors");
    let limited = ["prlimit".to_owned(), format!("--nofile={DESCRIPTORS}:{DESCRIPTORS}")];
    let mut member = super::unstarted(&test_env, "one").within(&limited);
    member.start_healthy().unwrap();
    let text = member.log().unwrap();
    assert!(
        text.contains("the descriptor limit reduces the number of client connections"),
        "{text}"
    );
    etcd_v3::run(async {
        let client = Client::new(member.client);
        client.put("before", "1").await.unwrap();
        let idle = held::idle(member.client, 2 * DESCRIPTORS).await.unwrap();
        super::wait_for_log(&member, "connection limit reached", ANSWER);
        // More than one segment of the log: the next segment needs a descriptor.
        for key in b'a'..=b'h' {
            client.put_with(large(key, 1 << 20)).await.unwrap();
        }
        drop(idle);
        until("the member to serve new clients", || async {
            let answer = tokio::time::timeout(Duration::from_secs(1), async {
                Client::new(member.client).get("before").await
            });
            answer.await.map_err(|late| late.to_string())?.map_err(|status| status.to_string())
        })
        .await;
        assert!(!member.log().unwrap().contains("cannot accept"));
    })
    .unwrap();
    assert_eq!(member.stop().unwrap().code(), Some(0));
}
