//! Brings the records of each host to the goal, and looks at them again from time to time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until, timeout};

use crate::goal::{Addresses, Goal};
use crate::keeper::{Reached, Term};
use crate::name_servers::{NameServers, Spread};
use crate::plan::{self, Steps};
use crate::provider::{Kind, Place, Provider, ProviderError};
use crate::saved::Saved;
use crate::survey::Survey;
use fleet_api::wire::service::is_dns_name;
use rpc::keys::KeysFailure;
use rpc::wire::dns::{DnsSetting, Host, RECORDS, Records, Verdict};

/// Most hosts. They are all in one key.
const HOSTS_MAX: usize = 1_000;
/// Hosts that are worked on at once.
const BATCH_MAX: usize = 8;
/// Seconds for which a host without a route keeps its records. A stack that is deployed again finds them.
const UNROUTED_SECONDS: u64 = 24 * 3_600;
/// Time between two looks at a host that is right, and at one that waits for its owner.
const REVIEW_INTERVAL: Duration = Duration::from_mins(5);
const OBSTACLE_INTERVAL: Duration = Duration::from_secs(15);
/// Least time between two such looks. Providers allow some thousand requests in an hour.
const REVIEW_PAUSE: Duration = Duration::from_secs(5);
/// First and longest delay after a failure.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));
/// Time without an answer from the provider after which another member may have more luck.
const STUCK_TIME: Duration = Duration::from_secs(8);
/// Time after which a name server that lags is no longer awaited.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(90);
const TICK: Duration = Duration::from_secs(1);

/// Zones that the cluster may change.
#[derive(Debug, Clone)]
pub struct Authority {
    pub setting: DnsSetting,
    pub serial: u64,
    pub provider: Arc<dyn Provider>,
}

impl Authority {
    /// Returns `None` for a name whose records are not the cluster's.
    pub(crate) fn place<'a>(&'a self, name: &'a str) -> Option<Place<'a>> {
        let zone = self.setting.zones.of(name).filter(|_| is_dns_name(name.trim_prefix("*.")))?;
        Some(Place { zone, name })
    }

    pub(crate) fn own_names<'a>(
        &self,
        names: impl IntoIterator<Item = &'a String>,
    ) -> BTreeSet<String> {
        names.into_iter().filter(|name| self.place(name).is_some()).cloned().collect()
    }
}

/// Last look of this member at a host.
#[derive(Debug)]
struct Visit {
    /// Addresses that its records are known to have.
    reached: Option<Addresses>,
    at: Instant,
    /// Failures in a row.
    failures: u32,
}

/// Order of the work. Pure.
#[derive(Debug)]
struct Agenda {
    visits: BTreeMap<String, Visit>,
    reviewed_at: Instant,
}

impl Agenda {
    /// Believes the records of an earlier member that had finished.
    fn new(known: &Records, serial: u64) -> Self {
        let now = Instant::now();
        let is_done = |host: &Host| host.verdict != Verdict::Unknown && host.failure.is_none();
        let done = known
            .hosts
            .iter()
            .filter(|(_, host)| known.is_settled && known.serial == serial && is_done(host));
        let visit = || Visit { reached: Some(known.addresses.clone()), at: now, failures: 0 };
        Self { visits: done.map(|(name, _)| (name.clone(), visit())).collect(), reviewed_at: now }
    }

    fn is_behind(&self, (name, host): (&String, &Host), wanted: &Addresses) -> bool {
        host.verdict == Verdict::Kept
            && self.visits.get(name).is_none_or(|it| it.reached.as_ref() != Some(wanted))
    }

    fn has_failures(&self) -> bool {
        self.visits.values().any(|visit| visit.failures > 0)
    }

    /// Returns the next hosts: those that visitors wait for, then new ones, and else the one whose review is due.
    fn due(&mut self, records: &Records, wanted: &Addresses, unix_time: u64) -> Vec<String> {
        self.visits.retain(|name, _| records.hosts.contains_key(name));
        let now = Instant::now();

        let mut urgent = Vec::new();
        let mut reviews = Vec::new();
        for (name, host) in &records.hosts {
            let is_behind = self.is_behind((name, host), wanted);
            match self.visits.get(name) {
                Some(Visit { at, failures: count @ 1.., .. }) => {
                    let delay = (RETRY_DELAYS.0 * (1 << (count - 1).min(16))).min(RETRY_DELAYS.1);
                    urgent.extend((*at + delay <= now).then_some((!is_behind, *count, name)));
                }
                Some(Visit { at, .. }) if !is_behind && !has_expired(host, unix_time) => {
                    let waits = host.verdict.is_obstacle();
                    reviews.push((
                        *at + if waits { OBSTACLE_INTERVAL } else { REVIEW_INTERVAL },
                        name,
                    ));
                }
                Some(_) | None => urgent.push((!is_behind, 0, name)),
            }
        }

        urgent.sort();
        let mut due: Vec<_> =
            urgent.into_iter().take(BATCH_MAX).map(|(.., name)| name.clone()).collect();
        let review = reviews
            .into_iter()
            .min()
            .filter(|(at, _)| now >= *at.max(&(self.reviewed_at + REVIEW_PAUSE)));
        if let Some((_, name)) = review.filter(|_| due.is_empty()) {
            self.reviewed_at = now;
            due.push(name.clone());
        }
        due
    }

