//! `corebox certs`: makes and renews the certificates of a cluster.

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::certificates::{CertificateFolder, CertificatesError, Renewal};
use base::cli::BINARY;
use base::cli::output::Output;
use base::clock::{Clock as _, SystemClock};
use base::exit::{Exit, report, with_hint};
use base::net::tls::Subject;

/// Name of the command.
pub const NAME: &str = "certs";

/// Names under which every server is reached on its own machine.
const LOCAL: [&str; 2] = ["localhost", "127.0.0.1"];

/// Returns the command line.
pub fn command() -> Command {
    let names = |name: &'static str, help: &'static str| {
        Arg::new(name).long(name).value_name("NAME").help(help).action(ArgAction::Append)
    };
    Command::new(NAME)
        .about("Create and renew the certificates of a cluster")
        .long_about(
            "Create and renew the certificates of a cluster.\n\n\
             The first call creates a CA. A certificate that is still valid for a month is \
             kept. Without names, the CA and all certificates that are not revoked are \
             renewed where needed.",
        )
        .arg(
            Arg::new("servers")
                .value_name("NAME=HOST,…")
                .help("A server with its hostnames and addresses, such as `core-1=10.0.0.1`")
                .num_args(0..),
        )
        .arg(names(
            "client",
            "Make a certificate for a client; the store takes its name for a user",
        ))
        .arg(names("revoke", "Add all certificates of a name to `revoked.pem`, which servers read"))
        .arg(
            Arg::new("renew-authority")
                .long("renew-authority")
                .help("Renew the CA for ten years; all certificates stay valid")
                .action(ArgAction::SetTrue),
        )
        .arg(
            Arg::new("dir")
                .long("dir")
                .value_name("DIR")
                .help("Directory with the certificates")
                .default_value("certs")
                .value_parser(clap::value_parser!(PathBuf)),
        )
        .arg(
            Arg::new("days")
                .long("days")
                .help("Days for which new certificates are valid")
                .default_value("365")
                .value_parser(clap::value_parser!(u32).range(1..=36_500)),
        )
        .arg(
            Arg::new("force")
                .long("force")
                .help("Renew certificates that are still valid too")
                .action(ArgAction::SetTrue),
        )
}

/// Runs the command.
pub fn run(matches: &ArgMatches, output: &mut Output) -> Exit {
    let list = |name: &str| matches.get_many::<String>(name).unwrap_or_default().cloned();
    let servers: Result<Vec<_>, _> = list("servers").map(|text| server(&text)).collect();
    let mut wanted = match servers {
        Ok(servers) => servers,
        Err(text) => {
            let why = format!("{BINARY} {NAME}: `{text}` names no host");
            output.complain(with_hint(why, Some("write `NAME=HOST`, such as `core-1=10.0.0.1`")));
            return Exit::Usage;
        }
    };
    wanted.extend(list("client").map(|name| Subject { name, hosts: Vec::new() }));
    match act(matches, wanted, &list("revoke").collect::<Vec<_>>(), output) {
        Ok(()) => Exit::Ok,
        Err(error) => {
            output.complain(report(&format!("{BINARY} {NAME}"), &error));
            Exit::Failure
        }
    }
}

/// Reads `NAME=HOST,…`. The name itself is a hostname too.
fn server(text: &str) -> Result<Subject, String> {
    let (name, hosts) = text.split_once('=').ok_or(text)?;
    let hosts: Vec<_> = hosts.split(',').map(str::trim).filter(|host| !host.is_empty()).collect();
    if hosts.is_empty() {
        return Err(text.to_owned());
    }
    let mut all = vec![name.to_owned()];
    for host in hosts.into_iter().chain(LOCAL) {
        if !all.iter().any(|known| known == host) {
            all.push(host.to_owned());
        }
    }
    Ok(Subject { name: name.to_owned(), hosts: all })
}

fn act(
    matches: &ArgMatches,
    mut wanted: Vec<Subject>,
    revoked: &[String],
    output: &mut Output,
) -> Result<(), CertificatesError> {
    let text = |name: &str| matches.get_one::<PathBuf>(name).cloned().unwrap_or_default();
    let days = matches.get_one::<u32>("days").copied().unwrap_or_default();
    let certificates = CertificateFolder::open(&text("dir"), days, SystemClock.now())?;
    for name in revoked {
        let revocation = certificates.revoke(name)?;
        output.line(format_args!("{name} is revoked in {}", revocation.list.display()));
        if let Some(copies) = revocation.incomplete {
            let why = format!(
                "{BINARY} {NAME}: `{}` lacks what an earlier version or another program has issued, \
                 so older certificates of `{name}` may still be valid",
                copies.display()
            );
            let hint = "put them into that directory and revoke again, or replace the CA";
            output.complain(with_hint(why, Some(hint)));
        }
    }
    let renews_authority = matches.get_flag("renew-authority");
    let renews_all = wanted.is_empty() && revoked.is_empty() && !renews_authority;
    if (renews_authority || renews_all)
        && let Some(renewal) = certificates.renew_authority(renews_authority)?
    {
        output.line(described(&renewal));
    }
    if renews_all {
        wanted = certificates.holders()?;
    }
    for subject in &wanted {
        let renewal = certificates.issue(subject, matches.get_flag("force"))?;
        output.line(described(&renewal));
    }
    Ok(())
}

fn described(renewal: &Renewal) -> String {
    let what = if renewal.is_new { "made" } else { "kept" };
    let end = renewal.valid_until.rfc3339();
    let day = end.get(..10).unwrap_or(&end);
    format!("{what} {}, valid until {day}", renewal.path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_is_also_reached_by_its_name_and_on_its_machine() {
        let subject = server("core-1=10.0.0.1, core-1").unwrap();
        assert_eq!(subject.name, "core-1");
        assert_eq!(subject.hosts, ["core-1", "10.0.0.1", "localhost", "127.0.0.1"]);
        assert_eq!(server("core-1").unwrap_err(), "core-1");
        assert_eq!(server("core-1=").unwrap_err(), "core-1=");
    }
}
