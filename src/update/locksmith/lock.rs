//! The lock that machines hold while they reboot, in the store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::wire::locksmith::{self, Holder};
use base::clock::Timestamp;
use base::exit::Hint;
use base::random::Random;
use rpc::document;
use rpc::keys::{Delete, Expect, Keys, KeysFailure, Read, Write, leaves};
use rpc::wire::keys_v2::Code;
use rpc::wire::report::Report;
use rpc::wire::semaphore::{Refusal, Semaphore};
use rpc::wire::trust::REPORTS;

/// Number of attempts to change a semaphore that others change too.
const ATTEMPTS_MAX: u32 = 20;
/// Longest pause between two attempts, in milliseconds.
const PAUSE_MS_MAX: u64 = 50;
/// Time to live of the key that asks the store for its time, and the difference that is allowed.
const CLOCK_TTL: Duration = Duration::from_mins(1);
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_mins(5);

/// Failed call.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error(transparent)]
    Store(#[from] KeysFailure),
    /// The semaphore does not allow it.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Somebody has written something else.
    #[error("`{path}` has no valid semaphore")]
    Invalid {
        /// Its key.
        path: String,
        source: serde_json::Error,
    },
    /// Others were always faster.
    #[error("too many others change the semaphore")]
    Busy,
    /// Another machine holds a slot and did not return well.
    #[error("no machine may reboot: {id} {why}")]
    Stopped { id: String, why: String },
    #[error("another machine with the id {0} has the lock")]
    Clone(String),
    /// The clock of this machine is wrong, or that of the store.
    #[error("the clocks of this machine and of the store differ by {0:?}")]
    Clock(Duration),
}

impl LockError {
    /// Returns the error of an unlock, unless the machine had no slot.
    pub fn unless_free(self) -> Result<(), Self> {
        if matches!(self, Self::Refused(Refusal::NoHolder)) { Ok(()) } else { Err(self) }
    }
}

impl Hint for LockError {
    fn hint(&self) -> Option<String> {
        let Self::Stopped { id, .. } = self else { return None };
        Some(format!("repair that machine, then free its slot with `locksmithctl unlock {id}`"))
    }
}

/// The lock of one group of machines.
#[derive(Debug)]
pub struct RebootLock {
    keys: Arc<dyn Keys>,
    folder: String,
    random: Random,
}

impl RebootLock {
    /// Creates a client for the lock of a group; an empty name is that of the default group.
    pub fn new(keys: Arc<dyn Keys>, group: &str, random: Random) -> Self {
        Self { keys, folder: locksmith::folder(group), random }
    }

    fn path(&self) -> String {
        format!("{}/semaphore", self.folder)
    }

    /// Reads the semaphore. The first call creates it, as the original does.
    pub async fn read(&self) -> Result<Semaphore, LockError> {
        self.read_at().await.map(|(semaphore, _)| semaphore)
    }

    /// Reads the semaphore and the index of its last change.
    async fn read_at(&self) -> Result<(Semaphore, u64), LockError> {
        let path = self.path();
        for _ in 0..ATTEMPTS_MAX {
            if let Some((text, index)) = document::read(&*self.keys, &path).await? {
                let semaphore = serde_json::from_str(&text);
                return Ok((
                    semaphore.map_err(|source| LockError::Invalid { path, source })?,
                    index,
                ));
            }
            match document::swap(&*self.keys, &path, &Semaphore::new(), document::ABSENT).await {
                Err(failure) if !failure.is_conflict() => return Err(failure.into()),
                Ok(_) | Err(_) => {}
            }
        }
        Err(LockError::Busy)
    }

    /// Changes the semaphore as it is at that moment.
    async fn change<T>(
        &self,
        change: impl Fn(&mut Semaphore) -> Result<T, Refusal>,
    ) -> Result<T, LockError> {
        for _ in 0..ATTEMPTS_MAX {
            let (before, index) = self.read_at().await?;
            let mut after = before.clone();
            let result = change(&mut after)?;
            if after == before {
                return Ok(result);
            }
            match document::swap(&*self.keys, &self.path(), &after, index).await {
                Ok(_) => return Ok(result),
                Err(failure) if failure.is_conflict() => {}
                Err(failure) => return Err(failure.into()),
            }
            sleep(Duration::from_millis(self.random.below(PAUSE_MS_MAX))).await;
        }
        Err(LockError::Busy)
    }

