//! Registers this machine in the cluster and renews the registration before it expires.
//!
//! The first write requires that the key is absent, so that a second machine with the same id
//! cannot join. A key with our own address is from an earlier run and is taken over. Later writes
//! are unconditional, since the key may have expired during an outage.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::daemon::registry::RegistryClient;
use crate::daemon::view::{ClusterView, Health};
use base::backoff::Backoff;
use base::host::conditions::Conditions;
use fleet_api::client::boards::{self, OldMember};
use fleet_api::wire::copies::Copies;
use fleet_api::wire::registry::{Features, MachineObject};
use fleet_api::wire::vitals::Vitals;
use rpc::keys::{Expect, KeysFailure};
use rpc::wire::keys_v2::Code;

/// Number of successive failed renewals after which the machine counts as absent.
const FAILURES_MAX: u32 = 4;
/// Retry delays while the store is unavailable. Machines return within a second after an outage.
const STORE_RETRY_MIN: Duration = Duration::from_millis(100);
const STORE_RETRY_MAX: Duration = Duration::from_secs(1);
/// Retry delays while another machine has the same id, or a member is too old for this one.
const ID_RETRY_MIN: Duration = Duration::from_secs(1);
const ID_RETRY_MAX: Duration = Duration::from_mins(1);

/// Interval of a machine's usage in a cluster with feeds. Unlike a renewal, each change wakes the engine and every
/// dashboard.
pub const LARGE_USAGE_INTERVAL: Duration = Duration::from_mins(5);

