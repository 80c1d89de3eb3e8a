//! Record of a deployed service in the registry, and the rules for changing it. Pure.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::wire::unit_file::UnitHash;

/// Instance of a job's template that does its scheduled runs.
pub const RUN: &str = "run";

/// Versions that a service remembers.
const VERSIONS_MAX: usize = 10;

/// Value of `job/<unit>/service`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceRecord {
    /// Number of instances. A global unit has none.
    pub instances: u32,
    /// Last versions, the oldest first.
    pub versions: Vec<Version>,
    /// Last version that was healthy everywhere.
    pub stable: Option<u32>,
    /// Deploy that is under way.
    pub rollout: Option<Rollout>,
    /// `true` if the engine has given up the last deploy, and no command has followed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_returned: bool,
    /// Author of the last command, as the client has named it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub asked_by: String,
    /// Number of instances to which a stopped service returns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runs: Option<Runs>,
}

/// Runs of a job with a schedule. All times are Unix times, or 0.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Runs {
    /// Text of the schedule that `next` follows from; empty while the job is stopped.
    pub schedule: String,
    pub next: u64,
    /// `true` if a command wants one as soon as none runs.
    pub is_asked: bool,
    /// `true` from the start of one until its result is recorded.
    pub is_running: bool,
    /// Number of those that have ended.
    pub count: u64,
    /// `true` if the last of those has failed.
    pub has_failed: bool,
    pub started_at: u64,
    /// Sentence about the last one that has failed or was missed. It stays until a later one succeeds.
    pub failure: String,
    pub failed_at: u64,
}

/// One unit file of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Version {
    /// Number, from 1.
    pub number: u32,
    #[serde(with = "digits")]
    pub hash: UnitHash,
    /// Unix time of its deploy.
    pub time: u64,
    /// Why it was given up; empty if it was not.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub failure: String,
    /// Instance for which it was given up, if that had a machine. A leader of 0.3.0 drops it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub culprit: Option<Culprit>,
    /// `true` if its instances get no clients, since nobody has promoted it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_hidden: bool,
}

/// Instance that has ended a deploy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Culprit {
    pub unit: String,
    #[serde(rename = "machineID")]
    pub machine: String,
}

/// Deploy that is under way.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rollout {
    /// Version that replaces the stable one.
    pub version: u32,
    /// Point at which it waits for `promote`.
    pub hold: Option<Hold>,
    /// Number of instances after a failure.
    pub instances_before: u32,
    /// Lower number of instances after a success. None goes before the version is proved.
    pub instances_after: Option<u32>,
    /// Of a global unit: the machines up to this id have the version.
    pub up_to: String,
    /// Of a global unit: `true` while the machines return to the stable version.
    pub is_returning: bool,
    /// Versions of other services that must become stable before it begins, by service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub awaits: BTreeMap<String, u32>,
    /// `true` once an instance of the version has become healthy. A leader of 0.3.0 drops it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_proven: bool,
    /// `true` for a rollback, whatever the number of its version. A leader of 0.3.0 drops it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub goes_back: bool,
}

/// Point at which a deploy waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Hold {
    /// So many instances are replaced.
    Canary(u32),
    /// All new instances run beside the old ones, without clients.
    BlueGreen,
}

impl ServiceRecord {
    pub fn version(&self, number: u32) -> Option<&Version> {
        self.versions.iter().find(|version| version.number == number)
    }

    pub fn stable(&self) -> Option<&Version> {
        self.version(self.stable?)
    }

    /// Returns the version that is being deployed.
    pub fn next(&self) -> Option<&Version> {
        self.version(self.rollout.as_ref()?.version)
    }

    /// The same, unless the machines of a global unit are returning from it.
    pub fn wanted_next(&self) -> Option<&Version> {
        self.version(self.rollout.as_ref().filter(|rollout| !rollout.is_returning)?.version)
    }

    /// Returns `true` while a deploy waits for those of other services.
    pub fn is_awaiting(&self) -> bool {
        self.rollout.as_ref().is_some_and(|rollout| !rollout.awaits.is_empty())
    }

    /// Returns `true` if an instance with this file has been healthy, and its version is not given up.
    pub fn is_proven(&self, hash: UnitHash) -> bool {
        let next = self.next().filter(|_| self.rollout.as_ref().is_some_and(|it| it.is_proven));
        next.into_iter().chain(self.stable()).any(|version| version.hash == hash)
    }

    /// Returns the version that instances with this file belong to.
    pub fn version_of(&self, hash: UnitHash) -> Option<&Version> {
        let mut all =
            self.next().into_iter().chain(self.stable()).chain(self.versions.iter().rev());
        all.find(|version| version.hash == hash)
    }

    /// Adds a version, and returns its number.
    pub fn add(&mut self, hash: UnitHash, time: u64) -> u32 {
        let number = self.versions.last().map_or(1, |last| last.number + 1);
        self.versions.push(Version {
            number,
            hash,
            time,
            failure: String::new(),
            culprit: None,
            is_hidden: false,
        });
        if self.versions.len() > VERSIONS_MAX {
            self.versions.remove(usize::from(Some(self.versions[0].number) == self.stable));
        }
        number
    }

