//! Runs a member: opens its ports, publishes its client URLs, and stops it gracefully.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio_util::sync::CancellationToken;

use crate::consensus::log_writer::WriterKind;
use crate::consensus::{Member, Options, Rejection, Seams, Status, force_new};
use crate::daemon::bootstrap::{self, BootstrapError};
use crate::daemon::config::{Checks, Config, DiscoveryFallback, OtherMembers};
use crate::daemon::corruption::{self, Due};
use crate::daemon::data_dir::{DataDir, Identity, Role};
use crate::daemon::discovery::DiscoveryError;
use crate::daemon::healing::{self, Healer, Next, Tenure};
use crate::daemon::log_folder;
use crate::daemon::own_entry;
use crate::daemon::run_error::RunError;
use crate::daemon::security::{SecurityError, SelfSigned};
use crate::daemon::stock_data;
use crate::daemon::trial;
use crate::limits::QUOTA_BYTES_SUGGESTED_MAX;
use crate::proxy;
use crate::server::client_port::{ClientPort, Protocols, metrics_router};
use crate::server::v3::deletions::Deletions;
use crate::server::version::CLUSTER_VERSION;
use crate::server::{peer, v2, v3};
use crate::trust::securing::Securing;
use crate::trust::{Provenance, Trust, Unknown};
use base::http::client::HttpClient;
use base::http::listen::{self, ConnectionLimit};
use base::image::TRIAL_MARK;
use base::limits::STOP_GRACE;
use base::net::tls::{SecureNet, ServerTls};
use base::net::{Address, Incoming, Net, first_address};
use base::tasks::Tasks;
use base::url::{Origin, Url};
use store::machine::MemberAttributes;

/// Time after which the service reports that it is ready, even if it still waits for other members.
/// They may start only after this machine has booted.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval of status checks while a member ends.
const STATUS_INTERVAL: Duration = Duration::from_millis(50);

/// Callback that sends notifications to the service manager, as `sd_notify(3)` does.
pub type Notifier = Arc<dyn Fn(Notification<'_>) + Send + Sync>;

/// Message to the service manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Notification<'a> {
    /// `READY=1`: the service is up.
    Ready,
    /// `STATUS=…`: a line for `systemctl status`.
    Status(&'a str),
}

/// Services that a member, a proxy and a gateway use.
#[derive(Clone)]
pub struct Context {
    /// Network, disk, clock and random numbers.
    pub seams: Seams,
    /// Notifications to the service manager.
    pub notify: Notifier,
    /// Kind of the log writer: a thread, or a task under simulated time, which does not wait for
    /// threads.
    pub writer: WriterKind,
    /// Maximum number of open client connections.
    pub connections_max: usize,
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").field("seams", &self.seams).finish_non_exhaustive()
    }
}

pub struct ClientListeners {
    /// Listeners that serve the API, each with its protocols.
    pub clients: Vec<(Box<dyn Incoming>, Protocols)>,
    /// Listeners that serve metrics and health only.
    pub metrics: Vec<Box<dyn Incoming>>,
    /// Their TLS.
    tls: Option<ServerTls>,
}

impl fmt::Debug for ClientListeners {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let local = self.clients.iter().map(|(incoming, _)| incoming.local());
        f.debug_list().entries(local).finish()
    }
}

impl ClientListeners {
    async fn bind(context: &Context, config: &Config) -> Result<Self, RunError> {
        let own = self_signed(context, config, "client", &config.advertise_client);
        let tls = config.security.for_clients(&own)?;
        warn_if_plain(tls.as_ref(), &config.listen_client);
        let net = &*context.seams.net;
        let first = if config.listen_http.is_empty() { Protocols::All } else { Protocols::Grpc };
        let mut clients = Vec::new();
        for (urls, protocols) in
            [(&config.listen_client, first), (&config.listen_http, Protocols::Http)]
        {
            let bound = bind(net, urls, tls.clone().map(ServerTls::joinable).as_ref()).await?;
            clients.extend(bound.into_iter().map(|incoming| (incoming, protocols)));
        }
        Ok(Self { clients, metrics: bind(net, &config.listen_metrics, tls.as_ref()).await?, tls })
    }

