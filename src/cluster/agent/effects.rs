//! Gives the settings their effects on a machine.
//!
//! Each has a file of its own, which its reader takes over the config's. So the config's files keep their one writer,
//! and the settings hold from the start of a boot. Only Docker has no second file.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use serde::Serialize;

use crate::admin::configs::{BACKUP_SETTINGS, BACKUPS_KEPT};
use crate::agent::{Agent, logins, mirrors};
use crate::error::{Result, invalid};
use crate::settings::values;
use crate::webhook;
use base::env_file;
use base::exit::chain;
use base::host::Program;
use provision::wire::kept::SettingsCopy;
use rpc::wire::requests::ACCESS_LOG_SETTING;
use rpc::wire::settings::{
    ACCESS_LOG, ACME, BACKUP, BACKUP_KEEP, BALANCER_HOOK, DNS, REBOOT_WINDOW, RebootWindow,
    SHIP_LOGS, UPDATE_SERVER,
};
use update::engine::config::OF_CLUSTER as UPDATE_CONF;
use update::engine::orders::{Orders, PATH as UPDATE_ORDERS};

/// File that holds over [`BACKUP_SETTINGS`].
pub(crate) const BACKUP_OF_CLUSTER: &str = "/etc/corebox/settings/backup.env";
const VULCAND_ENV: &str = "/etc/corebox/settings/vulcand.env";
const NOTIFIER_ENV: &str = "/etc/corebox/settings/notify.env";
const SHIPPER_ENV: &str = "/etc/corebox/settings/ship-logs.env";
/// It changes with the settings that `corebox-dns.service` reads from the store, and starts that unit.
const DNS_MARK: &str = "/etc/corebox/settings/dns";
/// Timeout for a call of `systemctl` or `sshd`. None waits for a job.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(20);

/// Program that has to learn of a changed file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reader {
    Sshd,
    Locksmith,
    UpdateEngine,
    BackupTimer,
    Notifier,
    DnsKeeper,
    LogShipper,
    Docker,
}

