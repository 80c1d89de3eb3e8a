//! Judges the promise that all data has a recent backup away from its machine. Pure.
//!
//! The promise is kept only if there is no [`Finding`], and each part of it yields one unless there is evidence: a backup
//! of all data, and a fresh word of each destination that it holds the backups.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::{Catalog, Place, Point, RollCall, S3, Stranded, Unfinished, age, counted};
use crate::wire::data::{CopyState, Data};
use rpc::wire::settings::{BACKUP, DATA_BACKUPS, LOCAL_BACKUPS, Settings};

/// Seconds for which a first backup may be under way, and by which a short period may be missed.
const GRACE: u64 = 30 * 60;
/// Seconds for which a destination may be silent before it counts as lost. Its daemon may restart.
const SILENCE_MAX: u64 = 10;
/// Age in seconds from which a destination's answer is no evidence.
const REPLY_AGE_MAX: u64 = 90;

/// The cluster at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Facts<'a> {
    pub roll_call: Option<&'a RollCall>,
    pub data: &'a [Data],
    /// Ids of the machines in fleet.
    pub present: &'a BTreeSet<String>,
    /// Ids of those that were shut down on purpose.
    pub stopped: &'a BTreeSet<String>,
    pub settings: &'a Settings,
    /// Unix time.
    pub now: u64,
}

impl Facts<'_> {
    /// Returns `true` if the owner has turned the cluster's schedule off.
    pub fn is_declined(&self) -> bool {
        self.settings.get(&DATA_BACKUPS) == Some(false)
    }

    fn has_bucket(&self) -> bool {
        self.settings.get(&BACKUP).is_some_and(|backup| backup.place.starts_with(base::s3::SCHEME))
    }

    fn accepts_local(&self) -> bool {
        self.settings.get(&LOCAL_BACKUPS) == Some(true)
    }
}

/// Reason why the promise is not known to be kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// `false` if evidence is only missing.
    pub is_broken: bool,
    pub text: String,
    /// Command that mends it, or tells more.
    pub command: String,
    /// Command by which the owner accepts it.
    pub acceptance: Option<String>,
    /// Id of the machine whose absence causes it.
    pub cause: Option<String>,
}

impl Finding {
    fn broken(text: String, command: String) -> Self {
        Self { is_broken: true, text, command, acceptance: None, cause: None }
    }

    fn unknown(text: String, command: String) -> Self {
        Self { is_broken: false, ..Self::broken(text, command) }
    }

    fn accepted_by(self, command: impl Into<String>) -> Self {
        Self { acceptance: Some(command.into()), ..self }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: `{}`", self.text, self.command)?;
        self.acceptance.iter().try_for_each(|command| write!(f, "; `{command}` accepts it"))
    }
}

/// Judges all data and all backups. The catalogs are by their stacks.
pub fn judge(catalogs: &BTreeMap<String, Catalog>, facts: &Facts<'_>) -> Vec<Finding> {
    let mut all: Vec<_> =
        catalogs.iter().flat_map(|(stack, catalog)| judge_stack(stack, catalog, facts)).collect();

    let known: BTreeSet<_> = catalogs.values().flat_map(|catalog| &catalog.data).collect();
    let in_use = facts.data.iter().filter(|it| !it.machine.is_empty() && !it.units.is_empty());
    let unseen = in_use.filter(|data| !known.contains(&data.name) && !facts.is_declined());
    all.extend(unseen.map(|Data { name, .. }| {
        Finding::unknown(format!("`{name}` has no backup yet"), "corebox data list".to_owned())
    }));
    all
}

pub fn judge_stack(stack: &str, catalog: &Catalog, facts: &Facts<'_>) -> Vec<Finding> {
    let mut judge = Judge { stack, catalog, facts, found: Vec::new() };
    judge.lost_data();
    judge.records();
    judge.schedule();
    judge.destinations();
    judge.found
}

/// Returns the names of the saved data whose only destination is its own machine.
pub fn only_at_home<'a>(catalog: &Catalog, data: impl Iterator<Item = &'a Data>) -> Vec<&'a str> {
    let saved = data.filter(|data| catalog.saved().any(|name| *name == data.name));
    let at_home = saved.filter(|data| catalog.used().all(|(id, _)| *id == data.machine));
    at_home.map(|data| &*data.name).collect()
}

