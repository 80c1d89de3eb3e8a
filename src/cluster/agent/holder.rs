//! The agent of a machine that has the secret.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::admin::founding;
use crate::admin::securing::Awaited;
use crate::agent::{Agent, News};
use crate::error::{CommandError, Result};
use crate::store::Store;
use base::exit::chain;
use base::net::tls::Secret;
use provision::cloudinit::cluster_tls;
use provision::wire::kept::Successor;
use provision::wire::trust::{AgentSettings, ROTATION_MARK};
use rpc::keys::KeysFailure;
use rpc::wire::trust::{ROTATING, ROTATION, Rotation, SECURED, Step, fingerprint};

/// Time between two rounds during a rotation or a failure.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// The same at other times. While the store is open, each machine asks all members then.
const INTERVAL: Duration = Duration::from_secs(5);
/// Time without the store after which a machine asks the others about a rotation, and then tells its users.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(15);

/// Sentences for the login.
const RETIRED: &str = "this machine is retired; turn it off, or run `corebox reset`";
const NO_STORE: &str = "this machine reaches no quorum of the store, so it starts no unit; if the other members run, \
    it may have missed a rotation of the secret, which `corebox machine configure` mends";

struct Holder<'a> {
    agent: &'a Agent,
    settings: &'a AgentSettings,
    store: Store,
    /// Step of the rotation whose files are written.
    installed: Option<Step>,
    is_secured: bool,
}

/// Runs until the future is dropped, unless the store refuses this machine.
pub(super) async fn run(agent: &Agent, settings: &AgentSettings, mut news: News<'_>) -> Result<()> {
    let store = Store::new(agent.tls(), vec![agent.local_url()])?;
    let mut holder = Holder { agent, settings, store, installed: None, is_secured: false };
    let (mut shown, mut failed_at) = (None, None);

    loop {
        match holder.round(&mut news).await {
            Ok(problem) => {
                failed_at = None;
                agent.show(&mut shown, problem);
            }
            // The store has users, and this machine is none of them.
            Err(CommandError::Store(KeysFailure::Refused(why)))
                if settings.secrets.is_none() && why.is(rpc::wire::keys_v2::Code::Unauthorized) =>
            {
                tracing::info!(%why, "this machine is not reported");
                return Ok(());
            }
            Err(error) => {
                let since = *failed_at.get_or_insert_with(|| {
                    tracing::info!(why = chain(&error), "waiting for the store");
                    Instant::now()
                });
                if since.elapsed() >= ELECTION_TIMEOUT
                    && let Err(error) = holder.catch_up().await
                {
                    tracing::debug!(why = chain(&error), "no other member was asked");
                }
                if since.elapsed() >= OUTAGE_TIMEOUT {
                    let why = if news.outcome.borrow().is_retired { RETIRED } else { NO_STORE };
                    agent.show(&mut shown, Some(why.to_owned()));
                }
            }
        }

        let is_busy = failed_at.is_some() || holder.is_rotating();
        timeout(if is_busy { BUSY_INTERVAL } else { INTERVAL }, news.changed()).await.ok();
    }
}

impl Holder<'_> {
    fn is_rotating(&self) -> bool {
        self.installed.is_some_and(|step| step < Step::Finished)
    }

    /// Returns what is not done yet, for the login.
    async fn round(&mut self, news: &mut News<'_>) -> Result<Option<String>> {
        let rotation = self.follow_rotation().await?;
        self.agent.report(&self.store, self.settings, rotation, news).await?;

        if self.settings.secrets.is_some() {
            return Ok(self.is_rotating().then(|| ROTATING.to_owned()));
        }
        self.follow_securing().await
    }

    async fn follow_securing(&mut self) -> Result<Option<String>> {
        let store = &self.store;
        if !self.is_secured && !store.read::<bool>(SECURED).await?.0 {
            if let Some(awaited) = Awaited::of(store).await? {
                return Ok(Some(awaited.problem()));
            }
            let members = store.members().await?;
            if members.iter().flat_map(|it| &it.peer_urls).all(|url| url.starts_with("https://")) {
                store.change(SECURED, |is_secured| *is_secured = true).await?;
            }
        }
        self.is_secured = true;
        Ok(None)
    }

    async fn follow_rotation(&mut self) -> Result<Option<Rotation>> {
        let Some((secret, _)) = &self.settings.secrets else { return Ok(None) };
        let to = fingerprint(&Secret::new(secret))?;
        let step_of = |rotation: Option<Rotation>| {
            rotation.filter(|rotation| rotation.to == to).map(|rotation| rotation.step)
        };

        // An interruption may have come between the mark and the files, and the store may need these.
        self.advance(step_of(self.agent.read(ROTATION_MARK)?).unwrap_or_default())?;
        if self.is_rotating() {
            let wanted = step_of(self.store.read(ROTATION).await?.0);
            self.advance(wanted.unwrap_or_default())?;
        }
        Ok(self.installed.map(|step| Rotation { to, step }))
    }

    /// Takes the step that other members have taken without this one. Only they can show a certificate of the new secret.
    async fn catch_up(&mut self) -> Result<()> {
        let Some((secret, _)) = self.settings.secrets.as_ref().filter(|_| self.is_rotating())
        else {
            return Ok(());
        };
        let mut members = self.store.advertised().await.unwrap_or_default();
        members.hosts.extend(self.settings.members.hosts.iter().cloned());
        let others = Store::with_access(&founding::owner_access(&[secret], members, None)?).await?;

        let to = fingerprint(&Secret::new(secret))?;
        let steps =
            others.statuses().await.into_iter().filter_map(|status| match status.rotation {
                // It has booted with the final config.
                None => Some(Step::Finished),
                Some(rotation) => (rotation.to == to).then_some(rotation.step),
            });
        steps.max().map_or(Ok(()), |step| self.advance(step))
    }

    /// Writes the files of a step, unless those of this or a later one are there.
    fn advance(&mut self, step: Step) -> Result<()> {
        let Some((secret, former)) = &self.settings.secrets else { return Ok(()) };
        if self.installed >= Some(step) {
            return Ok(());
        }

        if step == Step::Finished {
            self.agent.keep(Successor {
                secret: Some(secret.clone()),
                former: Some(former.clone()),
                replaces: [fingerprint(&Secret::new(former))?].into(),
                ..Successor::default()
            })?;
        }
        let rotation = Rotation { to: fingerprint(&Secret::new(secret))?, step };
        self.agent.write_json(ROTATION_MARK, &rotation)?;
        for file in cluster_tls::files(secret, self.settings, Some(&rotation))? {
            self.agent.write(&file.path, &file.content, &file.owner, file.mode)?;
        }

        tracing::info!(?step, "rotation");
        self.installed = Some(step);
        Ok(())
    }
}
