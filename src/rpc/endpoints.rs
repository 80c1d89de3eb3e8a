//! The members that a client knows, and the one that it asks first.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

use base::url::Url;

/// URLs of a store. Clones share which one has answered last, so a command waits for a dead member only once.
#[derive(Debug, Clone)]
pub struct Endpoints(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    urls: Vec<Url>,
    /// Place of the one to try first.
    first: AtomicUsize,
    moved: Notify,
}

impl From<Vec<Url>> for Endpoints {
    fn from(urls: Vec<Url>) -> Self {
        Self(Arc::new(Shared { urls, first: AtomicUsize::new(0), moved: Notify::new() }))
    }
}

impl Deref for Endpoints {
    type Target = [Url];

    fn deref(&self) -> &[Url] {
        &self.0.urls
    }
}

impl Endpoints {
    /// Returns each with its place, beginning with the one to try first.
    pub(crate) fn in_turn(&self) -> impl Iterator<Item = (usize, &Url)> {
        let first = self.0.first.load(Ordering::Relaxed);
        (first..self.len()).chain(0..first).map(|place| (place, &self[place]))
    }

    /// Lets later requests begin at this place.
    pub(crate) fn prefer(&self, place: usize) {
        self.0.first.store(place, Ordering::Relaxed);
    }

    /// The same, and open watches leave another endpoint too.
    pub(crate) fn move_to(&self, place: usize) {
        if self.0.first.swap(place, Ordering::Relaxed) != place {
            self.0.moved.notify_waiters();
        }
    }

    /// Waits until a request has had to leave its endpoint.
    pub(crate) async fn moved(&self) {
        self.0.moved.notified().await;
    }
}
