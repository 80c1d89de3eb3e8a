//! Faults of links, members and disks, and their repair.

use std::net::IpAddr;
use std::sync::atomic::Ordering;

use base::disk::DiskError;
use etcd::consensus::Member;
use etcd::consensus::versions::Versions;

use crate::run::{Simulation, ip};

/// Time within which a member must stop after a disk error, in milliseconds. Its writer may be in a
/// slow sync.
const STOP_MS_MAX: u64 = 2_000;

/// Fault of the links between a member and others.
pub(super) struct LinkFault {
    pub(super) name: &'static str,
    pub(super) at: IpAddr,
    pub(super) other: IpAddr,
}

/// Crash that waits for the member's next sync.
pub(super) struct PendingCrash {
    member: u64,
    /// Time at which the crash is dropped, in milliseconds.
    until: u64,
    /// Time at which the member restarts, in milliseconds.
    down_until: u64,
}

impl Simulation {
    pub(super) fn fault(&mut self) {
        if self.recovering.as_ref().is_some_and(|member| member.blocks_faults) {
            return;
        }
        let number = self.random_member();
        let other = self.random_member();
        let until = self.now_ms + self.random.between(50, 2000);
        let name = match self.random.below(100) {
            0..12 => "cut off from the members",
            12..16 => "cut off from everyone",
            16..24 => "cannot send to another",
            24..28 => "paused",
            28..40 => "crash",
            40..52 => "crash in a sync",
            52..55 => "crash of all",
            55..61 => "disk error",
            61..66 => "slow disk",
            66..73 => "move the leader",
            73..80 => "checkpoint",
            80..84 => "lost disk",
            84..89 => "older copy",
            89..92 => "wrong clock",
            92..96 => "replaced",
            _ => "heal",
        };
        self.recorder.note(number, format_args!("fault: {name}, other {other}, until {until}"));
        match name {
            "crash" => return self.crash(number, until),
            "crash in a sync" => {
                let down_until = until + self.random.between(50, 2000);
                self.pending_crash = Some(PendingCrash { member: number, until, down_until });
                return;
            }
            "crash of all" => {
                return (1..=self.members).for_each(|number| self.crash(number, until));
            }
            "disk error" => return self.break_disk(number),
            "lost disk" => return self.lose_disk(number, until),
            "older copy" => return self.restore_copy(number, until),
            "wrong clock" => return self.set_clock(number, until),
            "replaced" => return self.replace(number),
            "slow disk" => {
                return self.hosts[&number].disk.set_sync_ms_max(self.random.between(0, 400));
            }
            "move the leader" => return self.move_leader(other),
            "checkpoint" => return self.checkpoint(),
            _ => {}
        }
        self.link_fault = LinkFault { name, at: ip(number), other: ip(other) };
        self.heal_at = Some(until);
        self.set_links();
    }

    /// Repairs all links, which delivers held messages, and applies the current link fault again.
    fn set_links(&self) {
        let addresses = self.all_addresses();
        for (at, a) in addresses.iter().enumerate() {
            for b in &addresses[at + 1..] {
                self.sim.release(*a, *b);
            }
        }
        let LinkFault { name, at, other } = self.link_fault;
        for to in addresses.into_iter().filter(|to| *to != at) {
            match name {
                "cut off from the members" if to <= ip(self.members) => self.sim.partition(at, to),
                "cut off from everyone" => self.sim.partition(at, to),
                "cannot send to another" if to == other => self.sim.partition_oneway(at, to),
                "paused" => self.sim.hold(at, to),
                _ => {}
            }
        }
    }

    pub(super) fn heal(&mut self) {
        self.heal_at = None;
        self.link_fault.name = "";
        self.set_links();
    }

    /// Cuts the power of a member. It sends nothing more, and its disk keeps only synced data.
    pub(super) fn crash(&mut self, number: u64, until: u64) {
        if self.hosts[&number].down_until.is_some() {
            return;
        }
        // The simulator closes the other end of a dropped stream. A power failure does not.
        let me = ip(number);
        for to in self.all_addresses().into_iter().filter(|to| *to != me) {
            self.sim.partition(me, to);
        }
        self.end(number, until);
        self.set_links();
        let host = &self.hosts[&number];
        host.disk.heal();
        let unsynced = host.disk.crash();
        if self.random.one_in(3) {
            let copy = host.disk.snapshot();
            self.hosts.get_mut(&number).expect("a member").copy = Some(copy);
        }
        self.crashes += 1;
        self.recorder.note(number, format_args!("crashed with {unsynced} unsynced operations"));
    }

