//! `corebox access`: contexts and ssh keys for colleagues and CI jobs, and further keys for workers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command};
use serde::Serialize;

use crate::admin::rotation::{self, short_key};
use crate::admin::{founding, tokens};
use crate::cli::settings::{configured_keys, spread, write_to_folder};
use crate::cli::{by, context, format, group, name_argument, option, switch, text, texts, verb};
use crate::error::{CommandError, Result, invalid};
use crate::machines::{self, printable};
use crate::settings::{self, Draft, logins};
use crate::store::Store;
use base::cli::context::{Access, Members, NAME_RULE, is_name};
use base::cli::output::{Listing, Output, format_argument};
use base::cli::runtime;
use base::clock::Timestamp;
use base::net::tls::{Holder, Issued, Role, uncertified};
use provision::wire::ssh_keys::hash_of;
use rpc::wire::scope::{self, PATTERNS_MAX, Scope};
use rpc::wire::settings::{PEOPLE, Person, SSH_KEYS, Settings, SshKey};
use rpc::wire::trust::{
    AGE_SECONDS_MAX, CLIENTS, Call, Certified, Client, NewPerson, OWNER, PREFIXES, Prefixes,
    Renewal, is_machine_id, is_reserved,
};

#[derive(Debug, Serialize)]
struct Row {
    name: String,
    role: String,
    /// Time of a person's certificate, or the prefix of workers.
    detail: String,
}

pub(super) fn command() -> Command {
    let workers = || Arg::new("who").value_name("WHO").value_parser(["workers"]).required(true);
    let prefix =
        || name_argument("PREFIX").help("Beginning of v3 keys, and a directory of v2 keys");
    group("access", "Manage access for people, CI jobs and workers").subcommands([
        verb("add", "Grant access, and print a context for `corebox context import`").args([
            name_argument("NAME"),
            option("role", "ROLE", "An admin can do all that the owner can")
                .value_parser(["admin", "deploy", "read-only"])
                .required(true),
            option(
                "stack",
                "PATTERN",
                "Let the role `deploy` use these stacks, such as `shop-pr-*`",
            )
            .value_parser(|text: &str| parse_pattern(text, "stack"))
            .action(ArgAction::Append)
            .required_if_eq("role", "deploy"),
            option("host", "PATTERN", "Let it route these hosts, such as `*.shop.example`")
                .value_parser(|text: &str| parse_pattern(text, "host"))
                .action(ArgAction::Append),
            option("ssh-key", "FILE", "Let this admin log in to all machines as `core`")
                .action(ArgAction::Append),
            switch("logs", "Let this read-only context read the logs of services, as admins can"),
            option("expires", "AGE", "End the access after a time such as `12h` or `90d`")
                .value_parser(parse_age),
        ]),
        verb("list", "List who has access, also by ssh").arg(format_argument()),
        verb("revoke", "Revoke a person or CI job with its ssh keys, and close its connections")
            .arg(name_argument("NAME").help("A name, or the fingerprint of any ssh key")),
        verb("allow", "Give all workers access to a key prefix").args([
            workers(),
            prefix(),
            switch("write", "Let them write too"),
        ]),
        verb("deny", "Undo `allow`").args([workers(), prefix()]),
    ])
}

