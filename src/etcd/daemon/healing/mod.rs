//! Members that heal, for `--self-healing`: all have the same settings, and each finds its place by itself.
//!
//! ```text
//!   no data ─▶ candidate ─┬─ all listed machines are empty ─▶ founds a cluster with them ─┐
//!      ▲                  └─ the leader accepts its claim ─▶ joins ───────────────────────┤
//!      └─ data moved aside ◀─ it was replaced, or there is a later epoch ◀─── member ◀────┘
//! ```
//! `docs/adr/0027-healing.md` has the reasons.
//!
//! **Not here:** the leader's decisions ([`crate::consensus::healing`]).

mod candidate;
mod exchange;
mod recover;
mod spare;
mod standing;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::consensus::healing::{Claim, Verdict};
use crate::consensus::identity::member_id;
use crate::consensus::{Cluster, Member, Peer, Rejection};
use crate::daemon::bootstrap::BootstrapError;
use crate::daemon::config::{Config, InitialMembers};
use crate::daemon::data_dir::{DataDir, Identity};
use crate::daemon::healing::exchange::Exchange;
use crate::daemon::healing::recover::Recovery;
use crate::daemon::healing::standing::{
    Belonging, Standing, founded_again, newest, reason_to_leave,
};
use crate::daemon::own_entry;
use crate::daemon::run::{Context, Notification, run_member, to_members};
use crate::daemon::run_error::RunError;
use crate::proxy::peer_urls_file::PeerUrlsFile;
use crate::trust::securing::encrypted;
use base::disk;
use base::http::client::HttpClient;
use base::url::Url;
use rpc::wire::recovery::Source;

/// Time between two rounds of a member.
const INTERVAL: Duration = Duration::from_secs(1);

const MACHINE_ID: &str = "/etc/machine-id";

/// State of a healing machine that outlasts its roles.
#[derive(Debug)]
pub struct Healer {
    /// Settings as they were given.
    config: Config,
    context: Context,
    /// Members that they list. A discovery service is asked later.
    listed: Vec<Peer>,
    exchange: Arc<Exchange>,
    /// Last reason for a wait.
    reported: Mutex<String>,
    /// Id of this machine; empty if it has none.
    pub(super) machine: String,
}

/// Outcome of a role, which tells the next one what to do with the data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Next {
    /// Go on with whatever it has.
    Resume,
    /// Start the member with the id that a candidate has just got.
    Begin,
    /// Move the data aside, for this reason.
    Leave(String),
}

/// One run of a healing machine as a member.
#[derive(Debug, Clone, Copy)]
pub(super) struct Tenure<'a> {
    pub(super) healer: &'a Healer,
    /// `true` if the member is the first with its id.
    pub(super) has_new_id: bool,
    /// Source of the recovery that has made its data.
    recovered: Option<Source>,
}

/// Runs a machine until `stop`: as a member whenever it has a place.
pub(super) async fn run(
    config: Config,
    context: Context,
    stop: CancellationToken,
) -> Result<(), RunError> {
    if config.security.trust.is_none() {
        tracing::warn!(
            "--self-healing lets each machine join that can use the peer port: require certificates there, and give each \
             cluster its own --initial-cluster-token"
        );
    }
    let (healer, mut next) = (Healer::new(config, context)?, Next::Resume);
    while !stop.is_cancelled() {
        next = Box::pin(healer.run_once(next, &stop)).await?;
    }
    Ok(())
}

fn parse_listed(members: &str) -> Result<Vec<Peer>, BootstrapError> {
    let cluster =
        Cluster::parse(members, "").map_err(|source| BootstrapError::Cluster { source })?;
    Ok(cluster.members.into_values().collect())
}

impl Healer {
    fn new(config: Config, context: Context) -> Result<Self, RunError> {
        let listed = match &config.initial_members {
            InitialMembers::Static { cluster, .. } => parse_listed(cluster)?,
            InitialMembers::Discovery(_) | InitialMembers::Srv { .. } => Vec::new(),
        };
        let exchange = Arc::new(Exchange {
            http: HttpClient::new(to_members(&context, &config)?),
            timeout: Duration::from_millis(2 * config.election_ms),
            change_timeout: config.request_deadline(),
            file: PeerUrlsFile::of_healing(context.seams.disk.clone(), &config.data_dir),
            callers: Mutex::default(),
            superseded: tokio::sync::watch::Sender::default(),
        });
        let machine = disk::read(&*context.seams.disk, MACHINE_ID.as_ref()).unwrap_or_default();
        Ok(Self {
            machine: String::from_utf8_lossy(&machine).trim().to_owned(),
            config,
            context,
            listed,
            exchange,
            reported: Mutex::default(),
        })
    }

