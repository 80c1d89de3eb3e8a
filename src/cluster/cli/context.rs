//! `corebox context`: the clusters that this user's clients talk to.

use std::io::{self, Read as _};
use std::path::Path;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command};
use serde::Serialize;

use crate::admin::founding;
use crate::admin::rotation::short_key;
use crate::cli::{consent, format, group, list, name_argument, switch, text, texts, verb};
use crate::error::{CommandError, Result, invalid};
use crate::store::Store;
use base::cli::context::{self, Access, Context, Contexts, Members};
use base::cli::output::{Listing, Output, format_argument};
use base::cli::{environment, runtime};
use base::net::tls::{Holder, Issued, certified_key};
use base::wait;
use provision::wire::trust;
use rpc::wire::trust::{
    CLIENTS, Call, Client, ClusterIdentity, IDENTITY, ROTATION, Renewal, Rotation, Step,
};

/// Longest exported context. It has about 2 KiB.
const EXPORT_BYTES_MAX: u64 = 1 << 20;
/// Time for a member to note the use of a new certificate.
const NOTE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize)]
struct Row {
    name: String,
    is_current: bool,
    /// Name in the certificate.
    user: String,
    role: String,
    /// Beginning of the hash of its public key.
    key: String,
    members: Members,
}

pub(super) fn command() -> Command {
    let optional =
        || Arg::new("name").value_name("NAME").help("The context [default: the one in use]");
    group("context", "Choose the cluster that etcdctl, fleetctl, vctl and locksmithctl talk to")
        .subcommands([
            verb("list", "List the contexts").arg(format_argument()),
            verb("use", "Make a context the current one").args([
                name_argument("NAME").required(false).required_unless_present("none"),
                list("members", "HOSTS", "Reach the members at these addresses from now on")
                    .requires("name"),
                switch("none", "Use no context").conflicts_with("name"),
            ]),
            verb("export", "Print a context with its private key").arg(optional()),
            verb("import", "Add a context, and make it the current one").args([
                name_argument("NAME"),
                Arg::new("file")
                    .value_name("FILE")
                    .help("Output of `export` or `corebox access add` [default: standard input]"),
                switch("replace", "Replace a context of this name"),
            ]),
            verb("rm", "Remove a context")
                .args([name_argument("NAME"), switch("yes", "Do not ask")]),
            verb("refresh", "Fetch the current member list and rotated certificates")
                .arg(optional()),
        ])
}

pub(super) fn run(verb: &str, matches: &ArgMatches, output: &mut Output) -> Result<()> {
    let contexts = Contexts::of_user()?;
    let in_use = contexts.in_use();
    let name = text(matches, "name");
    let open = || -> Result<Context> {
        let name = Some(name).filter(|name| !name.is_empty()).or(in_use.as_deref());
        Ok(contexts.open(name.ok_or(CommandError::NoContext)?)?)
    };
    match verb {
        "list" => {
            let rows: Vec<_> = contexts
                .names()
                .into_iter()
                .map(|name| row(&contexts, name, in_use.as_deref()))
                .collect();
            let cells = |row: &Row| {
                let members =
                    row.members.discovery.clone().filter(|_| row.members.hosts.is_empty());
                let mark = if row.is_current { "*" } else { "" }.to_owned();
                vec![
                    row.name.clone(),
                    mark,
                    row.user.clone(),
                    row.role.clone(),
                    row.key.clone(),
                    members.unwrap_or_else(|| row.members.hosts.join(",")),
                ]
            };
            let headers = &["NAME", "IN USE", "USER", "ROLE", "KEY", "MEMBERS"];
            output.listing(format(matches), &Listing { headers, rows: &rows, cells });
        }
        "use" if matches.get_flag("none") => contexts.select(None)?,
        "use" => {
            let mut context = open()?;
            if matches.contains_id("members") {
                context.members = Members { hosts: texts(matches, "members"), discovery: None };
                trust::check(&context.members).map_err(CommandError::Invalid)?;
                context.save_members()?;
            }
            select(&contexts, &context, output)?;
        }
        "rm" => {
            let files = open()?.tls().key.unwrap_or_default();
            let loss = format!("the private key of the context {name} is deleted for good");
            runtime::on_this_thread(consent(matches).get(&[loss], "Remove it?", output))?;

            if contexts.current().as_deref() == Some(name) {
                contexts.select(None)?;
            }
            Path::new(&files).parent().map_or(Ok(()), base::file_tree::remove)?;
        }
        "export" => export(&open()?.access()?, output),
        "import" => {
            if !matches.get_flag("replace") && contexts.names().iter().any(|known| known == name) {
                return invalid(format!("the context `{name}` exists; `--replace` replaces it"));
            }
            select(&contexts, &contexts.save(name, &import(text(matches, "file"))?)?, output)?;
        }
        _ => {
            let context = open()?;
            let access = runtime::on_this_thread(refresh(&context))?;
            contexts.save(&context.name, &access)?;
            runtime::on_this_thread(show_certificate(&access))?;
            output.line(format_args!("The context {} is up to date.", context.name));
        }
    }
    Ok(())
}