/// Says that the backups of a stack would be lost with its machine.
pub fn local_backups(stack: &str) -> Finding {
    Finding::broken(
        format!("no backup of {stack} would outlive its machine; add a member or a bucket"),
        "corebox cluster set backup=s3://BUCKET/PREFIX".to_owned(),
    )
    .accepted_by("corebox cluster set local-backups=on")
}

struct Judge<'a> {
    stack: &'a str,
    catalog: &'a Catalog,
    facts: &'a Facts<'a>,
    found: Vec<Finding>,
}

impl<'a> Judge<'a> {
    fn command(&self, verb: &str) -> String {
        format!("corebox data {verb} {}", self.stack)
    }

    fn saved(&self) -> impl Iterator<Item = &'a Data> + use<'a> {
        let catalog = self.catalog;
        self.facts.data.iter().filter(|data| catalog.saved().any(|name| *name == data.name))
    }

    fn is_away(&self, machine: &str) -> bool {
        !machine.is_empty() && machine != S3 && !self.facts.present.contains(machine)
    }

    /// Names the restore of just the data for which units wait.
    fn lost_data(&mut self) {
        let Self { stack, catalog, facts, .. } = *self;
        let is_lost = |data: &&Data| {
            !data.units.is_empty()
                && !facts.stopped.contains(&data.machine)
                && (self.is_away(&data.machine) || !data.problem.is_empty())
        };
        let lost: Vec<_> = self.saved().filter(is_lost).collect();
        let Some(first) = lost.first() else { return };
        let has_all = |point: &&Point| lost.iter().all(|data| point.is_current(&data.name));
        let Some(point) = catalog.points.iter().rfind(has_all) else { return };

        let mut command = self.command("restore");
        if lost.len() < catalog.saved().count() {
            command.extend(lost.iter().map(|data| format!(" --only {}", data.name)));
        }
        let (name, age) = (&first.name, age(point.time, facts.now));
        let text = format!(
            "{stack} waits for the data `{name}`; if that is lost, its last backup is from {age}"
        );
        let cause = self.is_away(&first.machine).then(|| first.machine.clone());
        self.found.push(Finding { cause, ..Finding::broken(text, command) });
    }

    /// Names what the leader has recorded for the owner to decide.
    fn records(&mut self) {
        let Self { stack, catalog, facts, .. } = *self;
        let Catalog { mistake, obstacle, .. } = catalog;
        if !mistake.is_empty() {
            let text = format!("the backups of {stack} ignore a setting: {mistake}");
            self.found.push(Finding::broken(text, self.command("backups")));
        }
        if !obstacle.is_empty() {
            let text = format!("{stack} waits for its data: {obstacle}");
            self.found.push(Finding::broken(text, self.command("backups")));
        }
        match catalog.restore {
            Some(Unfinished::Running) => {
                let text = format!("a restore of {stack} is under way");
                self.found.push(Finding::unknown(text, "corebox events".to_owned()));
            }
            Some(Unfinished::Abandoned) => {
                let text =
                    format!("a restore of {stack} has removed its services, and has not ended");
                let finding = Finding::broken(text, self.command("restore"));
                self.found.push(finding.accepted_by(self.command("purge")));
            }
            None => {}
        }
        if catalog.is_found {
            let text = format!("{stack} has backups, but the store does not know this stack");
            let finding = Finding::broken(text, self.command("restore"));
            self.found.push(finding.accepted_by(self.command("purge")));
        }

        for Stranded { name, machine } in &catalog.stranded {
            let mut copies =
                facts.data.iter().filter(|it| it.name == *name).flat_map(|it| &it.copies);
            if copies.any(|copy| copy.machine == *machine && copy.state == CopyState::Old) {
                let text = format!(
                    "a machine has returned with a copy of `{name}`, which may have writes that the restore lacked"
                );
                let export = format!("corebox data export {name} --machine {machine} > lost.tar");
                let drop = format!("corebox data drop {name} --machine {machine}");
                self.found.push(Finding::broken(text, export).accepted_by(drop));
            }
        }
    }

