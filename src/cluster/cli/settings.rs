//! `corebox cluster settings`, `set`, `unset` and `notify`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::admin::founding::{self, Folder};
use crate::cli::{consent, format, switch, texts, verb};
use crate::error::{CommandError, Result, invalid};
use crate::itself;
use crate::machines;
use crate::settings::in_force::{Facts, Row, configured_on};
use crate::settings::values::{self, FORMS, SSH};
use crate::settings::{self, Draft, firewall_trial, logins, ports, some_of, zones};
use crate::store::Store;
use crate::webhook::{self, Test};
use base::cli::context::{Context, Contexts};
use base::cli::local_store::LocalStore;
use base::cli::output::{Listing, Output, format_argument};
use base::cli::runtime;
use base::net::tls::Holder;
use base::wait;
use rpc::document;
use rpc::keys::{Keys as _, Write};
use rpc::wire::report::sentence;
use rpc::wire::settings::{
    ACME, ACME_DIRECTORY, BACKUP, DNS, FIREWALL, LAST_BACKUP, MEMBERS, SSH_KEYS, Settings, SshKey,
};
use rpc::wire::trust::{CLIENTS, Client, SECRETS};

/// Time for a member to send a test. It covers the choice of another one, and a URL that hangs.
const TEST_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) fn commands() -> [Command; 4] {
    let mut forms = "Settings:".to_owned();
    for (name, form) in FORMS {
        _ = write!(forms, "\n  {name:<16} {form}");
    }

    let yes =
        || switch("yes", "Do not ask before ports are opened or closed, or backups are given up");
    let pairs = Arg::new("pairs").value_name("KEY=VALUE").required(true).action(ArgAction::Append);
    [
        verb("settings", "Show the value of each setting, and its source").arg(format_argument()),
        verb("set", "Change settings on all machines, for good")
            .args([pairs, no_check(), yes()])
            .after_help(forms),
        verb("unset", "Let settings follow the machines' configs again").args([
            Arg::new("keys").value_name("KEY").required(true).action(ArgAction::Append),
            yes(),
        ]),
        verb("notify", "Let the cluster send a test to the URLs of `notify` and `heartbeat`"),
    ]
}

pub(super) fn run(verb: &str, matches: &ArgMatches, output: &mut Output) -> Result<()> {
    if verb == "set" {
        let typed = texts(matches, "pairs");
        let pairs: Vec<_> = typed.iter().map(|text| values::split(text)).collect::<Result<_>>()?;
        let (store, fresh) = (Store::of_user()?, Store::of_user()?);
        return runtime::on_this_thread(Box::pin(set((&store, &fresh), &pairs, matches, output)));
    }

    let store = Store::of_user()?;
    if verb == "notify" {
        return runtime::on_this_thread(test_webhooks(&store, output));
    }
    if verb == "unset" {
        return runtime::on_this_thread(Box::pin(unset(&store, matches, output)));
    }

    let rows = runtime::on_this_thread(rows(&store))?;
    let cells = |Row { key, value, source, changed }: &Row| {
        let source = format!("{source:?}").to_lowercase();
        vec![(*key).to_owned(), value.clone(), source, changed.clone().unwrap_or_default()]
    };
    let headers = &["KEY", "VALUE", "SOURCE", "CHANGED"];
    output.listing(format(matches), &Listing { headers, rows: &rows, cells });
    Ok(())
}

async fn rows(store: &Store) -> Result<Vec<Row>> {
    let (settings, facts, members) =
        tokio::join!(biased; store.settings(), Facts::read(store), store.wanted());
    let settings = settings?;
    Ok(facts?.rows(&settings, members))
}