    fn note(&mut self, name: &str, reached: Result<Option<Addresses>, ()>) {
        let failures = self.visits.get(name).map_or(0, |visit| visit.failures);
        let failures = if reached.is_ok() { 0 } else { failures.saturating_add(1) };
        self.visits.insert(
            name.to_owned(),
            Visit { reached: reached.ok().flatten(), at: Instant::now(), failures },
        );
    }
}

fn has_expired(host: &Host, now: u64) -> bool {
    host.unrouted_at.is_some_and(|at| now.saturating_sub(at) >= UNROUTED_SECONDS)
}

/// Returns the records with the hosts of the present routes. A host that has lost its route stays only if it has records
/// to look after.
fn with_names(
    known: &Records,
    names: &BTreeSet<String>,
    authority: &Authority,
    now: u64,
) -> Records {
    let mut records = Records { serial: authority.serial, surplus: 0, ..known.clone() };
    records.hosts.retain(|name, host| {
        // Findings under an earlier setting may be outdated, and `corebox cluster set` waits for the new ones.
        if known.serial != authority.serial {
            host.failure = None;
            if host.verdict != Verdict::Kept {
                host.verdict = Verdict::Unknown;
            }
        }

        host.unrouted_at = (!names.contains(name)).then(|| host.unrouted_at.unwrap_or(now));
        let is_tended = host.verdict == Verdict::Kept && (host.is_made || !has_expired(host, now));
        authority.place(name).is_some() && (names.contains(name) || is_tended)
    });

    for name in names {
        if records.hosts.len() < HOSTS_MAX {
            records.hosts.entry(name.clone()).or_default();
        }
        records.surplus += usize::from(!records.hosts.contains_key(name));
    }
    records
}

struct Worker<'a> {
    term: &'a Term<'a>,
    authority: &'a Authority,
    saved: Saved<'a, Records>,
    agenda: Agenda,
    /// Time since which the provider has not answered.
    silent_since: Option<Instant>,
}

/// Returns only if the store fails.
pub(crate) async fn run(
    term: &Term<'_>,
    authority: &Authority,
    servers: &NameServers,
    reached: &Reached,
) -> Result<!, KeysFailure> {
    let saved = Saved::<Records>::read(&*term.keeper.keys, RECORDS).await?;
    let agenda = Agenda::new(&saved.value, authority.serial);
    let mut worker = Worker { term, authority, saved, agenda, silent_since: None };
    let mut goals = term.goals();
    let mut written_at = Instant::now();
    loop {
        let goal = goals.current().await;
        let names = authority.own_names(&goal.names);
        let wanted = goal.addresses();
        let mut records = with_names(&worker.saved.value, &names, authority, term.now());
        let is_behind = records.hosts.iter().any(|host| worker.agenda.is_behind(host, &wanted));
        records.is_settled &= !is_behind && records.addresses == wanted;
        records.addresses.extend(&wanted);
        reached.send_replace(records.is_settled.then(|| wanted.clone()));
        worker.saved.set(records).await?;

        if is_behind {
            written_at = Instant::now();
        } else if !worker.saved.value.is_settled {
            let has_spread = tokio::select! {
                biased;
                () = goals.changed() => continue,
                has_spread = worker.has_spread(servers, &wanted) => has_spread,
            };
            if has_spread || written_at.elapsed() >= SPREAD_TIMEOUT {
                let records =
                    Records { addresses: wanted, is_settled: true, ..worker.saved.value.clone() };
                worker.saved.set(records).await?;
                continue;
            }
        }

        let due = worker.agenda.due(&worker.saved.value, &wanted, term.now());
        if due.is_empty() {
            // At rest, only a review can become due.
            let is_at_rest = worker.saved.value.is_settled && !worker.agenda.has_failures();
            timeout(if is_at_rest { REVIEW_PAUSE } else { TICK }, goals.changed()).await.ok();
            continue;
        }
        let failures = worker.work(&due, &goal, &names).await?;
        let asked = failures.iter().filter_map(|it| {
            if let ProviderError::Limited(pause) = it { Some(*pause) } else { None }
        });
        // With a wrong key or without the provider, many hosts must not make many requests.
        let pause = asked.max().or((failures.len() == BATCH_MAX).then_some(REVIEW_PAUSE));
        sleep_until(Instant::now() + pause.unwrap_or_default()).await;
    }
}

