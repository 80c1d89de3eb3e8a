//! The member that leads the backups. It gives each stack one piece of work at a time: a person's job, or what is due.
//!
//! ```text
//!   jobs ───────────────┐            ┌─▶ back_up ─────────┬─▶ work ─▶ orders to the machines
//!                       ├─▶ dispatch ┼─▶ upkeep, removal ─┼─▶ places ─▶ site
//!   watch ─┬─▶ schedule ┘            └─▶ restore, moving ─▶ handover ─▶ fleet's API
//!          └─▶ roll_call: the evidence for `corebox status`
//! ```
//! A job ends scheduled work. Work that loses its leader has changed nothing, or is committed and continued by the next.
//!
//! **Not here:** any access to the data (`machine`).

mod back_up;
mod capture;
mod dispatch;
mod ending;
mod handover;
mod leftovers;
mod moving;
mod pace;
mod places;
mod removal;
mod restore;
mod retention;
mod roll_call;
mod roster;
mod schedule;
mod services;
mod site;
#[cfg(test)]
mod tests;
mod upkeep;
mod watch;
mod work;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::destinations::Destinations;
use crate::error::{Result, refused};
use crate::leader::roll_call::Roll;
use crate::leader::schedule::Due;
use crate::leader::work::Work;
use crate::store::{Store, by_stack};
use base::clock::Clock;
use base::exit::chain;
use base::tasks::Tasks;
use fleet_api::client::FleetClient;
use fleet_api::wire::backups::{JOBS, Job, JobPhase, LEADER};
use rpc::lease::Lease;
use rpc::mirror::{self, Values};
use rpc::wire::backups::{ANSWERS, ORDERS};

const LEASE: Duration = Duration::from_secs(15);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
/// A later answer would come after the end of the term.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(12);

/// Interval between two searches for locks that no job has.
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);
/// Stacks with scheduled work at once. Each may run several restics on this member.
const SCHEDULED_MAX: usize = 2;
/// Further ones whose places are filled, which must not wait for the long backup of another stack.
const FILLS_MAX: usize = 2;

#[derive(Debug)]
pub(crate) struct Leader {
    /// Id of this machine.
    id: String,
    store: Store,
    fleet: FleetClient,
    destinations: Arc<dyn Destinations>,
    clock: Arc<dyn Clock>,
    roll: Arc<Mutex<Roll>>,
}

/// Work of one stack.
struct Running {
    /// Id of its job; `None` if it is scheduled.
    job: Option<String>,
    stop: CancellationToken,
}

impl Leader {
    pub(crate) fn new(
        id: String,
        store: Store,
        fleet: FleetClient,
        destinations: Arc<dyn Destinations>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let mut fleet = fleet.with_author("a restore".to_owned());
        fleet.become_patient();
        Self { id, store, fleet, destinations, clock, roll: Arc::default() }
    }

    /// Returns the Unix time.
    fn now(&self) -> u64 {
        self.clock.now().as_secs()
    }

    /// Fails unless this member still leads.
    async fn confirm(&self) -> Result<()> {
        if self.store.is_leader(&self.id).await? { Ok(()) } else { refused("another member leads") }
    }

    /// Ends all that earlier leaders have left, but for committed jobs.
    async fn take_over(&self) -> Result<()> {
        *self.roll.lock() = Roll::default();
        for directory in [ORDERS, ANSWERS] {
            self.store.remove(directory).await?;
        }
        self.sweep(Vec::new()).await
    }

    /// Removes the locks of the jobs that are not committed, but for those with some ids.
    async fn sweep(&self, mut kept: Vec<String>) -> Result<()> {
        for job in self.store.list::<serde_json::Value>(JOBS).await?.into_values() {
            let id = job["id"].as_str().map(str::to_owned);
            // A job of a later version may be committed too.
            let phase = serde_json::from_value::<Job>(job).map(|job| job.phase);
            kept.extend(id.filter(|_| matches!(phase, Ok(JobPhase::Committed(_)) | Err(_))));
        }
        handover::unlock(&self.store, |id, _| kept.iter().all(|own| own != id)).await
    }
}

