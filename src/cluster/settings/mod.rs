//! Changes the settings of a cluster, and waits for its machines.
//!
//! ```text
//!   KEY=VALUE ─▶ values ─▶ Draft ─ one compare-and-swap ─▶ store ─▶ each machine's agent ─▶ its report
//!                                                            └─▶ configs: the cluster's directory
//! ```
//! **Not here:** the effects on a machine (`crate::agent`), and the format (`rpc::wire::settings`).

pub(crate) mod configs;
pub(crate) mod firewall_trial;
pub(crate) mod in_force;
pub(crate) mod logins;
pub(crate) mod ports;
pub(crate) mod values;
pub(crate) mod zones;

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;

use crate::admin::tokens;
use crate::error::{CommandError, Result, invalid};
use crate::machines::{self, Machine, Standing};
use crate::settings::in_force::Facts;
use crate::store::Store;
use base::cli::output::Output;
use base::clock::{Clock as _, SystemClock};
use base::wait;
use provision::wire::kept::SettingsCopy;
use rpc::document;
use rpc::keys::{Keys as _, Write};
use rpc::wire::dns::ZONES;
use rpc::wire::prefixes::{ISSUERS, VULCAND};
use rpc::wire::report::{Difference, Report};
use rpc::wire::settings::{
    ACME, ACME_DIRECTORY, BACKUP, DNS, LAST_BACKUP, PEOPLE, REVOKED, SETTINGS, Settings,
};
use rpc::wire::trust::{CLIENTS, Client, REPORTS, SECRETS, is_machine_id};

/// Longest value of the key, in bytes. Each machine reads it at each change.
const BYTES_MAX: usize = 256 << 10;
/// Time for the machines that run to take a change. A worker may first have to find another member.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(15);
/// Attempts of a change that does not depend on the other settings.
const ATTEMPTS_MAX: u32 = 10;
/// Machines that one message names.
const NAMED_MAX: usize = 10;

/// Settings as the store has them, and as they are to be.
#[derive(Debug)]
pub(crate) struct Draft {
    pub(crate) before: Settings,
    /// Index of their last change.
    pub(crate) index: u64,
    pub(crate) after: SettingsCopy,
}

impl Draft {
    pub(crate) async fn read(store: &Store) -> Result<Self> {
        let (before, index) = store.read::<Settings>(SETTINGS).await?;
        let after = SettingsCopy { settings: before.clone(), ..SettingsCopy::default() };
        Ok(Self { before, index, after })
    }

    /// Writes the settings, unless somebody else has changed them since they were read.
    pub(crate) async fn publish(&self, store: &Store) -> Result<()> {
        let Self { before, index, after: SettingsCopy { settings, secrets, .. } } = self;
        if settings == before {
            return Ok(());
        }
        // A key can always be taken away.
        let grows = |(name, entry): (&String, &rpc::wire::settings::Entry)| {
            !before.0.contains_key(name) && !entry.value.is_null()
        };
        if json!(settings).to_string().len() > BYTES_MAX && settings.0.iter().any(grows) {
            return invalid("the settings would have more than 256 KiB");
        }

        let [old, new] = [before, settings].map(Settings::secrets);
        for (name, variables) in new.difference(&old).filter_map(|name| secrets.get_key_value(name))
        {
            store.api.set_secret(name, json!(variables).to_string().as_bytes()).await?;
        }
        match document::swap(&store.keys, SETTINGS, settings, *index).await {
            Err(failure) if failure.is_conflict() => return Err(CommandError::Overtaken),
            swapped => swapped?,
        };

        for name in old.difference(&new).filter(|name| base::cli::context::is_name(name)) {
            document::remove(&store.keys, &format!("{SECRETS}/{name}")).await?;
        }
        let has_changed = |name| before.0.get(name) != settings.0.get(name);
        if has_changed(BACKUP.name) {
            let is_on = match settings.get(&BACKUP) {
                Some(backup) => !backup.place.is_empty(),
                None => Facts::read(store).await?.configured().contains_key(BACKUP.name),
            };
            // Its age would become a problem.
            if !is_on {
                document::remove(&store.keys, LAST_BACKUP).await?;
            }
        }
        // The balancers would go on asking for proofs by DNS.
        if has_changed(DNS.name) && settings.dns().is_none() {
            document::remove(&store.keys, &format!("{VULCAND}/{ZONES}")).await?;
        }
        if has_changed(ACME.name) || has_changed(ACME_DIRECTORY.name) {
            write_issuer(store, settings).await?;
        }
        Ok(())
    }
}

/// Makes a change that holds whatever others set meanwhile. Returns the new settings.
pub(crate) async fn change(store: &Store, edit: impl Fn(&mut Settings, u64)) -> Result<Settings> {
    let mut attempts = 1;
    loop {
        let mut draft = Draft::read(store).await?;
        edit(&mut draft.after.settings, now());
        match draft.publish(store).await {
            Err(CommandError::Overtaken) if attempts < ATTEMPTS_MAX => attempts += 1,
            published => return published.map(|()| draft.after.settings),
        }
    }
}

pub(crate) fn now() -> u64 {
    SystemClock.now().as_secs()
}

/// Adds the secrets that some settings name, and drops the others. Only an admin and a member can read them.
pub(crate) async fn fetch_secrets(store: &Store, copy: &mut SettingsCopy) -> Result<()> {
    let mut names = copy.settings.secrets();
    copy.secrets.retain(|known, _| names.remove(known));

    // One that is lost must not keep the others from their machines.
    let mut result = Ok(());
    for name in names {
        let fetched = store.api.secret(&name).await.map_err(CommandError::from).and_then(|text| {
            // serde's message could quote a key.
            serde_json::from_slice(&text)
                .or_else(|_| invalid(format!("the secret `{name}` is damaged")))
        });
        result = result.and(fetched.map(|variables| drop(copy.secrets.insert(name, variables))));
    }
    result
}

