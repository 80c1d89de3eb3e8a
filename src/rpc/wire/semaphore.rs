//! Semaphore of the reboot lock. It never gets another field, since the original locksmith would remove that.

use serde::{Deserialize, Serialize};

/// Slots of a group, and the machines that hold them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Semaphore {
    /// Number of free slots. It is negative if there are more holders than slots.
    #[serde(rename = "semaphore")]
    pub available: i64,
    /// Number of slots.
    pub max: i64,
    /// Ids of the machines. `null` until the first one.
    pub holders: Option<Vec<String>>,
}

/// A change that the semaphore does not allow.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// All slots are taken.
    #[error("semaphore is at {0}")]
    Full(i64),
    /// The machine holds no slot.
    #[error("holder does not exist")]
    NoHolder,
    #[error("the machine id is empty")]
    NoId,
    /// Somebody has written wrong numbers.
    #[error("the semaphore has {available} of {max} slots free, but {holders} holders")]
    Wrong {
        /// Free slots.
        available: i64,
        /// All slots.
        max: i64,
        holders: usize,
    },
}

impl Semaphore {
    /// Creates a semaphore with one slot, which is free.
    pub const fn new() -> Self {
        Self { available: 1, max: 1, holders: None }
    }

    /// Returns the ids of the holders.
    pub fn holders(&self) -> &[String] {
        self.holders.as_deref().unwrap_or_default()
    }

    /// Returns `true` if the machine has a slot.
    pub fn holds(&self, id: &str) -> bool {
        self.holders().iter().any(|holder| holder == id)
    }

    /// Gives a slot to a machine, unless it has one already.
    pub fn lock(&mut self, id: &str) -> Result<(), Refusal> {
        if id.is_empty() {
            return Err(Refusal::NoId);
        }
        if self.holds(id) {
            return Ok(());
        }
        if self.available != self.free() {
            let (available, max, holders) = (self.available, self.max, self.holders().len());
            return Err(Refusal::Wrong { available, max, holders });
        }
        if self.available <= 0 {
            return Err(Refusal::Full(self.available));
        }
        let holders = self.holders.get_or_insert_default();
        holders.push(id.to_owned());
        // locksmith finds only holders that are in order.
        holders.sort();
        self.available -= 1;
        Ok(())
    }

    /// Takes the slot of a machine.
    pub fn unlock(&mut self, id: &str) -> Result<(), Refusal> {
        let holders = self.holders.get_or_insert_default();
        let place = holders.iter().position(|holder| holder == id).ok_or(Refusal::NoHolder)?;
        holders.remove(place);
        holders.sort();
        self.available = self.available.saturating_add(1);
        Ok(())
    }

    /// Sets the number of slots, and returns the old one. Wrong numbers are right afterwards.
    pub fn set_max(&mut self, max: i64) -> i64 {
        let old = std::mem::replace(&mut self.max, max);
        self.available = self.free();
        old
    }

    fn free(&self) -> i64 {
        let holders = i64::try_from(self.holders().len()).unwrap_or(i64::MAX);
        self.max.saturating_sub(holders)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Semaphore {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn semaphore_of_others_is_understood() {
        let mut unsorted = parsed(r#"{"semaphore":1,"max":3,"holders":["b","a"],"note":"x"}"#);
        unsorted.lock("c").unwrap();
        assert_eq!(unsorted.holders(), ["a", "b", "c"]);
        unsorted.unlock("a").unwrap();
        assert_eq!((unsorted.available, unsorted.holders()), (1, &["b".into(), "c".into()][..]));
        assert_eq!(parsed("{}").lock("a"), Err(Refusal::Full(0)));
    }

    #[test]
    fn wrong_numbers_allow_no_reboot() {
        let mut wrong = parsed(r#"{"semaphore":2,"max":2,"holders":["a"]}"#);
        let why = wrong.lock("b").unwrap_err().to_string();
        assert_eq!(why, "the semaphore has 2 of 2 slots free, but 1 holders");
        assert_eq!(wrong.set_max(2), 2);
        wrong.lock("b").unwrap();
        assert_eq!(wrong.lock("c"), Err(Refusal::Full(0)));
    }
}
