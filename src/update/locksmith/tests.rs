//! Daemons on machines in memory, with one store.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use jiff::tz::TimeZone;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tracing::instrument::WithSubscriber as _;

use crate::locksmith::RebootLock;
use crate::locksmith::config::{Config, Strategy};
use crate::locksmith::coordinator::Coordinator;
use crate::locksmith::daemon::{Daemon, DaemonError};
use crate::locksmith::machine::Identity;
use crate::locksmith::memory::MemoryMachine;
use crate::locksmith::turn::Turn;
use crate::wire::locksmith::Holder;
use crate::wire::reboot_windows::Windows;
use base::clock::{Clock as _, Timestamp, TokioClock};
use base::random::Random;
use base::tasks::Tasks;
use rpc::wire::settings::Urgency;
use store::memory_keys::MemoryKeys;

const RECORDED: &str = include_str!("../../../testbed/golden/locksmith.txt");
/// A Tuesday, 22:13:20 UTC.
const START: Timestamp = Timestamp::from_secs(1_700_000_000);
const LONG: Duration = Duration::from_hours(8);

/// Store and clock of all machines.
struct Cluster {
    keys: Arc<MemoryKeys>,
    clock: Arc<TokioClock>,
    folder: tempfile::TempDir,
}

impl Cluster {
    fn new() -> Self {
        let clock = Arc::new(TokioClock::starting_at(START));
        let keys = Arc::new(MemoryKeys::new(clock.clone()));
        Self { keys, clock, folder: tempfile::tempdir().unwrap() }
    }

    fn lock(&self) -> RebootLock {
        RebootLock::new(self.keys.clone(), "", Random::seeded(7))
    }

    /// Gives the lock to a machine without a daemon.
    async fn lock_by_hand(&self, id: &str) {
        let holder = Holder { since: START.as_secs(), ttl: Holder::TTL, ..Holder::default() };
        self.lock().lock(id, &holder).await.unwrap();
    }

    /// Returns the time since the start.
    fn time(&self) -> Duration {
        self.clock.now().since(START)
    }

    async fn holders(&self) -> Vec<String> {
        self.lock().read().await.unwrap().holders().to_vec()
    }

    fn daemon(&self, id: &str, boot: u32, version: &str, machine: &MemoryMachine) -> Daemon {
        let windows = Windows::parse("", "", TimeZone::UTC).unwrap();
        Daemon {
            config: Config { strategy: Strategy::EtcdLock, window: None, windows },
            machine: Arc::new(machine.clone()),
            identity: Identity {
                id: id.to_owned(),
                boot_id: format!("{id}-{boot}"),
                version: version.to_owned(),
                ..Identity::default()
            },
            turn: Turn::Store(self.lock(), id.to_owned()),
            clock: self.clock.clone(),
        }
    }

    async fn run(&self, daemon: Daemon) -> Result<(), DaemonError> {
        let path = self.folder.path().join(&daemon.identity.boot_id);
        let mut coordinator = Coordinator::claim(&path, daemon.config.strategy).unwrap();
        daemon.run(&mut coordinator).await
    }

    /// Runs a daemon until the steps are done. It must not end before them.
    async fn during<T>(&self, daemon: Daemon, steps: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            ended = Box::pin(self.run(daemon)) => panic!("{ended:?}"),
            result = steps => result,
        }
    }

    /// Runs the daemon of a machine with 1.0.0 until it reboots.
    async fn until_reboot(&self, id: &str, machine: &MemoryMachine) {
        let daemon = self.daemon(id, 1, "1.0.0", machine);
        self.during(daemon, machine.wait(|state| state.restarts == 1)).await;
    }
}

fn machine(update: Option<&str>) -> MemoryMachine {
    let machine = MemoryMachine::default();
    machine.change(|state| {
        state.is_booted = true;
        state.update = update.map(str::to_owned);
    });
    machine
}

