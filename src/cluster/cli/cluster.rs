//! `corebox cluster`: founds a cluster, changes how it is secured, and recovers it.

use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Command};

use crate::admin::configs::{Configs, update_server};
use crate::admin::founding::{self, Folder, MemberFile};
use crate::admin::owner::Owner;
use crate::admin::recovery::Recovery;
use crate::admin::rotation::{Absent, Delivery, Finish};
use crate::admin::{directory_copy, securing};
use crate::cli::{
    DIRECTORY_HELP, cluster_folder, consent, directory_option, group, list, name_argument, option,
    settings, switch, text, texts, verb,
};
use crate::error::{CommandError, Result, invalid};
use crate::machines;
use crate::settings::values;
use crate::store::Store;
use base::cli::context::{Access, Contexts, Members};
use base::cli::output::Output;
use base::cli::runtime;
use base::route::options::NO_EMAIL;
use provision::wire::trust::{self, Membership};
use rpc::wire::settings::MEMBERS;
use rpc::wire::trust::{Call, MemberStatus};

pub(super) fn command() -> Command {
    let name = |help: &'static str| Arg::new("name").value_name("NAME").help(help);
    group("cluster", "Set up a secured cluster, change its settings and its secret, and recover it").subcommands(settings::commands()).subcommands([
        verb("new", "Write the configs of a new cluster to the directory NAME, and its context")
            .args([
                name_argument("NAME"),
                list("members", "HOSTS", "Addresses or DNS names of the members, usually three"),
                option("discovery", "URL", "Discovery URL, if the addresses are not known yet"),
                option(
                    "acme",
                    "EMAIL",
                    "Get HTTPS certificates from Let's Encrypt, and accept its terms; the address is optional",
                )
                .num_args(0..=1)
                .default_missing_value(NO_EMAIL),
                switch("dual-stack", "The members, which are listed by IPv6, have IPv4 too"),
                option(
                    "backup",
                    "URL",
                    "Back up the store hourly to a directory, or to `s3://BUCKET/PREFIX` with the keys in AWS_*",
                ),
                settings::no_check().requires("backup"),
                option(
                    "update-server",
                    "URL",
                    "Update all machines from this feed, `https://HOST/PATH/stable.json`, or from an `omahad`",
                ),
                option(
                    "reboot-window",
                    "START/LENGTH[/ZONE]",
                    "Reboot for an update only then, as in 'Thu 04:00/1h/Europe/Berlin' [default: at once]",
                ),
                option(
                    "ssh-key",
                    "FILE",
                    "Public key for the user `core` [default: those in ~/.ssh]",
                )
                .action(ArgAction::Append),
            ])
            .group(ArgGroup::new("way").args(["members", "discovery"]).required(true)),
        verb(
            "adopt",
            "Write configs for an existing secured cluster, or restore its owner's context",
        )
        .args([
            name("Name of the directory and the context").default_value("cluster"),
            option("secret-from", "FILE", "Config of a member").required(true),
            list("server", "HOSTS", "Members, as this computer reaches them").required(true),
        ]),
        verb("config", "Update the members and the settings in the configs, and the context")
            .arg(name(DIRECTORY_HELP)),
        verb("recover", "On a member: recover from quorum loss, or restore a backup").args([
            option(
                "from",
                "PLACE",
                "Use a snapshot file, or the newest backup there [default: that of --backup]",
            )
            .num_args(0..=1)
            .default_missing_value(""),
            switch("plan", "Only say what the backup would stop or change").requires("from"),
            switch("yes", "Do not ask whether the other members are off"),
            option("data-dir", "DIR", "Data directory of the store")
                .default_value("/var/lib/etcd2"),
        ]),
        verb("rotate", "Rotate the secret without downtime").args([
            name(DIRECTORY_HELP),
            switch("yes", "Do not ask who keeps their access, or who is cut off"),
            switch("by-ssh", "Give the new secret to the members by ssh, in place of a new config")
                .conflicts_with("finish"),
            switch("finish", "End the old secret, once all machines have the new one"),
            switch("force", "Leave the machines behind that do not have it").requires("finish"),
        ]),
        verb("confirm-copy", "After a rotation, confirm a new copy of the cluster's directory").args([
            Arg::new("copy").value_name("PATH").help("The copy, which is verified [default: take your word for it]"),
            directory_option(),
            switch("yes", "Do not ask about a copy that is not verified"),
        ]),
        verb("reseal", "Re-encrypt secrets after restoring an older backup")
            .arg(name(DIRECTORY_HELP)),
        verb(
            "secure",
            "Check that the migration to TLS is complete; exits with 1 if not",
        )
        .arg(switch("now", "Close it, although clients without TLS still use it")),
    ])
}

