//! Machines that pause, crash, or lose links, while the others probe them.
//!
//! No unit with a fence or with data runs twice, only a silent machine loses instances, and the surplus always goes.

use std::time::Duration;

use serde_json::json;

use crate::fleet::TTL_MS;
use crate::run::outages::CHECK_MS;
use crate::run::{FIRST_DAEMON, Simulation, ip};

/// Instances of the service that may overlap: one for each machine.
const WEBS: usize = 4;
/// Services with one instance that must stay single, and their further lines.
const SINGLES: [(&str, &str); 3] = [
    ("services/fenced@.service", "[X-Fleet]\nFence=true"),
    ("services/db@.service", "Data=db"),
    ("services/beat@.service", "[Unit]\nX-StopFirst=true"),
];
const FAULTS: u64 = 5;
/// Longest pause that moves nothing.
const PAUSE_MS: u64 = 5_000;
/// Time in which a replacement runs. No registration has expired by then.
const FAILOVER_MS: u64 = 9_000;

impl Simulation {
    /// Runs each kind of fault once, and turns the machines off.
    pub(super) fn run_failovers(&mut self) -> Result<(), String> {
        let web = format!("[X-Service]\nInstances={WEBS}\nHealthCheck=exec:good");
        self.fleet.deploy_file("services/web@.service", &web, &json!(null));
        for (path, more) in SINGLES {
            self.fleet.deploy_file(
                path,
                &format!("[X-Service]\nInstances=1\n{more}"),
                &json!(null),
            );
        }
        self.settle()?;

        let first = self.random.below(FAULTS);
        for kind in (first..first + FAULTS).map(|it| it % FAULTS) {
            let holders: Vec<_> = self.places_of("web@", None);
            let any = holders[usize::try_from(self.random.below(WEBS as u64)).unwrap_or(0)];
            let victim = self.fleet.leader().filter(|_| self.random.one_in(2)).unwrap_or(any);
            let result = self.silence(kind, victim).and_then(|()| self.settle());
            result
                .map_err(|why| format!("fault {kind} of {victim}, at {} ms: {why}", self.now_ms))?;
        }
        self.machines().for_each(|number| self.sim.crash(ip(number)));
        Ok(())
    }

    fn silence(&mut self, kind: u64, victim: u64) -> Result<(), String> {
        let machines: Vec<_> = self.machines().filter(|other| *other != victim).collect();
        let all: Vec<_> = (1..=self.members).chain(machines.iter().copied()).collect();
        match kind {
            0 => self.without_moves(|it| {
                for other in &all {
                    it.sim.hold(ip(victim), ip(*other));
                }
                it.observe(PAUSE_MS)?;
                for other in &all {
                    it.sim.release(ip(victim), ip(*other));
                }
                Ok(())
            }),
            // One witness is not enough.
            1 => self.without_moves(|it| {
                it.sim.partition_oneway(ip(victim), ip(machines[0]));
                it.observe(TTL_MS)
            }),
            2 => self.fail_over(victim, |it| {
                it.sim.crash(ip(victim));
                it.fleet.crashed(victim);
            }),
            3 => self.fail_over(victim, |it| {
                for other in &all {
                    it.sim.partition(ip(victim), ip(*other));
                }
            }),
            // It hears nobody, but reaches the store.
            _ => self.fail_over(victim, |it| {
                for other in &machines {
                    it.sim.partition_oneway(ip(*other), ip(victim));
                }
            }),
        }?;

        if kind == 2 {
            self.sim.bounce(ip(victim));
        }
        self.mend_links();
        Ok(())
    }

    fn mend_links(&mut self) {
        for machine in self.machines() {
            for other in (1..=self.members).chain(FIRST_DAEMON..machine) {
                self.sim.repair(ip(machine), ip(other));
            }
        }
    }

    fn without_moves(
        &mut self,
        fault: impl FnOnce(&mut Self) -> Result<(), String>,
    ) -> Result<(), String> {
        let before = self.fleet.jobs();
        fault(self)?;
        self.observe(TTL_MS)?;

        let after = self.fleet.jobs();
        if after == before {
            Ok(())
        } else {
            Err(format!("the jobs {before:?} have become {after:?}"))
        }
    }

    fn fail_over(&mut self, victim: u64, fault: impl FnOnce(&mut Self)) -> Result<(), String> {
        let before = self.fleet.places(Some(victim));
        fault(self);
        self.observe(FAILOVER_MS)?;
        if self.places_of("beat@", None).len() > 1 {
            return Err("a service that stops first has not waited for the registration".to_owned());
        }

        if self.places_of("web@", Some(victim)).len() < WEBS {
            return Err(format!("no replacement runs: {:?}", self.fleet.places(None)));
        }

        let ms = self.random.below(2 * TTL_MS);
        self.observe(ms)?;
        let after = self.fleet.places(Some(victim));
        let moved = before.iter().find(|(unit, on)| after.get(*unit) != Some(on));
        moved.map_or(Ok(()), |(unit, _)| Err(format!("{unit} has left a machine that works")))
    }

    /// Returns the machine of each running instance of a service.
    fn places_of(&self, prefix: &str, apart: Option<u64>) -> Vec<u64> {
        let places = self.fleet.places(apart).into_iter();
        places.filter(|(unit, _)| unit.starts_with(prefix)).flat_map(|(_, on)| on).collect()
    }

    fn observe(&mut self, ms: u64) -> Result<(), String> {
        let end = self.now_ms + ms;
        while self.now_ms < end {
            self.step()?;
            if !self.now_ms.is_multiple_of(CHECK_MS) {
                continue;
            }

            self.fleet.enforce_fences(Duration::from_millis(self.now_ms));
            if ["fenced@", "db@"].iter().any(|prefix| self.places_of(prefix, None).len() > 1) {
                return Err(format!("a unit runs twice: {:?}", self.fleet.places(None)));
            }
        }
        Ok(())
    }

    /// Waits until each service has had just its instances for longer than a registration lasts.
    fn settle(&mut self) -> Result<(), String> {
        let (deadline, mut since) = (self.now_ms + 10 * TTL_MS, self.now_ms);
        while self.now_ms < since + TTL_MS {
            self.observe(CHECK_MS)?;
            let counts =
                ["web@", "fenced@", "db@", "beat@"].map(|it| self.places_of(it, None).len());
            if counts != [WEBS, 1, 1, 1] {
                since = self.now_ms;
            }
            if self.now_ms > deadline {
                return Err(format!("the units stay at {:?}", self.fleet.places(None)));
            }
        }
        Ok(())
    }
}
