//! The lock that this machine takes before it reboots.

use crate::locksmith::fleet_lock::{FleetLock, FleetLockError};
use crate::locksmith::lock::{LockError, RebootLock};
use crate::wire::locksmith::Holder;
use base::clock::Timestamp;
use rpc::wire::semaphore::Refusal;

/// Place of the lock.
#[derive(Debug)]
pub enum Turn {
    /// The store. The text is the id of this machine.
    Store(RebootLock, String),
    /// A FleetLock server.
    FleetLock(FleetLock),
}

/// Failed call.
#[derive(Debug, thiserror::Error)]
pub enum TurnError {
    #[error(transparent)]
    Store(#[from] LockError),
    /// The FleetLock server refuses.
    #[error(transparent)]
    FleetLock(#[from] FleetLockError),
}

impl Turn {
    /// Gets a slot.
    pub async fn take(&self, holder: &Holder) -> Result<(), TurnError> {
        match self {
            Self::Store(lock, id) => Ok(lock.lock(id, holder).await?),
            Self::FleetLock(lock) => Ok(lock.lock(holder).await?),
        }
    }

    /// Returns an error if the clock of this machine differs from that of the store.
    pub async fn check_clock(&self, now: Timestamp) -> Result<(), TurnError> {
        match self {
            Self::Store(lock, _) => Ok(lock.check_clock(now).await?),
            Self::FleetLock(_) => Ok(()),
        }
    }

    /// Gives the slot back. Returns `false` if there was none.
    pub async fn give_back(&self) -> Result<bool, TurnError> {
        match self {
            Self::Store(lock, id) => match lock.unlock(id).await {
                Err(LockError::Refused(Refusal::NoHolder)) => Ok(false),
                unlocked => Ok(unlocked.map(|()| true)?),
            },
            Self::FleetLock(lock) => {
                let had = lock.holder().is_some();
                Ok(lock.unlock().await.map(|()| had)?)
            }
        }
    }

    /// Returns why this machine has a slot. `None` if it has none, or if it was taken by another program.
    pub async fn holder(&self) -> Result<Option<Holder>, TurnError> {
        match self {
            Self::Store(lock, id) if lock.read().await?.holds(id) => {
                Ok(lock.holders().await?.remove(id))
            }
            Self::Store(..) => Ok(None),
            Self::FleetLock(lock) => Ok(lock.holder()),
        }
    }

    /// Writes why this machine has a slot.
    pub async fn describe(&self, holder: &Holder) -> Result<(), TurnError> {
        match self {
            Self::Store(lock, id) => Ok(lock.describe(id, holder).await?),
            Self::FleetLock(lock) => Ok(lock.describe(holder)?),
        }
    }

    /// Returns the moment of the last change, for [`Turn::changed`].
    pub async fn moment(&self) -> u64 {
        match self {
            Self::Store(lock, _) => lock.index().await.unwrap_or(u64::MAX),
            Self::FleetLock(_) => u64::MAX,
        }
    }

    /// Waits until somebody changes the lock after `moment`, if this place can tell.
    pub async fn changed(&self, moment: u64) {
        match self {
            Self::Store(lock, _) if moment < u64::MAX => lock.changed(moment).await,
            Self::Store(..) | Self::FleetLock(_) => std::future::pending().await,
        }
    }
}
