//! Tells a webhook of the problems that last, and calls a second URL while there are none.
//!
//! ```text
//!   one member, by a lease:  observer ─▶ table ─▶ alerts, kept in the store ─┬─▶ message ─▶ webhook
//!   each member:             its lease fails ───▶ alerts, kept in a file ────┘
//! ```
//! A message counts as told only after its delivery, so each is sent at least once.

mod alerts;
mod message;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::names::Names;
use crate::notifier::alerts::{Alerts, News, Present};
use crate::observer::{Observer, Pace};
use crate::promises::{Promise, Row};
use crate::standing::STORE_COMMAND;
use crate::table::Table;
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::durable_file::{self, Attributes};
use base::exit::chain;
use base::http::client::{HttpClient, Request};
use base::tasks::Tasks;
use cluster::webhook::{self, LEADER, STATE, TEST, Test, Webhook};
use fleet::daemon::api::inventory::Inventory;
use rpc::document;
use rpc::keys::{Expect, KeysFailure, Write};
use rpc::lease::Lease;
use rpc::mirror::Values;
use rpc::wire::report::sentence;
use rpc::wire::settings::Settings;
use update::cli::locksmith::ClusterAccess;

const INTERVAL: Duration = Duration::from_secs(5);
/// TTL of the lease, and of the answer to a test.
const LEASE: Duration = Duration::from_secs(45);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
const HEARTBEAT_INTERVAL: Duration = Duration::from_mins(1);

/// Seconds for which a problem has to last, and the same while a machine reboots for an update.
const LASTING: u64 = 120;
const LASTING_IN_A_REBOOT: u64 = 600;

#[derive(Debug)]
pub(crate) struct Notifier {
    /// Id of this machine.
    pub(crate) id: String,
    pub(crate) cluster: String,
    pub(crate) access: Arc<ClusterAccess>,
    pub(crate) http: HttpClient,
    pub(crate) webhook: Option<Webhook>,
    pub(crate) heartbeat: Option<Webhook>,
    /// File with the alerts of this member itself.
    pub(crate) file: PathBuf,
}

/// State of the member that has the lease.
struct Term {
    observer: Observer,
    alerts: Alerts,
    /// Value in the store.
    saved: String,
    beaten_at: Option<Instant>,
}

impl Notifier {
    pub(crate) async fn run(&self) -> ! {
        let lease = Lease {
            keys: &*self.access.keys,
            path: LEADER,
            holder: &self.id,
            ttl: LEASE,
            interval: INTERVAL,
            timeout: STORE_TIMEOUT,
        };
        // Each attempt at the lease begins a round.
        let (attempts, has_quorum) = watch::channel(false);
        let work = || async {
            let Err(failure) = self.lead(attempts.subscribe()).await;
            tracing::warn!(%failure, "cannot use the store");
        };
        tokio::select! {
            biased;
            never = lease.lead(work, |has_quorum| _ = attempts.send_replace(has_quorum)) => never,
            never = self.watch_quorum(has_quorum) => never,
        }
    }

    /// Keeps the alerts of this member itself.
    async fn watch_quorum(&self, mut has_quorum: watch::Receiver<bool>) -> ! {
        let mut saved = std::fs::read_to_string(&self.file).unwrap_or_default();
        let mut own: Alerts = serde_json::from_str(&saved).unwrap_or_default();
        loop {
            has_quorum.changed().await.expect("`run` keeps the sender");
            let mut store = Row::seen(Promise::Store, "", SystemClock.now());
            if !*has_quorum.borrow() {
                store.problem("a member reaches no quorum of the store", STORE_COMMAND);
            }

            let table = Table::new(vec![store], &Names::default());
            own.look(Present::of(&table), SystemClock.now().as_secs(), LASTING);
            self.tell(&mut own).await;
            let text = serde_json::json!(own).to_string();
            if text != saved
                && durable_file::replace(&self.file, text.as_bytes(), Attributes::mode(0o600))
                    .is_ok()
            {
                saved = text;
            }
        }
    }

    /// Runs a round after each renewal of the lease.
    async fn lead(&self, mut has_quorum: watch::Receiver<bool>) -> Result<!, KeysFailure> {
        let (saved, _) = document::read(&*self.access.keys, STATE).await?.unwrap_or_default();
        let (alerts, tasks) = (serde_json::from_str(&saved).unwrap_or_default(), Tasks::default());
        let _stops = tasks.stopping().drop_guard();
        let observer = Observer::begin(&self.access, Pace::CALM, &tasks);
        let mut term = Term { observer, alerts, saved, beaten_at: None };
        loop {
            tokio::select! {
                biased;
                Ok(()) = has_quorum.changed() => {}
                () = term.observer.changed() => continue,
            }
            let is_renewed = *has_quorum.borrow();
            if is_renewed && let Err(failure) = self.round(&mut term).await {
                tracing::warn!(%failure, "cannot use the store");
            }
        }
    }