    /// Serves both APIs of a member, until the `servers` stop.
    fn serve(
        self,
        config: &Config,
        context: &Context,
        member: &Member,
        (users, trust): (v3::Users, Option<Arc<Trust>>),
        servers: &Tasks,
    ) {
        let service = v2::Service {
            member: member.clone(),
            clock: member.clock(),
            deadline: config.request_deadline(),
            stop: servers.stopping(),
            passwords: users.v2_passwords.clone(),
        };
        let connection_limit =
            ConnectionLimit::new(context.connections_max).with_streams(config.limits.streams_max);
        for incoming in self.metrics {
            let router = metrics_router(service.clone());
            listen::serve_limited(incoming, router, &connection_limit, servers);
        }
        let grpc = Arc::new(v3::Service::new(v3::Shared {
            member: member.clone(),
            random: context.seams.random.clone(),
            deadline: config.request_deadline(),
            election: Duration::from_millis(config.election_ms),
            stop: servers.stopping(),
            deletions: Deletions::new(servers.clone()),
            readers: Arc::default(),
            users,
            limits: config.limits,
        }));
        grpc.readers.watch(servers);
        let port = ClientPort::new(grpc, service, config.access.clone()).with_trust(trust);
        for (incoming, protocols) in self.clients {
            listen::serve_http1_and_http2(
                incoming,
                port.serving(protocols),
                &connection_limit,
                servers,
            );
        }
    }
}

/// Describes the certificate that a port makes for itself, if it is to.
fn self_signed(context: &Context, config: &Config, port: &str, urls: &[String]) -> SelfSigned {
    SelfSigned {
        folder: config.data_dir.join("fixtures").join(port),
        urls: urls.iter().filter_map(|url| url.parse().ok()).collect(),
        now: context.seams.clock.now(),
    }
}

/// Returns the network for calls to other members, with the certificate of this one.
pub(super) fn to_members(context: &Context, config: &Config) -> Result<Arc<dyn Net>, RunError> {
    let tls = config.security.to_peers()?;
    Ok(Arc::new(SecureNet::new(context.seams.net.clone(), tls)))
}

/// Runs a member or a proxy until `stop`. Existing data decide, else `--proxy` does.
pub async fn run(
    config: Config,
    context: Context,
    stop: CancellationToken,
) -> Result<(), RunError> {
    for (flag, why) in &config.ignored {
        tracing::warn!(flag, why, "flag has no effect");
    }
    stock_data::refuse(&*context.seams.disk, &config)?;
    if trial::is_on(&*context.seams.disk) {
        let net = to_members(&context, &config)?;
        let check = trial::check_members(&context.seams.disk, net, &config);
        let Some(checked) = stop.run_until_cancelled(check).await else { return Ok(()) };
        checked?;
    }

    if config.heals {
        return Box::pin(healing::run(config, context, stop)).await;
    }
    let role = Role::read(&*context.seams.disk, &config.data_dir)?;
    match (role, config.proxy.mode) {
        (Role::Member, Some(_)) => {
            tracing::warn!("the data directory belongs to a member: `--proxy` has no effect");
        }
        (Role::Proxy, None) => {
            tracing::info!("the data directory belongs to a proxy: running as a proxy");
        }
        _ => {}
    }
    if role == Role::Proxy || role == Role::Unused && config.proxy.mode.is_some() {
        let listeners = ClientListeners::bind(&context, &config).await?;
        let members = to_members(&context, &config)?;
        return Box::pin(proxy::run::run(config, context, members, listeners, stop)).await;
    }
    run_member(config, context, stop, None).await.map(drop)
}

/// Opens the peer port. Returns its TLS too.
pub(super) async fn bind_peers(
    config: &Config,
    context: &Context,
) -> Result<(Vec<Box<dyn Incoming>>, Option<ServerTls>), RunError> {
    let own = self_signed(context, config, "peer", &config.advertise_peer);
    let tls = config.security.for_peers(&own, context.seams.net.clone())?;
    warn_if_plain(tls.as_ref(), &config.listen_peer);
    Ok((bind(&*context.seams.net, &config.listen_peer, tls.as_ref()).await?, tls))
}

