//! `corebox token`: the tokens by which workers join.

use clap::{ArgMatches, Command, value_parser};

use crate::admin::tokens::{self, ValidToken, valid};
use crate::cli::settings::remember_revocation;
use crate::cli::{format, group, list, name_argument, option, text, texts, verb};
use crate::error::{CommandError, Result, invalid};
use crate::machines::printable;
use crate::store::Store;
use base::cli::output::{Listing, Output, format_argument};
use base::cli::runtime;
use rpc::wire::trust::{Call, NewToken, Token};

/// Value of `--ttl` for a token without an end.
const NEVER: &str = "never";

pub(super) fn command() -> Command {
    group("token", "Create, list and revoke join tokens").subcommands([
        verb("new", "Create a token for `coreos.join.token`").args([
            option("ttl", "TIME", "Time for which it is valid, such as `2h`, `30d` or `never`")
                .default_value("1d"),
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
                let id = token.parse().map_or_default(|token: Token| token.id);
                output.line(token);

                let made =
                    valid(&store).await?.into_iter().find(|it| it.id == id).unwrap_or_default();
                let until = made.expires.unwrap_or_else(|| "it is revoked".to_owned());
                output.complain(format_args!("The token {id} is valid until {until}."));
                let text = format!("is new, until {until}");
                store.notify("access", &format!("the token {id}"), &text).await;
            }
            "list" => {
                let cells = |row: &ValidToken| {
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
                        row.author.clone(),
                    ]
                };
                let rows = valid(&store).await?;
                let headers = &["ID", "EXPIRES", "USES LEFT", "METADATA", "MADE BY"];
                output.listing(format(matches), &Listing { headers, rows: &rows, cells });
            }
            _ => {
                let typed = text(matches, "name");
                let id = typed.parse().map_or_else(|_| typed.to_owned(), |token: Token| token.id);
                let found = valid(&store).await?.into_iter().find(|row| row.id == id);
                let row = found.ok_or_else(|| CommandError::Unknown {
                    kind: "valid token",
                    name: format!("{id:.8}"),
                })?;
                tokens::end(&store, &row).await?;
                remember_revocation(&store, &id).await?;
                store.notify("access", &format!("the token {id}"), "is revoked").await;
                output.line(format_args!("The token {id} is revoked."));
            }
        }
        Ok(())
    })
}

fn request(matches: &ArgMatches) -> Result<NewToken> {
    let ttl = match text(matches, "ttl") {
        NEVER => None,
        typed => match base::go_duration::age(typed) {
            Some(seconds) => Some(seconds),
            None => {
                return invalid(format!(
                    "`{typed}` is not a time such as `2h`, `30d` or `{NEVER}`"
                ));
            }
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
