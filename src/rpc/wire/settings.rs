//! Settings that belong to a cluster, and hold over the configs of its machines. `docs/formats/settings.md` describes
//! them.
//!
//! Each entry has a serial of its own, and none is ever removed. So any two copies merge, in any order, and an older
//! one undoes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::wire::dns::DnsSetting;
use crate::wire::firewall::FirewallSetting;
use crate::wire::scope::Scope;
use base::clock::Timestamp;
use base::net::tls::Role;
use base::sha256::Sha256;

/// Key of the store with the [`Settings`].
pub const SETTINGS: &str = "/_corebox/settings";
/// Key with the time and the host of the last backup, which `etcd-backup.service` writes.
pub const LAST_BACKUP: &str = "/_corebox/last-backup";
/// Directory of the [`Notice`]s.
pub const NOTICES: &str = "/_corebox/notices";
/// Time for which a notice waits for a leader of fleet, in seconds.
pub const NOTICE_SECONDS: u64 = 7 * 24 * 3_600;

/// Number of members that the store should have.
pub const MEMBERS: Key<usize> = Key::new("members");
pub const BACKUP: Key<Backup> = Key::new("backup");
/// Number of backups that are kept.
pub const BACKUP_KEEP: Key<u32> = Key::new("backup-keep");
/// `true` if the data of each stack is backed up daily.
pub const DATA_BACKUPS: Key<bool> = Key::new("data-backups");
/// `true` if the owner accepts backups that are only on the machine of their data.
pub const LOCAL_BACKUPS: Key<bool> = Key::new("local-backups");
/// `true` if new stacks are isolated.
pub const ISOLATE_STACKS: Key<bool> = Key::new("isolate-stacks");
/// URL of the update server; empty for none.
pub const UPDATE_SERVER: Key<String> = Key::new("update-server");
/// `true` while no machine installs an update by itself.
pub const UPDATES_PAUSED: Key<bool> = Key::new("updates-paused");
/// Number that grows whenever all machines are to ask for an update at once.
pub const UPDATE_START: Key<u64> = Key::new("update-start");
pub const URGENT_UPDATE: Key<Urgency> = Key::new("urgent-update");
pub const REBOOT_WINDOW: Key<RebootWindow> = Key::new("reboot-window");
/// Address of the account for ACME; empty to turn it off.
pub const ACME: Key<String> = Key::new("acme");
/// URL of the CA's directory; empty for Let's Encrypt.
pub const ACME_DIRECTORY: Key<String> = Key::new("acme-directory");
/// URLs of the mirrors of Docker's default registry.
pub const REGISTRY_MIRROR: Key<Vec<String>> = Key::new("registry-mirror");
pub const FIREWALL: Key<FirewallSetting> = Key::new("firewall");
/// Webhook that gets the problems.
pub const NOTIFY: Key<SealedUrl> = Key::new("notify");
/// URL that is called while there are none.
pub const HEARTBEAT: Key<SealedUrl> = Key::new("heartbeat");
/// Provider and zones of the DNS records that the cluster keeps.
pub const DNS: Key<DnsSetting> = Key::new("dns");
/// Webhook that gets the balancers at each change.
pub const BALANCER_HOOK: Key<SealedUrl> = Key::new("balancer-hook");
/// Seconds for which balancers keep their access logs.
pub const ACCESS_LOG: Key<u64> = Key::new("access-log");
/// Receiver of all logs. Each machine may read its secret.
pub const SHIP_LOGS: Key<SealedUrl> = Key::new("ship-logs");
/// The last copy of the cluster's directory that the owner has confirmed.
pub const DIRECTORY_COPY: Key<DirectoryCopy> = Key::new("directory-copy");

/// Ssh keys by their fingerprints. `None` is one that no machine accepts, whatever its source.
pub const SSH_KEYS: Key<Option<SshKey>> = Key::new("ssh-key/");
/// Certificates of people, by a hash of their keys.
pub const PEOPLE: Key<Person> = Key::new("person/");
/// Fingerprints of the secrets that a rotation has ended.
pub const ENDED: Key<bool> = Key::new("ended/");
/// Ids of the machines with the secret that never become members or spares again.
pub const RETIRED: Key<bool> = Key::new("retired/");
/// Ids of the workers and the tokens that were revoked last, the latest first. A restore would bring their records back.
pub const REVOKED: Key<Vec<String>> = Key::new("revoked");
/// Most ids in [`REVOKED`]. Workers come and go, and must not fill the settings.
const REVOKED_MAX: usize = 1_000;

