//! Flags and values that several commands share, and the mistakes in a command line.

use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches};
use serde::{Deserialize, Serialize};

use crate::columns::{FieldsError, Ids, Legend};
use crate::services::copying::BadPaths;
use base::cli::output::Format;
use base::exit::Hint;
use base::go;
use base::url::UrlError;
use stacks::compose::Note;

/// Duration of one of the `--block-attempts`.
pub(crate) const ATTEMPT: Duration = Duration::from_secs(2);

/// Number of the lines that `journal` and `why` show.
pub(crate) const JOURNAL_LINES: u32 = 10;

/// Timeout for a unit to reach its desired state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum WaitLimit {
    /// No wait.
    None,
    /// Wait up to this time.
    AtMost(Duration),
    /// Wait without a limit.
    Endless,
}

/// Permission to replace a stored unit by a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Replace {
    /// The stored one stays.
    Never,
    /// The file replaces the stored unit, if its state allows that.
    Allowed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ListOptions {
    pub(crate) legend: Legend,
    pub(crate) ids: Ids,
    pub(crate) format: Format,
}

/// The command line cannot be carried out.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ArgumentError {
    #[error("cannot use the endpoint")]
    Endpoint(#[source] UrlError),
    #[error("`--{flag}={value}` is not {wanted}")]
    Value { flag: &'static str, value: String, wanted: &'static str },
    #[error("Both machine and unit flags provided, please specify only one.")]
    TwoTargets,
    #[error("Unable to proceed: one machine or unit must be provided")]
    NoTarget,
    #[error("`--{0}` is for Compose files, whose names end with `.yaml` or `.yml`")]
    NoCompose(&'static str),
    #[error("`--canary` and `--blue-green` are for the unit file of one service")]
    HeldStack,
    #[error("`--since` is later than `--until`")]
    BackwardTimes,
    #[error("name either Compose files, or units; `deploy` takes one unit")]
    MixedFiles,
    #[error("there is no Compose file in this directory or above it")]
    NoProject,
    #[error("{0}")]
    Project(Note),
    #[error("`{name}` is not of the stack {stack}, which `--name` chooses; leave one of them out")]
    TwoStacks { name: String, stack: String },
    #[error("write `SERVICE NUMBER`, or `SERVICE=NUMBER`")]
    Scale,
    #[error("Provide a single argument")]
    NoSocket,
    #[error(transparent)]
    Fields(#[from] FieldsError),
    #[error(transparent)]
    Paths(#[from] BadPaths),
}

impl Hint for ArgumentError {
    fn hint(&self) -> Option<String> {
        if let Self::Endpoint(error) = self {
            return error.hint();
        }
        matches!(self, Self::NoProject)
            .then(|| "name a Compose file, a stack or a service".to_owned())
    }
}

/// Arguments, with the environment as their default.
pub(crate) struct Arguments<'a> {
    pub(crate) matches: &'a ArgMatches,
    pub(crate) environment: &'a dyn Fn(&str) -> Option<String>,
}

pub(crate) fn value(name: &'static str) -> Arg {
    Arg::new(name).long(name)
}

pub(crate) fn switch(name: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue)
}

/// Describes the flag that agrees to a loss.
pub(crate) fn yes() -> Arg {
    switch("yes").help("Do not ask")
}

impl Arguments<'_> {
    pub(crate) fn words(&self, name: &str) -> Vec<String> {
        self.matches.try_get_many(name).ok().flatten().unwrap_or_default().cloned().collect()
    }

    /// Parses the value of a flag, if it has one. `wanted` describes valid values.
    pub(crate) fn parsed<T>(
        &self,
        flag: &'static str,
        wanted: &'static str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, ArgumentError> {
        self.text(flag)
            .map(|value| parse(&value).ok_or(ArgumentError::Value { flag, value, wanted }))
            .transpose()
    }

    pub(crate) fn wait_limit(&self) -> Result<WaitLimit, ArgumentError> {
        if self.is_set("no-block") {
            return Ok(WaitLimit::None);
        }
        let attempts =
            self.parsed("block-attempts", "a number", |text| text.parse::<i32>().ok())?;
        Ok(match attempts.unwrap_or(0) {
            ..=0 => WaitLimit::Endless,
            attempts => WaitLimit::AtMost(ATTEMPT * attempts.unsigned_abs()),
        })
    }

    pub(crate) fn text(&self, name: &str) -> Option<String> {
        let given = self.matches.try_get_one::<String>(name).ok().flatten().cloned();
        given.or_else(|| (self.environment)(&variable(name)))
    }

    pub(crate) fn is_set(&self, name: &str) -> bool {
        let given = self.matches.try_get_one::<bool>(name).ok().flatten();
        match given {
            None => false,
            Some(true) => true,
            Some(false) => (self.environment)(&variable(name))
                .is_some_and(|value| go::boolean(&value) == Some(true)),
        }
    }
}

fn variable(flag: &str) -> String {
    format!("FLEETCTL_{}", flag.to_uppercase().replace('-', "_"))
}
