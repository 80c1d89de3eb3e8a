//! Follows a cluster through its store, and keeps the findings current.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::dns::Lookups;
use crate::findings::{Findings, Upkeep};
use crate::snapshots::LastSnapshot;
use crate::standing::Standing;
use base::cli::context::Context;
use base::cli::local_store::LocalStore;
use base::clock::{Clock as _, SystemClock};
use base::net::{Net as _, TokioNet};
use base::tasks::Tasks;
use cluster::admin::rotation;
use cluster::admin::securing::Awaited;
use cluster::store::Store;
use cluster::webhook::NOTIFICATIONS;
use fleet::daemon::cluster::Cluster;
use fleet_api::wire::RegistryPaths;
use fleet_api::wire::backups::{CATALOGS, ROLL_CALL};
use fleet_api::wire::outdated::OUTDATED;
use rpc::keys::{Keys, Read};
use rpc::members_http::MembersClient;
use rpc::mirror::{self, Change};
use rpc::wire::dns;
use rpc::wire::keys_v2::Code;
use rpc::wire::prefixes::{CERTIFICATES, FRONTENDS, ISSUERS, LISTENERS};
use rpc::wire::settings::{LAST_BACKUP, SETTINGS};
use rpc::wire::trust::REPORTS;
use update::cli::locksmith::ClusterAccess;
use update::locksmith::members::Members;

/// Timeout for one question.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the first answers of all sources. A large registry takes long.
pub(crate) const FIRST_TIMEOUT: Duration = Duration::from_mins(1);
/// Interval between two looks at the findings that change seldom.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Interval and timeout of the lookups in DNS.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(15);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Edits that wait for the observer. Their sources wait when there are more.
const EDITS_MAX: usize = 4_096;

type Edit = Box<dyn FnOnce(&mut Findings) + Send>;

/// Frequency of the checks of the store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    pub(crate) interval: Duration,
    /// Time without an answer after which a check has failed.
    pub(crate) timeout: Duration,
}

impl Pace {
    /// For a person who watches. The timeout covers an election.
    pub(crate) const LIVE: Self =
        Self { interval: Duration::from_millis(400), timeout: Duration::from_millis(1_400) };
    /// For a verdict.
    pub(crate) const CALM: Self = Self { interval: TIMEOUT, timeout: TIMEOUT };
}

/// Owner of the findings.
#[derive(Debug)]
pub(crate) struct Observer {
    pub(crate) findings: Findings,
    edits: mpsc::Receiver<Edit>,
}

impl Observer {
    /// Follows a cluster until `tasks` stop. Returns once all sources have answered or failed.
    pub(crate) async fn start(access: &Arc<ClusterAccess>, pace: Pace, tasks: &Tasks) -> Self {
        let mut observer = Self::begin(access, pace, tasks);
        let completed = async {
            while !observer.findings.is_complete() {
                observer.changed().await;
            }
        };
        // The table names what is missing then.
        timeout(FIRST_TIMEOUT, completed).await.ok();
        observer.findings.lookups = look_up(observer.findings.hosts_to_look_up()).await;
        observer
    }

    /// The same, but returns at once.
    pub(crate) fn begin(access: &Arc<ClusterAccess>, pace: Pace, tasks: &Tasks) -> Self {
        let (sender, edits) = mpsc::channel(EDITS_MAX);
        let (sources, paths) =
            (Sources { access: access.clone(), sender }, RegistryPaths::default());
        sources.follow(paths.root(), |all, change| all.apply_to_registry(&change), tasks);
        sources.follow(&paths.events(), |all, change| all.events.apply(change), tasks);
        sources.follow(&paths.facts(), |all, change| all.facts.apply(change), tasks);
        sources.follow(CERTIFICATES, |all, change| all.certificates.apply(change), tasks);
        sources.follow(FRONTENDS, |all, change| all.frontends.apply(change), tasks);
        sources.follow(REPORTS, |all, change| all.reports.apply(change), tasks);
        sources.follow(SETTINGS, |all, change| all.settings.apply(change), tasks);
        sources.follow(CATALOGS, |all, change| all.catalogs.apply(change), tasks);
        sources.follow(ROLL_CALL, |all, change| all.roll_call.apply(change), tasks);
        sources.follow(NOTIFICATIONS, |all, change| all.notifications.apply(change), tasks);
        sources.follow(dns::DIRECTORY, |all, change| all.dns.apply(change), tasks);
        sources.follow(OUTDATED, |all, change| all.outdated.apply(change), tasks);
        sources.follow(LISTENERS, |all, change| all.entrances.listeners.apply(change), tasks);
        sources.follow(ISSUERS, |all, change| all.entrances.issuers.apply(change), tasks);
        tasks.spawn_until_stopped("lookups", sources.clone().keep_looking_up());
        tasks.spawn_until_stopped("quorum", sources.clone().check_quorum(pace));
        tasks.spawn_until_stopped("members", sources.clone().check_members(pace));
        let context = LocalStore::of_etcdctl().context().cloned();
        let has_context = context.is_some();
        tasks.spawn_until_stopped("upkeep", sources.check_upkeep(context));

        let findings =
            Findings { has_context, cluster: Cluster::new(paths), ..Findings::default() };
        Self { findings, edits }
    }

    /// Waits for news, and applies all that have arrived. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        let mut edits = Vec::new();
        if self.edits.recv_many(&mut edits, EDITS_MAX).await == 0 {
            return std::future::pending().await;
        }
        for edit in edits {
            edit(&mut self.findings);
        }
    }
}

