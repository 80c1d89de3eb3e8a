//! Reads the values of `corebox cluster set`, and shows them again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};

use crate::admin::configs::{BACKUPS_KEPT, S3_VARIABLES};
use crate::error::{CommandError, Result, invalid};
use crate::log_receiver::{self, LogReceiver};
use crate::settings::in_force::Configured;
use crate::settings::zones;
use crate::webhook::{self, Webhook};
use base::cli::environment;
use base::cli::local_store::LocalStore;
use base::host::Linux;
use base::url::Url;
use provision::wire::kept::SettingsCopy;
use rpc::wire::firewall::{self, Firewall, FirewallSetting, OPENINGS_MAX, Opening};
use rpc::wire::requests::ACCESS_LOG_SECONDS_MAX;
use rpc::wire::settings::{
    ACCESS_LOG, ACME, ACME_DIRECTORY, BACKUP, BACKUP_KEEP, BALANCER_HOOK, Backup, DATA_BACKUPS,
    DNS, FIREWALL, HEARTBEAT, ISOLATE_STACKS, Key, LOCAL_BACKUPS, MEMBERS, NOTIFY, REBOOT_WINDOW,
    REGISTRY_MIRROR, RebootWindow, SHIP_LOGS, SSH_KEYS, SealedUrl, Settings, UPDATE_SERVER,
};

/// Name of the setting that replaces all ssh keys.
pub(crate) const SSH: &str = "ssh-keys";
/// Names of the settings, each with the form of its value.
pub(crate) const FORMS: [(&str, &str); 19] = [
    (SSH, "FILE[,FILE]…"),
    (MEMBERS.name, "NUMBER"),
    (BACKUP.name, "s3://BUCKET/PREFIX, with the keys in AWS_*; DIRECTORY; off"),
    (BACKUP_KEEP.name, "NUMBER"),
    (DATA_BACKUPS.name, "on; off"),
    (
        LOCAL_BACKUPS.name,
        "on: accept backups that are only on the machine of their data, as in a cluster of one machine without a bucket; off",
    ),
    (ISOLATE_STACKS.name, "on; off"),
    (UPDATE_SERVER.name, "URL of a feed or an update server; off"),
    (REBOOT_WINDOW.name, "START/LENGTH[/ZONE], as in 'Thu 04:00/1h/Europe/Berlin'; off"),
    (ACME.name, "on or EMAIL, which accept the CA's terms; off"),
    (ACME_DIRECTORY.name, "URL; off for Let's Encrypt"),
    (
        DNS.name,
        "PROVIDER:ZONE[,ZONE]… of cloudflare, digitalocean, hetzner or route53, or rfc2136://SERVER/ZONE, with the key in COREBOX_DNS_KEY; off",
    ),
    (BALANCER_HOOK.name, "URL of a webhook that gets the balancers at each change; off"),
    (REGISTRY_MIRROR.name, "URL[,URL]…; off"),
    (FIREWALL.name, "on; the ports to open, as in '5432 from 192.0.2.0/24,53/udp'; off"),
    (
        NOTIFY.name,
        "URL of a webhook for problems; slack+, ntfy+, discord+ or teams+URL for their formats; off",
    ),
    (HEARTBEAT.name, "URL that is called each minute while all is well; off"),
    (
        ACCESS_LOG.name,
        "TIME for which balancers keep their access logs, such as 24h, up to 7d; off",
    ),
    (
        SHIP_LOGS.name,
        "syslog://HOST, syslog+tls://HOST, or otlp+URL with any headers in COREBOX_LOG_HEADERS: the receiver of all logs; off",
    ),
];
/// Settings with a URL that is a secret, each with its variable.
const SEALED_URLS: [(&Key<SealedUrl>, &str); 4] = [
    (&SHIP_LOGS, log_receiver::URL_VARIABLE),
    (&NOTIFY, webhook::SETTINGS[0].1),
    (&HEARTBEAT, webhook::SETTINGS[1].1),
    (&BALANCER_HOOK, zones::HOOK_VARIABLE),
];
const SWITCHES: [&Key<bool>; 3] = [&DATA_BACKUPS, &LOCAL_BACKUPS, &ISOLATE_STACKS];
pub(super) const ON: &str = "on";
pub(super) const OFF: &str = "off";
/// Most members. Each further one slows all writes.
const MEMBERS_MAX: usize = 9;
/// Directories that a boot empties, or that the unit of the backups cannot write to.
const NO_PLACES: [&str; 10] =
    ["/tmp", "/run", "/var/run", "/var/lock", "/dev", "/proc", "/sys", "/usr", "/etc", "/boot"];

