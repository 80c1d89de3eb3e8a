//! `fleetctl secret` and `login`: the values that units get by `Secret=`.
//!
//! It talks to the store itself. fleet's socket has no users, and no value is to pass through it.

use std::io::{self, IsTerminal as _, Read as _};
use std::path::Path;
use std::sync::Arc;

use clap::{Arg, ArgMatches, Command};
use serde::Serialize;

use crate::arguments::yes;
use crate::connect::{self, ConnectError};
use crate::settings::{Driver, Settings};
use base::cli::consent::{Consent, NotAgreed};
use base::cli::context::{NAME_RULE, is_name};
use base::cli::output::{Format, Listing, Output, format_argument};
use base::exit::Hint;
use base::net::Net;
use base::tasks::Tasks;
use fleet::daemon::agent::secrets::{self, SecretFolder};
use fleet_api::client::FleetError;
use fleet_api::wire::api::Unit;
use fleet_api::wire::names::mangle;
use fleet_api::wire::{UnitName, login};
use rpc::keys::KeysFailure;
use rpc::trust_http::TrustError;
use rpc::wire::trust::{SECRET_BYTES_MAX, is_cluster_secret};
use stacks::error::HINT_NO_STORE;

const PROMPT: &str = "Type the value, then press Ctrl-D twice. A newline would be part of it.";

