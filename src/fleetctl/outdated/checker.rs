//! Asks the registries once a day, and deploys the new images of the services that want that. It works on fleet's leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use http::StatusCode;
use tokio::time::{Instant, sleep, timeout};

use crate::connect::Connections;
use crate::data::backups::now;
use crate::outdated::{CheckError, edit, read};
use crate::session::Session;
use crate::shell::Shells;
use base::cli::output::Output;
use base::clock::Timestamp;
use base::docker::image_name::registry_of;
use base::docker::{Docker, DockerError};
use base::exit::chain;
use base::host::{Linux, time_zone};
use base::tasks::Tasks;
use fleet_api::wire::image::digest_of;
use fleet_api::wire::login;
use fleet_api::wire::names::short_name;
use fleet_api::wire::outdated::{ImageUpdate, OUTDATED, Outdated};
use fleet_api::wire::registry::{DRAIN, DRAIN_FOR_RESTART};
use rpc::keys::Keys;
use rpc::wire::report::{Report, sentence};
use rpc::wire::settings::{
    Notice, REBOOT_WINDOW, RebootWindow, SETTINGS, Settings, UPDATES_PAUSED,
};
use rpc::wire::trust::REPORTS;
use rpc::{document, mirror};
use stacks::cluster::{Cluster, Vault, is_leader};
use stacks::updates::Tagged;
use update::wire::reboot_windows::Windows;

/// Seconds between two checks, and the time before the first one. A new stack has the latest images.
const CHECK_SECONDS: u64 = 24 * 3_600;
const FIRST_DELAY: Duration = Duration::from_hours(1);
/// Longest and shortest time between two rounds.
const INTERVAL: Duration = Duration::from_mins(1);
const PAUSE: Duration = Duration::from_secs(2);
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Seconds before an update is tried again that has ended before its release, as after a failed backup.
const RETRY_SECONDS: u64 = 6 * 3_600;
/// Digests that are remembered for each service.
const TRIED_MAX: usize = 10;
const AUTHOR: &str = "auto-update";

/// The digits of each tag's digest, or the reason why they are unknown.
type Digests = BTreeMap<String, Result<String, String>>;

#[derive(Debug)]
pub(crate) struct Checker {
    pub(crate) cluster: Cluster,
    pub(crate) vault: Vault,
    pub(crate) docker: Docker,
    /// Id of this machine.
    pub(crate) machine: String,
}

impl Checker {
    pub(crate) fn local(vault: Vault, machine: String) -> Self {
        let cluster = Cluster { fleet: stacks::cluster::local_fleet(), vault: Some(vault.clone()) };
        Self { cluster, vault, docker: Docker::local(REGISTRY_TIMEOUT), machine }
    }

    pub(crate) async fn run(self, tasks: &Tasks) -> ! {
        let began = Instant::now();
        let mut changes = mirror::follow(self.vault.keys.clone(), OUTDATED, tasks);
        loop {
            timeout(INTERVAL, changes.recv_many(&mut Vec::new(), usize::MAX)).await.ok();
            if let Err(error) = Box::pin(self.round(began.elapsed() >= FIRST_DELAY)).await {
                tracing::warn!(why = chain(&error), "images not checked");
            }
            sleep(PAUSE).await;
        }
    }

    async fn round(&self, may_begin: bool) -> Result<(), CheckError> {
        let keys = &*self.vault.keys;
        if !is_leader(keys, &self.machine).await? {
            return Ok(());
        }

        let record = read(keys).await?;
        let is_due = now().abs_diff(record.checked_at) >= CHECK_SECONDS;
        if record.is_asked || (is_due && (may_begin || record.checked_at > 0)) {
            let tagged = self.cluster.tagged().await?;
            let digests = self.digests(&tagged).await;
            return edit(keys, |record| take_in(record, &tagged, &digests, now())).await;
        }
        if record.updates.is_empty() || !self.may_update().await? {
            return Ok(());
        }

        // One stack in each round, so that a closing window stops the others.
        let tagged = self.cluster.tagged().await?;
        match due(&record, &tagged, now()).pop_first() {
            Some((stack, digests)) => self.update(&stack, &digests).await,
            None => Ok(()),
        }
    }

