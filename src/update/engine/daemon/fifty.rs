//! Simulation of fifty machines with engines and locksmiths, an update server, and an operator who acts at random.
//!
//! The seed decides the operator's commands, the outages and the times of the checks. Threads write the slots, so
//! the order within one moment may differ.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;

use futures_util::future::join_all;
use jiff::tz::TimeZone;
use parking_lot::Mutex;

use super::tests::Machine as Hardware;
use super::*;
use crate::cli::omahad::rules::tests::typed;
use crate::engine::install::tests::payload;
use crate::engine::slots::tests::{System, bless, boot};
use crate::locksmith::config::{Config as LockConfig, Strategy};
use crate::locksmith::coordinator::Coordinator;
use crate::locksmith::daemon::Daemon;
use crate::locksmith::machine::{Call, Identity as Holder, Machine, Source, Update};
use crate::locksmith::{RebootLock, turn::Turn};
use crate::omahad::documents::Documents;
use crate::omahad::known::Known;
use crate::omahad::{Store, serve};
use crate::wire::reboot_windows::Windows;
use base::clock::{Timestamp, TokioClock};
use base::disk::Files;
use base::host::MemoryHost;
use base::http::guard::PortSettings;
use base::net::{Address, MemoryNet};
use rpc::wire::settings::Urgency;
use store::memory_keys::MemoryKeys;

const MACHINES: u64 = 50;
const SEEDS: u64 = 3;
const COMMANDS: u32 = 30;
const VERSIONS: [&str; 7] = ["1.0.0", "2.0.0", "3.0.0", "4.0.0", "5.0.0", "6.0.0", LAST];
/// Version whose health check fails.
const BAD: &str = "3.0.0";
/// Version that all must run in the end, and the time that they have.
const LAST: &str = "9.0.0";
const END: Duration = Duration::from_hours(72);

#[derive(Debug)]
struct World {
    net: MemoryNet,
    keys: Arc<MemoryKeys>,
    clock: Arc<TokioClock>,
    store: Store,
    systems: Vec<System>,
    /// Versions that the server has taken back, as long as it answers.
    refused: Mutex<BTreeSet<String>>,
    /// Version of each machine that is not deleted.
    running: Mutex<BTreeMap<u64, &'static str>>,
}

impl World {
    fn lock(&self, seed: u64) -> RebootLock {
        RebootLock::new(self.keys.clone(), "", Random::seeded(seed))
    }

    fn documents(&self) -> Documents {
        Documents::Store(self.keys.clone())
    }

    /// Serves at an address. The packages always come from `127.0.0.2`.
    async fn serve(&self, address: &str, stop: CancellationToken) {
        let (listen, public_url) =
            (Address::Tcp(address.parse().unwrap()), Some("http://127.0.0.2".to_owned()));
        let config = serve::Config {
            listen,
            port: PortSettings::default(),
            public_url,
            poll_interval_seconds: 0,
        };
        let (disk, host) = (Arc::new(Files), Arc::new(MemoryHost::default()));
        let context =
            serve::Context { disk, host, clock: self.clock.clone(), documents: self.documents() };
        serve::run(self.store.clone(), config, context, &self.net, |_| {}, stop).await.unwrap();
    }

    /// Runs a command twice. The second time must change nothing.
    async fn command(&self, line: &str) {
        let mut after = Vec::new();
        for _ in 0..2 {
            typed(line, &self.documents(), &self.store, &*self.clock).await.ok();
            let known = Known::read(&self.documents(), &MemoryHost::default()).await.unwrap();
            let groups: Vec<_> = known.groups.into_values().map(|(group, _)| group).collect();
            after.push((known.channels, groups, known.orders));
        }
        assert_eq!(after[0], after[1], "`{line}` was repeated");
    }

