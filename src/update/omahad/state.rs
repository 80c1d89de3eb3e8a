//! Rules and machines, as this server knows them, and the store that it shares with other servers.
//!
//! ```text
//!   store ─▶ mirror ─▶ Known ─▶ checks        rollouts are written before a machine is answered
//!     ▲                  │
//!     └── every 5 s ─────┘ tables of machines with changes
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use jiff::tz::TimeZone;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::omahad::machines::{Machines, table_name};
use crate::omahad::rollout::{self, Check, Outcome, Verdict};
use crate::wire::reboot_windows::{BadWindow, Windows};
use crate::wire::rollout::{Channel, FOLDER, Group, Kind, Rollout};
use base::clock::Clock;
use base::host::{Host, time_zone};
use base::tasks::Tasks;
use rpc::document;
use rpc::keys::{Keys, KeysFailure, Write};
use rpc::mirror::{self, Change};

/// Interval at which changed tables of machines are written.
const WRITE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of attempts to change a rollout that other servers change too.
const ATTEMPTS_MAX: u32 = 10;
/// Number of unknown groups that are reported.
const REPORTS_MAX: usize = 100;

/// Rollout with the index of its last change. Zero if it is not stored.
type Stored = (Rollout, u64);

/// Documents of the store.
#[derive(Debug, Default)]
pub struct Known {
    /// Channels by name.
    pub channels: BTreeMap<String, Channel>,
    /// Groups by name, with their windows.
    pub groups: BTreeMap<String, (Group, Option<Windows>)>,
    /// Rollouts by group.
    rollouts: BTreeMap<String, Stored>,
    /// Machines.
    pub machines: Machines,
    /// `true` once the rules were read. Before that, nobody knows if a group is paused.
    is_read: bool,
    /// Unknown groups that were reported.
    reported: BTreeSet<String>,
}

/// Rules for one machine.
struct Rules {
    channel: Channel,
    group: Group,
    windows: Windows,
    rollout: Stored,
}

/// State of the server.
#[derive(Debug)]
pub struct State {
    keys: Arc<dyn Keys>,
    host: Arc<dyn Host>,
    clock: Arc<dyn Clock>,
    known: Mutex<Known>,
}

impl Known {
    /// Returns the rollout to a group.
    pub fn rollout(&self, group: &str) -> Option<&Rollout> {
        self.rollouts.get(group).map(|(rollout, _)| rollout)
    }

    /// Returns the rules of a group. Without any rules at all, every group receives `offered`.
    fn rules(&mut self, name: &str, offered: Option<&str>) -> Option<Rules> {
        if !self.is_read {
            return None;
        }
        let (group, windows) = self.groups.get(name).cloned().unwrap_or_else(|| {
            let windows = Windows::parse("", "", TimeZone::UTC).ok();
            (Group::default(), windows)
        });
        let channel = if group.channel.is_empty() { name } else { &group.channel };
        let channel = match self.channels.get(channel) {
            Some(channel) => channel.clone(),
            None if self.channels.is_empty() && self.groups.is_empty() => {
                Channel { version: offered?.to_owned(), ..Channel::default() }
            }
            None => {
                if self.reported.len() < REPORTS_MAX && self.reported.insert(name.to_owned()) {
                    warn!(
                        group = name,
                        "machines ask for a group without a channel and get no updates"
                    );
                }
                return None;
            }
        };
        // A window that cannot be understood is closed.
        let rollout = self.rollouts.get(name).cloned().unwrap_or_default();
        Some(Rules { channel, group, windows: windows?, rollout })
    }
}

impl State {
    /// Creates the state, and follows the store with two tasks.
    pub fn start(
        keys: Arc<dyn Keys>,
        host: Arc<dyn Host>,
        clock: Arc<dyn Clock>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let state = Arc::new(Self { keys, host, clock, known: Mutex::default() });
        let changes = mirror::follow(state.keys.clone(), FOLDER, tasks);
        let (reader, writer) = (state.clone(), state.clone());
        tasks.spawn("rules", |stop| async move { reader.read(changes, stop).await });
        tasks.spawn("machines", |stop| async move { writer.write(stop).await });
        state
    }