async fn unset(store: &Store, matches: &ArgMatches, output: &mut Output) -> Result<()> {
    let names = texts(matches, "keys").into_iter().map(|key| Ok(values::named(&key)?.0));
    let names = names.collect::<Result<BTreeSet<_>>>()?;
    if names.contains(SSH) {
        return invalid(
            "a key that was taken away stays refused; `corebox cluster set ssh-keys=FILE` names the keys anew",
        );
    }

    let (mut draft, facts) = (Draft::read(store).await?, Facts::read(store).await?);
    store.require_secured().await?;
    store.check_context(store_context().as_ref()).await?;
    let runs = machines::is_running(&facts.machines);
    let silent = facts.machines.iter().filter(|it| runs(it) && configured_on(it).is_none());
    let silent: Vec<_> = silent.map(machines::Machine::label).collect();
    if !silent.is_empty() {
        return invalid(format!(
            "the config of {} is unknown, so nothing is changed; update the machines first",
            some_of(&silent)
        ));
    }

    for name in names.iter().filter(|name| draft.before.0.contains_key(**name)) {
        draft.after.settings.unset(name, settings::now());
    }
    ask((store, &facts), &draft, &names, matches, output).await?;
    draft.publish(store).await?;

    let spread = spread(store, &draft.after.settings, output).await;
    for Row { key, value, .. } in rows(store).await?.iter().filter(|row| names.contains(row.key)) {
        let text = format!("follows the configs: {value}");
        store.notify("setting", key, &text).await;
        output.line(format_args!("{key} {text}"));
    }
    spread
}

/// Names the backups that a change gives up and the ports that it opens or closes, and asks if there are any.
async fn ask(
    (store, facts): (&Store, &Facts),
    Draft { before, after, .. }: &Draft,
    names: &BTreeSet<&str>,
    matches: &ArgMatches,
    output: &mut Output,
) -> Result<()> {
    let (after, has_backups) =
        (&after.settings, document::read(&store.keys, LAST_BACKUP).await?.is_some());
    let mut losses = values::losses(before, after, &facts.configured(), has_backups);
    losses.extend(ports::changes(facts, after, names));

    if names.contains(FIREWALL.name) {
        let has_acme = facts.issuer_with(after).is_some();
        losses.extend(show_closing(
            &firewall_trial::closing(&facts.machines, after, has_acme)?,
            output,
        ));
    }
    if !losses.is_empty() {
        consent(matches).get(&losses, "Change the settings?", output).await?;
    }
    Ok(())
}

async fn test_webhooks(store: &Store, output: &mut Output) -> Result<()> {
    let settings = store.settings().await?;
    if webhook::SETTINGS
        .iter()
        .all(|(key, _)| settings.get(key).is_none_or(|it| it.host.is_empty()))
    {
        return invalid("no URL is set; `corebox cluster set notify=URL` sets one");
    }
    let request = Write::json(&Test::default());
    store.keys.put(webhook::TEST, request.with_ttl(TEST_TIMEOUT)).await?;

    let is_over =
        |(test, _): &(Option<Test>, u64)| test.as_ref().is_none_or(|test| test.results.is_some());
    let (test, _) = wait::until(TEST_TIMEOUT, || store.read(webhook::TEST), is_over).await?;
    let Some(Test { results: Some(results) }) = test else {
        return invalid("no member has sent it; see `systemctl status corebox-notifier` on one");
    };

    let mut failures = Vec::new();
    for (label, failure) in results {
        match failure {
            Some(why) => failures.push(sentence(&format!("{label}: {why}"))),
            None => output.line(format_args!("The test has reached {}.", sentence(&label))),
        }
    }
    if failures.is_empty() { Ok(()) } else { invalid(failures.join("; ")) }
}

