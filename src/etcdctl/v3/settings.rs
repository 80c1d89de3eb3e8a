//! Settings for every verb: from flags, `ETCDCTL_…` in the environment, or the defaults of the original.

use std::sync::Arc;
use std::time::Duration;

use clap::ArgMatches;

use crate::Api;
use crate::args::{is_true, variable_of};
use crate::password;
use crate::target::Target;
use crate::v3::show::{Format, OutputOptions};
use crate::v3::{CommandError, CommandResult};
use base::cli::output::Output;
use base::cli::{endpoints, environment, go_flags};
use base::exit::Hint as _;
use base::http::client::Login;
use base::net::Net;
use base::net::tls::Trust;
use base::url::Url;
use rpc::v3::{PING_INTERVAL_MIN, Settings as ClientSettings};

const DEFAULT: &str = "127.0.0.1:2379";

/// An endpoint, with its text from the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Endpoint {
    name: String,
    pub(super) url: Url,
}

impl Endpoint {
    /// Parses an endpoint. `scheme` is that of one without a scheme.
    pub(super) fn parse(name: &str, scheme: &str) -> CommandResult<Self> {
        let url = if name.contains("://") { name.to_owned() } else { format!("{scheme}://{name}") };
        let mut urls = endpoints::parse(&url).map_err(|error| CommandError {
            hint: error.hint(),
            ..CommandError::arguments(error)
        })?;
        let url = urls.pop().ok_or_else(|| CommandError::arguments("an endpoint is empty"))?;
        Ok(Self { name: name.to_owned(), url })
    }

    /// Returns the text from the command line.
    pub(super) fn name(&self) -> &str {
        &self.name
    }
}

/// Settings for every verb.
#[derive(Debug, Clone)]
pub(super) struct Settings {
    pub(super) endpoints: Vec<Endpoint>,
    /// Scheme of endpoints without one.
    pub(super) scheme: &'static str,
    /// Accepted members.
    pub(super) trust: Trust,
    /// Format of the output.
    pub(super) show: OutputOptions,
    /// `true` to print the endpoints.
    pub(super) debug: bool,
    pub(super) client: ClientSettings,
}

impl Settings {
    /// Reads the settings from flags and the environment, and returns them with the network to the store.
    pub(super) fn read(
        matches: &ArgMatches,
        output: &mut Output,
    ) -> CommandResult<(Self, Arc<dyn Net>)> {
        let target = Target::read(matches, environment::variable, Api::V3);
        let mut target = target.map_err(CommandError::arguments)?;
        if asks_the_store(matches) {
            target = target.complete(output).map_err(CommandError::error)?;
        }
        let settings = Self::of(matches, environment::variable, &target)?;
        let net = target.net(settings.trust).map_err(CommandError::arguments)?;
        Ok((settings, net))
    }

    /// Reads the settings for a store from flags and `variable`.
    pub(super) fn of(
        matches: &ArgMatches,
        variable: impl Fn(&str) -> Option<String>,
        target: &Target,
    ) -> CommandResult<Self> {
        let text = |name: &str| {
            let typed = matches.get_one::<String>(name).cloned();
            typed.or_else(|| variable(&variable_of(name)))
        };
        let on = |name: &str| {
            let set = is_true(name, variable(&variable_of(name)).as_deref());
            set.map(|set| matches.get_flag(name) || set == Some(true))
                .map_err(CommandError::arguments)
        };
        let time = |name: &str, usual: Duration| match text(name) {
            None => Ok(usual),
            Some(text) => go_flags::duration(&text)
                .map_err(|why| CommandError::arguments(format_args!("--{name}: {why}"))),
        };
        let bytes = |name: &str, usual: usize| match text(name) {
            None => Ok(usual),
            Some(text) => text.parse().map_err(|_| {
                CommandError::arguments(format_args!("--{name}: `{text}` is not a number of bytes"))
            }),
        };
        let plain = is_true("insecure-transport", text("insecure-transport").as_deref());
        let encrypts =
            plain.map_err(CommandError::arguments)? == Some(false) || target.tls.are_given();
        let scheme = if encrypts { "https" } else { "http" };
        let trust = if on("insecure-skip-tls-verify")? { Trust::Anybody } else { Trust::Known };
        let listed = target.endpoints.as_deref().unwrap_or(DEFAULT);
        let listed = listed.split(',').map(str::trim).filter(|name| !name.is_empty());
        let format = text("write-out").map_or(Ok(Format::Simple), |text| Format::parse(&text))?;
        let endpoints: Vec<_> =
            listed.map(|name| Endpoint::parse(name, scheme)).collect::<CommandResult<_>>()?;
        if endpoints.is_empty() {
            return Err(CommandError::arguments("`--endpoints` names no endpoint"));
        }
        let usual = ClientSettings::of(endpoints.iter().map(|one| one.url.clone()).collect());
        let client = ClientSettings {
            dial: time("dial-timeout", usual.dial)?,
            command: time("command-timeout", usual.command)?,
            ping_interval: ping_interval(time("keepalive-time", usual.ping_interval)?),
            ping_timeout: ping_limit(time("keepalive-timeout", usual.ping_timeout)?),
            request_bytes_max: bytes("max-request-bytes", usual.request_bytes_max)?,
            response_bytes_max: bytes("max-recv-bytes", usual.response_bytes_max)?,
            login: login(text("user"), text("password"), text("auth-jwt-token"))?,
            ..usual
        };
        let show = OutputOptions { format, hex: on("hex")?, value_only: false };
        Ok(Self { endpoints, scheme, trust, show, debug: on("debug")?, client })
    }
}