    /// Returns all documents.
    pub fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn read(&self, mut changes: mpsc::Receiver<Change>, stop: CancellationToken) {
        loop {
            let change = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                change = changes.recv() => change,
            };
            match change {
                None => return,
                Some(Change::Lost { why }) => {
                    warn!(why, "store unavailable; rules stay as they are");
                }
                Some(Change::Changed { path, value, index, .. }) => {
                    self.apply(&path, value.as_deref(), index);
                }
                Some(Change::Listed(snapshot)) => {
                    {
                        let mut known = self.known();
                        known.channels.clear();
                        known.groups.clear();
                        known.rollouts.clear();
                    }
                    for (path, entry) in snapshot.entries {
                        self.apply(&path, Some(&entry.value), entry.modified_index);
                    }
                    self.known().is_read = true;
                }
            }
        }
    }

    fn apply(&self, path: &str, value: Option<&str>, index: u64) {
        let Some((kind, name)) = Kind::parse(path) else { return };
        let mut known = self.known();
        let known = &mut *known;
        match kind {
            Kind::Machines => known.machines.merge(name, value.unwrap_or("{}")),
            Kind::Channel => replace(&mut known.channels, name, parsed(path, value)),
            Kind::Group => {
                let group = parsed(path, value).map(|group: Group| {
                    let windows = windows(&*self.host, &group);
                    if let Err(why) = &windows {
                        warn!(group = name, why, "no updates until its windows are repaired");
                    }
                    (group, windows.ok())
                });
                replace(&mut known.groups, name, group);
            }
            Kind::Rollout => {
                let is_older = known.rollouts.get(name).is_some_and(|(_, ours)| *ours > index);
                if !is_older {
                    let rollout = parsed(path, value).map(|rollout| (rollout, index));
                    replace(&mut known.rollouts, name, rollout);
                }
            }
        }
    }

    /// Writes changed tables until `stop`, and once more then.
    async fn write(&self, stop: CancellationToken) {
        loop {
            let is_last = tokio::select! {
                biased;
                () = stop.cancelled() => true,
                () = tokio::time::sleep(WRITE_INTERVAL) => false,
            };
            let changed = self.known().machines.take_changed(self.clock.now());
            for (table, text) in changed {
                let path = Kind::Machines.path(&table_name(table));
                if let Err(why) = self.keys.put(&path, Write::set(text)).await {
                    debug!(%why, "machines not stored; retrying");
                    self.known().machines.mark(table);
                }
            }
            if is_last {
                return;
            }
        }
    }

    /// Decides about an update check. `offered` is the version without any rules.
    pub async fn check(
        &self,
        group: &str,
        check: Check<'_>,
        offered: Option<&str>,
    ) -> Option<Verdict> {
        for _ in 0..ATTEMPTS_MAX {
            let rules = self.known().rules(group, offered)?;
            let (now, (rollout, index)) = (self.clock.now(), &rules.rollout);
            let policy = (&rules.group, &rules.windows);
            let (verdict, next) = rollout::decide(&rules.channel, policy, rollout, check, now);
            let Some(next) = next else { return Some(verdict) };
            if self.store(group, next, *index).await {
                return Some(verdict);
            }
        }
        None
    }

    /// Records the result of an update, which may stop the group.
    pub async fn learn(&self, group: &str, machine: &str, version: &str, outcome: Outcome<'_>) {
        for _ in 0..ATTEMPTS_MAX {
            let Some(rules) = self.known().rules(group, None) else { return };
            let (rollout, index) = &rules.rollout;
            let about = (machine, version);
            let next = rollout::learn(&rules.channel, &rules.group, rollout, about, outcome);
            let Some(next) = next else { return };
            if !next.halted.is_empty() {
                warn!(group, why = next.halted, "no more updates for this group");
            }
            if self.store(group, next, *index).await {
                return;
            }
        }
    }

    /// Stores a rollout, unless another server has changed it. Returns `false` then.
    async fn store(&self, group: &str, rollout: Rollout, index: u64) -> bool {
        let path = Kind::Rollout.path(group);
        match document::swap(&*self.keys, &path, &rollout, index).await {
            Ok(index) => {
                self.known().rollouts.insert(group.to_owned(), (rollout, index));
                true
            }
            Err(why) => {
                debug!(group, %why, "rollout not stored");
                if let Ok(Some((text, index))) = document::read(&*self.keys, &path).await {
                    self.apply(&path, Some(&text), index);
                }
                false
            }
        }
    }
}

/// Returns the windows of a group, or the reason why there are none.
pub fn windows(host: &dyn Host, group: &Group) -> Result<Windows, String> {
    let [start, length, zone] = &group.window;
    let zone = time_zone::read(host, zone).map_err(|error| error.to_string())?;
    Windows::parse(start, length, zone).map_err(|error| {
        let is_half = error == BadWindow::Half;
        if is_half { "a window needs a start and a length".to_owned() } else { error.to_string() }
    })
}

fn parsed<T: serde::de::DeserializeOwned>(path: &str, value: Option<&str>) -> Option<T> {
    let parsed = serde_json::from_str(value?);
    parsed.inspect_err(|why| warn!(path, %why, "unreadable document; ignored")).ok()
}

fn replace<V>(map: &mut BTreeMap<String, V>, name: &str, value: Option<V>) {
    match value {
        Some(value) => map.insert(name.to_owned(), value),
        None => map.remove(name),
    };
}

/// Changes a document in the store, for the commands of the command line. `change` gets a new one if there is
/// none. Nothing is written if it changes nothing.
pub async fn edit<T>(
    keys: &dyn Keys,
    kind: Kind,
    name: &str,
    change: impl Fn(&mut T),
) -> Result<T, KeysFailure>
where
    T: Clone + Default + PartialEq + serde::Serialize + serde::de::DeserializeOwned,
{
    let path = kind.path(name);
    let mut attempts = 0;
    loop {
        attempts += 1;
        let (text, index) =
            document::read(keys, &path).await?.unwrap_or((String::new(), document::ABSENT));
        let before: T = serde_json::from_str(&text).unwrap_or_default();
        let mut after = before.clone();
        change(&mut after);
        if after == before {
            return Ok(after);
        }
        match document::swap(keys, &path, &after, index).await {
            Ok(_) => return Ok(after),
            Err(failure) if attempts < ATTEMPTS_MAX && failure.is_conflict() => {}
            Err(failure) => return Err(failure),
        }
    }
}