    /// Returns the number of members that the settings list, or that a discovery URL had for a founder.
    pub(super) fn size(&self, identity: &Identity) -> usize {
        let founders = if identity.joins { 0 } else { identity.members.len() };
        if self.listed.is_empty() { founders } else { self.listed.len() }
    }

    /// Takes the role that the data directory has, until it changes.
    async fn run_once(&self, next: Next, stop: &CancellationToken) -> Result<Next, RunError> {
        let Some(config) = stop.run_until_cancelled(self.located()).await else { return Ok(next) };
        let recovered = self.recovery(&config).finish().await?;
        let data = DataDir::open(self.context.seams.disk.clone(), &config.data_dir)?;
        let Some(identity) = data.read_identity().transpose() else {
            return candidate::run(self, &config, &data, stop).await;
        };
        let recovery = self.recovery(&config);
        // A backup must also replace data with which the member cannot start.
        if recovery.requested() == Some(Source::Snapshot) && !matches!(next, Next::Leave(_)) {
            let identity = identity.as_ref().ok();
            let id = identity.map_or_else(|| self.draw_id(), |identity| identity.member);
            let cluster = identity.map(|identity| belonging(identity, &config));
            let own = Standing { cluster, ..self.standing(id, &config) };
            if recovery.take(&own, &self.exchange.round(&own).await) {
                return Ok(next);
            }
        }
        identity?;
        data.forget_candidate()?;
        if let Next::Leave(why) = next {
            let former = data.move_aside()?;
            tracing::warn!(path = %former.display(), "data moved aside: {why}");
            return Ok(Next::Resume);
        }
        drop(data);

        let tenure = Tenure { healer: self, has_new_id: next == Next::Begin, recovered };
        match Box::pin(run_member(config, self.context.clone(), stop.clone(), Some(tenure))).await {
            Err(RunError::Rejected(removed @ Rejection::Removed)) => {
                Ok(Next::Leave(removed.to_string()))
            }
            ended => ended,
        }
    }

    /// Returns the settings with the name and the URLs of this machine's entry. Without one, it keeps its own.
    async fn located(&self) -> Config {
        let (mut config, net) = (self.config.clone(), &*self.context.seams.net);
        let is_local = |url: &String| {
            url.parse::<Url>().is_ok_and(|url| url.origin.server_name() == "localhost")
        };
        if own_entry::try_adopt(&mut config, net).await.is_err()
            && config.advertise_peer.iter().any(is_local)
        {
            own_entry::adopt(&mut config, net, |text| self.report(text)).await;
        }
        config.own_hosts.clear();
        config.advertise_peer.sort();
        config
    }

    /// Describes this machine without its cluster.
    fn standing(&self, id: u64, config: &Config) -> Standing {
        let token = if config.security.trust.is_some() {
            0
        } else {
            member_id(&[], config.initial_members.token())
        };
        Standing {
            token,
            id,
            peer_urls: config.advertise_peer.clone(),
            listed: self.listed.clone(),
            remembers: false,
            cluster: None,
        }
    }

    /// Draws the id of a member. 0 stands for the cluster's version.
    fn draw_id(&self) -> u64 {
        self.context.seams.random.next_u64().max(1)
    }

    fn recovery<'a>(&'a self, config: &'a Config) -> Recovery<'a> {
        Recovery { config, context: &self.context }
    }

    /// Tells the journal and the service manager why the machine waits, once for each reason.
    fn report(&self, text: &str) {
        if std::mem::replace(&mut *self.reported.lock(), text.to_owned()) != text {
            tracing::info!("{text}");
            (self.context.notify)(Notification::Status(text));
        }
    }

    /// Returns a function that describes this machine as a member.
    fn describer(
        &self,
        member: &Member,
        identity: &Identity,
        config: &Config,
    ) -> impl Fn() -> Standing + Clone + use<> {
        let (member, fixed, own) =
            (member.clone(), belonging(identity, config), self.standing(identity.member, config));
        move || {
            let mut members: Vec<_> = member.leader_watch().members().into_iter().collect();
            if members.is_empty() {
                members.clone_from(&fixed.members);
            }
            let (leader, last_term, last_index) =
                (member.leader(), member.last_term(), member.last_index());
            Standing {
                cluster: Some(Belonging {
                    members,
                    leader,
                    last_term,
                    last_index,
                    ..fixed.clone()
                }),
                ..own.clone()
            }
        }
    }

    /// Returns the endpoints of a member for the other machines.
    pub(super) fn router(&self, member: &Member, identity: &Identity, config: &Config) -> Router {
        let describing = self.exchange.describing(self.describer(member, identity, config));
        describing.merge(self.exchange.deciding(member.clone()))
    }

