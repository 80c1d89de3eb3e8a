//! `corebox dashboard`: a live page about the cluster, on loopback.

use std::net::Ipv4Addr;

use clap::{Arg, ArgMatches, Command};

use crate::cli::serve;
use crate::observer::Pace;
use crate::web;
use base::cli::context::Contexts;
use base::cli::local_store::LocalStore;
use base::cli::output::Output;
use base::exit::Exit;
use update::cli::locksmith::ClusterAccess;

pub(super) const NAME: &str = "dashboard";

pub(super) fn command() -> Command {
    let port = Arg::new("port").long("port").value_name("PORT");
    Command::new(NAME)
        .about("Serve a live page about the cluster on loopback, and print its URL")
        .arg(
            port.value_parser(clap::value_parser!(u16))
                .help("Listen on this port [default: a free one]"),
        )
        .arg(
            Arg::new("site-port")
                .long("site-port")
                .value_name("PORT")
                .value_parser(clap::value_parser!(u16))
                .help("Link to sites without a certificate at this port, as through a tunnel"),
        )
}

pub(super) fn run(matches: &ArgMatches, output: &mut Output) -> Result<Exit, String> {
    let access = ClusterAccess::of_user()?;
    let endpoint = || Some(access.members.endpoints.first()?.origin.host_header());
    let name = context_name().or_else(endpoint).unwrap_or_default();
    let port = matches.get_one("port").copied().unwrap_or(0);
    let site_port = matches.get_one("site-port").copied();
    serve((Ipv4Addr::LOCALHOST, port).into(), |at, tasks| {
        let token = hex::encode(base::random::secret::<16>());
        // A browser sends the fragment to nobody.
        output.line(format_args!("http://{at}/#{token}"));
        web::dashboard(web::follow(access, name, (Pace::LIVE, site_port), tasks), token)
    })
}

/// Returns the name of the context in use.
pub(super) fn context_name() -> Option<String> {
    Contexts::of_user().ok()?.in_use().filter(|_| LocalStore::of_etcdctl().is_context())
}