/// Entries that have an effect on each machine, and on those with the secret.
const OF_ALL: [&str; 10] = [
    ACCESS_LOG.name,
    SHIP_LOGS.name,
    SSH_KEYS.name,
    UPDATE_SERVER.name,
    UPDATES_PAUSED.name,
    UPDATE_START.name,
    URGENT_UPDATE.name,
    REBOOT_WINDOW.name,
    REGISTRY_MIRROR.name,
    FIREWALL.name,
];
const OF_HOLDERS: [&str; 8] = [
    MEMBERS.name,
    BACKUP.name,
    BACKUP_KEEP.name,
    ACME.name,
    NOTIFY.name,
    HEARTBEAT.name,
    DNS.name,
    BALANCER_HOOK.name,
];

/// Name of a setting, with the type of its value. One that ends in `/` begins the names of a list.
#[derive(Debug)]
pub struct Key<T> {
    pub name: &'static str,
    kind: PhantomData<fn() -> T>,
}

impl<T> Key<T> {
    const fn new(name: &'static str) -> Self {
        Self { name, kind: PhantomData }
    }
}

/// Place of the store's backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Empty for no backups.
    pub place: String,
    /// Name of the secret with the variables for S3, as an object of JSON; empty for a directory.
    pub secret: String,
}

/// URL that only members and admins may know. Both fields are empty for none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedUrl {
    pub host: String,
    /// Name of the secret with its variables, as an object of JSON.
    pub secret: String,
}

/// Secret in a copy of the cluster's directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryCopy {
    /// Its fingerprint, as in [`ENDED`].
    pub fingerprint: String,
    /// Result of [`seal_key_id`](crate::wire::trust::seal_key_id) for its seal key.
    pub seal_key_id: String,
}

/// Times at which machines may reboot, in locksmith's words. All are empty for any time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebootWindow {
    pub start: String,
    pub length: String,
    pub zone: String,
}

impl RebootWindow {
    /// Splits `START/LENGTH[/ZONE]`, without a check.
    pub fn from_text(text: &str) -> Self {
        let mut parts = text.splitn(3, '/').map(|part| part.trim().to_owned());
        let [start, length, zone] = [(); 3].map(|()| parts.next().unwrap_or_default());
        Self { start, length, zone }
    }
}

/// Version for which machines reboot outside of their window too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Urgency {
    pub version: String,
    /// Unix time of its end, so that it holds on no other day.
    pub until: u64,
}

impl Urgency {
    /// Returns the version, unless its time is over.
    pub fn version_at(&self, now: Timestamp) -> Option<&str> {
        (now.as_secs() < self.until).then_some(&*self.version)
    }
}

/// Key with which the user `core` logs in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SshKey {
    /// Line of `authorized_keys`.
    pub line: String,
    /// Name of its person; empty if it has none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub person: String,
    /// Unix time of its end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
}

/// One certificate of a person. The store's own record may be lost by a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Person {
    pub name: String,
    pub role: Role,
    pub key: String,
    pub since: u64,
    pub expires: Option<u64>,
    pub is_revoked: bool,
    /// `true` if a person who only reads may read logs too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reads_logs: bool,
    /// Limits of the role `deploy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<Scope>,
    /// [`Client::author`](crate::wire::trust::Client::author).
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub author: String,
}

impl Person {
    /// Returns `true` if the right to read logs is in force.
    pub const fn may_read_logs(&self) -> bool {
        self.reads_logs && !self.is_revoked
    }
}

/// Value of a setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Unix time of its change, or a higher number. So it also exceeds the serials that a restore has lost.
    pub serial: u64,
    pub value: Value,
}

/// All settings by their names, also those of later versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Settings(pub BTreeMap<String, Entry>);

