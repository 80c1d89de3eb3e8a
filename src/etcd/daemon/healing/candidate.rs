//! A machine without data waits for its place: in a new cluster, or in one that lacks a member.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::consensus::healing::{Claim, Verdict};
use crate::consensus::{Cluster, Peer};
use crate::daemon::bootstrap::{BootstrapError, registration};
use crate::daemon::config::{Config, InitialMembers};
use crate::daemon::data_dir::{DataDir, DataDirError, Identity};
use crate::daemon::discovery::DiscoveryError;
use crate::daemon::healing::spare::Spare;
use crate::daemon::healing::standing::{RECOVER, Standing, founding, newest};
use crate::daemon::healing::{Healer, Next, parse_listed};
use crate::daemon::run::{bind_peers, notify_ready};
use crate::daemon::run_error::RunError;
use crate::proxy::peer_urls_file::PeerUrlsFile;
use base::backoff::Backoff;
use base::http::listen;
use base::limits::STOP_GRACE;
use base::net::tls::ServerTls;
use base::tasks::Tasks;

/// Delays between two rounds.
const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(1);

/// Time for which a machine that lists only itself waits for a call, beyond the timeout of one. A cluster that has
/// grown calls each second.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which it waits after a call with other certificates.
const FOREIGN_CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Result of one round.
enum Found {
    Place(Identity),
    /// The cluster has enough members.
    NotNeeded,
    Retired,
    /// Nothing, for this reason.
    Nothing(String),
}

struct Candidate<'a> {
    healer: &'a Healer,
    data: &'a DataDir,
    own: Arc<Mutex<Standing>>,
    /// TLS of the peer port.
    tls: Option<ServerTls>,
    /// Number of its refusals, and the time from which this machine may found a cluster alone.
    quiet: Mutex<(u64, Instant)>,
}

/// Waits until the machine has an identity, a recovery is taken, or `stop`.
pub(super) async fn run(
    healer: &Healer,
    config: &Config,
    data: &DataDir,
    stop: &CancellationToken,
) -> Result<Next, RunError> {
    let context = &healer.context;
    let id = data.candidate(healer.draw_id())?;
    let own =
        Standing { remembers: !healer.exchange.saved().is_empty(), ..healer.standing(id, config) };
    let own = Arc::new(Mutex::new(own));
    let (tasks, shown) = (Tasks::default(), own.clone());
    let router = healer.exchange.describing(move || shown.lock().clone());
    let (peers, tls) = bind_peers(config, context).await?;
    for incoming in peers {
        listen::serve(incoming, router.clone(), &tasks);
    }
    let ready = notify_ready(context, &tasks);
    let quiet = Mutex::new((0, Instant::now() + healer.exchange.timeout + CALL_TIMEOUT));
    let candidate = Candidate { healer, data, own, tls, quiet };
    let ended = tokio::select! {
        biased;
        () = stop.cancelled() => Ok(None),
        Err(error) = candidate.discover() => Err(error.into()),
        ended = candidate.wait(&tasks, &ready) => ended,
    };
    if let Err(late) = tasks.drain(STOP_GRACE / 5).await {
        tracing::debug!("{late}");
    }
    // The machine may have been a proxy before it had the flag.
    let proxy = PeerUrlsFile::new(context.seams.disk.clone(), &config.data_dir);
    proxy.remove().map_err(|source| DataDirError::Disk {
        operation: "remove",
        path: proxy.path(),
        source,
    })?;

    let Some(identity) = ended? else { return Ok(Next::Resume) };
    data.write_identity(&identity)?;
    Ok(Next::Begin)
}

