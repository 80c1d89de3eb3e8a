//! The ring of events in the store, and the limit of their rate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::daemon::registry::WriteResult;
use base::clock::Clock;
use fleet_api::wire::events::{EVENTS_MAX, Event};
use rpc::document;
use rpc::keys::{Keys, Write};

/// Rate of all events. Even a flood needs hours to replace the ring.
const ALL: Rate = Rate { burst: 100, spacing: Duration::from_secs(10) };
/// Units get half of the burst, so that they never crowd out their machine.
const UNITS: Rate = Rate { burst: ALL.burst / 2, ..ALL };
/// Rate of one machine or unit, so that one that flaps does not silence the others.
const EACH: Rate = Rate { burst: 12, spacing: Duration::from_mins(5) };
/// Rate of the events that count the omitted ones. A burst would give each of those one.
const OMISSIONS: Rate = Rate { burst: 1, ..EACH };

#[derive(Debug, Clone, Copy)]
struct Rate {
    /// Number of events that may come at once.
    burst: u32,
    /// Time that each event costs.
    spacing: Duration,
}

impl Rate {
    /// Returns the time at which one more event is paid for, or `None` if the debt is too high.
    fn charge(self, paid_at: Option<Instant>) -> Option<Instant> {
        let now = Instant::now();
        let later = paid_at.map_or(now, |at| at.max(now)) + self.spacing;
        (later <= now + self.spacing * self.burst).then_some(later)
    }
}

/// Writer of the ring.
#[derive(Debug)]
pub(super) struct Journal {
    keys: Arc<dyn Keys>,
    folder: String,
    clock: Arc<dyn Clock>,
    /// Number of the last event.
    number: u64,
    /// Time at which all events so far are paid for.
    paid_at: Option<Instant>,
    /// The same for each source that is in debt.
    sources: BTreeMap<String, Instant>,
    /// Number of events over the limit that no event has mentioned.
    omitted: u64,
    /// Subject of the last of them.
    last_omitted: String,
}

impl Journal {
    pub(super) fn new(keys: Arc<dyn Keys>, folder: String, clock: Arc<dyn Clock>) -> Self {
        Self {
            keys,
            folder,
            clock,
            number: 0,
            paid_at: None,
            sources: BTreeMap::new(),
            omitted: 0,
            last_omitted: String::new(),
        }
    }

    /// Finds the end of the ring, which another leader may have moved.
    pub(super) async fn open(&mut self) -> WriteResult {
        let keys = document::list(&*self.keys, &self.folder).await?;
        let events = Event::sorted(keys.values().filter_map(|node| node.value.as_deref()));
        self.number = events.last().map_or(0, |last| last.number);
        Ok(())
    }

    /// Writes an event, or only counts it if there were too many. `source` is a name that its subject cannot change.
    pub(super) async fn add(&mut self, source: &str, event: Event) -> WriteResult {
        if self.admits(source, &event.kind) {
            return self.write(event).await;
        }
        self.omitted += 1;
        self.last_omitted = event.subject;
        Ok(())
    }

    /// Writes the number of omitted events, as soon as the limit allows.
    pub(super) async fn tell_omissions(&mut self) -> WriteResult {
        if self.omitted > 0 && self.admits("", "events") {
            let text = format!(
                "about {} or others are left out, since too many came: at least {}",
                self.last_omitted, self.omitted
            );
            self.write(Event::new("events", "further events", &text)).await?;
            self.omitted = 0;
        }
        Ok(())
    }

    /// Charges for an event, if its rates allow it.
    fn admits(&mut self, source: &str, kind: &str) -> bool {
        let shared = if matches!(kind, "unit" | "events") { UNITS } else { ALL };
        let Some(paid_at) = shared.charge(self.paid_at) else { return false };
        // Only an admin can change a service.
        if kind != "service" {
            let each = if kind == "events" { OMISSIONS } else { EACH };
            let Some(own) = each.charge(self.sources.get(source).copied()) else { return false };
            self.sources.retain(|_, at| *at > Instant::now());
            self.sources.insert(source.to_owned(), own);
        }
        self.paid_at = Some(paid_at);
        true
    }

    async fn write(&mut self, event: Event) -> WriteResult {
        let number = self.number.saturating_add(1);
        let event = Event { number, time: self.clock.now().as_secs(), ..event };
        let path = format!("{}/{}", self.folder, number % EVENTS_MAX);
        self.keys.put(&path, Write::json(&event)).await?;
        self.number = number;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::clock::SystemClock;
    use store::memory_keys::MemoryKeys;

    async fn stored(journal: &Journal) -> Vec<Event> {
        let keys = document::list(&*journal.keys, &journal.folder).await.unwrap();
        Event::sorted(keys.values().filter_map(|node| node.value.as_deref()))
    }

    #[tokio::test(start_paused = true)]
    async fn events_are_bounded_in_rate_and_number() {
        let keys = Arc::new(MemoryKeys::new(Arc::new(SystemClock)));
        let mut journal = Journal::new(keys.clone(), "/events".into(), Arc::new(SystemClock));
        for (number, kind) in ["unit"; 70].into_iter().chain(["machine"; 15]).enumerate() {
            journal.add(&number.min(70).to_string(), Event::new(kind, "a", "b")).await.unwrap();
        }
        tokio::time::advance(ALL.spacing * 13).await;
        journal.tell_omissions().await.unwrap();

        // The next one waits for its turn.
        tokio::time::advance(ALL.spacing * 2).await;
        journal.add("70", Event::new("machine", "a", "b")).await.unwrap();
        journal.tell_omissions().await.unwrap();
        let events = stored(&journal).await;
        assert_eq!((events.len(), &*events[50].kind), (50 + 12 + 1, "machine"));
        assert!(events[62].text.ends_with("at least 23"), "{:?}", events[62]);

        let mut successor = Journal::new(keys, "/events".into(), Arc::new(SystemClock));
        successor.open().await.unwrap();
        for _ in 0..EVENTS_MAX {
            tokio::time::advance(ALL.spacing).await;
            successor.add("a", Event::new("service", "a", "b")).await.unwrap();
        }
        let numbers: Vec<_> = stored(&successor).await.iter().map(|event| event.number).collect();
        assert_eq!(numbers, (64..64 + EVENTS_MAX).collect::<Vec<_>>());
    }
}