/// Returns the row of [`FORMS`] for a typed name.
pub(crate) fn named(key: &str) -> Result<(&'static str, &'static str)> {
    let found = FORMS.into_iter().find(|(name, _)| *name == key.trim());
    found.ok_or_else(|| CommandError::UnknownSetting(key.escape_debug().to_string()))
}

/// Splits `KEY=VALUE`.
pub(crate) fn split(text: &str) -> Result<(&'static str, &str)> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    let (name, form) = named(key)?;

    // The files for systemd have the values in single quotes.
    if value.trim().is_empty() || value.contains(|it: char| it == '\'' || it.is_control()) {
        return invalid(format!("`{name}` takes {form}"));
    }
    Ok((name, value.trim()))
}

/// Changes a setting other than [`SSH`] at a Unix time.
pub(crate) fn set(copy: &mut SettingsCopy, (name, text): (&str, &str), now: u64) -> Result<()> {
    let given = Some(text).filter(|text| *text != OFF);
    if name == DNS.name {
        return zones::set(copy, given, now);
    }

    let settings = &mut copy.settings;
    if name == MEMBERS.name {
        settings.set(&MEMBERS, &number(name, text, MEMBERS_MAX)?, now);
    } else if name == BACKUP_KEEP.name {
        settings.set(&BACKUP_KEEP, &number(name, text, u32::MAX)?, now);
    } else if name == BACKUP.name {
        let variables = given.map(backup_variables).transpose()?.unwrap_or_default();
        let secret = format!("corebox-backup-{}", hex::encode(base::random::secret::<4>()));
        let secret = if variables.is_empty() { String::new() } else { secret };
        copy.secrets.insert(secret.clone(), variables);
        settings.set(&BACKUP, &Backup { place: given.unwrap_or_default().to_owned(), secret }, now);
    } else if let Some((key, variable)) = SEALED_URLS.iter().find(|(key, _)| key.name == name) {
        let mut sealed = SealedUrl::default();
        if let Some(url) = given {
            let headers;
            (sealed.host, headers) = host_and_headers(name, url)?;
            sealed.secret = format!("corebox-{name}-{}", hex::encode(base::random::secret::<4>()));
            let cluster =
                LocalStore::of_etcdctl().context().map(|it| (webhook::CLUSTER, it.name.clone()));
            let variables = cluster.into_iter().chain(headers).chain([(*variable, url.to_owned())]);
            copy.secrets.insert(
                sealed.secret.clone(),
                variables.map(|(it, value)| (it.to_owned(), value)).collect(),
            );
        }
        settings.set(key, &sealed, now);
    } else if let Some(key) = SWITCHES.iter().find(|key| key.name == name) {
        if given.is_some_and(|text| text != ON) {
            return invalid(format!("`{name}` takes `on` or `off`"));
        }
        settings.set(key, &given.is_some(), now);
    } else if name == ACCESS_LOG.name {
        settings.set(&ACCESS_LOG, &given.map(log_seconds).transpose()?.unwrap_or(0), now);
    } else if name == REBOOT_WINDOW.name {
        settings.set(&REBOOT_WINDOW, &given.map(window).transpose()?.unwrap_or_default(), now);
    } else if name == ACME.name {
        given.map(base::route::options::email).transpose().map_err(CommandError::Invalid)?;
        settings.set(&ACME, &given.unwrap_or_default().to_owned(), now);
    } else if name == REGISTRY_MIRROR.name {
        let urls = given.into_iter().flat_map(|list| list.split(',')).map(mirror);
        settings.set(&REGISTRY_MIRROR, &urls.collect::<Result<_>>()?, now);
    } else if name == FIREWALL.name {
        let trial = given.map(openings).transpose()?;
        let before = settings.get(&FIREWALL).unwrap_or_default().lasting;
        let lasting = if trial.is_some() { before } else { Firewall::Off };
        settings.set(&FIREWALL, &FirewallSetting { lasting, trial }, now);
    } else if name == ACME_DIRECTORY.name {
        settings.set(&ACME_DIRECTORY, &given.map(directory).transpose()?.unwrap_or_default(), now);
    } else {
        settings.set(&UPDATE_SERVER, &given.map(url).transpose()?.unwrap_or_default(), now);
    }
    Ok(())
}