pub(super) fn run(verb: &str, matches: &ArgMatches, output: &mut Output) -> Result<()> {
    if ["set", "unset", "settings", "notify"].contains(&verb) {
        return settings::run(verb, matches, output);
    }
    if verb == "secure" {
        let store = Store::of_user()?;
        runtime::on_this_thread(securing::secure(&store, matches.get_flag("now")))?;
        output.line("The store serves only clients with a certificate.");
        return Ok(());
    }
    if verb == "recover" {
        let data_dir = text(matches, "data-dir").into();
        let recovery = Recovery { data_dir, store: Store::of_user().ok() };
        let from = matches.get_one::<String>("from").map(String::as_str);
        if let Some(from) = from.filter(|_| matches.get_flag("plan")) {
            return runtime::on_this_thread(Box::pin(recovery.plan(from, output)));
        }
        return runtime::on_this_thread(Box::pin(recovery.run(from, output, consent(matches))));
    }
    let contexts = Contexts::of_user()?;
    if verb == "confirm-copy" {
        let (_, original) = cluster_folder(text(matches, "directory"), &contexts)?;
        let copy = matches.get_one::<String>("copy").map(|path| Folder(path.into()));
        let (store, folders) = (Store::of_user()?, (&original, copy.as_ref()));
        return runtime::on_this_thread(Box::pin(directory_copy::confirm(
            &store,
            folders,
            consent(matches),
            output,
        )));
    }

    let (name, folder) = cluster_folder(text(matches, "name"), &contexts)?;
    let mut owner = Owner { name: &name, folder, contexts, output };
    match verb {
        "new" => new(&mut owner, matches),
        "adopt" => runtime::on_this_thread(adopt(&mut owner, matches)),
        "config" => runtime::on_this_thread(Box::pin(config(&mut owner))),
        "reseal" => runtime::on_this_thread(owner.reseal()),
        _ if matches.get_flag("finish") => {
            let absent = if matches.get_flag("force") { Absent::Leave } else { Absent::Await };
            runtime::on_this_thread(Box::pin(async {
                Finish::read(owner, absent, consent(matches)).await?.apply().await
            }))
        }
        _ => {
            let delivery =
                if matches.get_flag("by-ssh") { Delivery::Ssh } else { Delivery::Config };
            runtime::on_this_thread(Box::pin(owner.begin(delivery, consent(matches))))
        }
    }
}

fn new(owner: &mut Owner<'_>, matches: &ArgMatches) -> Result<()> {
    let members = Members {
        hosts: texts(matches, "members"),
        discovery: matches.get_one("discovery").cloned(),
    };
    trust::check(&members).map_err(CommandError::Invalid)?;
    let is_ipv6 =
        |host: &String| host.trim_matches(['[', ']']).parse::<std::net::Ipv6Addr>().is_ok();
    if members.hosts.iter().any(is_ipv6)
        && members.hosts.iter().all(is_ipv6)
        && !matches.get_flag("dual-stack")
    {
        return Err(CommandError::OnlyIpv6);
    }

    let files: Vec<_> = texts(matches, "ssh-key").into_iter().map(PathBuf::from).collect();
    let (secret, ssh_keys) = (founding::new_secret(), founding::ssh_keys(&files)?);
    let given = |name| matches.get_one::<String>(name).map(String::as_str);
    given("acme").map(base::route::options::email).transpose().map_err(CommandError::Invalid)?;
    let mut configs = Configs {
        secret: &secret,
        members: members.clone(),
        ssh_keys: &ssh_keys,
        is_new: true,
        acme: given("acme"),
        backups: None,
        update_server: given("update-server").map(update_server).transpose()?,
        reboot_window: given("reboot-window").map(values::window).transpose()?,
    };
    if let Some(place) = given("backup") {
        let variables = values::backup_variables(place)?;
        runtime::on_this_thread(settings::try_bucket(place, &variables, matches, owner.output))?;
        configs.backups = Some((place, variables));
    }

    let (member, worker) = (configs.member(), configs.worker()?);
    founding::check(&member)?;
    if !owner.folder.0.exists() && owner.contexts.names().iter().any(|name| name == owner.name) {
        return Err(CommandError::ContextExists(owner.name.to_owned()));
    }
    let count = members.hosts.len();
    let access = founding::owner_access(&[&secret], members, None)?;
    owner.folder.create(&member, &worker)?;
    select(owner, &access)?;
    if count == 2 {
        owner.output.complain(
            "warning: a cluster of two stops when either fails; three survive the loss of one",
        );
    }
    if !matches.contains_id("update-server") {
        owner.output.complain(
            "warning: the machines get no security updates; `corebox cluster set update-server=URL` names a feed later",
        );
    }
    let (member, worker) = (owner.folder.member(), owner.folder.worker());
    owner.output.line(format_args!(
        "Boot the members with {}, and any other machine with {}.\n\
         Keep the directory safe: whoever has it owns the cluster.\n\
         The context {} is in use. `corebox status` shows the cluster once it runs.",
        member.display(),
        worker.display(),
        owner.name
    ));
    Ok(())
}