    /// A registry that fails or limits its rate gets no further question.
    async fn digests(&self, tagged: &[Tagged]) -> Digests {
        let (mut digests, mut failing) = (Digests::new(), BTreeMap::<String, String>::new());
        for tag in tagged.iter().map(|it| &it.tag).collect::<BTreeSet<_>>() {
            let registry = registry_of(tag);
            if let Some(why) = failing.get(&registry) {
                digests.insert(tag.clone(), Err(why.clone()));
                continue;
            }

            let secret = self.vault.keys.secret(&login::secret_name(&registry)).await;
            let login = secret.ok().and_then(|value| login::header(&value));
            let digest = self.docker.digest_in_registry(tag, login).await.map_err(|error| {
                let why = sentence(&chain(&error));
                failing.extend((!is_about_image(&error)).then(|| (registry, why.clone())));
                why
            });
            let digits = |digest: String| {
                let digits = digest_of(&format!("image@{digest}")).map(str::to_owned);
                digits.ok_or_else(|| "its digest is not one of SHA-256".to_owned())
            };
            digests.insert(tag.clone(), digest.and_then(digits));
        }
        digests
    }

    /// Returns `true` within the reboot window, unless updates are paused or a machine reboots.
    async fn may_update(&self) -> Result<bool, CheckError> {
        let keys: &dyn Keys = &*self.vault.keys;
        let settings: Settings =
            document::get::<_, CheckError>(keys, SETTINGS).await?.unwrap_or_default().0;
        let report =
            document::parsed::<Report>(keys, &format!("{REPORTS}/{}", self.machine)).await?;
        let of_config = || {
            let configured = report?.state?.configured?;
            Some(
                configured
                    .get(REBOOT_WINDOW.name)
                    .map_or_default(|text| RebootWindow::from_text(text)),
            )
        };

        let is_open = |RebootWindow { start, length, zone }| {
            let windows =
                Windows::parse(&start, &length, time_zone::read(&Linux::default(), &zone).ok()?);
            let time = Timestamp::from_secs(now());
            Some(windows.ok()?.next(time).is_none_or(|window| window.contains(time)))
        };
        if settings.get(&UPDATES_PAUSED) == Some(true)
            || settings.get(&REBOOT_WINDOW).or_else(of_config).and_then(is_open) != Some(true)
        {
            return Ok(false);
        }

        let machines = self.cluster.machines().await?;
        let mut drains = machines.iter().filter_map(|machine| machine.metadata.get(DRAIN));
        Ok(!drains.any(|why| why.starts_with(DRAIN_FOR_RESTART)))
    }

    async fn update(
        &self,
        stack: &str,
        digests: &BTreeMap<String, String>,
    ) -> Result<(), CheckError> {
        let keys = &*self.vault.keys;
        let client = self.cluster.fleet.clone().with_author(AUTHOR.to_owned());
        let (output, kept) = Output::kept();
        let connections =
            Connections { client, shells: Shells::default(), vault: Some(self.vault.clone()) };

        // Whatever happens to this machine after the commit, no other one repeats it.
        let remember = edit(keys, |record| {
            for (unit, digits) in digests {
                let tried = record.tried.entry(unit.clone()).or_default();
                tried.insert(0, digits.clone());
                tried.truncate(TRIED_MAX);
            }
        });
        let remember = async { remember.await.map_err(|error| chain(&error)) };
        let mut session = Session::new(connections, output);
        if Box::pin(session.update_stack(stack, digests, remember)).await.is_ok() {
            tracing::info!(stack, "new images deployed");
            return Ok(());
        }

        let why = sentence(
            &session.refusal.map_or_else(|| reason(&kept.err()), |it| format!("it {}", it.text)),
        );
        for unit in digests.keys() {
            let notice = Notice::new(
                "service",
                short_name(unit),
                format!("has not got its new image: {why}"),
            );
            document::post(keys, &Notice { is_warning: true, ..notice }).await?;
        }
        edit(keys, |record| {
            for (_, update) in
                record.updates.iter_mut().filter(|(unit, _)| digests.contains_key(*unit))
            {
                (update.failure, update.failed_at) = (why.clone(), now());
            }
        })
        .await
    }
}

/// Returns the cause in what a command has complained of. The lines of a log may have secrets.
fn reason(complaints: &str) -> String {
    let is_cause =
        |line: &&str| !["  |", "hint:", "Last lines"].iter().any(|start| line.starts_with(start));
    let causes: Vec<_> = complaints.lines().filter(is_cause).collect();
    let of_release = causes.iter().find(|line| line.starts_with("Release "));
    of_release.map_or_else(|| causes.join("; "), ToString::to_string)
}

