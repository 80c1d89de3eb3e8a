//! Decides from the record and the reports which copy of data is the newest. Pure.
//!
//! | machine in `data/<key>` | record | the data |
//! |---|---|---|
//! | none | none, or forgotten | is new, or goes to the member that has a copy |
//! | set | none, or forgotten | gets a record, unless another machine may have a newer copy |
//! | written again | of the earlier write | gets a new mark above all copies: the owner has chosen |
//! | set | of this write | starts on a copy that covers the record and all other copies |
//!
//! A report can only make a start wait. It chooses a machine only if that may lead, which the store forbids a worker.

use std::collections::BTreeMap;

use crate::daemon::cluster::Cluster;
use crate::daemon::reject_reason::RejectReason;
use base::sha256::Sha256;
use fleet_api::wire::copies::{DataCopy, Defect, Mark, Newest, Permit};
use fleet_api::wire::data::{CopyState, ReportedCopy};
use rpc::wire::machines::SHORT_ID_CHARS;

/// Starts that the reports may not show yet. They lag by two seconds, and a service restarts after five.
const UNREPORTED_STARTS: u64 = 1;

/// Most generations by which a worker's copy can be ahead of the record. More could use up the numbers.
const WORKER_LEAD_MAX: u64 = 1 << 32;

/// Machines that one message names.
const NAMED_MAX: usize = 3;

/// One name in a cluster.
#[derive(Debug)]
pub struct Standing<'a> {
    cluster: &'a Cluster,
    name: &'a str,
    /// Machine, and the index of its write.
    home: Option<(&'a str, u64)>,
    record: Option<&'a Newest>,
    /// Copies on the registered machines, by machine.
    copies: BTreeMap<&'a str, &'a DataCopy>,
    /// Volumes without files, which count as none.
    empty: BTreeMap<&'a str, &'a DataCopy>,
}

impl<'a> Standing<'a> {
    pub fn of(cluster: &'a Cluster, name: &'a str) -> Self {
        let catalog = cluster.catalog();
        let home = catalog.homes().get(name).map(String::as_str).zip(catalog.home_index(name));
        let present = catalog.holders(name).filter(|id| cluster.machines().contains_key(*id));
        let copies = present.filter_map(|id| Some((&**id, catalog.report(id)?.found.get(name)?)));
        let record = catalog.record(name).map(|record| &record.value);

        let limit = record.map_or(0, |it| it.mark.generation).saturating_add(WORKER_LEAD_MAX);
        let is_credible = |(id, copy): &(&str, &DataCopy)| {
            cluster.machines()[*id].may_lead()
                || copy.mark.as_ref().is_none_or(|mark| mark.generation <= limit)
        };
        let (empty, copies) = copies.filter(is_credible).partition(|(_, copy)| copy.is_empty);
        Self { cluster, name, home, record, copies, empty }
    }

