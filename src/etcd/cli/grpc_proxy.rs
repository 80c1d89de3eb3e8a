//! `etcd grpc-proxy`, which passes gRPC calls on to the members.

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::cli::exit_of;
use crate::cli::gateway::{
    AddressError, START, address, endpoints_flag, listen_address, value, with_start,
};
use crate::daemon::run::Context;
use crate::daemon::security::CLIENT_PROTOCOLS;
use crate::grpc_proxy::config::{GrpcProxyConfig, Resolver};
use crate::grpc_proxy::run;
use base::cli::daemon;
use base::cli::output::Output;
use base::exit::{Exit, Hint, report};
use base::host::{Host as _, Linux};
use base::missing::{Feature, Unsupported};
use base::net::tls::{
    ClientRules, KeyPair, ProtocolError, Protocols, ServerTlsOptions, TlsFiles, Trust,
};
use base::url::Url;

/// Verb that passes gRPC calls on.
pub(super) const GRPC_PROXY: &str = "grpc-proxy";

/// Flags with the path of a file for TLS.
const TLS: [(&str, &str); 7] = [
    ("cert", "Certificate for the members; its name is never the user of a client"),
    ("key", "Private key of `--cert`"),
    ("cacert", "CAs of the members, instead of those of this machine"),
    ("cert-file", "Certificate of this proxy; its clients then use TLS"),
    ("key-file", "Private key of `--cert-file`"),
    ("trusted-ca-file", "Accept only clients with a certificate from these CAs"),
    ("client-crl-file", "Refuse clients whose certificate is in this list"),
];
/// Flags with a value that are not supported yet.
const UNSUPPORTED: [(&str, Feature); 3] = [
    ("discovery-srv", Feature::Discovery),
    ("discovery-srv-name", Feature::Discovery),
    ("experimental-leasing-prefix", Feature::EtcdSettings),
];
/// Switches that are not supported yet.
const UNSUPPORTED_SWITCHES: [(&str, Feature); 3] = [
    ("auto-tls", Feature::EtcdSettings),
    ("enable-pprof", Feature::EtcdSettings),
    ("experimental-serializable-ordering", Feature::EtcdSettings),
];
/// etcd flags that have no effect here, and the reason.
const IGNORED: [(&str, &str); 5] = [
    ("data-dir", "The proxy writes no data; has no effect"),
    ("self-signed-cert-validity", "There are no such certificates; has no effect"),
    ("grpc-keepalive-min-time", "Clients may ping as often as they like; has no effect"),
    ("grpc-keepalive-interval", "The interval of pings is fixed; has no effect"),
    ("grpc-keepalive-timeout", "The timeout for their answers is fixed; has no effect"),
];

fn switch(name: &'static str, about: &'static str) -> Arg {
    Arg::new(name).long(name).help(about).action(ArgAction::SetTrue)
}

/// Describes `etcd grpc-proxy`.
pub(super) fn grpc_proxy() -> Command {
    let bytes = |name, about, default: &'static str| {
        value(name, about).value_parser(clap::value_parser!(u32).range(1..)).default_value(default)
    };
    let flags = Command::new(GRPC_PROXY)
        .arg(endpoints_flag())
        .args([
            value("listen-addr", "Where to listen").default_value("127.0.0.1:23790"),
            value("metrics-addr", "A further address that serves metrics and health only"),
            value("listen-cipher-suites", "TLS 1.2 cipher suites for clients, by their Go names"),
            value("namespace", "Show clients only the keys with this prefix, and without it"),
            value(
                "advertise-client-url",
                "The address of this proxy in the list of members; empty to list the members",
            )
            .default_value("127.0.0.1:23790"),
            value("resolver-prefix", "Register this proxy below this key, to list all proxies"),
            value("resolver-ttl", "Seconds until a registration ends after its proxy")
                .value_parser(clap::value_parser!(u32).range(1..)),
            bytes("max-send-bytes", "Send no longer request to a member", "1572864"),
            bytes("max-recv-bytes", "Accept no longer answer of a member", "2147483647"),
            switch("insecure-skip-tls-verify", "Accept members with any certificate"),
            switch("debug", "Write debug messages to the log"),
            switch("insecure-discovery", "Accept SRV records without TLS; has no effect")
                .hide(true),
        ])
        .args(TLS.map(|(name, about)| value(name, about)))
        .args(IGNORED.map(|(name, about)| value(name, about).hide(true)))
        .args(UNSUPPORTED.map(|(name, _)| value(name, "Not supported yet").hide(true)))
        .args(UNSUPPORTED_SWITCHES.map(|(name, _)| switch(name, "Not supported yet").hide(true)));
    with_start(flags, "Start the proxy")
        .about("Pass gRPC calls on to members, and combine equal watches, renewals and reads")
}

