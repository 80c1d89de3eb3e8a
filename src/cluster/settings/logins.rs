//! The ssh keys by which somebody becomes root on a machine of the cluster. Pure.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::{Result, invalid};
use crate::machines::{Machine, Standing};
use crate::settings::some_of;
use provision::wire::ssh_keys::{self, PublicKey};
use rpc::wire::report::{AdminKey, MachineState, sentence};
use rpc::wire::settings::{SSH_KEYS, Settings, SshKey};

/// Name of the cluster's set of keys, for `update-ssh-keys`.
pub(crate) const KEY_SET: &str = "corebox-cluster";
/// Source of a key that is in no set.
pub(crate) const KEY_FILE: &str = "authorized_keys";

/// Key that at least one machine accepts, or is about to.
#[derive(Debug, Default)]
pub(crate) struct Login {
    /// Its person, or else its comment.
    pub(crate) name: String,
    pub(crate) users: BTreeSet<String>,
    pub(crate) sources: BTreeSet<String>,
    /// Ids of the machines that report it.
    pub(crate) machines: BTreeSet<String>,
}

impl Login {
    pub(crate) fn describe(&self, fingerprint: &str) -> String {
        let list = |texts: &BTreeSet<String>| some_of(&texts.iter().cloned().collect::<Vec<_>>());
        let (users, sources, count) = (list(&self.users), list(&self.sources), self.machines.len());
        format!("{fingerprint} as {users} on {count} machines, from {sources}")
    }
}

/// Checks the lines of a file with public keys. Returns them by their fingerprints.
pub(crate) fn checked(lines: Vec<String>) -> Result<BTreeMap<String, String>> {
    let entry = |line: String| {
        let is_line = ssh_keys::parse(&line).keys == [&*line];
        match PublicKey::of(&line).filter(|key| is_line && key.is_whole()) {
            Some(key) => Ok((key.fingerprint(), line)),
            None => {
                invalid(format!("the ssh key `{:.40}…` is damaged, or cut short", sentence(&line)))
            }
        }
    };
    lines.into_iter().map(entry).collect()
}

/// Returns the keys of the settings and of the machines' reports, by their fingerprints.
pub(crate) fn all(settings: &Settings, machines: &[Machine], now: u64) -> BTreeMap<String, Login> {
    let mut all = BTreeMap::<String, Login>::new();
    for (fingerprint, key) in settings.items(&SSH_KEYS) {
        let Some(key) = key.filter(|key| key.expires.is_none_or(|end| end > now)) else { continue };
        let comment = PublicKey::of(&key.line).map_or_default(|it| it.comment);
        let login = all.entry(fingerprint.to_owned()).or_default();
        login.name = sentence(if key.person.is_empty() { comment } else { &key.person });
        login.users.insert("core".to_owned());
        login.sources.insert(KEY_SET.to_owned());
    }

    for machine in machines.iter().filter(|machine| machine.standing != Standing::Revoked) {
        let reported = machine.state.iter().flat_map(|state| &state.admin_keys);
        for key in reported.filter(|key| ssh_keys::hash_of(&key.fingerprint).is_some()) {
            let login = all.entry(key.fingerprint.clone()).or_default();
            if login.name.is_empty() {
                login.name = sentence(&key.comment);
            }
            login.users.insert(sentence(&key.user));
            login.sources.insert(sentence(&key.source));
            login.machines.insert(machine.id.clone());
        }
    }
    all
}

/// Makes all machines accept some keys.
pub(crate) fn add(settings: &mut Settings, keys: &BTreeMap<String, String>, of: &SshKey, now: u64) {
    for (fingerprint, line) in keys {
        let key = SshKey { line: line.clone(), ..of.clone() };
        settings.set_item(&SSH_KEYS, fingerprint, &Some(key), now);
    }
}

/// Makes all machines refuse some keys.
pub(crate) fn remove(settings: &mut Settings, fingerprints: &BTreeSet<String>, now: u64) {
    for fingerprint in fingerprints {
        settings.set_item(&SSH_KEYS, fingerprint, &None, now);
    }
}

/// Returns the names of the machines that have not reported all of their keys.
pub(crate) fn unknown(machines: &[Machine]) -> Option<String> {
    let is_unknown = |machine: &&Machine| {
        let is_whole = machine.state.as_ref().is_some_and(|state| state.keys_left_out == 0);
        machine.standing != Standing::Revoked && (!is_whole || machine.has_stale_report)
    };
    let labels: Vec<_> = machines.iter().filter(is_unknown).map(Machine::label).collect();
    (!labels.is_empty()).then(|| some_of(&labels))
}

