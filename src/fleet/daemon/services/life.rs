//! Follows the state of one unit in systemd, and tells a failure from the end of its work.

use std::time::Duration;

use futures_util::StreamExt as _;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::daemon::agent::reasons::shortened;
use crate::daemon::services::health::Seen;
use base::systemd::{Change, Changes, Systemd, UnitName, Verb};
use fleet_api::wire::service::CleanExit;
use fleet_api::wire::{ServiceOptions, UnitFile};

/// Time for which a unit counts as active while systemd signals no change.
const ACTIVE_TIME: Duration = Duration::from_secs(30);

/// The agent's facts about a launched unit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Launch {
    /// `true` if clients should not find it.
    pub is_hidden: bool,
    /// `true` if its start has ended with success.
    pub has_started: bool,
    /// Why systemd did not start it.
    pub error: Option<String>,
}

/// One unit, as systemd and the agent see it.
pub(super) struct Life<'a> {
    systemd: &'a dyn Systemd,
    name: &'a UnitName,
    options: &'a ServiceOptions,
    /// Units whose stop also stops this one.
    required: Vec<UnitName>,
    launch: watch::Receiver<Launch>,
    changes: Option<Changes>,
    /// `true` if it has run since its last failure. `None` while only the agent's start tells that.
    has_run: Option<bool>,
    is_done: bool,
    /// Time at which it was seen active, unless it may have changed since.
    active_at: Option<Instant>,
    /// Number of the starts that were seen, and the time of the last one until it has ended.
    pub(super) starts: u32,
    pub(super) started_at: Option<Instant>,
}

impl<'a> Life<'a> {
    pub(super) fn new(
        systemd: &'a dyn Systemd,
        name: &'a UnitName,
        file: &UnitFile,
        options: &'a ServiceOptions,
        launch: watch::Receiver<Launch>,
    ) -> Self {
        let required = file.values("Unit", "Requires").flat_map(str::split_whitespace);
        let required = required.filter_map(|name| UnitName::parse(name).ok()).collect();
        Self {
            systemd,
            name,
            options,
            required,
            launch,
            changes: None,
            has_run: None,
            is_done: false,
            active_at: None,
            starts: 0,
            started_at: None,
        }
    }

    /// Restarts the unit, also after systemd has given up.
    pub(super) async fn restart(&mut self) {
        (self.has_run, self.active_at, self.started_at) = (Some(false), None, None);
        self.systemd.reset_failed(self.name).await.ok();
        self.has_run = Some(self.systemd.run(Verb::Restart, self.name).await.is_ok());
    }

    /// Like [`Self::trouble`], without a question to systemd for a unit that has stayed active.
    pub(super) async fn trouble_unless_known(&mut self) -> Option<Seen> {
        if self.active_at.is_some_and(|at| at.elapsed() < ACTIVE_TIME) {
            return None;
        }
        self.trouble().await
    }

    /// Returns why the unit is not active, or the state of a job. If systemd does not answer, the check alone decides.
    pub(super) async fn trouble(&mut self) -> Option<Seen> {
        self.active_at = None;
        if self.changes.is_none() {
            self.changes = self.systemd.changes().await.ok();
        }

        let is_job = self.options.is_job;
        let launch = self.launch.borrow_and_update().clone();
        let states = self.systemd.states(std::slice::from_ref(self.name)).await;
        let Some(state) = states.ok().and_then(|mut states| states.remove(self.name)) else {
            return is_job.then_some(Seen::Starting);
        };

        // A unit is also inactive after a restart that a dependency has prevented.
        let has_failed = state.active == "failed" || state.sub.starts_with("auto-restart");
        if has_failed || matches!(&*state.active, "active" | "deactivating") {
            self.has_run = Some(!has_failed);
        }
        if has_failed || matches!(&*state.active, "inactive" | "deactivating") {
            self.started_at = None;
        } else if self.started_at.is_none() {
            (self.starts, self.started_at) = (self.starts + 1, Some(Instant::now()));
        }
        let may_end = self.options.clean_exit == CleanExit::Completes
            && self.has_run.unwrap_or(launch.has_started);

        // A server also exits with 0 if it is stopped along with Docker.
        let has_ended = may_end && state.active == "inactive";
        self.is_done = has_ended && (self.is_done || self.has_requirements().await);
        if has_ended && !self.is_done {
            self.has_run = Some(false);
        }

        Some(match (&*state.active, launch.error) {
            ("deactivating", _) if may_end => Seen::Ending,
            ("inactive", _) if self.is_done => Seen::Done,
            ("active", _) if is_job && state.sub == "exited" => Seen::Done,
            ("inactive", None) if is_job && launch.has_started => Seen::Done,
            ("active" | "reloading" | "refreshing", _) => {
                self.active_at = (!is_job && self.changes.is_some()).then(Instant::now);
                return is_job.then_some(Seen::Starting);
            }
            _ if has_failed => {
                Seen::Down(self.failure().await.unwrap_or_else(|| "it has ended".to_owned()))
            }
            // systemd knows the exit code while `ExecStopPost=` still runs.
            ("deactivating", _) => self.failure().await.map_or(Seen::Starting, Seen::Down),
            ("inactive", Some(error)) => Seen::Down(shortened(error)),
            ("inactive", None) if launch.has_started => Seen::Down("it has ended".to_owned()),
            _ => Seen::Starting,
        })
    }

    async fn failure(&mut self) -> Option<String> {
        let failure = self.systemd.failure(self.name).await.ok()??;
        Some(shortened(failure.to_string()))
    }

    /// Returns `false` if systemd says that a required unit is not active.
    async fn has_requirements(&mut self) -> bool {
        if self.required.is_empty() {
            return true;
        }
        let states = self.systemd.states(&self.required).await.unwrap_or_default();
        states.values().all(|state| matches!(&*state.active, "active" | "reloading"))
    }

    /// Waits until the unit is not active.
    pub(super) async fn next_trouble(&mut self) -> Seen {
        loop {
            self.changed().await;
            if let Some(seen) = self.trouble().await {
                return seen;
            }
        }
    }

    /// Waits until the unit may have changed.
    pub(super) async fn changed(&mut self) {
        let Self { name, launch, changes, .. } = self;
        let in_systemd = async {
            let Some(stream) = changes else { return std::future::pending().await };
            loop {
                match stream.next().await {
                    Some(Change::Unit(other)) if other != name.as_str() => {}
                    Some(_) => return,
                    None => return *changes = None,
                }
            }
        };
        tokio::select! {
            biased;
            () = in_systemd => {}
            Ok(()) = launch.changed() => {}
        }
        self.active_at = None;
    }
}