/// Runs a member until `stop`, or until its healer needs it to end. Then it transfers the leadership and finishes
/// open requests.
pub(super) async fn run_member(
    mut config: Config,
    context: Context,
    stop: CancellationToken,
    tenure: Option<Tenure<'_>>,
) -> Result<Next, RunError> {
    let (healer, has_new_id) =
        tenure.map_or((None, false), |own| (Some(own.healer), own.has_new_id));
    let report_status = |text: &str| {
        tracing::info!("{text}");
        (context.notify)(Notification::Status(text));
    };
    let tasks = Tasks::default();
    let data = DataDir::open(context.seams.disk.clone(), &config.data_dir)?;
    log_folder::place(&data.member(), config.wal_dir.as_deref())?;
    let (peers, tls) = bind_peers(&config, &context).await?;
    let listeners = ClientListeners::bind(&context, &config).await?;
    let members = to_members(&context, &config)?;
    let http = HttpClient::new(members.clone());
    let ready = notify_ready(&context, &tasks);
    let identifying = async {
        own_entry::adopt(&mut config, &*context.seams.net, report_status).await;
        bootstrap::identify(&config, &data, &http, &context.seams.net, report_status).await
    };
    let identity = tokio::select! {
        biased;
        () = stop.cancelled() => return Ok(Next::Resume),
        found = identifying => found,
    };
    let identity = match identity {
        Err(BootstrapError::Discovery(full @ DiscoveryError::Full { .. }))
            if config.discovery_fallback == DiscoveryFallback::Proxy =>
        {
            tracing::info!("{full}: running as a proxy");
            drop((peers, ready));
            tasks.stop();
            data.remove()?;
            Box::pin(proxy::run::run(config, context, members, listeners, stop)).await?;
            return Ok(Next::Resume);
        }
        identity => identity?,
    };
    if config.other_members == OtherMembers::Remove {
        remove_other_members(&context, &data, &identity)?;
    }
    warn_about_quota(config.quota_bytes);
    let seams = Seams { net: members, ..context.seams.clone() };
    let mut users = config.users.load(config.users.passwords(), context.seams.clock.clone())?;
    users.for_status = config.access.status_needs_user;
    let options = member_options(&config, &context, &identity, &data);
    let member = Member::start(Options { has_new_id, ..options }, seams).await?;
    log_start(&member);
    let trust = config.security.trust.clone().zip(listeners.tls.clone()).map(|(files, clients)| {
        let origin = provenance(&config, &identity, healer, has_new_id);
        Trust::new(member.clone(), files, (clients, tls), config.request_deadline(), origin)
    });
    let mut own = MemberAttributes {
        name: config.name.clone(),
        client_urls: config.advertise_client.clone(),
    };
    if let Some(trust) = trust.clone() {
        tasks.spawn_until_stopped("revocations", trust.clone().follow_revocations());
        tasks.spawn_until_stopped("records", trust.clone().keep_records());
        if config.security.secures_in_steps {
            let disk = context.seams.disk.clone();
            let securing = Securing { trust, disk, folder: data.member(), http: http.clone(), own };
            own = securing.begin().map_err(SecurityError::from)?;
            tasks.spawn_until_stopped("securing", securing.run());
        }
    }
    let more = healer.map_or_default(|healer| healer.router(&member, &identity, &config));
    for incoming in peers {
        peer::serve_with(incoming, &member, more.clone(), &tasks);
    }
    if config.checks.at_start {
        let check = corruption::check_start(&member, &http);
        if let Some(Err(error)) = stop.run_until_cancelled(check).await {
            // The process ends in any case, so a late task does not matter.
            drop(member.stop(STOP_GRACE / 2).await);
            return Err(error.into());
        }
    }
    check_regularly(&config, &member, &http, &tasks);
    let placed = healer.map(|_| healing::placed(member.clone(), config.advertise_peer.clone()));
    publish(own, &member, placed, &tasks, ready);
    let servers = tasks.child();
    let serve = || listeners.serve(&config, &context, &member, (users, trust), &servers);
    let watched = async {
        let Some(tenure) = tenure else {
            serve();
            warn_if_moved(&member, &config).await
        };
        Box::pin(tenure.watch(&member, &identity, &config, serve)).await
    };
    let ended = tokio::select! {
        biased;
        ended = supervise(&member, &context, stop, config.heals) => ended.map(|()| Next::Resume),
        next = watched => Ok(next),
    };
    end(&member, servers, tasks).await;
    drop(data);
    ended
}

/// Stops a member. Open requests are finished first, while it can still answer them.
async fn end(member: &Member, servers: Tasks, tasks: Tasks) {
    let drained = servers.drain(STOP_GRACE / 2).await;
    let stopped = member.stop(STOP_GRACE / 2).await;
    let rest = tasks.drain(STOP_GRACE / 5).await;
    for late in [drained, stopped, rest].into_iter().filter_map(Result::err) {
        tracing::warn!("{late}");
    }
}

