//! Constructors for flags and verbs.

use clap::{Arg, ArgAction, Command};

use base::go;

/// Returns the root command for both APIs. `id` names the flag that prints `version`.
pub(super) fn root(id: &'static str, version: &'static str) -> Command {
    Command::new("etcdctl")
        .about("Read, write and watch the store's keys")
        .disable_version_flag(true)
        .version(version)
        .arg(
            Arg::new(id)
                .short('v')
                .long("version")
                .help("Print the version")
                .action(ArgAction::Version),
        )
        .subcommand_required(true)
        .arg_required_else_help(true)
        .allow_external_subcommands(true)
}

/// Creates a flag without a value.
pub(super) fn flag(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).help(help).action(ArgAction::SetTrue)
}

/// Creates a flag with a value.
pub(super) fn value(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value_name).help(help)
}

/// Creates a flag that is `true` without a value. A value follows `=`; [`is_true`] reads it.
pub(super) fn boolean(name: &'static str, help: &'static str) -> Arg {
    value(name, "BOOL", help).num_args(0..=1).require_equals(true).default_missing_value("true")
}

/// Reads the value of a boolean flag or of its variable, in Go's spellings.
pub(super) fn is_true(flag: &str, text: Option<&str>) -> Result<Option<bool>, String> {
    let refused = |text| format!("--{flag}: `{text}` is neither `true` nor `false`");
    text.map(|text| go::boolean(text).ok_or_else(|| refused(text))).transpose()
}

/// Returns the environment variable of a flag.
pub(super) fn variable_of(flag: &str) -> String {
    format!("ETCDCTL_{}", flag.to_uppercase().replace('-', "_"))
}

pub(super) fn verb(name: &'static str, about: &'static str) -> Command {
    Command::new(name).about(about)
}

/// Creates a verb with subcommands.
pub(super) fn group(name: &'static str, about: &'static str) -> Command {
    verb(name, about)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .allow_external_subcommands(true)
}
