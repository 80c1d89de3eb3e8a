//! Decides which problems are told, and when. Pure.
//!
//! ```text
//!   new ─ lasts ─▶ due ─ delivered ─▶ told ─ gone for a minute, and that is delivered ─▶ forgotten
//! ```
//! A problem is gone only while its promise has all its evidence. A lack of evidence that lasts is told like a problem.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::promises::{Problem, Promise};
use crate::table::Table;
use base::sha256::Sha256;
use fleet_api::wire::names::short_name;
use fleet_api::wire::outdated::ImageUpdate;
use rpc::wire::report::sentence;

/// Seconds for which a problem has to be gone. A crash loop is one problem.
const GONE_SECONDS: u64 = 60;
/// Least seconds between two messages, and between two attempts.
const PAUSE_SECONDS: u64 = 60;
/// Seconds for which a promise has to lack evidence.
const UNKNOWN_SECONDS: u64 = 600;
/// Most problems at a time. They are one value of the store.
const ALERTS_MAX: usize = 200;

/// Promises whose problems have their subject before a colon, and a reason that may change behind it.
const WITH_REASONS: [Promise; 4] =
    [Promise::Store, Promise::Services, Promise::Backup, Promise::Https];
const UNITS: [&str; 5] = ["seconds", "minutes", "hours", "days", "ago"];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Alert {
    /// It is the same whenever this problem occurs.
    pub(crate) id: String,
    pub(crate) area: String,
    pub(crate) text: String,
    /// Command that tells more.
    pub(crate) command: String,
    /// Command with which the owner accepts it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) accept: Option<String>,
    /// Unix time at which it was first seen.
    pub(crate) since: u64,
    /// `true` for a lack of evidence.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) unknown: bool,
}

/// State of the promises at one moment.
#[derive(Debug, Default)]
pub(crate) struct Present {
    alerts: Vec<Alert>,
    /// Names of the promises that lack some evidence.
    in_doubt: BTreeSet<&'static str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Stage {
    New,
    Due,
    Told,
}

/// News for one message.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct News {
    pub(crate) begun: Vec<Alert>,
    pub(crate) ended: Vec<Alert>,
    /// Things to know that are no problem, and have no end.
    pub(crate) notes: Vec<Alert>,
}

/// Problems by their ids. Its JSON lets another member go on.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Alerts {
    problems: BTreeMap<String, (Alert, Stage)>,
    /// Ids of the present notes that are told.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    told_notes: BTreeSet<String>,
    #[serde(skip)]
    notes: Vec<Alert>,
    /// Reason why the last call of a URL has failed, by a label of that.
    pub(crate) failures: BTreeMap<String, String>,
    #[serde(skip)]
    seen_at: BTreeMap<String, u64>,
    #[serde(skip)]
    tried_at: u64,
}

impl Present {
    pub(crate) fn of(table: &Table) -> Self {
        let problems = table.problems().into_iter();
        let alerts = problems.map(|(promise, problem)| Alert::of(promise, problem)).collect();
        let mut present = Self { alerts, ..Self::default() };

        for row in table.rows.iter().filter(|row| row.is_in_doubt()) {
            present.in_doubt.insert(row.promise.name());
            // The reasons may change while it lasts, so they are no part of the id.
            present.alerts.extend(row.doubts.first().map(|doubt| Alert {
                text: sentence(&format!("{} is unknown: {}", row.promise, doubt.text)),
                unknown: true,
                ..Alert::of(row.promise, &Problem::new("unknown", &doubt.command))
            }));
        }
        present
    }
}

impl Alert {
    fn of(promise: Promise, Problem { text, command, accept, .. }: &Problem) -> Self {
        let area = promise.name();
        let subject =
            text.split(": ").next().filter(|_| WITH_REASONS.contains(&promise)).unwrap_or(text);
        // Counts, ages and times change while it lasts. Names and addresses stay.
        let is_steady = |word: &&str| {
            let word = word.trim_end_matches([',', ';', ':']);
            let is_time = word.parse::<jiff::Timestamp>().is_ok();
            word.trim_end_matches('%').parse::<f64>().is_err() && !is_time && !UNITS.contains(&word)
        };
        let words: Vec<_> =
            [area].into_iter().chain(subject.split(' ').filter(is_steady)).collect();

        let id = hex::encode(&Sha256::digest(words.join(" "))[..8]);
        Self {
            id,
            area: area.to_owned(),
            text: sentence(text),
            command: sentence(command),
            accept: accept.as_deref().map(sentence),
            ..Self::default()
        }
    }
}

