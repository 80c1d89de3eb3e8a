//! The engine in memory, with a feed behind a redirect, and with the orders of its cluster.

use super::tests::Machine;
use super::*;
use crate::engine::config::OF_CLUSTER;
use crate::engine::install::tests::{keys, payload, payload_for, systems};
use crate::engine::status::PAUSED;
use crate::engine::{orders, state};
use crate::wire::feed::tests::{entry, feed_of};
use crate::wire::feed::{Entry, Feed};
use crate::wire::payload::key::tests::pair;
use base::board::Board;
use rpc::wire::report::{PackageChange, UpdatePhase};

const DAY: u64 = 86_400;

/// Returns a machine with 1.0.0, and a feed with 2.0.0 that its server does not have yet.
fn begin() -> (Machine, Feed) {
    let (old, new) = systems();
    let mut machine = Machine::new(&old);
    machine.host.write(OF_CLUSTER, b"SERVER=http://127.0.0.1/moved/stable.json");
    machine.server.payload = payload(&new, &[&old]);

    let change = PackageChange { package: "sudo".into(), from: "1".into(), to: "2".into() };
    let (previous, changes) = ("1.0.0".to_owned(), vec![change]);
    let new = Entry { previous, changes, ..entry("2.0.0", machine.server.payload.len()) };
    let old = Entry { packages_date: "1970-02-01".to_owned(), ..entry("1.0.0", 1) };
    (machine, feed_of(vec![new, old], 1000))
}

fn serve(machine: &mut Machine, text: impl Into<Vec<u8>>) {
    machine.server.files.insert("/stable.json".to_owned(), text.into());
}

/// Lets the engine follow an order to start, and returns its status afterwards.
async fn start(machine: &Machine, number: u64, is_paused: bool) -> Status {
    machine.host.write(orders::PATH, format!("START={number}\nPAUSED={is_paused}").as_bytes());
    let (status, heard) = machine
        .session(async |engine| {
            engine.reload();
            engine.status().wait_for(|status| status.start == number).await.unwrap();
        })
        .await;
    assert_eq!(heard, [""; 0]);
    status
}