pub(super) fn run(verb: &str, matches: &ArgMatches, output: &mut Output) -> Result<()> {
    let (store, name) = (Store::of_user()?, text(matches, "name"));
    let is_key = verb == "revoke" && hash_of(name).is_some();
    if ["add", "revoke"].contains(&verb) && !is_name(name) && !is_key {
        return invalid(format!("`{name}` cannot name a person: {NAME_RULE}"));
    }
    runtime::on_this_thread(async {
        match verb {
            "add" => Box::pin(add(&store, name, matches, output)).await?,
            "list" => {
                let cells =
                    |row: &Row| vec![row.name.clone(), row.role.clone(), row.detail.clone()];
                let rows = rows(&store, output).await?;
                let headers = &["NAME", "ROLE", "DETAIL"];
                output.listing(format(matches), &Listing { headers, rows: &rows, cells });
            }
            "revoke" if is_key => Box::pin(revoke_key(&store, name, output)).await?,
            "revoke" => Box::pin(revoke(&store, name, output)).await?,
            "allow" if is_reserved(name) => {
                return invalid(format!("`{name}` covers keys of the system"));
            }
            "allow" => {
                let writes = matches.get_flag("write");
                store
                    .change(PREFIXES, |all: &mut Prefixes| {
                        all.insert(name.to_owned(), writes);
                    })
                    .await?;
                let text = format!("{} {name}", if writes { "read and write" } else { "read" });
                store.notify("access", "workers", &text).await;
                output.line(format_args!("Workers {text}"));
            }
            _ => {
                if !store.read::<Prefixes>(PREFIXES).await?.0.contains_key(name) {
                    return Err(CommandError::Unknown {
                        kind: "allowed prefix",
                        name: name.to_owned(),
                    });
                }
                store
                    .change(PREFIXES, |all: &mut Prefixes| all.retain(|prefix, _| prefix != name))
                    .await?;
                store.notify("access", "workers", &format!("no longer use {name}")).await;
                output.line(format_args!("Workers no longer use {name}"));
            }
        }
        Ok(())
    })
}

fn parse_age(text: &str) -> std::result::Result<u64, String> {
    let is_possible = |seconds: &u64| (1..=AGE_SECONDS_MAX).contains(seconds);
    base::go_duration::age(text)
        .filter(is_possible)
        .ok_or_else(|| "write `12h` or `90d`, up to ten years".to_owned())
}

fn parse_pattern(text: &str, kind: &str) -> std::result::Result<String, String> {
    let pattern = text.trim_suffix('.').to_ascii_lowercase();
    if scope::is_pattern(&pattern) && (kind == "host" || !pattern.contains('.')) {
        return Ok(pattern);
    }
    Err(format!("write the name of one {kind}, in which `*` stands for any part without a dot"))
}

/// Returns the role, and its limits if it has any.
fn role_of(matches: &ArgMatches) -> Result<(Role, Option<Scope>)> {
    let scope = Scope { stacks: texts(matches, "stack"), hosts: texts(matches, "host") };
    match text(matches, "role") {
        _ if scope.stacks.len().max(scope.hosts.len()) > PATTERNS_MAX => invalid(format!(
            "a context has up to {PATTERNS_MAX} of `--stack`, and as many of `--host`"
        )),
        "deploy" => Ok((Role::Deploy, Some(scope))),
        _ if scope != Scope::default() => {
            invalid("`--stack` and `--host` limit only `--role deploy`")
        }
        "admin" => Ok((Role::Admin, None)),
        _ => Ok((Role::ReadOnly, None)),
    }
}

/// Refuses the role `deploy` while a member would take its record for a damaged one.
async fn check_members_deploy(store: &Store) -> Result<()> {
    let each = store.each_member(Call::Status).await?;
    let old = each.iter().find(|(_, status)| status.as_ref().is_ok_and(|it| !it.deploys));
    old.map_or(Ok(()), |(member, _)| {
        invalid(format!(
            "the member {} is too old for the role `deploy`; update it first",
            member.name
        ))
    })
}

