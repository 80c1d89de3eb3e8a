//! Commands that change the rules for updates in the store.

use std::sync::Arc;

use clap::Subcommand;

use crate::omahad::state::{edit, windows};
use crate::omahad::{Store, StoreError};
use crate::wire::rollout::{Channel, Group, Kind, Rate, Rollout, is_name};
use base::cli::endpoints;
use base::cli::output::Output;
use base::exit::Hint;
use base::host::Linux;
use base::http::client::HttpClient;
use base::net::TokioNet;
use base::url::UrlError;
use rpc::keys::{Keys, KeysFailure};
use rpc::keys_http::KeysClient;

/// Command for the rules.
#[derive(Debug, Subcommand)]
pub(super) enum RuleVerb {
    /// Give a version to a channel, and so to its groups
    Promote {
        /// Name of the channel, such as `stable`
        channel: String,
        /// The version
        version: String,
        /// Version that older machines must run first. Repeat it for several ones
        #[arg(long, value_name = "VERSION")]
        floor: Vec<String>,
    },
    /// Give the previous version back to a channel
    Rollback {
        /// Name of the channel
        channel: String,
    },
    /// Set the rules for a group of machines
    Group {
        /// Name of the group, as in `GROUP` of `/etc/coreos/update.conf`
        name: String,
        /// Its channel [default: the one with the same name]
        #[arg(long, value_name = "NAME")]
        channel: Option<String>,
        /// Part of the machines that receive a version
        #[arg(long, value_name = "0..100", value_parser = clap::value_parser!(u8).range(..=100))]
        percent: Option<u8>,
        /// Largest number of updates in a time, such as `10/1h`. `none` removes the limit
        #[arg(long, value_name = "N/TIME")]
        rate: Option<String>,
        /// Start, length and time zone of the time in which updates begin, such as `"Sat 02:00" 4h UTC`
        #[arg(long, num_args = 2..=3, value_names = ["START", "LENGTH", "ZONE"])]
        window: Option<Vec<String>>,
        /// Let one machine prove a version first, and stop the group after a failure
        #[arg(long, value_name = "BOOL")]
        safe_mode: Option<bool>,
    },
    /// Give no updates to a group
    Pause {
        /// Name of the group
        group: String,
    },
    /// Give updates to a group again, also after a failure in safe mode
    Resume {
        /// Name of the group
        group: String,
    },
}