/// `fresh` is the same store, to which no connection is open.
async fn set(
    (store, fresh): (&Store, &Store),
    pairs: &[(&str, &str)],
    matches: &ArgMatches,
    output: &mut Output,
) -> Result<()> {
    let names: BTreeSet<_> = pairs.iter().map(|(name, _)| *name).collect();
    if names.len() < pairs.len() {
        return invalid("a setting is named twice");
    }

    // It is read first, so that no change during the checks is overwritten.
    let (mut draft, now) = (Draft::read(store).await?, settings::now());
    store.require_secured().await?;
    store.check_context(store_context().as_ref()).await?;
    let mut remarks = Vec::new();
    for pair in pairs {
        if pair.0 == SSH {
            remarks = replace_ssh_keys(store, &mut draft.after.settings, pair.1).await?;
        } else {
            values::set(&mut draft.after, *pair, now)?;
        }
    }

    let after = &draft.after;
    let backup = after.settings.get(&BACKUP).unwrap_or_default();
    if let Some(keys) = after.secrets.get(&backup.secret) {
        try_bucket(&backup.place, keys, matches, output).await?;
    }

    if names.contains(DNS.name) && !matches.get_flag("no-check") {
        zones::try_key(store, after).await?;
    }

    let tried = after
        .settings
        .get(&FIREWALL)
        .and_then(|it| it.trial)
        .filter(|_| names.contains(FIREWALL.name));
    let facts = Facts::read(store).await?;
    ask((store, &facts), &draft, &names, matches, output).await?;

    let mut answering = None;
    if tried.is_some() {
        answering = Some(store.statuses().await.len());
        // The question may have taken long, and the machines ignore an old trial.
        let setting = draft.after.settings.get(&FIREWALL).unwrap_or_default();
        draft.after.settings.set(&FIREWALL, &setting, settings::now());
    }

    let published = draft.publish(store).await;
    if matches!(published, Err(CommandError::Overtaken)) {
        for name in draft.after.secrets.keys().filter(|name| !name.is_empty()) {
            document::remove(&store.keys, &format!("{SECRETS}/{name}")).await?;
        }
    }
    published?;
    let mut settings = draft.after.settings;
    if let Some(answering) = answering {
        settings = firewall_trial::conclude((store, fresh), &settings, answering, output).await?;
    }

    for remark in &remarks {
        output.line(remark);
    }
    for (key, _) in FORMS.iter().filter(|(key, _)| names.contains(key)) {
        let text = format!("is set to {}", values::set_value(&settings, key).unwrap_or_default().0);
        let text = if *key == SSH { "are replaced" } else { &text };
        store.notify("setting", key, text).await;
        output.line(format_args!("{key} {text}"));
    }
    let is_of_acme = names.contains(ACME.name) || names.contains(ACME_DIRECTORY.name);
    if let Some(issuer) = facts.issuer_with(&settings).filter(|_| is_of_acme) {
        output.line(format_args!("The certificates come from {}", issuer.ca()));
    }

    let spread = spread(store, &settings, output).await;
    if names.contains(MEMBERS.name) {
        advise_on_members(store, output).await?;
    }
    if names.contains(DNS.name) {
        return spread.and(zones::await_records(store, &settings, output).await);
    }
    spread
}

pub(super) fn no_check() -> Arg {
    switch("no-check", "Do not try the bucket for backups or the DNS provider from this computer")
}

/// Tries a bucket with only the variables that the members get, unless the command has [`no_check`]. A directory has none.
pub(super) async fn try_bucket(
    place: &str,
    variables: &BTreeMap<String, String>,
    matches: &ArgMatches,
    output: &mut Output,
) -> Result<()> {
    if variables.is_empty() || matches.get_flag("no-check") {
        return Ok(());
    }

    let words = ["etcdctl", "snapshot", "check", "--", place].map(AsRef::as_ref);
    let mut variables = values::only(variables);
    variables.insert("AWS_CA_BUNDLE".to_owned(), String::new());
    itself::run("nothing is changed, because the bucket fails", &words, &variables, output)
        .await
        .map(drop)
}

/// Lists the ports that a firewall closes. Returns that as a loss, if there are any.
fn show_closing(ports: &[String], output: &mut Output) -> Option<String> {
    if ports.is_empty() {
        return None;
    }

    let ports = ports.join("\n");
    output.line(format_args!(
        "The firewall closes these ports, but for the cluster and its private network:\n{ports}"
    ));
    Some("all other clients lose their access to these ports".to_owned())
}