    /// Looks for a recent backup of all data.
    fn schedule(&mut self) {
        let Self { stack, catalog, facts, .. } = *self;
        if !catalog.has_data() || (catalog.every == 0 && (catalog.is_off || facts.is_declined())) {
            return;
        }
        if catalog.every == 0 {
            let text = format!("no backups are scheduled for the data of {stack}");
            let set = |value| format!("corebox cluster set data-backups={value}");
            return self.found.push(Finding::broken(text, set("on")).accepted_by(set("off")));
        }

        let newest = catalog.newest();
        let since = catalog.since.max(catalog.restored_at);
        let waited = facts.now.saturating_sub(newest.map_or(since, |it| it.time.max(since)));
        let period = newest.map_or(0, |_| catalog.every.saturating_mul(2));
        let last = newest.map_or_else(
            || "it has no backup".to_owned(),
            |point| format!("its last backup is from {}", age(point.time, facts.now)),
        );

        let command = self.command("backup");
        let finding = if !catalog.failure.is_empty() {
            let text = format!("the backup of {stack} has failed: {}; {last}", catalog.failure);
            Finding::broken(text, command)
        } else if waited > period.max(GRACE) {
            Finding::broken(format!("the backup of {stack} is overdue; {last}"), command)
        } else if newest.is_none_or(|point| point.time < catalog.restored_at) {
            Finding::unknown(format!("a backup of {stack} is under way; {last}"), command)
        } else {
            return;
        };
        let cause = self.saved().map(|data| &data.machine).find(|id| self.is_away(id)).cloned();
        self.found.push(Finding { cause, ..finding });
    }

    /// Looks for each destination's word that it holds the backups.
    fn destinations(&mut self) {
        let Self { stack, catalog, facts, .. } = *self;
        for Place { label, damage, obstacle, .. } in catalog.places.values() {
            if !damage.is_empty() {
                let text = format!("the backups of {stack} on {label} fail their check: {damage}");
                let purge = format!("{} --place {label}", self.command("purge"));
                self.found.push(Finding::broken(text, purge));
            } else if !obstacle.is_empty() {
                let text = format!("the backups of {stack} on {label} are not checked: {obstacle}");
                self.found.push(Finding::broken(text, self.command("check")));
            }
        }
        if catalog.points.is_empty() {
            return;
        }
        let Some(roll_call) = facts.roll_call else {
            let text = format!(
                "no member has asked lately where the backups of {stack} are; one of 0.3.0 never does"
            );
            let command = "systemctl status corebox-backup".to_owned();
            return self.found.push(Finding::unknown(text, command));
        };

        if facts.has_bucket() && !catalog.places.contains_key(S3) {
            let text = format!("the backups of {stack} are not in the bucket yet");
            self.found.push(Finding::unknown(text, self.command("backups")));
        }

        let mut holders = BTreeSet::new();
        for (id, place) in catalog.used().filter(|(_, place)| place.damage.is_empty()) {
            match self.doubt(id, place, roll_call) {
                None => drop(holders.insert(id)),
                Some(_) if facts.stopped.contains(id) => {}
                Some(finding) => self.found.push(finding),
            }
        }

        for (id, place) in
            catalog.places.iter().filter(|(id, _)| self.is_away(id)).collect::<Vec<_>>()
        {
            if let count @ 1.. = catalog.only_in(id).len()
                && !facts.stopped.contains(id)
            {
                let text = format!(
                    "only {}, which is offline, has {} of {stack}",
                    place.label,
                    counted(count)
                );
                let finding = Finding::broken(text, self.command("backups"));
                self.found.push(Finding { cause: Some(id.clone()), ..finding });
            }
        }

        let is_promised = catalog.every > 0 && !facts.accepts_local();
        let is_exposed = |data: &Data| holders.iter().all(|id| **id == data.machine);
        if is_promised && !only_at_home(catalog, self.saved()).is_empty() {
            self.found.push(local_backups(stack));
        } else if self.found.is_empty()
            && (holders.is_empty() || (is_promised && self.saved().any(is_exposed)))
        {
            let text =
                format!("no other machine has confirmed that it holds the backups of {stack}");
            self.found.push(Finding::unknown(text, self.command("backups")));
        }
    }

