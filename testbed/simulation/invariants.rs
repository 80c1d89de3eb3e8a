//! Checks the members after every step of the simulation.
//!
//! The invariants are the safety properties of Raft (Ongaro 2014, figure 3.2): election safety, log
//! matching, leader completeness, state machine safety, and commits by a quorum. In addition, no
//! vote, index or revision of a member decreases while it runs. Committed entries go to the
//! [`ReferenceModel`].

use std::collections::BTreeMap;
use std::fmt::Write as _;

use base::clock::Timestamp;
use etcd::consensus::Member;
use etcd::consensus::memory_log::EncodedEntry;
use etcd::consensus::types::{LogId, Vote};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{LogIdOptionExt as _, ServerState};
use store::tree_v2::Depth;

use crate::model::ReferenceModel;
use crate::recorder::{FOLD, fold};

/// Last observed state of a running member. A crash resets it.
#[derive(Debug, Default)]
struct MemberState {
    log_version: u64,
    /// Term at each checked index.
    terms: BTreeMap<u64, u64>,
    vote: Option<Vote>,
    committed: Option<u64>,
    applied: Option<u64>,
    keys: u64,
    revision: i64,
    status: String,
}

/// Newest committed entry.
#[derive(Debug, Clone, Copy)]
struct NewestCommitted {
    index: u64,
    term: u64,
    /// Term in which a member reported the commit. Leaders of later terms must have the entry.
    known_in: u64,
    is_checked: bool,
}

/// Observations of all members since the start of the run.
#[derive(Debug, Default)]
pub struct Invariants {
    /// Leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// Hash of each entry and term of its predecessor, by index and term.
    entries: BTreeMap<(u64, u64), (u64, Option<u64>)>,
    /// Term of the committed entry at each index.
    committed: BTreeMap<u64, u64>,
    newest: Option<NewestCommitted>,
    /// Entries that may still be committed, by index and term.
    open: BTreeMap<(u64, u64), EncodedEntry>,
    /// Hash of the store after each applied index.
    stores: BTreeMap<u64, u64>,
    seen: BTreeMap<u64, MemberState>,
    model: ReferenceModel,
    installed: u64,
}

impl Invariants {
    /// Resets the observed state of a member that has crashed.
    pub fn crashed(&mut self, number: u64) {
        self.seen.remove(&number);
    }

    /// Returns the state of all committed entries.
    pub fn model(&self) -> &ReferenceModel {
        &self.model
    }

    /// Returns the number of checkpoints that members have installed.
    pub fn installed(&self) -> u64 {
        self.installed
    }

    /// Checks one member. Returns its status if that has changed.
    pub fn check(
        &mut self,
        number: u64,
        member: &Member,
        now_ms: u64,
    ) -> Result<Option<String>, String> {
        let (raft, log, _) = member.internals();
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        if let Err(fatal) = &metrics.running_state {
            return Err(format!("member {number} stopped: {fatal}"));
        }
        let term = metrics.current_term;
        let committed = metrics.local_committed;
        {
            let memory = log.memory();
            self.check_log(number, &memory.entries, memory.version)?;
        }
        self.check_vote(number, metrics.vote)?;
        if metrics.state == ServerState::Leader {
            self.check_leader(number, term, member)?;
        }
        self.check_committed(number, committed, term)?;
        self.apply_committed(now_ms)?;
        let (purged, snapshot) = (metrics.purged.index(), metrics.snapshot.index());
        let (state, last) = (metrics.state, metrics.last_log_index);
        let reported = metrics.last_applied.index();
        if purged > snapshot || snapshot > reported || reported > committed.index() {
            return Err(format!(
                "member {number} has purged {purged:?}, a checkpoint at {snapshot:?}, applied {reported:?}, committed {:?}",
                committed.index()
            ));
        }
        let applied = self.check_store(number, member)?;
        let mut status = String::new();
        let leader = metrics.current_leader.map(|leader| leader % 1000);
        // Writing to a string cannot fail.
        write!(status, "{state:?} term {term} leader {leader:?} log {last:?}").ok();
        write!(status, " committed {:?} applied {applied:?}", committed.index()).ok();
        let seen = self.seen.entry(number).or_default();
        if status == seen.status {
            return Ok(None);
        }
        seen.status.clone_from(&status);
        Ok(Some(status))
    }

    /// Checks that a quorum can have the newest committed entry: of the running members, at most a
    /// minority lacks it.
    pub fn check_quorum(&mut self, running: &[Member], members: u64) -> Result<(), String> {
        let Some(newest) = self.newest.as_mut().filter(|newest| !newest.is_checked) else {
            return Ok(());
        };
        newest.is_checked = true;
        let newest = *newest;
        let lacking = running.iter().filter(|member| !has(member, newest)).count() as u64;
        if lacking > (members - 1) / 2 {
            return Err(format!(
                "{newest:?} is committed, but {lacking} of {members} members lack it"
            ));
        }
        Ok(())
    }

    fn check_vote(&mut self, number: u64, vote: Vote) -> Result<(), String> {
        let seen = self.seen.entry(number).or_default();
        let before = seen.vote.replace(vote);
        if before.is_some_and(|before| vote < before || vote.partial_cmp(&before).is_none()) {
            return Err(format!("member {number} voted {before:?} and then {vote:?}"));
        }
        Ok(())
    }