fn select(contexts: &Contexts, context: &Context, output: &mut Output) -> Result<()> {
    contexts.select(Some(context))?;
    match environment::variable(context::VARIABLE).filter(|other| *other != context.name) {
        Some(other) => output.complain(format_args!(
            "warning: `{}` selects {other} in this shell",
            context::VARIABLE
        )),
        None => output.line(format_args!("The context {} is in use.", context.name)),
    }
    Ok(())
}

fn row(contexts: &Contexts, name: String, in_use: Option<&str>) -> Row {
    let access = contexts.open(&name).and_then(|context| context.access()).ok();
    let holder = access.as_ref().and_then(|access| Holder::parse(&access.own.certificate).ok());
    Row {
        is_current: in_use == Some(&name),
        name,
        role: holder
            .as_ref()
            .and_then(|holder| holder.role)
            .map_or_default(|role| role.to_string()),
        key: holder.as_ref().map_or_default(|holder| short_key(&holder.public_key)),
        user: holder.map_or_else(|| "(damaged)".to_owned(), |holder| holder.subject.name),
        members: access.map_or_default(|access| access.members),
    }
}

/// Prints a context on one line, so that it fits a variable of a CI job.
pub(super) fn export(access: &Access, output: &mut Output) {
    output.line(serde_json::json!(access));
}

fn import(file: &str) -> Result<Access> {
    let mut text = String::new();
    if ["", "-"].contains(&file) {
        io::stdin().take(EXPORT_BYTES_MAX).read_to_string(&mut text)?;
    } else {
        text = founding::read(Path::new(file))?;
    }
    // serde's message could quote the key.
    let access =
        serde_json::from_str::<Access>(text.trim_start_matches('\u{feff}')).ok().filter(|access| {
            let Issued { certificate, key } = &access.own;
            certified_key(certificate.as_bytes(), key.as_bytes()).is_ok()
                && Holder::parse(&access.authorities).is_ok()
                && (access.members.discovery.is_some() || trust::check(&access.members).is_ok())
        });
    access.map_or_else(
        || invalid("this is not a whole context, as `corebox access add` prints it"),
        Ok,
    )
}

/// Makes the store that answers now the context's own, also if it was founded again.
async fn remember_cluster(context: &Context, store: &Store) -> Result<()> {
    let identity = store.read::<Option<ClusterIdentity>>(IDENTITY).await?.0;
    Ok(identity.map_or(Ok(()), |identity| context.save_cluster(&identity))?)
}

/// Connects with the certificate of a rotation, until a member has noted that. Its last step then names only the others.
async fn show_certificate(access: &Access) -> Result<()> {
    let store = Store::with_access(access).await?;
    let path = format!("{CLIENTS}/{}", Holder::parse(&access.own.certificate)?.subject.name);

    // A member of 0.3.0 never does.
    let is_noted = |(record, _): &(Client, u64)| {
        record.renewed.is_none() || record.renewal == Some(Renewal::Taken)
    };
    wait::until(NOTE_TIMEOUT, || store.read(&path), is_noted).await.map(drop)
}

async fn refresh(context: &Context) -> Result<Access> {
    let mut access = context.access()?;
    let store = Store::with_access(&access).await?;
    remember_cluster(context, &store).await?;
    let own = Holder::parse(&access.own.certificate)?;
    let rotation = store.read::<Option<Rotation>>(ROTATION).await?.0;
    let renewed = store.read::<Client>(&format!("{CLIENTS}/{}", own.subject.name)).await?.0.renewed;
    let renewed = renewed.and_then(|renewed| {
        Some((renewed.certificates.get(&own.role?)?.clone(), renewed.authority))
    });
    let each = store.each_member(Call::Status).await?;
    if let Some((Rotation { to, step }, (certificate, authority))) = rotation.zip(renewed)
        && Holder::parse(&authority)?.fingerprint() == to
        && Holder::parse(&certificate)?.public_key == own.public_key
    {
        let lacks_it = |taken: &Option<Rotation>| taken.as_ref().is_none_or(|taken| taken.to != to);
        let behind = each
            .iter()
            .find(|(_, status)| status.as_ref().is_ok_and(|status| lacks_it(&status.rotation)));
        if let Some((member, _)) = behind.filter(|_| step == Step::Prepared) {
            return invalid(format!(
                "the member {} does not have the new secret yet; try again later",
                member.name
            ));
        }
        access.own.certificate = certificate;
        if step == Step::Finished {
            access.authorities = authority;
        } else if !access.authorities.contains(&authority) {
            access.authorities += &authority;
        }
    }
    if let Some(members) = store.reachable(&access).await? {
        access.members = members;
    }
    Ok(access)
}