#[derive(Debug)]
pub(crate) enum Verb {
    Set(String),
    List(Format),
    Remove(String, Consent),
    Fetch(String),
    /// A registry and a user.
    Login(String, String),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SecretError {
    #[error("secrets need a cluster with `tls-secret`, and its store")]
    NoStore,
    #[error("`{0}` cannot name a secret: {NAME_RULE}")]
    Name(String),
    #[error("cannot read the value")]
    Input(#[source] io::Error),
    #[error("the value is empty")]
    Empty,
    #[error("a secret has at most 64 KiB")]
    TooLong,
    #[error("there is no secret `{0}`")]
    Missing(String),
    #[error("the secret `{name}` is in use by {units}")]
    InUse { name: String, units: String },
    #[error("the secret `{0}` belongs to the cluster, so it cannot be set or removed")]
    OfCluster(String),
    #[error("this machine has no unit `{0}` with secrets")]
    NotHere(String),
    #[error(transparent)]
    NotAgreed(#[from] NotAgreed),
    #[error(transparent)]
    Files(#[from] secrets::SecretError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Fleet(#[from] FleetError),
    #[error(transparent)]
    Store(#[from] KeysFailure),
    #[error(transparent)]
    Refused(#[from] TrustError),
}

impl Hint for SecretError {
    fn hint(&self) -> Option<String> {
        if let Self::NotAgreed(refusal) = self {
            return refusal.hint();
        }

        let hint = if matches!(self, Self::NoStore) {
            HINT_NO_STORE
        } else if matches!(self, Self::InUse { .. }) {
            "destroy these units, or deploy them without it"
        } else {
            return None;
        };
        Some(hint.to_owned())
    }
}

#[derive(Debug, Serialize)]
struct Row {
    name: String,
    /// Stored units that name it.
    units: Vec<String>,
    /// `true` if the cluster itself uses it.
    is_of_cluster: bool,
}

impl Row {
    fn new(name: String, units: &[Unit]) -> Self {
        Self { units: users(units, &name), is_of_cluster: is_cluster_secret(&name), name }
    }

    fn cells(&self) -> Vec<String> {
        let cluster = self.is_of_cluster.then_some("(the cluster)");
        let users: Vec<_> =
            cluster.into_iter().chain(self.units.iter().map(String::as_str)).collect();
        vec![self.name.clone(), users.join(",")]
    }
}

pub(crate) fn command() -> Command {
    let name = || Arg::new("name").value_name("NAME").required(true);
    Command::new("secret")
        .about("Manage secrets, which units request with `Secret=NAME`")
        .subcommand_required(true)
        .subcommands([
            Command::new("set").about("Store standard input, byte for byte").arg(name()),
            Command::new("list")
                .alias("ls")
                .about("List the names, and the units that use them")
                .arg(format_argument()),
            Command::new("rm").about("Remove a secret that no unit uses").args([name(), yes()]),
            Command::new("fetch")
                .about("On the machine of a unit, get the present values for its next start")
                .arg(name().value_name("UNIT")),
        ])
}

pub(crate) fn login_command() -> Command {
    let user = Arg::new("user").long("username").short('u').value_name("USER").required(true);
    Command::new("login")
        .alias("log")
        .about(
            "Store the login of a container registry as a secret; standard input is the password",
        )
        .arg(Arg::new("name").value_name("REGISTRY").required(true))
        .arg(user.help("User of the registry"))
}

impl Verb {
    pub(crate) fn of(verb: &str, matches: &ArgMatches) -> Self {
        let name = || matches.get_one::<String>("name").cloned().unwrap_or_default();
        match verb {
            "set" => Self::Set(name()),
            "rm" => Self::Remove(name(), Consent::yes(matches.get_flag("yes"))),
            "login" => Self::Login(name(), matches.get_one("user").cloned().unwrap_or_default()),
            "fetch" => Self::Fetch(mangle(&name())),
            _ => Self::List(matches.get_one("output").copied().unwrap_or_default()),
        }
    }
}

pub(crate) async fn run(
    settings: Settings,
    verb: Verb,
    net: Arc<dyn Net>,
    tasks: &Tasks,
    output: &mut Output,
) -> Result<(), SecretError> {
    if let Verb::Set(name) | Verb::Remove(name, _) = &verb {
        check_name(name)?;
    }
    if settings.driver == Driver::Api {
        return Err(SecretError::NoStore);
    }

    let (http, _) = connect::route(&settings, net, tasks, output).await?;
    let vault = connect::vault(&settings, http);
    let fleet = connect::client(settings, &vault, tasks);
    let units = async { Ok::<_, SecretError>(fleet.await?.units().await?) };
    match verb {
        Verb::Set(name) => {
            let users = users(&units.await?, &name);
            vault.trust.set_secret(&name, &input(PROMPT, output)?).await?;
            output.line(format_args!("Secret {name} stored"));
            if !users.is_empty() {
                output.line(format_args!(
                    "These units get it at their next start: {}",
                    users.join(" ")
                ));
            }
        }
        Verb::Login(registry, user) => {
            let name = login::secret_name(&registry);
            let password = input(PROMPT, output)?;
            let password = String::from_utf8_lossy(&password);
            let value =
                login::secret_value(&registry, &user, password.trim_end_matches(['\r', '\n']));
            vault.trust.set_secret(&name, value.as_bytes()).await?;
            output.line(format_args!("Secret {name} stored; stacks use it from their next deploy"));
        }
        Verb::List(format) => {
            let units = units.await?;
            let names = vault.names().await?.into_iter();
            let rows: Vec<_> = names.map(|name| Row::new(name, &units)).collect();
            let headers = &["SECRET", "UNITS"];
            output.listing(format, &Listing { headers, rows: &rows, cells: Row::cells });
        }
        Verb::Remove(name, consent) => {
            let users = users(&units.await?, &name);
            if !users.is_empty() {
                return Err(SecretError::InUse { units: users.join(", "), name });
            }
            if !vault.names().await?.contains(&name) {
                return Err(SecretError::Missing(name));
            }

            let loss = format!("the value of the secret `{name}` is deleted for good");
            consent.get(&[loss], "Remove it?", output).await?;
            vault.remove(&name).await?;
            output.line(format_args!("Secret {name} removed"));
        }
        Verb::Fetch(unit) => {
            let folder = SecretFolder::below(Path::new("/run"));
            if UnitName::parse(&unit).is_err() || folder.declared(&unit).is_empty() {
                return Err(SecretError::NotHere(unit));
            }
            folder.fetch(&unit, &*vault.keys).await?;
        }
    }
    Ok(())
}

/// Refuses a name that a user cannot set or remove.
fn check_name(name: &str) -> Result<(), SecretError> {
    if !is_name(name) {
        return Err(SecretError::Name(name.to_owned()));
    }
    if is_cluster_secret(name) {
        return Err(SecretError::OfCluster(name.to_owned()));
    }
    Ok(())
}

/// Returns the names of the units that have a secret.
fn users(units: &[Unit], secret: &str) -> Vec<String> {
    let using = units.iter().filter(|unit| unit.secrets().contains(secret));
    using.map(|unit| unit.name.clone()).collect()
}

/// Reads the value. An empty one is refused, since it is what a failed command before a pipe leaves.
pub(crate) fn input(prompt: &str, output: &mut Output) -> Result<Vec<u8>, SecretError> {
    if io::stdin().is_terminal() {
        output.complain(prompt);
    }
    let mut value = Vec::new();
    io::stdin()
        .take(SECRET_BYTES_MAX as u64 + 1)
        .read_to_end(&mut value)
        .map_err(SecretError::Input)?;
    match value.len() {
        0 => Err(SecretError::Empty),
        1..=SECRET_BYTES_MAX => Ok(value),
        _ => Err(SecretError::TooLong),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::run_on;
    use base::net::MemoryNet;
    use fleet_api::wire::backups::Source;
    use rpc::wire::trust::COMPOSE_SALT;

    #[tokio::test]
    async fn secrets_of_the_cluster_are_listed_as_such_and_stay() {
        let of_restore = Source::secret_name("shop");
        for name in ["vulcand-seal-key", COMPOSE_SALT, "corebox-data-key", &of_restore] {
            assert_eq!(Row::new(name.to_owned(), &[]).cells(), [name, "(the cluster)"]);

            for verb in ["set", "rm --yes"] {
                let ran = run_on(&MemoryNet::default(), &format!("secret {verb} {name}")).await;
                assert!(ran.exit == 1 && ran.err.contains("belongs to the cluster"), "{}", ran.err);
            }
        }
        assert_eq!(Row::new("db".to_owned(), &[]).cells(), ["db", ""]);
    }
}
