//! `rkt`: its commands and global flags.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use super::{flags, images, pods, run};
use crate::config::{Config, DATA_DIR, DOCKER_CONFIG, Insecure, LOCAL_CONFIG, SYSTEM_CONFIG};
use crate::error::{Failure, Result, failure};
use crate::image::HINT_OCI;
use crate::pod::supervisor::FAILED;
use base::cli::applet::Applet;
use base::cli::output::Output;
use base::exit::Exit;
use base::journal;

/// The entry in the table of applets.
pub const APPLET: Applet = Applet {
    name: "rkt",
    about: ABOUT,
    command,
    rewrite,
    run: |matches| Ok(run(matches)),
    usage_error: Exit::Code(FAILED),
    ..Applet::PLAIN
};

const ABOUT: &str = "Run containers without a daemon";
/// The version of the original, whose command line this is.
const VERSION: &str = "1.30.0";
/// Commands of the original that are refused by name.
const MISSING: [&str; 8] = [
    "api-service",
    "app",
    "attach",
    "cat-manifest",
    "completion",
    "config",
    "export",
    "metadata-service",
];
/// Commands that only read.
const LISTINGS: [&str; 6] =
    ["list", "status", "version", "image list", "image cat-manifest", "image export"];

/// Returns a flag that may have `=true` or `=false`.
pub(super) fn switch(name: &'static str, help: &'static str) -> Arg {
    let flag = Arg::new(name)
        .long(name)
        .help(help)
        .value_name("BOOL")
        .num_args(0..=1)
        .require_equals(true);
    flag.default_missing_value("true")
        .value_parser(clap::builder::BoolishValueParser::new())
        .hide_possible_values(true)
}

/// Returns a flag with a value.
pub(super) fn option(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value).help(help)
}

/// Returns a flag with a time in Go's format.
pub(super) fn duration(name: &'static str, default: &'static str, help: &'static str) -> Arg {
    let parse = |text: &str| base::go_duration::parse(text).ok_or("write a time such as `30m`");
    option(name, "TIME", help).default_value(default).value_parser(parse)
}

/// Returns a hidden command that takes any arguments, so that it can be refused by name.
pub(super) fn unsupported(name: &'static str) -> Command {
    Command::new(name).hide(true).arg(Arg::new("any").num_args(0..).allow_hyphen_values(true))
}

/// One call of a command.
pub(super) struct Invocation<'a> {
    pub(super) matches: &'a ArgMatches,
    pub(super) config: Config,
    pub(super) output: Output,
}

impl<'a> Invocation<'a> {
    pub(super) fn is_on(&self, name: &str) -> bool {
        self.matches.get_one(name) == Some(&true)
    }

    pub(super) fn text(&self, name: &str) -> Option<&'a str> {
        self.matches.get_one::<String>(name).map(String::as_str).filter(|text| !text.is_empty())
    }

    pub(super) fn texts(&self, name: &str) -> Vec<String> {
        self.matches.get_many(name).into_iter().flatten().cloned().collect()
    }

    pub(super) fn duration(&self, name: &str) -> std::time::Duration {
        self.matches.get_one(name).copied().unwrap_or_default()
    }
}

fn command() -> Command {
    let folder = |name, help| option(name, "DIR", help).value_parser(value_parser!(OsString));
    let global = [
        folder("dir", "Data directory").default_value(DATA_DIR),
        option(
            "insecure-options",
            "LIST",
            "Checks to turn off: image, tls, http, capabilities, paths, seccomp, \
             all-fetch, all-run, all",
        )
        .value_parser(Insecure::parse)
        .action(ArgAction::Append),
        switch(
            "trust-keys-from-https",
            "Take images without a signature from a registry with a valid certificate",
        ),
        folder("system-config", "System configuration directory").default_value(SYSTEM_CONFIG),
        folder("local-config", "Local configuration directory, which overrides it")
            .default_value(LOCAL_CONFIG),
        folder("user-config", "User configuration directory, which overrides both"),
        switch("debug", "Log registry requests, mounts and each program that is called"),
    ];
    Command::new("rkt")
        .about(ABOUT)
        .disable_version_flag(true)
        .arg_required_else_help(true)
        .subcommand_required(true)
        .args_override_self(true)
        .args(global.map(|flag| flag.global(true).help_heading("Global options")))
        .subcommands(run::commands())
        .subcommands(pods::commands())
        .subcommands(images::commands())
        .subcommand(Command::new("version").about("Print the version"))
        .subcommands(MISSING.map(unsupported))
}

