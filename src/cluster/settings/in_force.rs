//! The value of each setting that is in force, and its source. Pure, but for [`Facts::read`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::admin::configs::BACKUPS_KEPT;
use crate::error::Result;
use crate::machines::{self, Machine, Standing};
use crate::settings::values::{self, FORMS, OFF, SSH};
use crate::settings::{logins, now, some_of};
use crate::store::Store;
use base::clock::Timestamp;
use base::route::options::LETS_ENCRYPT;
use rpc::document;
use rpc::wire::prefixes::ISSUERS;
use rpc::wire::report::sentence;
use rpc::wire::requests::ACCESS_LOG_SECONDS_MAX;
use rpc::wire::settings::{
    ACCESS_LOG, ACME, ACME_DIRECTORY, BACKUP, BACKUP_KEEP, FIREWALL, HEARTBEAT, Key, LOCAL_BACKUPS,
    MEMBERS, NOTIFY, REBOOT_WINDOW, REGISTRY_MIRROR, SHIP_LOGS, Settings, UPDATE_SERVER,
};

/// Settings that the config of a worker has too.
const OF_WORKERS: [&str; 4] =
    [UPDATE_SERVER.name, REBOOT_WINDOW.name, REGISTRY_MIRROR.name, FIREWALL.name];
/// Settings that no config has.
const OF_NO_CONFIG: [&str; 5] =
    [LOCAL_BACKUPS.name, NOTIFY.name, HEARTBEAT.name, ACCESS_LOG.name, SHIP_LOGS.name];

/// Values of a config by the names of the settings. One that is missing is off.
pub(crate) type Configured = BTreeMap<String, String>;

/// vulcand's account for ACME.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Issuer {
    pub(crate) id: String,
    pub(crate) email: String,
    #[serde(rename = "DirectoryURL")]
    pub(crate) directory: String,
}

impl Issuer {
    /// Returns the URL of its CA.
    pub(crate) fn ca(&self) -> String {
        sentence(if self.directory.is_empty() { LETS_ENCRYPT } else { &self.directory })
    }
}

/// All that decides about a value beside its setting.
#[derive(Debug, Default)]
pub(crate) struct Facts {
    pub(crate) machines: Vec<Machine>,
    /// `None` while ACME is off.
    pub(crate) issuer: Option<Issuer>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Source {
    Setting,
    Config,
    Default,
    /// Somebody has written vulcand's own key.
    Vctl,
}

/// Line of `corebox cluster settings`.
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    pub(crate) key: &'static str,
    pub(crate) value: String,
    pub(crate) source: Source,
    /// Time at which it was set.
    pub(crate) changed: Option<String>,
}

pub(crate) fn configured_on(machine: &Machine) -> Option<&Configured> {
    machine.state.as_ref().filter(|_| !machine.has_stale_report)?.configured.as_ref()
}

impl Facts {
    pub(crate) async fn read(store: &Store) -> Result<Self> {
        let mut machines = machines::list(store).await?;
        machines.retain(|machine| machine.standing != Standing::Revoked);

        let stored = document::list(&store.keys, ISSUERS).await?.pop_first();
        let issuer =
            stored.map(|(id, node)| document::of_node(&node).map(|issuer| Issuer { id, ..issuer }));
        Ok(Self { machines, issuer: issuer.transpose()? })
    }

    /// Returns the values of the members' configs. A worker may report anything, so it has no say.
    pub(crate) fn configured(&self) -> Configured {
        let members = self.machines.iter().filter(|machine| machine.standing == Standing::Secret);
        members.filter_map(configured_on).flat_map(Clone::clone).collect()
    }

    /// Returns the account that some settings lead to. What they have never named stays as it is, or follows the config.
    pub(crate) fn issuer_with(&self, settings: &Settings) -> Option<Issuer> {
        let mut configured = self.configured();
        let mut choose = |key: &Key<String>, stored: Option<&String>| {
            let kept = stored.filter(|_| !settings.0.contains_key(key.name)).cloned();
            settings.get(key).or(kept).or_else(|| configured.remove(key.name)).unwrap_or_default()
        };

        let stored = self.issuer.as_ref();
        let email = choose(&ACME, stored.map(|it| &it.email));
        let directory = choose(&ACME_DIRECTORY, stored.map(|it| &it.directory));
        let id = stored.map_or("default", |it| &it.id).to_owned();
        (!email.is_empty()).then_some(Issuer { id, email, directory })
    }

    /// Returns a row for each setting. `members` is the number that the store should have.
    pub(crate) fn rows(&self, settings: &Settings, members: usize) -> Vec<Row> {
        let row = |(key, _)| {
            let set = values::set_value(settings, key);
            let changed = set.as_ref().map(|(_, serial)| Timestamp::from_secs(*serial).rfc3339());
            let meant = match set {
                Some((value, _)) => (value, Source::Setting),
                None if key == MEMBERS.name => (members.to_string(), Source::Config),
                None => self.unset_value(settings, key),
            };
            let (value, source) = self.of_vulcand(key, meant);
            Row { key, value, source, changed }
        };
        FORMS.map(row).into()
    }

