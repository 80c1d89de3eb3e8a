//! Faults that outlast the TTL of fleet's machines, one after the other.
//!
//! No unit may run twice, except on a machine that is cut off and for one TTL after its return. No fault of the
//! store may start or stop a unit. After each repair, the cluster must converge.

use std::ops::Range;

use crate::fleet::{FENCED, TTL_MS, UNITS};
use crate::run::{FIRST_DAEMON, Scenario, Simulation, ip};

/// Number of faults in a run.
const OUTAGES: u64 = 5;
/// Time between two checks, in milliseconds: less than a job of systemd takes.
pub(super) const CHECK_MS: u64 = 100;

impl Simulation {
    pub(super) fn machines(&self) -> Range<u64> {
        FIRST_DAEMON..FIRST_DAEMON + self.setup.machines
    }

    pub(super) fn add_machines(&mut self) {
        for number in self.machines() {
            let mut urls: Vec<_> = self.client(number).urls.into_values().collect();
            urls.rotate_left(usize::try_from(number % self.members).unwrap_or_default());
            let fleet = self.fleet.clone();
            let (units, failover): (&[_], _) = match self.setup.scenario {
                Scenario::Outages => (&UNITS, "off"),
                Scenario::Fence => (&[FENCED], "off"),
                Scenario::Failover => (&[], "6s"),
            };
            let settings = format!("etcd_servers={}\nfailover_after={failover}", urls.join(","));
            self.sim.host(ip(number), move || {
                let (fleet, settings) = (fleet.clone(), settings.clone());
                async move { fleet.boot(number, &settings, units).await }
            });
        }
    }

    /// Runs each kind of fault once, then deploys, and turns the machines off.
    pub(super) fn run_outages(&mut self) -> Result<(), String> {
        self.converge(None, 3 * TTL_MS)?;
        let first = self.random.below(OUTAGES);
        for kind in (first..first + OUTAGES).map(|it| it % OUTAGES) {
            let any = FIRST_DAEMON + self.random.below(self.setup.machines);
            let machine = self.fleet.leader().filter(|_| self.random.one_in(2)).unwrap_or(any);
            let (name, result) = match kind {
                0 => ("crash of a machine", self.crash_machine(machine)),
                1 => ("loss of the store", self.disturb_store(Self::crash_store)),
                2 => ("partition of a machine", self.cut_machine(machine)),
                3 => ("loss of the quorum", self.disturb_store(|it, _| it.separate(1..it.members))),
                _ => {
                    let member = self.random.between(1, self.members);
                    (
                        "partition of a member",
                        self.disturb_store(|it, _| it.separate(member..member + 1)),
                    )
                }
            };
            self.recorder.note(machine, format_args!("{name}: {:?}", self.fleet.places(None)));
            result.map_err(|why| format!("{name}, at {} ms: {why}", self.now_ms))?;
        }
        self.run_deploys()?;
        self.machines().for_each(|number| self.sim.crash(ip(number)));
        Ok(())
    }

    fn crash_machine(&mut self, number: u64) -> Result<(), String> {
        self.sim.crash(ip(number));
        self.fleet.crashed(number);
        // Some machines return before their registration expires.
        if self.random.one_in(2) {
            self.converge(None, 2 * TTL_MS)?;
        }
        self.sim.bounce(ip(number));
        self.converge(None, 2 * TTL_MS)
    }

    fn cut_machine(&mut self, number: u64) -> Result<(), String> {
        (1..=self.members).for_each(|member| self.sim.partition(ip(number), ip(member)));
        self.converge(Some(number), 2 * TTL_MS)?;
        self.heal();
        self.watch(Some(number), TTL_MS)?;
        self.converge(None, TTL_MS)
    }

    fn disturb_store(&mut self, fault: impl FnOnce(&mut Self, u64)) -> Result<(), String> {
        let (before, ms) = (self.fleet.jobs(), self.random.between(500, 2 * TTL_MS));
        fault(self, self.now_ms + ms);
        self.watch(None, ms)?;
        self.heal();
        self.watch(None, TTL_MS)?;
        self.converge(None, TTL_MS)?;
        let after = self.fleet.jobs();
        if after == before {
            Ok(())
        } else {
            Err(format!("jobs {before:?} became {after:?} in {ms} ms"))
        }
    }

    pub(super) fn crash_store(&mut self, until: u64) {
        (1..=self.members).for_each(|number| self.crash(number, until));
    }

    /// Cuts each of these members off from all others. Clients still reach them.
    pub(super) fn separate(&self, members: Range<u64>) {
        for member in members {
            let others = (1..=self.members).filter(|other| *other != member);
            others.for_each(|other| self.sim.partition(ip(member), ip(other)));
        }
    }

    /// Runs for a time, in which no unit may be on two machines besides `apart`.
    pub(super) fn watch(&mut self, apart: Option<u64>, ms: u64) -> Result<(), String> {
        for _ in 0..ms / CHECK_MS {
            for _ in 0..CHECK_MS / self.tick_ms {
                self.step()?;
            }
            self.fleet.check_single(apart)?;
        }
        Ok(())
    }

    fn converge(&mut self, apart: Option<u64>, ms_max: u64) -> Result<(), String> {
        let deadline = self.now_ms + ms_max;
        loop {
            self.watch(apart, CHECK_MS)?;
            let converged = self.fleet.check_converged(apart);
            if converged.is_ok() || self.now_ms > deadline {
                return converged;
            }
        }
    }
}