pub(crate) async fn contend(leader: Arc<Leader>) {
    let lease = Lease {
        keys: &*leader.store.keys,
        path: LEADER,
        holder: &leader.id,
        ttl: LEASE,
        interval: RENEWAL_INTERVAL,
        timeout: RENEWAL_TIMEOUT,
    };
    let work = || async {
        let Err(error) = lead(&leader).await;
        tracing::warn!(why = chain(&error), "cannot lead the backups");
    };
    lease.lead(work, |_| {}).await;
}

async fn lead(leader: &Arc<Leader>) -> Result<!> {
    leader.take_over().await?;
    let tasks = Tasks::default();
    let _stops = tasks.stopping().drop_guard();

    let ((sender, mut ends), (agenda, mut agendas)) = (mpsc::channel(1), mpsc::channel(1));
    let mut changes = mirror::follow(leader.store.keys.clone(), JOBS, &tasks);
    let has_ended = Arc::new(Notify::new());
    let (own, wake) = (leader.clone(), has_ended.clone());
    tasks.spawn_until_stopped("watch", async move {
        match Box::pin(watch::run(&own, &agenda, &wake)).await {}
    });
    let mut sweeps = interval(SWEEP_INTERVAL);
    sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let (mut values, mut running, mut due) =
        (Values::default(), BTreeMap::<String, Running>::new(), VecDeque::new());
    // The last job of each stack that has ended. The mirror may not show that yet.
    let mut ended = BTreeMap::new();
    loop {
        tokio::select! {
            biased;
            Some(change) = changes.recv() => values.apply(change),
            Some(stack) = ends.recv() => {
                let job = running.remove(&stack).and_then(|work| work.job);
                ended.extend(job.map(|id| (stack, id)));
                has_ended.notify_one();
            }
            Some(agenda) = agendas.recv() => due = agenda.into(),
            _ = sweeps.tick() => {
                // A restore of the store may bring back a job or its locks.
                ended.clear();
                leader.sweep(running.values().filter_map(|work| work.job.clone()).collect()).await.ok();
            }
        }

        let jobs = by_stack::<Job>(&values);
        let is_open =
            |stack: &str, job: &Job| !job.has_ended() && ended.get(stack) != Some(&job.id);

        for (stack, work) in &running {
            let job = jobs.get(&**stack);
            let goes_on = match &work.job {
                Some(id) => job.is_some_and(|job| job.id == *id),
                None => !job.is_some_and(|job| is_open(stack, job)),
            };
            if !goes_on {
                work.stop.cancel();
            }
        }

        let start = |stack: &str, job| start(leader, stack, job, &sender, &tasks);
        for (stack, job) in jobs.iter().filter(|(stack, job)| is_open(stack, job)) {
            running
                .entry((*stack).to_owned())
                .or_insert_with(|| start(stack, Some(job.id.clone())));
        }
        let has_room = |running: &BTreeMap<_, Running>, next: &Due| {
            let more = if *next < Due::Backup { FILLS_MAX } else { 0 };
            running.values().filter(|work| work.job.is_none()).count() < SCHEDULED_MAX + more
        };
        while let Some((_, stack)) = due.pop_front_if(|(next, _)| has_room(&running, next)) {
            running.entry(stack).or_insert_with_key(|stack| start(stack, None));
        }
    }
}

fn start(
    leader: &Arc<Leader>,
    stack: &str,
    job: Option<String>,
    ends: &mpsc::Sender<String>,
    tasks: &Tasks,
) -> Running {
    let running = Running { job: job.clone(), stop: CancellationToken::new() };
    let (leader, stack, stop, ends) =
        (leader.clone(), stack.to_owned(), running.stop.clone(), ends.clone());
    tasks.spawn_until_stopped("work", async move {
        Box::pin(Work::new(&leader, &stack, job).run(&stop)).await;
        ends.send(stack).await.ok();
    });
    running
}
