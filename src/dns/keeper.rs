//! The member that leads: it probes the balancers, and gives the other parts their goal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::goal::{Addresses, Goal};
use crate::hook::Hook;
use crate::name_servers::NameServers;
use crate::probe::{self, Prober, ROUND};
use crate::proofs;
use crate::questions;
use crate::records::{self, Authority};
use crate::roster::{self, Judge};
use crate::saved::Saved;
use crate::sources::Sources;
use base::clock::Clock;
use base::net::Net;
use base::tasks::Tasks;
use rpc::document;
use rpc::keys::{Delete, Expect, Keys, KeysFailure, Write};
use rpc::lease::Lease;
use rpc::wire::dns::{self, Absence, LEADER, LISTED, ROSTER, Roster};

/// TTL of the lease. The loss of its holder stays unnoticed for this long.
const LEASE: Duration = Duration::from_secs(5);
const STORE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Least time between two attempts of a member to let another one reach the provider.
const HANDOVER_INTERVAL: Duration = Duration::from_mins(5);
/// Time beyond the TTL for which a machine expects visitors: they connect after their lookup.
const LINGER: Duration = Duration::from_secs(2);

/// Work that the settings ask for.
#[derive(Debug, Clone, Default)]
pub struct Duties {
    pub authority: Option<Authority>,
    pub hook: Option<Hook>,
}

#[derive(Debug)]
pub struct Keeper {
    /// Id of this machine.
    pub id: String,
    pub keys: Arc<dyn Keys>,
    pub net: Arc<dyn Net>,
    pub prober: Arc<dyn Prober>,
    pub clock: Arc<dyn Clock>,
}

/// State that the parts share while this member leads.
pub(crate) struct Term<'a> {
    pub(crate) keeper: &'a Keeper,
    pub(crate) tasks: Tasks,
    /// `None` until a balancer has answered.
    goal: watch::Sender<Option<Arc<Goal>>>,
    /// Signals that the provider does not answer this member.
    pub(crate) is_stuck: &'a Notify,
}

/// Addresses that visitors get from now on; `None` while that is unknown.
pub(crate) type Reached = watch::Sender<Option<Addresses>>;

/// Follows the goal.
pub(crate) struct Goals(watch::Receiver<Option<Arc<Goal>>>);

impl Goals {
    /// Waits for the first one.
    pub(crate) async fn current(&mut self) -> Arc<Goal> {
        loop {
            if let Some(goal) = self.0.borrow_and_update().clone() {
                return goal;
            }
            self.changed().await;
        }
    }

    /// Waits for a goal after the last [`Self::current`] one. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        self.0.changed().await.expect("the term has the sender");
    }
}

impl Keeper {
    /// Leads whenever it has the lease. It asks for its `duties` each time, so a member that was off does no outdated ones.
    pub async fn run<F: Future<Output = Option<Duties>>>(&self, duties: impl Fn() -> F) -> ! {
        let lease = Lease {
            keys: &*self.keys,
            path: LEADER,
            holder: &self.id,
            ttl: LEASE,
            interval: ROUND,
            timeout: STORE_TIMEOUT,
        };
        let mut may_hand_over_at = Instant::now();
        loop {
            let is_stuck = Notify::new();
            let work = || async {
                let Some(duties) = duties().await else { return };
                let term = Term {
                    keeper: self,
                    tasks: Tasks::default(),
                    goal: watch::Sender::default(),
                    is_stuck: &is_stuck,
                };
                let Err(failure) = term.run(&duties).await;
                tracing::warn!(%failure, "cannot use the store");
            };
            let stuck = async {
                sleep_until(may_hand_over_at).await;
                is_stuck.notified().await;
            };
            tokio::select! {
                biased;
                never = lease.lead(work, drop) => never,
                () = stuck => tracing::warn!("the provider does not answer; another member may try"),
            }

            self.resign().await;
            sleep(3 * ROUND).await;
            may_hand_over_at = Instant::now() + HANDOVER_INTERVAL;
        }
    }

    /// Lets another member lead at once.
    pub async fn resign(&self) {
        let own = Delete { recursive: false, dir: false, expect: Expect::Value(self.id.clone()) };
        timeout(STORE_TIMEOUT, self.keys.delete(LEADER, own)).await.ok();
    }
}