impl Candidate<'_> {
    /// Takes the listed members from the discovery service, if the settings have one.
    async fn discover(&self) -> Result<(), BootstrapError> {
        let Healer { config, context, .. } = self.healer;
        let InitialMembers::Discovery(discovery) = &config.initial_members else { return Ok(()) };
        let (net, report) = (&context.seams.net, |text: &str| self.healer.report(text));
        let members = match discovery.find(net.clone(), Some(&registration(config)), report).await {
            // This is a further machine, or a reinstalled one with another name.
            Err(DiscoveryError::Full { .. } | DiscoveryError::DuplicateId { .. }) => {
                discovery.find(net.clone(), None, report).await
            }
            found => found,
        };
        match members {
            Ok(members) => self.own.lock().listed = parse_listed(&members)?,
            // The URL may have expired long after the founding.
            Err(error) if !self.healer.exchange.saved().is_empty() => {
                tracing::warn!(%error, "only the known members are asked");
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Repeats rounds until the machine has a place, or a recovery is taken.
    async fn wait(
        &self,
        tasks: &Tasks,
        ready: &CancellationToken,
    ) -> Result<Option<Identity>, RunError> {
        let (healer, context) = (self.healer, &self.healer.context);
        let (mut backoff, mut spare) = (Backoff::new(DELAY_MIN, DELAY_MAX), None::<Spare>);
        let forwarding = tasks.child();
        loop {
            // An address or a DNS record may come late.
            let config = healer.located().await;
            self.own.lock().peer_urls.clone_from(&config.advertise_peer);
            let own = self.own.lock().clone();
            let others = healer.exchange.round(&own).await;
            let sees_data = newest(&others).is_some_and(|(_, cluster)| cluster.last_index > 0);
            self.own.lock().remembers = sees_data || !healer.exchange.saved().is_empty();
            if healer.recovery(&config).take(&own, &others) {
                return Ok(None);
            }
            match Box::pin(self.find_place(&config, &own, &others)).await? {
                Found::Place(identity) => return Ok(Some(identity)),
                Found::Nothing(why) => healer.report(&why),
                Found::Retired => {
                    healer.report("this machine is retired; `corebox reset` gives it a new id");
                    forwarding.stop();
                    ready.cancel();
                    return std::future::pending().await;
                }
                Found::NotNeeded => {
                    healer.report("spare: forwards its clients until a member is lost");
                    if spare.is_none() {
                        spare = Some(Spare::start(&config, context, &forwarding).await?);
                    }
                }
            }
            if let (Some(spare), Some((_, cluster))) = (&spare, newest(&others)) {
                spare.follow(cluster.id, &others, context);
                ready.cancel();
            }
            sleep(backoff.next_wait()).await;
        }
    }

    async fn find_place(
        &self,
        config: &Config,
        own: &Standing,
        others: &[Standing],
    ) -> Result<Found, RunError> {
        let healer = self.healer;
        let token = config.initial_members.token();
        let Some((best, cluster)) = newest(others) else {
            return Ok(self.found(config, own, others).await);
        };
        let with = |members: &[(u64, Peer)]| {
            let members = Cluster { id: cluster.id, members: members.iter().cloned().collect() };
            Identity::new(&members, own.id, token).in_epoch(cluster.epoch)
        };
        if cluster.founders.iter().any(|(id, _)| *id == own.id) {
            return Ok(Found::Place(with(&cluster.founders)));
        }
        let claim = Claim {
            id: own.id,
            peer_urls: own.peer_urls.clone(),
            was_member: false,
            size: own.listed.len(),
            machine: healer.machine.clone(),
        };
        Ok(match healer.exchange.claim(best, cluster.id, claim).await {
            Some(Verdict::Member) => Found::Place(with(&cluster.members).joining()),
            Some(Verdict::NotNeeded) => Found::NotNeeded,
            Some(Verdict::Retired) => Found::Retired,
            Some(Verdict::Wait(why)) => Found::Nothing(why),
            Some(Verdict::Removed) => {
                self.data.forget_candidate()?;
                self.own.lock().id = self.data.candidate(healer.draw_id())?;
                Found::Nothing("waiting for a place, with a new id".to_owned())
            }
            None => {
                Found::Nothing(format!("the cluster at {} has no quorum; {RECOVER}", best.urls()))
            }
        })
    }

    /// Returns the reason to believe that a cluster may still expect this machine.
    fn expected_call(&self) -> Option<&'static str> {
        let (refusals, mut quiet) =
            (self.tls.as_ref().map_or(0, ServerTls::refusals), self.quiet.lock());
        if refusals > quiet.0 {
            *quiet = (refusals, Instant::now() + FOREIGN_CALL_TIMEOUT);
        }

        (Instant::now() < quiet.1).then_some(if refusals == 0 {
            "waiting for the call of a cluster that may have had this member"
        } else {
            "machines with other certificates call this one, so it founds no cluster; if the secret was rotated, run \
             `corebox machine configure`"
        })
    }

    /// Founds a cluster if all listed machines are empty.
    async fn found(&self, config: &Config, own: &Standing, others: &[Standing]) -> Found {
        let cluster = match founding(own, others) {
            Ok(_) if config.joins => {
                return Found::Nothing("waiting for a cluster to join".to_owned());
            }
            Ok(cluster) => cluster,
            Err(why) => return Found::Nothing(why),
        };
        if let Some(why) = self.expected_call().filter(|_| own.listed.len() == 1) {
            return Found::Nothing(why.to_owned());
        }

        // Two equal rounds prove that all were empty at the same moment.
        let again = self.healer.exchange.round(own).await;
        if newest(&again).is_some() || founding(own, &again).as_ref() != Ok(&cluster) {
            return Found::Nothing("the members are starting".to_owned());
        }
        Found::Place(Identity::new(&cluster, own.id, config.initial_members.token()))
    }
}