    fn check_leader(&mut self, number: u64, term: u64, member: &Member) -> Result<(), String> {
        let leader = *self.leaders.entry(term).or_insert(number);
        if leader != number {
            return Err(format!("members {leader} and {number} both led term {term}"));
        }
        match self.newest {
            Some(newest) if newest.known_in < term && !has(member, newest) => {
                Err(format!("member {number} leads term {term} without {newest:?}"))
            }
            _ => Ok(()),
        }
    }

    /// Applies newly committed entries to the model.
    fn apply_committed(&mut self, now_ms: u64) -> Result<(), String> {
        loop {
            let next = self.model.next();
            let Some(term) = self.committed.get(&next) else { return Ok(()) };
            let Some(entry) = self.open.get(&(next, *term)) else { return Ok(()) };
            let entry = entry.clone().entry().map_err(|error| error.to_string())?;
            self.model.apply(&entry, now_ms)?;
            self.open = self.open.split_off(&(next + 1, 0));
        }
    }

    fn check_log(
        &mut self,
        number: u64,
        entries: &BTreeMap<u64, EncodedEntry>,
        version: u64,
    ) -> Result<(), String> {
        let seen = self.seen.entry(number).or_default();
        if seen.log_version == version {
            return Ok(());
        }
        seen.log_version = version;
        let last = entries.last_key_value().map_or(0, |(index, _)| *index);
        seen.terms.split_off(&(last + 1));
        // An entry can be replaced and purged within one step, so its last seen term proves nothing.
        let first = entries.first_key_value().map_or(0, |(index, _)| *index);
        while let Some(purged) = seen.terms.first_entry()
            && *purged.key() < first
            && self.committed.contains_key(purged.key())
        {
            purged.remove();
        }
        for (&index, entry) in entries.iter().rev() {
            let term = term(entry);
            if seen.terms.insert(index, term) == Some(term) {
                break;
            }
            let before = index.checked_sub(1).and_then(|at| entries.get(&at)).map(self::term);
            let hash = fold(FOLD, &entry.body);
            if index >= self.model.next() {
                self.open.entry((index, term)).or_insert_with(|| entry.clone());
            }
            let known = self.entries.entry((index, term)).or_insert((hash, before));
            known.1 = known.1.or(before);
            if known.0 != hash || (before.is_some() && known.1 != before) {
                return Err(format!(
                    "member {number} has another log at index {index} of term {term}"
                ));
            }
        }
        Ok(())
    }

    fn check_committed(
        &mut self,
        number: u64,
        committed: Option<LogId>,
        known_in: u64,
    ) -> Result<(), String> {
        let seen = self.seen.entry(number).or_default();
        let Some(last) = committed else { return Ok(()) };
        if Some(last.index) < seen.committed {
            return Err(format!(
                "the committed index of member {number} decreased from {:?} to {last}",
                seen.committed
            ));
        }
        if self.newest.is_none_or(|newest| newest.index < last.index) {
            let (index, term) = (last.index, last.leader_id.term);
            self.newest = Some(NewestCommitted { index, term, known_in, is_checked: false });
        }
        let from = seen.committed.replace(last.index).unwrap_or(0);
        if seen.terms.get(&last.index) != Some(&last.leader_id.term) {
            return Ok(()); // A checkpoint was installed, and the log may still have older entries.
        }
        for (&index, &term) in seen.terms.range(from..=last.index) {
            let known = *self.committed.entry(index).or_insert(term);
            if known != term {
                return Err(format!("index {index} was committed in terms {known} and {term}"));
            }
        }
        Ok(())
    }

    fn check_store(&mut self, number: u64, member: &Member) -> Result<Option<u64>, String> {
        let (_, _, state_machine) = member.internals();
        let state = state_machine.state();
        let applied = state.position.applied.index();
        let seen = self.seen.entry(number).or_default();
        if applied == seen.applied {
            return Ok(applied);
        }
        if applied < seen.applied {
            return Err(format!(
                "the applied index of member {number} decreased from {:?} to {applied:?}",
                seen.applied
            ));
        }
        let machine = &state.machine;
        let (keys, revision) = (machine.keys_v2.index(), machine.keys_v3.snapshot().revision());
        if keys < seen.keys || revision < seen.revision {
            return Err(format!(
                "member {number} decreased from index {} and revision {} to {keys} and {revision}",
                seen.keys, seen.revision
            ));
        }
        (seen.keys, seen.revision) = (keys, revision);
        let first = seen.applied.replace(applied.unwrap_or(0)).map(|before| before + 1);
        if first.is_some_and(|first| !seen.terms.contains_key(&first)) {
            self.installed += 1;
        }
        let tree = machine.keys_v2.get("/", Depth::All, Timestamp::EPOCH);
        let shown = format!("{} {tree:?} {:?}", machine.keys_v2.index(), machine.published);
        let mut hash = fold(FOLD, shown.as_bytes());
        let mut keys = Vec::new();
        machine.keys_v3.encode(&mut keys);
        hash = fold(hash, &keys);
        let known = *self.stores.entry(applied.unwrap_or(0)).or_insert(hash);
        if known != hash {
            return Err(format!("member {number} has another state at index {applied:?}"));
        }
        Ok(applied)
    }
}

/// Returns `true` if a member has this entry, in its log or applied to its store.
fn has(member: &Member, newest: NewestCommitted) -> bool {
    let (_, log, state_machine) = member.internals();
    let applied = state_machine.state().position.applied.index() >= Some(newest.index);
    applied || log.memory().entries.get(&newest.index).map(term) == Some(newest.term)
}

const fn term(entry: &EncodedEntry) -> u64 {
    entry.id.leader_id.term
}
