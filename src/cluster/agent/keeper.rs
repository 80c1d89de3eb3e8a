//! Keeps a machine's copy of the settings, and tells how the machine is.
//!
//! ```text
//!   the config's seed ─┐                       ┌─▶ effects ─▶ the state in the report
//!   the last copy ─────┼─ merged ─▶ the copy ──┤
//!   the store ─────────┘                       └─▶ the store, if this machine has the secret and newer entries
//! ```

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::admin::configs::NO_PASSWORDS;
use crate::admin::securing::Awaited;
use crate::agent::effects::{Reader, backup_variables};
use crate::agent::firewall::warden::Warden;
use crate::agent::{Agent, configured, logins};
use crate::error::Result;
use crate::settings::{self, Draft};
use crate::store::Store;
use base::cli::local_store::TLS_FOLDER;
use base::env_file;
use base::exit::chain;
use base::tasks::Tasks;
use provision::wire::kept::{COPY, SEED, SUCCESSOR, SettingsCopy, Successor};
use provision::wire::trust::AgentSettings;
use rpc::mirror::{self, Change};
use rpc::wire::report::{KEYS_MAX, MachineState, sentence};
use rpc::wire::settings::{BACKUP, RETIRED, SETTINGS, Settings};
use rpc::wire::trust::{Token, fingerprints};

/// Time after which the effects are checked again. A config that is applied again writes Docker's file anew.
const INTERVAL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Most failures in a report.
const FAILURES_MAX: usize = 3;

/// News for the report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    pub(super) state: MachineState,
    pub(super) is_retired: bool,
}

pub(super) struct Keeper<'a> {
    agent: &'a Agent,
    id: &'a str,
    own: &'a AgentSettings,
    has_secret: bool,
    copy: SettingsCopy,
    /// Programs that have not learnt of a change.
    pending: BTreeSet<Reader>,
    firewall: Warden<'a>,
    pub(super) outcome: watch::Sender<Outcome>,
}

impl<'a> Keeper<'a> {
    /// Reads the settings that the machine has, and applies them.
    pub(super) async fn open(agent: &'a Agent, id: &'a str, own: &'a AgentSettings) -> Self {
        let token = own.token.as_ref().and_then(|text| text.parse::<Token>().ok());
        let has_secret = token.is_none();
        let authorities = token.map_or_else(|| trusted(agent), |token| [token.authority].into());
        let mut copy = SettingsCopy { authorities, ..SettingsCopy::default() };

        let successor: Successor = agent.read_or_default(SUCCESSOR);
        if successor.secret.is_some() && !has_secret {
            // It has become a worker.
            agent.put(SUCCESSOR, None, 0).ok();
        } else if successor.applies(&copy.authorities) {
            copy.authorities.extend(successor.replaces);
        }

        for path in [SEED, COPY] {
            let found: SettingsCopy = agent.read_or_default(path);
            if !found.authorities.is_disjoint(&copy.authorities) {
                copy.settings.merge(&found.settings);
                copy.authorities.extend(found.authorities);
                let is_own =
                    |(name, _): &(String, _)| has_secret || found.settings.shares_secret(name);
                copy.secrets.extend(found.secrets.into_iter().filter(is_own));
            }
        }

        let mut pending = BTreeSet::new();
        // At the first boot, sshd starts before the config is applied.
        let has_drop_in = logins::has_list(agent) || agent.root.at(NO_PASSWORDS).exists();
        pending.extend(has_drop_in.then_some(Reader::Sshd));
        let makes_backups = has_secret && copy.settings.get(&BACKUP).is_some();
        pending.extend(makes_backups.then_some(Reader::BackupTimer));
        let outcome = watch::Sender::default();
        let firewall = Warden::new(agent, own.firewall.clone(), &copy.settings);
        let mut keeper = Self { agent, id, own, has_secret, copy, pending, firewall, outcome };
        keeper.apply().await;
        keeper
    }

    /// Follows the store.
    pub(super) async fn run(mut self) -> ! {
        let store = loop {
            match self.connect().await {
                Ok(Some(store)) => break store,
                Ok(None) => sleep(INTERVAL).await,
                Err(_) => sleep(RETRY_DELAY).await,
            }
            self.apply().await;
        };

        let tasks = Tasks::default();
        let _stops = tasks.stopping().drop_guard();
        let mut changes =
            mirror::follow(Arc::new(store.at(vec![self.agent.local_url()]).keys), SETTINGS, &tasks);
        let mut is_shared = true;
        loop {
            let pause = if is_shared { INTERVAL } else { RETRY_DELAY };
            let change = tokio::select! {
                biased;
                change = timeout(pause, changes.recv()) => change.ok().flatten(),
                () = self.firewall.changed() => None,
            };
            let text = match &change {
                Some(Change::Listed(all)) => Some(all.entries.get(SETTINGS).map(|it| &*it.value)),
                Some(Change::Changed { value, .. }) => Some(value.as_deref()),
                Some(Change::Lost { .. }) | None => None,
            };
            if let Some(text) = text {
                self.copy.settings.merge(&Settings::parse(text.unwrap_or_default()));
            }

            if text.is_some() || !is_shared {
                let shared = self.share(&store).await;
                if let Some(error) = shared.as_ref().err().filter(|_| is_shared) {
                    tracing::warn!(why = chain(error), "settings not exchanged; retrying");
                }
                is_shared = shared.is_ok();
            }
            self.firewall.learn(&store, &self.copy.settings, &tasks).await;
            self.apply().await;
            if matches!(change, Some(Change::Listed(_))) {
                // After a restore, the store has an earlier report.
                self.outcome.send_modify(|_| {});
            }
        }
    }