    /// Returns `None` if a destination has just said that it holds all that it should.
    fn doubt(&self, id: &str, place: &Place, roll_call: &RollCall) -> Option<Finding> {
        let (stack, label) = (self.stack, &place.label);
        let broken = |text| Some(Finding::broken(text, self.command("backups")));
        let unknown = |text| Some(Finding::unknown(text, self.command("backups")));
        let seconds_since = |time| roll_call.time.saturating_sub(time);

        if self.is_away(id) {
            let finding = broken(format!(
                "a copy of the backups of {stack} is on {label}, which is offline"
            ))?;
            return Some(Finding { cause: Some(id.to_owned()), ..finding });
        }
        let fresh =
            roll_call.replies.get(id).filter(|it| seconds_since(it.asked_at) < REPLY_AGE_MAX);
        let Some(reply) = fresh else {
            return unknown(format!("{label} has not been asked for the backups of {stack}"));
        };
        if let Some(since) = reply.silent_since {
            let text = format!("{label} does not list the backups of {stack}: {}", reply.failure);
            return if seconds_since(since) >= SILENCE_MAX { broken(text) } else { unknown(text) };
        }

        let listed = self.catalog.points.iter().filter(|point| point.places.contains(id));
        let lacking = reply.lacking.get(stack);
        if lacking.is_some_and(|ids| listed.into_iter().any(|point| ids.contains(&point.id))) {
            return broken(format!("{label} has lost backups of {stack}"));
        }
        // A failure from the time of its absence is over, since it answers.
        let failure = place.away_since.is_none().then_some(&place.failure);
        if let Some(why) =
            [Some(&place.refusal), failure].into_iter().flatten().find(|it| !it.is_empty())
        {
            return broken(format!("{label} takes no backups of {stack}: {why}"));
        }
        if place.missing > 0 || place.away_since.is_some() {
            return unknown(format!("the backups of {stack} are being copied to {label}"));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::wire::backups::Reply;
    use crate::wire::data::ReportedCopy;
    use rpc::wire::settings::Backup;

    const DAY: u64 = 24 * 3_600;

    /// A database on `a` and files on `b`, with yesterday's backup on `b` and `c`.
    struct Case {
        catalog: Catalog,
        roll_call: Option<RollCall>,
        data: Vec<Data>,
        present: BTreeSet<String>,
        stopped: BTreeSet<String>,
        is_declined: bool,
        accepts_local: bool,
        bucket: &'static str,
        now: u64,
    }

    impl Case {
        fn new() -> Self {
            let data = [("db", "a"), ("files", "b")].map(|(name, machine)| Data {
                name: name.into(),
                machine: machine.into(),
                units: vec![name.into()],
                ..Data::default()
            });
            let place = |id: &str| {
                (id.to_owned(), Place { label: id.into(), used_since: Some(0), ..Place::default() })
            };
            let point = Point {
                id: "1".into(),
                time: DAY,
                sizes: data.iter().map(|data| (data.name.clone(), 1)).collect(),
                places: ["b", "c"].map(String::from).into(),
                ..Point::default()
            };
            let catalog = Catalog {
                every: DAY,
                data: point.sizes.keys().cloned().collect(),
                points: vec![point],
                places: ["b", "c"].map(place).into(),
                ..Catalog::default()
            };
            let present: BTreeSet<_> = ["a", "b", "c"].map(String::from).into();
            let replies = present.iter().map(|id| (id.clone(), Reply::default())).collect();
            Self {
                catalog,
                roll_call: Some(RollCall { time: 20, replies }),
                data: data.into(),
                present,
                stopped: BTreeSet::new(),
                is_declined: false,
                accepts_local: false,
                bucket: "",
                now: 2 * DAY,
            }
        }

        fn place(&mut self) -> &mut Place {
            self.catalog.places.get_mut("c").unwrap()
        }

        fn reply(&mut self) -> &mut Reply {
            self.roll_call.as_mut().unwrap().replies.get_mut("c").unwrap()
        }

        fn findings(&self) -> Vec<Finding> {
            let mut settings = Settings::default();
            settings.set(&DATA_BACKUPS, &!self.is_declined, 0);
            settings.set(&LOCAL_BACKUPS, &self.accepts_local, 0);
            settings.set(&BACKUP, &Backup { place: self.bucket.into(), ..Backup::default() }, 0);
            let facts = Facts {
                roll_call: self.roll_call.as_ref(),
                data: &self.data,
                present: &self.present,
                stopped: &self.stopped,
                settings: &settings,
                now: self.now,
            };
            judge(&[("shop".to_owned(), self.catalog.clone())].into(), &facts)
        }
    }

    type Change = fn(&mut Case);

    fn after(change: Change) -> Vec<Finding> {
        let mut case = Case::new();
        change(&mut case);
        case.findings()
    }

    #[test]
    fn each_missing_piece_of_evidence_is_a_finding() {
        assert_eq!(Case::new().findings(), []);

        let cases: [(Change, bool, &str); 20] = [
            (|it| it.now = 4 * DAY, true, "overdue; its last backup is from 3 days ago"),
            (|it| it.catalog.failure = "no room".into(), true, "has failed: no room"),
            (|it| it.catalog.points[0].missing = ["db".into()].into(), true, "it has no backup"),
            (|it| it.catalog.restored_at = it.now, false, "under way"),
            (|it| it.catalog.every = 0, true, "no backups are scheduled"),
            (
                |it| it.catalog.restore = Some(Unfinished::Running),
                false,
                "restore of shop is under way",
            ),
            (|it| it.catalog.restore = Some(Unfinished::Abandoned), true, "has not ended"),
            (|it| it.catalog.is_found = true, true, "does not know this stack"),
            (|it| assert!(it.catalog.data.remove("db")), false, "`db` has no backup yet"),
            (|it| it.bucket = "s3://new", false, "not in the bucket yet"),
            (|it| it.roll_call = None, false, "no member has asked"),
            (|it| assert!(it.present.remove("c")), true, "is on c, which is offline"),
            (|it| it.reply().silent_since = Some(15), false, "c does not list"),
            (|it| it.reply().silent_since = Some(0), true, "c does not list"),
            (|it| it.reply().lacking = [("shop".into(), ["1".into()].into())].into(), true, "lost"),
            (|it| it.place().missing = 1, false, "being copied to c"),
            (|it| it.place().refusal = "403".into(), true, "c takes no backups of shop: 403"),
            (|it| it.place().damage = "pack".into(), true, "on c fail their check"),
            (|it| it.place().used_since = None, true, "would outlive its machine"),
            (|it| it.stopped.extend(it.present.take("c")), false, "no other machine has confirmed"),
        ];
        for (change, is_broken, words) in cases {
            let found = after(change);
            let is_right = |it: &Finding| it.is_broken == is_broken && it.text.contains(words);
            assert_matches!(&found[..], [only] if is_right(only), "{words}: {found:?}");
        }
    }

    #[test]
    fn backup_that_is_only_on_a_lost_member_is_named_after_its_replacement() {
        let found = after(|it| {
            it.catalog.points[0].places = ["c".into()].into();
            (it.place().used_since, it.accepts_local) = (None, true);
            it.present.retain(|id| id != "c");
        });
        assert_eq!(found[0].text, "only c, which is offline, has 1 backup of shop");
    }

    #[test]
    fn old_answers_are_no_evidence() {
        let found = after(|it| it.roll_call.as_mut().unwrap().time = REPLY_AGE_MAX);
        assert!(found.len() == 2 && found.iter().all(|it| !it.is_broken), "{found:?}");
    }

    #[test]
    fn accepted_risks_and_planned_stops_are_no_findings() {
        let cases: [Change; 4] = [
            |it| (it.catalog.every, it.is_declined) = (0, true),
            |it| (it.catalog.every, it.catalog.is_off) = (0, true),
            |it| (it.place().used_since, it.accepts_local) = (None, true),
            |it| it.stopped.extend(it.present.take("b")),
        ];
        for change in cases {
            assert_eq!(after(change), []);
        }
    }

    #[test]
    fn advised_restore_takes_only_the_lost_data() {
        let found = after(|it| assert!(it.present.remove("a")));
        assert_eq!(found[0].command, "corebox data restore shop --only db");
        assert_eq!(found[0].cause.as_deref(), Some("a"));

        let found = after(|it| it.present.retain(|id| id == "c"));
        assert_eq!(found[0].command, "corebox data restore shop");
    }

    #[test]
    fn stranded_copy_is_named_once_its_machine_reports_it() {
        let mut case = Case::new();
        case.catalog.stranded.push(Stranded { name: "db".into(), machine: "c".into() });
        assert_eq!(case.findings(), []);

        let state = CopyState::Old;
        let copy =
            ReportedCopy { machine: "c".into(), generation: None, state, is_unproved: false };
        case.data[0].copies.push(copy);
        assert!(case.findings()[0].command.starts_with("corebox data export db --machine c"));
    }
}