#[tokio::test(start_paused = true)]
async fn machines_restart_one_after_the_other() {
    let cluster = Arc::new(Cluster::new());
    let tasks = Tasks::default();
    let (begun, mut restarts) = tokio::sync::mpsc::channel(3);
    for id in ["a", "b", "c"] {
        let (cluster, begun) = (cluster.clone(), begun.clone());
        tasks.spawn_short(async move {
            let here = machine(Some("2.0.0"));
            cluster.until_reboot(id, &here).await;
            begun.send((id, cluster.holders().await)).await.unwrap();
            sleep(Duration::from_secs(40)).await;
            let here = MemoryMachine::default();
            let run = cluster.run(cluster.daemon(id, 2, "2.0.0", &here));
            let complete = async {
                sleep(Duration::from_secs(20)).await;
                here.change(|state| state.is_booted = true);
                std::future::pending::<()>().await;
            };
            tokio::join!(run, complete).0.unwrap();
        });
    }
    let mut seen = Vec::new();
    for _ in 0..3 {
        let (id, holders) = timeout(LONG, restarts.recv()).await.unwrap().unwrap();
        assert_eq!(holders, [id], "only this machine reboots");
        seen.push(id);
    }
    seen.sort_unstable();
    assert_eq!(seen, ["a", "b", "c"]);
    // Nobody waits for a pause of minutes once the lock is free.
    let took = cluster.time();
    assert!(took < Duration::from_secs(130), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn machine_that_falls_back_stops_the_others() {
    let cluster = Cluster::new();
    cluster.lock().set_max(2).await.unwrap();
    let first = machine(Some("2.0.0"));
    cluster.until_reboot("a", &first).await;
    let back = machine(None);
    back.change(|state| state.failure = "2.0.0: health check web failed".to_owned());
    let other = machine(Some("2.0.0"));
    let both = async {
        let back = cluster.run(cluster.daemon("a", 2, "1.0.0", &back));
        let other = async {
            sleep(Duration::from_secs(1)).await;
            cluster.run(cluster.daemon("b", 1, "1.0.0", &other)).await
        };
        tokio::join!(back, other)
    };
    Box::pin(timeout(LONG, both)).await.unwrap_err();
    assert_eq!(other.state().restarts, 0);
    let holder = cluster.lock().holders().await.unwrap().remove("a").unwrap();
    assert_eq!(holder.problem, "is back with 1.0.0 instead of 2.0.0: health check web failed");
    // After a repair by hand the others go on.
    cluster.lock().unlock("a").await.unwrap();
    cluster.until_reboot("b", &other).await;
}

#[tokio::test(start_paused = true)]
async fn machine_keeps_the_lock_until_it_takes_pods() {
    let (cluster, here) = (Cluster::new(), machine(None));
    cluster.lock_by_hand("a").await;
    here.change(|state| state.no_pods = Some("its kubelet is silent".to_owned()));
    let operator = async {
        sleep(Duration::from_mins(30)).await;
        let holder = cluster.lock().holders().await.unwrap().remove("a").unwrap();
        assert_eq!(holder.problem, "is back, but its kubelet is silent");
        here.change(|state| state.no_pods = None);
        sleep(Duration::from_mins(6)).await;
        assert_eq!(cluster.holders().await, [""; 0]);
    };
    cluster.during(cluster.daemon("a", 2, "1.0.0", &here), operator).await;
}

#[tokio::test(start_paused = true)]
async fn restart_waits_for_everybody() {
    let cluster = Cluster::new();
    let here = machine(Some("2.0.0"));
    here.change(|state| {
        state.inhibitor = Some("backup".to_owned());
        state.hook = Some("/etc/corebox/reboot.d/db".to_owned());
        state.people = 1;
    });
    let mut daemon = cluster.daemon("a", 1, "1.0.0", &here);
    daemon.config.windows = Windows::parse("Wed 03:00", "2h", TimeZone::UTC).unwrap();
    let steps = async {
        let hour = Duration::from_hours(1);
        sleep(4 * hour).await;
        assert!(cluster.holders().await.is_empty(), "outside of the window");
        sleep(hour).await;
        assert!(cluster.holders().await.is_empty(), "a program forbids it");
        here.change(|state| state.inhibitor = None);
        sleep(hour / 4).await;
        assert_eq!(here.state().restarts, 0, "a hook forbids it");
        here.change(|state| (state.hook, state.sick_member) = (None, Some("b".to_owned())));
        sleep(hour / 4).await;
        assert_eq!(here.state().restarts, 0, "the store would lose its quorum");
        here.change(|state| state.sick_member = None);
        here.wait(|state| state.restarts == 1).await;
        cluster.time()
    };
    let took = cluster.during(daemon, steps).await;
    assert!(took < Duration::from_secs(24_400), "{took:?}");
    assert_eq!(cluster.holders().await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn only_the_urgent_version_does_not_wait_for_the_window() {
    let (cluster, here) = (Cluster::new(), machine(Some("2.0.0")));
    let mut daemon = cluster.daemon("a", 1, "1.0.0", &here);
    daemon.config.windows = Windows::parse("Wed 03:00", "2h", TimeZone::UTC).unwrap();
    let restarts_for = async |version: &str, seconds: u64| {
        let until = START.as_secs() + seconds;
        here.change(|state| state.urgency = Urgency { version: version.to_owned(), until });
        sleep(Duration::from_secs(30)).await;
        here.state().restarts
    };

    let steps = async {
        [
            restarts_for("1.5.0", 999).await,
            restarts_for("2.0.0", 10).await,
            restarts_for("2.0.0", 999).await,
        ]
    };
    let restarts = cluster.during(daemon, steps).await;
    assert_eq!(restarts, [0, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn cancelled_update_needs_no_restart() {
    let cluster = Cluster::new();
    cluster.lock_by_hand("b").await;
    let here = machine(Some("2.0.0"));
    let steps = async {
        sleep(Duration::from_mins(20)).await;
        here.change(|state| state.update = None);
        cluster.lock().unlock("b").await.unwrap();
        sleep(LONG).await;
    };
    cluster.during(cluster.daemon("a", 1, "1.0.0", &here), steps).await;
    assert_eq!(here.state().restarts, 0);
    assert_eq!(cluster.holders().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn cancel_gives_a_taken_lock_back() {
    let cluster = Cluster::new();
    let here = machine(Some("2.0.0"));
    here.change(|state| state.people = 1);
    let steps = async {
        sleep(Duration::from_mins(1)).await;
        assert_eq!(cluster.holders().await, ["a"]);
        here.change(|state| state.update = None);
        sleep(LONG).await;
    };
    cluster.during(cluster.daemon("a", 1, "1.0.0", &here), steps).await;
    assert_eq!((here.state().restarts, cluster.holders().await), (0, Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn machine_with_an_incomplete_boot_can_be_updated() {
    let cluster = Cluster::new();
    let here = machine(Some("2.0.0"));
    here.change(|state| state.is_booted = false);
    cluster.lock_by_hand("a").await;
    let steps = async {
        sleep(Duration::from_mins(14)).await;
        assert_eq!((here.state().restarts, cluster.holders().await), (0, vec!["a".to_owned()]));
        here.wait(|state| state.restarts == 1).await;
    };
    cluster.during(cluster.daemon("a", 1, "1.0.0", &here), steps).await;
    assert!(cluster.time() < Duration::from_mins(16), "{:?}", cluster.time());
}

/// Log in memory.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, data: &[u8]) -> std::io::Result<usize> {
        self.0.lock().write(data)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Runs a machine until it has rebooted, and returns the messages of its daemon.
async fn logged(daemon: Daemon, cluster: &Cluster, here: &MemoryMachine) -> Vec<String> {
    // With a single dispatcher, a test on another thread that reaches a log line first turns it off for all.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_writer(move || writer.clone())
        .with_ansi(false)
        .without_time()
        .with_level(false)
        .with_target(false)
        .finish();
    let run = async {
        tokio::select! {
            biased;
            _ = cluster.run(daemon) => {}
            () = async {
                here.wait(|state| state.restarts == 1).await;
                sleep(Duration::from_secs(1)).await;
            } => {}
        }
    };
    run.with_subscriber(subscriber).await;
    let text = String::from_utf8(log.0.lock().clone()).unwrap();
    text.lines().map(|line| line.trim().to_owned()).collect()
}

/// Returns the messages of the recorded daemon in one section. The last one is that of the signal which
/// ended it.
fn recorded(section: &str) -> Vec<String> {
    let text = RECORDED.split(section).nth(1).unwrap();
    let lines = text.lines().skip(1).take_while(|line| !line.starts_with(['$', '#']));
    let messages = lines.filter_map(|line| Some(line.split_once(" | daemon: ")?.1.to_owned()));
    messages.filter(|message| !message.starts_with("Received ")).collect()
}

#[tokio::test(start_paused = true)]
async fn daemon_logs_as_the_recorded_one() {
    let cluster = Cluster::new();
    cluster.lock_by_hand("a").await;
    let here = machine(None);
    let update = here.clone();
    let (log, ()) =
        tokio::join!(logged(cluster.daemon("a", 1, "1.0.0", &here), &cluster, &here), async {
            sleep(Duration::from_secs(6)).await;
            update.change(|state| state.update = Some(String::new()));
        });
    let expected = recorded("Then need-reboot is sent\n");
    assert_eq!(log, expected);

    let cluster = Cluster::new();
    cluster.lock_by_hand("other").await;
    let here = machine(Some(""));
    let log = logged(cluster.daemon("a", 1, "1.0.0", &here), &cluster, &here);
    let unlock = async {
        sleep(Duration::from_secs(4)).await;
        cluster.lock().unlock("other").await.unwrap();
    };
    assert_eq!(tokio::join!(log, unlock).0, recorded("need-reboot is there from the start\n"));
}