    /// Ends a member's process, and updates the member to the current version.
    fn end(&mut self, number: u64, until: u64) {
        let host = self.hosts.get_mut(&number).expect("a member");
        host.down_until = Some(until);
        host.refused_at = None;
        // Members of two releases run together until all have restarted.
        host.options().versions = Versions::OWN;
        *host.member() = None;
        *host.failed() = None;
        self.sim.crash(host.ip);
        self.invariants.crashed(number);
        *self.recorder.inner().incarnations.entry(number).or_default() += 1;
    }

    /// Makes a member's disk fail after some operations. A disk that has already failed keeps its
    /// error, which the member reports when it stops.
    fn break_disk(&mut self, number: u64) {
        if self.hosts[&number].disk.has_refused() {
            return;
        }
        let error = if self.random.one_in(2) { DiskError::Broken } else { DiskError::Full };
        let operations = self.random.below(30);
        self.hosts[&number].disk.fail_after(operations, error);
        self.recorder.note(number, format_args!("{error:?} disk after {operations} operations"));
    }

    /// Ends the processes of members that stopped because of a disk error; half of them also lose
    /// power.
    ///
    /// Fails if a member stops for another reason, or runs too long after a disk error.
    pub(super) fn end_refused(&mut self) -> Result<(), String> {
        for number in 1..=self.members {
            let host = self.hosts.get_mut(&number).expect("a member");
            if host.down_until.is_some() {
                continue;
            }
            let stopped = host.member().as_ref().and_then(|member| member.status().failed);
            let stopped = stopped.or_else(|| host.failed().clone());
            let refused = host.disk.has_refused();
            let at = *host.refused_at.get_or_insert(self.now_ms);
            if !refused {
                host.refused_at = None;
            }
            match stopped {
                Some(why) if !refused => return Err(format!("member {number} stopped: {why}")),
                Some(why) => {
                    self.recorder.note(number, format_args!("ends: {why}"));
                    let until = self.now_ms + self.random.between(50, 2000);
                    self.disk_errors += 1;
                    if self.random.one_in(2) {
                        self.crash(number, until);
                    } else {
                        self.end(number, until);
                        self.hosts[&number].disk.heal();
                    }
                }
                None if refused && self.now_ms > at + STOP_MS_MAX => {
                    return Err(format!("member {number} still runs after a disk error"));
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Carries out the pending crash if the member is in a sync.
    pub(super) fn crash_in_sync(&mut self) {
        let now = self.now_ms;
        let Some(crash) = self
            .pending_crash
            .take_if(|crash| crash.until < now || self.hosts[&crash.member].disk.is_syncing())
        else {
            return;
        };
        let host = &self.hosts[&crash.member];
        if host.disk.is_syncing() && host.down_until.is_none() {
            self.crashes_in_sync += 1;
            self.crash(crash.member, crash.down_until);
        }
    }

    pub(super) fn restart_due(&mut self) {
        if self.heal_at.is_some_and(|at| at <= self.now_ms) {
            self.heal();
        }
        for (number, host) in &mut self.hosts {
            if host.down_until.is_some_and(|at| at <= self.now_ms) {
                host.down_until = None;
                self.recorder.note(*number, format_args!("starts again"));
                self.sim.bounce(host.ip);
            }
        }
    }

    pub(super) fn repair(&mut self) {
        self.recorder.note(0, format_args!("everything is repaired"));
        self.heal();
        self.pending_crash = None;
        for host in self.hosts.values_mut() {
            host.disk.set_sync_ms_max(5);
            if !host.disk.has_refused() {
                host.disk.heal();
            }
            // A member that waits for its replacement to be added starts after that.
            host.down_until =
                host.down_until.map(|until| if until == u64::MAX { until } else { 0 });
        }
        self.restart_due();
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Makes the leader transfer its leadership to another member.
    fn move_leader(&self, to: u64) {
        let target = self.hosts[&to].member().as_ref().map(Member::id);
        let Some(target) = target else { return };
        for host in self.hosts.values() {
            let Some(member) = host.member().clone() else { continue };
            let (raft, ..) = member.internals();
            if raft.is_leader() && member.id() != target {
                // The call only queues a message, so it is ready at the first poll.
                let trigger = raft.trigger();
                let moved = trigger.transfer_leader(target);
                futures_util::FutureExt::now_or_never(moved);
            }
        }
    }

    /// Triggers a checkpoint on every running member.
    fn checkpoint(&self) {
        for host in self.hosts.values() {
            let Some(member) = host.member().clone() else { continue };
            let (raft, ..) = member.internals();
            futures_util::FutureExt::now_or_never(raft.trigger().snapshot());
        }
    }

    fn random_member(&self) -> u64 {
        self.random.between(1, self.members)
    }
}
