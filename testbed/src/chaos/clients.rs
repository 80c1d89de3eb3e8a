//! The clients of the site, of the store and of the database, the count of the fenced unit's copies, and the verdicts
//! of `corebox status`.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base::clock::{Clock as _, SystemClock};
use parking_lot::Mutex;

use super::world::{MEMBERS, WORKERS, World};
use crate::error::{LabError, chain};
use crate::operator::Operator;
use crate::{name_servers, wait};

/// Name of the database's client.
pub(super) const DATABASE: &str = "the database";
/// Number of keys and rows. Write N goes to N modulo this, so that the data levels off.
const RING: u64 = 2000;
const REQUEST: Duration = Duration::from_mins(1);
const PAUSE: Duration = Duration::from_millis(250);
/// Time for which a client may fail while `corebox status` names no problem.
const UNNOTICED_MAX: Duration = Duration::from_secs(45);
const STATUS_PAUSE: Duration = Duration::from_secs(2);
const STORE: &str = "the store";

/// Scripts of a client. They get the request's number in `$N`, and the machines in `$MEMBERS` and `$WORKERS`.
struct Scripts {
    name: &'static str,
    request: &'static str,
    /// Prints the numbers that are stored.
    read: Option<&'static str>,
}

const FUNCTIONS: &str =
    "export ETCDCTL_API=3 PGPASSWORD=chaos PGCONNECT_TIMEOUT=2 PGSSLMODE=disable
    sql() { timeout 15 /usr/sbin/chroot postgres psql -h $WORKERS -U chaos -qAtc \"$1\"; }";

static SCRIPTS: [Scripts; 4] = [
    Scripts {
        name: "the site by DNS",
        request: "curl -sSf -m 15 --cacert root.pem --resolve shop.example:443:$(address_of shop.example $N) https://shop.example/",
        read: None,
    },
    Scripts {
        name: "the site",
        // Like a browser, curl tries the next address if it cannot connect.
        request: "curl -sSf -m 15 --cacert root.pem --resolve shop.example:443:$MEMBERS https://shop.example/",
        read: None,
    },
    Scripts {
        name: STORE,
        request: "etcdctl --command-timeout 15s put /chaos/$((N % RING)) $N",
        read: Some("etcdctl get --prefix /chaos/ --print-value-only"),
    },
    Scripts {
        name: DATABASE,
        request: "sql \"CREATE TABLE IF NOT EXISTS ring (k int PRIMARY KEY, n int);
            INSERT INTO ring VALUES ($((N % RING)), $N) ON CONFLICT (k) DO UPDATE SET n = $N\"",
        read: Some("sql 'SELECT n FROM ring'"),
    },
];

#[derive(Debug, Default)]
struct Record {
    sent: u64,
    served: u64,
    /// Last acknowledged number in each place of the ring.
    acknowledged: BTreeMap<u64, u64>,
    /// Those from before the last backup by a command.
    saved: BTreeMap<u64, u64>,
    /// Number of the last request that has succeeded.
    last: u64,
    /// End of the first request that has failed after that one.
    fails_since: Option<Instant>,
}

/// Disturbances that the run itself has caused.
#[derive(Debug, Default)]
pub(super) struct Expected {
    pub is_database_stopped: bool,
    pub lacks_member_since: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Clients {
    operator: Operator,
    numbers: Arc<Mutex<Vec<u8>>>,
    records: [Mutex<Record>; 4],
    failures: Mutex<Vec<(&'static str, String)>>,
    has_run_twice: AtomicBool,
    expected: Mutex<Expected>,
    /// Reason why an "All is well" was wrong.
    false_verdict: Mutex<Option<String>>,
}

impl Clients {
    pub(super) fn of(world: &World) -> Self {
        Self {
            operator: world.operator().clone(),
            numbers: world.numbers.clone(),
            records: Default::default(),
            failures: Mutex::default(),
            has_run_twice: AtomicBool::new(false),
            expected: Mutex::default(),
            false_verdict: Mutex::default(),
        }
    }

    pub(super) fn record_during<T>(&self, work: impl FnOnce() -> T) -> T {
        /// Ends the clients after a panic too.
        struct End<'a>(&'a AtomicBool);
        impl Drop for End<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let is_over = &AtomicBool::new(false);
        let repeat = &|step: &dyn Fn()| {
            while !is_over.load(Ordering::Relaxed) {
                step();
                std::thread::sleep(PAUSE);
            }
        };
        std::thread::scope(|threads| {
            for (scripts, record) in SCRIPTS.iter().zip(&self.records) {
                threads.spawn(move || repeat(&|| self.request(scripts, record)));
            }
            threads.spawn(|| {
                repeat(&|| {
                    self.has_run_twice.fetch_or(fenced_copies() > 1, Ordering::Relaxed);
                });
            });
            threads.spawn(|| repeat(&|| self.judge_status()));
            let _end = End(is_over);
            work()
        })
    }

    fn request(&self, scripts: &Scripts, record: &Mutex<Record>) {
        let number = record.lock().sent + 1;
        record.lock().sent = number;
        let began = Instant::now();
        let why = match self.run(scripts.request, number) {
            Ok(_) => {
                let mut record = record.lock();
                record.acknowledged.insert(number % RING, number);
                record.served += 1;
                (record.last, record.fails_since) = (number, None);
                return;
            }
            Err(LabError::Failed { output, .. }) => output,
            Err(error) => chain(&error),
        };

        let (time, took) = (SystemClock.now().rfc3339(), began.elapsed());
        self.failures.lock().push((scripts.name, format!("at {time}, after {took:.1?}: {why}")));
        record.lock().fails_since.get_or_insert_with(Instant::now);
    }

    /// Notes an "All is well" that was wrong from the start of the command to its end.
    fn judge_status(&self) {
        let asked = Instant::now();
        if self.operator.program("corebox status").run(2 * REQUEST).is_ok() {
            let expected = self.expected.lock();
            let mut clients = SCRIPTS.iter().zip(&self.records);
            let failing = clients.find(|(scripts, record)| {
                let is_late =
                    record.lock().fails_since.is_some_and(|it| it + UNNOTICED_MAX < asked);
                is_late && !(scripts.name == DATABASE && expected.is_database_stopped)
            });

            let lacks_member = expected.lacks_member_since.is_some_and(|since| since < asked);
            let why = failing.map(|(scripts, _)| format!("{} has failed for 45 s", scripts.name));
            if let Some(why) = why.or_else(|| lacks_member.then(|| "a member was off".to_owned())) {
                self.false_verdict.lock().get_or_insert(why);
            }
        }
        std::thread::sleep(STATUS_PAUSE);
    }

    pub(super) fn expect(&self, change: impl FnOnce(&mut Expected)) {
        change(&mut self.expected.lock());
    }

    /// Accepts that a recovery or a restore has lost writes.
    pub(super) fn forget_writes_to_the_store(&self) {
        for (_, record) in SCRIPTS.iter().zip(&self.records).filter(|(it, _)| it.name == STORE) {
            record.lock().acknowledged.clear();
        }
    }

    /// Notes that a backup begins. It and all later ones must have the writes that the database has acknowledged.
    pub(super) fn begin_backup(&self) {
        let mut record = self.of_database().lock();
        record.saved = record.acknowledged.clone();
    }

    /// Accepts that a restore has lost the later ones.
    pub(super) fn return_to_backup(&self) {
        let mut record = self.of_database().lock();
        record.acknowledged = record.saved.clone();
    }

    fn of_database(&self) -> &Mutex<Record> {
        let [.., database] = &self.records;
        database
    }

    fn run(&self, script: &str, number: u64) -> Result<String, LabError> {
        let [members, workers] = [MEMBERS, WORKERS].map(|places| {
            let mut numbers = self.numbers.lock()[places].to_vec();
            numbers.rotate_left((number % 3) as usize);
            crate::hoster::listed(&numbers)
        });
        let variables = format!("N={number} RING={RING} MEMBERS={members} WORKERS={workers}");
        let lookup = name_servers::lookup();
        self.operator.program(&format!("{variables}; {FUNCTIONS}\n{lookup}\n{script}")).run(REQUEST)
    }

    /// Returns the requests that have failed since the last call: their client, and why.
    pub(super) fn take_failures(&self) -> Vec<(&'static str, String)> {
        std::mem::take(&mut *self.failures.lock())
    }

    /// Waits until the fenced unit runs, and each client has had success with each of its three first addresses.
    pub(super) fn all_succeed(&self, limit: Duration) -> Result<(), LabError> {
        let before = self.records.each_ref().map(|record| record.lock().sent);
        wait::until("each client to be served", limit, || {
            for ((scripts, record), before) in SCRIPTS.iter().zip(&self.records).zip(before) {
                let record = record.lock();
                let is_served = |number| record.acknowledged.get(&(number % RING)) == Some(&number);
                if record.last < before + 3 || !(record.last - 2..record.last).all(is_served) {
                    let failures = self.failures.lock();
                    let last = failures.iter().rfind(|(name, _)| *name == scripts.name);
                    return Err(format!("{} is not: {last:?}", scripts.name));
                }
            }
            if fenced_copies() == 0 {
                Err("the fenced unit does not run".to_owned())
            } else {
                Ok(())
            }
        })?;
        Ok(())
    }

    /// Fails if an acknowledged write is lost, the fenced unit has run twice, or `corebox status` has missed a problem.
    pub(super) fn check(&self) -> Result<(), LabError> {
        if let Some(why) = self.false_verdict.lock().take() {
            return Err(LabError::Missing(format!("`corebox status` found nothing, but {why}")));
        }
        if self.has_run_twice.load(Ordering::Relaxed) {
            return Err(LabError::Missing("the fenced unit has run twice".to_owned()));
        }
        for (scripts, record) in SCRIPTS.iter().zip(&self.records) {
            let Some(read) = scripts.read else { continue };
            let acknowledged = record.lock().acknowledged.clone();
            if let Some(number) = first_lost(&acknowledged, &self.run(read, 0)?) {
                return Err(LabError::Missing(format!("{} has lost write {number}", scripts.name)));
            }
        }
        Ok(())
    }
}

impl fmt::Display for Clients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        SCRIPTS.iter().zip(&self.records).try_for_each(|(scripts, record)| {
            let Record { sent, served, .. } = *record.lock();
            writeln!(f, "{} has served {served} of {sent} requests", scripts.name)
        })
    }
}