impl Settings {
    /// Reads the value of [`SETTINGS`]. A damaged one has no entries, so the machines keep theirs.
    pub fn parse(text: &str) -> Self {
        serde_json::from_str(text).unwrap_or_default()
    }

    /// Returns the serial of the last change.
    pub fn serial(&self) -> u64 {
        self.0.values().map(|entry| entry.serial).max().unwrap_or(0)
    }

    /// Returns a value; `None` if the configs decide.
    pub fn get<T: DeserializeOwned>(&self, key: &Key<T>) -> Option<T> {
        self.item(key, "")
    }

    /// Returns the names of the secrets that its values have.
    pub fn secrets(&self) -> BTreeSet<String> {
        let of_urls = [NOTIFY, HEARTBEAT, BALANCER_HOOK, SHIP_LOGS]
            .into_iter()
            .filter_map(|key| Some(self.get(&key)?.secret));
        of_urls
            .chain(self.get(&BACKUP).map(|it| it.secret))
            .chain(self.dns().map(|it| it.secret))
            .filter(|name| !name.is_empty())
            .collect()
    }

    /// Returns `true` for the secret of a setting that has an effect on workers too.
    pub fn shares_secret(&self, name: &str) -> bool {
        !name.is_empty() && self.get(&SHIP_LOGS).is_some_and(|own| own.secret == name)
    }

    /// Returns the setting [`DNS`], unless it is off.
    pub fn dns(&self) -> Option<DnsSetting> {
        self.get(&DNS).filter(|dns| !dns.provider.is_empty())
    }

    /// Returns the setting [`BALANCER_HOOK`], unless it is off.
    pub fn balancer_hook(&self) -> Option<SealedUrl> {
        self.get(&BALANCER_HOOK).filter(|hook| !hook.secret.is_empty())
    }

    /// Returns `true` if a member has to follow the balancers.
    pub fn follows_balancers(&self) -> bool {
        self.dns().is_some() || self.balancer_hook().is_some()
    }

    /// Returns an element of a list.
    pub fn item<T: DeserializeOwned>(&self, list: &Key<T>, name: &str) -> Option<T> {
        T::deserialize(&self.0.get(&format!("{}{name}", list.name))?.value).ok()
    }

    /// Returns the elements of a list with their names.
    pub fn items<T: DeserializeOwned>(&self, list: &Key<T>) -> Vec<(&str, T)> {
        let item = |(name, entry): (&'_ String, &Entry)| {
            name.starts_with(list.name).then(|| T::deserialize(&entry.value).ok())?
        };
        let named = self.0.iter().filter_map(|pair| Some((&pair.0[..], item(pair)?)));
        named.map(|(name, value)| (&name[list.name.len()..], value)).collect()
    }

    /// Changes a value at a Unix time.
    pub fn set<T: Serialize>(&mut self, key: &Key<T>, value: &T, now: u64) {
        self.set_item(key, "", value, now);
    }

    /// Changes an element of a list at a Unix time.
    pub fn set_item<T: Serialize>(&mut self, list: &Key<T>, name: &str, value: &T, now: u64) {
        let name = format!("{}{name}", list.name);
        let least = self.0.get(&name).map_or(0, |old| old.serial.saturating_add(1));
        self.0.insert(name, Entry { serial: now.max(least), value: serde_json::json!(value) });
    }

    /// Adds an id to [`REVOKED`] at a Unix time.
    pub fn add_revoked(&mut self, id: &str, now: u64) {
        let mut all = self.get(&REVOKED).unwrap_or_default();
        all.retain(|other| other != id);
        all.insert(0, id.to_owned());
        all.truncate(REVOKED_MAX);
        self.set(&REVOKED, &all, now);
    }

    /// Hands a value back to the configs at a Unix time. Its entry stays, so that no older copy brings it back.
    pub fn unset(&mut self, name: &'static str, now: u64) {
        self.set(&Key::new(name), &Value::Null, now);
    }

