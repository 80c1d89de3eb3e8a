//! `corebox token`: the tokens by which workers join.

use std::collections::BTreeMap;

use clap::{ArgMatches, Command, value_parser};
use serde::Serialize;

use crate::cli::{format, group, list, name_argument, option, text, texts, verb};
use crate::error::{CommandError, Result, invalid};
use crate::machines::printable;
use crate::store::{Store, parse_node};
use base::cli::output::{Listing, Output, format_argument};
use base::cli::runtime;
use rpc::document;
use rpc::keys::{Keys as _, Write};
use rpc::wire::trust::{Call, MemberStatus, NewToken, TOKENS, Token, TokenRecord};

#[derive(Debug, Serialize)]
pub(super) struct Row {
    pub(super) id: String,
    /// `true` for the token in `worker.yml` as it was written.
    is_first: bool,
    expires: Option<String>,
    /// Number of machines that may still join.
    pub(super) uses_left: Option<usize>,
    metadata: BTreeMap<String, String>,
}

pub(super) fn command() -> Command {
    group("token", "Create, list and revoke join tokens").subcommands([
        verb("new", "Create a token for `coreos.join.token`").args([
            option(
                "ttl",
                "TIME",
                "Time for which it is valid, such as `2h` [default: until it is revoked]",
            ),
            option("uses", "N", "Number of machines that may join [default: any]")
                .value_parser(value_parser!(usize)),
            list(
                "metadata",
                "KEY=VALUE",
                "fleet's metadata for its machines, which units with secrets can rely on",
            ),
        ]),
        verb("list", "List the valid tokens").arg(format_argument()),
        verb("revoke", "Revoke a token; joined machines keep their access")
            .arg(name_argument("ID")),
    ])
}

pub(super) fn run(verb: &str, matches: &ArgMatches, output: &mut Output) -> Result<()> {
    let store = Store::of_user()?;
    runtime::on_this_thread(async {
        match verb {
            "new" => {
                let token: String = store.api.call(Call::NewToken, "", &request(matches)?).await?;
                let id = token.parse().map(|token: Token| token.id).unwrap_or_default();
                store.notify("access", &format!("the token {id}"), "is new").await;
                output.line(token);
            }
            "list" => {
                let cells = |row: &Row| {
                    let metadata: Vec<_> = row
                        .metadata
                        .iter()
                        .map(|(key, value)| printable(&format!("{key}={value}")))
                        .collect();
                    vec![
                        format!("{}{}", row.id, if row.is_first { " (first)" } else { "" }),
                        row.expires.clone().unwrap_or_else(|| "never".to_owned()),
                        row.uses_left.map_or_else(|| "any".to_owned(), |left| left.to_string()),
                        metadata.join(","),
                    ]
                };
                let rows = valid(&store).await?;
                output.listing(
                    format(matches),
                    &Listing {
                        headers: &["ID", "EXPIRES", "USES LEFT", "METADATA"],
                        rows: &rows,
                        cells,
                    },
                );
            }
            _ => {
                let typed = text(matches, "name");
                let id = typed.parse().map_or_else(|_| typed.to_owned(), |token: Token| token.id);
                let found = valid(&store).await?.into_iter().find(|row| row.id == id);
                let row = found.ok_or_else(|| CommandError::Unknown {
                    kind: "valid token",
                    name: format!("{id:.8}"),
                })?;
                let path = format!("{TOKENS}/{id}");
                if row.is_first {
                    store.keys.put(&path, Write::set("{}")).await?;
                } else {
                    document::remove(&store.keys, &path).await?;
                }
                store.notify("access", &format!("the token {id}"), "is revoked").await;
                output.line(format_args!("The token {id} is revoked."));
            }
        }
        Ok(())
    })
}

fn request(matches: &ArgMatches) -> Result<NewToken> {
    let ttl = match text(matches, "ttl") {
        "" => None,
        typed => match base::go_duration::parse(typed) {
            Some(time) => Some(time.as_secs()),
            None => return invalid(format!("`{typed}` is not a time such as `2h`")),
        },
    };
    let pair = |text: String| match text.split_once('=') {
        Some((key, value)) if !value.is_empty() && !value.contains('=') => {
            Ok((key.to_owned(), value.to_owned()))
        }
        Some(_) | None => invalid(format!("`{text}` is not metadata such as `role=db`")),
    };
    let metadata = texts(matches, "metadata").into_iter().map(pair).collect::<Result<_>>()?;
    Ok(NewToken { ttl, uses: matches.get_one("uses").copied(), metadata })
}

/// Returns the tokens that have not ended.
pub(super) async fn valid(store: &Store) -> Result<Vec<Row>> {
    let MemberStatus { first_token, .. } = store.api.call(Call::Status, "", &()).await?;
    let records = document::list(&store.keys, TOKENS).await?;
    let mut rows = Vec::new();
    if !records.contains_key(&first_token) {
        rows.push(Row {
            id: first_token,
            is_first: true,
            expires: None,
            uses_left: None,
            metadata: BTreeMap::new(),
        });
    }
    for (id, node) in records {
        let TokenRecord { hash, uses, used_by, metadata } = parse_node(&node)?;
        if !hash.is_empty() {
            let uses_left = uses.map(|uses| uses.saturating_sub(used_by.len()));
            let expires = node.expiration.map(|time| format!("{time:.19}Z"));
            rows.push(Row { id: printable(&id), is_first: false, expires, uses_left, metadata });
        }
    }
    Ok(rows)
}
