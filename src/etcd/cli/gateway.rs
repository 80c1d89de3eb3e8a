//! `etcd gateway`, which forwards connections to the members.

use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::cli::exit_of;
use crate::daemon::run::Context;
use crate::gateway::{self, GatewayConfig};
use base::cli::output::Output;
use base::cli::{daemon, go_flags};
use base::exit::{Exit, Hint, report};
use base::missing::{Feature, Unsupported};
use base::url::{Url, UrlError};

/// Verb that forwards TCP connections.
pub(super) const GATEWAY: &str = "gateway";
pub(super) const START: &str = "start";
/// Default port of an endpoint.
const PORT: &str = "2379";
/// Flags that are not supported yet.
const UNSUPPORTED: [(&str, &str); 3] = [
    ("discovery-srv", "Find the members by the SRV records of this domain; not supported yet"),
    ("discovery-srv-name", "Suffix of the service's name in SRV records; not supported yet"),
    ("trusted-ca-file", "Check the members of SRV records by this CA; not supported yet"),
];

/// Describes `etcd gateway`.
pub(super) fn gateway() -> Command {
    let flags = Command::new(GATEWAY)
        .arg(endpoints_flag())
        .arg(value("listen-addr", "Where to listen").default_value("127.0.0.1:23790"))
        .arg(
            value("retry-delay", "Time after which a member that failed has its turn again")
                .default_value("1m0s")
                .value_parser(go_flags::duration),
        )
        .arg(
            value("insecure-discovery", "Accept SRV records of members without TLS; has no effect")
                .num_args(0)
                .action(ArgAction::SetTrue),
        )
        .args(UNSUPPORTED.map(|(name, about)| value(name, about)));
    with_start(flags, "Start the gateway").about("Pass connections on to members, which take turns")
}

pub(super) fn value(name: &'static str, about: &'static str) -> Arg {
    Arg::new(name).long(name).value_name("VALUE").help(about)
}

pub(super) fn endpoints_flag() -> Arg {
    value("endpoints", "The members, as `host:port`, separated by commas")
        .default_value("127.0.0.1:2379")
        .action(ArgAction::Append)
        .value_delimiter(',')
}

/// Adds the verb `start` to a command. Its flags may be before or after the verb.
pub(super) fn with_start(flags: Command, about: &'static str) -> Command {
    flags
        .mut_args(|flag| flag.global(true))
        .args_override_self(true)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .disable_help_subcommand(true)
        .subcommand(Command::new(START).about(about).args_override_self(true))
}

#[derive(Debug, thiserror::Error)]
#[error("`--{flag}={value}` is not an address such as `10.0.0.1:2379`")]
pub(super) struct AddressError {
    flag: &'static str,
    value: String,
    source: UrlError,
}

/// A gateway cannot start with these settings.
#[derive(Debug, thiserror::Error)]
enum GatewayError {
    #[error(transparent)]
    Unsupported(Unsupported),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("`--endpoints` names no member")]
    NoEndpoints,
}

impl Hint for GatewayError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Unsupported(_) => {
                Some("name the members with `etcd gateway start --endpoints`".to_owned())
            }
            Self::Address(_) | Self::NoEndpoints => None,
        }
    }
}

/// Runs `etcd gateway start`.
pub(super) fn run(matches: &ArgMatches, context: impl FnOnce(usize) -> Context) -> Exit {
    let config = matches.subcommand_matches(START).ok_or(GatewayError::NoEndpoints);
    let config = match config.and_then(settings) {
        Ok(config) => config,
        Err(error) => {
            Output::of_process().complain(report("etcd gateway", &error));
            return Exit::Failure;
        }
    };
    daemon::start_logging("info");
    let context = context(daemon::raise_descriptor_limit());
    daemon::run(
        |stop| async move { exit_of("etcd gateway", gateway::run(config, context, stop).await) },
    )
}

fn settings(matches: &ArgMatches) -> Result<GatewayConfig, GatewayError> {
    let text = |name: &str| matches.get_one::<String>(name).cloned().unwrap_or_default();
    if let Some((flag, _)) = UNSUPPORTED.into_iter().find(|(flag, _)| !text(flag).is_empty()) {
        let refusal = Unsupported::new(format!("--{flag}"), Feature::Discovery);
        return Err(GatewayError::Unsupported(refusal));
    }
    let endpoints = matches.get_many::<String>("endpoints").unwrap_or_default();
    let endpoints = endpoints.map(|text| text.trim()).filter(|text| !text.is_empty());
    let endpoints: Vec<Url> =
        endpoints.map(|text| address("endpoints", text)).collect::<Result<_, _>>()?;
    if endpoints.is_empty() {
        return Err(GatewayError::NoEndpoints);
    }
    let listen = listen_address("listen-addr", &text("listen-addr"))?;
    let retry_delay = matches.get_one::<Duration>("retry-delay").copied().unwrap_or_default();
    Ok(GatewayConfig { listen, endpoints, retry_delay })
}

/// Parses an address to listen on. As in Go, one without a host means all addresses of this machine.
pub(super) fn listen_address(flag: &'static str, text: &str) -> Result<Url, AddressError> {
    if text.starts_with(':') {
        return address(flag, &format!("0.0.0.0{text}"));
    }
    address(flag, text)
}

/// Parses `host:port` or a URL. The scheme does not matter, as the gateway also forwards TLS.
pub(super) fn address(flag: &'static str, text: &str) -> Result<Url, AddressError> {
    let plain = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let plain = plain.unwrap_or(text).trim_end_matches('/');
    let has_port = plain.rsplit_once(':').is_some_and(|(host, port)| {
        !port.contains(']') && (!host.contains(':') || host.ends_with(']'))
    });
    let url = if has_port { format!("http://{plain}") } else { format!("http://{plain}:{PORT}") };
    let wrong = |source| AddressError { flag, value: text.to_owned(), source };
    url.parse().map_err(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(words: &str) -> Result<GatewayConfig, String> {
        let words = std::iter::once("gateway").chain(words.split_whitespace());
        let matches = gateway().try_get_matches_from(words).map_err(|error| error.to_string())?;
        settings(matches.subcommand_matches(START).unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn defaults_are_those_of_etcd() {
        let config = read("start").unwrap();
        assert_eq!(config.listen.to_string(), "http://127.0.0.1:23790");
        assert_eq!(config.endpoints, ["http://127.0.0.1:2379".parse().unwrap()]);
        assert_eq!(config.retry_delay, Duration::from_mins(1));
    }

    #[test]
    fn endpoints_are_read_with_and_without_scheme_and_port() {
        let flags = "start --endpoints=a,https://b:1 --endpoints http://[::1]/ --listen-addr=:5";
        let config = read(flags).unwrap();
        let endpoints: Vec<_> = config.endpoints.iter().map(ToString::to_string).collect();
        assert_eq!(endpoints, ["http://a:2379", "http://b:1", "http://[::1]:2379"]);
        assert_eq!(config.listen.to_string(), "http://0.0.0.0:5");
    }

    #[test]
    fn wrong_flags_are_named() {
        for (flags, said) in [
            ("start --discovery-srv=example.com", "`--discovery-srv` is not supported yet"),
            ("start --endpoints=", "`--endpoints` names no member"),
            ("start --endpoints=a:b", "`--endpoints=a:b` is not an address"),
            ("start --retry-delay=soon", "write a time such as"),
        ] {
            let refused = read(flags).unwrap_err();
            assert!(refused.contains(said), "{refused}");
        }
    }
}