    /// Begins to deploy a version.
    pub fn begin(&mut self, version: u32, hold: Option<Hold>) {
        self.edit(version, |version| {
            (version.failure, version.culprit) = (String::new(), None);
            version.is_hidden = hold == Some(Hold::BlueGreen);
        });
        self.has_returned = false;
        let instances_before = self.instances;
        self.rollout = Some(Rollout { version, hold, instances_before, ..Rollout::default() });
    }

    /// Cancels a deploy, and removes the instances until [`Self::resume`].
    pub fn stop(&mut self) {
        self.cancel("cancelled by stop");
        let count = std::mem::take(&mut self.instances);
        self.stopped.get_or_insert(count);
    }

    /// Gives a stopped service its instances again.
    pub fn resume(&mut self) {
        self.instances = self.stopped.take().unwrap_or(self.instances);
    }

    /// Lets a deploy pass its hold. Returns `false` if none has one.
    pub fn promote(&mut self) -> bool {
        let Some(rollout) = self.rollout.as_mut().filter(|rollout| !rollout.is_returning) else {
            return false;
        };
        let version = rollout.version;
        let had_hold = rollout.hold.take().is_some();
        self.edit(version, |version| version.is_hidden = false);
        had_hold
    }

    /// Makes the new version the stable one.
    pub fn finish(&mut self) {
        let Some(Rollout { version, instances_after, .. }) = self.rollout.take() else { return };
        self.instances = instances_after.unwrap_or(self.instances);
        if let Some(left) = self.stable.replace(version).filter(|left| *left > version) {
            self.edit(left, |left| left.failure = format!("rolled back to version {version}"));
        }
    }

    /// Gives up the new version, without a command.
    pub fn fail(&mut self, why: &str) {
        self.cancel(why);
        self.has_returned = true;
    }

    /// The same, for the failure of an instance.
    pub fn fail_by(&mut self, culprit: Option<Culprit>, why: &str) {
        if let Some(number) = self.rollout.as_ref().map(|rollout| rollout.version) {
            self.edit(number, |version| version.culprit = culprit);
        }
        self.fail(why);
    }

    /// Gives up the new version. The machines of a global unit then return one by one.
    pub fn cancel(&mut self, why: &str) {
        let Some(rollout) = self.rollout.take() else { return };
        self.edit(rollout.version, |version| why.clone_into(&mut version.failure));
        self.instances = rollout.instances_before;
        if !rollout.up_to.is_empty() {
            self.rollout = Some(Rollout { is_returning: true, hold: None, ..rollout });
        }
    }

    /// Returns the version before the stable one, without those that were given up.
    pub fn previous(&self) -> Option<&Version> {
        let stable = self.stable()?;
        let mut earlier =
            self.versions.iter().rev().filter(|version| version.number < stable.number);
        earlier.find(|version| version.failure.is_empty() && version.hash != stable.hash)
    }

    fn edit(&mut self, number: u32, how: impl FnOnce(&mut Version)) {
        if let Some(version) = self.versions.iter_mut().find(|version| version.number == number) {
            how(version);
        }
    }
}

/// A hash as its hexadecimal digits.
pub(super) mod digits {
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    use crate::wire::unit_file::UnitHash;

    pub(crate) fn serialize<S: Serializer>(hash: &UnitHash, output: S) -> Result<S::Ok, S::Error> {
        output.collect_str(hash)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<UnitHash, D::Error> {
        String::deserialize(input)?.parse().map_err(D::Error::custom)
    }

    /// The same, or `null`.
    pub(crate) mod optional {
        use serde::{Deserialize, Deserializer, Serialize, Serializer};

        use crate::wire::unit_file::UnitHash;

        #[derive(Serialize, Deserialize)]
        struct Digits(#[serde(with = "super")] UnitHash);

        #[expect(clippy::ref_option, reason = "serde passes a field so")]
        pub(crate) fn serialize<S: Serializer>(
            hash: &Option<UnitHash>,
            output: S,
        ) -> Result<S::Ok, S::Error> {
            hash.map(Digits).serialize(output)
        }

        pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
            input: D,
        ) -> Result<Option<UnitHash>, D::Error> {
            Ok(Option::deserialize(input)?.map(|Digits(hash)| hash))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deploy(record: &mut ServiceRecord, file: u8) {
        let number = record.add(UnitHash([file; 20]), 0);
        record.begin(number, None);
    }

    #[test]
    fn rollback_passes_over_versions_that_were_given_up() {
        let mut record = ServiceRecord::default();
        for file in 1..=4 {
            deploy(&mut record, file);
            if file == 3 { record.fail("it dies") } else { record.finish() }
        }
        assert_eq!(record.previous().unwrap().number, 2);
        record.begin(2, None);
        record.finish();
        assert_eq!(record.previous().unwrap().number, 1);
        deploy(&mut record, 5);
        record.finish();
        assert_eq!(record.previous().unwrap().number, 2, "4 was rolled back");
    }

    #[test]
    fn stable_version_outlives_ten_failures() {
        let mut record = ServiceRecord::default();
        deploy(&mut record, 0);
        record.finish();
        for file in 1..=12 {
            deploy(&mut record, file);
            record.fail("it dies");
        }
        let numbers: Vec<_> = record.versions.iter().map(|version| version.number).collect();
        assert_eq!(numbers, [1, 5, 6, 7, 8, 9, 10, 11, 12, 13]);
    }
}