/// Returns `true` if the other images of the registry may fare better. Docker passes some refusals on as its own errors.
fn is_about_image(error: &DockerError) -> bool {
    let DockerError::Refused { status, message } = error else { return false };
    let has = |words: &[&str]| words.iter().any(|word| message.contains(word));
    !has(&["toomanyrequests", "429"])
        && (matches!(
            *status,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND
        ) || has(&[
            "manifest unknown",
            "not found",
            "denied",
            "unauthorized",
            "auth credentials",
        ]))
}

/// Records the result of a check at a Unix time. A tag without an answer keeps what was known.
fn take_in(record: &mut Outdated, tagged: &[Tagged], digests: &Digests, now: u64) {
    let update = |Tagged { unit, tag, pin, .. }: &Tagged| {
        let known = record.of(unit, Some(pin));
        let update = match digests.get(tag)? {
            Ok(latest) if pin.has(latest) => return None,
            Ok(latest) if known.is_none_or(|known| known.latest != *latest) => ImageUpdate {
                tag: tag.clone(),
                running: digest_of(&pin.reference)?.to_owned(),
                latest: latest.clone(),
                since: now,
                ..ImageUpdate::default()
            },
            Ok(_) | Err(_) => known?.clone(),
        };
        Some((unit.clone(), update))
    };
    record.updates = tagged.iter().filter_map(update).collect();

    let failures = digests.iter().filter_map(|(tag, it)| Some((tag.clone(), it.clone().err()?)));
    record.failures = failures.collect();
    record.tried.retain(|unit, _| tagged.iter().any(|it| it.unit == *unit));
    (record.checked_at, record.is_asked) = (now, false);
}

/// Returns the digests to deploy at a Unix time, by stack and unit.
fn due(
    record: &Outdated,
    tagged: &[Tagged],
    now: u64,
) -> BTreeMap<String, BTreeMap<String, String>> {
    let mut stacks = BTreeMap::<_, BTreeMap<_, _>>::new();
    for Tagged { unit, stack, pin, .. } in tagged.iter().filter(|it| it.updates_itself) {
        if let Some(ImageUpdate { latest, failed_at, .. }) = record.of(unit, Some(pin))
            && !record.has_tried(unit, latest)
            && now.abs_diff(*failed_at) >= RETRY_SECONDS
        {
            stacks.entry(stack.clone()).or_default().insert(unit.clone(), latest.clone());
        }
    }
    stacks
}

#[cfg(test)]
mod tests {
    use super::*;
    use fleet_api::wire::image::Pin;

    const NOW: u64 = 1_000_000;

    fn web(running: &str) -> [Tagged; 1] {
        let pin = Pin { reference: format!("web@sha256:{}", running.repeat(64)), ..Pin::default() };
        let [unit, stack, tag] = ["web.shop@.service", "shop", "web:1"].map(str::to_owned);
        [Tagged { unit, stack, tag, pin, updates_itself: true }]
    }

    fn check(record: &mut Outdated, running: &str, latest: Result<&str, &str>) -> bool {
        let digest = latest.map(|digit| digit.repeat(64)).map_err(str::to_owned);
        take_in(record, &web(running), &[("web:1".to_owned(), digest)].into(), NOW);
        !due(record, &web(running), NOW).is_empty()
    }

    #[test]
    fn each_new_digest_is_due_once_and_a_failed_check_forgets_none() {
        let record = &mut Outdated::default();
        assert!(!check(record, "a", Ok("a")) && record.updates.is_empty());
        assert!(check(record, "a", Ok("b")));
        assert!(check(record, "a", Err("toomanyrequests")) && record.failures.len() == 1);
        // A deploy by hand has overtaken it.
        assert!(due(record, &web("c"), NOW).is_empty());

        // It has failed, or its owner has rolled it back.
        record.tried.insert(web("a")[0].unit.clone(), vec!["b".repeat(64)]);
        assert!(!check(record, "a", Ok("b")) && record.updates.len() == 1);
        assert!(check(record, "a", Ok("c")));
    }

    #[test]
    fn only_a_refusal_of_one_image_lets_the_questions_go_on() {
        let goes_on = |status: u16, message: &str| {
            is_about_image(&DockerError::Refused {
                status: status.try_into().unwrap(),
                message: message.into(),
            })
        };
        assert!(goes_on(404, "") && goes_on(500, "manifest unknown"));
        assert!(!goes_on(500, "toomanyrequests: denied") && !goes_on(500, "dial tcp: i/o timeout"));
    }
}
