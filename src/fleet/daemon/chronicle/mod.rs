//! The leader writes the events of the cluster.
//!
//! ```text
//!   registry, members, certificates ─▶ facts ─▶ compared with the stored ones ─▶ sentences ─┬─▶ journal ─▶ store
//!   decisions of the engine ─────────▶ moves ───────────────────────────────────────────────┤
//!   notices of the store and of the owner's commands ───────────────────────────────────────┘
//! ```
//! An event is written before its fact. So a new leader tells what has happened while there was none, and at worst
//! repeats one event. There is one writer, so the limits need no coordination, and no worker has a right to write.
//!
//! **Not here:** the readers, which are in the crate `status`.

mod facts;
mod journal;
mod moves;
mod sentences;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::daemon::chronicle::facts::Facts;
use crate::daemon::chronicle::journal::Journal;
use crate::daemon::chronicle::moves::Moves;
use crate::daemon::engine::schedule::Decision;
use crate::daemon::registry::RegistryClient;
use base::clock::Clock;
use base::tasks::Tasks;
use base::url::Url;
use fleet_api::wire::events::{Attendance, Event, Fact, printable};
use rpc::document;
use rpc::keys::{KeysFailure, Write};
use rpc::members_http::MembersClient;
use rpc::mirror::{self, Change, Values};
use rpc::wire::prefixes::CERTIFICATES;
use rpc::wire::settings::{NOTICES, Notice};

/// Decisions that wait for a round. More than these would exceed the rate of events anyway.
pub const DECISIONS_MAX: usize = 4_096;
/// Longest time between two rounds, and between two looks at the members.
const INTERVAL: Duration = Duration::from_secs(2);
/// Shortest time between two rounds, and the further time for each state, since a round reads all.
const PAUSE: Duration = Duration::from_millis(200);
const PAUSE_PER_STATE: Duration = Duration::from_micros(50);
/// Facts that one round writes.
const WRITES_MAX: usize = 64;
/// Time for which a machine that has left is remembered. A lost one stays until somebody has dealt with it.
const ABSENCE_TTL: Duration = Duration::from_hours(24);
/// Time after which the facts are read again, since some expire.
const READ_INTERVAL: Duration = Duration::from_mins(10);

/// Facts from another source than the registry; `None` while it has not answered.
type Outside = watch::Sender<Option<Facts>>;

/// Writer of events on one machine.
#[derive(Debug)]
pub struct Chronicler {
    pub machine: String,
    pub registry: RegistryClient,
    pub clock: Arc<dyn Clock>,
    /// Client and endpoints for the list of members; `None` for a store without one.
    pub members: Option<(MembersClient, Vec<Url>)>,
}

impl Chronicler {
    /// Writes events while this machine is the leader. Never returns.
    pub async fn run(self, mut decisions: mpsc::Receiver<Decision>, tasks: Tasks) {
        let (view, mut moves) = (self.registry.view(), Moves::default());
        let mut journal =
            Journal::new(self.registry.keys(), self.registry.paths().events(), self.clock.clone());
        loop {
            while !view.is_led_by(&self.machine) {
                sleep(INTERVAL / 4).await;
            }
            let term = tasks.child();
            let _ends = term.stopping().drop_guard();
            let (members, certificates) = (Outside::default(), Outside::default());
            let changes = mirror::follow(self.registry.keys(), CERTIFICATES, &term);
            let notices = mirror::follow(self.registry.keys(), NOTICES, &term);
            let outside = [&members, &certificates];
            let rounds = self.rounds(&mut journal, &mut moves, &mut decisions, outside, notices);
            let ended = tokio::select! {
                biased;
                ended = rounds => ended,
                never = self.follow_members(&members) => match never {},
                () = follow_certificates(changes, &certificates) => Ok(()),
            };
            if let Err(failure) = ended {
                tracing::debug!(why = %failure, "events not written; retrying");
            }
            sleep(INTERVAL).await;
        }
    }

