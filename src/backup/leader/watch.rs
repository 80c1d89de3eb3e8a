//! Keeps the leader's overview current, holds the roll call, and tells which stacks have work.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::error::Result;
use crate::leader::roll_call::{self, Group};
use crate::leader::schedule::{Due, Overview};
use crate::leader::{Leader, ending};
use base::exit::chain;
use fleet_api::wire::api::Machine;
use fleet_api::wire::data::Data;

const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// Least time between two rounds. Work that fails at once must not be repeated without a break.
const ROUND_DELAY: Duration = Duration::from_secs(1);
/// The overview takes all units to read. That happens at this interval, and for this long after a change in each round.
const OVERVIEW_INTERVAL: Duration = Duration::from_mins(1);

/// Stacks with their work, the most urgent first.
pub(super) type Agenda = Vec<(Due, String)>;

struct Watcher<'a> {
    leader: &'a Leader,
    overview: &'a watch::Sender<Option<Arc<Overview>>>,
    /// Machines and data at the last round, and `true` if there was a bucket. These are cheap to read.
    seen: (Vec<Machine>, Vec<Data>, bool),
    changed_at: Instant,
    read_at: Instant,
}

/// `ended` tells that some work has ended.
pub(super) async fn run(leader: &Leader, agendas: &mpsc::Sender<Agenda>, ended: &Notify) -> ! {
    let (overview, latest) = watch::channel(None);
    let now = Instant::now();
    let mut watcher = Watcher {
        leader,
        overview: &overview,
        seen: Default::default(),
        changed_at: now,
        read_at: now,
    };

    let rounds = async {
        let mut has_ended = true;
        loop {
            match watcher.round(has_ended).await {
                Ok(agenda) => drop(agendas.send(agenda).await),
                Err(error) => {
                    tracing::warn!(why = chain(&error), "cannot tell which backups are due");
                }
            }
            sleep(ROUND_DELAY).await;
            has_ended =
                timeout(ROUND_INTERVAL.saturating_sub(ROUND_DELAY), ended.notified()).await.is_ok();
        }
    };
    let ask = |overview: Arc<Overview>| async move {
        roll_call::ask(leader, &overview, Group::Bucket).await;
    };
    let measure = |group| {
        move |overview: Arc<Overview>| async move {
            roll_call::measure(leader, &overview, group).await;
        }
    };
    tokio::select! {
        biased;
        never = rounds => never,
        never = repeat(latest.clone(), ask) => never,
        never = repeat(latest.clone(), measure(Group::Members)) => never,
        never = repeat(latest, measure(Group::Bucket)) => never,
    }
}

/// Does slow work with the latest overview, so that it delays no round.
async fn repeat<F: Future<Output = ()>>(
    mut latest: watch::Receiver<Option<Arc<Overview>>>,
    work: impl Fn(Arc<Overview>) -> F,
) -> ! {
    loop {
        let overview = latest.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        if let Some(overview) = overview {
            work(overview).await;
        }
        sleep(ROUND_INTERVAL).await;
    }
}

impl Watcher<'_> {
    async fn round(&mut self, has_ended: bool) -> Result<Agenda> {
        let leader = self.leader;
        let overview = self.overview(has_ended).await?;
        roll_call::ask(leader, &overview, Group::Members).await;
        roll_call::publish(leader).await?;
        if let Err(error) = ending::order_due(leader).await {
            tracing::warn!(why = chain(&error), "cannot end the stacks that have expired");
        }

        let roll = leader.roll.lock();
        Ok(overview.agenda(&roll, leader.now()))
    }

    async fn overview(&mut self, has_ended: bool) -> Result<Arc<Overview>> {
        let fleet = &self.leader.fleet;
        let seen = (
            fleet.machines().await?,
            fleet.data().await?.unwrap_or_default(),
            self.leader.destinations.has_bucket(),
        );
        if std::mem::replace(&mut self.seen, seen) != self.seen {
            self.changed_at = Instant::now();
        }

        let is_current = !has_ended
            && self.changed_at.elapsed() > OVERVIEW_INTERVAL
            && self.read_at.elapsed() < OVERVIEW_INTERVAL;
        let known = self.overview.borrow().clone().filter(|_| is_current);
        if let Some(known) = known {
            return Ok(known);
        }

        let overview = Arc::new(Overview::read(self.leader).await?);
        self.overview.send_replace(Some(overview.clone()));
        self.read_at = Instant::now();
        Ok(overview)
    }
}