/// Error of a command.
#[derive(Debug, thiserror::Error)]
pub(super) enum RuleError {
    #[error("cannot change the rules")]
    Keys(#[from] KeysFailure),
    #[error("cannot use `--endpoints`")]
    Endpoints(#[from] UrlError),
    #[error("`{0}` is not a name of letters, digits, `.`, `-` and `_`")]
    Name(String),
    #[error("`--rate={text}`: {why}")]
    Rate { text: String, why: crate::wire::rollout::BadRate },
    #[error("`--window`: {0}")]
    Window(String),
    #[error("channel `{0}` has no previous version")]
    NoPrevious(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Hint for RuleError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Keys(_) => {
                Some("name the store of the update server with `omahad --endpoints`".to_owned())
            }
            Self::Store(error) => error.hint(),
            Self::Endpoints(_)
            | Self::Name(_)
            | Self::Rate { .. }
            | Self::Window(_)
            | Self::NoPrevious(_) => None,
        }
    }
}

/// Returns a client for these endpoints, or for the store of this machine.
pub(super) fn connect(list: Option<&str>) -> Result<Arc<dyn Keys>, RuleError> {
    let endpoints = endpoints::parse(list.unwrap_or(endpoints::DEFAULT))?;
    Ok(Arc::new(KeysClient::new(HttpClient::new(Arc::new(TokioNet::default())), endpoints)))
}

fn name(text: String) -> Result<String, RuleError> {
    if is_name(&text) { Ok(text) } else { Err(RuleError::Name(text)) }
}

/// Runs a command.
pub(super) async fn act(
    verb: RuleVerb,
    keys: &dyn Keys,
    store: &Store,
    output: &mut Output,
) -> Result<(), RuleError> {
    match verb {
        RuleVerb::Promote { channel, version, floor } => {
            let packages = store.packages()?;
            // Another server may have the payloads.
            if !packages.is_empty() && packages.iter().all(|package| package.version != version) {
                return Err(StoreError::Unknown(version).into());
            }
            let channel = name(channel)?;
            let promote = |document: &mut Channel| {
                if document.version != version {
                    document.previous = std::mem::replace(&mut document.version, version.clone());
                }
                document.floors.clone_from(&floor);
            };
            edit(keys, Kind::Channel, &channel, promote).await?;
            output.line(format_args!("{channel} is {version}"));
        }
        RuleVerb::Rollback { channel } => {
            let channel = name(channel)?;
            let back = |document: &mut Channel| {
                if !document.previous.is_empty() {
                    std::mem::swap(&mut document.version, &mut document.previous);
                }
            };
            let after = edit(keys, Kind::Channel, &channel, back).await?;
            if after.previous.is_empty() {
                return Err(RuleError::NoPrevious(channel));
            }
            output.line(format_args!("{channel} is {}", after.version));
            output.complain(format_args!(
                "hint: machines that run {} stay on it until `update_engine_client rollback`",
                after.previous
            ));
        }
        RuleVerb::Group { name: group, channel, percent, rate, window, safe_mode } => {
            let group = name(group)?;
            let channel = channel.map(name).transpose()?;
            let rate = rate.map(|text| parse_rate(&text)).transpose()?;
            let window = window.map(|parts| {
                let mut parts = parts.into_iter();
                [(); 3].map(|()| parts.next().unwrap_or_default())
            });
            if let Some(window) = &window {
                let rules = Group { window: window.clone(), ..Group::default() };
                windows(&Linux::default(), &rules).map_err(RuleError::Window)?;
            }
            let change = |document: &mut Group| {
                if let Some(channel) = &channel {
                    document.channel.clone_from(channel);
                }
                document.percent = percent.unwrap_or(document.percent);
                document.rate = rate.unwrap_or(document.rate);
                document.window = window.clone().unwrap_or_else(|| document.window.clone());
                document.safe_mode = safe_mode.unwrap_or(document.safe_mode);
            };
            let after = edit(keys, Kind::Group, &group, change).await?;
            output.line(serde_json::to_string(&after).unwrap_or_default());
        }
        RuleVerb::Pause { group } => {
            let group = name(group)?;
            edit(keys, Kind::Group, &group, |document: &mut Group| document.paused = true).await?;
            output.line(format_args!("{group} is paused"));
        }
        RuleVerb::Resume { group } => {
            let group = name(group)?;
            edit(keys, Kind::Group, &group, |document: &mut Group| document.paused = false).await?;
            let again = |rollout: &mut Rollout| {
                if !rollout.halted.is_empty() {
                    let version = std::mem::take(&mut rollout.version);
                    *rollout = Rollout { version, ..Rollout::default() };
                }
            };
            edit(keys, Kind::Rollout, &group, again).await?;
            output.line(format_args!("{group} gets updates again"));
        }
    }
    Ok(())
}

fn parse_rate(text: &str) -> Result<Option<Rate>, RuleError> {
    if text == "none" {
        return Ok(None);
    }
    let rate = text.parse().map_err(|why| RuleError::Rate { text: text.to_owned(), why })?;
    Ok(Some(rate))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use base::clock::{ManualClock, Timestamp};
    use store::memory_keys::MemoryKeys;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(subcommand)]
        verb: RuleVerb,
    }

    #[tokio::test]
    async fn commands_change_the_rules() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::new(folder.path());
        let keys = MemoryKeys::new(Arc::new(ManualClock::at(Timestamp::from_secs(1))));
        for (typed, expected) in [
            ("rollback stable", "channel `stable` has no previous version"),
            ("promote stable 1.0.0", "stable is 1.0.0\n"),
            ("promote stable 2.0.0 --floor 1.5.0", "stable is 2.0.0\n"),
            ("promote stable 2.0.0", "stable is 2.0.0\n"),
            ("rollback stable", "stable is 1.0.0\n"),
            ("promote a/b 1.0.0", "`a/b` is not a name of letters, digits, `.`, `-` and `_`"),
            (
                "group web --channel stable --percent 10 --rate 5/1h --window 03:00 2h --safe-mode true",
                "{\"channel\":\"stable\",\"percent\":10,\"rate\":{\"updates\":5,\"seconds\":3600},\
                 \"window\":[\"03:00\",\"2h\",\"\"],\"safe_mode\":true,\"paused\":false}\n",
            ),
            ("pause web", "web is paused\n"),
            (
                "group web --percent 20 --rate none",
                "{\"channel\":\"stable\",\"percent\":20,\"rate\":null,\"window\":[\"03:00\",\"2h\",\"\"],\
                 \"safe_mode\":true,\"paused\":true}\n",
            ),
            ("resume web", "web gets updates again\n"),
            (
                "group web --rate 5",
                "`--rate=5`: write a number of updates and a time, such as `10/1h`",
            ),
            (
                "group web --window 25:00 2h",
                "`--window`: unable to parse start: invalid time of day \"25:00\": hour must be >= 0 and <= 23",
            ),
        ] {
            let line =
                Line::try_parse_from(["omahad"].into_iter().chain(typed.split(' '))).unwrap();
            let (mut output, kept) = Output::kept();
            let seen = match act(line.verb, &keys, &store, &mut output).await {
                Ok(()) => kept.out(),
                Err(error) => error.to_string(),
            };
            assert_eq!(seen, expected, "{typed}");
        }
    }
}
