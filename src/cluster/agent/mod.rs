//! The agent of a machine: it keeps the machine's certificates and settings, and reports about it.
//!
//! ```text
//!  settings ─┬─ a token ─▶ worker: joins, leads clients to a member, follows rotations ─┬─▶ report
//!            ├─ else ────▶ holder: follows a rotation, tells at login while the store is open ─┤
//!            └─▶ keeper: the cluster's settings ─────────────────────────────────────────────┘
//! ```
//! Each failure is one sentence at login, and is tried again.

mod configured;
pub(crate) mod effects;
pub(crate) mod firewall;
mod gateway;
pub(crate) mod handover;
mod holder;
mod identity;
mod keeper;
mod logins;
mod mirrors;
mod worker;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::agent::keeper::{Keeper, Outcome};
use crate::error::CommandError;
use crate::store::Store;
use base::cli::local_store::TLS_FOLDER;
use base::durable_file::{self, Attributes};
use base::exit::chain;
use base::host::Host;
use base::interfaces::Interfaces;
use base::motd::LoginMessage;
use base::net::tls::{TlsFiles, read_key_file};
use base::url::{Origin, Url};
use provision::cloudinit::Root;
use provision::wire::trust::{AgentSettings, SETTINGS};
use rpc::document;
use rpc::keys::{Keys as _, Write};
use rpc::wire::report::{Observed, PROBLEMS_MAX, Report, UpdateOffer};
use rpc::wire::trust::{REPORTS, Rotation};

#[derive(Debug)]
pub struct Agent {
    pub host: Arc<dyn Host>,
    pub interfaces: Arc<dyn Interfaces>,
    pub root: Root,
    /// Address of the store on this machine. On a worker the agent serves it.
    pub store: SocketAddr,
    pub observed: watch::Receiver<Observed>,
}

/// Name of the agent's login message. The cluster learns of its reasons in other ways.
pub const LOGIN_MESSAGE: &str = "44-trust";

/// Parts of the report that other tasks find.
struct News<'a> {
    id: &'a str,
    outcome: watch::Receiver<Outcome>,
    observed: watch::Receiver<Observed>,
    /// `true` if the store may lack some.
    is_fresh: bool,
}

impl News<'_> {
    /// Waits for a change. Cancel safe.
    async fn changed(&mut self) {
        tokio::select! {
            biased;
            Ok(()) = self.outcome.changed() => {}
            Ok(()) = self.observed.changed() => {}
            () = std::future::pending() => {}
        }
        self.is_fresh = true;
    }
}

impl Agent {
    /// Runs until the future is dropped, unless the store refuses this machine. Calls `ready` once the files are there.
    pub async fn run(&self, ready: impl FnOnce()) -> Result<(), CommandError> {
        let settings: Option<AgentSettings> = self.read(SETTINGS)?;
        let settings =
            settings.ok_or_else(|| CommandError::Invalid(format!("there is no `{SETTINGS}`")))?;
        let token = settings.token.as_deref().map(str::parse).transpose();
        let token = token.map_err(|error| CommandError::Invalid(format!("{error}")))?;
        if token.is_some() {
            Box::pin(worker::check_members(self)).await?;
        }

        let id = self.host.machine_id()?;
        let keeper = Box::pin(Keeper::open(self, &id, &settings)).await;
        let (outcome, observed) = (keeper.outcome.subscribe(), self.observed.clone());
        let news = News { id: &id, outcome, observed, is_fresh: true };
        let role = async {
            let Some(token) = token else {
                ready();
                return Box::pin(holder::run(self, &settings, news)).await;
            };
            Box::pin(worker::run(self, (token, &settings), news, ready)).await
        };

        tokio::select! {
            biased;
            ended = role => ended,
            never = Box::pin(keeper.run()) => match never {},
        }
    }