/// A proxy cannot start with these settings.
#[derive(Debug, thiserror::Error)]
enum GrpcProxyError {
    #[error(transparent)]
    Unsupported(Unsupported),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Suites(ProtocolError),
    #[error("`--endpoints` names no member")]
    NoEndpoints,
    #[error("`--resolver-prefix` needs `--resolver-ttl`")]
    NoTtl,
    #[error(
        "`--cert-file` and `--key-file` must be given together, and `--trusted-ca-file` with them"
    )]
    NoCertificate,
}

impl Hint for GrpcProxyError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Unsupported(error) => error.hint(),
            Self::Address(_)
            | Self::Suites(_)
            | Self::NoEndpoints
            | Self::NoTtl
            | Self::NoCertificate => None,
        }
    }
}

/// Runs `etcd grpc-proxy start`.
pub(super) fn run(matches: &ArgMatches, context: impl FnOnce(usize) -> Context) -> Exit {
    let words = matches.subcommand_matches(START);
    let hostname = Linux::default().hostname().unwrap_or_default();
    let config = words.ok_or(GrpcProxyError::NoEndpoints);
    let config = match config.and_then(|words| settings(words, hostname)) {
        Ok(config) => config,
        Err(error) => {
            Output::of_process().complain(report("etcd grpc-proxy", &error));
            return Exit::Failure;
        }
    };
    let debug = words.is_some_and(|words| words.get_flag("debug"));
    daemon::start_logging(if debug { "debug" } else { "info" });
    let context = context(daemon::raise_descriptor_limit());
    daemon::run(
        |stop| async move { exit_of("etcd grpc-proxy", run::run(config, context, stop).await) },
    )
}

/// Reads the settings. `name` is that of this machine.
fn settings(matches: &ArgMatches, name: String) -> Result<GrpcProxyConfig, GrpcProxyError> {
    let text = |name: &str| matches.get_one::<String>(name).cloned().unwrap_or_default();
    let values = UNSUPPORTED.into_iter().filter(|(flag, _)| !text(flag).is_empty());
    let switches = UNSUPPORTED_SWITCHES.into_iter().filter(|(flag, _)| matches.get_flag(flag));
    if let Some((flag, feature)) = values.chain(switches).next() {
        return Err(GrpcProxyError::Unsupported(Unsupported::new(format!("--{flag}"), feature)));
    }
    let listed = matches.get_many::<String>("endpoints").unwrap_or_default();
    let listed = listed.map(|text| text.trim()).filter(|text| !text.is_empty());
    let file = |name: &str| Some(text(name)).filter(|path| !path.is_empty());
    let member_tls =
        TlsFiles { authorities: file("cacert"), certificate: file("cert"), key: file("key") };
    let skips_check = matches.get_flag("insecure-skip-tls-verify");
    let trust = if skips_check { Trust::Anybody } else { Trust::Known };
    let encrypts = member_tls.are_given() || skips_check;
    let endpoint = |text: &str| {
        let url = address("endpoints", text)?;
        let is_plain = text.starts_with("http://") || !encrypts && !text.starts_with("https://");
        Ok(if is_plain { url } else { encrypted(url) })
    };
    let endpoints: Vec<Url> = listed.map(endpoint).collect::<Result<_, AddressError>>()?;
    if endpoints.is_empty() {
        return Err(GrpcProxyError::NoEndpoints);
    }
    let ttl = matches.get_one::<u32>("resolver-ttl").copied();
    let resolver = match (text("resolver-prefix"), ttl) {
        (prefix, _) if prefix.is_empty() => None,
        (_, None) => return Err(GrpcProxyError::NoTtl),
        (prefix, Some(ttl)) => Some(Resolver { prefix, ttl: ttl.into() }),
    };
    let metrics = Some(text("metrics-addr")).filter(|text| !text.is_empty());
    let bytes = |name: &str| {
        let bytes = matches.get_one::<u32>(name).copied().unwrap_or_default();
        usize::try_from(bytes).unwrap_or(usize::MAX)
    };
    let tls = server_tls(file)?;
    let secured = |url: Url| if tls.is_some() { encrypted(url) } else { url };
    let listen_metrics = metrics.map(|text| {
        let url = listen_address("metrics-addr", &text)?;
        Ok::<_, AddressError>(if text.starts_with("http://") { url } else { secured(url) })
    });
    Ok(GrpcProxyConfig {
        listen: secured(listen_address("listen-addr", &text("listen-addr"))?),
        listen_metrics: listen_metrics.transpose()?,
        tls,
        member_tls,
        trust,
        endpoints,
        advertised: text("advertise-client-url"),
        resolver,
        name,
        namespace: text("namespace"),
        request_bytes_max: bytes("max-send-bytes"),
        response_bytes_max: bytes("max-recv-bytes"),
    })
}