impl Worker<'_> {
    /// Takes the next steps for some hosts. Returns the failures.
    async fn work(
        &mut self,
        due: &[String],
        goal: &Goal,
        names: &BTreeSet<String>,
    ) -> Result<Vec<ProviderError>, KeysFailure> {
        let Self { term, authority, .. } = *self;
        let provider = &*authority.provider;
        let wanted = goal.addresses();
        let places: Vec<_> = due.iter().filter_map(|name| authority.place(name)).collect();
        let began = Instant::now();
        let mut records = self.saved.value.clone();
        let survey = Survey { authority, names, own: &(&goal.own | &records.addresses) };
        let listings = join_all(places.iter().map(|place| survey.of(*place))).await;

        // The store learns that a host is the cluster's before that gets a record.
        let mut plans = Vec::new();
        for (place, listing) in places.iter().zip(listings) {
            let host = records.hosts.entry(place.name.to_owned()).or_default();
            plans.push(listing.map(|(found, verdict)| {
                host.verdict = verdict;
                host.is_made = host.verdict == Verdict::Kept
                    && (host.is_made || plan::addresses_in(&found).is_empty());
                match host.verdict {
                    Verdict::Kept if has_expired(host, term.now()) => plan::removal(&found),
                    Verdict::Kept => plan::steps(&found, &wanted, authority.setting.ttl),
                    Verdict::Unknown
                    | Verdict::Follows(_)
                    | Verdict::Foreign(_)
                    | Verdict::Blocked(_) => Steps::default(),
                }
            }));
        }
        records.is_settled &= plans.iter().flatten().all(|steps| steps.edits.is_empty());
        self.saved.set(records.clone()).await?;

        let results =
            join_all(places.iter().zip(plans).map(|(place, steps)| take(provider, *place, steps)))
                .await;
        for (Place { name, .. }, result) in places.iter().zip(&results) {
            let host = records.hosts.entry((*name).to_owned()).or_default();
            let failure = result.as_ref().err().map(ToString::to_string);
            if failure.is_some() && failure != host.failure {
                tracing::warn!(host = name, why = failure, "records not changed");
            }
            host.failure = failure;

            if result.is_ok() && has_expired(host, term.now()) {
                records.hosts.remove(*name);
            }
            self.agenda.note(
                name,
                result.as_ref().map(|is_done| is_done.then(|| wanted.clone())).map_err(drop),
            );
        }
        self.saved.set(records).await?;

        let is_silent = results.iter().all(|it| matches!(it, Err(ProviderError::Unreachable(_))));
        self.silent_since = is_silent.then(|| self.silent_since.unwrap_or(began));
        if self.silent_since.is_some_and(|since| since.elapsed() >= STUCK_TIME) {
            term.is_stuck.notify_waiters();
        }
        Ok(results.into_iter().filter_map(Result::err).collect())
    }

    /// Returns `false` while a name server has an address that is to go. One host stands for its zone: the last to change.
    async fn has_spread(&self, servers: &NameServers, wanted: &Addresses) -> bool {
        let Records { addresses, hosts, .. } = &self.saved.value;
        let gone: BTreeSet<_> = addresses.difference(wanted).map(ToString::to_string).collect();
        if gone.is_empty() {
            return true;
        }

        let mut kept: Vec<_> = hosts
            .iter()
            .filter(|(_, host)| host.verdict == Verdict::Kept)
            .map(|(name, _)| name)
            .collect();
        kept.sort_by_key(|name| self.agenda.visits.get(*name).map(|visit| visit.at));
        let by_zone: BTreeMap<_, _> = kept
            .into_iter()
            .filter_map(|name| self.authority.place(name))
            .map(|it| (it.zone, it))
            .collect();

        let kind = if wanted.iter().any(std::net::IpAddr::is_ipv4) { Kind::A } else { Kind::Aaaa };
        let asked = by_zone
            .into_values()
            .map(|place| servers.spread(place, kind, |values| values.is_disjoint(&gone)));
        !join_all(asked).await.iter().any(|spread| matches!(spread, Spread::Lagging(_)))
    }
}

/// Applies the edits of a host. Returns `true` if it needs no further ones.
async fn take(
    provider: &dyn Provider,
    place: Place<'_>,
    steps: Result<Steps, ProviderError>,
) -> Result<bool, ProviderError> {
    let Steps { edits, are_partial } = steps?;
    for edit in &edits {
        provider.apply(place, edit).await?;
        tracing::info!(host = place.name, action = ?edit.action, "records changed");
    }
    Ok(!are_partial)
}
