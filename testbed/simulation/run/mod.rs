//! Runs one seed: a cluster of one, three or five members, its clients, faults, and the checks.
//!
//! A run has two phases. In the first, links break, members lose power, disks fail or slow down,
//! and leadership moves. In the second everything is repaired, and all members must answer and
//! reach the same state.

mod deploys;
mod failovers;
mod faults;
mod fences;
mod losses;
mod outages;
mod outcome;
mod setup;
mod software;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use base::clock::Timestamp;
use base::disk::{DiskSnapshot, MemoryDisk};
use base::random::Random;
use etcd::consensus::{Cluster, Member, Options, Peer, Seams};
use parking_lot::{Mutex, MutexGuard};

use crate::context::ClientContext;
use crate::daemons::Daemons;
use crate::fleet::Fleet;
use crate::guarantees::{self, V3Response, WatchObservation};
use crate::invariants::Invariants;
use crate::linearizability::{V2Response, linearizable};
use crate::net::{SimClock, TurmoilNet};
use crate::permissions::Permissions;
use crate::recorder::Recorder;
use crate::restarts::Restarts;
use crate::run::faults::{LinkFault, PendingCrash};
use crate::run::losses::RecoveringMember;
pub use crate::run::outcome::{Losses, Outcome};
pub use crate::run::setup::{Scenario, Setup};
use crate::run::software::{options, serve};
use crate::v2_client::V2Client;
use crate::v3_client::V3Client;
use crate::watcher::Watcher;

/// Sizes of the cluster, of which the seed picks one. A single member is special: it reads without
/// a quorum round, openraft's ticks are off, and after a start it takes its whole log as committed.
const MEMBERS: [u64; 6] = [3, 3, 3, 5, 5, 1];
/// Numbers of the v2 clients, of the v3 clients, and of the watchers.
const V2_CLIENTS: Range<u64> = 11..13;
const V3_CLIENTS: Range<u64> = 13..15;
const WATCHERS: Range<u64> = 15..17;
/// Number of the client that checks the repaired cluster.
const PROBE: u64 = 20;
/// Number of the first daemon.
const FIRST_DAEMON: u64 = 100;
const PEER_PORT: u16 = 2380;
const CLIENT_PORT: u16 = 2379;
/// Simulated host of a member.
struct Host {
    ip: IpAddr,
    disk: MemoryDisk,
    /// Older copy of the disk.
    copy: Option<DiskSnapshot>,
    clock: Arc<SimClock>,
    /// Options for the next start.
    options: Arc<Mutex<Options>>,
    member: Slot<Member>,
    /// Runtime of the member, which has the simulated time.
    runtime: Slot<tokio::runtime::Handle>,
    /// Error of a failed start.
    failed: Slot<String>,
    /// Time of the next start, in milliseconds; `None` while the host runs.
    down_until: Option<u64>,
    /// Time at which a failed disk operation was first observed, in milliseconds.
    refused_at: Option<u64>,
}

/// Value that a simulated host shares with the simulation.
type Slot<T> = Arc<Mutex<Option<T>>>;

impl Host {
    fn options(&self) -> MutexGuard<'_, Options> {
        self.options.lock()
    }

    fn election_ms(&self) -> u64 {
        self.options().election_ms
    }

    fn failed(&self) -> MutexGuard<'_, Option<String>> {
        self.failed.lock()
    }

    fn member(&self) -> MutexGuard<'_, Option<Member>> {
        self.member.lock()
    }

    /// Returns `true` if the member leads, and has heard from a quorum lately.
    fn leads(&self) -> bool {
        // Outside of its runtime, the member would read the real clock.
        let runtime = self.runtime.lock();
        let _inside = runtime.as_ref().map(tokio::runtime::Handle::enter);
        self.member()
            .as_ref()
            .is_some_and(|member| member.status().is_leader && member.has_leader())
    }
}

pub(crate) fn ip(number: u64) -> IpAddr {
    Ipv4Addr::new(192, 168, 0, u8::try_from(number).unwrap_or(u8::MAX)).into()
}