    /// Gives a slot to a machine. One that has a slot keeps it.
    ///
    /// Nobody else gets one while a holder is overdue, or is back without its update. Such a holder loses its slot
    /// to a machine that reboots for another version.
    pub async fn lock(&self, id: &str, holder: &Holder) -> Result<(), LockError> {
        let (now, path) = (Timestamp::from_secs(holder.since), self.holder_path(id));
        let (text, index) =
            if id.is_empty() { None } else { document::read(&*self.keys, &path).await? }
                .unwrap_or_default();
        let is_new = !self.read().await?.holds(id);
        if is_new {
            self.release_outdated(&holder.version_after).await?;
            self.check_holders(now).await?;
        } else if serde_json::from_str(&text)
            .is_ok_and(|other: Holder| other.is_clone_of(&holder.hardware))
        {
            return Err(LockError::Clone(id.to_owned()));
        }
        self.change(|semaphore| semaphore.lock(id)).await?;
        // Of two clones that ask at once, one writes this.
        match document::swap(&*self.keys, &path, holder, index).await {
            Err(failure) if failure.is_conflict() => return Err(LockError::Busy),
            swapped => swapped?,
        };
        if is_new && let Err(error) = self.check_holders(now).await {
            // A holder has come back in the meantime.
            self.unlock(id).await?;
            return Err(error);
        }
        Ok(())
    }

    /// Takes the slots of machines that have left another version than `wanted`.
    async fn release_outdated(&self, wanted: &str) -> Result<(), LockError> {
        for (id, holder) in self.holders().await? {
            if !holder.problem.is_empty() && !wanted.is_empty() && holder.version_after != wanted {
                self.unlock(&id).await.or_else(LockError::unless_free)?;
            }
        }
        Ok(())
    }

    /// Returns `true` if somebody has used this lock.
    pub async fn exists(&self) -> Result<bool, LockError> {
        Ok(document::read(&*self.keys, &self.path()).await?.is_some())
    }

    /// Writes why a machine holds its slot.
    pub async fn describe(&self, id: &str, holder: &Holder) -> Result<(), LockError> {
        self.keys.put(&self.holder_path(id), Write::set(json(holder))).await?;
        Ok(())
    }

    /// Returns an error if a holder must be repaired before others reboot.
    async fn check_holders(&self, now: Timestamp) -> Result<(), LockError> {
        let known = self.holders().await?;
        for id in self.read().await?.holders() {
            if let Some(why) = known.get(id).and_then(|holder| holder.trouble(now)) {
                return Err(LockError::Stopped { id: id.clone(), why });
            }
        }
        Ok(())
    }

    /// Returns an error if the time of the store is another one. Windows need the right time.
    pub async fn check_clock(&self, now: Timestamp) -> Result<(), LockError> {
        let write = Write::set("").with_ttl(CLOCK_TTL);
        let answer = self.keys.put(&format!("{}/clock", self.folder), write).await?;
        let expiration = answer.event.node.and_then(|node| node.expiration);
        let Some(theirs) = expiration.and_then(|text| text.parse::<jiff::Timestamp>().ok()) else {
            return Ok(());
        };
        let theirs = Timestamp::from_secs(u64::try_from(theirs.as_second()).unwrap_or(0));
        let ours = now.plus(CLOCK_TTL);
        let difference = theirs.since(ours).max(ours.since(theirs));
        if difference > CLOCK_DIFFERENCE_MAX {
            return Err(LockError::Clock(Duration::from_secs(difference.as_secs())));
        }
        Ok(())
    }

