//! Tells fleet which instances of services this balancer uses: see [`rpc::balancers`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use base::url::Origin;
use rpc::balancers::{self, TTL};
use rpc::keys::Keys;

/// Shortest time between two writes.
const PAUSE: Duration = Duration::from_millis(50);
/// Time before a failed write is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Number of users of each address. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Usage(watch::Sender<BTreeMap<String, usize>>);

/// Use of an address. It ends when this value is dropped.
#[derive(Debug)]
pub(crate) struct Use(Usage, String);

impl Usage {
    pub(crate) fn begin(&self, origin: &Origin) -> Use {
        let address = match origin {
            Origin::Tcp { host, port, .. } => balancers::address(host, *port),
            Origin::Unix { .. } => String::new(),
        };
        self.0.send_modify(|all| *all.entry(address.clone()).or_default() += 1);
        Use(self.clone(), address)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Keeps the key of the balancer `id` up to date. Never returns.
    pub(crate) async fn publish(self, keys: Arc<dyn Keys>, id: &str) {
        let mut usage = self.0.subscribe();
        let mut may_exist = false;
        let mut has_failed = false;
        loop {
            let addresses: Vec<String> = usage.borrow_and_update().keys().cloned().collect();
            may_exist |= !addresses.is_empty();
            if may_exist && let Err(failure) = balancers::set(&*keys, id, &addresses).await {
                if !std::mem::replace(&mut has_failed, true) {
                    tracing::warn!(why = %failure, "deploys may not wait for this balancer");
                }
                sleep(RETRY_DELAY).await;
                continue;
            }
            may_exist = !addresses.is_empty();
            has_failed = false;
            sleep(PAUSE).await;
            timeout(TTL / 3, usage.changed()).await.ok();
        }
    }
}

impl Use {
    pub(crate) fn address(&self) -> &str {
        &self.1
    }
}

impl Drop for Use {
    fn drop(&mut self) {
        self.0.0.send_modify(|all| match all.get_mut(&self.1) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(all.remove(&self.1)),
        });
    }
}