/// Returns `true` for the address of a client that replaces a member.
pub(crate) fn is_operator(address: IpAddr) -> bool {
    (ip(losses::OPERATORS)..ip(FIRST_DAEMON)).contains(&address)
}

thread_local! {
    /// First panic of this run. The simulator reports only that there was one.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs one seed. A panic is a violation too.
pub fn run(setup: &Setup) -> Outcome {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if turmoil::in_simulation() {
                PANIC.with_borrow_mut(|first| {
                    first.get_or_insert_with(|| info.to_string());
                });
            } else {
                usual(info);
            }
        }));
    });
    PANIC.take();
    align_task_numbers();
    Simulation::new(setup.clone()).run()
}

/// Advances tokio's task ids to the same position in each run.
///
/// The ids increase for the lifetime of the process, and a runtime drops its tasks in an order that
/// depends on the lowest bits of their ids. So they would decide the order in which connections of
/// a crashed member close.
pub(crate) fn align_task_numbers() {
    /// Larger than the number of lists in which a runtime keeps its tasks, and like that a power of
    /// two.
    const PERIOD: u64 = 1 << 10;
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let runtime = runtime.expect("a runtime without I/O and timers always starts");
    let next = || runtime.spawn(async {}).id().to_string().parse::<u64>();
    while !next().expect("a task's number").is_multiple_of(PERIOD) {}
}

struct Simulation {
    setup: Setup,
    random: Random,
    sim: turmoil::Sim<'static>,
    recorder: Arc<Recorder>,
    hosts: BTreeMap<u64, Host>,
    invariants: Invariants,
    stop: Arc<AtomicBool>,
    /// Violation that a client has found.
    client_error: Arc<Mutex<Option<String>>>,
    tick_ms: u64,
    now_ms: u64,
    steps: u64,
    link_fault: LinkFault,
    heal_at: Option<u64>,
    crashes: u64,
    crashes_in_sync: u64,
    disk_errors: u64,
    pending_crash: Option<PendingCrash>,
    recovering: Option<RecoveringMember>,
    losses: Losses,
    latency_ms_max: u64,
    members: u64,
    /// Revision of the v3 keys after the last change of the run; 0 until it is known.
    last: Arc<AtomicI64>,
    daemons: Arc<Daemons>,
    restarts: Arc<Restarts>,
    fleet: Arc<Fleet>,
    permissions: Arc<Permissions>,
}

impl Simulation {
    fn new(setup: Setup) -> Self {
        let random = Random::seeded(setup.seed);
        let members = MEMBERS[usize::try_from(random.below(6)).unwrap_or_default()];
        let tick_ms = [1, 2, 5][usize::try_from(random.below(3)).unwrap_or_default()];
        // The faults of machines last minutes.
        let tick_ms = if setup.machines > 0 { 10 } else { tick_ms };
        let latency_ms_max = setup.latency_ms.unwrap_or_else(|| random.between(1, 20));
        let sim = turmoil::Builder::new()
            .rng_seed(random.next_u64())
            .epoch(std::time::UNIX_EPOCH)
            .tick_duration(Duration::from_millis(tick_ms))
            .simulation_duration(Duration::from_millis(setup.fault_ms + setup.repair_ms + 1_000))
            .min_message_latency(Duration::from_millis(
                setup.latency_ms.unwrap_or_else(|| random.between(0, 1)),
            ))
            .max_message_latency(Duration::from_millis(latency_ms_max))
            .enable_random_order()
            .tcp_capacity(1024)
            .build();
        let mut simulation = Self {
            recorder: Arc::new(Recorder::new(setup.keep_lines)),
            setup,
            random,
            sim,
            hosts: BTreeMap::new(),
            invariants: Invariants::default(),
            stop: Arc::default(),
            client_error: Arc::default(),
            tick_ms,
            now_ms: 0,
            steps: 0,
            link_fault: LinkFault { name: "", at: ip(1), other: ip(1) },
            heal_at: None,
            crashes: 0,
            crashes_in_sync: 0,
            disk_errors: 0,
            pending_crash: None,
            recovering: None,
            losses: Losses::default(),
            latency_ms_max,
            members,
            last: Arc::default(),
            daemons: Arc::default(),
            restarts: Arc::default(),
            fleet: Arc::default(),
            permissions: Arc::default(),
        };
        simulation.add_members();
        simulation.add_clients();
        simulation
    }

