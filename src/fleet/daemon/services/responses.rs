//! Compares the responses of a deploy's new instances with those of the old ones, by the complaints of the balancers.
//!
//! ```text
//!   no complaint: the deploy goes on ─▶ worse: it waits ─┬─▶ no longer worse, or too few requests: it goes on
//!                                                        └─▶ still worse: it fails
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::daemon::cluster::Cluster;
use crate::daemon::registry::RegistryClient;
use crate::daemon::services::directory::{self, Directory};
use crate::daemon::services::{Service, survey};
use base::tasks::Tasks;
use fleet_api::wire::ServiceOptions;
use rpc::balancers;
use rpc::mirror::{self, Values};
use rpc::wire::requests::{Answers, COMPLAINTS, Complaint, Share, service_of};

const INTERVAL: Duration = Duration::from_millis(500);
/// Time for which the new instances must stay worse. A balancer remembers a burst at their start for twelve seconds.
const PROOF_TIME: Duration = Duration::from_secs(20);
/// Longest time for which a deploy waits for that.
const WAIT_TIMEOUT: Duration = Duration::from_secs(45);
/// Least failures of the new version, and least requests of the old one.
const FAILURES_MIN: u32 = 10;
const OLD_REQUESTS_MIN: u32 = 20;

/// Finding about a version that is being deployed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Suspicion {
    pub version: u32,
    /// Reason to give it up; `None` while the deploy only has to wait.
    pub failure: Option<String>,
}

/// Responses of both versions within the last minutes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Comparison {
    new: Share,
    old: Share,
}

/// Returns `None` unless the instances at some addresses now fail twice as often as the old ones have, and as those do
/// now. So an outage of their database blames neither version.
fn compare(new: &BTreeSet<String>, complaints: &[&Complaint]) -> Option<Comparison> {
    let sum = |is_new: bool, share: fn(&Answers) -> Share| -> Share {
        let instances = complaints.iter().flat_map(|complaint| &complaint.instances);
        instances.filter(|it| new.contains(&it.address) == is_new).map(share).sum()
    };
    let (new, new_now) = (sum(true, |it| it.lately), sum(true, |it| it.now));
    let old = complaints.iter().map(|complaint| complaint.lately).sum::<Share>().without(new);

    let usual = old.percent().max(sum(false, |it| it.now).percent());
    let is_worse = new_now.is_notable() && new_now.percent() > 2 * usual;
    (is_worse && old.total >= OLD_REQUESTS_MIN).then_some(Comparison { new, old })
}

/// Course of one deploy. Pure.
#[derive(Debug, Default)]
struct Case {
    first_worse_at: Option<Instant>,
    worse_since: Option<Instant>,
}

impl Case {
    fn judge(
        &mut self,
        version: u32,
        found: Option<Comparison>,
        now: Instant,
    ) -> Option<Suspicion> {
        let Some(Comparison { new, old }) = found else {
            self.worse_since = None;
            return None;
        };
        let lasted = now - *self.worse_since.get_or_insert(now);
        let waited = now - *self.first_worse_at.get_or_insert(now);

        let failure = (lasted >= PROOF_TIME && new.failed >= FAILURES_MIN).then(|| {
            format!(
                "its instances have answered {} of {} requests with 5xx, and the old ones {} of {}",
                new.failed, new.total, old.failed, old.total
            )
        });
        (failure.is_some() || waited < WAIT_TIMEOUT).then_some(Suspicion { version, failure })
    }
}

/// Returns the services that are being updated, each with its new version. Nothing fails a rollback.
fn updates(cluster: &Cluster) -> impl Iterator<Item = (&Service, u32)> {
    cluster.services().all().filter_map(|service| {
        let rollout = service.record.rollout.as_ref()?;
        let is_judged = !rollout.goes_back
            && rollout.version > service.record.stable?
            && !service.is_global()
            && service.next()?.is(|it: &ServiceOptions| it.is_routed() && !it.pace.allows_errors);
        is_judged.then_some((service, rollout.version))
    })
}

fn new_addresses(cluster: &Cluster, service: &Service, directory: &Directory) -> BTreeSet<String> {
    let mut addresses = BTreeSet::new();
    for member in survey::instances(cluster, &service.name) {
        if service.next().is_some_and(|next| next.hash == member.unit.hash)
            && let Some(entry) = directory.get(&directory::place(member.unit, member.machine))
            && let Some(options) = &member.unit.service
        {
            let ports = options.routed_ports().into_iter();
            addresses.extend(ports.map(|port| balancers::address(&entry.host, port)));
        }
    }
    addresses
}