#[tokio::test(flavor = "multi_thread")]
async fn update_from_a_feed_stays_until_it_is_withdrawn() {
    let (mut machine, mut feed) = begin();
    serve(&mut machine, feed.sign(&keys().0));
    let status = start(&machine, 1, false).await;
    assert_eq!((status.operation, &*status.version), (Operation::UpdatedNeedReboot, "2.0.0"));
    assert_eq!(status.offer.unwrap().changes, feed.versions[0].changes);

    serve(&mut machine, "<html>");
    assert_eq!(start(&machine, 2, false).await.operation, Operation::UpdatedNeedReboot);

    feed.versions[0].withdrawn = true;
    serve(&mut machine, feed.sign(&keys().0));
    assert_eq!(start(&machine, 3, false).await.failure, UP_TO_DATE);
    assert_eq!(machine.other(), None);
    let check = async |engine: &EngineHandle| {
        assert_eq!(engine.config_and_time().0.packages_date, "1970-02-01");
    };
    machine.session(check).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_feeds_install_nothing_and_are_named() {
    let (mut machine, feed) = begin();
    let (key, good) = (keys().0, feed.sign(&keys().0));
    let refused = async |machine: &Machine, words: &str| {
        let failure = machine.update(Order::default()).await.0.failure;
        assert!(failure.contains(words), "{words}: {failure}");
        assert_eq!(machine.other(), None);
    };

    refused(&machine, "answered with status 404").await;
    for (text, words) in [
        (good[..good.len() / 2].to_owned(), "is cut off"),
        (good.replace("sudo", "sash"), "is altered"),
        (feed.sign(&pair(9).0), "not signed with a trusted key"),
        (Feed { board: "arm64-usr".into(), ..feed.clone() }.sign(&key), "board `arm64-usr`"),
        (Feed { issued: 0, expires: 999, ..feed.clone() }.sign(&key), "expired on 1970-01-01"),
        (feed_of(feed.versions.clone(), 9 * DAY).sign(&key), "in the future"),
    ] {
        serve(&mut machine, text);
        refused(&machine, words).await;
    }

    serve(&mut machine, good.clone());
    machine.now = 40 * DAY;
    refused(&machine, "this machine's clock is wrong").await;
    machine.now = 1000;
    let payload = std::mem::take(&mut machine.server.payload);
    refused(&machine, "corebox-2.0.0.update`: the server answered with status 404").await;

    machine.server.payload = payload;
    serve(&mut machine, feed_of(Vec::new(), 2000).sign(&key));
    refused(&machine, UP_TO_DATE).await;
    serve(&mut machine, good);
    refused(&machine, "is a replay").await;

    machine.host.write(OF_CLUSTER, b"SERVER=http://127.0.0.1/stable.json");
    let (status, _) = machine.update(Order::default()).await;
    assert_eq!(status.version, "2.0.0", "another feed has serials of its own");
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_cancels_an_update_unless_a_person_has_named_it() {
    let (mut machine, feed) = begin();
    serve(&mut machine, feed.sign(&keys().0));
    assert_eq!(start(&machine, 1, false).await.operation, Operation::UpdatedNeedReboot);

    let status = start(&machine, 2, true).await;
    assert_eq!((&*status.failure, machine.other()), (PAUSED, None));
    let shown = state::of(&Config::read(&machine.host), &status);
    assert_eq!((shown.phase, &*shown.offer.unwrap().version), (UpdatePhase::Paused, "2.0.0"));

    machine.update(Order { version: Some("2.0.0".to_owned()), ..Order::default() }).await;
    assert_eq!(start(&machine, 3, true).await.operation, Operation::UpdatedNeedReboot);
}

#[tokio::test(flavor = "multi_thread")]
async fn machine_without_a_feed_discards_its_update() {
    let (mut machine, feed) = begin();
    serve(&mut machine, feed.sign(&keys().0));
    start(&machine, 1, false).await;

    machine.host.write(OF_CLUSTER, b"SERVER=");
    assert_eq!((start(&machine, 2, false).await.offer, machine.other()), (None, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_machine_asks_no_server_for_an_update() {
    let (old, new) = systems();
    let mut machine = Machine::new(&old);
    machine.offer("2.0.0", payload(&new, &[]));
    assert_eq!(start(&machine, 1, true).await.failure, PAUSED);
}

#[tokio::test(flavor = "multi_thread")]
async fn start_does_not_repeat_a_version_that_has_failed() {
    let (mut machine, feed) = begin();
    serve(&mut machine, feed.sign(&keys().0));
    start(&machine, 1, false).await;

    machine.runs(&systems().0);
    let failure = start(&machine, 2, false).await.failure;
    assert_eq!(failure, "2.0.0 was tried on this machine and left again");
}

#[tokio::test(flavor = "multi_thread")]
async fn arm64_machine_takes_only_its_own_feed_and_payload() {
    let (mut machine, mut feed) = begin();
    let release = b"COREOS_RELEASE_VERSION=1.0.0\nCOREOS_RELEASE_BOARD=arm64-usr";
    machine.host.write("/usr/share/coreos/release", release);
    machine.host.write("/etc/coreos/update.conf", b"COREOS_RELEASE_BOARD=amd64-usr");
    let offer = |machine: &mut Machine, feed: &Feed| {
        machine.server.files.insert("/stable-arm64.json".to_owned(), feed.sign(&keys().0).into());
    };
    let refused = async |machine: &Machine, words: &str| {
        let failure = machine.update(Order::default()).await.0.failure;
        assert!(failure.contains(words), "{words}: {failure}");
        assert_eq!(machine.other(), None);
    };

    serve(&mut machine, feed.sign(&keys().0));
    refused(&machine, "stable-arm64.json` answered with status 404").await;
    offer(&mut machine, &feed);
    refused(&machine, "for the board `amd64-usr`").await;
    feed.board = Board::Arm64.coreos_name();
    offer(&mut machine, &feed);
    refused(&machine, "the update is for amd64, and this machine is arm64").await;

    machine.server.payload = payload_for(Board::Arm64, &systems().1, &[]);
    feed.versions[0].payload.bytes = machine.server.payload.len() as u64;
    offer(&mut machine, &feed);
    assert_eq!(start(&machine, 1, false).await.operation, Operation::UpdatedNeedReboot);
}