fn provenance(
    config: &Config,
    identity: &Identity,
    healer: Option<&Healer>,
    has_new_id: bool,
) -> Provenance {
    let is_restored = identity.epoch > 0;
    Provenance {
        // A restored store has no record of the workers that joined after the backup.
        unknown: if config.heals && !is_restored { Unknown::Refused } else { Unknown::Served },
        machine: healer.map_or_default(|healer| healer.machine.clone()),
        size: healer.map_or(0, |healer| healer.size(identity)),
        is_founder: has_new_id && !identity.joins,
        is_restored,
    }
}

/// Warns if the other members call this one at another address, and it has no leader.
async fn warn_if_moved(member: &Member, config: &Config) -> ! {
    tokio::time::sleep(config.request_deadline()).await;
    let listed = member.leader_watch().members().remove(&member.id()).unwrap_or_default().peer_urls;
    if !member.has_leader()
        && !listed.is_empty()
        && !listed.iter().any(|url| config.advertise_peer.contains(url))
    {
        let (id, listed, own) = (member.id(), listed.join(","), config.advertise_peer.join(","));
        tracing::warn!(
            "the other members call this one at {listed}, but it advertises {own}; \
             if it has moved, run `etcdctl member update {id:x} --peer-urls={own}`"
        );
    }
    std::future::pending().await
}

/// Compares the data with those of the other members regularly, if the settings say so.
fn check_regularly(config: &Config, member: &Member, http: &HttpClient, tasks: &Tasks) {
    let Checks { interval, compaction_interval, .. } = config.checks;
    for (interval, due) in [(interval, Due::Always), (compaction_interval, Due::AfterCompaction)] {
        let Some(interval) = interval else { continue };
        let checking = corruption::check_regularly(member.clone(), http.clone(), interval, due);
        tasks.spawn_until_stopped("corruption", checking);
    }
}

fn member_options(
    config: &Config,
    context: &Context,
    identity: &Identity,
    data: &DataDir,
) -> Options {
    Options {
        heartbeat_ms: config.heartbeat_ms,
        election_ms: config.election_ms,
        writer: context.writer,
        quota_bytes: config.quota_bytes,
        auto_compaction: config.auto_compaction,
        joins: identity.joins,
        change_rules: config.change_rules,
        replace_after: config.replace_after,
        lease_checkpoints: config.lease_checkpoints,
        trial_mark: Some(TRIAL_MARK.into()),
        ..Options::new(identity.member, identity.initial_cluster(), data.member())
    }
}

fn log_start(member: &Member) {
    tracing::info!(
        member = format_args!("{:x}", member.id()),
        cluster = format_args!("{:x}", member.cluster()),
        "member started"
    );
}

/// Removes the other members from the data of this one.
fn remove_other_members(
    context: &Context,
    data: &DataDir,
    identity: &Identity,
) -> Result<(), RunError> {
    let removed = force_new::remove_others(&context.seams.disk, &data.member(), identity.member)?;
    if !removed.is_empty() {
        tracing::warn!(removed = removed.join(","), "the member continues alone");
    }
    Ok(())
}

/// Warns if there is no quota, or if it is larger than recommended.
fn warn_about_quota(quota_bytes: Option<u64>) {
    match quota_bytes {
        None => tracing::warn!("no quota: the v3 keys may use all memory"),
        Some(bytes) if bytes > QUOTA_BYTES_SUGGESTED_MAX => tracing::warn!(
            quota_bytes = bytes,
            suggested_max_bytes = QUOTA_BYTES_SUGGESTED_MAX,
            "the quota is larger than recommended: a new member has to receive all data"
        ),
        Some(_) => {}
    }
}

/// Listens on each URL, with TLS if its scheme says so. A port that has a URL of both kinds serves
/// both, so that a running cluster can change to TLS.
pub(crate) async fn bind(
    net: &dyn Net,
    urls: &[Url],
    tls: Option<&ServerTls>,
) -> Result<Vec<Box<dyn Incoming>>, RunError> {
    let mut bound = Vec::new();
    let plain = |url: &Url| url.origin.without_tls();
    for url in urls {
        let has_other = urls.iter().any(|other| other != url && plain(other) == plain(url));
        if has_other && !url.origin.is_encrypted() {
            continue;
        }
        let failed = |source| RunError::Listen { url: url.clone(), source };
        let address = address_of(net, url).await.map_err(failed)?;
        let incoming = net.bind(&address).await.map_err(failed)?;
        bound.push(match tls {
            Some(tls) if has_other => tls.listen_to_both(incoming),
            Some(tls) if url.origin.is_encrypted() => tls.listen(incoming),
            // The settings have no such URL.
            None if url.origin.is_encrypted() => {
                return Err(failed(io::ErrorKind::Unsupported.into()));
            }
            Some(_) | None => incoming,
        });
    }
    Ok(bound)
}