/// Makes the keys in some files the only ones. Returns remarks on the others.
async fn replace_ssh_keys(
    store: &Store,
    settings: &mut Settings,
    files: &str,
) -> Result<Vec<String>> {
    let own = store_context().map(|context| context.access()).transpose()?;
    if let Some(own) = own.map(|access| Holder::parse(&access.own.certificate)).transpose()?
        && store
            .read::<Client>(&format!("{CLIENTS}/{}", own.subject.name))
            .await?
            .0
            .expires
            .is_some()
    {
        return invalid(
            "these keys would outlast your own access; `corebox access add --ssh-key` adds one that ends with it",
        );
    }

    let files: Vec<_> = files.split(',').map(expand_home).collect();
    let mut keys = logins::checked(founding::ssh_keys(&files)?)?;
    let (all, before, now) = (machines::list(store).await?, settings.clone(), settings::now());

    let known = logins::all(settings, &all, now);
    let mut others: BTreeSet<_> = known.keys().cloned().collect();
    let configured = configured_keys(store);
    others.extend(configured.clone());
    others.retain(|fingerprint| !keys.contains_key(fingerprint));

    // A key that is there keeps its person.
    keys.retain(|name, _| {
        before.item(&SSH_KEYS, name).flatten().is_none_or(|it| it.expires.is_some())
    });
    logins::add(settings, &keys, &SshKey::default(), now);
    logins::remove(settings, &others, now);
    logins::check_way_in((&before, settings), &all, &configured)?;

    let line = |fingerprint: &String| {
        let name = known.get(fingerprint).map_or("", |login| &login.name);
        format!("No longer logs in: {fingerprint} {name}").trim_end().to_owned()
    };
    let unknown = logins::unknown(&all).map(|names| {
        format!("Further ssh keys may stay on {names}; see `corebox access list` later")
    });
    let returning = keys.keys().filter(|name| before.item(&SSH_KEYS, name) == Some(None));
    let returning = returning.map(|name| format!("Was revoked, and logs in again: {name}"));
    Ok(others.iter().map(line).chain(returning).chain(unknown).collect())
}

/// Returns the fingerprints of the ssh keys in the cluster's directory, if that is here.
pub(super) fn configured_keys(store: &Store) -> BTreeSet<String> {
    folder(store).iter().flat_map(Folder::ssh_keys).collect()
}

/// Returns the context of [`Store::of_user`].
pub(super) fn store_context() -> Option<Context> {
    LocalStore::of_etcdctl().context().cloned()
}

/// A shell leaves `~` alone behind a comma, and most leave it behind `=`.
fn expand_home(path: &str) -> PathBuf {
    let home = base::cli::environment::variable("HOME");
    match path.trim().strip_prefix("~/").zip(home) {
        Some((rest, home)) => PathBuf::from(home).join(rest),
        None => path.trim().into(),
    }
}

/// Returns the directory of the store's cluster, if it is in the present one.
pub(super) fn folder(store: &Store) -> Option<Folder> {
    let folder = Folder(Contexts::of_user().ok()?.in_use()?.into());
    store.check_folder(&folder).ok().map(|()| folder)
}

/// Adds a revoked worker or token to the settings and to the cluster's directory, which outlast a restore.
pub(super) async fn remember_revocation(store: &Store, id: &str) -> Result<()> {
    let all = settings::change(store, |all, now| all.add_revoked(id, now)).await?;
    write_to_folder(store, &all).await
}

/// Brings settings into the cluster's directory, if that is here.
pub(super) async fn write_to_folder(store: &Store, settings: &Settings) -> Result<()> {
    let Some(folder) = folder(store) else { return Ok(()) };
    folder.write_settings(store, settings).await
}

/// Brings new settings into the cluster's directory, and waits for the machines.
pub(super) async fn spread(store: &Store, settings: &Settings, output: &mut Output) -> Result<()> {
    let written = if let Some(folder) = folder(store) {
        let pinned = folder.pin_new(&machines::list(store).await?);
        folder.write_settings(store, settings).await.and(pinned)
    } else {
        output.complain(
            "warning: the cluster's directory is not here; run `corebox cluster config` beside it, so that it has this too",
        );
        Ok(())
    };
    settings::await_machines(store, settings, output).await.and(written)
}

/// Says what is left to do until the store has as many members as it should.
pub(super) async fn advise_on_members(store: &Store, output: &mut Output) -> Result<()> {
    let (count, wanted) = (store.members().await?.len(), store.wanted().await);
    if wanted > count {
        output.line(format_args!(
            "The store has {count} of {wanted} members. Spares and new machines with `member.yml` join by themselves; \
             `corebox cluster set members={count}` keeps it as it is."
        ));
    } else if (1..count).contains(&wanted) {
        output.line(format_args!(
            "The store has {count} members, and should have {wanted}; `corebox machine retire` removes one."
        ));
    }
    Ok(())
}
