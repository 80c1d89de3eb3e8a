//! The agent of a machine that joins by a token.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::agent::identity::{FORMAT, Identity};
use crate::agent::{Agent, News, addresses, gateway};
use crate::error::{Result, invalid};
use crate::store::{Store, plain_client};
use base::backoff::Backoff;
use base::cli::local_store::TLS_FOLDER;
use base::exit::chain;
use base::http::client::HttpClient;
use base::image::TRIAL_MARK;
use base::net::tls::Role;
use base::net::{Address, Net, TokioNet};
use base::random::Random;
use base::tasks::Tasks;
use base::url::Url;
use provision::wire::trust::AgentSettings;
use rpc::skipped_release;
use rpc::trust_http::{TrustClient, joining};
use rpc::wire::trust::{CLIENTS, Call, Certified, Client, Join, ROTATION, Rotation, Token};

/// File with the [`Identity`].
const IDENTITY: &str = "/var/lib/corebox/trust/identity.json";
/// Time between two probes of the member in use. A thousand workers ask two hundred times a second.
const INTERVAL: Duration = Duration::from_secs(5);
/// First delay after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Time between two looks at the list of members.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(30);

struct Worker<'a> {
    agent: &'a Agent,
    settings: &'a AgentSettings,
    token: Token,
    identity: Identity,
    /// Client with the machine's certificate.
    http: HttpClient,
    /// Members for the gateway, the one in use first.
    in_use: watch::Sender<Vec<Url>>,
    random: Random,
    members_seen_at: Option<Instant>,
    has_reported: bool,
    /// Step of a rotation in the last report.
    reported: Option<Rotation>,
    news: News<'a>,
}

/// Fails while the system is on trial, if the worker's cluster has a member before 0.3.0.
pub(super) async fn check_members(agent: &Agent) -> Result<()> {
    if !agent.root.at(TRIAL_MARK).exists() {
        return Ok(());
    }
    let Some(identity) = agent.read::<Identity>(IDENTITY)? else { return Ok(()) };
    // This list was current before the reboot, and is empty until the worker has joined. That of the config may have
    // retired members, for which each trial would wait.
    let members: Vec<_> = identity.members.urls().into_iter().map(|url| vec![url]).collect();
    if members.is_empty() {
        return Ok(());
    }

    write_certificates(agent, &identity)?;
    let http = Store::new(agent.tls(), Vec::new())?.api.http;
    Ok(skipped_release::refuse(&http, || async { members.clone() }).await?)
}

/// Runs until the future is dropped.
pub(super) async fn run(
    agent: &Agent,
    (token, settings): (Token, &AgentSettings),
    news: News<'_>,
    ready: impl FnOnce(),
) -> Result<()> {
    let id = news.id;
    let identity = match agent.read::<Identity>(IDENTITY)? {
        Some(found) if found.format != FORMAT => {
            return invalid(format!("`{IDENTITY}` is from a newer version"));
        }
        Some(found) if found.id == id => found,
        // A copied disk has got an id of its own, and needs keys of its own.
        Some(_) | None => Identity::new(id)?,
    };
    // Before the machine has joined, the files let its daemons start. They read them again when they change.
    install(agent, &identity)?;
    let net: Arc<dyn Net> = Arc::new(TokioNet::default());
    let incoming = net.bind(&Address::Tcp(agent.store)).await;
    let incoming =
        incoming.or_else(|error| invalid(format!("cannot listen on {}: {error}", agent.store)))?;
    let (in_use, tasks) = (watch::Sender::new(Vec::new()), Tasks::default());
    let _stops = tasks.stopping().drop_guard();
    gateway::serve(incoming, net, in_use.subscribe(), &tasks);
    ready();
    let http = Store::new(agent.tls(), Vec::new())?.api.http;
    let random = Random::from_system();
    let mut worker = Worker {
        agent,
        settings,
        token,
        identity,
        http,
        in_use,
        random,
        members_seen_at: None,
        has_reported: false,
        reported: None,
        news,
    };
    let (mut shown, mut backoff) = (None, Backoff::new(RETRY_DELAY, INTERVAL));
    loop {
        let problem = worker.round().await.err();
        let pause = if problem.is_some() {
            backoff.next_wait()
        } else {
            backoff.reset();
            INTERVAL
        };
        agent.show(&mut shown, problem);
        timeout(pause, worker.news.changed()).await.ok();
    }
}

/// Saves an identity, and writes the files that the daemons read.
fn install(agent: &Agent, identity: &Identity) -> Result<()> {
    agent.write(IDENTITY, format!("{:#}\n", serde_json::json!(identity)).as_bytes(), "", 0o600)?;
    write_certificates(agent, identity)
}

fn write_certificates(agent: &Agent, identity: &Identity) -> Result<()> {
    let write = |name: &str, text: &str, owner, mode| {
        agent.write(&format!("{TLS_FOLDER}/{name}"), text.as_bytes(), owner, mode)
    };
    let mut authorities: String = identity.authorities.values().map(String::as_str).collect();
    for (role, own) in &identity.own {
        let (name, owner, mode) = if *role == Role::Worker {
            ("client", "root:sudo", 0o640)
        } else {
            ("balancer", "", 0o600)
        };
        write(&format!("{name}-key.pem"), &own.key, owner, mode)?;
        write(&format!("{name}.pem"), &own.certificate, "", 0o644)?;
        if authorities.is_empty() {
            authorities.clone_from(&own.certificate);
        }
    }
    write("ca.pem", &authorities, "", 0o644)
}