impl Alerts {
    /// Takes in the present newer images, by the names of their units. Each digest is told once, and so is its failure.
    pub(crate) fn note(&mut self, updates: &BTreeMap<String, ImageUpdate>) {
        let note =
            |(unit, ImageUpdate { tag, latest, since, failure, .. }): (&String, &ImageUpdate)| {
                let name = short_name(unit);
                let text = match &**failure {
                    "" => format!("{name} has a newer image of {tag}"),
                    why => format!("{name} has not got its newer image of {tag}: {why}"),
                };
                let id = Sha256::digest(format!("{unit} {latest} {}", failure.is_empty()));
                Alert {
                    id: hex::encode(&id[..8]),
                    area: "images".to_owned(),
                    text: sentence(&text),
                    command: "corebox outdated --all".to_owned(),
                    since: *since,
                    ..Alert::default()
                }
            };
        self.notes = updates.iter().take(ALERTS_MAX).map(note).collect();
        self.told_notes.retain(|id| self.notes.iter().any(|note| note.id == *id));
    }

    /// Takes in the present problems at a Unix time. One is due after `lasting` seconds.
    pub(crate) fn look(&mut self, present: Present, now: u64, lasting: u64) {
        for (alert, stage) in self.problems.values() {
            if *stage != Stage::New && present.in_doubt.contains(&*alert.area) {
                self.seen_at.insert(alert.id.clone(), now);
            }
        }
        for alert in present.alerts {
            if self.problems.len() < ALERTS_MAX || self.problems.contains_key(&alert.id) {
                self.seen_at.insert(alert.id.clone(), now);
                self.problems
                    .entry(alert.id.clone())
                    .or_insert((Alert { since: now, ..alert }, Stage::New));
            }
        }

        let Self { problems, seen_at, .. } = self;
        problems.retain(|id, (_, stage)| {
            // One that another member has left is not present for that.
            let gone = now.abs_diff(*seen_at.entry(id.clone()).or_insert(now.saturating_sub(1)));
            *stage != Stage::New || gone < GONE_SECONDS
        });
        seen_at.retain(|id, _| problems.contains_key(id));

        // One cause has several effects, and those come a little later.
        let age = |(alert, stage): &(Alert, Stage)| {
            let age = now.abs_diff(alert.since);
            let counts = *stage == Stage::New && (!alert.unknown || age >= UNKNOWN_SECONDS);
            (counts && seen_at[&alert.id] == now).then_some(age)
        };
        if problems.values().any(|it| age(it) >= Some(lasting)) {
            for (_, stage) in problems.values_mut().filter(|it| age(it) >= Some(lasting / 4)) {
                *stage = Stage::Due;
            }
        }
    }

    /// Returns `true` if no problem has lasted, or each of those is gone.
    pub(crate) fn is_well(&self, now: u64) -> bool {
        self.problems
            .values()
            .all(|(alert, stage)| *stage == Stage::New || self.is_gone(alert, now))
    }

    fn is_gone(&self, alert: &Alert, now: u64) -> bool {
        self.seen_at.get(&alert.id).is_some_and(|time| now.abs_diff(*time) >= GONE_SECONDS)
    }

    /// Returns the news, if a message is due. They come again until they are [delivered](Self::delivered).
    pub(crate) fn news(&mut self, now: u64) -> Option<News> {
        let untold = self.notes.iter().filter(|note| !self.told_notes.contains(&note.id));
        let mut news = News { notes: untold.cloned().collect(), ..News::default() };
        for (alert, stage) in self.problems.values() {
            news.begun.extend((*stage == Stage::Due).then(|| alert.clone()));
            news.ended
                .extend((*stage != Stage::New && self.is_gone(alert, now)).then(|| alert.clone()));
        }

        let is_due = news != News::default() && now.abs_diff(self.tried_at) >= PAUSE_SECONDS;
        self.tried_at = if is_due { now } else { self.tried_at };
        is_due.then_some(news)
    }

