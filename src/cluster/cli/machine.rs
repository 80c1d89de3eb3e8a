//! `corebox machine`: installs machines, lists the machines with their standing, and takes one out or brings it back.

use clap::{ArgMatches, Command};

use crate::admin::owner::Owner;
use crate::admin::retirement::{Data, Retirement};
use crate::admin::tokens;
use crate::cli::{
    cluster, cluster_folder, consent, directory_option, format, group, install, name_argument,
    option, settings, switch, text, verb,
};
use crate::error::{CommandError, Result};
use crate::machines::{self, Machine, Standing};
use crate::store::Store;
use base::cli::consent::Consent;
use base::cli::context::Contexts;
use base::cli::output::{Listing, Output, format_argument};
use base::cli::runtime;
use base::exit::chain;

pub(super) fn command() -> Command {
    let machine = || {
        name_argument("MACHINE").help("Its hostname, its address, its id, or the beginning of that")
    };
    group("machine", "Install, list, retire and revoke machines")
        .subcommands(install::commands())
        .subcommands([
            verb("list", "List the machines, and show which have the secret")
                .arg(format_argument()),
            verb("retire", "Move the units of a machine, and remove it for good; it may be dead")
                .args([
                    machine(),
                    switch("move-data", "Move its data to other machines first")
                        .conflicts_with("abandon-data"),
                    switch("abandon-data", "Also if it has data, whose units then wait"),
                    switch(
                        "abandon-backups",
                        "Also if it has backups that no other destination takes",
                    ),
                    switch("yes", "Do not ask"),
                ]),
            verb("revoke", "Revoke a worker at once, and move its units")
                .args([machine(), switch("yes", "Do not ask about the data that it has")]),
            verb(
                "configure",
                "Give the present secret or token to a machine with an old config, by ssh",
            )
            .args([
                name_argument("ADDRESS"),
                option("role", "ROLE", "A member gets the cluster's secret")
                    .value_parser(["member", "worker"])
                    .required(true),
                directory_option(),
                switch("yes", "Do not ask about its host key"),
            ]),
        ])
}

pub(super) fn run(verb: &str, matches: &ArgMatches, output: &mut Output) -> Result<()> {
    if install::NAMES.contains(&verb) {
        return install::run(verb, matches, output);
    }
    let name = text(matches, "name");
    if verb == "configure" {
        let contexts = Contexts::of_user()?;
        let (cluster, folder) = cluster_folder(text(matches, "directory"), &contexts)?;
        let mut owner = Owner { name: &cluster, folder, contexts, output };
        let is_worker = text(matches, "role") == "worker";
        return runtime::on_this_thread(Box::pin(
            owner.configure((name, is_worker), consent(matches)),
        ));
    }

    let store = Store::of_user()?;
    if verb == "retire" {
        let data = match (matches.get_flag("move-data"), matches.get_flag("abandon-data")) {
            (true, _) => Data::Move,
            (false, true) => Data::Abandon,
            (false, false) => Data::Refuse,
        };
        return runtime::on_this_thread(Box::pin(retire(&store, data, matches, output)));
    }
    runtime::on_this_thread(async {
        let all = machines::list(&store).await?;
        if verb == "revoke" {
            return revoke(&store, &machines::find(&all, name)?, consent(matches), output).await;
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

async fn retire(
    store: &Store,
    data: Data,
    matches: &ArgMatches,
    output: &mut Output,
) -> Result<()> {
    store.check_context(settings::store_context().as_ref()).await?;
    let retirement = Retirement::plan(store, text(matches, "name"), data).await?;
    let machine = &retirement.machine;
    consent(matches).get(&retirement.losses(store).await?, "Retire it?", output).await?;

    let is_given = matches.get_flag("abandon-backups");
    retirement.save_backups(Consent { flag: "--abandon-backups", is_given }, output).await?;
    let store = retirement.run(store, output).await?;
    if machine.standing != Standing::Secret {
        return Ok(());
    }
    settings::advise_on_members(&store, output).await?;

    let contexts = Contexts::of_user()?;
    if let Some((name, folder)) = contexts.in_use().zip(settings::folder(&store))
        && let Err(error) =
            cluster::config(&mut Owner { name: &name, folder, contexts, output }).await
    {
        output.complain(format_args!(
            "warning: run `corebox cluster config` later: {}",
            chain(&error)
        ));
    }
    Ok(())
}

async fn revoke(
    store: &Store,
    machine: &Machine,
    consent: Consent,
    output: &mut Output,
) -> Result<()> {
    if machine.standing == Standing::Secret {
        return Err(CommandError::HasSecret(machine.label()));
    }

    let data = machines::data(store, &machine.id).await?;
    if !data.is_empty() {
        let loss = format!(
            "{} has the data {}. The units of that wait until `corebox data import` brings it to another machine; \
             `corebox data export` works as long as this one is on.",
            machine.label(),
            data.join(", ")
        );
        consent.get(&[loss], "Revoke it now?", output).await?;
    }

    let secrets: Vec<_> = machines::grant(store, &machine.id).await?.secrets.into_iter().collect();
    for warning in machines::revoke_client(store, &machine.id).await? {
        output.complain(format_args!("warning: {warning}"));
    }
    settings::remember_revocation(store, &machine.id).await?;
    machines::forget(store, &machine.id).await?;
    store.notify("access", &machine.name(), "is revoked").await;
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
    if tokens::valid(store)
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
