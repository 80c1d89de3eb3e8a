//! The verbs of the v2 API, as of 2015.
//!
//! ```text
//!   words ─▶ operation ─▶ session: sync the members, ask ─▶ render ─▶ output
//! ```
//! Exit codes are those of the original: 0 success, 1 usage, 2 no connection, 4 refused by the store,
//! 5 unhealthy cluster.
//!
//! **Not supported yet:** TLS, users and roles, imports.

use std::io::{self, Read as _};
use std::sync::Arc;
use std::time::Duration;

use clap::ArgMatches;

use crate::BAD_ARGUMENTS;
use crate::password;
use crate::v2::render::Format;
use crate::v2::session::Session;
use crate::v2::words::Operation;
use base::cli::environment;
use base::cli::output::Output;
use base::cli::{endpoints, runtime};
use base::exit::{Exit, Hint, with_hint};
use base::http::client::HttpClient;
use base::missing::{Feature, Unsupported};
use base::net::TokioNet;
use base::net::tls::{TlsFiles, Trust};
use base::url::{Url, UrlError};

mod cluster;
mod exec;
mod members;
mod render;
#[cfg(test)]
mod replay;
mod session;
pub(super) mod words;

/// Exit code if no endpoint answers.
const BAD_CONNECTION: Exit = Exit::Code(2);
/// Exit code if the store refuses, or its response is invalid.
const SERVER_ERROR: Exit = Exit::Code(4);
/// Exit code if a member is not healthy.
const NOT_HEALTHY: Exit = Exit::Code(5);

/// Settings for every verb.
#[derive(Debug, Clone)]
struct Settings {
    endpoints: Vec<Url>,
    format: Format,
    /// Time limit for one request to one endpoint.
    deadline: Duration,
    /// Time limit for the whole command.
    total: Duration,
    endpoint_source: EndpointSource,
    /// `true` if each request is printed as a curl command.
    debug: bool,
}

/// Endpoints that receive the requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EndpointSource {
    /// The client URLs that the members publish.
    Published,
    /// The endpoints from the command line.
    Given,
}

impl Settings {
    fn read(matches: &ArgMatches, from_environment: Option<String>) -> Result<Self, UrlError> {
        let given = matches.get_one::<String>("endpoints").cloned().or(from_environment);
        let endpoints = endpoints::parse(given.as_deref().unwrap_or(endpoints::DEFAULT))?;
        let time = |name, otherwise: u64| {
            matches.get_one(name).copied().unwrap_or(Duration::from_secs(otherwise))
        };
        Ok(Self {
            endpoints,
            format: matches.get_one("output").copied().unwrap_or(Format::Simple),
            deadline: time("timeout", 1),
            total: time("total-timeout", 5),
            endpoint_source: if matches.get_flag("no-sync") {
                EndpointSource::Given
            } else {
                EndpointSource::Published
            },
            debug: matches.get_flag("debug"),
        })
    }
}

/// Runs a command.
pub(super) fn run(matches: &ArgMatches) -> Exit {
    let mut output = Output::of_process();
    match understand(matches)
        .and_then(|(settings, operation)| Ok((http(matches)?, settings, operation)))
    {
        Ok((http, settings, operation)) => runtime::on_this_thread(async {
            let mut session = Session::new(http, settings, output);
            tokio::select! {
                biased;
                // Ctrl-C is the usual end of a watch, and not a failure.
                _ = tokio::signal::ctrl_c() => Exit::Ok,
                exit = session.run(operation) => exit,
            }
        }),
        Err(why) => {
            output.complain(why);
            BAD_ARGUMENTS
        }
    }
}

/// Returns a client with the certificate and the user from the command line.
fn http(matches: &ArgMatches) -> Result<HttpClient, String> {
    let text = |name: &str| {
        let given = matches.get_one::<String>(name).cloned();
        let name = format!("ETCDCTL_{}", name.to_uppercase().replace('-', "_"));
        given.or_else(|| environment::variable(&name)).filter(|text| !text.is_empty())
    };
    let tls = TlsFiles {
        authorities: text("ca-file"),
        certificate: text("cert-file"),
        key: text("key-file"),
    };
    let net = tls.secure(Arc::new(TokioNet::default()), Trust::Known);
    let http = HttpClient::new(net.map_err(|error| format!("Error:  {error}"))?);
    let Some(user) = text("username") else { return Ok(http) };
    if let Some((name, password)) = user.split_once(':') {
        return Ok(http.with_user(name, password));
    }
    let password = password::read("Password: ").map_err(|error| format!("Error:  {error}"))?;
    Ok(http.with_user(&user, &password))
}

/// Reads the command line, or returns the message that refuses it.
fn understand(matches: &ArgMatches) -> Result<(Settings, Operation), String> {
    if environment::variable("ETCDCTL_DISCOVERY_SRV").is_some() {
        let refusal = Unsupported::new("ETCDCTL_DISCOVERY_SRV", Feature::Discovery);
        return Err(message(&refusal));
    }
    let operation = words::operation(matches, all_of_stdin).map_err(|why| {
        // The original has no prefix before these.
        if let words::Refusal::Arguments { needs } = why { needs.to_owned() } else { message(&why) }
    })?;
    let names = ["ETCDCTL_ENDPOINTS", "ETCDCTL_ENDPOINT", "ETCDCTL_PEERS"];
    let from_environment = endpoints::from_environment(&names);
    let settings = Settings::read(matches, from_environment).map_err(|why| message(&why))?;
    Ok((settings, operation))
}

/// Returns the lines for an error, with the prefix and the two blanks of the original.
fn message(error: &impl Hint) -> String {
    with_hint(format!("Error:  {error}"), error.hint().as_deref())
}

fn all_of_stdin() -> io::Result<String> {
    let mut text = String::new();
    io::stdin().lock().read_to_string(&mut text)?;
    Ok(text)
}