impl Worker<'_> {
    /// The error is the sentence for the login.
    async fn round(&mut self) -> std::result::Result<(), String> {
        let mut joined = Ok(());
        if self.identity.needs(&self.token) {
            joined = self
                .join()
                .await
                .map_err(|error| format!("this machine cannot join: {}", chain(&error)));
        }
        // A machine whose new token fails goes on with the certificates that it has.
        if self.identity.authorities.is_empty() {
            return joined;
        }
        let mut followed = self.follow().await;
        // The rotation may have ended while this machine was off.
        if followed.is_err() && self.identity.awaits(&self.token) && self.join().await.is_ok() {
            followed = self.follow().await;
        }
        joined.and(followed.map_err(|error| {
            format!("this machine cannot use the store, so it starts no unit: {}", chain(&error))
        }))
    }

    async fn join(&mut self) -> Result<()> {
        let http = HttpClient::new(joining(&self.token.authority));
        let mut endpoints = self.settings.members.find(&plain_client()).await?;
        endpoints.sort_by_cached_key(|_| self.random.next_u64());
        let join = Join {
            token: self.token.text(),
            id: self.identity.id.clone(),
            hostname: self.agent.host.hostname().unwrap_or_default(),
            addresses: addresses(self.settings),
            keys: self.identity.public_keys()?,
        };
        let certified: Certified =
            TrustClient { http, endpoints: endpoints.into() }.call(Call::Join, "", &join).await?;
        let Some(joined) = self.identity.joined(&self.token.authority, &certified) else {
            return invalid(
                "the member has sent other certificates than this machine has asked for",
            );
        };
        self.change_to(joined)?;
        // Connections of the old certificates may lead to another cluster.
        self.http = Store::new(self.agent.tls(), Vec::new())?.api.http;
        self.in_use.send_replace(Vec::new());
        (self.members_seen_at, self.has_reported) = (None, false);
        tracing::info!(token = self.token.id, "joined");
        Ok(())
    }

    fn change_to(&mut self, identity: Identity) -> Result<()> {
        install(self.agent, &identity)?;
        self.identity = identity;
        Ok(())
    }

    /// Finds a member with a quorum, and follows what it says.
    async fn follow(&mut self) -> Result<()> {
        let (store, wanted) = self.probe().await?;
        let id = self.identity.id.clone();
        if let Some(wanted) = wanted.as_ref().filter(|wanted| self.identity.is_behind(wanted)) {
            let (record, _) = store.read::<Client>(&format!("{CLIENTS}/{id}")).await?;
            let Some(next) =
                record.renewed.and_then(|renewed| self.identity.following(wanted, &renewed))
            else {
                return invalid(
                    "the secret is being rotated, and `corebox cluster rotate` has not listed this machine",
                );
            };
            self.change_to(next)?;
            tracing::info!(step = ?wanted.step, "rotation");
        }
        let taken = wanted.filter(|wanted| self.identity.authorities.contains_key(&wanted.to));
        if !self.has_reported || self.reported != taken {
            store.api.call::<()>(Call::Return, "", &addresses(self.settings)).await?;
            self.news.is_fresh = true;
        }
        if self.news.is_fresh {
            self.agent.report(&store, self.settings, taken.clone(), &mut self.news).await?;
            (self.has_reported, self.reported) = (true, taken);
        }
        if self.members_seen_at.is_none_or(|at| at.elapsed() >= MEMBERS_INTERVAL) {
            let members = store.advertised().await?;
            if members != self.identity.members {
                self.change_to(Identity { members, ..self.identity.clone() })?;
            }
            self.members_seen_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Returns the first member that answers with a quorum, and the rotation. The gateway then uses it.
    async fn probe(&self) -> Result<(Store, Option<Rotation>)> {
        let mut known = self.identity.members.urls();
        let mut others = self.settings.members.urls();
        others.retain(|url| !known.contains(url));
        known.extend(others);
        if known.is_empty() {
            known = self.settings.members.find(&plain_client()).await?;
        }
        let current = self.in_use.borrow().first().cloned();
        known.sort_by_cached_key(|url| (Some(url) != current.as_ref(), self.random.next_u64()));
        if current.is_none() {
            // Without a quorum, clients can still read.
            self.in_use.send_replace(known.clone());
        }
        let mut causes = BTreeSet::new();
        for (at, url) in known.clone().into_iter().enumerate() {
            let store = Store::of(self.http.clone(), vec![url]);
            match store.read::<Option<Rotation>>(ROTATION).await {
                Ok((wanted, _)) => {
                    known.rotate_left(at);
                    self.in_use.send_replace(known);
                    return Ok((store, wanted));
                }
                Err(error) => causes.extend([chain(&error)]),
            }
        }
        invalid(Vec::from_iter(causes).join("; "))
    }
}