    fn unset_value(&self, settings: &Settings, key: &str) -> (String, Source) {
        if key == SSH {
            let count = logins::all(settings, &self.machines, now()).len();
            return (format!("{count} on the machines; see `corebox access list`"), Source::Config);
        }
        let default = if key == BACKUP_KEEP.name && !self.configured().contains_key(BACKUP.name) {
            BACKUPS_KEPT.to_string()
        } else if key == BACKUP_KEEP.name {
            "all".to_owned()
        } else if key == ACCESS_LOG.name {
            values::shown_seconds(ACCESS_LOG_SECONDS_MAX)
        } else {
            OFF.to_owned()
        };
        if OF_NO_CONFIG.contains(&key) {
            return (default, Source::Default);
        }

        let mut groups = BTreeMap::<String, Vec<String>>::new();
        for machine in &self.machines {
            if machine.standing == Standing::Secret || OF_WORKERS.contains(&key) {
                let value =
                    configured_on(machine).map(|all| sentence(all.get(key).unwrap_or(&default)));
                groups
                    .entry(value.unwrap_or_else(|| "unknown".to_owned()))
                    .or_default()
                    .push(machine.name());
            }
        }
        match groups.keys().collect::<Vec<_>>()[..] {
            [] => ("unknown".to_owned(), Source::Config),
            [only] if *only == default => (default, Source::Default),
            [only] => (only.clone(), Source::Config),
            _ => {
                let parts: Vec<_> = groups
                    .iter()
                    .map(|(value, names)| format!("{value} on {}", some_of(names)))
                    .collect();
                (parts.join("; "), Source::Config)
            }
        }
    }

    /// Corrects a value of ACME by the account that the balancers use.
    fn of_vulcand(&self, key: &str, (meant, source): (String, Source)) -> (String, Source) {
        let used = match &self.issuer {
            issuer if key == ACME.name => issuer.as_ref().map_or("", |it| &it.email),
            Some(issuer) if key == ACME_DIRECTORY.name => &issuer.directory,
            Some(_) | None => return (meant, source),
        };
        let used = sentence(if used.is_empty() { OFF } else { used });

        let mut members =
            self.machines.iter().filter(|it| it.standing == Standing::Secret).peekable();
        let is_known = source == Source::Setting
            || (members.peek().is_some() && members.all(|it| configured_on(it).is_some()));
        let source = if is_known && used != meant { Source::Vctl } else { source };
        (used, source)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use rpc::wire::report::MachineState;

    pub(in crate::settings) fn member(hostname: &str, values: &[(&str, &str)]) -> Machine {
        let configured =
            values.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let state = Some(MachineState { configured: Some(configured), ..MachineState::default() });
        Machine { hostname: hostname.to_owned(), state, ..Machine::default() }
    }

    #[test]
    fn each_row_has_the_value_in_force_and_its_source() {
        let machines = vec![
            member("a", &[("firewall", "on"), ("isolate-stacks", "on"), ("acme", "on")]),
            Machine { standing: Standing::Worker, ..member("b", &[("backup", "/planted")]) },
        ];
        let issuer = Some(Issuer {
            email: "on".into(),
            directory: "https://own".into(),
            ..Issuer::default()
        });
        let (facts, mut settings) = (Facts { machines, issuer }, Settings::default());
        let row = |settings: &Settings, key| {
            let Row { value, source, .. } =
                facts.rows(settings, 3).into_iter().find(|it| it.key == key).unwrap();
            format!("{value}, {source:?}")
        };

        for (key, expected) in [
            ("members", "3, Config"),
            ("backup", "off, Default"),
            ("isolate-stacks", "on, Config"),
            ("firewall", "off on b; on on a, Config"),
            ("acme", "on, Config"),
            ("acme-directory", "https://own, Vctl"),
        ] {
            assert_eq!(row(&settings, key), expected, "{key}");
        }

        settings.set(&rpc::wire::settings::ISOLATE_STACKS, &false, 1);
        assert_eq!(row(&settings, "isolate-stacks"), "off, Setting");
        settings.unset("isolate-stacks", 1);
        assert_eq!(row(&settings, "isolate-stacks"), "on, Config");
    }

    #[test]
    fn directory_that_was_never_set_follows_the_config_after_off_and_on() {
        let machines =
            vec![member("a", &[("acme", "ops@a.example"), ("acme-directory", "https://own")])];
        let (mut facts, mut settings) = (Facts { machines, issuer: None }, Settings::default());
        let mut change = |edit: &dyn Fn(&mut Settings)| {
            edit(&mut settings);
            facts.issuer = facts.issuer_with(&settings);
            facts.issuer.as_ref().map_or_default(|it| format!("{} {}", it.email, it.ca()))
        };

        assert_eq!(change(&|all| all.set(&ACME, &String::new(), 1)), "");
        assert_eq!(change(&|all| all.set(&ACME, &"on".to_owned(), 1)), "on https://own");
        assert_eq!(
            change(&|all| all.set(&ACME_DIRECTORY, &String::new(), 1)),
            format!("on {LETS_ENCRYPT}")
        );
        assert_eq!(change(&|all| all.unset(ACME_DIRECTORY.name, 1)), "on https://own");
        assert_eq!(change(&|all| all.unset(ACME.name, 1)), "ops@a.example https://own");
    }
}