    /// Asks the leader to confirm this member at its present URLs.
    async fn claim(
        &self,
        member: &Member,
        own: &Standing,
        mut others: Vec<Standing>,
    ) -> Option<Verdict> {
        others.retain(|other| {
            other.cluster.as_ref().is_some_and(|cluster| cluster.id == member.cluster())
        });
        let listed = member.leader_watch().members().remove(&own.id).map(|peer| peer.peer_urls);
        let peer_urls = listed.filter(|listed| same_places(listed, &own.peer_urls));
        let peer_urls = peer_urls.unwrap_or_else(|| own.peer_urls.clone());
        let claim = Claim { id: own.id, peer_urls, was_member: true, ..Claim::default() };
        let verdict = if member.status().is_leader {
            member.heal(claim, self.exchange.change_timeout).await
        } else {
            let (best, cluster) =
                newest(&others).filter(|(_, cluster)| cluster.leader.is_some())?;
            member.hear_of(cluster.members.clone());
            self.exchange.claim(best, cluster.id, claim).await
        };
        if let Some(Verdict::Wait(why)) = &verdict {
            self.report(&format!("this member cannot move to {}: {why}", own.urls()));
        }
        verdict
    }
}

impl Tenure<'_> {
    /// Looks after a member, and returns when it has to end. Calls `serve` once no later epoch was found: two old
    /// members would otherwise elect a leader, and take writes.
    pub(super) async fn watch(
        self,
        member: &Member,
        identity: &Identity,
        config: &Config,
        serve: impl FnOnce(),
    ) -> Next {
        let mut superseded = self.healer.exchange.superseded.subscribe();
        tokio::select! {
            biased;
            Ok(()) = superseded.changed() => Next::Leave(superseded.borrow().clone()),
            next = self.make_rounds(member, identity, config, serve) => next,
        }
    }

    async fn make_rounds(
        self,
        member: &Member,
        identity: &Identity,
        config: &Config,
        serve: impl FnOnce(),
    ) -> Next {
        let Self { healer, mut recovered, .. } = self;
        let (describe, recovery) =
            (healer.describer(member, identity, config), healer.recovery(config));
        let mut serve = Some(serve);
        let why = loop {
            let own = describe();
            let Some(cluster) = &own.cluster else { return Next::Resume };
            let needs_claim = has_moved(member, &own.peer_urls) || cluster.leader.is_none();
            // Also while all is well: a machine whose config lists only itself must get a call before it founds a cluster.
            let others = healer.exchange.round(&own).await;

            // The round may have taken seconds.
            let own = describe();
            let left = own.cluster.as_ref().and_then(|own| reason_to_leave(own, &others));
            if let Some(why) = left.or_else(|| founded_again(&own, &others)) {
                break why;
            }
            if recovery.take(&own, &others) {
                return Next::Resume;
            }

            if let Some(serve) = serve.take() {
                serve();
            }
            if needs_claim && healer.claim(member, &own, others).await == Some(Verdict::Removed) {
                break Rejection::Removed.to_string();
            }
            if let Some(source) = recovered
                && member.barrier(INTERVAL).await.is_ok()
            {
                recovered = None;
                recovery.confirm(member, source).await;
            }
            sleep(INTERVAL).await;
        };
        Next::Leave(why)
    }
}

/// Returns `true` if the cluster has a member at other URLs. The way to TLS changes the scheme in steps of its own.
fn has_moved(member: &Member, peer_urls: &[String]) -> bool {
    let listed = member.leader_watch().members().remove(&member.id());
    listed.is_some_and(|peer| !same_places(&peer.peer_urls, peer_urls))
}

/// Waits until the cluster has a member at these URLs. For a copy of a running member, it never does.
pub(super) async fn placed(member: Member, peer_urls: Vec<String>) {
    while has_moved(&member, &peer_urls) {
        sleep(INTERVAL / 10).await;
    }
}

/// Describes the cluster of an identity, without what only the log knows.
fn belonging(identity: &Identity, config: &Config) -> Belonging {
    let (id, epoch, members) = (identity.cluster, identity.epoch, identity.members.clone());
    let founders = if identity.joins { Vec::new() } else { members.clone() };
    Belonging {
        id,
        epoch,
        founders,
        members,
        client_urls: config.advertise_client.clone(),
        ..Belonging::default()
    }
}

/// Returns `true` if two lists of URLs differ at most in their order and schemes.
fn same_places(one: &[String], other: &[String]) -> bool {
    let [one, other] =
        [one, other].map(|urls| encrypted(urls).into_iter().collect::<BTreeSet<_>>());
    one == other
}