    /// Writes events until this machine no longer leads, or a write fails.
    async fn rounds(
        &self,
        journal: &mut Journal,
        moves: &mut Moves,
        decisions: &mut mpsc::Receiver<Decision>,
        [members, certificates]: [&Outside; 2],
        mut notices: mpsc::Receiver<Change>,
    ) -> Result<(), KeysFailure> {
        let view = self.registry.view();
        let mut triggers = view.triggers();
        journal.open().await?;
        let (mut known, mut read_at) = (self.read().await?, tokio::time::Instant::now());
        while view.is_led_by(&self.machine) {
            let mut current = view.read(|cluster| facts::of_registry(cluster, &known));
            for (prefix, source) in [(facts::MEMBER, members), (facts::CERTIFICATE, certificates)] {
                // No answer is not the same as no facts.
                let unchanged = || facts::with_prefix(&known, prefix);
                current.extend(source.borrow().clone().unwrap_or_else(unchanged));
            }
            if std::iter::from_fn(|| notices.try_recv().ok()).filter(brings_keys).count() > 0 {
                self.tell_notices(journal).await?;
            }
            self.tell(journal, &mut known, &current).await?;
            let decided = std::iter::from_fn(|| decisions.try_recv().ok());
            for event in view.read(|cluster| moves.events(decided, cluster, &known)) {
                journal.add(&event.subject.clone(), event).await?;
            }
            journal.tell_omissions().await?;
            let states = view.read(|cluster| u32::try_from(cluster.state_count()).unwrap_or(0));
            sleep(PAUSE + PAUSE_PER_STATE * states).await;
            if known == current {
                timeout(INTERVAL, triggers.changed()).await.ok();
            }
            if read_at.elapsed() >= READ_INTERVAL {
                (known, read_at) = (self.read().await?, tokio::time::Instant::now());
            }
        }
        Ok(())
    }

    async fn read(&self) -> Result<Facts, KeysFailure> {
        document::all_parsed(&*self.registry.keys(), &self.registry.paths().facts()).await
    }

    /// Makes events of the notices, and removes them.
    async fn tell_notices(&self, journal: &mut Journal) -> Result<(), KeysFailure> {
        let keys = self.registry.keys();
        for (name, node) in document::list(&*keys, NOTICES).await? {
            if let Ok(notice) = serde_json::from_str(&node.value.unwrap_or_default()) {
                let Notice { kind, subject, text, is_warning } = notice;
                let event = Event { is_warning, ..Event::new(&printable(&kind), &subject, &text) };
                journal.add(&name, event).await?;
            }
            document::remove(&*keys, &node.key).await?;
        }
        Ok(())
    }

    /// Writes the events of some facts that differ, and then these facts.
    async fn tell(
        &self,
        journal: &mut Journal,
        known: &mut Facts,
        current: &Facts,
    ) -> Result<(), KeysFailure> {
        let (keys, folder) = (self.registry.keys(), self.registry.paths().facts());
        let names = known.keys().chain(current.keys());
        let names: BTreeSet<_> =
            names.filter(|name| known.get(*name) != current.get(*name)).cloned().collect();
        for name in names.into_iter().take(WRITES_MAX) {
            let (before, after) = (known.get(&name), current.get(&name));
            let view = self.registry.view();
            let events = view.read(|cluster| sentences::events(before, after, cluster, known));
            let is_told = after.is_some() || !before.is_some_and(|it| facts::has_heir(it, current));
            for event in events.into_iter().filter(|_| is_told) {
                journal.add(&name, event).await?;
            }
            let path = format!("{folder}/{name}");
            let Some(fact) = after else {
                document::remove(&*keys, &path).await?;
                known.remove(&name);
                continue;
            };
            let has_left =
                matches!(fact, Fact::Machine(machine) if machine.attendance == Attendance::Left);
            let write = Write::json(&fact);
            keys.put(&path, Write { ttl: has_left.then_some(ABSENCE_TTL), ..write }).await?;
            known.insert(name, fact.clone());
        }
        Ok(())
    }

    async fn follow_members(&self, found: &Outside) -> ! {
        let Some((client, endpoints)) = &self.members else { std::future::pending().await };
        loop {
            let listed = client.list(endpoints).await.ok().filter(|all| !all.is_empty());
            found.send_replace(listed.map(facts::of_members));
            sleep(INTERVAL).await;
        }
    }
}

fn brings_keys(change: &Change) -> bool {
    match change {
        Change::Listed(all) => !all.entries.is_empty(),
        Change::Changed { value, .. } => value.is_some(),
        Change::Lost { .. } => false,
    }
}

async fn follow_certificates(mut changes: mpsc::Receiver<Change>, found: &Outside) {
    let mut records = Values::default();
    while let Some(change) = changes.recv().await {
        records.apply(change);
        // All records are parsed, so changes that come together count as one.
        if records.is_listed && changes.is_empty() {
            found.send_replace(Some(records.all().filter_map(facts::of_certificate).collect()));
        }
    }
}
