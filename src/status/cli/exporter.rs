//! `corebox exporter`: service discovery and metrics for Prometheus.

use std::net::{Ipv4Addr, SocketAddr};

use clap::{Arg, ArgMatches, Command};
use serde_json::json;

use crate::cli::dashboard::context_name;
use crate::cli::serve;
use crate::observer::Pace;
use crate::web;
use base::cli::context::Contexts;
use base::cli::output::Output;
use base::exit::Exit;
use base::net::tls::TlsFiles;
use update::cli::locksmith::ClusterAccess;

pub(super) const NAME: &str = "exporter";

/// The alert rules.
const RULES: &str = include_str!("../alerts.yml");

pub(super) fn command() -> Command {
    let listen =
        Arg::new("listen").long("listen").value_name("ADDRESS").default_value("127.0.0.1:9379");
    let print =
        Arg::new("print").long("print").value_name("FILE").value_parser(["config", "rules"]);
    Command::new(NAME)
        .about("Serve targets and metrics of the cluster to Prometheus")
        .arg(listen.value_parser(address).help("Serve anybody who reaches this address"))
        .arg(print.help("Print a configuration for Prometheus, or the alert rules, and exit"))
}

pub(super) fn run(matches: &ArgMatches, output: &mut Output) -> Result<Exit, String> {
    let at: SocketAddr = *matches.get_one("listen").ok_or("`--listen` has no value")?;
    match matches.get_one::<String>("print").map(String::as_str) {
        Some("rules") => output.text(RULES),
        Some(_) => output.text(config(at).map_err(|error| error.to_string())?),
        None => {
            let access = ClusterAccess::of_user()?;
            return serve(at, |at, tasks| {
                output.line(format_args!("http://{at}/targets"));
                web::exporter(web::follow(access, String::new(), (Pace::CALM, None), tasks), at)
            });
        }
    }
    Ok(Exit::Ok)
}

fn address(text: &str) -> Result<SocketAddr, &'static str> {
    let full = match text.split_once(':') {
        Some(("", port)) => format!("0.0.0.0:{port}"),
        Some(("localhost", port)) => format!("127.0.0.1:{port}"),
        Some(_) | None => text.to_owned(),
    };
    full.parse().map_err(|_| "write `IP:PORT`, or `:PORT` for all addresses")
}

/// Returns a `prometheus.yml`, with the certificate of the context for the members.
fn config(mut at: SocketAddr) -> std::io::Result<String> {
    if at.ip().is_unspecified() {
        at.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let mut text = format!(
        "global:\n  scrape_interval: 15s\n  evaluation_interval: 15s\nrule_files: [corebox-rules.yml]\nscrape_configs:\n  - job_name: corebox\n    \
         static_configs: [{{targets: [\"{at}\"]}}]\n  - job_name: discovered\n    http_sd_configs:\n      - {{url: \"http://{at}/targets\", refresh_interval: 15s}}\n"
    );
    if let Some(name) = context_name() {
        let TlsFiles { authorities, certificate, key } = Contexts::of_user()?.open(&name)?.tls();
        text += "    tls_config:\n";
        for (setting, path) in [("ca", authorities), ("cert", certificate), ("key", key)] {
            text.extend([format!("      {setting}_file: {}\n", json!(path))]);
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_written_as_for_other_exporters() {
        let read = |text| address(text).ok().map(|at| at.to_string());
        let expected = ["0.0.0.0:1", "127.0.0.1:1", "[::1]:1"].map(|at| Some(at.to_owned()));
        assert_eq!([":1", "localhost:1", "[::1]:1"].map(read), expected);
        assert_eq!(read("example.org:1"), None);
    }
}