/// Refuses settings that would leave a machine without a lasting key. A worker's claim must not prevent a revocation, so
/// only machines with the secret count. One without a report is taken to have the `configured` keys, and those of the others.
pub(crate) fn check_way_in(
    (before, after): (&Settings, &Settings),
    machines: &[Machine],
    configured: &BTreeSet<String>,
) -> Result<()> {
    let lasts = |key: &Option<SshKey>| key.as_ref().is_some_and(|key| key.expires.is_none());
    let has_common =
        |settings: &Settings| settings.items(&SSH_KEYS).iter().any(|(_, key)| lasts(key));
    if has_common(after) {
        return Ok(());
    }

    let ends = |key: &String| after.item(&SSH_KEYS, key).is_some_and(|it| !lasts(&it));
    let all_end = |state: &MachineState| {
        let keys = &state.admin_keys;
        // `update-ssh-keys` writes the file of a user anew from that user's sets.
        let is_erased = |key: &AdminKey| {
            key.source == KEY_FILE
                && keys.iter().any(|it| it.user == key.user && it.source != KEY_FILE)
        };
        keys.iter().all(|key| ends(&key.fingerprint) || is_erased(key))
    };
    let holders = machines.iter().filter(|machine| machine.standing == Standing::Secret);
    let is_locked = |machine: &&Machine| match &machine.state {
        Some(state) => (has_common(before) || !state.admin_keys.is_empty()) && all_end(state),
        None => {
            configured.iter().all(ends)
                && holders.clone().filter_map(|other| other.state.as_ref()).all(all_end)
        }
    };
    let locked: Vec<_> = holders.clone().filter(is_locked).map(Machine::label).collect();
    if locked.is_empty() {
        return Ok(());
    }
    invalid(format!(
        "nobody could log in to {} any more, so nothing is changed; add another ssh key first",
        some_of(&locked)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl ada";

    #[test]
    fn key_has_the_fingerprint_of_openssh_and_a_cut_one_is_refused() {
        let expected = "SHA256:+DiY3wvvV6TuJJhbpZisF/zLDA0zPMSvHdkr4UvCOqU";
        for line in [KEY.to_owned(), format!("from=\"10.0.0.1\",command=\"a b\" {KEY}")] {
            assert_eq!(checked(vec![line]).unwrap().into_keys().collect::<Vec<_>>(), [expected]);
        }
        for end in 0..KEY.len() - " ada".len() {
            checked(vec![KEY[..end].to_owned()]).unwrap_err();
        }
    }

    #[test]
    fn last_lasting_key_of_a_member_stays() {
        let member = |names: &[&str]| {
            let key = |name: &&str| AdminKey {
                fingerprint: (*name).into(),
                source: (*name).into(),
                ..AdminKey::default()
            };
            let state = MachineState {
                admin_keys: names.iter().map(key).collect(),
                ..MachineState::default()
            };
            Machine { state: Some(state), ..Machine::default() }
        };
        let (before, mut after) = (Settings::default(), Settings::default());
        let new = [("c".to_owned(), KEY.to_owned())].into();
        remove(&mut after, &["a".to_owned()].into(), 1);
        add(&mut after, &new, &SshKey { expires: Some(9), ..SshKey::default() }, 1);

        let keeps = |after: &Settings, machines: &[Machine], configured: &[&str]| {
            let configured = configured.iter().map(|name| (*name).to_owned()).collect();
            check_way_in((&before, after), machines, &configured).is_ok()
        };
        assert!(keeps(&after, &[member(&["a", "b"]), member(&[])], &[]));
        assert!(!keeps(&after, &[member(&["a", "b"]), member(&["a", "c"])], &[]));
        assert!(!keeps(&after, &[member(&["a", KEY_FILE])], &[]));

        let of_0_2_0 = [Machine::default()];
        assert!(!keeps(&after, &of_0_2_0, &[]) && !keeps(&after, &of_0_2_0, &["a"]));
        assert!(keeps(&after, &of_0_2_0, &["a", "b"]));

        add(&mut after, &new, &SshKey::default(), 2);
        assert!(keeps(&after, &[member(&["a"])], &[]));
    }
}