/// Returns an acknowledged number whose place has neither it nor a later one.
fn first_lost(acknowledged: &BTreeMap<u64, u64>, stored: &str) -> Option<u64> {
    let stored = stored.lines().filter_map(|line| line.parse::<u64>().ok());
    let stored: BTreeMap<_, _> = stored.map(|number| (number % RING, number)).collect();
    let lost = acknowledged.iter().find(|(place, number)| stored.get(place) < Some(number));
    lost.map(|(_, number)| *number)
}

/// Counts the processes of the fenced unit. This host sees those of all nodes, also of one that is cut off.
fn fenced_copies() -> usize {
    let mark = format!("busybox\0sleep\x0099999999.{}\0", std::process::id());
    let is_copy = |path: &_| fs::read(path).is_ok_and(|line| line == mark.as_bytes());
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let found: Vec<_> = processes.map(|it| it.path().join("cmdline")).filter(is_copy).collect();
    // One may have ended during the search, before the next began.
    found.into_iter().filter(is_copy).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_is_lost_unless_its_place_has_it_or_a_later_one() {
        let acknowledged = [(1, RING + 1), (2, 2)].into();
        assert_eq!(first_lost(&acknowledged, "2001\n2002\n"), None);
        assert_eq!(first_lost(&acknowledged, "1\n2\n"), Some(2001));
        assert_eq!(first_lost(&acknowledged, "2001\n"), Some(2));
    }
}
