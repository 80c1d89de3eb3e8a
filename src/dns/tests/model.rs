//! Seeded histories of faults, for two clusters in one zone.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{Cluster, MACHINES, MEMBERS, pass};
use crate::provider::{Kind, ProviderError};
use base::random::Random;

const SEEDS: u64 = 12;
const STEPS: usize = 40;
/// Hosts with routes in the first cluster that are its own. It makes the first one, and finds the second.
const OWN: [&str; 2] = ["shop.example", "old.shop.example"];
/// Those that are not.
const FOREIGN: [&str; 4] =
    ["far.shop.example", "mixed.shop.example", "cdn.shop.example", "taken.shop.example"];
/// Time for which a member that has lost the store may still act: its lease.
const LEASE: Duration = Duration::from_secs(5);

async fn disturb(cluster: &mut Cluster, random: &Random) {
    let draw = |count: u8| u8::try_from(random.between(1, count.into())).unwrap();
    let machine = draw(MACHINES);
    let member = draw(MEMBERS);
    match random.below(14) {
        0 | 1 => cluster.cut_power(machine),
        2..=4 => cluster.start(machine).await,
        5 => cluster.register(machine, false).await,
        6 => cluster.drain(machine, random.one_in(2)).await,
        7 if machine != member => {
            cluster.faults.lock().apart.insert((machine.min(member), machine.max(member)));
        }
        8 => _ = cluster.faults.lock().without_store.entry(member).or_insert_with(Instant::now),
        9 => {
            for member in 1..=MEMBERS {
                cluster.faults.lock().without_store.entry(member).or_insert_with(Instant::now);
            }
        }
        10 => {
            let failures = [
                ProviderError::Unreachable(String::new()),
                ProviderError::Limited(Duration::from_secs(20)),
            ];
            let mut zone = cluster.zone.lock();
            zone.failure = failures.into_iter().nth(random.one_in(2).into());
            zone.fails_late = random.one_in(2);
        }
        _ => repair(cluster),
    }
}

fn repair(cluster: &Cluster) {
    let mut faults = cluster.faults.lock();
    faults.apart.clear();
    faults.without_store.clear();
    cluster.zone.lock().failure = None;
}

fn check_changes(cluster: &Cluster, seed: u64) {
    for change in std::mem::take(&mut cluster.zone.lock().changes) {
        assert!(!change.left.is_empty(), "seed {seed}: a host has no address after {change:?}");
        let Some(member) = (1..=MEMBERS).find(|number| cluster.id(*number) == change.author) else {
            panic!("seed {seed}: the quiet cluster has made {change:?}");
        };

        assert!(OWN.contains(&&*change.name), "seed {seed}: a foreign record has {change:?}");
        assert_ne!(
            change.value,
            cluster.address(MACHINES).to_string(),
            "seed {seed}: a plain worker"
        );
        let since = cluster.faults.lock().without_store.get(&member).copied();
        assert!(
            since.is_none_or(|since| change.at <= since + LEASE),
            "seed {seed}: without a quorum, {change:?}"
        );
    }
}

async fn live(seed: u64) {
    let zone = Arc::default();
    let random = Random::seeded(seed);
    let mut other = Cluster::new(2, &zone).await;
    other.route("web", "taken.shop.example").await;
    other.start_all().await;
    zone.lock().changes.clear();

    let mut cluster = Cluster::new(1, &zone).await;
    cluster.write("old.shop.example", Kind::A, &["198.51.1.1", "198.51.1.5"]);
    cluster.write("far.shop.example", Kind::A, &["192.0.2.1"]);
    cluster.write("mixed.shop.example", Kind::A, &["192.0.2.1", "198.51.1.1"]);
    cluster.write("cdn.shop.example", Kind::Cname, &["cdn.example."]);
    for host in OWN.into_iter().chain(FOREIGN) {
        cluster.route(host, host).await;
    }
    cluster.start_all().await;
    other.route("rival", "shop.example").await;

    for _ in 0..STEPS {
        disturb(&mut cluster, &random).await;
        tokio::time::sleep(Duration::from_millis(random.below(12_000))).await;
        check_changes(&cluster, seed);
    }

    repair(&cluster);
    let lost = u8::try_from(random.between(1, 5)).unwrap();
    for number in 1..=MACHINES {
        cluster.drain(number, false).await;
        cluster.start(number).await;
    }
    cluster.cut_power(lost);
    let expected: Vec<_> = (1..MACHINES).filter(|number| *number != lost).collect();

    // The longest proof of a machine that has failed often takes eleven minutes.
    let mut quiet = 0;
    for _ in 0..14 * 6 {
        pass(10).await;
        check_changes(&cluster, seed);
        quiet = if OWN.iter().all(|host| cluster.named(host) == expected) { quiet + 1 } else { 0 };
        if quiet == 4 {
            return;
        }
    }
    panic!(
        "seed {seed}: the records are {:?}, and not {expected:?}",
        OWN.map(|host| cluster.named(host))
    );
}

#[tokio::test(start_paused = true)]
async fn records_are_never_empty_or_foreign_and_end_right() {
    for seed in 0..SEEDS {
        Box::pin(live(seed)).await;
    }
}