/// Returns the files with variables. One without any is removed.
fn variable_files(copy: &SettingsCopy, has_backups: bool) -> [(&'static str, String, u32); 7] {
    let settings = &copy.settings;
    let (mut update, mut backup, mut vulcand) = (Vec::new(), Vec::new(), Vec::new());

    update.extend(settings.get(&UPDATE_SERVER).map(|url| ("SERVER".to_owned(), url)));
    if let Some(RebootWindow { start, length, zone }) = settings.get(&REBOOT_WINDOW) {
        for (part, value) in [("START", start), ("LENGTH", length), ("TIME_ZONE", zone)] {
            let names = ["", "LOCKSMITHD_"].map(|prefix| format!("{prefix}REBOOT_WINDOW_{part}"));
            update.extend(names.map(|name| (name, value.clone())));
        }
    }

    if let Some(own) = settings.get(&BACKUP) {
        let keys = copy.secrets.get(&own.secret).cloned().unwrap_or_default();
        // No key and no endpoint of the config's place must go to this one.
        backup.push(("BACKUP_PLACE".to_owned(), own.place));
        backup.extend(values::only(&keys));
    }
    let usual = (!has_backups && !backup.is_empty()).then_some(BACKUPS_KEPT);
    let keep = settings.get(&BACKUP_KEEP).or(usual);
    backup.extend(keep.map(|count| ("BACKUP_KEEP".to_owned(), count.to_string())));

    // The store has the account, and no start of vulcand must bring back that of the config.
    if settings.get(&ACME).is_some() {
        let names = ["VULCAND_ACME", "VULCAND_ACME_DIRECTORY"];
        vulcand.extend(names.map(|name| (name.to_owned(), String::new())));
    }

    let urls = webhook::SETTINGS
        .iter()
        .filter_map(|(key, _)| copy.secrets.get(&settings.get(key)?.secret));
    let notifier = urls.flat_map(Clone::clone).collect();

    let receiver = settings.get(&SHIP_LOGS).and_then(|own| copy.secrets.get(&own.secret));
    let shipper = receiver.into_iter().flat_map(Clone::clone).collect();

    let serials =
        [DNS.name, BALANCER_HOOK.name].into_iter().filter(|_| settings.follows_balancers());
    let serials = serials
        .filter_map(|name| Some((name.to_owned(), settings.0.get(name)?.serial.to_string())));

    [
        (DNS_MARK, serials.collect(), 0o644),
        (NOTIFIER_ENV, notifier, 0o600),
        (SHIPPER_ENV, shipper, 0o600),
        (UPDATE_CONF, update, 0o644),
        (UPDATE_ORDERS, Orders::variables(settings), 0o644),
        (BACKUP_OF_CLUSTER, backup, 0o600),
        (VULCAND_ENV, vulcand, 0o644),
    ]
    .map(|(path, variables, mode)| (path, lines(&variables), mode))
}

fn lines(variables: &[(String, String)]) -> String {
    let mut text = String::new();
    for (name, value) in variables {
        let value = value.replace(|letter: char| letter == '\'' || letter.is_control(), "");
        _ = writeln!(text, "{name}='{value}'");
    }
    text
}

/// Returns the variables of `etcd-backup.service`. `read` returns a file.
pub(crate) fn backup_variables(read: impl Fn(&str) -> Option<Vec<u8>>) -> BTreeMap<String, String> {
    let files = [BACKUP_SETTINGS, BACKUP_OF_CLUSTER].into_iter().filter_map(read);
    let mut all: BTreeMap<_, _> = files.flat_map(|text| env_file::parse(&text)).collect();
    all.retain(|_, value| !value.is_empty());
    all
}

impl Agent {
    /// Makes the machine agree with the settings. Returns what has failed; `pending` keeps the readers to try again.
    pub(super) async fn apply(
        &self,
        copy: &SettingsCopy,
        pending: &mut BTreeSet<Reader>,
    ) -> Vec<String> {
        let mut results = vec![
            logins::apply(self, &copy.settings, pending).await,
            self.write_variables(copy, pending),
            mirrors::apply(self, &copy.settings, pending).await,
        ];

        for reader in pending.clone() {
            let told = self.tell(reader).await;
            if told.is_ok() {
                pending.remove(&reader);
            }
            results.push(told);
        }
        results.into_iter().filter_map(|result| Some(chain(&result.err()?))).collect()
    }

    fn write_variables(&self, copy: &SettingsCopy, pending: &mut BTreeSet<Reader>) -> Result<()> {
        let backup = copy.settings.get(&BACKUP).unwrap_or_default();
        let lacks_keys = !backup.secret.is_empty() && !copy.secrets.contains_key(&backup.secret);
        let has_backups = self.root.at(BACKUP_SETTINGS).exists();

        let awaits_receiver = copy
            .settings
            .secrets()
            .iter()
            .any(|name| copy.settings.shares_secret(name) && !copy.secrets.contains_key(name));

        // vulcand looks at this file by itself.
        let seconds = copy.settings.get(&ACCESS_LOG).map(|seconds| format!("{seconds}\n"));
        self.put(ACCESS_LOG_SETTING, seconds.as_ref().map(String::as_bytes), 0o644)?;

        for (path, text, mode) in variable_files(copy, has_backups) {
            // The earlier place stays in use meanwhile.
            if (lacks_keys && path == BACKUP_OF_CLUSTER) || (awaits_receiver && path == SHIPPER_ENV)
            {
                continue;
            }
            let content = Some(text.as_bytes()).filter(|text| !text.is_empty());
            if self.put(path, content, mode)? {
                pending.extend((path == UPDATE_CONF).then_some(Reader::Locksmith));
                let is_of_updates = [UPDATE_CONF, UPDATE_ORDERS].contains(&path);
                pending.extend(is_of_updates.then_some(Reader::UpdateEngine));
                pending.extend((path == NOTIFIER_ENV).then_some(Reader::Notifier));
                pending.extend((path == SHIPPER_ENV).then_some(Reader::LogShipper));
                pending.extend((path == DNS_MARK).then_some(Reader::DnsKeeper));
                pending.extend((path == BACKUP_OF_CLUSTER).then_some(Reader::BackupTimer));
            }
        }
        if lacks_keys {
            return invalid("the keys for the backups cannot be read; set `backup` again");
        }
        match copy.settings.secrets().iter().find(|name| !copy.secrets.contains_key(*name)) {
            Some(name) => {
                invalid(format!("the secret `{name}` cannot be read; set its URL or its key again"))
            }
            None => Ok(()),
        }
    }

    async fn tell(&self, reader: Reader) -> Result<()> {
        let (verb, unit) = match reader {
            Reader::Sshd => ("try-reload-or-restart", "ssh.service"),
            Reader::Locksmith => ("try-restart", "locksmithd.service"),
            Reader::UpdateEngine => ("try-reload-or-restart", "update-engine.service"),
            Reader::BackupTimer => ("start", "etcd-backup.timer"),
            Reader::Notifier => ("restart", "corebox-notifier.service"),
            Reader::DnsKeeper => ("restart", "corebox-dns.service"),
            Reader::LogShipper => ("restart", "corebox-log-shipper.service"),
            Reader::Docker => ("try-reload-or-restart", "docker.service"),
        };
        // A masked unit reads nothing, and `systemctl` refuses any job for it.
        if self.call("systemctl", &format!("show -P LoadState {unit}")).await?.trim() != "masked" {
            self.call("systemctl", &format!("--no-block {verb} {unit}")).await?;
        }
        if reader == Reader::Sshd && logins::has_list(self) {
            logins::check_sshd(self).await
        } else {
            Ok(())
        }
    }

    /// Writes or removes a file. Returns `true` if that has changed it.
    pub(crate) fn put(&self, path: &str, content: Option<&[u8]>, mode: u32) -> Result<bool> {
        if std::fs::read(self.root.at(path)).ok().as_deref() == content {
            return Ok(false);
        }
        match content {
            Some(content) => self.write(path, content, "", mode)?,
            None => std::fs::remove_file(self.root.at(path))?,
        }
        Ok(true)
    }

    /// Like [`Self::put`], for a value as JSON.
    pub(super) fn put_json(
        &self,
        path: &str,
        value: Option<&impl Serialize>,
        mode: u32,
    ) -> Result<bool> {
        let text = value.map(|value| serde_json::json!(value).to_string());
        self.put(path, text.as_ref().map(String::as_bytes), mode)
    }

    /// Runs a program with the words of a line, and returns its output.
    pub(crate) async fn call(&self, path: &str, words: &str) -> Result<String> {
        self.feed(path, words, &[]).await
    }

    /// Like [`Self::call`], with an input.
    pub(crate) async fn feed(&self, path: &str, words: &str, input: &[u8]) -> Result<String> {
        let program = Program::new(path, PROGRAM_TIMEOUT).args(words.split(' ')).input(input);
        let ended = self.host.run(&program).await?;
        if ended.code != Some(0) {
            let why = String::from_utf8_lossy(&ended.errors);
            return invalid(format!("`{path} {words}` has failed: {}", why.trim()));
        }
        Ok(String::from_utf8_lossy_owned(ended.output))
    }
}

#[cfg(test)]
mod tests {
    use rpc::wire::settings::Backup;
    use serde_json::json;

    use super::*;
    use crate::admin::configs::S3_VARIABLES;

    #[test]
    fn new_place_gets_nothing_of_the_old_one() {
        let mut copy = SettingsCopy::default();
        copy.settings.set(&BACKUP, &Backup { place: "s3://new".into(), secret: "s".into() }, 1);
        copy.secrets.insert("s".into(), [(S3_VARIABLES[0].to_owned(), "a#b $c".to_owned())].into());
        let [.., (_, own, mode), _] = variable_files(&copy, true);
        let config = "BACKUP_PLACE=s3://old\nBACKUP_KEEP=7\nAWS_ENDPOINT_URL=http://old\n";

        let all = backup_variables(|path| {
            Some(if path == BACKUP_SETTINGS { config } else { &own }.into())
        });
        let expected =
            json!({"BACKUP_PLACE": "s3://new", "BACKUP_KEEP": "7", S3_VARIABLES[0]: "a#b $c"});
        assert_eq!((json!(all), mode), (expected, 0o600));
    }
}
