//! `vctl`, the client of vulcand's API.
//!
//! ```text
//!   subjects: flags ─▶ JSON ─▶ API ─▶ JSON ─▶ tables
//! ```
//! **Not here:** the checks of the values, which vulcand makes.

mod subjects;
mod tables;

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::cli::vctl::subjects::{Flag, KEY_PAIR, SUBJECTS, Subject};
use crate::cli::vulcand::{ISSUER, api_in_process};
use crate::error::Cause;
use crate::wire::seal::{SealError, SealKey};
use crate::wire::{Key, KeyPair, Kind, json};
use base::cli::applet::Applet;
use base::cli::local_store::{CLUSTER_MARK, LocalStore};
use base::cli::output::{Format, Listing, Output, format_argument};
use base::cli::{endpoints, environment, runtime};
use base::durable_file::{self, Attributes};
use base::exit::{Exit, Hint, chain, report};
use base::http::client::{HttpClient, HttpError, Request};
use base::net::TokioNet;
use base::net::tls::certified_key;
use base::url::{Origin, Url};
use rpc::wire::requests::API_PORT;

const ABOUT: &str = "Show and change the routes of vulcand";
/// Timeout for a call. vulcand may try several members of the store.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The applet.
pub const APPLET: Applet =
    Applet { name: "vctl", about: ABOUT, command, run: main, ..Applet::PLAIN };