/// Gives vulcand's key the account that the settings lead to.
async fn write_issuer(store: &Store, settings: &Settings) -> Result<()> {
    if let Some(issuer) = Facts::read(store).await?.issuer_with(settings) {
        store.keys.put(&format!("{ISSUERS}/{}", issuer.id), Write::json(&issuer)).await?;
    } else {
        document::remove(&store.keys, ISSUERS).await?;
    }
    Ok(())
}

/// Gives the records of people back what a restore has taken from them. It never lets a refused key in.
pub(crate) async fn restore_people(store: &Store, settings: &Settings) -> Result<()> {
    let mut people: Vec<_> = settings.items(&PEOPLE).into_iter().map(|(_, it)| it).collect();
    people.sort_by_key(|person| (person.since, !person.is_revoked));
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for person in people.into_iter().filter(|person| base::cli::context::is_name(&person.name)) {
        by_name.entry(person.name.clone()).or_default().push(person);
    }
    if by_name.is_empty() {
        return Ok(());
    }

    // A record that cannot be read must not keep the others from being mended.
    let records = document::all_parsed::<Client>(&store.keys, CLIENTS).await?;
    let mut result = Ok(());
    for (name, all) in by_name {
        let mend = |record: &mut Option<Client>| {
            let Some(last) = all.last() else { return };
            let was_revoked = |key: &String| all.iter().any(|it| it.is_revoked && it.key == *key);
            // A record of the same second is at least as new as the entry.
            let is_outdated = record.as_ref().is_none_or(|record| {
                let has_key = record.keys.values().eq([&last.key]);
                record.keys.values().any(was_revoked)
                    || if has_key { record.is_rebuilt } else { record.since < last.since }
            });
            if is_outdated {
                let keys = (!last.is_revoked).then(|| (last.role, last.key.clone()));
                let (since, expires) = (last.since, last.expires);
                *record = Some(Client {
                    keys: keys.into_iter().collect(),
                    since,
                    expires,
                    author: last.author.clone(),
                    ..Client::default()
                });
            }
        };

        let mut mended = records.get(&name).cloned();
        mend(&mut mended);
        if mended.as_ref() != records.get(&name) {
            result = result.and(store.change(&format!("{CLIENTS}/{name}"), mend).await);
        }
    }
    result
}

/// Revokes the workers and the tokens again that a restore has brought back.
pub(crate) async fn restore_revocations(store: &Store, settings: &Settings) -> Result<()> {
    let ids = settings.get(&REVOKED).unwrap_or_default();
    if ids.is_empty() {
        return Ok(());
    }

    for token in tokens::valid(store).await?.iter().filter(|token| ids.contains(&token.id)) {
        tokens::end(store, token).await?;
    }
    let records = document::all_parsed::<Client>(&store.keys, CLIENTS).await?;
    for id in ids.iter().filter(|id| is_machine_id(id)) {
        if records.get(id).is_none_or(|record| !record.keys.is_empty()) {
            machines::revoke_client(store, id).await?;
            machines::forget(store, id).await?;
        }
    }
    Ok(())
}

/// Waits until the machines that run have the settings, and names the others. Fails if one cannot apply them.
/// Returns the number of those that run and do not answer.
pub(crate) async fn await_machines(
    store: &Store,
    settings: &Settings,
    output: &mut Output,
) -> Result<usize> {
    let mut all = machines::list(store).await?;
    all.retain(|machine| machine.standing != Standing::Revoked);
    let runs = machines::is_running(&all);

    let look = || async {
        // A later change holds this one too.
        let mut settings = settings.clone();
        settings.merge(&store.settings().await?);

        let reports = store.list::<Report>(REPORTS).await?;
        let difference = |machine: &Machine| {
            let report = reports.get(&machine.id).filter(|_| !machine.has_stale_report);
            report.cloned().unwrap_or_default().difference(&settings)
        };
        Result::Ok(all.iter().filter_map(|it| Some((it, difference(it)?))).collect::<Vec<_>>())
    };
    let is_awaited = |(machine, why): &(&Machine, _)| *why == Difference::Behind && runs(machine);
    let differing = wait::until(SPREAD_TIMEOUT, look, |all| !all.iter().any(is_awaited)).await?;

    let count = all.len() - differing.len();
    output.complain(format_args!("The change holds on {count} of {} machines.", all.len()));
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (machine, why) in &differing {
        let why = match why {
            _ if !runs(machine) => "is off, and follows when it returns".to_owned(),
            Difference::Behind => "does not answer, and follows when it does".to_owned(),
            Difference::Unreported => {
                "has reported no settings, and follows when its trust agent can use the store"
                    .to_owned()
            }
            Difference::Ahead | Difference::Failed(_) => why.to_string(),
        };
        groups.entry(why).or_default().push(machine.label());
    }
    for (why, labels) in groups {
        output.complain(format_args!("warning: {}: it {why}", some_of(&labels)));
    }

    let has_failed =
        differing.iter().any(|(it, why)| matches!(why, Difference::Failed(_)) && runs(it));
    if has_failed {
        invalid("the change is saved, but has no effect on some machines")
    } else {
        Ok(differing.iter().filter(|pair| is_awaited(pair)).count())
    }
}

/// Returns the first of some names, and the number of the others.
pub(crate) fn some_of(names: &[String]) -> String {
    base::cli::output::some_of(names, NAMED_MAX)
}
