//! Updates of a whole cluster: what its machines report, and the orders for them.
//!
//! ```text
//!   start, pause ─▶ settings ─▶ each trust agent ─▶ its update engine ─▶ its report ─▶ Overview
//! ```
//! Only the machines read the feed, since they have its key.

use std::time::Duration;

use serde::Serialize;

use crate::error::{Result, invalid};
use crate::machines::{self, Machine, Standing, printable};
use crate::settings::{self, some_of};
use crate::store::Store;
use base::cli::output::Output;
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::wait;
use rpc::wire::report::{UpdateOffer, UpdatePhase, UpdateState, sentence};
use rpc::wire::settings::{Settings, UPDATE_START, UPDATES_PAUSED, URGENT_UPDATE, Urgency};
use update::wire::rollout::is_older;

/// Time for the machines to ask their server, with its retries.
const ANSWER_TIMEOUT: Duration = Duration::from_mins(2);
/// Time for which `--now` holds, in seconds.
const URGENT_SECONDS: u64 = 6 * 3_600;

/// Machine with its update.
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    id: String,
    pub(crate) name: String,
    /// Its phase, for people.
    pub(crate) state: String,
    /// `None` if it is off, or does not tell.
    pub(crate) update: Option<UpdateState>,
    #[serde(skip)]
    has_secret: bool,
    #[serde(skip)]
    runs: bool,
    /// `true` if it has the present settings.
    #[serde(skip)]
    follows: bool,
}

/// Updates of all machines.
#[derive(Debug)]
pub(crate) struct Overview {
    pub(crate) rows: Vec<Row>,
    is_paused: bool,
    urgency: Urgency,
}

/// Returns a reported state without the characters that could control a terminal.
fn cleaned(mut state: UpdateState) -> UpdateState {
    let offer = state.offer.iter_mut().flat_map(|offer| {
        let changes = offer.changes.iter_mut();
        let changes = changes.flat_map(|it| [&mut it.package, &mut it.from, &mut it.to]);
        changes.chain([&mut offer.version, &mut offer.since])
    });
    for word in offer.chain([&mut state.version, &mut state.target, &mut state.packages_date]) {
        *word = printable(word);
    }
    UpdateState { server: sentence(&state.server), reason: sentence(&state.reason), ..state }
}

fn described(UpdateState { phase, reason, target: version, .. }: &UpdateState) -> String {
    match phase {
        UpdatePhase::NoServer => "has no source of updates".to_owned(),
        UpdatePhase::Checking => "checking".to_owned(),
        UpdatePhase::UpToDate => "up to date".to_owned(),
        UpdatePhase::Paused => "paused".to_owned(),
        UpdatePhase::Installing => format!("installing {version}"),
        UpdatePhase::AwaitsReboot if reason.is_empty() => format!("{version} awaits its reboot"),
        UpdatePhase::AwaitsReboot => format!("{version} awaits its reboot; {reason}"),
        UpdatePhase::Failed => format!("failed: {reason}"),
        UpdatePhase::Unknown => "has not checked yet".to_owned(),
    }
}

impl Overview {
    pub(crate) async fn read(store: &Store) -> Result<Self> {
        Ok(Self::of(machines::list(store).await?, &store.settings().await?))
    }

    fn of(mut machines: Vec<Machine>, settings: &Settings) -> Self {
        machines.retain(|machine| machine.standing != Standing::Revoked);
        let is_running = machines::is_running(&machines);

        let row = |machine: Machine| {
            let (name, runs) = (machine.name(), is_running(&machine));
            let has_secret = machine.standing == Standing::Secret;
            let reported = machine.state.filter(|_| runs && !machine.has_stale_report);
            let digest = settings.for_machine(has_secret).digest();
            let follows = reported.as_ref().is_some_and(|it| it.settings == digest);
            let state = match &reported {
                _ if !runs => "off",
                None => "unknown: its trust agent has not reported",
                Some(_) => "its update engine does not run",
            };
            let update = reported.and_then(|it| it.update).map(cleaned);
            let state = update.as_ref().map_or_else(|| state.to_owned(), described);
            Row { id: machine.id, name, state, update, has_secret, runs, follows }
        };
        let mut rows: Vec<_> = machines.into_iter().map(row).collect();
        rows.sort_by(|one, other| one.name.cmp(&other.name));
        let urgency = settings.get(&URGENT_UPDATE).unwrap_or_default();
        Self { rows, is_paused: settings.get(&UPDATES_PAUSED) == Some(true), urgency }
    }

