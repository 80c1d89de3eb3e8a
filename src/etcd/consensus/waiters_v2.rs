//! Clients that wait for a change of the v2 keys. A change wakes only those that see it, since a thousand machines
//! have three thousand quiet watches.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use store::history::WatchTarget;
use store::tree_v2::TreeV2;
use store::watchers_v2::{WatcherKey, Watchers};

/// The waiting clients of one member. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct WaitersV2(Arc<Mutex<Watchers<oneshot::Sender<u64>>>>);

/// Wait of one client. Dropping it ends the wait.
#[derive(Debug)]
pub struct Wait {
    waiters: WaitersV2,
    key: WatcherKey,
    woken: oneshot::Receiver<u64>,
}

impl WaitersV2 {
    /// Begins a wait. The caller holds the lock of the state since its search of the history, so it misses no change.
    pub fn add(&self, target: &WatchTarget) -> Wait {
        let (sender, woken) = oneshot::channel();
        let key = self.0.lock().add(target.clone(), sender);
        Wait { waiters: self.clone(), key, woken }
    }

    /// Wakes the clients that see a change after the index `before`.
    pub(super) fn applied(&self, keys: &TreeV2, before: u64) {
        if keys.index() == before || self.0.lock().is_empty() {
            return;
        }
        let Some(changes) = keys.changes_after(before) else { return self.wake_all(before) };
        for change in changes {
            let senders = self.0.lock().take_matching(change);
            wake(senders, change.index());
        }
    }

    /// Wakes all clients, so that they search the history after the index `before` and check their rights.
    pub(super) fn wake_all(&self, before: u64) {
        let senders = self.0.lock().take_all();
        wake(senders, before + 1);
    }
}

fn wake(senders: Vec<oneshot::Sender<u64>>, index: u64) {
    for sender in senders {
        // The client may just be leaving.
        sender.send(index).ok();
    }
}

impl Wait {
    /// Returns the index at which the client continues. It has missed no change before that one.
    pub async fn until_woken(mut self) -> u64 {
        (&mut self.woken).await.unwrap_or_default()
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        self.waiters.0.lock().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use base::clock::Timestamp;
    use store::Command;

    /// Adds keys to a directory as one entry of the log. Returns the index of the first.
    fn write(waiters: &WaitersV2, keys: &mut TreeV2, directory: &str, count: usize) -> u64 {
        let before = keys.index();
        let path = directory.to_owned();
        let create = Command::CreateInOrder { path, value: String::new(), ttl: None, dir: false };
        for _ in 0..count {
            keys.apply(&create, Timestamp::from_secs(1));
        }
        waiters.applied(keys, before);
        before + 1
    }

    fn wait_for(waiters: &WaitersV2, path: &str) -> Wait {
        waiters.add(&WatchTarget { path: path.to_owned(), recursive: true })
    }

    #[test]
    fn quiet_client_sleeps_through_more_changes_than_the_history_has() {
        let waiters = WaitersV2::default();
        let mut keys = TreeV2::default();
        let mut quiet = wait_for(&waiters, "/quiet").until_woken().boxed();
        for _ in 0..3 {
            write(&waiters, &mut keys, "/busy", 500);
            assert_eq!((&mut quiet).now_or_never(), None);
        }
        let first = write(&waiters, &mut keys, "/quiet", 2);
        assert_eq!(quiet.now_or_never(), Some(first));
    }

    #[test]
    fn entry_with_more_changes_than_the_history_has_wakes_all() {
        let waiters = WaitersV2::default();
        let mut keys = TreeV2::default();
        let quiet = wait_for(&waiters, "/quiet");
        let first = write(&waiters, &mut keys, "/busy", 1_001);
        assert_eq!(quiet.until_woken().now_or_never(), Some(first));
    }

    #[test]
    fn client_that_leaves_is_forgotten() {
        let waiters = WaitersV2::default();
        drop(wait_for(&waiters, "/a"));
        assert!(waiters.0.lock().is_empty());
    }
}
