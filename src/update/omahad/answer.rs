//! Answers the parts of an Omaha request, as the server of go-omaha does, and records what it tells.

use tracing::{debug, info, warn};

use crate::omahad::catalog::Published;
use crate::omahad::machines::Stage;
use crate::omahad::rollout::{Check, Outcome, Verdict};
use crate::omahad::state::State;
use crate::omahad::store::Package;
use crate::wire::omaha::APP_ID;
use crate::wire::omaha::request::{self, Event, EventResult, EventType, InstallSource, Request};
use crate::wire::omaha::response::{self, Action, App, Manifest, Response, Status, UpdateCheck};
use base::clock::Timestamp;

/// Name of this server in its responses.
const SERVER: &str = "omahad";

/// Part of an error code that is not a flag.
const CODE_MASK: i64 = (1 << 28) - 1;

/// Error codes of a transfer or of a refusal, which say nothing about the version: 9 (transfer), 35 and 36
/// (policy), 37 (no update), 40 (back-off) and HTTP status plus 2000.
const HARMLESS_CODES: [i64; 5] = [9, 35, 36, 37, 40];
const HTTP_CODES: std::ops::Range<i64> = 2000..3000;

/// Version in an event that stands for an unknown one.
const UNKNOWN_VERSION: &str = "0.0.0.0";

/// Services for the answers.
#[derive(Debug)]
pub(super) struct Answers<'a> {
    /// Rules and machines.
    pub(super) state: &'a State,
    /// Published versions.
    pub(super) published: &'a Published,
    /// Base URL of the payloads.
    pub(super) codebase: String,
    /// Time between the checks of a machine, in seconds. Zero if the machine decides.
    pub(super) poll_interval_seconds: u32,
    /// Current time.
    pub(super) now: Timestamp,
}

impl Answers<'_> {
    /// Returns the response to a request.
    pub(super) async fn answer(&self, request: &Request) -> Response {
        let is_ordered = request.install_source == Some(InstallSource::OnDemand);
        let mut apps = Vec::with_capacity(request.apps.len());
        for app in &request.apps {
            apps.push(self.answer_app(app, is_ordered).await);
        }
        Response { server: SERVER.to_owned(), elapsed_seconds: 0, apps }
    }

    async fn answer_app(&self, app: &request::App, is_ordered: bool) -> App {
        if !app.id.eq_ignore_ascii_case(APP_ID) {
            let status = Status::UNKNOWN_APPLICATION;
            return App { id: app.id.clone(), status, ..App::default() };
        }
        for event in &app.events {
            self.record(app, event).await;
        }
        let update_check =
            if app.update_check { Some(self.check(app, is_ordered).await) } else { None };
        App {
            id: app.id.clone(),
            status: Status::OK,
            ping: app.ping.then_some(Status::OK),
            update_check,
            events: app.events.iter().map(|_| Status::OK).collect(),
        }
    }

    async fn check(&self, app: &request::App, is_ordered: bool) -> UpdateCheck {
        let none = UpdateCheck {
            status: Status::NO_UPDATE,
            poll_interval_seconds: self.poll_interval_seconds,
            ..UpdateCheck::default()
        };
        let package = if app.target_version.is_empty() {
            self.next_package(app, is_ordered).await
        } else {
            // A person has named the version on the machine.
            let fits = |package: &&Package| package.version.starts_with(&app.target_version);
            self.published.packages.iter().find(fits)
        };
        let Some(package) = package.filter(|package| package.version != app.version) else {
            return none;
        };
        UpdateCheck {
            status: Status::OK,
            codebases: vec![self.codebase.clone()],
            manifest: Some(manifest(package)),
            ..none
        }
    }

    /// Returns the version that the rules give to a machine now.
    async fn next_package(&self, app: &request::App, is_ordered: bool) -> Option<&Package> {
        let id = app.machine_id.as_str();
        let granted = self.state.known().machines.get(id).map(|machine| {
            let has_failed = machine.stage == Stage::Failed;
            if has_failed { "".into() } else { machine.target.clone() }
        });
        let check =
            Check { machine: id, version: &app.version, granted: granted.as_deref(), is_ordered };
        let verdict = self.state.check(&app.track, check, self.published.offered.as_deref()).await;
        let (stage, target) = match &verdict {
            None | Some(Verdict::Current) => (Stage::Current, ""),
            Some(Verdict::Wait(reason)) => {
                debug!(machine = id, "no update, because {reason}");
                (Stage::Waiting, "")
            }
            Some(Verdict::Offer(version)) => (Stage::Offered, version.as_str()),
        };
        self.state.known().machines.change(id, self.now, |draft| {
            draft.machine.group = draft.text(&app.track);
            draft.machine.version = draft.text(&app.version);
            // A failure stays visible until the machine gets another version.
            if draft.machine.stage != Stage::Failed
                || (!target.is_empty() && *draft.machine.target != *target)
            {
                draft.machine.stage = stage;
                draft.machine.target = draft.text(target);
                draft.machine.reason = draft.text("");
            }
        });
        let Some(Verdict::Offer(version)) = verdict else { return None };
        let package = self.published.packages.iter().find(|package| package.version == version);
        if package.is_none() {
            warn!(version, "this server has no payload of the version; publish it here, too");
        }
        package
    }

    /// Records an event, and logs it.
    async fn record(&self, app: &request::App, event: &Event) {
        let (machine, version) = (app.machine_id.as_str(), app.version.as_str());
        let previous = event.previous_version.as_deref();
        if event.result == EventResult::Error {
            let code = event.error_code.map_or(0, |code| code & CODE_MASK);
            let reason = event.reason.clone().unwrap_or_else(|| format!("error code {code}"));
            warn!(machine, version, code, reason, "an update failed");
            let is_harmless = HARMLESS_CODES.contains(&code) || HTTP_CODES.contains(&code);
            let known = self.state.known().machines.get(machine).cloned().unwrap_or_default();
            // A machine that refuses a version which has failed there repeats no news.
            if !(is_harmless && known.stage == Stage::Failed) {
                self.set_stage(app, Stage::Failed, &reason);
            }
            if !is_harmless {
                let outcome = Outcome::Failed(&reason);
                self.state.learn(&app.track, machine, &known.target, outcome).await;
            }
        } else if previous.is_some_and(|old| !["", UNKNOWN_VERSION, version].contains(&old)) {
            info!(machine, version, previous, "a machine runs another version");
            self.set_stage(app, Stage::Current, "");
            self.state.learn(&app.track, machine, version, Outcome::Runs).await;
        } else if previous.is_none() {
            info!(machine, version, event_type = event.kind.number(), "an update continues");
            let is_installed = event.kind == EventType::UpdateComplete;
            let stage = if is_installed { Stage::Installed } else { Stage::Installing };
            self.set_stage(app, stage, "");
        }
    }

    fn set_stage(&self, app: &request::App, stage: Stage, reason: &str) {
        self.state.known().machines.change(&app.machine_id, self.now, |draft| {
            draft.machine.group = draft.text(&app.track);
            draft.machine.version = draft.text(&app.version);
            draft.machine.stage = stage;
            draft.machine.reason = draft.text(reason);
        });
    }
}

fn manifest(package: &Package) -> Manifest {
    Manifest {
        version: package.version.clone(),
        packages: vec![response::Package {
            name: package.file_name(),
            sha1: package.sha1(),
            sha256: package.sha256(),
            size_bytes: package.size_bytes,
            required: true,
        }],
        actions: vec![Action {
            event: Action::POSTINSTALL.to_owned(),
            sha256: package.sha256(),
            ..Action::default()
        }],
    }
}
