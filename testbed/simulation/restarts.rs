//! Machines that take turns to restart for updates, while the store fails.
//!
//! Never may more of them be away than there are slots. After the repair, each one must get its turn.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::clock::{Timestamp, TokioClock};
use base::host::MemoryHost;
use base::random::Random;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use update::locksmith::RebootLock;
use update::locksmith::config::{Config, Strategy};
use update::locksmith::coordinator::Coordinator;
use update::locksmith::daemon::Daemon;
use update::locksmith::machine::Identity;
use update::locksmith::memory::MemoryMachine;
use update::locksmith::turn::Turn;

use crate::context::ClientContext;

/// Number of machines that may be away.
const SLOTS: i64 = 2;
/// Number of updates that each machine gets.
const UPDATES: u32 = 2;
const CALL_TIMEOUT: Duration = Duration::from_millis(1_200);

/// All machines.
#[derive(Debug)]
pub struct Restarts {
    /// Updates that each machine runs. `None` while it is away.
    machines: Mutex<BTreeMap<u64, Option<u32>>>,
    /// First moment with too many machines away.
    violation: Mutex<Option<String>>,
    folder: tempfile::TempDir,
    /// Ends the daemons.
    pub stop: CancellationToken,
}

impl Restarts {
    /// Creates the state that the machines share.
    ///
    /// # Panics
    ///
    /// If there is no directory for temporary files.
    #[must_use]
    pub fn new() -> Self {
        let folder = tempfile::tempdir().expect("a directory for the coordinators");
        let (machines, violation) = (Mutex::default(), Mutex::default());
        Self { machines, violation, folder, stop: CancellationToken::new() }
    }

    /// Runs one machine through all updates. The first one sets the number of slots.
    ///
    /// # Panics
    ///
    /// If a member's URL is not valid.
    pub async fn work(&self, client: ClientContext, is_first: bool) {
        let keys = Arc::new(client.keys(CALL_TIMEOUT));
        let lock = || RebootLock::new(keys.clone(), "", Random::seeded(client.random.next_u64()));
        while is_first && lock().set_max(SLOTS).await.is_err() {
            client.pause(10, 100).await;
        }
        let number = client.number;
        let id = format!("machine-{number}");
        for boot in 0..=UPDATES {
            self.set(number, Some(boot));
            let machine = MemoryMachine::default();
            machine.change(|state| {
                state.is_booted = true;
                state.update = (boot < UPDATES).then(|| (boot + 1).to_string());
            });
            let identity = Identity {
                id: id.clone(),
                boot_id: format!("{id}-{boot}"),
                version: boot.to_string(),
                ..Identity::default()
            };
            let daemon = Daemon {
                config: Config::read(&MemoryHost::default(), |name| {
                    (name == "REBOOT_STRATEGY").then(|| Strategy::EtcdLock.name().to_owned())
                })
                .expect("the settings are valid"),
                machine: Arc::new(machine.clone()),
                identity,
                turn: Turn::Store(lock(), id.clone()),
                clock: Arc::new(TokioClock::starting_at(Timestamp::from_secs(1_700_000_000))),
            };
            let path = self.folder.path().join(&daemon.identity.boot_id);
            let mut coordinator =
                Coordinator::claim(&path, Strategy::EtcdLock).expect("it is alone in its file");
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                ended = daemon.run(&mut coordinator) => drop(ended),
                _ = machine.wait(|state| state.restarts > 0) => {}
            }
            self.set(number, None);
            client.pause(100, 3_000).await;
        }
    }

    fn set(&self, number: u64, updates: Option<u32>) {
        let mut machines = self.machines.lock();
        machines.insert(number, updates);
        let away: Vec<_> =
            machines.iter().filter(|(_, updates)| updates.is_none()).map(|(id, _)| id).collect();
        if away.len() > usize::try_from(SLOTS).unwrap_or(0) {
            let text = format!("the machines {away:?} restart together");
            self.violation.lock().get_or_insert(text);
        }
    }

    /// Returns the first violation.
    pub fn violation(&self) -> Option<String> {
        self.violation.lock().clone()
    }

    /// Returns `true` if all machines have all updates.
    pub fn are_complete(&self, count: usize) -> bool {
        let machines = self.machines.lock();
        machines.len() == count && machines.values().all(|updates| *updates == Some(UPDATES))
    }
}

impl Default for Restarts {
    fn default() -> Self {
        Self::new()
    }
}