    fn add_members(&mut self) {
        let peer = |number| Peer {
            name: format!("m{number}"),
            peer_urls: vec![format!("http://{}:{PEER_PORT}", ip(number))],
        };
        let peers = (1..=self.members).map(peer);
        let cluster = Cluster::new(peers, "sim").expect("any of these numbers makes a cluster");
        for number in 1..=self.members {
            let disk = MemoryDisk::new(self.random.fork(), self.random.between(0, 20));
            let id = cluster.named(&format!("m{number}")).expect("the cluster has this name");
            let options = options(&self.setup, &cluster, id, &self.random);
            let clock = Arc::new(SimClock::starting_at(Timestamp::from_secs(
                1_000_000 + self.random.below(3),
            )));
            let seams = Seams {
                net: Arc::new(TurmoilNet),
                disk: Arc::new(disk.clone()),
                clock: clock.clone(),
                random: Arc::new(self.random.fork()),
            };
            let (member, failed): (Slot<Member>, Slot<String>) = Default::default();
            let (slot, why, stop) = (member.clone(), failed.clone(), self.stop.clone());
            let options = Arc::new(Mutex::new(options));
            let runtime = Slot::default();
            let (next, current) = (options.clone(), runtime.clone());
            self.sim.host(ip(number), move || {
                let (slot, why, stop) = (slot.clone(), why.clone(), stop.clone());
                let options = next.lock().clone();
                let (seams, current) = (seams.clone(), current.clone());
                async move {
                    *current.lock() = Some(tokio::runtime::Handle::current());
                    serve(options, seams, slot, why, stop).await
                }
            });
            let host = Host {
                ip: ip(number),
                disk,
                copy: None,
                clock,
                options,
                member,
                runtime,
                failed,
                down_until: None,
                refused_at: None,
            };
            self.hosts.insert(number, host);
        }
    }

    fn add_clients(&mut self) {
        if self.setup.machines > 0 {
            return self.add_machines();
        }
        if !self.daemon_numbers().is_empty() {
            return self.add_daemons();
        }
        for number in V2_CLIENTS {
            let client = V2Client::new(self.client(number));
            let (stop, error) = (self.stop.clone(), self.client_error.clone());
            self.sim.client(ip(number), async move {
                if let Err(violation) = client.work(&stop).await {
                    *error.lock() = Some(violation);
                }
                Ok(())
            });
        }
        for number in V3_CLIENTS {
            let client = V3Client::new(self.client(number));
            let stop = self.stop.clone();
            self.sim.client(ip(number), async move {
                client.work(&stop).await;
                Ok(())
            });
        }
        for number in WATCHERS {
            let watcher = Watcher::new(self.client(number));
            let last = self.last.clone();
            self.sim.client(ip(number), async move {
                watcher.work(&last).await;
                Ok(())
            });
        }
    }

    fn daemon_numbers(&self) -> Range<u64> {
        let Setup { daemons, restarts, users, machines, .. } = self.setup;
        FIRST_DAEMON..FIRST_DAEMON + daemons + restarts + users + machines
    }

    fn add_daemons(&mut self) {
        for number in self.daemon_numbers() {
            let (client, is_first) = (self.client(number), number == FIRST_DAEMON);
            if number < FIRST_DAEMON + self.setup.daemons {
                let daemons = self.daemons.clone();
                self.sim.client(ip(number), async move {
                    daemons.work(client, is_first).await;
                    Ok(())
                });
            } else if self.setup.users > 0 {
                let permissions = self.permissions.clone();
                let users: Vec<IpAddr> = self.daemon_numbers().map(ip).collect();
                self.sim.client(ip(number), async move {
                    permissions.work(client, ip(number), &users).await;
                    Ok(())
                });
            } else {
                let restarts = self.restarts.clone();
                self.sim.client(ip(number), async move {
                    restarts.work(client, is_first).await;
                    Ok(())
                });
            }
        }
    }

