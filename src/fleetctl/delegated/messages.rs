//! Messages of a call for stacks, each one line of JSON. `docs/formats/calls.md` describes them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::arguments::WaitLimit;
use crate::command_line::Operation;
use crate::delegated::parcel::Parcel;
use crate::outdated::OutdatedOptions;
use crate::services::stats::StatsOptions;
use crate::stack::locks::Queue;
use crate::stack::rollback::Rollback;
use crate::stack::{Extent, StackDeploy, Supply};
use crate::subjects::{Subject, Verb};
use crate::units::remote::JournalOptions;
use base::cli::consent::Consent;
use base::cli::output::Format;
use base::clock::{Clock as _, SystemClock};
use fleet_api::wire::service_api::ServiceChange;
use stacks::compose::Request;
use stacks::expiry::Lifetime;
use stacks::gather::Reach;
use stacks::returns::Return;

/// Longest [`Command`] in bytes, with all its files in Base64.
pub(super) const COMMAND_BYTES_MAX: usize = 32 << 20;
/// Interval of [`Reply::Alive`].
pub(super) const ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// First message of the client. A member refuses a field of a later version, which would have no effect.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Command {
    pub(crate) work: Work,
    /// `USER@HOSTNAME`, as the client says.
    pub(crate) login: String,
    /// Its working directory, from which messages name the files.
    pub(crate) directory: String,
    /// Width of its terminal.
    pub(crate) columns: Option<u16>,
    pub(crate) can_ask: bool,
}

/// All that the role can ask for.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Work {
    Deploy(Box<Deploy>),
    OnSubject(Subject, Box<Action>),
    /// The boards for the builds of this stack, as JSON.
    BuildBoards(String),
}

/// The fields of [`StackDeploy`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Deploy {
    request: Request,
    parcel: Parcel,
    extent: Extent,
    is_agreed: bool,
    reach: Reach,
    queue: Queue,
    lifetime: Lifetime,
    backs_up: bool,
    wait_limit: WaitLimit,
}

/// The part of [`Verb`] that needs no admin.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(crate) enum Action {
    List(Format),
    Logs(JournalOptions),
    Stats(StatsOptions),
    Outdated(OutdatedOptions),
    History(Format),
    Restart,
    Scale(u32, WaitLimit),
    Stop(WaitLimit),
    Start(WaitLimit),
    Rollback { wish: Return, is_agreed: bool, wait_limit: WaitLimit },
    Destroy { is_agreed: bool },
}

/// Later message of the client.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Input {
    /// The line for a [`Reply::Question`]; `None` at the end of the input.
    Answer(Option<String>),
    /// Ctrl-C.
    Interrupt,
}

/// Message of the member.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Reply {
    /// Text for standard output.
    Out(String),
    /// Text for standard error.
    Err(String),
    /// The command waits for an [`Input::Answer`].
    Question,
    Alive,
    /// The last one.
    Exit(u8),
}

/// Returns a message with its line break.
pub(super) fn line_of(message: &impl Serialize) -> String {
    format!("{}\n", serde_json::json!(message))
}

impl Command {
    /// Returns the command for another member, once the first one is lost. Only a deploy has one.
    pub(crate) fn repeated(mut self) -> Option<Self> {
        let Work::Deploy(deploy) = &mut self.work else { return None };
        if deploy.extent == Extent::Whole {
            // The lost member has the lock until that expires.
            (deploy.extent, deploy.queue) = (Extent::Outcome, Queue::Wait);
            deploy.request.stamp = None;
        }
        Some(self)
    }
}

impl Action {
    pub(crate) fn of(verb: Verb) -> Option<Self> {
        Some(match verb {
            Verb::List(format) => Self::List(format),
            Verb::Logs(options) => Self::Logs(options),
            Verb::Stats(options) => Self::Stats(options),
            Verb::Outdated(options) => Self::Outdated(options),
            Verb::History(format) => Self::History(format),
            Verb::Restart => Self::Restart,
            Verb::Change(ServiceChange::Scale(count), limit) => Self::Scale(count, limit),
            Verb::Change(ServiceChange::Stop, limit) => Self::Stop(limit),
            Verb::Change(ServiceChange::Start, limit) => Self::Start(limit),
            Verb::Rollback(Rollback { wish, consent, wait_limit }) => {
                Self::Rollback { wish, is_agreed: consent.is_given, wait_limit }
            }
            Verb::Destroy { is_agreed } => Self::Destroy { is_agreed },
            Verb::Change(ServiceChange::Promote | ServiceChange::Rollback(_), _)
            | Verb::Why(_)
            | Verb::WhyBlocked(_)
            | Verb::Exec(..)
            | Verb::Proxy(_)
            | Verb::Copy(_)
            | Verb::Run(_) => return None,
        })
    }

    fn into_verb(self) -> Verb {
        match self {
            Self::List(format) => Verb::List(format),
            Self::Logs(options) => Verb::Logs(options),
            Self::Stats(options) => Verb::Stats(options),
            Self::Outdated(options) => Verb::Outdated(options),
            Self::History(format) => Verb::History(format),
            Self::Restart => Verb::Restart,
            Self::Scale(count, limit) => Verb::Change(ServiceChange::Scale(count), limit),
            Self::Stop(limit) => Verb::Change(ServiceChange::Stop, limit),
            Self::Start(limit) => Verb::Change(ServiceChange::Start, limit),
            Self::Rollback { wish, is_agreed, wait_limit } => {
                Verb::Rollback(Rollback { wish, consent: Consent::yes(is_agreed), wait_limit })
            }
            Self::Destroy { is_agreed } => Verb::Destroy { is_agreed },
        }
    }
}

impl Work {
    pub(crate) fn deploy(deploy: StackDeploy, parcel: Parcel) -> Self {
        let StackDeploy { request, extent, consent, reach, queue, lifetime, .. } = deploy;
        Self::Deploy(Box::new(Deploy {
            request: parcel.with_named_variables(request),
            parcel,
            extent,
            is_agreed: consent.is_given,
            reach,
            queue,
            lifetime,
            backs_up: deploy.backs_up,
            wait_limit: deploy.wait_limit,
        }))
    }

    pub(super) fn into_operation(self) -> Operation {
        let deploy = match self {
            Self::OnSubject(subject, action) => {
                return Operation::OnSubject(subject, action.into_verb());
            }
            Self::BuildBoards(stack) => return Operation::BuildBoards(stack),
            Self::Deploy(deploy) => *deploy,
        };

        let Deploy { request, parcel, extent, reach, queue, lifetime, backs_up, .. } = deploy;
        // It becomes a line of the units.
        let stamp = request.stamp.as_ref().map(|_| SystemClock.now().rfc3339());
        Operation::DeployStack(Box::new(StackDeploy {
            request: Request { stamp, is_confined: true, ..request },
            supply: Supply::Sent(parcel),
            extent,
            consent: Consent::yes(deploy.is_agreed),
            reach,
            queue,
            lifetime,
            backs_up,
            wait_limit: deploy.wait_limit,
        }))
    }
}