    /// Reads a file of JSON. Returns `None` if there is none.
    pub(crate) fn read<T: DeserializeOwned>(&self, path: &str) -> io::Result<Option<T>> {
        match read_key_file(&self.root.at(path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            // serde's message could quote a key.
            text => serde_json::from_slice(&text?)
                .map_err(|_| io::Error::other(format!("`{path}` is damaged"))),
        }
    }

    /// Like [`Self::read`], but a file that is missing or unreadable is the default.
    fn read_or_default<T: DeserializeOwned + Default>(&self, path: &str) -> T {
        self.read(path).ok().flatten().unwrap_or_default()
    }

    /// Replaces a file, unless it has this content. `owner` is as in `write_files`.
    fn write(
        &self,
        path: &str,
        content: &[u8],
        owner: &str,
        mode: u32,
    ) -> Result<(), CommandError> {
        let path = self.root.at(path);
        if std::fs::read(&path).is_ok_and(|found| found == content) {
            return Ok(());
        }
        let (user, group) = owner.split_once(':').unwrap_or((owner, ""));
        let mut attributes = Attributes::mode(mode);
        if let Some(user) = self.host.user(user).ok().flatten() {
            attributes = attributes
                .owned_by(user.uid, self.host.group(group).ok().flatten().unwrap_or(user.gid));
        }
        Ok(durable_file::replace(&path, content, attributes)?)
    }

    /// Writes a file of JSON that only root reads.
    fn write_json(&self, path: &str, value: &impl Serialize) -> Result<(), CommandError> {
        self.write(path, serde_json::json!(value).to_string().as_bytes(), "", 0o600)
    }

    /// Returns the machine's certificate for the store.
    fn tls(&self) -> TlsFiles {
        let [authorities, certificate, key] = ["ca.pem", "client.pem", "client-key.pem"]
            .map(|name| Some(self.root.at(TLS_FOLDER).join(name).to_string_lossy().into_owned()));
        TlsFiles { authorities, certificate, key }
    }

    fn local_url(&self) -> Url {
        Url {
            origin: Origin::tcp(self.store.ip().to_string(), self.store.port()).with_tls(),
            target: "/".to_owned(),
        }
    }

    /// Shows a problem at login and in the journal, unless it is `shown` already.
    fn show(&self, shown: &mut Option<Vec<String>>, problem: Option<String>) {
        let problems = Vec::from_iter(problem);
        if shown.as_ref() == Some(&problems) {
            return;
        }
        for problem in &problems {
            tracing::warn!("{problem}");
        }
        let message = LoginMessage::new(&self.root.at("/"), LOGIN_MESSAGE);
        if let Err(error) = message.set_for_config(&problems, &problems) {
            tracing::warn!("{}", chain(&error));
        }
        *shown = Some(problems);
    }

    /// Writes the report of this machine, unless the store has it.
    async fn report(
        &self,
        store: &Store,
        settings: &AgentSettings,
        rotation: Option<Rotation>,
        news: &mut News<'_>,
    ) -> Result<(), CommandError> {
        let (id, has_secret) = (news.id, settings.token.is_none());
        // A spare passes the question on to a member.
        let statuses = if has_secret { store.statuses().await } else { Vec::new() };
        let member = statuses.into_iter().find(|status| status.machine == id);

        let Outcome { mut state, is_retired } = news.outcome.borrow().clone();
        if is_retired {
            return Ok(());
        }
        let Observed { problems, update, look } = news.observed.borrow().clone();
        (state.problems, state.update, state.look) = (problems, update, Some(look));
        state.problems.truncate(PROBLEMS_MAX);
        // A worker's report has no room for the changed packages.
        if let Some(offer) = state.update.as_mut().and_then(|it| it.offer.as_mut())
            && !has_secret
        {
            *offer = UpdateOffer { version: offer.version.clone(), ..UpdateOffer::default() };
        }

        let own = Report {
            hostname: self.host.hostname().unwrap_or_default(),
            addresses: addresses(settings),
            has_secret,
            rotation,
            member: member.map_or_default(|status| status.member),
            state: Some(state),
        };

        let path = format!("{REPORTS}/{id}");
        // Only this machine writes it, so an unreadable one is its own from before a rollback, and has nothing to keep.
        let known = document::parsed::<Report>(&store.keys, &path).await?;
        if known.is_none() && own.has_secret {
            for (former, report) in document::all_parsed::<Report>(&store.keys, REPORTS).await? {
                if former != id && is_reinstalled(&report, &own) {
                    document::remove(&store.keys, &format!("{REPORTS}/{former}")).await?;
                }
            }
        }
        if known.as_ref() != Some(&own) {
            store.keys.put(&path, Write::json(&own)).await?;
        }
        news.is_fresh = false;
        Ok(())
    }
}

/// Returns `true` if a new machine has taken the place of one with the secret. A rotation would wait for that one in vain.
fn is_reinstalled(former: &Report, new: &Report) -> bool {
    former.has_secret && !new.addresses.is_empty() && former.addresses == new.addresses
}

/// Returns the addresses by which other machines may reach this one.
fn addresses(settings: &AgentSettings) -> BTreeSet<IpAddr> {
    settings
        .hosts
        .iter()
        .filter_map(|host| host.parse::<IpAddr>().ok())
        .filter(|address| !address.is_loopback())
        .collect()
}

#[cfg(test)]
impl Agent {
    /// Returns an agent with its files in a directory, on a machine where one program succeeds.
    pub(crate) fn in_memory(
        root: &std::path::Path,
        program: &str,
    ) -> (Self, base::host::MemoryHost) {
        let host = base::host::MemoryHost::default();
        host.install(program, |_| {
            Ok(base::host::ProgramOutput { code: Some(0), ..Default::default() })
        });
        let agent = Self {
            host: Arc::new(host.clone()),
            interfaces: Arc::new(base::interfaces::MemoryInterfaces::default()),
            root: Root::new(root),
            store: ([127, 0, 0, 1], 1).into(),
            observed: watch::Sender::default().subscribe(),
        };
        (agent, host)
    }
}
