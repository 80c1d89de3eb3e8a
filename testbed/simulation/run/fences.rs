//! Faults of the machine with a fenced unit. The unit must never run twice, and must run again after each repair.

use std::time::Duration;

use crate::fleet::{FENCED, TTL_MS};
use crate::run::outages::CHECK_MS;
use crate::run::{Simulation, ip};

/// Number of faults in a run.
const FAULTS: u64 = 3;
/// Time in which the unit runs again, in milliseconds: that of a registration and of a lease, with a margin.
const RETURN_MS_MAX: u64 = 5 * TTL_MS;

impl Simulation {
    /// Runs the faults, and turns the machines off.
    pub(super) fn run_fences(&mut self) -> Result<(), String> {
        for fault in 1..=FAULTS {
            let (holder, ms) = (self.await_holder()?, self.random.between(1_000, 60_000));
            match self.random.below(6) {
                0 => self.crash_store(self.now_ms + ms),
                1 => {
                    self.sim.crash(ip(holder));
                    self.fleet.crashed(holder);
                    self.sim.bounce(ip(holder));
                }
                // Its writes arrive, but not their answers.
                2 => (1..=self.members)
                    .for_each(|member| self.sim.partition_oneway(ip(member), ip(holder))),
                _ => {
                    (1..=self.members)
                        .for_each(|member| self.sim.partition(ip(holder), ip(member)));
                }
            }
            if self.random.one_in(2) {
                // All registrations expire at once.
                self.hosts
                    .values()
                    .for_each(|host| host.clock.set_offset(Duration::from_hours(24 * fault)));
            }
            self.watch_fence(ms)?;
            self.heal();
        }
        self.await_holder()?;
        self.machines().for_each(|number| self.sim.crash(ip(number)));
        Ok(())
    }

    fn watch_fence(&mut self, ms: u64) -> Result<(), String> {
        (0..ms / CHECK_MS).try_for_each(|_| {
            self.fleet.enforce_fences(Duration::from_millis(self.now_ms));
            self.watch(None, CHECK_MS).map_err(|why| format!("at {} ms: {why}", self.now_ms))
        })
    }

    /// Waits until the unit runs, and returns its machine.
    fn await_holder(&mut self) -> Result<u64, String> {
        for _ in 0..RETURN_MS_MAX / CHECK_MS {
            self.watch_fence(CHECK_MS)?;
            if let Some([holder]) = self.fleet.places(None).get(FENCED.0).map(Vec::as_slice) {
                return Ok(*holder);
            }
        }
        Err(format!("at {} ms the fenced unit runs nowhere", self.now_ms))
    }
}