    /// Waits until somebody changes the lock, or the store cannot be watched.
    pub async fn changed(&self, after: u64) {
        // A watch that fails at once must not make its caller busy, so this is only a hint to try again.
        if self.keys.watch(&self.path(), after).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns the index of the last change of the semaphore.
    pub async fn index(&self) -> Result<u64, LockError> {
        self.read_at().await.map(|(_, index)| index)
    }

    /// Takes the slot of a machine.
    pub async fn unlock(&self, id: &str) -> Result<(), LockError> {
        self.change(|semaphore| semaphore.unlock(id)).await?;
        let one = Delete { recursive: false, dir: false, expect: Expect::Anything };
        match self.keys.delete(&self.holder_path(id), one).await {
            // Machines with the original have no such key.
            Ok(_) | Err(KeysFailure::Refused(_)) => Ok(()),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Like [`Self::unlock`], but in a secured cluster it also takes the hostname or the address of one machine.
    pub async fn unlock_named(&self, typed: &str) -> Result<(), LockError> {
        let unlocked = self.unlock(typed).await;
        if !matches!(unlocked, Err(LockError::Refused(Refusal::NoHolder))) || typed.is_empty() {
            return unlocked;
        }

        let is_named = |report: Report| {
            report.hostname == typed || typed.parse().is_ok_and(|it| report.addresses.contains(&it))
        };
        let mut reports = document::list(&*self.keys, REPORTS).await.unwrap_or_default();
        reports.retain(|_, node| {
            serde_json::from_str(node.value.as_deref().unwrap_or_default()).is_ok_and(is_named)
        });
        match reports.pop_first() {
            Some((id, _)) if reports.is_empty() => self.unlock(&id).await,
            Some(_) | None => unlocked,
        }
    }

    /// Sets the number of slots, and returns the old one.
    pub async fn set_max(&self, max: i64) -> Result<i64, LockError> {
        self.change(|semaphore| Ok(semaphore.set_max(max))).await
    }

    /// Returns what is known of the holders. Machines with the original tell nothing.
    pub async fn holders(&self) -> Result<BTreeMap<String, Holder>, LockError> {
        let all = Read { recursive: true, sorted: true, quorum: true };
        let found = match self.keys.get(&format!("{}/holders", self.folder), all).await {
            Err(failure) if failure.is(Code::KeyNotFound) => return Ok(BTreeMap::new()),
            found => found?,
        };
        let folder = found.event.node.unwrap_or_default();
        let holder = |(key, value): (&str, &str)| {
            Some((locksmith::id_of(key), serde_json::from_str(value).ok()?))
        };
        Ok(leaves(&folder).into_iter().filter_map(holder).collect())
    }

    /// Takes the slots of machines that should be back since long, and returns their ids.
    pub async fn unlock_stale(&self, now: Timestamp) -> Result<Vec<String>, LockError> {
        let known = self.holders().await?;
        let mut freed = Vec::new();
        for id in self.read().await?.holders() {
            if known.get(id).is_some_and(|holder| holder.is_stale(now)) {
                self.unlock(id).await?;
                freed.push(id.clone());
            }
        }
        Ok(freed)
    }

    fn holder_path(&self, id: &str) -> String {
        format!("{}/holders/{}", self.folder, locksmith::key_of(id))
    }
}

fn json(document: &impl serde::Serialize) -> String {
    serde_json::to_string(document).expect("the keys are strings")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use futures_util::future::join_all;

    use super::*;
    use base::clock::ManualClock;
    use store::memory_keys::MemoryKeys;

    const NOW: Timestamp = Timestamp::from_secs(1_700_000_000);

    fn lock_in(keys: &Arc<MemoryKeys>, seed: u64) -> RebootLock {
        RebootLock::new(keys.clone(), "", Random::seeded(seed))
    }

    fn store() -> Arc<MemoryKeys> {
        Arc::new(MemoryKeys::new(Arc::new(ManualClock::at(NOW))))
    }

    #[tokio::test(start_paused = true)]
    async fn of_many_at_once_only_as_many_get_the_lock_as_there_are_slots() {
        let keys = store();
        lock_in(&keys, 0).set_max(7).await.unwrap();
        let machines = (1..=20).map(|number| {
            let lock = lock_in(&keys, number);
            async move { lock.lock(&format!("m{number}"), &Holder::default()).await }
        });
        let outcomes = join_all(machines).await;
        assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), 7, "{outcomes:?}");
        let lock = lock_in(&keys, 0);
        let semaphore = lock.read().await.unwrap();
        assert_eq!((semaphore.available, semaphore.holders().len()), (0, 7));
        join_all(semaphore.holders().iter().map(|id| lock.unlock(id))).await;
        assert_eq!(lock.read().await.unwrap().available, 7);
        assert!(lock.holders().await.unwrap().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn lock_whose_answer_was_lost_can_be_taken_again() {
        let keys = store();
        let lock = lock_in(&keys, 0);
        lock.read().await.unwrap();
        keys.drop_responses(1);
        let failure = lock.lock("a", &Holder::default()).await.unwrap_err();
        assert_matches!(failure, LockError::Store(KeysFailure::Unknown { .. }), "{failure}");
        lock.lock("a", &Holder::default()).await.unwrap();
        assert_eq!(lock.read().await.unwrap().holders(), ["a"]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_stale_holders_lose_their_slot() {
        let lock = lock_in(&store(), 0);
        lock.set_max(3).await.unwrap();
        let since = |since| Holder { since, ttl: 60, ..Holder::default() };
        lock.lock("back soon", &since(1_699_999_990)).await.unwrap();
        lock.lock("gone", &since(1_699_990_000)).await.unwrap();
        lock.change(|semaphore| semaphore.lock("original")).await.unwrap();
        assert_eq!(lock.unlock_stale(NOW).await.unwrap(), ["gone"]);
        assert_eq!(lock.read().await.unwrap().holders(), ["back soon", "original"]);
    }

    #[tokio::test(start_paused = true)]
    async fn bad_holder_stops_the_others() {
        let lock = lock_in(&store(), 0);
        lock.set_max(3).await.unwrap();
        let holder = |since| Holder { since, ttl: 3600, ..Holder::default() };
        let now = NOW.as_secs();
        lock.lock("a", &holder(now)).await.unwrap();
        lock.lock("b", &holder(now + 3601)).await.unwrap_err();
        lock.lock("a", &holder(now + 3601)).await.expect("it may reboot again");
        lock.lock("b", &holder(now)).await.unwrap();
        let problem = "is back with 1.0.0 instead of 2.0.0".to_owned();
        lock.describe("a", &Holder { problem, ..holder(now) }).await.unwrap();
        let stopped = lock.lock("c", &holder(now)).await.unwrap_err();
        let expected = "no machine may reboot: a is back with 1.0.0 instead of 2.0.0";
        assert_eq!(stopped.to_string(), expected);
        assert_eq!(lock.read().await.unwrap().holders(), ["a", "b"]);
        lock.unlock("a").await.unwrap();
        lock.lock("c", &holder(now)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn failed_holder_gives_way_to_another_version() {
        let lock = lock_in(&store(), 0);
        let holder =
            |version: &str| Holder { version_after: version.to_owned(), ..Holder::default() };
        lock.lock("a", &holder("2.0.0")).await.unwrap();
        lock.lock("b", &holder("2.0.1")).await.unwrap_err();
        lock.describe("a", &Holder { problem: "is back".to_owned(), ..holder("2.0.0") })
            .await
            .unwrap();
        lock.lock("b", &holder("2.0.0")).await.unwrap_err();
        lock.lock("b", &holder("2.0.1")).await.unwrap();
        assert_eq!(lock.read().await.unwrap().holders(), ["b"]);
    }

    #[tokio::test(start_paused = true)]
    async fn clones_with_one_id_take_turns() {
        let lock = lock_in(&store(), 0);
        let [one, two] = ["1", "2"]
            .map(|address| Holder { hardware: vec![address.to_owned()], ..Holder::default() });
        lock.lock("a", &one).await.unwrap();
        let refused = lock.lock("a", &two).await.unwrap_err();
        assert_eq!(refused.to_string(), "another machine with the id a has the lock");
        lock.lock("a", &one).await.unwrap();
        lock.unlock("a").await.unwrap();
        lock.lock("a", &two).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn wrong_clock_is_noticed() {
        let lock = lock_in(&store(), 0);
        lock.check_clock(NOW.plus(Duration::from_secs(299))).await.unwrap();
        for wrong in [NOW.as_secs() + 7200, NOW.as_secs() - 7200] {
            let failure = lock.check_clock(Timestamp::from_secs(wrong)).await.unwrap_err();
            let expected = "the clocks of this machine and of the store differ by 7200s";
            assert_eq!(failure.to_string(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn other_text_in_the_key_is_named() {
        let keys = store();
        let lock = lock_in(&keys, 0);
        keys.put(&lock.path(), Write::set("nonsense")).await.unwrap();
        let failure = lock.lock("a", &Holder::default()).await.unwrap_err();
        let expected = "`/coreos.com/updateengine/rebootlock/semaphore` has no valid semaphore";
        assert_eq!(failure.to_string(), expected);
    }
}