    /// Boots a machine again and again.
    async fn machine(self: &Arc<Self>, number: u64, seed: u64) {
        let hardware = Hardware::new(&self.systems[0]);
        let (id, systems) = (format!("{number:032x}"), self.systems.iter().collect::<Vec<_>>());
        hardware.host.write("/etc/machine-id", id.as_bytes());
        self.running.lock().insert(number, VERSIONS[0]);
        for count in 0.. {
            let mut version = boot(&hardware.disk, &systems);
            while version == BAD {
                version = boot(&hardware.disk, &systems);
            }
            hardware.runs(systems.iter().find(|system| system.version == version).unwrap());
            let seams = Seams {
                clock: self.clock.clone(),
                ..hardware.seams(&self.net, seed + number * 100 + count)
            };
            let running =
                slots(&seams).unwrap().status().unwrap().into_iter().find(|slot| slot.running);
            let kernel = running.unwrap().kernel.unwrap();
            if kernel.tries.is_some() {
                bless(&hardware.disk, kernel);
            }
            match self.running.lock().get_mut(&number) {
                Some(running) => *running = version,
                None => return,
            }
            let (engine, handle) = Engine::new(seams, hardware.paths());
            let restart = CancellationToken::new();
            let windows = Windows::parse("", "", TimeZone::UTC).unwrap();
            let boot_id = count.to_string();
            let daemon = Daemon {
                config: LockConfig { strategy: Strategy::EtcdLock, window: None, windows },
                machine: Arc::new(Booted {
                    world: self.clone(),
                    engine: handle,
                    restart: restart.clone(),
                }),
                identity: Holder {
                    id: id.clone(),
                    boot_id,
                    version: version.to_owned(),
                    hardware: Vec::new(),
                },
                turn: Turn::Store(self.lock(number), id.clone()),
                clock: self.clock.clone(),
            };
            let path = hardware.folder.path().join("coordinator");
            let mut coordinator = Coordinator::claim(&path, Strategy::EtcdLock).unwrap();
            let deleted = async {
                while self.running.lock().contains_key(&number) {
                    sleep(Duration::from_mins(5)).await;
                }
            };
            tokio::select! {
                biased;
                () = deleted => return,
                () = engine.run(restart) => {}
                ended = daemon.run(&mut coordinator) => panic!("{ended:?}"),
            }
            sleep(Duration::from_mins(1)).await;
        }
    }

    /// Gives random commands. The server is away for some minutes before each.
    async fn operate(&self, random: &Random) {
        let mut versions = VERSIONS[1..VERSIONS.len() - 1].iter().cycle();
        for _ in 0..COMMANDS {
            let machine = random.below(MACHINES);
            let line = match random.below(10) {
                0..=2 => format!("promote beta {}", versions.next().unwrap()),
                3 => "rollback beta".to_owned(),
                4 => "revert beta --no-wait".to_owned(),
                5 => "pause beta".to_owned(),
                6 | 7 => "resume beta".to_owned(),
                8 => format!("update {machine:032x} --to 2.0.0 --no-wait"),
                _ => format!("group beta --safe-mode {} --rate 20/1h", random.one_in(2)),
            };
            self.command(&line).await;
            if random.one_in(5) {
                self.running.lock().remove(&machine);
            }
            let stop = CancellationToken::new();
            let while_it_serves = async {
                sleep(Duration::from_secs(10)).await;
                let known = Known::read(&self.documents(), &MemoryHost::default()).await.unwrap();
                *self.refused.lock() = known.channels["beta"].withdrawn.iter().cloned().collect();
                sleep(Duration::from_mins(1 + random.below(90))).await;
                self.refused.lock().clear();
                stop.cancel();
            };
            tokio::join!(biased; self.serve("127.0.0.1:80", stop.clone()), while_it_serves);
            sleep(Duration::from_secs(random.below(300))).await;
        }
    }

    /// Releases the last version, and waits until all machines run it. Only locks of deleted ones get help.
    async fn finish(&self) {
        self.command("resume beta").await;
        self.command(&format!("promote beta {LAST}")).await;
        let until = Instant::now() + END;
        while self.running.lock().values().any(|version| *version != LAST) {
            let list =
                typed("machines", &self.documents(), &self.store, &*self.clock).await.unwrap();
            assert!(Instant::now() < until, "the group waits for ever:\n{list}");
            self.lock(0).unlock_stale(self.clock.now()).await.unwrap();
            sleep(Duration::from_hours(1)).await;
        }
    }
}