/// Warns if a port has a certificate, but no URL that uses it.
fn warn_if_plain(tls: Option<&ServerTls>, urls: &[Url]) {
    if tls.is_some() && !urls.iter().any(|url| url.origin.is_encrypted()) {
        let url = urls.first().map(ToString::to_string);
        tracing::warn!(url, "this port is not encrypted: the certificate is only for `https://`");
    }
}

async fn address_of(net: &dyn Net, url: &Url) -> io::Result<Address> {
    Ok(match &url.origin {
        Origin::Tcp { host, port, .. } => {
            Address::Tcp((first_address(net, host).await?, *port).into())
        }
        Origin::Unix { path, .. } => Address::Unix(path.clone()),
    })
}

/// Notifies the service manager that the service is up: when the returned token is cancelled, or
/// after [`READY_TIMEOUT`].
pub(crate) fn notify_ready(context: &Context, tasks: &Tasks) -> CancellationToken {
    let ready = CancellationToken::new();
    let now = ready.clone();
    let notify = context.notify.clone();
    tasks.spawn("ready", |stop| async move {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = now.cancelled() => {}
            () = tokio::time::sleep(READY_TIMEOUT) => {
                tracing::info!("service reported as ready, but still waits for other members");
            }
        }
        notify(Notification::Ready);
    });
    ready
}

/// Publishes the client URLs of this member as soon as there is a leader, and it is `placed`.
fn publish(
    own: MemberAttributes,
    member: &Member,
    placed: Option<impl Future<Output = ()> + Send + 'static>,
    tasks: &Tasks,
    ready: CancellationToken,
) {
    let publication = member.publish(own);
    let publishing = async {
        OptionFuture::from(placed).await;
        publication.await;
    };
    tasks.spawn_until_stopped("publish", async move {
        publishing.await;
        // Test harnesses and supervisors wait for these words of etcd.
        tracing::info!("published local member to cluster through raft");
        tracing::info!(version = CLUSTER_VERSION, "enabled capabilities for version");
        tracing::info!("ready to serve client requests");
        ready.cancel();
    });
}

/// Reports changes of the leader until `stop`, or until the member fails or is rejected.
async fn supervise(
    member: &Member,
    context: &Context,
    stop: CancellationToken,
    heals: bool,
) -> Result<(), RunError> {
    let mut before: Option<Status> = None;
    let mut had_leader = false;
    let (mut leader_changes, mut is_running) = (member.leader_watch(), true);
    let mut leaders = member.leaders();
    loop {
        let status = member.status();
        if let Some(why) = status.failed {
            return Err(RunError::Failed { why });
        }
        had_leader |= status.leader.is_some();
        match member.rejection() {
            // A member that had a leader is configured well: another program may use a peer's
            // address now. One that heals compares the epochs.
            Some(Rejection::OtherCluster { .. }) if had_leader || heals => {}
            Some(rejection @ Rejection::OtherCluster { .. }) => {
                return Err(RunError::OtherCluster { rejection, cluster: member.cluster() });
            }
            Some(rejection) => return Err(RunError::Rejected(rejection)),
            None => {}
        }
        if before.as_ref().is_none_or(|before| before.leader != status.leader) {
            report_leader(context, &status);
        }
        before = Some(status);
        tokio::select! {
            biased;
            () = stop.cancelled() => {
                tracing::info!("stopping");
                return Ok(());
            }
            () = member.rejected() => {}
            Ok(()) = leaders.changed() => {}
            changed = leader_changes.changed(), if is_running => is_running = changed,
            // A member that has ended publishes the cause a moment later.
            () = tokio::time::sleep(STATUS_INTERVAL), if !is_running => {}
        }
    }
}

fn report_leader(context: &Context, status: &Status) {
    let text = match status.leader {
        Some(_) if status.is_leader => "leader of the cluster".to_owned(),
        Some(leader) => format!("follower of {leader:x}"),
        None => "no leader: waiting for a majority of the members".to_owned(),
    };
    tracing::info!(term = status.term, "{text}");
    (context.notify)(Notification::Status(&text));
}