async fn add(store: &Store, name: &str, matches: &ArgMatches, output: &mut Output) -> Result<()> {
    let (role, scope) = role_of(matches)?;
    if role == Role::Deploy {
        check_members_deploy(store).await?;
    }
    let expires = matches.get_one::<u64>("expires").map(|age| settings::now() + age);
    let files: Vec<_> = texts(matches, "ssh-key").into_iter().map(PathBuf::from).collect();
    let lines = if files.is_empty() { Vec::new() } else { founding::ssh_keys(&files)? };
    let keys = logins::checked(lines)?;
    if !keys.is_empty() {
        check_ssh_keys(store, (name, role), &keys).await?;
    }

    let access = certify(store, name, role, expires).await?;
    let own = Holder::parse(&access.own.certificate)?;
    let (record, _) = store.read::<Client>(&format!("{CLIENTS}/{name}")).await?;
    let (key, Client { since, expires: end, author, .. }) = (own.public_key, record);
    let until = end.map_or_default(|end| format!(" until {}", Timestamp::from_secs(end).rfc3339()));
    if end != expires {
        output.complain(format_args!("{name} has access only{until}, since your own ends then."));
    }
    let reads_logs = matches.get_flag("logs") && role == Role::ReadOnly;
    let person = Person {
        name: name.to_owned(),
        role,
        key,
        since,
        expires: end,
        is_revoked: false,
        reads_logs,
        scope,
        author,
    };
    let of_person = SshKey { person: name.to_owned(), expires: end, ..SshKey::default() };
    let all = settings::change(store, |all, now| {
        all.set_item(&PEOPLE, &short_key(&person.key), &person, now);
        logins::add(all, &keys, &of_person, now);
    });
    let all = all.await?;

    context::export(&access, output);
    let how = if keys.is_empty() { "" } else { ", also by ssh" };
    let how = if reads_logs { ", with logs" } else { how };
    let limits = person.scope.map_or_default(|scope| format!(", for {scope}"));
    store.notify("access", name, &format!("is {role}{until}{how}{limits}")).await;
    if keys.is_empty() { Ok(()) } else { spread(store, &all, output).await }
}

/// Refuses a key whose end would lock somebody else out.
async fn check_ssh_keys(
    store: &Store,
    (name, role): (&str, Role),
    keys: &BTreeMap<String, String>,
) -> Result<()> {
    if role != Role::Admin {
        return invalid("an ssh key makes its holder root, so it needs `--role admin`");
    }

    let (settings, all) = (store.settings().await?, machines::list(store).await?);
    for fingerprint in keys.keys() {
        let known = settings.item(&SSH_KEYS, fingerprint).flatten();
        if let Some(other) = known.filter(|key| !["", name].contains(&&*key.person)) {
            return invalid(format!("the ssh key {fingerprint} belongs to `{}`", other.person));
        }
    }
    let mut after = settings.clone();
    logins::remove(&mut after, &keys.keys().cloned().collect(), settings::now());
    logins::check_way_in((&settings, &after), &all, &configured_keys(store)).or_else(|_| {
        invalid("no other ssh key of a member is known, so this one could never be revoked")
    })
}

async fn certify(store: &Store, name: &str, role: Role, expires: Option<u64>) -> Result<Access> {
    let own = uncertified(name, role)?;
    let public_key = Holder::parse(&own.certificate)?.public_key;
    let person = NewPerson { role, public_key, expires };
    let endpoints = &store.api.endpoints;
    // On a machine the endpoint is its own store.
    let members = if endpoints.iter().all(|url| url.origin.server_name() == "127.0.0.1") {
        store.advertised().await?
    } else {
        Members::at(&endpoints.iter().map(ToString::to_string).collect::<Vec<_>>())
    };
    let Certified { authority, mut certificates } =
        store.api.call(Call::NewPerson, name, &person).await?;
    let certificate = certificates.remove(&role).unwrap_or_default();
    Ok(Access { members, authorities: authority, own: Issued { certificate, ..own } })
}