    /// Returns the version that machines are on their way to. After a rollback it is not the offered one.
    fn target(&self) -> Option<&str> {
        let mut rows: Vec<_> = self.rows.iter().collect();
        rows.sort_by_key(|row| !row.has_secret);
        rows.into_iter()
            .filter_map(|row| Some(&*row.update.as_ref()?.target))
            .find(|it| !it.is_empty())
    }

    /// Returns the latest offer, with its longest list of changes. A worker's counts only if no other machine has one.
    pub(crate) fn offer(&self) -> Option<&UpdateOffer> {
        let latest = |has_secret: bool| {
            let rows = self.rows.iter().filter(|row| row.has_secret == has_secret);
            rows.filter_map(|row| row.update.as_ref()?.offer.as_ref()).reduce(|best, offer| {
                let is_longer =
                    offer.version == best.version && is_older(&offer.since, &best.since);
                if is_longer || is_older(&best.version, &offer.version) { offer } else { best }
            })
        };
        latest(true).or_else(|| latest(false))
    }

    pub(crate) fn headline(&self, now: Timestamp) -> String {
        let running = || self.rows.iter().filter(|row| row.runs);
        let all_are = |phases: &[UpdatePhase]| {
            running().all(|row| row.update.as_ref().is_some_and(|it| phases.contains(&it.phase)))
        };
        let mut text = match self.offer() {
            Some(offer) => format!("Version {} is offered.", offer.version),
            None if running().next().is_none() => "No machine reports.".to_owned(),
            None if all_are(&[UpdatePhase::UpToDate]) => "No update is offered.".to_owned(),
            None if all_are(&[UpdatePhase::NoServer]) => {
                "No source of updates is set; `corebox cluster set update-server=URL` sets one."
                    .to_owned()
            }
            None => "No machine knows of an update.".to_owned(),
        };
        text.extend(self.is_paused.then_some(" Updates are paused until `corebox update resume`."));
        text.extend(self.urgency.version_at(now).filter(|_| self.target().is_some()).map(
            |version| {
                let until = Timestamp::from_secs(self.urgency.until).rfc3339();
                format!(" Until {until}, reboots for {version} do not wait for the window.")
            },
        ));
        text
    }

    /// Returns the names of the running machines for which `lacks` holds.
    fn lacking(&self, lacks: impl Fn(&Row) -> bool) -> Vec<String> {
        let rows = self.rows.iter().filter(|row| row.runs && lacks(row));
        rows.map(|row| row.name.clone()).collect()
    }
}

impl Row {
    /// Returns its phase after the start with this number, or `None` if it has no answer yet.
    fn answer(&self, start: u64) -> Option<UpdatePhase> {
        let update = self.update.as_ref()?;
        let has_asked = update.start >= start && update.phase != UpdatePhase::Checking;
        (has_asked || update.phase == UpdatePhase::Installing).then_some(update.phase)
    }
}

/// Ends an earlier `--now`.
fn end_urgency(settings: &mut Settings, now: u64) {
    if settings.get(&URGENT_UPDATE).is_some_and(|urgency| urgency.until > now) {
        settings.set(&URGENT_UPDATE, &Urgency::default(), now);
    }
}

/// Pauses or resumes the updates. It fails unless each running machine follows.
pub(crate) async fn set_paused(store: &Store, is_paused: bool, output: &mut Output) -> Result<()> {
    let edit = |all: &mut Settings, now| {
        if all.get(&UPDATES_PAUSED).unwrap_or_default() != is_paused {
            all.set(&UPDATES_PAUSED, &is_paused, now);
            end_urgency(all, now);
        }
    };
    let changed = settings::change(store, edit).await?;
    let done = if is_paused { "paused" } else { "resumed" };
    store.notify("setting", "updates", &format!("are {done}")).await;
    settings::await_machines(store, &changed, output).await?;

    let others = Overview::read(store).await?.lacking(|row| !row.follows);
    if !others.is_empty() {
        return invalid(format!("updates are not {done} on {}", some_of(&others)));
    }
    let rest =
        if is_paused { " A download that is under way is discarded when it ends." } else { "" };
    output.line(format_args!("Updates are {done}.{rest}"));
    Ok(())
}