#[derive(Debug, thiserror::Error)]
enum PresenceError {
    #[error(
        "a machine with the id {id} is registered from `{address}` already; \
         give each machine its own /etc/machine-id, or wait until that one has expired"
    )]
    DuplicateId { id: String, address: String },
    #[error(transparent)]
    OldMember(#[from] OldMember),
    #[error(transparent)]
    Store(#[from] KeysFailure),
    #[error("no answer in time")]
    Timeout,
}

/// Keeps this machine registered.
#[derive(Debug)]
pub struct Presence {
    me: MachineObject,
    registry: RegistryClient,
    view: Arc<ClusterView>,
    ttl: Duration,
    registered: bool,
    /// `true` if an unanswered write may have registered the machine.
    maybe_registered: bool,
    /// Published vitals, and the time at which they were taken.
    vitals: Option<(Vitals, Instant)>,
    copies: watch::Receiver<Option<Copies>>,
}

impl Presence {
    /// Returns the presence of `me`, which expires `ttl` after each renewal.
    pub fn new(
        me: MachineObject,
        registry: RegistryClient,
        ttl: Duration,
        copies: watch::Receiver<Option<Copies>>,
    ) -> Self {
        Self {
            me,
            view: registry.view(),
            registry,
            ttl,
            registered: false,
            maybe_registered: false,
            vitals: None,
            copies,
        }
    }

    /// Renews the registration until `stop`. The key stays; leaving the cluster removes it.
    /// A change of `address`, `conditions` or the copies is published at once, and one of `vitals` with a renewal.
    pub async fn run(
        mut self,
        mut address: watch::Receiver<String>,
        mut conditions: watch::Receiver<Conditions>,
        vitals: watch::Receiver<Option<Vitals>>,
        stop: CancellationToken,
    ) {
        let mut store_backoff = Backoff::new(STORE_RETRY_MIN, STORE_RETRY_MAX);
        let mut id_backoff = Backoff::new(ID_RETRY_MIN, ID_RETRY_MAX);
        let mut health = self.view.health();
        let mut last_renewal = Instant::now();
        let mut failures = 0;
        loop {
            self.me.public_ip.clone_from(&address.borrow_and_update());
            self.me.conditions.clone_from(&conditions.borrow_and_update());
            self.take_vitals(vitals.borrow().clone());
            let wait = match self.register_in_time().await {
                Ok(()) => {
                    store_backoff.reset();
                    id_backoff.reset();
                    failures = 0;
                    last_renewal = Instant::now();
                    self.view.set_present(true);
                    self.ttl / 2
                }
                Err(error @ (PresenceError::DuplicateId { .. } | PresenceError::OldMember(_))) => {
                    tracing::error!(why = %error, "not part of the cluster");
                    self.view.set_present(false);
                    id_backoff.next_wait()
                }
                Err(error) => {
                    failures += 1;
                    if failures >= FAILURES_MAX || last_renewal.elapsed() >= self.ttl {
                        self.view.set_present(false);
                    }
                    tracing::debug!(why = %error, failures, "registration not renewed; retrying");
                    store_backoff.next_wait()
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = removed(&self.view, &self.me.id), if self.registered => self.view.set_present(false),
                Ok(()) = address.changed() => {}
                Ok(()) = conditions.changed() => {}
                Ok(()) = self.copies.changed() => {}
                () = store_available(&mut health) => {}
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    fn take_vitals(&mut self, new: Option<Vitals>) {
        let Some(new) = new else { return };
        let is_large = self.view.read(|cluster| {
            cluster.feed().is_some()
                || cluster.leader().is_some_and(|lease| lease.feeding.is_some())
        });
        let can_wait = self.vitals.as_ref().is_some_and(|(old, since)| {
            since.elapsed() < LARGE_USAGE_INTERVAL
                && *old
                    == Vitals {
                        usage: old.usage,
                        containers: old.containers.clone(),
                        ..new.clone()
                    }
        });
        if !(is_large && can_wait) {
            self.vitals = Some((new, Instant::now()));
        }
    }

    async fn register_in_time(&mut self) -> Result<(), PresenceError> {
        let limit = self.ttl / 3;
        tokio::time::timeout(limit, self.register()).await.unwrap_or(Err(PresenceError::Timeout))
    }

    async fn register(&mut self) -> Result<(), PresenceError> {
        if !self.registered && !self.me.features.arch.is_default() {
            let obstacle = boards::obstacle(&*self.registry.keys(), self.registry.paths()).await?;
            obstacle.map_or(Ok(()), Err)?;
        }

        let vitals = self.vitals.as_ref().map(|(vitals, _)| vitals.clone());
        let copies = self.copies.borrow_and_update().clone();
        self.registry.save_room(&self.me, vitals, copies, self.ttl).await?;
        if self.registered {
            return Ok(self.registry.renew_presence(&self.me, self.ttl).await?);
        }
        match self.registry.register(&self.me, self.ttl, Expect::Absent).await {
            Ok(()) => {
                self.registered = true;
                tracing::info!(machine = %self.me.id, address = %self.me.public_ip, "registered");
                Ok(())
            }
            Err(failure) if failure.is(Code::NodeExist) => self.take_over().await,
            Err(failure) => {
                self.maybe_registered |= matches!(failure, KeysFailure::Unknown { .. });
                Err(PresenceError::Store(failure))
            }
        }
    }

    /// Takes over the key of an earlier run, but not that of another machine.
    async fn take_over(&mut self) -> Result<(), PresenceError> {
        let found = self.registry.presence(&self.me.id).await?;
        let Some((other, index)) = found else { return self.write(Expect::Absent).await };
        let same_place = !other.public_ip.is_empty() && other.public_ip == self.me.public_ip;
        let written = MachineObject {
            room: None,
            conditions: Conditions::default(),
            features: Features::default(),
            ..self.me.clone()
        };
        if same_place || (self.maybe_registered && other == written) {
            return self.write(Expect::Index(index)).await;
        }
        Err(PresenceError::DuplicateId { id: self.me.id.clone(), address: other.public_ip })
    }

    async fn write(&mut self, expect: Expect) -> Result<(), PresenceError> {
        self.registry.register(&self.me, self.ttl, expect).await?;
        self.registered = true;
        Ok(())
    }
}

/// Waits until a machine vanishes from the view, as all do when the clock of etcd jumps ahead.
async fn removed(view: &ClusterView, id: &str) {
    let mut triggers = view.triggers();
    for expected in [true, false] {
        while view.read(|cluster| cluster.machines().contains_key(id)) != expected {
            triggers.changed().await.ok();
        }
    }
}

/// Waits until the store is available again, or was restored. The registration is then renewed at once.
async fn store_available(health: &mut watch::Receiver<Health>) {
    loop {
        let before = *health.borrow_and_update();
        if health.changed().await.is_err() {
            return std::future::pending().await;
        }
        let now = *health.borrow();
        if now.up_to_date && (!before.up_to_date || now.grace_end > before.grace_end) {
            return;
        }
    }
}
