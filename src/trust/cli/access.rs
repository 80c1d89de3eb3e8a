//! `corebox access`: contexts for colleagues and CI jobs, and further keys for workers.

use clap::{Arg, ArgMatches, Command};
use serde::Serialize;

use crate::cli::{context, format, group, name_argument, option, switch, text, verb};
use crate::error::{CommandError, Result, invalid};
use crate::machines::{self, printable};
use crate::store::Store;
use base::cli::context::{Access, Members, NAME_RULE, is_name};
use base::cli::output::{Listing, Output, format_argument};
use base::cli::runtime;
use base::clock::Timestamp;
use base::net::tls::{Holder, Issued, Role, uncertified};
use rpc::wire::trust::{
    CLIENTS, Call, Certified, Client, NewPerson, OWNER, PREFIXES, Prefixes, is_machine_id,
    is_reserved,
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
                .value_parser(["admin", "read-only"])
                .required(true),
        ]),
        verb("list", "List who has access").arg(format_argument()),
        verb("revoke", "Revoke a person or CI job, and close its connections")
            .arg(name_argument("NAME")),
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
    if ["add", "revoke"].contains(&verb) && !is_name(name) {
        return invalid(format!("`{name}` cannot name a person: {NAME_RULE}"));
    }
    runtime::on_this_thread(async {
        match verb {
            "add" => {
                let role =
                    if text(matches, "role") == "admin" { Role::Admin } else { Role::ReadOnly };
                context::export(&add(&store, name, role).await?, output);
            }
            "list" => {
                let cells =
                    |row: &Row| vec![row.name.clone(), row.role.clone(), row.detail.clone()];
                let rows = rows(&store).await?;
                output.listing(
                    format(matches),
                    &Listing { headers: &["NAME", "ROLE", "DETAIL"], rows: &rows, cells },
                );
            }
            "revoke" => revoke(&store, name, output).await?,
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
                output.line(format_args!(
                    "Workers {} {name}",
                    if writes { "read and write" } else { "read" }
                ));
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
                output.line(format_args!("Workers no longer use {name}"));
            }
        }
        Ok(())
    })
}

async fn add(store: &Store, name: &str, role: Role) -> Result<Access> {
    let own = uncertified(name, role)?;
    let person = NewPerson { role, public_key: Holder::parse(&own.certificate)?.public_key };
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

async fn rows(store: &Store) -> Result<Vec<Row>> {
    let row = |name: &str, role: &str, detail| Row {
        name: printable(name),
        role: role.to_owned(),
        detail,
    };
    let mut rows = vec![row(OWNER, "admin", "has the secret".to_owned())];
    for (name, client) in
        store.list::<Client>(CLIENTS).await?.iter().filter(|(name, _)| !is_machine_id(name))
    {
        let role =
            client.keys.keys().next().map_or_else(|| "revoked".to_owned(), ToString::to_string);
        rows.push(row(
            name,
            &role,
            format!("since {}", Timestamp::from_secs(client.since).rfc3339()),
        ));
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
    if index == rpc::document::ABSENT || is_machine_id(name) {
        return Err(CommandError::Unknown { kind: "person", name: name.to_owned() });
    }
    for warning in machines::revoke_client(store, name).await? {
        output.complain(format_args!("warning: {warning}"));
    }
    output.line(format_args!("{name} is revoked."));
    if client.keys.contains_key(&Role::Admin) {
        output.line("An admin can read the cluster's secret. If this one may have, run `corebox cluster rotate`.");
    }
    Ok(())
}
