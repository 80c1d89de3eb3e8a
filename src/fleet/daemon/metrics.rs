//! Metrics of the daemon, with the names of fleet 1.0.0 where it has them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::daemon::engine::schedule::{Decision, UnscheduleReason};
use crate::daemon::view::ClusterView;
use base::clock::{Clock as _, SystemClock};
use base::metrics::{Counter, Histogram, Kind, Page};

/// Labels of the two kinds of decisions.
const TASKS: [&str; 2] = ["AttemptScheduleUnit", "UnscheduleUnit"];

/// Counters of one daemon.
#[derive(Debug)]
pub struct Metrics {
    elected_secs: AtomicU64,
    rounds: Counter,
    round_times: Histogram,
    tasks: [Counter; 2],
    failed_tasks: [Counter; 2],
    /// Units whose machine was gone, and units whose machine no longer suited them.
    displaced: [Counter; 2],
}

impl Default for Metrics {
    fn default() -> Self {
        let (elected_secs, rounds, tasks, failed_tasks, displaced) = Default::default();
        let round_times = Histogram::new(Duration::from_micros(250));
        Self { elected_secs, rounds, round_times, tasks, failed_tasks, displaced }
    }
}

impl Metrics {
    /// Records that this machine has become the leader.
    pub fn elected(&self) {
        self.elected_secs.store(SystemClock.now().as_secs(), Ordering::Relaxed);
    }

    /// Records a round of the engine.
    pub fn round_ended(&self, took: Duration) {
        self.rounds.add(1);
        self.round_times.observe(took);
    }

    pub fn decided(&self, decision: &Decision, is_written: bool) {
        let counters = if is_written { &self.tasks } else { &self.failed_tasks };
        let Decision::Unschedule { why, .. } = decision else { return counters[0].add(1) };
        counters[1].add(1);
        self.displaced[0].add((*why == UnscheduleReason::MachineGone).into());
        self.displaced[1].add(matches!(why, UnscheduleReason::Unsuitable(_)).into());
    }

    /// Returns the page for Prometheus.
    pub fn page(&self, view: &ClusterView) -> String {
        let mut page = Page::default();
        let elected = self.elected_secs.load(Ordering::Relaxed);
        page.one(
            Kind::Gauge,
            "fleet_engine_leader_start_time",
            "Unix time of this engine's last election.",
            elected,
        );
        page.one(
            Kind::Counter,
            "fleet_engine_reconcile_count_total",
            "Rounds of this engine.",
            self.rounds.get(),
        );
        page.histograms(
            "fleet_engine_reconcile_duration_second",
            "Duration of the rounds.",
            &[("", &self.round_times)],
        );
        for (name, about, types, counters) in [
            (
                "reconcile_failure",
                "Units that lost their machine.",
                ["machine_away", "run"],
                &self.displaced,
            ),
            ("task", "Written decisions.", TASKS, &self.tasks),
            ("task_failure", "Decisions that were not written.", TASKS, &self.failed_tasks),
        ] {
            let samples = types
                .iter()
                .zip(counters)
                .map(|(kind, counter)| (format!("type=\"{kind}\""), counter.get()));
            page.family(Kind::Counter, &format!("fleet_engine_{name}_count_total"), about, samples);
        }
        let is_live = u8::from(view.health().borrow().live());
        page.one(
            Kind::Gauge,
            "fleet_store_available",
            "1 if this machine is registered and up to date.",
            is_live,
        );
        if view.read(|cluster| cluster.feed().is_some()) {
            return page.into_text();
        }
        let (machines, unplaced) =
            view.read(|cluster| (cluster.machines().len(), cluster.index().unplaced.len()));
        page.one(Kind::Gauge, "fleet_machines", "Registered machines.", machines);
        page.one(Kind::Gauge, "fleet_units_unplaced", "Units that wait for a machine.", unplaced);
        page.into_text()
    }
}
