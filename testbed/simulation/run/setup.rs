//! Parameters of a run.

use etcd::consensus::mistakes::Mistakes;

/// Parameters of a run.
#[derive(Debug, Clone)]
pub struct Setup {
    /// Seed of all random numbers.
    pub seed: u64,
    /// Planted mistakes of the members.
    pub mistakes: Mistakes,
    /// Simulated time with faults, in milliseconds.
    pub fault_ms: u64,
    /// Timeout for the repaired cluster to recover, in simulated milliseconds.
    pub repair_ms: u64,
    /// Number of daemons of the container network, which then replace the other clients.
    pub daemons: u64,
    /// Number of machines that take turns to restart. They replace the other clients, too.
    pub restarts: u64,
    /// Number of users whose permission changes. They replace the other clients, too.
    pub users: u64,
    /// Number of machines with fleet. They replace the other clients, too.
    pub machines: u64,
    pub scenario: Scenario,
    /// Delay of every message, in milliseconds; `None` for random ones.
    pub latency_ms: Option<u64>,
    /// `true` to keep the lines of the trace besides their hash.
    pub keep_lines: bool,
}

impl Setup {
    /// Returns the default parameters for a seed.
    pub fn new(seed: u64) -> Self {
        let mistakes = Mistakes::default();
        let (daemons, restarts, users, machines) = (0, 0, 0, 0);
        let (fault_ms, repair_ms, keep_lines) = (10_000, 20_000, false);
        Self {
            seed,
            mistakes,
            fault_ms,
            repair_ms,
            daemons,
            restarts,
            users,
            machines,
            scenario: Scenario::Outages,
            latency_ms: None,
            keep_lines,
        }
    }

    /// Returns the parameters for a seed with machines of fleet.
    pub fn with_fleet(seed: u64) -> Self {
        Self { machines: 4, repair_ms: 600_000, ..Self::new(seed) }
    }

    /// Returns the parameters for a seed with a fenced unit.
    pub fn with_fence(seed: u64) -> Self {
        Self { machines: 3, scenario: Scenario::Fence, fault_ms: 3_000, ..Self::with_fleet(seed) }
    }

    /// Returns the parameters for a seed with machines that probe each other.
    pub fn with_failover(seed: u64) -> Self {
        Self { machines: 4, scenario: Scenario::Failover, ..Self::with_fence(seed) }
    }
}

/// Units and faults of the machines with fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scenario {
    /// Plain units through outages, and then deploys.
    Outages,
    /// One fenced unit.
    Fence,
    /// Services whose machines go silent.
    Failover,
}
