//! Answers the parts of an Omaha request, as the server of go-omaha does, and records what it tells.

use std::ops::RangeInclusive;

use tracing::{info, warn};

use crate::omahad::catalog::Published;
use crate::omahad::machines::{Draft, Machine, Stage};
use crate::omahad::rollout::{self, Check, Outcome, Verdict};
use crate::omahad::state::State;
use crate::omahad::store::Package;
use crate::wire::omaha::APP_ID;
use crate::wire::omaha::request::{self, Event, EventResult, EventType, InstallSource, Request};
use crate::wire::omaha::response::{self, Action, App, Manifest, Response, Status, UpdateCheck};
use base::board::Board;
use base::clock::Timestamp;

/// Name of this server in its responses.
const SERVER: &str = "omahad";

/// Part of an error code that is not a flag.
const CODE_MASK: i64 = (1 << 28) - 1;

/// Error codes that say something about the version: its installer failed, its payload is damaged, too large or
/// not signed, or it did not boot. The others concern the machine, its disk or the network.
const VERSION_CODES: [RangeInclusive<i64>; 6] =
    [5..=6, 10..=13, 16..=18, 21..=29, 38..=38, 44..=44];
/// Error codes of an update check that failed. 2000 plus an HTTP status is one, too.
const CHECK_CODES: [RangeInclusive<i64>; 4] = [2..=2, 30..=34, 37..=37, 2000..=2999];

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
    /// Address of the machine.
    pub(super) address: &'a str,
    /// Current time.
    pub(super) now: Timestamp,
}