async fn rows(store: &Store, output: &mut Output) -> Result<Vec<Row>> {
    let row = |name: &str, role: &str, detail| Row {
        name: printable(name),
        role: role.to_owned(),
        detail,
    };
    let (settings, all) = (store.settings().await?, machines::list(store).await?);
    let people = settings.items(&PEOPLE).into_iter().map(|(_, it)| (it.key.clone(), it));
    let people: BTreeMap<_, _> = people.collect();

    let is_rotating = rotation::is_under_way(&store.keys).await?;
    let mut rows = vec![row(OWNER, "admin", "has the secret".to_owned())];
    for (name, client) in
        store.list::<Client>(CLIENTS).await?.iter().filter(|(name, _)| !is_machine_id(name))
    {
        let role =
            client.keys.keys().next().map_or_else(|| "revoked".to_owned(), ToString::to_string);
        let (role, rotation) = match client.renewal {
            _ if client.has_expired(settings::now()) => ("expired", String::new()),
            _ if !client.is_valid(name) => (&*role, String::new()),
            Some(Renewal::Missed) => ("cut off", format!(", was {role} and has missed a rotation")),
            None if is_rotating => (&*role, ", has not refreshed".to_owned()),
            Some(Renewal::Taken) | None => (&*role, String::new()),
        };
        let time = |seconds| Timestamp::from_secs(seconds).rfc3339();
        let until = client.expires.map_or_default(|end| format!(" until {}", time(end)));
        let since = (client.since > 0).then(|| format!("since {}", time(client.since)));
        let rights = match client.keys.values().find_map(|key| people.get(key)) {
            Some(Person { scope: Some(scope), .. }) => format!(", for {scope}"),
            Some(person) if person.may_read_logs() => ", with logs".to_owned(),
            Some(_) | None => String::new(),
        };
        rows.push(row(
            name,
            role,
            since.unwrap_or_default() + &until + &rights + &by(&client.author) + &rotation,
        ));
    }

    for (fingerprint, login) in logins::all(&settings, &all, settings::now()) {
        let name = if login.name.is_empty() { "-" } else { &login.name };
        rows.push(row(name, "ssh", login.describe(&fingerprint)));
    }
    if let Some(names) = logins::unknown(&all) {
        output.complain(format_args!("warning: further ssh keys may be on {names}"));
    }

    for (prefix, writes) in store.read::<Prefixes>(PREFIXES).await?.0 {
        rows.push(row(
            "workers",
            if writes { "write" } else { "read" },
            prefix.escape_debug().to_string(),
        ));
    }
    Ok(rows)
}

async fn revoke(store: &Store, name: &str, output: &mut Output) -> Result<()> {
    if name == OWNER {
        return Err(CommandError::HasSecret(format!("`{OWNER}`")));
    }
    let (client, index) = store.read::<Client>(&format!("{CLIENTS}/{name}")).await?;
    let (before, all) = (store.settings().await?, machines::list(store).await?);
    let is_own = |key: &Option<SshKey>| key.as_ref().is_some_and(|key| key.person == name);
    let keys = before.items(&SSH_KEYS).into_iter().filter(|(_, key)| is_own(key));
    let keys: BTreeSet<_> = keys.map(|(fingerprint, _)| fingerprint.to_owned()).collect();

    // `access list` shows a key without a person under its comment.
    let mut namesakes = logins::all(&before, &all, settings::now());
    namesakes.retain(|fingerprint, login| login.name == name && !keys.contains(fingerprint));
    let advice = namesakes.first_key_value().map(|(fingerprint, _)| {
        format!("`{name}` is the comment of an ssh key, which `corebox access revoke {fingerprint}` ends")
    });
    if let Some(advice) = advice.as_ref().filter(|_| client.keys.is_empty() && keys.is_empty()) {
        return invalid(advice);
    }

    // A restore may have lost the record of a certificate that still works.
    let is_unknown = index == rpc::document::ABSENT && keys.is_empty();
    if is_machine_id(name)
        || (is_unknown && store.statuses().await.iter().all(|it| !it.is_restored))
    {
        return Err(CommandError::Unknown { kind: "person", name: name.to_owned() });
    }

    let revoke = |settings: &mut Settings, now| {
        let known = settings.items(&PEOPLE).into_iter().map(|(_, person)| person);
        let Client { since, expires, .. } = client;
        let recorded = client.keys.clone().into_iter();
        let recorded = recorded.map(|(role, key)| Person {
            name: name.to_owned(),
            role,
            key,
            since,
            expires,
            is_revoked: false,
            reads_logs: false,
            scope: None,
            author: client.author.clone(),
        });
        let own: Vec<_> =
            recorded.chain(known).filter(|it| it.name == name && !it.is_revoked).collect();
        for person in own {
            let id = short_key(&person.key);
            settings.set_item(&PEOPLE, &id, &Person { is_revoked: true, ..person }, now);
        }
        logins::remove(settings, &keys, now);
    };
    let mut after = before.clone();
    revoke(&mut after, settings::now());
    if !keys.is_empty() {
        logins::check_way_in((&before, &after), &all, &configured_keys(store))?;
    }

    for warning in machines::revoke_client(store, name).await? {
        output.complain(format_args!("warning: {warning}"));
    }
    let after = settings::change(store, revoke).await?;
    store.notify("access", name, "is revoked").await;
    output.line(format_args!("{name} is revoked."));
    if let Some(advice) = advice {
        output.complain(format_args!("warning: {advice}"));
    }
    if is_unknown {
        output
            .complain("warning: the restored store had no record of this name; check its spelling");
    }
    let granted = granted_by(store, name).await?;
    if !granted.is_empty() {
        output.line(format_args!(
            "{name} has given this access, which stays:\n{}",
            granted.join("\n")
        ));
    }
    if client.keys.contains_key(&Role::Admin) {
        output.line("An admin can read the cluster's secret. If this one may have, run `corebox cluster rotate`.");
    }

    if keys.is_empty() {
        write_to_folder(store, &after).await
    } else {
        spread(store, &after, output).await
    }
}