/// Judges the deploys while this machine leads. Never returns.
pub async fn run(
    registry: RegistryClient,
    directory: Arc<Directory>,
    machine: String,
    tasks: Tasks,
) {
    let view = registry.view();
    let has_work = || view.read(|it| updates(it).next().is_some()) && view.is_led_by(&machine);
    let mut triggers = view.triggers();
    loop {
        triggers.changed().await.ok();
        if has_work() {
            let own = tasks.child();
            let _stops = own.stopping().drop_guard();
            let mut changes = mirror::follow(registry.keys(), balancers::PREFIX, &own);
            let (mut lists, mut cases) = (Values::default(), BTreeMap::new());

            while has_work() {
                let follow = async {
                    while let Some(change) = changes.recv().await {
                        lists.apply(change);
                    }
                    std::future::pending::<()>().await;
                };
                timeout(INTERVAL, follow).await.ok();
                let all = view.read(|cluster| judge_all(cluster, &directory, &lists, &mut cases));
                view.update(|cluster| cluster.set_suspicions(all));
            }
            view.update(|cluster| cluster.set_suspicions(BTreeMap::new()));
        }
        sleep(INTERVAL).await;
    }
}

fn judge_all(
    cluster: &Cluster,
    directory: &Directory,
    lists: &Values,
    cases: &mut BTreeMap<(String, u32), Case>,
) -> BTreeMap<String, Suspicion> {
    let values =
        lists.by_path.iter().filter(|(path, _)| path.ends_with(COMPLAINTS) && !lists.is_lost);
    let of_balancers: Vec<BTreeMap<String, Complaint>> =
        values.filter_map(|(_, text)| serde_json::from_str(text).ok()).collect();

    let (mut known, mut all) = (std::mem::take(cases), BTreeMap::new());
    for (service, version) in updates(cluster) {
        let is_own = |route: &str| service_of(route).eq_ignore_ascii_case(service.name.prefix());
        let own = of_balancers.iter().flatten().filter(|(route, _)| is_own(route));
        let own: Vec<_> = own.map(|(_, complaint)| complaint).collect();
        let found =
            (!own.is_empty()).then(|| compare(&new_addresses(cluster, service, directory), &own));

        let key = (service.name.to_string(), version);
        let mut case = known.remove(&key).unwrap_or_default();
        all.extend(
            case.judge(version, found.flatten(), Instant::now()).map(|it| (key.0.clone(), it)),
        );
        cases.insert(key, case);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the failures among 100 requests: of the old version earlier, of that now, and of the new one.
    fn is_worse([before, old, new]: [u32; 3]) -> bool {
        let answers = |address: &str, failed| {
            let share = Share { failed, total: 100 };
            Answers { address: address.into(), lately: share, now: share }
        };
        let lately = Share { failed: 9 * before + old + new, total: 1_100 };
        let complaint =
            Complaint { lately, instances: vec![answers("old", old), answers("new", new)] };
        compare(&["new".to_owned()].into(), &[&complaint]).is_some()
    }

    #[test]
    fn only_a_version_that_is_clearly_worse_is_blamed() {
        assert!(is_worse([0, 0, 20]) && is_worse([5, 5, 100]));
        for equal in [[0, 0, 4], [20, 20, 30], [0, 100, 100], [0, 25, 40], [60, 0, 60]] {
            assert!(!is_worse(equal), "{equal:?}");
        }
    }

    #[test]
    fn deploy_waits_briefly_and_fails_only_on_lasting_evidence() {
        let start = Instant::now();
        let course = |failed, is_worse: fn(u32) -> bool| {
            let (mut case, new) = (Case::default(), Share { failed, total: 50 });
            let mut judge = |second: u32| {
                let found = is_worse(second).then_some(Comparison { new, old: new });
                match case.judge(2, found, start + Duration::from_secs(second.into())) {
                    None => '.',
                    Some(Suspicion { failure: None, .. }) => 'w',
                    Some(_) => 'F',
                }
            };
            (0..60).step_by(5).map(&mut judge).collect::<String>()
        };

        assert_eq!(course(10, |_| true), "wwwwFFFFFFFF");
        assert_eq!(course(9, |_| true), "wwwwwwwww...");
        assert_eq!(course(10, |second| second % 20 < 15), "www.www.w...");
    }
}