async fn adopt(owner: &mut Owner<'_>, matches: &ArgMatches) -> Result<()> {
    let file = MemberFile::read(Path::new(text(matches, "secret-from")))?;
    let servers = Members { hosts: texts(matches, "server"), discovery: None };
    trust::check(&servers).map_err(CommandError::Invalid)?;
    // During a rotation, either secret may be the one that the members take.
    let secrets: Vec<_> = [file.secret.as_str()].into_iter().chain(file.former()).collect();
    let mut access = founding::owner_access(&secrets, servers.clone(), None)?;
    let mut store = Store::with_access(&access).await?;
    if let (&[new, old], Err(_)) = (&secrets[..], store.members().await) {
        access = founding::owner_access(&[old, new], servers, None)?;
        store = Store::with_access(&access).await?;
    }
    store.api.call::<MemberStatus>(Call::Status, "", &()).await.or_else(|error| {
        invalid(format!("no member of this version or a later one takes the secret: {error}"))
    })?;
    let is_own = |authorities: &str| {
        access
            .authorities
            .split_inclusive("-----END CERTIFICATE-----")
            .any(|one| one.len() > 1 && authorities.contains(one.trim()))
    };
    if owner
        .contexts
        .open(owner.name)
        .and_then(|known| known.access())
        .is_ok_and(|known| !is_own(&known.authorities))
    {
        return Err(CommandError::ContextExists(owner.name.to_owned()));
    }
    if !MemberFile::read(&owner.folder.member()).is_ok_and(|known| known.secret == file.secret) {
        let coreos = &file.config.coreos;
        let server = coreos.update.settings.iter().find(|line| line.variable == "SERVER");
        let configs = Configs {
            secret: &file.secret,
            members: store.advertised().await?,
            ssh_keys: &file.config.ssh_authorized_keys,
            is_new: !coreos.address.is_empty() && coreos.firewall.is_some(),
            update_server: server.and_then(|line| update_server(&line.value).ok()),
            ..Configs::default()
        };
        owner.folder.create(&file.text, &configs.worker()?)?;
    }
    select(owner, &access)?;
    owner.output.line(format_args!(
        "The context {} is in use.\n\
         Workers that boot with {} keep their ids, and no longer have the secret. Add to it what else they need.\n\
         When `corebox machine list` shows the secret only on members, run `corebox cluster rotate`.",
        owner.name,
        owner.folder.worker().display()
    ));
    Ok(())
}

/// Brings the directory and the context up to date.
pub(super) async fn config(owner: &mut Owner<'_>) -> Result<()> {
    let mut context = owner.contexts.open(owner.name)?;
    let access = context.access()?;
    let store = Store::with_access(&access).await?;
    store.check_folder(&owner.folder)?;
    store.check_context(Some(&context)).await?;
    // It needs a quorum. A member that is cut off may list members of long ago.
    let settings = store.settings().await?;
    if let Some(member) = store.members().await?.iter().find(|member| member.client_urls.is_empty())
    {
        return invalid(format!("the member {} has not started; try again later", member.id));
    }

    let running = store.advertised().await?;
    let listed = match MemberFile::read(&owner.folder.member())?.config.coreos.membership {
        Membership::Member(listed) => listed,
        Membership::Absent | Membership::Worker(..) => Members::default(),
    };
    let wanted = settings.get(&MEMBERS).unwrap_or(listed.hosts.len());
    if running.hosts.len() < wanted {
        owner.output.complain(format_args!(
            "warning: the store has only {0} of {wanted} members; `corebox cluster set members={0}` keeps it so small",
            running.hosts.len()
        ));
    }
    // With a number in the settings, the list needs no machine that may be gone for good.
    let least = if settings.get(&MEMBERS).is_some() { 0 } else { wanted };
    let members = founding::padded(running, &listed, least);

    let mut changed = Vec::new();
    for path in [owner.folder.member(), owner.folder.worker()] {
        let Some(text) = founding::with_members(&founding::read(&path)?, &members) else {
            return invalid(format!(
                "`{}` must have `members` or `discovery` on one line",
                path.display()
            ));
        };
        changed.push((path, text));
    }
    changed.iter().try_for_each(|(path, text)| founding::write(path, text))?;
    owner.folder.write_settings(&store, &settings).await?;
    owner.folder.pin_new(&machines::list(&store).await?)?;
    owner.output.line(format_args!(
        "The configs in {} name the members {}.",
        owner.name,
        members.hosts.join(", ")
    ));
    if let Some(reached) = store.reachable(&access).await? {
        let is_advertised = reached.hosts.iter().all(|host| members.hosts.contains(host));
        context.members = if is_advertised { members } else { reached };
        context.save_members()?;
    }
    Ok(())
}

fn select(owner: &Owner<'_>, access: &Access) -> Result<()> {
    Ok(owner.contexts.select(Some(&owner.contexts.save(owner.name, access)?))?)
}