/// Returns a line for each person, worker and token that an admin has let in, also by way of others, with the command that ends it.
async fn granted_by(store: &Store, author: &str) -> Result<Vec<String>> {
    let mut clients = store.list::<Client>(CLIENTS).await?;
    let (mut authors, mut next) = (BTreeSet::new(), vec![author.to_owned()]);
    while let Some(author) = next.pop() {
        if authors.insert(author.clone()) {
            let own =
                clients.iter().filter(|(name, it)| it.author == author && !is_machine_id(name));
            next.extend(own.map(|(name, _)| name.clone()));
        }
    }

    clients.retain(|name, it| {
        authors.contains(&it.author) && it.is_valid(name) && !it.has_expired(settings::now())
    });
    let of_clients = clients.iter().filter_map(|(name, client)| {
        let (role, name) = (client.keys.keys().next()?, printable(name));
        Some(if is_machine_id(&name) {
            format!("  the worker {}: corebox machine revoke {name}", printable(&client.hostname))
        } else {
            format!("  {name} as {role}: corebox access revoke {name}")
        })
    });

    let tokens =
        tokens::valid(store).await?.into_iter().filter(|token| authors.contains(&token.author));
    let of_tokens = tokens.map(|token| format!("  a token: corebox token revoke {}", token.id));
    Ok(of_clients.chain(of_tokens).collect())
}

async fn revoke_key(store: &Store, fingerprint: &str, output: &mut Output) -> Result<()> {
    store.require_secured().await?;
    let (mut draft, all) = (Draft::read(store).await?, machines::list(store).await?);
    let (before, configured, now) = (&draft.before, configured_keys(store), settings::now());
    let is_known = logins::all(before, &all, now).contains_key(fingerprint)
        || before.item(&SSH_KEYS, fingerprint).is_some()
        || configured.contains(fingerprint);

    logins::remove(&mut draft.after.settings, &[fingerprint.to_owned()].into(), now);
    logins::check_way_in((before, &draft.after.settings), &all, &configured)?;
    draft.publish(store).await?;

    store.notify("access", fingerprint, "is revoked").await;
    output.line(format_args!("{fingerprint} is revoked."));
    if !is_known {
        output.complain("warning: no machine has reported this key; check its fingerprint");
    }
    spread(store, &draft.after.settings, output).await
}