    /// Returns the record, if it belongs to the present choice of a machine.
    fn current(&self) -> Option<&'a Newest> {
        let (_, index) = self.home?;
        self.record.filter(|record| record.home_index == index)
    }

    /// Returns `true` if the machine was written again since the record.
    fn is_chosen_anew(&self) -> bool {
        let has_belonged = self.record.is_some_and(|record| record.home_index != 0);
        self.home.is_some() && has_belonged && self.current().is_none()
    }

    /// Returns `true` for a copy that `forget` has given up. Only valid without a current record.
    fn is_forgotten(&self, copy: &DataCopy) -> bool {
        let marks = self.record.zip(copy.mark.as_ref());
        marks.is_some_and(|(record, mark)| mark.generation <= record.mark.generation)
    }

    fn own_mark(&self) -> Option<&'a Mark> {
        self.copies.get(self.home?.0)?.mark.as_ref()
    }

    /// Returns the machines whose copies may be the newest, sorted, as long as no record says so. Files without a mark
    /// count only if nothing else is known.
    fn candidates(&self) -> Vec<&'a str> {
        let living = self.copies.iter().filter(|(_, copy)| !self.is_forgotten(copy));
        let marked: Vec<_> =
            living.filter_map(|(id, copy)| Some((*id, copy.mark.as_ref()?))).collect();
        if marked.is_empty() && self.record.is_none() {
            return self.copies.keys().copied().collect();
        }

        let is_replaced =
            |mark: &Mark| marked.iter().any(|(_, other)| other.covers(mark) && !mark.covers(other));
        marked.iter().filter(|(_, mark)| !is_replaced(mark)).map(|(id, _)| *id).collect()
    }

    /// Returns the machine to which data without one goes.
    pub fn found_on(&self) -> Option<&'a str> {
        let [id] = self.candidates()[..] else { return None };
        (self.home.is_none() && self.cluster.machines()[id].may_lead()).then_some(id)
    }

    /// Checks that data without a machine may get this one.
    pub fn may_settle(&self, machine: &str) -> Result<(), RejectReason> {
        let why = match (self.doubt(), self.found_on()) {
            (Some(why), _) => why,
            (None, Some(id)) if id != machine => {
                format!("the data `{}` is on the machine {}", self.name, short(id))
            }
            (None, None) if let Some(why) = self.forgotten_on(machine) => why,
            (None, _) => return Ok(()),
        };
        Err(RejectReason::Copy { why })
    }

    fn forgotten_on(&self, machine: &str) -> Option<String> {
        // Files that were forgotten before they got a mark.
        let is_given_up = self.home.is_none() && self.record.is_some();
        let copy = self.copies.get(machine);
        copy.filter(|copy| self.is_forgotten(copy) || (is_given_up && copy.mark.is_none()))?;
        Some(format!(
            "the machine {} has a forgotten copy of `{}`; remove it there to start empty, or take it by {}",
            short(machine),
            self.name,
            self.use_command(machine)
        ))
    }

    /// Returns the reason why only the owner can choose among the machines.
    fn doubt(&self) -> Option<String> {
        let Some((home, _)) = self.home else {
            let candidates = self.candidates();
            let first = candidates.first().filter(|_| self.found_on().is_none())?;
            let all: Vec<_> = candidates.iter().take(NAMED_MAX).map(|id| short(id)).collect();
            return Some(format!(
                "the cluster has no record of `{0}`, of which there is a copy on {1}; {2} takes it, and \
                 `corebox data forget {0}` starts empty",
                self.name,
                all.join(" and on "),
                self.use_command(first)
            ));
        };

        let Some(rival) = self.rivals(home).next() else {
            let has_no_record = self.current().is_none() && !self.is_chosen_anew();
            return self.forgotten_on(home).filter(|_| has_no_record);
        };
        Some(format!(
            "the machine {} may have a newer copy of `{}` than {}; choose by {} or {}",
            short(rival),
            self.name,
            short(home),
            self.use_command(rival),
            self.use_command(home)
        ))
    }

    /// Returns the other machines whose copies may be newer than that of the data's own.
    fn rivals(&self, home: &'a str) -> impl Iterator<Item = &'a str> {
        let candidates = self.candidates();
        let own = self.own_mark();
        let is_rival = move |id: &str, copy: &DataCopy| match (self.current(), &copy.mark) {
            _ if id == home || self.is_chosen_anew() => false,
            (Some(record), Some(mark)) => {
                // The recorded copy itself is here if its disk has changed the machine.
                let is_old = record.mark.covers(mark) && !mark.covers(&record.mark);
                !is_old && !own.is_some_and(|own| own.covers(mark))
            }
            (Some(_), None) => false,
            (None, Some(mark)) => {
                candidates.binary_search(&id).is_ok() && !own.is_some_and(|own| own.covers(mark))
            }
            // A move of 0.2.0 leaves files without a mark on both machines.
            (None, None) => {
                let is_empty = self.is_whole_report(home) && !self.copies.contains_key(home);
                candidates.binary_search(&id).is_ok() && is_empty
            }
        };
        self.copies.iter().filter(move |(id, copy)| is_rival(id, copy)).map(|(id, _)| *id)
    }

    /// Returns `true` if a registered machine reports all copies that it has.
    fn is_whole_report(&self, machine: &str) -> bool {
        let report = self.cluster.catalog().report(machine);
        self.cluster.machines().contains_key(machine) && report.is_some_and(|all| !all.is_cut)
    }

    fn use_command(&self, machine: &str) -> String {
        format!("`corebox data use {} --machine {}`", self.name, short(machine))
    }

    /// Returns the condition on which a machine may start units on the data.
    pub fn permit(&self, machine: &str) -> Permit {
        if self.cluster.catalog().transfers_of(self.name).next().is_some() {
            return Permit::Transfer;
        }

        let leader = self.cluster.leader().map(|lease| &lease.machine_id);
        let leader = leader.and_then(|id| self.cluster.machines().get(id));
        let is_home = self.home.is_some_and(|(id, _)| id == machine);
        match (self.current().filter(|_| is_home), self.doubt()) {
            (_, Some(why)) => Permit::Wait(why),
            (Some(record), None) => permit_of(record),
            (None, None) if leader.is_some_and(|leader| !leader.features.generations) => {
                Permit::Unchecked
            }
            (None, None) => Permit::Wait(String::new()),
        }
    }

    /// Returns the reason why units cannot start on the data, with the commands that decide.
    pub fn problem(&self) -> Option<String> {
        self.doubt().or_else(|| {
            let (home, _) = self.home?;
            let own = self.copies.get(home).copied();
            let is_known = own.is_some() || self.is_whole_report(home);
            let defect = permit_of(self.current()?).check(own).err().filter(|_| is_known)?;
            Some(describe(self.name, home, &defect))
        })
    }

    /// Returns the copies with their states.
    pub fn reported(&self) -> Vec<ReportedCopy> {
        let home = self.home.map(|(id, _)| id);
        let rivals: Vec<_> = home.into_iter().flat_map(|home| self.rivals(home)).collect();
        let candidates = self.candidates();
        let state = |id: &str, copy: &DataCopy| match home {
            _ if copy.is_empty => CopyState::Empty,
            None if candidates.binary_search(&id).is_err() => CopyState::Old,
            None => CopyState::Orphan,
            Some(home) if home == id && self.problem().is_none() => CopyState::Newest,
            Some(home) if home == id || rivals.contains(&id) => CopyState::Doubtful,
            Some(_) => CopyState::Old,
        };

        let entry = |(id, copy): (&&str, &&DataCopy)| ReportedCopy {
            machine: (*id).to_owned(),
            generation: copy.mark.as_ref().map(|mark| mark.generation),
            state: state(id, copy),
            is_unproved: !self.cluster.machines()[*id].may_lead(),
        };
        self.copies.iter().chain(&self.empty).map(entry).collect()
    }

    /// Returns the record that the leader has to write.
    pub fn next_record(&self) -> Option<Newest> {
        let Some((home, home_index)) = self.home else {
            return self.record.filter(|record| record.home_index != 0).map(|_| self.decided());
        };
        if self.is_chosen_anew() {
            return Some(self.decided());
        }

        let address = self.address()?;
        let seen =
            |mark: &Mark| Newest { home_index, mark: mark.clone(), is_pending: false, address };
        let Some(record) = self.current() else {
            self.cluster.catalog().report(home).filter(|_| self.doubt().is_none())?;
            return Some(self.own_mark().map_or_else(|| self.decided(), seen));
        };
        let own = self.own_mark().filter(|own| own.covers(&record.mark));
        own.map(seen).filter(|new| new != record)
    }

    /// Returns the record that puts the present machine, or none, above all known copies.
    pub fn decided(&self) -> Newest {
        let marks = self.copies.values().filter_map(|copy| copy.mark.as_ref());
        let known = marks.chain(self.record.map(|record| &record.mark));
        let highest = known.map(|mark| mark.generation.saturating_add(UNREPORTED_STARTS)).max();
        let highest = highest.unwrap_or(0);

        let Some((home, home_index)) = self.home else {
            let mark = Mark { generation: highest, ..Mark::default() };
            return Newest { mark, ..Newest::default() };
        };
        let since = highest.saturating_add(1);
        // Indexes repeat only after a restore, and hardly for the same machine and generation.
        let id = hex::encode(&Sha256::digest(format!("{home} {home_index} {since}"))[..6]);
        let mark = Mark { id, since, generation: since };
        Newest { home_index, mark, is_pending: true, address: self.address().unwrap_or_default() }
    }

    fn address(&self) -> Option<String> {
        Some(self.cluster.machines().get(self.home?.0)?.public_ip.clone())
    }
}

fn permit_of(record: &Newest) -> Permit {
    let mark = record.mark.clone();
    if record.is_pending { Permit::Adopt(mark) } else { Permit::Require(mark) }
}

fn short(machine: &str) -> String {
    format!("{machine:.SHORT_ID_CHARS$}")
}

/// Returns the sentence about a machine's own copy.
pub fn describe(name: &str, machine: &str, defect: &Defect) -> String {
    let machine = short(machine);
    let import = "`corebox data restore` takes a backup, `import` an archive";
    let way_out = match defect {
        Defect::Missing => format!(
            "; if its disk is not mounted, mount it; {import}, and `corebox data forget {name}` starts empty"
        ),
        Defect::Older | Defect::Replaced => {
            format!("; {import}, and `corebox data use {name} --machine {machine}` accepts it")
        }
        Defect::Unusable(_) => format!("; {import}"),
        Defect::Withheld => String::new(),
    };
    format!("the data `{name}` on the machine {machine} {defect}{way_out}")
}