/// Lets all machines ask for an update, and waits for their answers. The inner result fails if one gets none.
pub(crate) async fn start(
    store: &Store,
    is_urgent: bool,
    output: &mut Output,
) -> Result<(Overview, Result<()>)> {
    if store.settings().await?.get(&UPDATES_PAUSED) == Some(true) {
        return invalid("updates are paused; `corebox update resume` ends that");
    }
    let edit = |all: &mut Settings, now: u64| {
        let least = all.get(&UPDATE_START).map_or(0, |last| last.saturating_add(1));
        all.set(&UPDATE_START, &now.max(least), now);
        end_urgency(all, now);
    };
    let changed = settings::change(store, edit).await?;
    let number = changed.get(&UPDATE_START).unwrap_or_default();
    output.complain("waiting for the machines to ask for an update");

    let all_answer = |overview: &Overview| {
        overview.lacking(|row| row.update.is_some() && row.answer(number).is_none()).is_empty()
    };
    let mut overview = wait::until(ANSWER_TIMEOUT, || Overview::read(store), all_answer).await?;

    if let Some(version) = overview.target().map(str::to_owned) {
        store.notify("setting", "update", &format!("to {version} is started")).await;
        if is_urgent {
            let urgency = Urgency { version, until: SystemClock.now().as_secs() + URGENT_SECONDS };
            let urgent = settings::change(store, |all, now| all.set(&URGENT_UPDATE, &urgency, now));
            settings::await_machines(store, &urgent.await?, output).await?;
            overview.urgency = urgency;
        }
    }

    let works = |phase| {
        matches!(phase, UpdatePhase::UpToDate | UpdatePhase::Installing | UpdatePhase::AwaitsReboot)
    };
    let others = overview.lacking(|row| !row.answer(number).is_some_and(works));
    if others.is_empty() {
        return Ok((overview, Ok(())));
    }
    Ok((overview, invalid(format!("no update has started on {}", some_of(&others)))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rpc::wire::report::MachineState;

    fn machine(name: &str, phase: UpdatePhase, offer: Option<(&str, &str)>) -> Machine {
        let offer = offer.map(|(since, version)| UpdateOffer {
            since: since.to_owned(),
            version: version.to_owned(),
            ..UpdateOffer::default()
        });
        let update = Some(UpdateState { phase, offer, start: 7, ..UpdateState::default() });
        let state = Some(MachineState { update, ..MachineState::default() });
        Machine { hostname: name.to_owned(), is_present: true, state, ..Machine::default() }
    }

    fn overview(machines: &[&Machine]) -> Overview {
        Overview::of(machines.iter().copied().cloned().collect(), &Settings::default())
    }

    #[test]
    fn offer_is_the_latest_one_of_a_member() {
        let of = |offer| machine("a", UpdatePhase::Installing, Some(offer));
        let worker = Machine { standing: Standing::Worker, ..of(("", "9.0.0\x1b")) };
        let [old, short, long] =
            [("1.0.0", "2.0.0"), ("2.0.0", "3.0.0"), ("1.0.0", "3.0.0")].map(of);

        let offer = overview(&[&worker, &old, &short, &long, &short]).offer().cloned().unwrap();
        assert_eq!([offer.since, offer.version], ["1.0.0", "3.0.0"]);
        assert_eq!(overview(&[&worker]).headline(Timestamp::EPOCH), "Version 9.0.0 is offered.");
    }

    #[test]
    fn machine_that_does_not_tell_is_not_up_to_date() {
        let current = machine("a", UpdatePhase::UpToDate, None);
        let off = Machine { is_present: false, ..machine("b", UpdatePhase::Failed, None) };
        let old = Machine { has_stale_report: true, ..current.clone() };
        assert_eq!(overview(&[&current, &off]).headline(Timestamp::EPOCH), "No update is offered.");

        let mixed = overview(&[&current, &old]);
        assert_eq!(mixed.headline(Timestamp::EPOCH), "No machine knows of an update.");
        assert_eq!(mixed.lacking(|row| !row.follows).len(), 1);
        assert_eq!(
            [7, 8].map(|start| mixed.rows[0].answer(start)),
            [Some(UpdatePhase::UpToDate), None]
        );
    }
}
