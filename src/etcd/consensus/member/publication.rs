//! Publishes the name and the client URLs of a member.
//!
//! As with etcd, a member that is healthy is in the list of members, and counts as started when another
//! one is added. So linearizable reads, and with them the checks of health, wait for the publication.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::consensus::member::Member;
use crate::consensus::reader::ReadError;
use store::Command;
use store::machine::MemberAttributes;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// State of the publication.
#[derive(Debug, Default)]
pub(super) struct Publication {
    attributes: OnceLock<MemberAttributes>,
    /// `true` from the start of the publication until a read has found the attributes.
    is_pending: AtomicBool,
}

impl Publication {
    pub(super) fn is_pending(&self) -> bool {
        self.is_pending.load(Ordering::Acquire)
    }
}

impl Member {
    /// Returns the work that publishes `attributes`; it ends once they are applied here. From this call
    /// on, [`Self::barrier`] waits for them. Later calls publish the attributes of the first one.
    pub fn publish(&self, attributes: MemberAttributes) -> impl Future<Output = ()> + use<> {
        let publication = &self.inner.publication;
        let MemberAttributes { name, client_urls } =
            publication.attributes.get_or_init(|| attributes).clone();
        publication.is_pending.store(true, Ordering::Release);
        let command = Command::Publish { member: self.id(), name, client_urls };
        let member = self.clone();
        async move {
            // A second publication has no effect, so a retry is harmless.
            while let Err(error) = member.propose(vec![command.clone()], ATTEMPT_TIMEOUT).await {
                tracing::debug!(%error, "client URLs not published; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Waits until the applied state has the attributes, then for a linearizable read. After a restart
    /// with the same attributes, no write is needed for that.
    pub(super) async fn barrier_once_published(&self, timeout: Duration) -> Result<(), ReadError> {
        let publication = &self.inner.publication;
        let is_published = || {
            self.read(|machine| machine.published.get(&self.id()) == publication.attributes.get())
        };
        let confirmed = async {
            let mut progress = self.progress();
            while !is_published() {
                progress.changed().await.map_err(|_| ReadError)?;
            }
            publication.is_pending.store(false, Ordering::Release);
            self.inner.reader.barrier(timeout).await
        };
        tokio::time::timeout(timeout, confirmed).await.map_err(|_| ReadError)?
    }
}