#[derive(Debug, thiserror::Error)]
enum VctlError {
    #[error("`-vulcan` is not a URL")]
    Url,
    #[error("-{name}")]
    Flag { name: &'static str, source: Cause },
    #[error(transparent)]
    Unreachable(#[from] HttpError),
    #[error("{0} is not the vulcand API: it says {1}")]
    NotVulcand(Origin, http::StatusCode),
    #[error("{0}")]
    Refused(String),
    #[error("some keys, routes or certificates have problems")]
    Problems,
    #[error(transparent)]
    SealKey(#[from] SealError),
    #[error(transparent)]
    KeyPair(#[from] json::JsonError),
    #[error("{0}")]
    Certificate(&'static str),
    #[error("`{}` exists", .0.display())]
    Exists(PathBuf),
    #[error(transparent)]
    Write(#[from] durable_file::WriteError),
}

impl Hint for VctlError {
    fn hint(&self) -> Option<String> {
        matches!(self, Self::Unreachable(_))
            .then(|| "start vulcand, or name its API with `vctl --vulcan URL`".to_owned())
    }
}

fn text(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value).help(help)
}

fn group(name: &'static str, about: &'static str) -> Command {
    Command::new(name).about(about).subcommand_required(true).arg_required_else_help(true)
}

fn command() -> Command {
    let file = text("file", "FILE", "Write to this new file")
        .short('f')
        .value_parser(value_parser!(PathBuf));
    let seal = Command::new("seal_keypair")
        .about("Seal a private key and its certificates, for the `KeyPair` of a host's key")
        .args([file.clone(), text("sealKey", "HEX", "Seal key [default: `VULCAND_SEAL_KEY`]")])
        .args(KEY_PAIR.iter().map(|flag| flag.argument().required(true)));
    let top = Command::new("top")
        .about("Show the busiest frontends and servers of the last ten seconds")
        .args([
            text("limit", "N", "Rows of each table")
                .default_value("20")
                .value_parser(value_parser!(u32)),
            text(
                "refresh",
                "SECONDS",
                "Time between two screens; 0 shows one [default: 1 on a terminal]",
            )
            .value_parser(value_parser!(u32)),
            text("backend", "ID", "Show only this backend").short('b'),
        ]);
    let severity =
        text("severity", "LEVEL", "`DEBUG`, `INFO`, `WARN` or `ERROR`").short('s').required(true);
    group("vctl", ABOUT)
        .version(env!("CARGO_PKG_VERSION"))
        .arg(
            text("vulcan", "URL", "URL of the vulcand API")
                .default_value("http://localhost:8182")
                .global(true),
        )
        .subcommands(SUBJECTS.iter().map(commands_of))
        .subcommand(
            Command::new("status").about(
                "List problems of keys, routes and certificates; exits with 1 if there are any",
            ),
        )
        .subcommand(
            Command::new("explain")
                .about("Show the frontend, middlewares and servers that a request gets")
                .args([
                    Arg::new("url").value_name("URL").required(true).help("URL of the request"),
                    text("method", "NAME", "Its method").short('X').default_value("GET"),
                    text("header", "TEXT", "One of its headers, as `NAME: VALUE`")
                        .short('H')
                        .action(ArgAction::Append),
                ]),
        )
        .subcommand(top)
        .subcommand(
            group("secret", "Seal keys")
                .subcommands([Command::new("new_key").about("Make a seal key").arg(file), seal]),
        )
        .subcommand(group("log", "vulcand's log level").subcommands([
            Command::new("get_severity").about("Show it"),
            Command::new("set_severity").about("Change it").arg(severity),
        ]))
}

fn commands_of(subject: &Subject) -> Command {
    let id = Arg::new("id")
        .long(if matches!(subject.kind, Kind::Host | Kind::Certificate) { "name" } else { "id" })
        .value_name("NAME")
        .help("Its name");
    let parent = match subject.kind {
        Kind::Server => Some(("backend", 'b', "Id of the backend")),
        Kind::Middleware => Some(("frontend", 'f', "Id of the frontend")),
        Kind::Host
        | Kind::Listener
        | Kind::Backend
        | Kind::Frontend
        | Kind::Issuer
        | Kind::Certificate
        | Kind::Challenge => None,
    };
    let parent = parent.map(|(name, letter, help)| {
        text("parent", "ID", help).long(name).short(letter).required(true)
    });
    let verb = |name, about| Command::new(name).about(about).args(parent.clone());
    let flags = subject.flags.iter().copied().flatten().map(Flag::argument);
    let id = if subject.kind == Kind::Issuer { id.default_value(ISSUER) } else { id };
    let needed = id.clone().required(subject.kind != Kind::Issuer);
    let write = if subject.kind == Kind::Certificate {
        verb("retry", "Repeat a failed order at once").arg(needed.clone())
    } else {
        let ttl = text("ttl", "TIME", "Remove it after this time");
        verb("upsert", "Add one, or replace it whole").arg(id).args(flags).arg(ttl)
    };
    group(subject.name, subject.about).subcommands([
        verb("ls", "List them").arg(format_argument()),
        verb("show", "Show one").args([needed.clone(), format_argument()]),
        write,
        verb("rm", "Remove one").arg(needed),
    ])
}

#[expect(clippy::unnecessary_wraps, reason = "the type of an applet's entry point")]
fn main(matches: &ArgMatches) -> Result<Exit, clap::Error> {
    let mut output = Output::of_process();
    if !uses_store(matches) {
        let http = HttpClient::new(Arc::new(TokioNet::default()));
        return Ok(runtime::on_this_thread(run(matches, http, &mut output)));
    }
    let (stop, (ready, net)) = (CancellationToken::new(), oneshot::channel());
    let api = match api_in_process(stop.clone(), ready) {
        Ok(api) => api,
        Err(error) => {
            output.complain(format_args!("ERROR: {}", chain(&error)));
            return Ok(Exit::Failure);
        }
    };
    let command = async {
        let _stops = stop.drop_guard();
        let Ok(net) = net.await else { return Exit::Failure };
        let url = Url { origin: Origin::tcp("127.0.0.1", API_PORT), target: "/".to_owned() };
        run_at(matches, HttpClient::new(net), Some(url), &mut output).await
    };
    Ok(runtime::on_this_thread(async { tokio::join!(biased; api, command).1 }))
}

/// Returns `true` if a command goes to the store itself: with a context, and on a machine whose vulcand may only read.
fn uses_store(matches: &ArgMatches) -> bool {
    let name = matches.subcommand_name().unwrap_or_default();
    let is_subject = SUBJECTS.iter().any(|subject| subject.name == name);
    let is_context = LocalStore::of_etcdctl().is_context();
    matches.value_source("vulcan") == Some(ValueSource::DefaultValue)
        && (is_context && (is_subject || matches!(name, "status" | "explain"))
            || is_subject && Path::new(CLUSTER_MARK).exists())
}

pub(crate) async fn run(matches: &ArgMatches, http: HttpClient, output: &mut Output) -> Exit {
    let url = endpoints::parse(given(matches, "vulcan")).ok().and_then(|mut all| all.pop());
    run_at(matches, http, url, output).await
}

async fn run_at(
    matches: &ArgMatches,
    http: HttpClient,
    url: Option<Url>,
    output: &mut Output,
) -> Exit {
    let done = match (url, matches.subcommand()) {
        (Some(url), Some((name, matches))) => Vctl { http, url, output }.run(name, matches).await,
        _ => Err(VctlError::Url),
    };
    let Err(error) = done else { return Exit::Ok };
    output.complain(report("ERROR", &error));
    Exit::Failure
}

/// Returns the value of a flag. It is empty if the flag is not given, or if the command has none.
fn given<'a>(matches: &'a ArgMatches, name: &str) -> &'a str {
    matches.try_get_one::<String>(name).ok().flatten().map_or("", String::as_str)
}

fn encoded(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

struct Vctl<'a> {
    http: HttpClient,
    url: Url,
    output: &'a mut Output,
}

impl Vctl<'_> {
    async fn run(&mut self, name: &str, matches: &ArgMatches) -> Result<(), VctlError> {
        let (verb, matches) = matches.subcommand().unwrap_or(("", matches));
        match (SUBJECTS.iter().find(|subject| subject.name == name), name, verb) {
            (Some(subject), ..) => self.manage(subject, verb, matches).await,
            (_, "status", _) => {
                let problems = self.rows("status", "Problems").await?;
                for line in &problems {
                    self.output.line(tables::cell(line));
                }
                if problems.is_empty() {
                    self.ok("all keys are in force")
                } else {
                    Err(VctlError::Problems)
                }
            }
            (_, "explain", _) => self.explain(matches).await,
            (_, "top", _) => self.top(matches).await,
            (_, "secret", _) => self.secret(verb, matches),
            (_, _, "get_severity") => {
                let answer = self.call(Method::GET, "log/severity", None).await?;
                self.ok(format_args!("severity: {}", tables::cell(&answer["severity"])))
            }
            _ => {
                let path = format!("log/severity?severity={}", encoded(given(matches, "severity")));
                self.call(Method::PUT, &path, None).await?;
                self.ok("log severity updated")
            }
        }
    }

    async fn manage(
        &mut self,
        subject: &Subject,
        verb: &str,
        matches: &ArgMatches,
    ) -> Result<(), VctlError> {
        let kind = subject.kind;
        let id = given(matches, "id");
        let parent = encoded(given(matches, "parent"));
        let path =
            |id| Key::below(kind, &parent, &encoded(id)).folder().trim_end_matches('/').to_owned();
        let plural = format!("{}s", kind.name());
        match verb {
            "ls" => {
                let mut all = self.rows(&path(""), &plural).await?;
                all.retain(|row| kind != Kind::Middleware || row["Type"] == subject.name);
                self.show(matches, &all, &tables::objects(&plural, kind, &all))
            }
            "show" => {
                let mut one = [self.call(Method::GET, &path(id), None).await?];
                let mut text = tables::objects(kind.name(), kind, &one);
                for part in
                    [Kind::Server, Kind::Middleware].map(|kind| Key::below(kind, &encoded(id), ""))
                {
                    if part.owner().is_some_and(|owner| owner.kind == kind) {
                        let name = format!("{}s", part.kind.name());
                        let parts = self.rows(part.folder().trim_end_matches('/'), &name).await?;
                        text += &tables::objects(&name, part.kind, &parts);
                        one[0][name] = parts.into();
                    }
                }
                self.show(matches, &one, &text)
            }
            "upsert" | "retry" => {
                let mut object = match kind {
                    Kind::Host | Kind::Certificate => json!({"Name": id}),
                    Kind::Listener | Kind::Server | Kind::Issuer | Kind::Challenge => {
                        json!({"Id": id})
                    }
                    Kind::Backend | Kind::Frontend => json!({"Id": id, "Type": "http"}),
                    Kind::Middleware => json!({"Id": id, "Type": subject.name, "Middleware": {}}),
                };
                for flag in subject.flags.iter().copied().flatten() {
                    flag.fill(matches, &mut object)?;
                }
                let pack = json!({kind.name(): object, "TTL": given(matches, "ttl")});
                let stored = self.call(Method::POST, &path(""), Some(pack)).await?;
                match kind {
                    Kind::Host => self.ok("host added"),
                    Kind::Backend => self
                        .ok(format_args!("Backend(id={}) upserted", tables::cell(&stored["Id"]))),
                    Kind::Certificate => self.ok(
                        "the next order waits no longer; `vctl certificate ls` shows its result",
                    ),
                    Kind::Listener
                    | Kind::Server
                    | Kind::Frontend
                    | Kind::Middleware
                    | Kind::Issuer
                    | Kind::Challenge => self.ok(format_args!("{} upserted", subject.name)),
                }
            }
            _ => {
                self.call(Method::DELETE, &path(id), None).await?;
                if kind == Kind::Server {
                    self.ok(format_args!("Server {id} deleted"))
                } else {
                    self.ok(format_args!("{} deleted", subject.name))
                }
            }
        }
    }

    async fn explain(&mut self, matches: &ArgMatches) -> Result<(), VctlError> {
        let headers: Vec<_> =
            matches.get_many::<String>("header").into_iter().flatten().cloned().collect();
        let [url, method, headers] =
            [given(matches, "url"), given(matches, "method"), &headers.join("\n")].map(encoded);
        let answer = self
            .call(
                Method::GET,
                &format!("explain?url={url}&method={method}&headers={headers}"),
                None,
            )
            .await?;
        let rows = |name| answer[name].as_array().map_or_default(Vec::as_slice);
        for (name, kind) in [
            ("Frontend", Kind::Frontend),
            ("Middlewares", Kind::Middleware),
            ("Servers", Kind::Server),
        ] {
            self.output.text(tables::objects(name, kind, rows(name)));
        }
        for note in rows("Notes") {
            self.output.line(format_args!("\n{}", tables::cell(note)));
        }
        Ok(())
    }

    async fn top(&mut self, matches: &ArgMatches) -> Result<(), VctlError> {
        let is_terminal = std::io::stdout().is_terminal();
        let number = |name| matches.get_one::<u32>(name).copied();
        let limit = number("limit").unwrap_or(0);
        let refresh = number("refresh").unwrap_or(is_terminal.into());
        let query = format!("limit={limit}&backendId={}", encoded(given(matches, "backend")));
        loop {
            let mut screen =
                if is_terminal && refresh > 0 { "\x1b[H\x1b[2J" } else { "" }.to_owned();
            for kind in [Kind::Frontend, Kind::Server] {
                let name = format!("{}s", kind.name());
                screen += &tables::top(
                    kind,
                    &self.rows(&format!("top/{}?{query}", name.to_lowercase()), &name).await?,
                );
            }
            self.output.text(screen);
            if refresh == 0 {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_secs(refresh.into())).await;
        }
    }

    fn secret(&mut self, verb: &str, matches: &ArgMatches) -> Result<(), VctlError> {
        let text = if verb == "new_key" {
            hex::encode(base::random::secret::<32>())
        } else {
            let key = matches
                .get_one::<String>("sealKey")
                .cloned()
                .or_else(|| environment::variable("VULCAND_SEAL_KEY"));
            let key: SealKey = key.unwrap_or_default().parse()?;
            let mut host = Value::Null;
            KEY_PAIR.iter().try_for_each(|flag| flag.fill(matches, &mut host))?;
            let pair: KeyPair = json::decode(host["Settings"]["KeyPair"].take())?;
            certified_key(&pair.cert.0, &pair.key.0).map_err(VctlError::Certificate)?;
            key.seal(&pair)
        };
        match matches.get_one::<PathBuf>("file") {
            // A lost seal key opens nothing any more.
            Some(path) if verb == "new_key" && path.exists() => {
                return Err(VctlError::Exists(path.clone()));
            }
            Some(path) => durable_file::replace(path, text.as_bytes(), Attributes::mode(0o600))?,
            None => self.output.line(text),
        }
        Ok(())
    }

    #[expect(clippy::unnecessary_wraps, reason = "it ends a command")]
    fn show(&mut self, matches: &ArgMatches, rows: &[Value], table: &str) -> Result<(), VctlError> {
        match matches.get_one::<Format>("output").copied().unwrap_or_default() {
            Format::Table => self.output.text(table),
            format @ (Format::Json | Format::Yaml) => {
                self.output.listing(format, &Listing { headers: &[], rows, cells: |_| Vec::new() });
            }
        }
        Ok(())
    }

    #[expect(clippy::unnecessary_wraps, reason = "it ends a command")]
    fn ok(&mut self, text: impl std::fmt::Display) -> Result<(), VctlError> {
        self.output.line(format_args!("OK: {text}"));
        Ok(())
    }

    /// Reads the list in the field `name` of an answer.
    async fn rows(&self, path: &str, name: &str) -> Result<Vec<Value>, VctlError> {
        Ok(self.call(Method::GET, path, None).await?[name].as_array().cloned().unwrap_or_default())
    }

    async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Value, VctlError> {
        let mut request =
            Request::new(method, self.url.below(&format!("/v2/{path}"))).within(TIMEOUT);
        if let Some(body) = body {
            request = request.with_body("application/json", body.to_string());
        }
        let response = self.http.call(&self.url.origin, request).await?;
        match serde_json::from_slice::<Value>(&response.body) {
            Ok(answer) if response.status.is_success() && answer.is_object() => Ok(answer),
            Ok(answer) if answer["message"].is_string() => {
                Err(VctlError::Refused(tables::cell(&answer["message"])))
            }
            _ => Err(VctlError::NotVulcand(self.url.origin.clone(), response.status)),
        }
    }
}