/// Checks the URL of one of the [`SEALED_URLS`]. Returns its host, and the variable with its headers if it has any.
fn host_and_headers(name: &str, url: &str) -> Result<(String, Option<(&'static str, String)>)> {
    let refused = |why: &dyn std::fmt::Display| CommandError::Invalid(format!("`{name}`: {why}"));
    if name != SHIP_LOGS.name {
        return Ok((url.parse::<Webhook>().map_err(|why| refused(&why))?.host(), None));
    }

    let receiver = url.parse::<LogReceiver>().map_err(|why| refused(&why))?;
    let headers = environment::variable(log_receiver::HEADERS_VARIABLE);
    receiver.headers(headers.as_deref().unwrap_or_default()).map_err(|why| refused(&why))?;
    Ok((receiver.host(), headers.map(|text| (log_receiver::HEADERS_VARIABLE, text))))
}

fn log_seconds(text: &str) -> Result<u64> {
    let seconds =
        if text == ON { Some(ACCESS_LOG_SECONDS_MAX) } else { base::go_duration::age(text) };
    let seconds = seconds.filter(|seconds| (60..=ACCESS_LOG_SECONDS_MAX).contains(seconds));
    seconds.map_or_else(|| invalid("`access-log` takes a time from `1m` to `7d`, or `off`"), Ok)
}

/// Returns some seconds in their largest whole unit; nothing for none.
pub(crate) fn shown_seconds(seconds: u64) -> String {
    let units = [(86_400, 'd'), (3_600, 'h'), (60, 'm'), (1, 's')];
    let unit = units.into_iter().find(|(length, _)| seconds > 0 && seconds.is_multiple_of(*length));
    unit.map_or_default(|(length, unit)| format!("{}{unit}", seconds / length))
}

/// Returns a sentence for each kind of backups, and for DNS records, that a change gives up. `has_backups` is `true` if the store has been
/// backed up, since a machine of 0.3.0 does not tell what its config says.
pub(crate) fn losses(
    before: &Settings,
    after: &Settings,
    configured: &Configured,
    has_backups: bool,
) -> Vec<String> {
    let mut losses = Vec::new();
    let [was_on, is_on] =
        [before, after].map(|all| all.get(&BACKUP).map(|backup| !backup.place.is_empty()));
    let is_configured = configured.contains_key(BACKUP.name);
    let is_on = is_on.or(was_on.map(|_| is_configured));
    if was_on.unwrap_or(is_configured || has_backups) && is_on == Some(false) {
        losses.push(
            "the store is no longer backed up, and the cluster loses its access to any backups in a bucket"
                .to_owned(),
        );
    }

    let [had, has] = [before, after].map(|all| all.dns().unwrap_or_default().zones);
    let zones = had.names.difference(&has.names).map(|zone| {
        format!("the DNS records in {zone} stay as they are when a machine fails, and its wildcard certificates are not renewed")
    });
    let wildcards =
        had.wildcards.difference(&has.wildcards).filter(|name| has.around(name).is_some());
    losses.extend(zones.chain(wildcards.map(|name| {
        format!("without a route of its own, {name} loses its records and its certificate")
    })));

    let [kept, keeps] =
        [before, after].map(|all| all.get(&ACCESS_LOG).unwrap_or(ACCESS_LOG_SECONDS_MAX));
    if keeps < kept {
        let part = if keeps == 0 {
            String::new()
        } else {
            format!(" of more than {} ago", shown_seconds(keeps))
        };
        losses.push(format!("the balancers delete their access logs{part}"));
    }

    let usual =
        configured.get(BACKUP_KEEP.name).and_then(|text| text.parse().ok()).unwrap_or(BACKUPS_KEPT);
    let [kept, keeps] = [before, after].map(|all| all.get(&BACKUP_KEEP).unwrap_or(usual));
    if keeps < kept {
        losses.push(format!("all but the newest {keeps} backups of the store are deleted"));
    }
    losses
}

fn number<T: std::str::FromStr + PartialOrd + From<u8> + std::fmt::Display + Copy>(
    name: &str,
    text: &str,
    max: T,
) -> Result<T> {
    let number = text.parse().ok().filter(|number| (T::from(1)..=max).contains(number));
    number.map_or_else(|| invalid(format!("`{name}` takes a number from 1 to {max}")), Ok)
}

pub(super) fn openings(text: &str) -> Result<Vec<Opening>> {
    let parts = text.split(',').filter(|_| text != ON).map(str::parse::<Opening>);
    let open: BTreeSet<_> =
        parts.collect::<std::result::Result<_, _>>().or_else(|why| invalid(why.to_string()))?;
    if open.len() > OPENINGS_MAX {
        return invalid(format!("`firewall` takes at most {OPENINGS_MAX} entries; use ranges"));
    }
    Ok(open.into_iter().collect())
}

/// Checks a URL. Each worker reads the settings, so it must have no password.
fn url(text: &str) -> Result<String> {
    let text = text.trim();
    if text.contains('@') {
        return invalid("a URL in the settings cannot have a password, since all machines read it");
    }
    let is_web = text.starts_with("http://") || text.starts_with("https://");
    if !is_web || text.contains(' ') || text.parse::<Url>().is_err() {
        return invalid(format!("`{text}` is not a URL such as `https://HOST/PATH`"));
    }
    Ok(text.to_owned())
}

/// vulcand refuses a CA without TLS.
fn directory(text: &str) -> Result<String> {
    if !text.starts_with("https://") {
        return invalid(format!("the directory `{text}` must begin with `https://`"));
    }
    url(text)
}

/// Docker does not start with a mirror that has a query.
fn mirror(text: &str) -> Result<String> {
    if text.contains(['?', '#']) {
        return invalid(format!("the mirror `{text}` cannot have `?` or `#`"));
    }
    url(text)
}

pub(crate) fn window(text: &str) -> Result<RebootWindow> {
    let RebootWindow { start, length, zone } = RebootWindow::from_text(text);
    let is_zero = |one: &str| base::go_duration::parse(one.trim()).is_some_and(|it| it.is_zero());
    if start.is_empty() || length.is_empty() || length.split(',').any(is_zero) {
        return invalid(format!("`{text}` is not a window such as `Thu 04:00/1h`"));
    }

    let variable = |name: &str| match name {
        "REBOOT_WINDOW_START" => Some(start.clone()),
        "REBOOT_WINDOW_LENGTH" => Some(length.clone()),
        "REBOOT_WINDOW_TIME_ZONE" => Some(zone.clone()),
        _ => None,
    };
    let read = update::locksmith::config::Config::read(&Linux::default(), variable);
    read.or_else(|error| invalid(base::exit::chain(&error)))?;
    Ok(RebootWindow { start, length, zone })
}

/// Checks the place of backups. Returns those of [`S3_VARIABLES`] that it needs, from the environment.
pub(crate) fn backup_variables(place: &str) -> Result<BTreeMap<String, String>> {
    let variables = checked_place(place, s3_variables(environment::variable))?;
    if !variables.is_empty() && are_temporary(environment::variable) {
        return Err(CommandError::TemporaryKeys);
    }
    Ok(variables)
}

/// Returns `true` for keys that need a token, and expire. Amazon's ids of such keys have a prefix of their own.
fn are_temporary(variable: impl Fn(&str) -> Option<String>) -> bool {
    variable("AWS_SESSION_TOKEN").is_some_and(|token| !token.is_empty())
        || variable("AWS_ACCESS_KEY_ID").is_some_and(|id| id.starts_with("ASIA"))
}

/// Takes the region and the endpoint under either of their names, in the order of `etcdctl`.
fn s3_variables(variable: impl Fn(&str) -> Option<String>) -> BTreeMap<String, String> {
    let value = |name| match name {
        "AWS_REGION" => variable(name).or_else(|| variable("AWS_DEFAULT_REGION")),
        "AWS_ENDPOINT_URL" => variable("AWS_ENDPOINT_URL_S3").or_else(|| variable(name)),
        _ => variable(name),
    };
    S3_VARIABLES.into_iter().filter_map(|name| Some((name.to_owned(), value(name)?))).collect()
}

/// Returns the stored variables of a bucket, and an empty value for each other one that could lead elsewhere.
pub(crate) fn only(stored: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let others = ["AWS_SESSION_TOKEN", "AWS_ENDPOINT_URL_S3", "AWS_DEFAULT_REGION"];
    let value = |name: &str| (name.to_owned(), stored.get(name).cloned().unwrap_or_default());
    S3_VARIABLES.into_iter().chain(others).map(value).collect()
}

fn checked_place(
    place: &str,
    variables: BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>> {
    let is_plain = |text: &str| !text.contains(|it: char| it == '\'' || it.is_control());
    let is_s3 =
        place.strip_prefix("s3://").is_some_and(|bucket| bucket.starts_with(char::is_alphanumeric));
    if !is_plain(place) || !(is_s3 || place.starts_with('/')) {
        let place = place.escape_debug();
        return invalid(format!("`{place}` is neither `s3://BUCKET/PREFIX` nor an absolute path"));
    }

    if !is_s3 {
        let path = Path::new(place);
        let climbs = path.components().any(|part| part == Component::ParentDir);
        if climbs || NO_PLACES.iter().any(|folder| path.starts_with(folder)) {
            return invalid(format!(
                "`{place}` cannot keep backups; take a directory below `/var`"
            ));
        }
        return Ok(BTreeMap::new());
    }

    if let Some(name) = S3_VARIABLES[..2].iter().find(|name| !variables.contains_key(**name)) {
        return invalid(format!("the members need keys for `{place}`; set `{name}`"));
    }
    match variables.iter().find(|(_, value)| !is_plain(value)) {
        Some((name, _)) => invalid(format!("`{name}` cannot have a `'` or a control character")),
        None => Ok(variables),
    }
}

/// Returns the value of a setting in the form that sets it, with its serial; `None` if the configs decide.
pub(crate) fn set_value(settings: &Settings, key: &str) -> Option<(String, u64)> {
    let serial = if key == SSH {
        let own = settings.0.iter().filter(|(name, _)| name.starts_with(SSH_KEYS.name));
        own.map(|(_, entry)| entry.serial).max()?
    } else {
        settings.0.get(key).filter(|entry| !entry.value.is_null())?.serial
    };
    // A trial that was undone leaves the firewall to the configs.
    if key == FIREWALL.name && settings.get(&FIREWALL)?.lasting == Firewall::AsConfigured {
        return None;
    }

    let text = shown(settings, key);
    Some((if text.is_empty() { OFF.to_owned() } else { text }, serial))
}

pub(crate) fn shown_window(RebootWindow { start, length, zone }: &RebootWindow) -> String {
    format!("{start}/{length}/{zone}").trim_end_matches('/').to_owned()
}

pub(crate) fn shown_firewall(open: &[Opening]) -> String {
    if open.is_empty() { ON.to_owned() } else { firewall::listed(open) }
}

fn shown(settings: &Settings, key: &str) -> String {
    let text = if key == SSH {
        let keys = settings.items(&SSH_KEYS);
        let added = keys.iter().filter(|(_, key)| key.is_some()).count();
        format!("{added} added, {} refused; see `corebox access list`", keys.len() - added)
    } else if key == BACKUP.name {
        settings.get(&BACKUP).unwrap_or_default().place
    } else if let Some((own, _)) = SEALED_URLS.iter().find(|(own, _)| own.name == key) {
        settings.get(own).unwrap_or_default().host
    } else if let Some(own) = SWITCHES.iter().find(|own| own.name == key) {
        if settings.get(own) == Some(true) { ON } else { OFF }.to_owned()
    } else if key == DNS.name {
        return settings.dns().map_or_default(|own| dns::setting::shown(&own));
    } else if key == ACCESS_LOG.name {
        shown_seconds(settings.get(&ACCESS_LOG).unwrap_or(0))
    } else if key == REBOOT_WINDOW.name {
        shown_window(&settings.get(&REBOOT_WINDOW).unwrap_or_default())
    } else if key == FIREWALL.name {
        return match settings.get(&FIREWALL).unwrap_or_default().lasting {
            Firewall::On(open) => shown_firewall(&open),
            Firewall::Off | Firewall::AsConfigured => String::new(),
        };
    } else if key == REGISTRY_MIRROR.name {
        settings.get(&REGISTRY_MIRROR).unwrap_or_default().join(",")
    } else {
        let value = &settings.0[key].value;
        value.as_str().map_or_else(|| value.to_string(), str::to_owned)
    };
    rpc::wire::report::sentence(&text)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn after(text: &str) -> Result<Settings> {
        let mut copy = SettingsCopy::default();
        set(&mut copy, split(text)?, 1).map(|()| copy.settings)
    }

    #[test]
    fn each_value_is_shown_as_it_was_typed() {
        for text in [
            "members=5",
            "backup=/var/backups",
            "backup=off",
            "backup-keep=24",
            "local-backups=on",
            "access-log=36h",
            "access-log=off",
            "update-server=http://a:8000/v1/update/",
            "reboot-window=Thu 04:00, Sun 22:00/1h",
            "reboot-window=04:00/30m/UTC",
            "reboot-window=off",
            "acme=ops@shop.example",
            "acme-directory=https://ca/dir",
            "registry-mirror=http://a:5000,https://b",
            "registry-mirror=off",
        ] {
            let settings = after(text).unwrap();
            let set = FORMS
                .iter()
                .filter_map(|(key, _)| Some(format!("{key}={}", set_value(&settings, key)?.0)));
            let set: Vec<_> = set.collect();
            assert_eq!(set, [text]);
        }
    }

    #[test]
    fn only_an_end_of_backups_or_fewer_of_them_is_a_loss() {
        for (old, new, has_backups, loss) in [
            ("backup=/var/a", "backup=off", false, "no longer backed up"),
            ("members=3", "backup=off", true, "no longer backed up"),
            ("members=3", "backup=off", false, ""),
            ("backup=off", "members=3", true, ""),
            ("backup=/var/a", "backup=/var/b", true, ""),
            ("members=3", "backup-keep=9", true, "the newest 9"),
            ("backup-keep=9", "backup-keep=8", true, "the newest 8"),
            ("backup-keep=9", "backup-keep=10", true, ""),
            ("backup-keep=9", "members=3", true, ""),
        ] {
            let before = after(old).unwrap();
            let mut copy = SettingsCopy { settings: before.clone(), ..SettingsCopy::default() };
            set(&mut copy, split(new).unwrap(), 2).unwrap();

            let said = losses(&before, &copy.settings, &Configured::new(), has_backups).concat();
            assert!(
                said.contains(loss) && said.is_empty() == loss.is_empty(),
                "{old}, {new}: {said}"
            );
        }
    }

    #[test]
    fn bucket_of_the_configs_is_lost_also_before_its_first_backup() {
        let configured = Configured::from([(BACKUP.name.into(), "s3://backups".into())]);
        let said = losses(&Settings::default(), &after("backup=off").unwrap(), &configured, false);
        assert!(said.concat().contains("no longer backed up"), "{said:?}");
    }

    #[test]
    fn mistakes_are_named() {
        for (text, words) in [
            ("member=3", "there is no setting `member`"),
            ("members", "takes NUMBER"),
            ("members=0", "from 1 to 9"),
            ("members=off", "from 1 to 9"),
            ("backup=gs://a", "neither"),
            ("backup=/tmp/backups", "cannot keep"),
            ("backup=/var/../run", "cannot keep"),
            ("update-server=updates.example", "not a URL"),
            ("update-server=https://ada:word@a/", "password"),
            ("update-server=http://a/'\nX=1", "takes URL"),
            ("reboot-window=04:00", "not a window"),
            ("reboot-window=04:00/0s", "not a window"),
            ("reboot-window=04:00/25h", "exceed"),
            ("reboot-window=04:00/1h/Europe/Nowhere", "Nowhere"),
            ("acme=ops", "address"),
            ("acme-directory=http://ca/dir", "must begin with"),
            ("registry-mirror=http://a,", "not a URL"),
        ] {
            let why = after(text).unwrap_err().to_string();
            assert!(why.contains(words), "{text}: {why}");
        }
    }

    #[test]
    fn bucket_needs_keys_that_a_file_can_hold() {
        let keys = |secret: &str| {
            let values = ["id", secret].map(str::to_owned);
            S3_VARIABLES.map(str::to_owned).into_iter().zip(values).collect()
        };
        assert_eq!(checked_place("s3://a/b", keys("a#b $c")).unwrap(), keys("a#b $c"));
        assert_eq!(checked_place("/var/b", keys("a")).unwrap(), BTreeMap::new());
        checked_place("s3://a", keys("a'b")).unwrap_err();
        checked_place("s3://a", BTreeMap::new()).unwrap_err();
    }

    #[test]
    fn token_or_prefix_marks_keys_as_temporary() {
        for (id, token, is_temporary) in
            [("AKIA1", "", false), ("lab", "a", true), ("ASIA1", "", true)]
        {
            let variable =
                |name: &str| Some(if name == "AWS_SESSION_TOKEN" { token } else { id }.to_owned());
            assert_eq!(are_temporary(variable), is_temporary, "{id}");
        }
    }

    #[test]
    fn bucket_is_tried_as_the_members_would_reach_it() {
        let has = |name: &str| ["AWS_ENDPOINT_URL_S3", "AWS_SESSION_TOKEN"].contains(&name);
        let tried = only(&s3_variables(|name| has(name).then(|| name.to_owned())));

        assert_eq!(tried["AWS_ENDPOINT_URL"], "AWS_ENDPOINT_URL_S3");
        assert_eq!(tried["AWS_SESSION_TOKEN"], "");
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default()
        })]

        #[test]
        fn accepted_value_stays_on_its_line(at in 1..10_usize, start in "(http://|/|04:00/|a@)?", rest in "\\PC{0,12}|[ -~\n]{0,9}") {
            if let Ok(settings) = after(&format!("{}={start}{rest}", FORMS[at].0)) {
                prop_assert!(!shown(&settings, FORMS[at].0).contains('\''));
                prop_assert!(!serde_json::json!(settings).to_string().replace("\\\\", "").contains("\\n"));
            }
        }
    }
}