impl Term<'_> {
    pub(crate) fn goals(&self) -> Goals {
        Goals(self.goal.subscribe())
    }

    pub(crate) fn now(&self) -> u64 {
        self.keeper.clock.now().as_secs()
    }

    async fn run(&self, duties: &Duties) -> Result<!, KeysFailure> {
        let _stops = self.tasks.stopping().drop_guard();
        let [of_records, of_hook] = [(); 2].map(|()| Reached::default());
        let awaited = [
            duties.authority.as_ref().map(|_| &of_records),
            duties.hook.as_ref().map(|_| &of_hook),
        ];
        let awaited: Vec<_> = awaited.into_iter().flatten().collect();

        let keep_zones = async {
            let Some(authority) = &duties.authority else { return std::future::pending().await };
            let servers = NameServers::new(self.keeper.net.clone(), authority.provider.clone());
            tokio::select! {
                biased;
                ended = Box::pin(records::run(self, authority, &servers, &of_records)) => ended,
                ended = Box::pin(proofs::run(self, authority, &servers)) => ended,
                ended = Box::pin(questions::run(self, authority)) => ended,
            }
        };
        let call_hook = async {
            let Some(hook) = &duties.hook else { return std::future::pending().await };
            Box::pin(hook.run(self, &of_hook)).await
        };
        tokio::select! {
            biased;
            ended = Box::pin(self.watch_balancers(duties, &awaited)) => ended,
            ended = keep_zones => ended,
            ended = call_hook => ended,
        }
    }

    async fn watch_balancers(
        &self,
        duties: &Duties,
        awaited: &[&Reached],
    ) -> Result<!, KeysFailure> {
        let Keeper { id, keys, prober, .. } = self.keeper;
        let mut sources = Sources::follow(keys, &self.tasks);
        let mut saved = Saved::<Roster>::read(&**keys, ROSTER).await?;
        let mut listed = Listed::read(&**keys, duties).await?;
        let mut judge = Judge::new(id, &saved.value);

        let mut next_round = Instant::now() + ROUND / 4;
        loop {
            tokio::select! {
                biased;
                never = sources.run() => never,
                () = sleep_until(next_round) => next_round = Instant::now() + ROUND,
            }
            if !sources.are_current() {
                continue;
            }

            let mut candidates = sources.candidates();
            let surplus = roster::narrow(&mut candidates, &saved.value);
            let heard = probe::all(&**prober, &candidates, id).await;

            let mut roster = judge.next(&saved.value, &candidates, &heard, self.now());
            roster.left_out.extend(surplus.into_iter().map(|id| (id, Absence::Surplus)));
            log_changes(&saved.value, &roster);
            listed.add(&roster).await?;
            saved.set(roster).await?;

            let wildcards =
                duties.authority.iter().flat_map(|it| it.setting.zones.wildcards.clone());
            let names = sources.names().into_iter().chain(wildcards).collect();
            let goal = Goal {
                balancers: saved.value.balancers.clone(),
                own: sources.own_addresses(),
                names,
            };
            let goal = (!goal.balancers.is_empty()).then(|| Arc::new(goal));
            self.goal.send_if_modified(|known| std::mem::replace(known, goal.clone()) != goal);

            let addresses = Some(saved.value.addresses());
            if awaited.iter().all(|reached| *reached.borrow() == addresses) {
                listed.release_all_but(&saved.value).await?;
            }
        }
    }
}

fn log_changes(before: &Roster, after: &Roster) {
    for (id, one) in
        after.balancers.iter().filter(|(id, one)| before.balancers.get(*id) != Some(one))
    {
        tracing::info!(machine = id, one.hostname, ?one.addresses, "balancer gets visitors");
    }
    for (id, one) in before.balancers.iter().filter(|(id, _)| !after.balancers.contains_key(*id)) {
        tracing::info!(machine = id, one.hostname, why = ?after.left_out.get(id), "balancer gets no visitors");
    }
}

/// Keys that tell a machine whether visitors may still come. The store's own expiry times them, so no clocks must agree.
struct Listed<'a> {
    keys: &'a dyn Keys,
    /// Machines whose keys have no TTL.
    held: BTreeSet<String>,
    ttl: Duration,
}

impl<'a> Listed<'a> {
    async fn read(keys: &'a dyn Keys, duties: &Duties) -> Result<Self, KeysFailure> {
        let all: BTreeMap<_, _> = document::list(keys, LISTED).await?;
        let held = all.into_iter().filter(|(_, node)| node.expiration.is_none()).map(|(id, _)| id);
        let ttl = duties.authority.as_ref().map_or(dns::TTL, |it| it.setting.ttl);
        Ok(Self { keys, held: held.collect(), ttl: Duration::from_secs(ttl.into()) + LINGER })
    }

    async fn add(&mut self, roster: &Roster) -> Result<(), KeysFailure> {
        for id in roster.balancers.keys() {
            if self.held.insert(id.clone()) {
                self.keys.put(&format!("{LISTED}/{id}"), Write::set("")).await?;
            }
        }
        Ok(())
    }

    async fn release_all_but(&mut self, roster: &Roster) -> Result<(), KeysFailure> {
        let gone: Vec<_> =
            self.held.extract_if(.., |id| !roster.balancers.contains_key(id)).collect();
        for id in gone {
            self.keys.put(&format!("{LISTED}/{id}"), Write::set("").with_ttl(self.ttl)).await?;
        }
        Ok(())
    }
}