    /// Returns the context of a new client.
    fn client(&self, number: u64) -> ClientContext {
        let url = |number: &u64| (*number, format!("http://{}:{CLIENT_PORT}", ip(*number)));
        ClientContext {
            number,
            urls: self.hosts.keys().map(url).collect(),
            recorder: self.recorder.clone(),
            random: self.random.fork(),
        }
    }

    fn run(mut self) -> Outcome {
        let violation = match catch_unwind(AssertUnwindSafe(|| self.phases())) {
            Ok(result) => result.err(),
            Err(_) => Some(PANIC.take().unwrap_or_else(|| "panic".to_owned())),
        };
        let inner = self.recorder.inner();
        let answered =
            |answer: &V2Response| !matches!(answer, V2Response::Unknown | V2Response::Refused);
        let model = self.invariants.model();
        let observations = inner.watches.iter().flat_map(|watch| &watch.observations);
        let events = |observation: &WatchObservation| match observation {
            WatchObservation::Events { facts, .. } => facts.len(),
            WatchObservation::Asked { .. }
            | WatchObservation::Progress { .. }
            | WatchObservation::Lost { .. } => 0,
        };
        Outcome {
            answered_v3: inner
                .v3_calls
                .iter()
                .filter(|call| call.response != V3Response::Nothing)
                .count(),
            events: observations.map(events).sum(),
            crashes_in_sync: self.crashes_in_sync,
            disk_errors: self.disk_errors,
            installed: self.invariants.installed(),
            compactions: model.compactions.len(),
            decided: self.permissions.check().unwrap_or_default(),
            leases_ended: model.revoked.len(),
            alarms: model.alarms,
            hash: inner.hash,
            steps: self.steps,
            calls: inner.v2_calls.len(),
            answered: inner.v2_calls.iter().filter(|one| answered(&one.response)).count(),
            crashes: self.crashes,
            lost_writes: self.hosts.values().map(|host| host.disk.lost()).sum(),
            losses: self.losses,
            violation,
            lines: inner.lines.clone(),
        }
    }

    fn phases(&mut self) -> Result<(), String> {
        let mut next_fault = self.random.between(200, 1500);
        let pause_max = self.random.between(300, 2500);
        while self.now_ms < self.setup.fault_ms {
            if self.now_ms >= next_fault {
                self.fault();
                next_fault = self.now_ms + self.random.between(20, pause_max);
            }
            self.step()?;
        }
        self.repair();
        self.connect_daemons()?;
        self.finish_restarts()?;
        match self.setup.scenario {
            _ if self.setup.machines == 0 => {}
            Scenario::Outages => self.run_outages()?,
            Scenario::Fence => self.run_fences()?,
            Scenario::Failover => self.run_failovers()?,
        }
        self.permissions.stop.cancel();
        self.probe()?;
        self.check_history()
    }

    /// Runs until the daemons reach each other, and ends them.
    fn connect_daemons(&mut self) -> Result<(), String> {
        let count = usize::try_from(self.setup.daemons).unwrap_or(usize::MAX);
        let deadline = self.now_ms + self.setup.repair_ms;
        while count > 0 && !self.daemons.are_connected(count) {
            self.step()?;
            if self.now_ms > deadline {
                return Err("the daemons do not know each other's subnets".to_owned());
            }
        }
        self.daemons.stop.cancel();
        Ok(())
    }

    /// Runs until all machines have restarted.
    fn finish_restarts(&mut self) -> Result<(), String> {
        let count = usize::try_from(self.setup.restarts).unwrap_or(usize::MAX);
        let deadline = self.now_ms + self.setup.repair_ms;
        while count > 0 && !self.restarts.are_complete(count) {
            self.step()?;
            if self.now_ms > deadline {
                return Err(format!("some machines do not get the lock: {:?}", self.restarts));
            }
        }
        self.restarts.stop.cancel();
        Ok(())
    }