#[derive(Debug, Clone)]
struct Sources {
    access: Arc<ClusterAccess>,
    sender: mpsc::Sender<Edit>,
}

impl Sources {
    async fn send(&self, edit: impl FnOnce(&mut Findings) + Send + 'static) {
        // The tasks stop with the observer.
        self.sender.send(Box::new(edit)).await.ok();
    }

    fn follow(&self, path: &str, apply: fn(&mut Findings, Change), tasks: &Tasks) {
        let (sources, path) = (self.clone(), path.to_owned());
        let mut changes = mirror::follow(self.access.keys.clone(), &path, tasks);
        tasks.spawn_until_stopped("copy", async move {
            let mut is_first = true;
            while let Some(change) = changes.recv().await {
                let needs_old =
                    std::mem::take(&mut is_first) && matches!(change, Change::Lost { .. });
                let old =
                    if needs_old { last_known(&*sources.access.keys, &path).await } else { None };
                let all = old.into_iter().chain([change]);
                sources.send(move |findings| all.for_each(|it| apply(findings, it))).await;
            }
        });
    }

    async fn keep_looking_up(self) {
        loop {
            sleep(LOOKUP_INTERVAL).await;
            let (sender, hosts) = oneshot::channel();
            self.send(|findings| drop(sender.send(findings.hosts_to_look_up()))).await;

            let lookups = look_up(hosts.await.unwrap_or_default()).await;
            self.send(|findings| findings.lookups = lookups).await;
        }
    }

    async fn check_quorum(self, pace: Pace) {
        loop {
            let mut call = self.access.keys.confirm("/");
            let answer = if let Ok(answer) = timeout(pace.timeout, &mut call).await {
                answer
            } else {
                let why = format!("no answer within {:?}", pace.timeout);
                self.send(|findings| findings.quorum = Some(Err(why))).await;
                // The call goes on to the next member.
                call.await
            };
            let quorum = answer.map(drop).map_err(|failure| failure.to_string());
            let now = quorum.is_ok().then(|| SystemClock.now());
            self.send(move |findings| {
                findings.quorum = Some(quorum);
                findings.confirmed_at = now.or(findings.confirmed_at);
            })
            .await;
            sleep(pace.interval).await;
        }
    }

    async fn check_members(self, pace: Pace) {
        let members = &self.access.members;
        let client = MembersClient::new(members.http.clone(), pace.timeout);
        loop {
            let (checked, leader) =
                tokio::join!(biased; members.each(pace.timeout), client.leader(&members.endpoints));
            self.send(|findings| {
                findings.leader = leader.map_or_default(|leader| leader.id);
                findings.members = Some(match (checked, findings.members.take()) {
                    // The members stay what they were, but none of them answers.
                    (Err(why), Some(Ok(known))) => Ok(known
                        .into_iter()
                        .map(|(member, _)| (member, Err(why.to_string())))
                        .collect()),
                    (checked, _) => checked,
                });
            })
            .await;
            sleep(pace.interval).await;
        }
    }

    async fn check_upkeep(self, context: Option<Context>) {
        let Members { http, endpoints } = self.access.members.clone();
        let store = Store::of(http, endpoints);
        loop {
            let (snapshot, reboots, awaited, is_rotating, tokens, standing) = tokio::join!(
                biased;
                last_snapshot(&*self.access.keys),
                timeout(TIMEOUT, self.access.lock.holders()),
                timeout(TIMEOUT, Awaited::if_open(&store)),
                timeout(TIMEOUT, rotation::is_under_way(&*self.access.keys)),
                timeout(TIMEOUT, cluster::admin::tokens::open(&store)),
                Standing::ask(&self.access.members, context.as_ref()),
            );
            let awaited = awaited.ok().and_then(Result::ok);
            let is_rotating = is_rotating.ok().and_then(Result::ok);
            let upkeep = Upkeep {
                snapshot,
                knows_trust: awaited.is_some() && is_rotating.is_some(),
                reboots: reboots.ok().and_then(Result::ok),
                unsecured: awaited.flatten().map(|awaited| awaited.problem()),
                is_rotating: is_rotating == Some(true),
                open_tokens: tokens.ok().and_then(Result::ok).unwrap_or_default(),
                standing,
            };
            self.send(|findings| findings.upkeep = Some(upkeep)).await;
            sleep(UPKEEP_INTERVAL).await;
        }
    }
}

/// Leaves out the hosts without an answer.
async fn look_up(hosts: Vec<String>) -> Lookups {
    let net = TokioNet::default();
    let found = join_all(hosts.iter().map(|host| timeout(LOOKUP_TIMEOUT, net.resolve(host)))).await;
    hosts
        .into_iter()
        .zip(found)
        .filter_map(|(host, found)| Some((host, found.ok()?.ok()?)))
        .collect()
}

/// Returns the keys that a member without a quorum still has.
pub(crate) async fn last_known(keys: &dyn Keys, path: &str) -> Option<Change> {
    timeout(TIMEOUT, mirror::last_known(keys, path)).await.ok()?.ok().map(Change::Listed)
}

pub(crate) async fn last_snapshot(keys: &dyn Keys) -> LastSnapshot {
    match timeout(TIMEOUT, keys.get(LAST_BACKUP, Read::default())).await {
        Ok(Ok(found)) => {
            LastSnapshot::parse(&found.event.node.and_then(|it| it.value).unwrap_or_default())
        }
        Ok(Err(failure)) if failure.is(Code::KeyNotFound) => LastSnapshot::Never,
        Ok(Err(_)) | Err(_) => LastSnapshot::Unknown,
    }
}