/// Machine between a boot and its reboot.
#[derive(Debug)]
struct Booted {
    world: Arc<World>,
    engine: EngineHandle,
    restart: CancellationToken,
}

fn answer<T: Send + 'static>(value: T) -> Call<'static, T> {
    Box::pin(ready(Ok(value)))
}

impl Machine for Booted {
    fn update(&self) -> Call<'_, Update> {
        Box::pin(async {
            let mut status = self.engine.status();
            let status =
                status.wait_for(|status| status.operation == Operation::UpdatedNeedReboot).await;
            Ok(Update { version: status.unwrap().version.clone(), source: Source::Engine })
        })
    }

    fn needs_restart<'a>(&'a self, update: &'a Update, waits_for: &'a str) -> Call<'a, bool> {
        Box::pin(async move {
            self.engine.confirm(waits_for.to_owned()).await.ok();
            let status = self.engine.status().borrow().clone();
            Ok(status.operation == Operation::UpdatedNeedReboot && status.version == update.version)
        })
    }

    fn restart(&self) -> Call<'_, ()> {
        let version = self.engine.status().borrow().version.clone();
        assert!(
            !self.world.refused.lock().contains(&version),
            "{version} boots, but was taken back"
        );
        self.restart.cancel();
        answer(())
    }

    fn prepare(&self) -> Call<'_, ()> {
        Box::pin(async {
            sleep(Duration::from_mins(2)).await;
            Ok(())
        })
    }

    fn urgency(&self) -> Urgency {
        Urgency::default()
    }

    fn booted(&self) -> Call<'_, ()> {
        answer(())
    }

    fn operation(&self) -> Call<'_, String> {
        answer(String::new())
    }

    fn failure(&self) -> Call<'_, String> {
        answer(String::new())
    }

    fn has_store(&self) -> Call<'_, bool> {
        answer(false)
    }

    fn has_network_time(&self) -> bool {
        true
    }

    fn check_inhibitors(&self) -> Call<'_, ()> {
        answer(())
    }

    fn check_members(&self) -> Call<'_, ()> {
        answer(())
    }

    fn tell_people<'a>(&'a self, _message: &'a str) -> Call<'a, usize> {
        answer(0)
    }

    fn resume(&self) -> Call<'_, ()> {
        self.stay()
    }

    fn stay(&self) -> Call<'_, ()> {
        answer(())
    }
}

async fn simulate(seed: u64) {
    let folder = tempfile::tempdir().unwrap();
    let clock = Arc::new(TokioClock::starting_at(Timestamp::from_secs(1_700_000_000)));
    let systems = (1..)
        .zip(VERSIONS)
        .map(|(fill, version)| System::of(version, vec![fill; 8192], &[fill; 8192]));
    let world = Arc::new(World {
        net: MemoryNet::default(),
        keys: Arc::new(MemoryKeys::new(clock.clone())),
        clock,
        store: Store::new(folder.path()),
        systems: systems.collect(),
        refused: Mutex::default(),
        running: Mutex::default(),
    });
    for system in &world.systems {
        world
            .store
            .add((system.version, base::board::Board::Amd64), 0, |out| {
                out.write_all(&payload(system, &[]))
            })
            .unwrap();
    }
    world.lock(0).set_max(3).await.unwrap();
    world.command("promote beta 1.0.0").await;
    let operator = async {
        world.operate(&Random::seeded(seed)).await;
        tokio::select! {
            biased;
            () = world.serve("127.0.0.1:80", CancellationToken::new()) => {}
            () = world.finish() => {}
        }
    };
    tokio::select! {
        biased;
        () = world.serve("127.0.0.2:80", CancellationToken::new()) => unreachable!(),
        _ = join_all((0..MACHINES).map(|number| world.machine(number, seed))) => unreachable!(),
        () = operator => {}
    }
}

#[test]
fn fifty_machines_follow_their_operator() {
    for seed in 0..SEEDS {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(simulate(seed));
    }
}