impl Answers<'_> {
    /// Returns the response to a request.
    pub(super) async fn answer(&self, request: &Request) -> Response {
        let is_on_demand = request.install_source == Some(InstallSource::OnDemand);
        let mut apps = Vec::with_capacity(request.apps.len());
        for app in &request.apps {
            apps.push(self.answer_app(app, is_on_demand).await);
        }
        Response { server: SERVER.to_owned(), elapsed_seconds: 0, apps }
    }

    async fn answer_app(&self, app: &request::App, is_on_demand: bool) -> App {
        let refused = |status| App { id: app.id.clone(), status, ..App::default() };
        if !app.id.eq_ignore_ascii_case(APP_ID) {
            return refused(Status::UNKNOWN_APPLICATION);
        }
        // The machine repeats what could not be stored.
        if self.record(app).await.is_none() {
            return refused(Status::INTERNAL);
        }
        let update_check =
            if app.update_check { Some(self.check(app, is_on_demand).await) } else { None };
        App {
            id: app.id.clone(),
            status: Status::OK,
            ping: app.ping.then_some(Status::OK),
            update_check,
            events: app.events.iter().map(|_| Status::OK).collect(),
        }
    }

    /// Answers an update check. "No update" makes a machine drop one that it has installed, so a server that
    /// cannot tell answers with an error.
    async fn check(&self, app: &request::App, is_on_demand: bool) -> UpdateCheck {
        let without = |status| UpdateCheck {
            status,
            poll_interval_seconds: self.poll_interval_seconds,
            ..UpdateCheck::default()
        };
        let verdict = if app.target_version.is_empty() {
            self.decide(app, is_on_demand).await
        } else {
            let verdict = self.named(app);
            let is_pinned = verdict == Verdict::Current && !is_on_demand;
            Some(if is_pinned { Verdict::Wait(rollout::Reason::Pinned) } else { verdict })
        };
        let Some(verdict) = verdict else { return without(Status::INTERNAL) };
        self.remember(app, &verdict);
        let Some(version) = verdict.version() else { return without(Status::NO_UPDATE) };
        let Some(package) = self.packages_for(app).find(|package| package.version == version)
        else {
            warn!(
                version,
                board = app.board,
                "this server has no payload of the version; publish it here, too"
            );
            return without(Status::INTERNAL);
        };
        UpdateCheck {
            codebases: vec![self.codebase.clone()],
            manifest: Some(manifest(package)),
            is_ordered: matches!(verdict, Verdict::Order(_)),
            ..without(Status::OK)
        }
    }

    /// Returns the published versions for the board of a machine. One that names none is amd64.
    fn packages_for(&self, app: &request::App) -> impl Iterator<Item = &Package> {
        let board = if app.board.is_empty() { Ok(Board::default()) } else { app.board.parse() };
        self.published.packages.iter().filter(move |package| board == Ok(package.board))
    }

    /// Returns the version that a person has named on the machine. `1.2` stands for the latest `1.2.*`.
    fn named(&self, app: &request::App) -> Verdict {
        let versions = || self.packages_for(app).map(|package| &package.version);
        let prefix = format!("{}.", app.target_version.trim_end_matches('.'));
        let exact = versions().find(|version| **version == app.target_version);
        let found = exact.or_else(|| versions().find(|version| version.starts_with(&prefix)));
        found
            .filter(|version| **version != app.version)
            .cloned()
            .map_or(Verdict::Current, Verdict::Offer)
    }

    async fn decide(&self, app: &request::App, is_on_demand: bool) -> Option<Verdict> {
        let id = app.machine_id.as_str();
        let decided =
            self.state.decide(&app.track, self.published.offered.as_deref(), |known, rules| {
                let machine =
                    known.machines.get(id).filter(|machine| machine.stage != Stage::Failed);
                let (granted, order) =
                    (machine.map(|machine| &*machine.target), known.order(id, rules));
                let check =
                    Check { machine: id, version: &app.version, granted, order, is_on_demand };
                rollout::decide(rules, check, self.now)
            });
        decided.await
    }

    fn remember(&self, app: &request::App, verdict: &Verdict) {
        let target = verdict.version().unwrap_or_default();
        self.change(app, |draft| {
            let is_same = *draft.machine.target == *target;
            let (stage, reason) = match verdict {
                // A failure stays visible until the machine gets another version.
                _ if draft.machine.stage == Stage::Failed && (is_same || target.is_empty()) => {
                    return;
                }
                Verdict::Current => (Stage::Current, String::new()),
                Verdict::Wait(reason) => (Stage::Waiting, reason.to_string()),
                _ if is_same && !app.waits_for.is_empty() => {
                    (Stage::Installed, app.waits_for.clone())
                }
                Verdict::Offer(_) | Verdict::Order(_) => (Stage::Offered, String::new()),
            };
            draft.machine.target = draft.text(target);
            draft.set(stage, &reason);
        });
    }

    /// Records the version and the events of a machine. Returns `None` if a rollout cannot be changed.
    async fn record(&self, app: &request::App) -> Option<()> {
        let (id, version) = (app.machine_id.as_str(), app.version.as_str());
        let known = self.state.known().machines.get(id).cloned().unwrap_or_default();
        // The version counts, since the event about it may be lost.
        if *known.version != *version {
            self.learn(app, &known, Outcome::Runs(version)).await?;
        }
        if *known.version != *version && !known.version.is_empty() {
            info!(
                machine = id,
                version,
                previous = &*known.version,
                "a machine runs another version"
            );
            self.change(app, |draft| draft.set(Stage::Current, ""));
        }
        for event in &app.events {
            if event.result == EventResult::Error {
                self.record_failure(app, &known, event).await?;
            } else if event.previous_version.is_none() {
                info!(
                    machine = id,
                    version,
                    event_type = event.kind.number(),
                    "an update continues"
                );
                let is_installed = event.kind == EventType::UpdateComplete;
                let stage = if is_installed { Stage::Installed } else { Stage::Installing };
                self.change(app, |draft| draft.set(stage, ""));
            }
        }
        if !app.update_check {
            self.change(app, |_| {});
        }
        Some(())
    }

    async fn record_failure(
        &self,
        app: &request::App,
        known: &Machine,
        event: &Event,
    ) -> Option<()> {
        let code = event.error_code.map_or(0, |code| code & CODE_MASK);
        let is_among =
            |codes: &[RangeInclusive<i64>]| codes.iter().any(|codes| codes.contains(&code));
        let reason = event.reason.clone().unwrap_or_else(|| format!("error code {code}"));
        warn!(machine = app.machine_id, version = app.version, code, reason, "an update failed");
        if is_among(&CHECK_CODES) {
            return Some(());
        }
        let is_of_version = is_among(&VERSION_CODES);
        self.learn(
            app,
            known,
            if is_of_version { Outcome::Failed(&reason) } else { Outcome::Declined },
        )
        .await?;
        // A machine that refuses a version which has failed there repeats no news.
        if is_of_version || known.stage != Stage::Failed {
            self.change(app, |draft| draft.set(Stage::Failed, &reason));
        }
        Some(())
    }

    async fn learn(&self, app: &request::App, known: &Machine, outcome: Outcome<'_>) -> Option<()> {
        let learned =
            self.state.decide(&app.track, self.published.offered.as_deref(), |_, rules| {
                ((), rollout::learn(rules, (&app.machine_id, known), outcome))
            });
        learned.await
    }

    fn change(&self, app: &request::App, how: impl FnOnce(&mut Draft<'_>)) {
        self.state.known().machines.change(&app.machine_id, self.now, |draft| {
            draft.machine.group = draft.text(&app.track);
            draft.machine.version = draft.text(&app.version);
            draft.set_sender(&app.machine_alias, self.address);
            how(draft);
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