/// Reads the settings for clients. `file` returns the path that a flag gives.
fn server_tls(
    file: impl Fn(&str) -> Option<String>,
) -> Result<Option<ServerTlsOptions>, GrpcProxyError> {
    let (authorities, revoked) = (file("trusted-ca-file"), file("client-crl-file"));
    let identity = match (file("cert-file"), file("key-file")) {
        (Some(certificate), Some(key)) => {
            KeyPair { certificate: certificate.into(), key: key.into() }
        }
        (None, None) if authorities.is_none() && revoked.is_none() => return Ok(None),
        _ => return Err(GrpcProxyError::NoCertificate),
    };
    let clients = authorities
        .map(|path| ClientRules { revoked: revoked.map(PathBuf::from), ..ClientRules::of(path) });
    let suites = file("listen-cipher-suites").unwrap_or_default();
    let suites: Vec<_> = suites.split(',').map(str::trim).filter(|name| !name.is_empty()).collect();
    let protocols = Protocols::parse("TLS1.2", "", &suites).map_err(GrpcProxyError::Suites)?;
    Ok(Some(ServerTlsOptions { identity, clients, protocols, alpn: CLIENT_PROTOCOLS }))
}

fn encrypted(url: Url) -> Url {
    Url { origin: url.origin.with_tls(), ..url }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(words: &str) -> Result<GrpcProxyConfig, String> {
        let words = [GRPC_PROXY, START].into_iter().chain(words.split_whitespace());
        let matches =
            grpc_proxy().try_get_matches_from(words).map_err(|error| error.to_string())?;
        let words = matches.subcommand_matches(START).unwrap();
        settings(words, "host".to_owned()).map_err(|error| error.to_string())
    }

    #[test]
    fn defaults_are_those_of_etcd() {
        let config = read("").unwrap();
        assert_eq!(config.listen.to_string(), "http://127.0.0.1:23790");
        assert_eq!(config.endpoints, ["http://127.0.0.1:2379".parse().unwrap()]);
        assert_eq!(config.advertised, "127.0.0.1:23790");
        assert_eq!((config.resolver, config.namespace.as_str()), (None, ""));
        assert_eq!(
            (config.request_bytes_max, config.response_bytes_max),
            (1_572_864, 2_147_483_647)
        );
    }

    #[test]
    fn registration_needs_a_prefix_and_a_time() {
        let config = read("--resolver-prefix p --resolver-ttl 60").unwrap();
        assert_eq!(config.resolver, Some(Resolver { prefix: "p".to_owned(), ttl: 60 }));
        let refused = read("--resolver-prefix p").unwrap_err();
        assert_eq!(refused, "`--resolver-prefix` needs `--resolver-ttl`");
    }

    #[test]
    fn certificates_encrypt_both_sides() {
        let config = read("--cert-file c --key-file k --cacert a --endpoints a:1,http://b:1");
        let config = config.unwrap();
        let endpoints: Vec<_> = config.endpoints.iter().map(ToString::to_string).collect();
        assert_eq!(endpoints, ["https://a:1", "http://b:1"]);
        assert_eq!(config.listen.to_string(), "https://127.0.0.1:23790");
        assert!(config.tls.unwrap().clients.is_none());
    }

    #[test]
    fn wrong_flags_are_named() {
        for (flags, said) in [
            ("--cert-file x", "`--cert-file` and `--key-file` must be given together"),
            ("--auto-tls", "`--auto-tls` is not supported yet"),
            ("--endpoints=", "`--endpoints` names no member"),
            ("--listen-addr a:b", "`--listen-addr=a:b` is not an address"),
            ("--resolver-ttl 0 --resolver-prefix a", "invalid value '0'"),
        ] {
            let refused = read(flags).unwrap_err();
            assert!(refused.contains(said), "{refused}");
        }
    }
}
