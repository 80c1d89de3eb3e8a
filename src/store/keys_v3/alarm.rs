//! Alarms: problems that all members have agreed on. They refuse changes until an operator clears
//! them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::keys_v3::{Change, RequestError, cost};

/// Kind of a problem. New variants go to the end, because the log has their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Alarm {
    /// A member's store exceeds its quota.
    NoSpace,
    /// A member's store differs from the others.
    Corrupt,
}

/// An alarm that a member has raised.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RaisedAlarm {
    /// Kind of the problem.
    pub alarm: Alarm,
    /// Id of the member that has the problem.
    pub member: u64,
}

/// Active alarms.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarms(BTreeSet<RaisedAlarm>);

impl Alarms {
    /// Adds an alarm, if it is not active yet.
    pub fn raise(&mut self, raised: RaisedAlarm) {
        self.0.insert(raised);
    }

    /// Removes an alarm; returns `true` if it was active.
    pub fn clear(&mut self, raised: RaisedAlarm) -> bool {
        self.0.remove(&raised)
    }

    /// Iterates over the alarms, ordered by kind.
    pub fn iter(&self) -> impl Iterator<Item = RaisedAlarm> {
        self.0.iter().copied()
    }

    /// Returns `true` if any member has raised an alarm of this kind.
    pub fn any(&self, alarm: Alarm) -> bool {
        self.0.iter().any(|raised| raised.alarm == alarm)
    }

    /// Returns `true` if an alarm is active.
    pub fn has(&self, raised: RaisedAlarm) -> bool {
        self.0.contains(&raised)
    }

    /// Refuses a change while an alarm forbids it. [`Alarm::NoSpace`] forbids changes that need
    /// space, [`Alarm::Corrupt`] all changes. Alarms can always be raised and cleared,
    /// and leases renewed.
    pub fn check(&self, change: &Change) -> Result<(), RequestError> {
        if matches!(
            change,
            Change::RaiseAlarm(_) | Change::ClearAlarm(_) | Change::LeaseCheckpoint(_)
        ) {
            return Ok(());
        }
        if self.any(Alarm::Corrupt) {
            return Err(RequestError::Corrupt);
        }
        if self.any(Alarm::NoSpace) && cost::of(change) > 0 {
            return Err(RequestError::NoSpace);
        }
        Ok(())
    }
}