    /// Runs until all members answer with the same state and all watchers have received every
    /// event.
    fn probe(&mut self) -> Result<(), String> {
        let probe = V2Client::new(self.client(PROBE));
        let answered = Arc::new(AtomicBool::new(false));
        let done = answered.clone();
        self.sim.client(ip(PROBE), async move {
            probe.check_all_members().await;
            done.store(true, Ordering::Relaxed);
            Ok(())
        });
        let deadline = self.now_ms + self.setup.repair_ms;
        loop {
            let done = self.step()?;
            let recovered = answered.load(Ordering::Relaxed) && self.have_same_state();
            if recovered {
                let revision = self.invariants.model().revision();
                self.last.store(revision, Ordering::Relaxed);
                if done {
                    return Ok(());
                }
            }
            if self.now_ms > deadline {
                let what = if recovered {
                    "watchers lack events"
                } else {
                    "members differ or do not answer"
                };
                return Err(format!("{what} {} ms after the repair", self.setup.repair_ms));
            }
        }
    }

    /// Checks the history of the whole run.
    fn check_history(&self) -> Result<(), String> {
        let model = self.invariants.model();
        for host in self.hosts.values() {
            let member = host.member();
            let member = member.as_ref().ok_or("a member is down at the end")?;
            if member.status().applied >= model.next() {
                return Err(format!("the checks have not seen entry {}", model.next()));
            }
            if !member.read(|machine| machine == model.machine()) {
                return Err(format!("{} does not have the committed state", host.ip));
            }
        }
        self.permissions.check()?;
        let inner = self.recorder.inner();
        linearizable(&inner.v2_calls)?;
        guarantees::calls(model, &inner.v3_calls)?;
        guarantees::leases(model, &inner.renewals, self.tick_ms)?;
        let last = self.last.load(Ordering::Relaxed);
        inner.watches.iter().try_for_each(|watch| guarantees::watch(model, watch, last))
    }

    /// Advances the simulation by one tick and checks all members. Returns `true` if all clients
    /// are done.
    fn step(&mut self) -> Result<bool, String> {
        let done = self.sim.step().map_err(|error| match PANIC.take() {
            Some(panic) => panic,
            None => error.to_string(),
        })?;
        self.now_ms += self.tick_ms;
        self.steps += 1;
        self.recorder.inner().now_us = u128::from(self.now_ms) * 1000;
        let violation = self.client_error.lock().take();
        let violation = violation.or_else(|| self.daemons.violation());
        let violation = violation.or_else(|| self.restarts.violation());
        if let Some(violation) = violation {
            return Err(violation);
        }
        self.end_refused()?;
        let mut running = Vec::new();
        for (number, host) in &self.hosts {
            let Some(member) = host.member().clone() else { continue };
            // The disk error that stopped this member was just observed; the next step ends its
            // process.
            if member.status().failed.is_some() && host.disk.has_refused() {
                continue;
            }
            if let Some(status) = self.invariants.check(*number, &member, self.now_ms)? {
                self.recorder.note(*number, format_args!("{status}"));
            }
            // A member that has lost its data may lack committed entries until it has recovered.
            if member.has_recovered() {
                running.push(member);
            } else if member.status().is_leader && member.status().term > 1 {
                return Err(format!("member {number} leads before it has recovered"));
            }
        }
        self.invariants.check_quorum(&running, self.members)?;
        self.crash_in_sync();
        self.advance_recovery();
        self.restart_due();
        Ok(done)
    }

    /// Returns `true` if all members have applied the same entries and have no leases left.
    fn have_same_state(&self) -> bool {
        let applied = |host: &Host| {
            let member = host.member();
            let member = member.as_ref()?;
            let leases = member.read(|machine| machine.keys_v3.snapshot().leases().count());
            (leases == 0).then(|| member.status().applied)
        };
        let applied: Vec<_> = self.hosts.values().map(applied).collect();
        applied.iter().all(|one| one.is_some() && *one == applied[0])
    }

    fn all_addresses(&self) -> Vec<IpAddr> {
        let clients = if self.daemon_numbers().is_empty() {
            V2_CLIENTS.chain(V3_CLIENTS).chain(WATCHERS).map(ip).collect::<Vec<_>>()
        } else {
            self.daemon_numbers().map(ip).collect()
        };
        self.hosts.values().map(|host| host.ip).chain(clients).collect()
    }
}
