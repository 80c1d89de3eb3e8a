//! `corebox machine`: lists the machines with their standing, and revokes a worker.

use std::io::{self, IsTerminal as _};

use clap::{ArgMatches, Command};

use crate::cli::{format, group, is_confirmed, name_argument, switch, text, token, verb};
use crate::error::{CommandError, Result};
use crate::machines::{self, Machine, Standing};
use crate::store::Store;
use base::cli::output::{Listing, Output, format_argument};
use base::cli::runtime;

pub(super) fn command() -> Command {
    group("machine", "List machines and revoke workers").subcommands([
        verb("list", "List the machines, and show which have the secret").arg(format_argument()),
        verb("revoke", "Revoke a worker permanently, and move its units")
            .arg(name_argument("MACHINE").help("Its hostname, its id, or the beginning of that"))
            .arg(switch("yes", "Do not ask about the data that it has")),
    ])
}

pub(super) fn run(verb: &str, matches: &ArgMatches, output: &mut Output) -> Result<()> {
    let store = Store::of_user()?;
    runtime::on_this_thread(async {
        let all = machines::list(&store).await?;
        if verb == "revoke" {
            let machine = machines::find(all, text(matches, "name"))?;
            let asks = io::stdin().is_terminal() && !matches.get_flag("yes");
            return revoke(&store, &machine, asks, output).await;
        }
        let cells = |machine: &Machine| {
            let standing = match machine.standing {
                Standing::Secret => "secret".to_owned(),
                Standing::Worker => format!("token {}", machine.token),
                Standing::Revoked => "revoked".to_owned(),
            };
            let presence = if machine.is_present { "yes" } else { "no" }.to_owned();
            vec![
                machine.id.clone(),
                machine.hostname.clone(),
                machine.address.clone(),
                standing,
                presence,
            ]
        };
        let headers = &["MACHINE", "HOSTNAME", "ADDRESS", "ACCESS", "IN FLEET"];
        output.listing(format(matches), &Listing { headers, rows: &all, cells });
        Ok(())
    })
}

async fn revoke(store: &Store, machine: &Machine, asks: bool, output: &mut Output) -> Result<()> {
    if machine.standing == Standing::Secret {
        return Err(CommandError::HasSecret(machine.label()));
    }

    let data = machines::data(store, &machine.id).await?;
    if !data.is_empty() {
        output.complain(format_args!(
            "warning: {} has the data {}. The units of that wait until `fleetctl data import` brings it to another \
             machine; `fleetctl data export` works as long as this one is on.",
            machine.label(),
            data.join(", ")
        ));
        if asks && !is_confirmed("Revoke it now?", output) {
            return Err(CommandError::NotConfirmed);
        }
    }

    let secrets: Vec<_> = machines::grant(store, &machine.id).await?.secrets.into_iter().collect();
    for warning in machines::revoke_client(store, &machine.id).await? {
        output.complain(format_args!("warning: {warning}"));
    }
    machines::forget(store, &machine.id).await?;
    output.line(format_args!(
        "{} is revoked. Its units{} start elsewhere; turn it off, since they go on there.",
        machine.label(),
        if data.is_empty() { "" } else { " without data" }
    ));
    if !secrets.is_empty() {
        output.line(format_args!(
            "Change the secrets that it has, and any that it had before: {}",
            secrets.join(", ")
        ));
    }
    if token::valid(store)
        .await?
        .iter()
        .any(|row| row.id == machine.token && row.uses_left != Some(0))
    {
        output.line(format_args!(
            "Its config still lets a machine join. `corebox token revoke {}` ends that.",
            machine.token
        ));
    }
    Ok(())
}