    async fn round(&self, term: &mut Term) -> Result<(), KeysFailure> {
        let Term { observer, alerts, saved, beaten_at } = term;

        // An unknown state ends no problem.
        let (findings, now) = (&observer.findings, SystemClock.now());
        if findings.is_complete() && findings.read_at(now).is_ok() {
            let mut table = findings.table(&Inventory::of(&findings.cluster), now);
            table.rows.retain(|row| row.promise != Promise::Notify);
            let reboots = findings.reboots().next().is_some();
            alerts.look(
                Present::of(&table),
                now.as_secs(),
                if reboots { LASTING_IN_A_REBOOT } else { LASTING },
            );
            if findings.outdated.is_listed {
                alerts.note(&findings.image_updates());
            }
            self.tell(alerts).await;

            let is_due = alerts.is_well(now.as_secs())
                && beaten_at.is_none_or(|it| it.elapsed() >= HEARTBEAT_INTERVAL);
            if let Some(hook) = self.heartbeat.as_ref().filter(|_| is_due) {
                *beaten_at = Some(Instant::now());
                self.call(hook, message::heartbeat(hook), alerts).await;
            }
        }
        if findings.notifications.by_path.contains_key(TEST) {
            self.test(alerts).await?;
        }

        alerts.failures.retain(|label, _| self.hooks().any(|hook| self.label(hook) == *label));
        let text = serde_json::json!(alerts).to_string();
        if text != *saved {
            self.access.keys.put(STATE, Write::set(&text)).await?;
            *saved = text;
        }
        Ok(())
    }

    fn hooks(&self) -> impl Iterator<Item = &Webhook> {
        self.webhook.iter().chain(&self.heartbeat)
    }

    fn label(&self, hook: &Webhook) -> String {
        let kind = if self.webhook.as_ref() == Some(hook) { "webhook" } else { "heartbeat" };
        format!("the {kind} at {}", hook.host())
    }

    async fn tell(&self, alerts: &mut Alerts) {
        let Some(news) = alerts.news(SystemClock.now().as_secs()) else { return };
        let failure = match &self.webhook {
            Some(hook) => {
                self.call(hook, message::request(hook, &self.cluster, &news), alerts).await
            }
            None => None,
        };
        if failure.is_none() {
            tracing::info!(begun = news.begun.len(), ended = news.ended.len(), "problems told");
            alerts.delivered(&news);
        }
    }

    /// Answers `corebox cluster notify`.
    async fn test(&self, alerts: &mut Alerts) -> Result<(), KeysFailure> {
        let (text, index) = document::read(&*self.access.keys, TEST).await?.unwrap_or_default();
        if serde_json::from_str::<Test>(&text).ok() != Some(Test::default()) {
            return Ok(());
        }

        let message = self
            .webhook
            .iter()
            .map(|it| (it, message::request(it, &self.cluster, &News::default())));
        let beat = self.heartbeat.iter().map(|it| (it, message::heartbeat(it)));
        let mut results = Vec::new();
        for (hook, request) in message.chain(beat).collect::<Vec<_>>() {
            results.push((self.label(hook), self.call(hook, request, alerts).await));
        }

        let answer = Write::json(&Test { results: Some(results) });
        self.access
            .keys
            .put(TEST, answer.with_ttl(LEASE).expecting(Expect::Index(index)))
            .await
            .map(drop)
    }

    /// Returns and records the reason of a failure. No error has more of the URL than its host.
    async fn call(&self, hook: &Webhook, request: Request, alerts: &mut Alerts) -> Option<String> {
        let login =
            |(user, password): &(String, String)| self.http.clone().with_user(user, password);
        let http = hook.login.as_ref().map_or_else(|| self.http.clone(), login);
        let why = match http.open(&hook.url.origin, request.within(CALL_TIMEOUT)).await {
            Ok(response) if response.status.is_success() => {
                alerts.failures.remove(&self.label(hook));
                return None;
            }
            Ok(response) => format!("it answers {}", response.status),
            Err(error) => chain(&error),
        };

        tracing::warn!(host = hook.host(), why, "call of a URL has failed");
        alerts.failures.insert(self.label(hook), why.clone());
        Some(why)
    }
}

/// Returns the state of the notifications themselves, if a URL is set.
pub(crate) fn row(settings: &Settings, keys: &Values, read_at: Timestamp) -> Option<Row> {
    let hosts =
        webhook::SETTINGS.iter().filter_map(|(key, _)| Some(sentence(&settings.get(key)?.host)));
    let hosts: Vec<_> = hosts.filter(|host| !host.is_empty()).collect();
    let mut row = Row::seen(Promise::Notify, format!("calls {}", hosts.join(" and ")), read_at);

    if !keys.by_path.contains_key(LEADER) {
        row.problem("no member sends notifications", "corebox cluster notify");
    }
    let alerts =
        keys.by_path.get(STATE).map(|text| serde_json::from_str::<Alerts>(text)).transpose();
    if alerts.is_err() {
        row.doubt("the results of the last calls cannot be read", "corebox cluster notify");
    }
    for (label, why) in alerts.ok().flatten().unwrap_or_default().failures {
        row.problem(
            sentence(&format!("the call of {label} fails: {why}")),
            "corebox cluster notify",
        );
    }
    (!hosts.is_empty()).then_some(row)
}