    /// Takes the newer entries of another copy.
    pub fn merge(&mut self, other: &Self) {
        // Two histories can have the same serial. `null` sorts before an object, and a removal must win.
        let rank = |entry: &Entry| (entry.serial, entry.value.is_null(), entry.value.to_string());
        for (name, entry) in &other.0 {
            if self.0.get(name).is_none_or(|own| rank(own) < rank(entry)) {
                self.0.insert(name.clone(), entry.clone());
            }
        }
    }

    /// Returns the entries that have an effect on a machine with or without the secret.
    #[must_use]
    pub fn for_machine(&self, has_secret: bool) -> Self {
        let counts = |name: &str| {
            let name = name.find('/').map_or(name, |at| &name[..=at]);
            OF_ALL.contains(&name) || (has_secret && OF_HOLDERS.contains(&name))
        };
        let mut own = self.clone();
        own.0.retain(|name, _| counts(name));
        own
    }

    /// Returns a short text that differs for other entries. It is empty without any.
    pub fn digest(&self) -> String {
        if self.0.is_empty() {
            return String::new();
        }
        hex::encode(&Sha256::digest(serde_json::json!(self).to_string())[..8])
    }
}

/// Change of the cluster itself, of which fleet's leader makes an event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Notice {
    pub kind: String,
    pub subject: String,
    /// Sentence that follows the subject.
    pub text: String,
    /// `true` for a failure.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_warning: bool,
}

impl Notice {
    pub fn new(kind: &str, subject: &str, text: impl Into<String>) -> Self {
        Self {
            kind: kind.to_owned(),
            subject: subject.to_owned(),
            text: text.into(),
            is_warning: false,
        }
    }

    /// Returns a key that sorts by time. `unique` tells those of the same moment apart.
    pub fn path(now: Timestamp, unique: u64) -> String {
        format!("{NOTICES}/{:020}-{unique:x}", now.since(Timestamp::EPOCH).as_nanos())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_the_latest_revocations_are_kept() {
        let mut settings = Settings::default();
        settings.set(&REVOKED, &(0..REVOKED_MAX).map(|id| id.to_string()).collect(), 1);
        for id in ["new", "1", "new"] {
            settings.add_revoked(id, 2);
        }

        let all = settings.get(&REVOKED).unwrap();
        assert_eq!(all[..4], ["new", "1", "0", "2"]);
        assert_eq!(all.len(), REVOKED_MAX);
    }

    fn history(changes: &[(u8, bool, u64)]) -> Settings {
        let mut settings = Settings::default();
        for (name, is_valid, time) in changes {
            let key = is_valid.then(SshKey::default);
            settings.set_item(&SSH_KEYS, &name.to_string(), &key, *time);
        }
        settings
    }

    fn merged(one: &Settings, other: &Settings) -> Settings {
        let mut all = one.clone();
        all.merge(other);
        all
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default()
        })]

        #[test]
        fn older_copy_undoes_nothing_and_any_two_agree(
            changes in prop::collection::vec((0..4_u8, any::<bool>(), 0..5_u64), 0..12),
            cut in 0..12_usize,
        ) {
            let (earlier, later) = changes.split_at(cut.min(changes.len()));
            let [whole, backup, fork] = [&changes[..], earlier, later].map(history);

            prop_assert_eq!(merged(&whole, &backup), merged(&backup, &whole));
            prop_assert_eq!(merged(&backup, &whole), whole);
            prop_assert_eq!(merged(&backup, &fork), merged(&fork, &backup));
        }
    }

    #[test]
    fn worker_keeps_only_what_concerns_it_and_unknown_entries_survive() {
        let mut settings = Settings::parse(r#"{"later": {"serial": 9, "value": [1]}}"#);
        settings.set(&BACKUP_KEEP, &7, 1);
        settings.set_item(&SSH_KEYS, "SHA256:a/b", &None, 1);

        let names = |has_secret| settings.for_machine(has_secret).0.into_keys().collect::<Vec<_>>();
        assert_eq!(names(false), ["ssh-key/SHA256:a/b"]);
        assert_eq!(names(true), ["backup-keep", "ssh-key/SHA256:a/b"]);
        assert_eq!((settings.serial(), settings.items(&SSH_KEYS)), (9, vec![("SHA256:a/b", None)]));
    }
}
