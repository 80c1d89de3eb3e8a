//! `corebox env`: the variables that the cluster keeps for a stack.

use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command};
use serde::Serialize;

use crate::arguments::{switch, yes};
use crate::secret;
use crate::session::{CommandResult, Session};
use crate::stack::compose_files::{Disk, is_compose};
use base::cli::consent::Consent;
use base::cli::environment;
use base::cli::output::{Format, Listing, format_argument};
use base::exit::chain;
use fleet_api::wire::lock;
use stacks::compose;
use stacks::error::HINT_NO_STORE;
use stacks::variables::Variables;

/// Argument of `import`. As for `--env-file`, its `COMPOSE_PROJECT_NAME` says which stack is meant.
pub(crate) const IMPORTED: &str = "imported";

pub(crate) enum Verb {
    /// Each word is `NAME=VALUE`, or a name whose value is standard input.
    Set(Vec<String>),
    Unset(Vec<String>, Consent),
    Import(PathBuf, Consent),
    List {
        format: Format,
        shows_values: bool,
    },
}

impl std::fmt::Debug for Verb {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Env")
    }
}

#[derive(Serialize)]
struct Row {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
}

pub(crate) fn command() -> Command {
    let words = |name| Arg::new("words").value_name(name).required(true).num_args(1..);
    Command::new("env")
        .about("Keep the variables of a stack in the cluster, in place of `.env`")
        .subcommand_required(true)
        .subcommands([
            Command::new("set")
                .about("Store variables; a name without a value takes standard input")
                .arg(words("NAME[=VALUE]")),
            Command::new("unset").about("Remove variables").args([words("NAME"), yes()]),
            Command::new("import")
                .about("Store all variables of a file such as `.env`")
                .args([Arg::new(IMPORTED).value_name("FILE").required(true), yes()]),
            Command::new("list")
                .alias("ls")
                .about("List the names")
                .args([switch("show-secrets").help("Also print the values"), format_argument()]),
        ])
}

impl Verb {
    pub(crate) fn of(verb: &str, matches: &ArgMatches) -> Self {
        let words =
            || matches.get_many("words").unwrap_or_default().cloned().collect::<Vec<String>>();
        let consent = || Consent::yes(matches.get_flag("yes"));
        match verb {
            "set" => Self::Set(words()),
            "unset" => Self::Unset(words(), consent()),
            "import" => Self::Import(
                matches.get_one::<String>(IMPORTED).map_or_default(PathBuf::from),
                consent(),
            ),
            _ => Self::List {
                format: matches.get_one("output").copied().unwrap_or_default(),
                shows_values: matches.get_flag("show-secrets"),
            },
        }
    }
}

impl Session {
    pub(crate) async fn on_env(&mut self, stack: &str, verb: Verb) -> CommandResult {
        if self.vault.is_none() {
            return Err(self.refuse(format_args!(
                "Variables need a cluster with `tls-secret`, and its store\nhint: {HINT_NO_STORE}"
            )));
        }

        let (set, unset, consent) = match verb {
            Verb::List { format, shows_values } => {
                return self.list_variables(stack, format, shows_values).await;
            }
            // It replaces only what it names.
            Verb::Set(words) => (self.assignments(&words)?, Vec::new(), None),
            Verb::Unset(names, _) if !names.iter().all(|it| compose::variables::is_name(it)) => {
                return Err(self.refuse("Error: `unset` takes names without values"));
            }
            Verb::Unset(names, consent) => (Variables::new(), names, Some(consent)),
            Verb::Import(path, consent) => {
                let path = std::path::absolute(path).unwrap_or_default();
                let path = path.to_string_lossy();
                if is_compose(&path) {
                    return Err(self.refuse(
                        "Error: `import` takes a file such as `.env`, and no Compose file",
                    ));
                }

                let (found, notes) =
                    compose::variables_in(&path, environment::with_prefix(""), &Disk);
                self.tell(&notes)?;
                (found, Vec::new(), Some(consent))
            }
        };

        // A deploy may have the stack's own lock for an hour.
        let key = lock::of_stack(&format!("{stack}.env"));
        let held = self.take_lock(key, "Error storing variables").await?;
        let done = held.during(self.change_variables(stack, (set, &unset), consent)).await;
        held.release().await;
        self.unless_interrupted(done)
    }

    async fn list_variables(
        &mut self,
        stack: &str,
        format: Format,
        shows_values: bool,
    ) -> CommandResult {
        let all = self.told(self.cluster().variables(stack).await)?.into_iter();
        let rows: Vec<_> =
            all.map(|(name, value)| Row { name, value: shows_values.then_some(value) }).collect();

        let headers = &["VARIABLE", "VALUE"][..=usize::from(shows_values)];
        let cells = |Row { name, value }: &Row| {
            [name].into_iter().chain(value).map(|text| text.escape_debug().to_string()).collect()
        };
        self.output.listing(format, &Listing { headers, rows: &rows, cells });
        Ok(())
    }

    fn assignments(&mut self, words: &[String]) -> CommandResult<Variables> {
        let mut all = Variables::new();
        for word in words {
            let (name, value) =
                word.split_once('=').map_or((&**word, None), |(name, value)| (name, Some(value)));
            // A word that is no name may be a password.
            if !compose::variables::is_name(name) || (value.is_none() && words.len() > 1) {
                return Err(self.refuse(
                    "Error: write `NAME=VALUE`, or one `NAME` whose value is standard input",
                ));
            }

            let value = match value {
                Some(value) => value.to_owned(),
                None => self.value_from_input()?,
            };
            all.insert(name.to_owned(), value);
        }
        Ok(all)
    }

    /// Reads a value, without the end of its last line.
    fn value_from_input(&mut self) -> CommandResult<String> {
        let bytes = secret::input("Type the value, then press Enter and Ctrl-D.", &mut self.output);
        let bytes = bytes.map_err(|error| self.refuse(format_args!("Error: {}", chain(&error))))?;
        let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
        let text = text
            .ok_or_else(|| self.refuse("Error: the value is not text; `secrets` take any bytes"))?;
        Ok(text.trim_suffix('\n').trim_suffix('\r').to_owned())
    }

    /// With `consent`, it asks before a value is replaced or removed.
    async fn change_variables(
        &mut self,
        stack: &str,
        (set, unset): (Variables, &[String]),
        consent: Option<Consent>,
    ) -> CommandResult {
        let cluster = self.cluster();
        let before = self.told(cluster.variables(stack).await)?;
        if let Some(name) = unset.iter().find(|name| !before.contains_key(*name)) {
            return Err(self.refuse(format_args!("Error: {stack} has no variable `{name}`")));
        }
        let mut after = before.clone();
        after.extend(set);
        after.retain(|name, _| !unset.contains(name));

        let lost = before.iter().filter(|(name, value)| after.get(*name) != Some(value));
        let lost: Vec<_> = lost.map(|(name, _)| &**name).collect();
        if let Some(consent) = consent.filter(|_| !lost.is_empty()) {
            let sentence = format!("{stack} loses the stored value of {}", lost.join(", "));
            self.get_consent_to(consent, &[sentence], "Go on?").await?;
        }

        self.told(cluster.set_variables(stack, &after).await)?;
        self.output.line(format_args!(
            "The cluster keeps {} variable{} for {stack}; its services get them with the next deploy",
            after.len(),
            if after.len() == 1 { "" } else { "s" }
        ));
        Ok(())
    }
}