/// Turns the arguments of apps into flags, so that the parser keeps their order among the others.
fn rewrite(command: &Command, words: &[OsString]) -> Vec<OsString> {
    let is_verb = |word: &OsString| command.find_subcommand(word).is_some();
    let is_value = |at: usize| {
        words[at - 1].to_str().is_some_and(|flag| flag == "--dir" || flag.ends_with("-config"))
    };
    match (1..words.len()).find(|at| is_verb(&words[*at]) && !is_value(*at)) {
        Some(verb) if words[verb] == "run" || words[verb] == "prepare" => {
            // The parser would let global flags after the verb replace those before it.
            let rest = flags::mark_arguments(&words[verb + 1..]);
            [&words[..1], &words[verb..=verb], &words[1..verb], &rest].concat()
        }
        Some(verb) if words[verb] == "fetch" => {
            [&words[..1], &words[verb..=verb], &words[1..verb], &words[verb + 1..]].concat()
        }
        Some(_) | None => words.to_vec(),
    }
}

fn run(mut matches: &ArgMatches) -> Exit {
    let mut path = Vec::new();
    while let Some((name, inner)) = matches.subcommand() {
        path.push(name);
        matches = inner;
    }
    let mut call = Invocation { matches, config: config(matches), output: Output::of_process() };
    if call.is_on("debug") {
        journal::start("rkt=debug,base=debug", journal::Format::Terminal);
    }
    dispatch(&path.join(" "), &mut call).unwrap_or_else(|failure| {
        call.output.complain(failure.within(path.last().unwrap_or(&"rkt")).report());
        Exit::Code(FAILED)
    })
}

fn dispatch(verb: &str, call: &mut Invocation<'_>) -> Result<Exit> {
    if MISSING.contains(&verb) {
        return Err(missing(verb));
    }
    if !LISTINGS.contains(&verb) && !rustix::process::geteuid().is_root() {
        return Err(failure!("cannot run as unprivileged user").with_hint("use sudo"));
    }
    match verb {
        "run" | "prepare" => return run::create(call, verb == "run"),
        "run-prepared" => return run::run_prepared(call),
        "enter" => run::enter(call),
        "list" => pods::list(call),
        "status" => pods::status(call),
        "stop" => return pods::stop(call),
        "rm" => pods::remove(call),
        "gc" => pods::collect(call),
        "fetch" => images::fetch(call),
        "trust" => images::trust(call),
        "image list" => images::list(call),
        "image rm" => images::remove(call),
        "image gc" => images::collect(call),
        "image export" => images::export(call),
        "image cat-manifest" => images::cat_manifest(call),
        "version" => {
            call.output.line(format_args!(
                "rkt Version: {VERSION}\nCoreBox Version: {}",
                env!("CARGO_PKG_VERSION")
            ));
            Ok(())
        }
        _ => Err(missing(verb).with_hint("`rkt image export` writes an image as an OCI layout")),
    }
    .map(|()| Exit::Ok)
}

fn missing(verb: &str) -> Failure {
    let failure = failure!("`rkt {verb}` is not supported");
    match verb {
        "api-service" | "app" => failure.with_hint(
            "Kubernetes runs its OCI images by containerd; `rkt list --format=json` shows the pods",
        ),
        "export" => failure.with_hint(HINT_OCI),
        "completion" => failure.with_hint("`corebox --completions DIR` writes them"),
        _ => failure,
    }
}

fn config(matches: &ArgMatches) -> Config {
    let folder =
        |name| matches.get_one::<OsString>(name).and_then(|path| std::path::absolute(path).ok());
    Config {
        dir: folder("dir").unwrap_or_else(|| DATA_DIR.into()),
        folders: ["system-config", "local-config", "user-config"]
            .into_iter()
            .filter_map(folder)
            .collect(),
        docker: PathBuf::from(DOCKER_CONFIG),
        logins: base::cli::environment::variable("DOCKER_CONFIG").map(PathBuf::from),
        insecure: matches
            .get_many::<Vec<Insecure>>("insecure-options")
            .into_iter()
            .flatten()
            .flatten()
            .copied()
            .collect(),
        trusts_https: matches.get_one("trust-keys-from-https") == Some(&true),
    }
}

/// Returns the configuration for these global flags.
pub(super) fn config_of(flags: &str) -> Result<Config> {
    let words = ["rkt"].into_iter().chain(flags.split_ascii_whitespace()).chain(["version"]);
    let matches = command()
        .try_get_matches_from(words)
        .map_err(|error| failure!("invalid flags `{flags}`: {}", error.kind()))?;
    Ok(config(&matches))
}

/// Parses the flags of `rkt run`.
#[cfg(test)]
pub(crate) fn flags_of(line: &str) -> Result<crate::pod::plan::PodFlags> {
    let words: Vec<OsString> =
        format!("rkt run {line}").split_ascii_whitespace().map(Into::into).collect();
    let matches =
        command().try_get_matches_from(rewrite(&command(), &words)).map_err(Failure::new)?;
    let flags =
        flags::read(matches.subcommand().unwrap().1, crate::pod::plan::PodFlags::default())?;
    flags.check().map(|()| flags)
}
