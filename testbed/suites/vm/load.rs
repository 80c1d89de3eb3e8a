//! Clients that use a cluster while its machines restart.

use std::net::SocketAddrV4;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use testbed::cluster::Cluster;
use testbed::http;
use testbed::inputs;
use testbed::net::Net;
use testbed::progress::say;
use testbed::view::ClusterView;
use testbed::wait;

use super::{CHANGE, PAGE, THREE, start, submit};

/// Timeout for a page before a client asks another machine, and for a write.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST: Duration = Duration::from_secs(2);
/// Pause between two requests. The store comes first on its machine, so more requests would starve an emulated update.
const INTERVAL: Duration = Duration::from_secs(1);
/// Duration after which a write is slow.
const SLOW: Duration = Duration::from_millis(500);
/// Seconds after which a write has met an outage. Emulated machines that install an update are slow.
const OUTAGE: f64 = 30.0;

/// Directory of the keys that the client writes.
const WRITTEN: &str = "/load";
/// Directory of the reboot lock in the store.
pub(super) const LOCK: &str = "/coreos.com/updateengine/rebootlock";

/// Observations of the clients.
#[derive(Debug, Default)]
pub(super) struct Seen {
    /// Number of requests for the page.
    requests: u32,
    /// Times of those that no machine answered, in seconds since the start.
    unanswered: Vec<f64>,
    /// Number of acknowledged writes.
    writes: u32,
    /// Writes that took long: their ends, and their durations, in seconds.
    slow_writes: Vec<(f64, f64)>,
    /// Machines that held the lock, in this order.
    pub(super) holders: Vec<String>,
    /// Largest number of holders at once.
    holders_max: usize,
}

impl Seen {
    /// Checks that the service and the store had no outage, and that the lock had one holder at a time.
    pub(super) fn check(&self) {
        let worst = self.slow_writes.iter().map(|(_, took)| *took).fold(0.0, f64::max);
        say(&format!("  {} of {} requests unanswered", self.unanswered.len(), self.requests));
        let (slow, writes) = (self.slow_writes.len(), self.writes);
        say(&format!("  {slow} of {writes} writes over {SLOW:?}, the worst of them {worst:.2} s"));
        assert_eq!(self.holders_max, 1, "{self:?}");
        assert!(self.unanswered.is_empty() && worst < OUTAGE, "{self:?}");
    }
}

pub(super) fn pause() {
    let (_timer, never) = mpsc::channel::<()>();
    never.recv_timeout(INTERVAL).ok();
}

pub(super) fn has_page(net: &Net, number: u8, port: u16) -> bool {
    let server = SocketAddrV4::new(Net::address(number), port);
    let answer = http::get(net, server, "/", PAGE_TIMEOUT);
    answer.is_ok_and(|answer| answer.status == 200 && answer.body.contains(PAGE))
}

/// Asks the machines for the page, as the client of a service with two instances, at each port in turn.
fn read_pages(net: &Net, ports: &[u16], stop: &AtomicBool) -> (u32, Vec<f64>) {
    let (mut requests, mut unanswered, mut last) = (0, Vec::new(), 0);
    let begun = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        let port = ports[requests as usize % ports.len()];
        let answers = |number: &usize| has_page(net, THREE[*number % 3], port);
        requests += 1;
        match (last..last + 3).find(answers) {
            Some(number) => last = number % 3,
            None => unanswered.push(begun.elapsed().as_secs_f64()),
        }
        pause();
    }
    (requests, unanswered)
}

/// Writes numbered keys through one machine, and through the next one if it does not answer. Returns the
/// number of acknowledged writes, and the slow ones.
fn write(view: ClusterView<'_>, stop: &AtomicBool) -> (u32, Vec<(f64, f64)>) {
    let (mut slow, mut last, mut number, mut writes) = (Vec::new(), Instant::now(), 0, 0);
    let begun = last;
    while !stop.load(Ordering::Relaxed) {
        let store = view.store(THREE[number % 3]).within(REQUEST);
        if store.set(&format!("{WRITTEN}/{writes}"), "1").is_ok() {
            writes += 1;
            if last.elapsed() > SLOW {
                slow.push((begun.elapsed().as_secs_f64(), last.elapsed().as_secs_f64()));
            }
            pause();
            last = Instant::now();
        } else {
            number += 1;
        }
    }
    // A write that never succeeded is as slow as its wait.
    slow.extend(
        (last.elapsed() > SLOW)
            .then(|| (begun.elapsed().as_secs_f64(), last.elapsed().as_secs_f64())),
    );
    (writes, slow)
}

/// Records the holders of the lock.
fn watch_lock(view: ClusterView<'_>, stop: &AtomicBool) -> (Vec<String>, usize) {
    let (mut holders, mut most) = (Vec::<String>::new(), 0);
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        let store = view.store(THREE[number % 3]).within(REQUEST);
        let Ok(semaphore) = store.value(&format!("{LOCK}/semaphore")) else {
            number += 1;
            continue;
        };
        let semaphore: serde_json::Value = serde_json::from_str(&semaphore).unwrap();
        let now = semaphore["holders"].as_array().cloned().unwrap_or_default();
        most = most.max(now.len());
        for id in now.iter().filter_map(|id| id.as_str()) {
            if holders.last().is_none_or(|last| last != id) {
                holders.push(id.to_owned());
            }
        }
        pause();
    }
    (holders, most)
}

/// Runs `work` while clients use the cluster. Afterwards each member must have all acknowledged writes.
pub(super) fn under_load(cluster: &Cluster, ports: &[u16], work: impl FnOnce()) -> Seen {
    let stop = AtomicBool::new(false);
    let (net, view) = (cluster.net(), cluster.view());
    let seen = std::thread::scope(|scope| {
        let pages = scope.spawn(|| read_pages(net, ports, &stop));
        let writes = scope.spawn(|| write(view, &stop));
        let lock = scope.spawn(|| watch_lock(view, &stop));
        let worked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        stop.store(true, Ordering::Relaxed);
        let ((requests, unanswered), (writes, slow_writes)) =
            (pages.join().unwrap(), writes.join().unwrap());
        let (holders, holders_max) = lock.join().unwrap();
        worked.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Seen { requests, unanswered, writes, slow_writes, holders, holders_max }
    });
    for number in THREE {
        let kept =
            wait::until("the written keys", CHANGE, || view.store(number).below(WRITTEN)).unwrap();
        let lost = (0..seen.writes).find(|write| !kept.contains_key(&format!("{WRITTEN}/{write}")));
        assert_eq!(lost, None, "node{number} has lost a write");
    }
    seen
}

/// Starts a service with two instances, and waits until both serve.
pub(super) fn start_service(cluster: &Cluster) {
    submit(cluster, inputs::EXAMPLE);
    start(cluster, &["example@1.service", "example@2.service"]);
    wait::until("two machines to serve the page", CHANGE, || {
        let count = THREE.into_iter().filter(|number| has_page(cluster.net(), *number, 80)).count();
        if count == 2 { Ok(()) } else { Err(format!("{count} do")) }
    })
    .unwrap();
}