/// Returns `false` for verbs that must work without a store and its certificates.
fn asks_the_store(matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        Some(("snapshot", words)) => matches!(words.subcommand_name(), Some("save" | "archive")),
        verb => !matches!(verb, Some(("version", _))),
    }
}

/// Returns the user to log in as. Asks for the password if it is not given.
pub(super) fn login(
    user: Option<String>,
    password: Option<String>,
    token: Option<String>,
) -> CommandResult<Option<Login>> {
    let user = user.filter(|user| !user.is_empty());
    match (user, token.filter(|token| !token.is_empty())) {
        (None, None) => Ok(None),
        (None, Some(token)) => Ok(Some(Login::Token(token))),
        (Some(_), Some(_)) => {
            Err(CommandError::arguments("--user and --auth-jwt-token exclude each other"))
        }
        (Some(user), None) => {
            let (user, password) = match (user.split_once(':'), password) {
                (_, Some(password)) => (user, password),
                (Some((name, password)), None) => (name.to_owned(), password.to_owned()),
                (None, None) => {
                    let read = password::read("Password: ");
                    let failed =
                        |error| CommandError::arguments(format_args!("no password: {error}"));
                    (user, read.map_err(failed)?)
                }
            };
            Ok(Some(Login::Password { user, password }))
        }
    }
}

/// Returns the interval of pings, which servers limit; zero is none.
fn ping_interval(asked: Duration) -> Duration {
    if asked.is_zero() { asked } else { asked.max(PING_INTERVAL_MIN) }
}

/// Returns the timeout for the answer to a ping; zero is gRPC's own default.
fn ping_limit(asked: Duration) -> Duration {
    if asked.is_zero() { Duration::from_secs(20) } else { asked }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v3::words;

    fn read(line: &str, environment: &[(&str, &str)]) -> CommandResult<Settings> {
        let matches = words::command().try_get_matches_from(line.split(' ')).unwrap();
        let variable = |name: &str| {
            let found = environment.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        };
        Settings::of(&matches, variable, &Target::read(&matches, variable, Api::V3).unwrap())
    }

    #[test]
    fn flags_override_the_environment() {
        let names = |settings: &Settings| {
            settings.endpoints.iter().map(Endpoint::name).collect::<Vec<_>>().join(" ")
        };
        let env = [("ETCDCTL_ENDPOINTS", "a:1, http://b:2"), ("ETCDCTL_WRITE_OUT", "json")];
        assert_eq!(names(&read("etcdctl version", &[]).unwrap()), "127.0.0.1:2379");
        let settings = read("etcdctl version", &env).unwrap();
        assert_eq!(
            (names(&settings).as_str(), settings.show.format),
            ("a:1 http://b:2", Format::Json)
        );
        let settings = read("etcdctl --endpoints c:3 version -w simple", &env).unwrap();
        assert_eq!((names(&settings).as_str(), settings.show.format), ("c:3", Format::Simple));
        assert_eq!(settings.endpoints[0].url.to_string(), "http://c:3");
    }

    #[test]
    fn certificates_and_users_are_read() {
        let url = |line: &str| read(line, &[]).unwrap().endpoints[0].url.to_string();
        assert_eq!(url("etcdctl --endpoints a:1 version"), "http://a:1");
        assert_eq!(url("etcdctl --endpoints a:1 --cacert x version"), "https://a:1");
        assert_eq!(
            url("etcdctl --endpoints a:1 --insecure-transport=False version"),
            "https://a:1"
        );
        assert_eq!(url("etcdctl --endpoints http://a:1 --cacert x version"), "http://a:1");
        let login = |line: &str, env: &[(&str, &str)]| read(line, env).unwrap().client.login;
        let expected = |user: &str, password: &str| {
            Some(Login::Password { user: user.to_owned(), password: password.to_owned() })
        };
        assert_eq!(login("etcdctl --user a:b:c version", &[]), expected("a", "b:c"));
        assert_eq!(login("etcdctl --user a --password b version", &[]), expected("a", "b"));
        let env = [("ETCDCTL_USER", "a"), ("ETCDCTL_PASSWORD", "b")];
        assert_eq!(login("etcdctl version", &env), expected("a", "b"));
        let token = Some(Login::Token("t".to_owned()));
        assert_eq!(login("etcdctl --auth-jwt-token t version", &[]), token);
    }

    #[test]
    fn pings_are_no_more_frequent_than_servers_allow() {
        let pings = |line: &str| {
            let client = read(line, &[]).unwrap().client;
            (client.ping_interval.as_secs(), client.ping_timeout.as_secs())
        };
        assert_eq!(pings("etcdctl version"), (10, 6));
        assert_eq!(pings("etcdctl --keepalive-time 2s --keepalive-timeout 1s version"), (10, 1));
        assert_eq!(pings("etcdctl --keepalive-time 1m version"), (60, 6));
        assert_eq!(pings("etcdctl --keepalive-time 0 --keepalive-timeout 0 version"), (0, 20));
    }

    #[test]
    fn settings_that_cannot_be_used_are_refused() {
        let refused = |line: &str, env: &[(&str, &str)]| read(line, env).unwrap_err().text;
        let unclear = refused("etcdctl version", &[("ETCDCTL_INSECURE_TRANSPORT", "no")]);
        assert_eq!(unclear, "--insecure-transport: `no` is neither `true` nor `false`");
        let empty = refused("etcdctl --endpoints , version", &[]);
        assert_eq!(empty, "`--endpoints` names no endpoint");
        assert_eq!(
            refused("etcdctl --dial-timeout soon version", &[]),
            "--dial-timeout: write a time such as `5s`, `500ms` or `1m30s`",
        );
    }
}
