//! `discovery`: a discovery service for new clusters.

use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command};

use crate::cli::{etcd, exit_of};
use crate::discovery::{self, Config};
use base::cli::applet::Applet;
use base::cli::daemon;
use base::cli::output::Output;
use base::exit::Exit;
use base::go;
use base::http::guard::PortSettings;
use base::net::Address;
use base::net::tls::KeyPair;

/// The entry in the table of applets.
pub const APPLET: Applet = Applet {
    name: "discovery",
    about: "Serve discovery URLs for new clusters",
    command,
    run: |matches| Ok(run(matches)),
    ..Applet::PLAIN
};

fn command() -> Command {
    let option = |name, value, default: &'static str, help: &'static str| {
        Arg::new(name).long(name).value_name(value).default_value(default).help(help)
    };
    let file = |name, help: &'static str| Arg::new(name).long(name).value_name("FILE").help(help);
    Command::new("discovery")
        .about("Serve discovery URLs for new clusters")
        .long_about(
            "Serve discovery URLs for new clusters.\n\n\
             `curl 'http://HOST:8087/new?size=3'` answers with a URL for three members; give it to \
             each of them as `discovery:` of its cloud-config, or to `etcd --discovery`.\n\n\
             Everybody who reaches the port may make URLs, unless you name its clients: by certificates or by \
             a list with lines such as `write token 3f1c…`. The members of a cluster only need its URL.",
        )
        .arg(option("addr", "HOST:PORT", "127.0.0.1:8087", "Where to listen"))
        .arg(option("data-dir", "DIR", "discovery.data", "Where the registry is kept"))
        .arg(
            Arg::new("public-url")
                .long("public-url")
                .value_name("URL")
                .help("How clusters reach this service (default `http://` or `https://`, and --addr)"),
        )
        .args([
            file("cert-file", "Certificate of this port, which is then encrypted")
                .requires("key-file"),
            file("key-file", "Private key of --cert-file").requires("cert-file"),
            file("trusted-ca-file", "CAs of clients that may make URLs")
                .requires("cert-file"),
            file("clients", "List of the clients that may make URLs, by token or name"),
        ])
        .arg(
            Arg::new("listen-to-anybody")
                .long("listen-to-anybody")
                .value_name("BOOL")
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true")
                .value_parser(|text: &str| go::boolean(text).ok_or("not `true` or `false`"))
                .help("Serve other machines if no clients are named (default true, but false with `tls-secret`)"),
        )
}

fn run(matches: &ArgMatches) -> Exit {
    let value = |name| matches.get_one::<String>(name).cloned().unwrap_or_default();
    let addr = value("addr");
    let Ok(listen) = addr.parse() else {
        Output::of_process().complain(format_args!(
            "discovery: `--addr={addr}` is not an address and a port, such as `0.0.0.0:8087`"
        ));
        return Exit::Usage;
    };
    let path = |name| matches.get_one::<String>(name).map(PathBuf::from);
    let port = PortSettings {
        role_authorities: None,
        revoked: None,
        identity: path("cert-file")
            .zip(path("key-file"))
            .map(|(certificate, key)| KeyPair { certificate, key }),
        authorities: path("trusted-ca-file"),
        clients: path("clients"),
        is_for_anybody: matches.get_one("listen-to-anybody").copied(),
        root: Some("/".into()),
    };
    let scheme = if port.identity.is_some() { "https" } else { "http" };
    let public_url = matches.get_one::<String>("public-url").cloned();
    let config = Config {
        listen: Address::Tcp(listen),
        public_url: public_url.unwrap_or_else(|| format!("{scheme}://{addr}")),
        data_dir: value("data-dir").into(),
        port,
    };
    daemon::start_logging("info");
    daemon::run(|stop| async move {
        let serving = |address: &Address| {
            tracing::info!(%address, "serving; `/new?size=3` makes a URL for a cluster");
            daemon::notify_ready();
        };
        exit_of("discovery", discovery::run(config, etcd::seams(), serving, stop).await)
    })
}