    pub(crate) fn delivered(&mut self, News { begun, ended, notes }: &News) {
        self.told_notes.extend(notes.iter().map(|note| note.id.clone()));
        for Alert { id, .. } in begun {
            self.problems.entry(id.clone()).and_modify(|(_, stage)| *stage = Stage::Told);
        }
        for Alert { id, .. } in ended {
            self.problems.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::names::Names;
    use crate::promises::{Row, Verdict};
    use base::clock::Timestamp;

    #[test]
    fn newer_image_is_told_once_and_is_no_problem() {
        let mut alerts = Alerts::default();
        let mut told = |now, latest: &str, failure: &str| {
            let update = ImageUpdate {
                latest: latest.into(),
                failure: failure.into(),
                ..ImageUpdate::default()
            };
            alerts.note(&[("web@.service".to_owned(), update)].into());
            assert!(alerts.is_well(now));
            alerts.news(now).inspect(|news| alerts.delivered(news)).is_some()
        };
        let course =
            [(100, "a", ""), (200, "a", ""), (300, "a", "x"), (400, "a", "y"), (500, "b", "")];
        assert_eq!(
            course.map(|(now, latest, why)| told(now, latest, why)),
            [true, false, true, false, true]
        );
    }

    fn alert(area: &str, text: &str) -> Alert {
        Alert::of(Promise::named(area).unwrap(), &Problem::new(text, ""))
    }

    fn only(alerts: Vec<Alert>) -> Present {
        Present { alerts, ..Present::default() }
    }

    /// Returns the time of each delivered message, with its numbers of begun and of ended problems. Another member takes
    /// over after each one.
    fn messages(problems: &[(Alert, Range<u64>)], hangs: Range<u64>) -> Vec<(u64, usize, usize)> {
        let (mut alerts, mut all) = (Alerts::default(), Vec::new());
        for now in (0..2_000).step_by(5) {
            let present = problems.iter().filter(|(_, times)| times.contains(&now));
            alerts.look(only(present.map(|(alert, _)| alert.clone()).collect()), now, 120);

            if let Some(news) = alerts.news(now).filter(|_| !hangs.contains(&now)) {
                alerts.delivered(&news);
                all.push((now, news.begun.len(), news.ended.len()));
                alerts = serde_json::from_value(serde_json::json!(alerts)).unwrap();
            }
        }
        assert!(alerts.problems.is_empty() && alerts.is_well(2_000));
        all
    }

    #[test]
    fn lost_machine_with_fifty_units_gives_few_messages() {
        let mut problems = vec![
            (alert("store", "node3 is down"), 0..600),
            (alert("machines", "node3 is lost"), 30..605),
        ];
        problems.extend(
            (0..50).map(|at| (alert("services", &format!("s{at}: it waits")), 35..610 + at)),
        );
        assert_eq!(messages(&problems, 0..0), [(120, 52, 0), (655, 0, 1), (720, 0, 51)]);
    }

    #[test]
    fn short_problem_is_not_told_but_a_crash_loop_is() {
        let crash = alert("services", "web: it has ended");
        assert_eq!(messages(&[(crash.clone(), 0..115)], 0..0), []);

        let crashes: Vec<_> = (0..10).map(|at| (crash.clone(), at * 40..at * 40 + 5)).collect();
        assert_eq!(messages(&crashes, 0..0), [(120, 1, 0), (420, 0, 1)]);
    }

    #[test]
    fn next_member_does_not_tell_a_short_problem_that_is_gone() {
        let mut first = Alerts::default();
        first.look(only(vec![alert("store", "x")]), 100, 120);
        let mut next: Alerts = serde_json::from_value(serde_json::json!(first)).unwrap();
        next.look(Present::default(), 300, 120);
        assert_eq!(next.news(300), None);
    }

    #[test]
    fn problem_is_told_although_it_ends_while_the_webhook_hangs() {
        assert_eq!(messages(&[(alert("store", "x"), 0..200)], 0..900), [(900, 1, 1)]);
    }

    /// Returns the time of each message with its texts, while one promise has these verdicts until these times.
    fn told(verdicts: &[(Verdict, u64)]) -> Vec<String> {
        let (mut alerts, mut all) = (Alerts::default(), Vec::new());
        for now in (100..2_000).step_by(5) {
            let mut row = Row::seen(Promise::Units, "", Timestamp::EPOCH);
            match verdicts.iter().find(|(_, until)| now < *until) {
                Some((Verdict::Broken, _)) => row.problems.push(Problem::new("failed", "")),
                Some((Verdict::Unknown, _)) => row.doubt("silent", ""),
                Some((Verdict::Kept, _)) | None => {}
            }
            alerts.look(Present::of(&Table::new(vec![row], &Names::default())), now, 120);

            if let Some(news) = alerts.news(now) {
                alerts.delivered(&news);
                all.extend(news.begun.iter().map(|alert| format!("{now} {}", alert.text)));
                all.extend(news.ended.iter().map(|alert| format!("{now} over: {}", alert.text)));
            }
        }
        all
    }

    #[test]
    fn short_unknown_is_not_told_and_ends_no_problem() {
        assert_eq!(told(&[(Verdict::Unknown, 650)]), [""; 0]);
        assert_eq!(
            told(&[(Verdict::Broken, 300), (Verdict::Unknown, 800)]),
            ["220 failed", "855 over: failed"]
        );
    }

    #[test]
    fn lasting_unknown_is_told() {
        assert_eq!(
            told(&[(Verdict::Unknown, 1_000)]),
            ["700 units is unknown: silent", "1055 over: units is unknown: silent"]
        );
    }

    #[test]
    fn id_stays_while_ages_counts_and_reasons_change() {
        let id = |area, text| alert(area, text).id;
        assert_eq!(
            id("backup", "a has no backup since 47 hours ago: x"),
            id("backup", "a has no backup since 2 days ago")
        );
        assert_eq!(
            id("resources", "n: 1 killed, at 2027-01-01T00:00:00Z"),
            id("resources", "n: 2 killed, at 2027-01-02T00:00:00Z")
        );
        assert_ne!(id("resources", "10.0.0.1: full"), id("resources", "10.0.0.2: full"));
        assert_ne!(id("units", "node1: a has failed"), id("units", "node1: b has failed"));
    }
}