    /// Returns `None` while anybody could write the settings. A worker cannot join such a store.
    async fn connect(&self) -> Result<Option<Store>> {
        let store = Store::new(self.agent.tls(), vec![self.agent.local_url()])?;
        let is_open = self.has_secret && Awaited::of(&store).await?.is_some();
        Ok((!is_open).then_some(store))
    }

    /// Gets the secrets of the settings. A machine with the secret also gives the store the entries that it lacks.
    async fn share(&mut self, store: &Store) -> Result<()> {
        if !self.has_secret {
            self.copy.settings = self.copy.settings.for_machine(false);
            return settings::fetch_secrets(store, &mut self.copy).await;
        }

        let mut draft = Draft::read(store).await?;
        self.copy.settings.merge(&draft.before);
        let fetched = settings::fetch_secrets(store, &mut self.copy).await;

        draft.after = self.copy.clone();
        draft.publish(store).await?;
        if draft.after.settings != draft.before {
            tracing::info!("the store has got the newer settings of this machine");
        }
        let people = settings::restore_people(store, &self.copy.settings).await;
        settings::restore_revocations(store, &self.copy.settings).await.and(people)?;
        fetched
    }

    /// Saves the copy, gives it its effects, and looks at the machine.
    async fn apply(&mut self) {
        let (agent, copy) = (self.agent, &mut self.copy);
        copy.authorities.extend(trusted(agent));
        if !self.has_secret {
            copy.settings = copy.settings.for_machine(false);
        }

        let kept = (!copy.settings.0.is_empty()).then_some(&*copy);
        let saved = agent.put_json(COPY, kept, 0o600);
        let mut failures = agent.apply(copy, &mut self.pending).await;
        let guarded = self.firewall.apply(&copy.settings).await;
        failures.extend([saved.err(), guarded.err()].iter().flatten().map(|error| chain(error)));

        let own = copy.settings.for_machine(self.has_secret);
        let is_enforced = logins::has_list(agent) && !self.pending.contains(&Reader::Sshd);
        let mut admin_keys = logins::admin_keys(agent, &own, is_enforced);
        let backups = backup_variables(|path| std::fs::read(agent.root.at(path)).ok());
        let state = MachineState {
            boot_id: agent.host.boot_id(),
            settings: own.digest(),
            serial: own.serial(),
            failures: failures.iter().take(FAILURES_MAX).map(|why| sentence(why)).collect(),
            host_key: logins::host_key(agent),
            keys_left_out: admin_keys.split_off(admin_keys.len().min(KEYS_MAX)).len(),
            admin_keys,
            has_local_backups: backups.get("BACKUP_PLACE").is_some_and(|it| it.starts_with('/')),
            problems: Vec::new(),
            public_addresses: public_addresses(agent),
            update: None,
            look: None,
            open_ports: self.firewall.open.clone(),
            listening: self.firewall.listening(),
            configured: Some(configured::values(agent, self.own)),
        };

        let outcome =
            Outcome { state, is_retired: copy.settings.item(&RETIRED, self.id).is_some() };
        if self.outcome.borrow().state.failures != outcome.state.failures {
            for why in &failures {
                tracing::warn!(why, "setting not applied");
            }
        }
        self.outcome.send_if_modified(|known| std::mem::replace(known, outcome.clone()) != outcome);
    }
}

fn public_addresses(agent: &Agent) -> Vec<IpAddr> {
    let variables =
        env_file::parse(&std::fs::read(agent.root.at("/etc/environment")).unwrap_or_default());
    let names = ["COREOS_PUBLIC_IPV4", "COREOS_PUBLIC_IPV6"];
    names.into_iter().filter_map(|name| variables.get(name)?.parse().ok()).collect()
}

/// Returns the fingerprints of the CAs that the machine trusts now.
pub(super) fn trusted(agent: &Agent) -> BTreeSet<String> {
    let authorities = std::fs::read_to_string(agent.root.at(TLS_FOLDER).join("ca.pem"));
    fingerprints(&authorities.unwrap_or_default())
}
