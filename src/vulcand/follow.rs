//! Applies the changes of the store to the configuration and the table, and saves the result.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use crate::config::{Config, Source};
use crate::saved::Saved;
use crate::settings::Settings;
use crate::table::SharedTable;
use crate::usage::Usage;
use crate::wire::Kind;
use crate::wire::seal::SealKey;
use base::backoff::Backoff;
use base::tasks::blocking;
use rpc::balancers::SEAL_KEY;
use rpc::keys::Keys;
use rpc::mirror::Change;
use rpc::trust_http::TrustError;

/// Number of changes that take effect in one step.
const BATCH_MAX: usize = 1024;
/// Shortest time between two writes of the saved file.
const SAVE_PAUSE: Duration = Duration::from_secs(1);
/// Longest wait between two questions for the seal key, unless the store has denied it.
const SEAL_KEY_DELAY_MAX: Duration = Duration::from_secs(10);

/// State of the connection to one directory of the store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Contact {
    /// There is no answer yet.
    #[default]
    Waiting,
    Following,
    /// The store is unreachable, for this reason.
    Lost(String),
}

/// The configuration in force.
#[derive(Debug)]
pub(crate) struct Follower {
    pub(crate) settings: Arc<Settings>,
    pub(crate) config: Mutex<Config>,
    pub(crate) table: Arc<SharedTable>,
    pub(crate) usage: Usage,
    /// Signals each change, after it has taken effect.
    pub(crate) changes: watch::Sender<()>,
    /// Signals the changes of listeners, and of the ports of services.
    pub(crate) listeners: watch::Sender<()>,
    /// Connections to the directories, by [`Source`].
    pub(crate) contacts: watch::Sender<[Contact; 3]>,
}

impl Follower {
    /// Starts with the saved configuration, if there is one.
    pub(crate) fn new(settings: Arc<Settings>) -> Self {
        let follower = Self {
            config: Mutex::new(Config::new(settings.clone())),
            table: Arc::new(SharedTable::new(settings.certificate.clone())),
            usage: Usage::default(),
            changes: watch::Sender::default(),
            listeners: watch::Sender::default(),
            contacts: watch::Sender::default(),
            settings,
        };
        let Settings { saved, prefix, .. } = &*follower.settings;
        match saved.as_ref().map(|path| (path, Saved::read(path, prefix))) {
            Some((_, Ok(Some(saved)))) => {
                follower.change(|config| {
                    let key = saved.seal_key.and_then(|text| text.parse().ok());
                    if let Some(key) = key.filter(|_| config.seal_key().is_none()) {
                        config.set_seal_key(key);
                    }
                    config.set_all(Source::Keys, &saved.keys);
                    config.set_all(Source::Services, &saved.services);
                    config.set_all(Source::Routes, &saved.routes);
                });
                follower.table.set_known();
            }
            Some((path, Err(why))) => {
                tracing::warn!(path = %path.display(), %why, "saved configuration not used");
            }
            Some((_, Ok(None))) | None => {}
        }
        follower
    }

    /// Applies the changes of the directory `prefix` until its mirror ends.
    pub(crate) async fn follow(
        &self,
        source: Source,
        prefix: &str,
        mut mirror: mpsc::Receiver<Change>,
    ) {
        let below = |path: &str| Some(path.strip_prefix(prefix)?.strip_prefix('/')?.to_owned());
        let mut batch = Vec::new();
        while mirror.recv_many(&mut batch, BATCH_MAX).await > 0 {
            let mut contact = None;
            self.change(|config| {
                for change in batch.drain(..) {
                    match change {
                        Change::Listed(snapshot) => {
                            let all = snapshot.entries.into_iter();
                            let all =
                                all.filter_map(|(path, entry)| Some((below(&path)?, entry.value)));
                            config.set_all(source, &all.collect::<BTreeMap<_, _>>());
                            contact = Some(Contact::Following);
                        }
                        Change::Changed { path, value, .. } => {
                            let Some(path) = below(&path) else { continue };
                            config.set(source, &path, value.as_deref());
                        }
                        Change::Lost { why } => contact = Some(Contact::Lost(why)),
                    }
                }
            });
            match &contact {
                Some(Contact::Lost(why)) => {
                    tracing::warn!(prefix, why, "cannot follow the keys; the last ones stay");
                }
                Some(_) if source == Source::Keys => {
                    self.table.set_known();
                    self.changes.send_replace(());
                }
                Some(_) | None => {}
            }
            if let Some(contact) = contact {
                self.contacts.send_modify(|all| all[source as usize] = contact);
            }
        }
    }

    /// Forgets what the saved file has from a directory that is not followed.
    pub(crate) fn do_without(&self, source: Source) {
        self.change(|config| config.set_all(source, &BTreeMap::new()));
        self.contacts.send_modify(|all| all[source as usize] = Contact::Following);
    }

    fn change(&self, edit: impl FnOnce(&mut Config)) {
        let mut config = self.config.lock();
        edit(&mut config);
        let changed = config.take_changes();
        let of_ports = config.services.take_ports_changed();
        if of_ports || changed.iter().any(|key| matches!(key.kind, Kind::Listener | Kind::Issuer)) {
            self.listeners.send_replace(());
        }
        if !changed.is_empty() || of_ports {
            tracing::debug!(objects = changed.len(), "configuration changed");
            self.table.update(&config, changed, &self.usage);
            self.changes.send_replace(());
        }
    }

    /// Returns `true` if an object needs a seal key, and the command line has none.
    pub(crate) fn wants_seal_key(&self) -> bool {
        self.settings.seal_key.is_none() && self.config.lock().sealed().next().is_some()
    }

    /// Asks the store for the cluster's seal key.
    pub(crate) async fn fetch_seal_key(&self, keys: &dyn Keys) -> Result<(), TrustError> {
        let fetched = keys.secret(SEAL_KEY).await.and_then(|bytes| {
            let key = String::from_utf8_lossy(&bytes).parse::<SealKey>();
            key.map_err(|error| TrustError::Refused(format!("the secret `{SEAL_KEY}`: {error}")))
        });
        self.note_seal_key(&fetched);
        fetched.map(drop)
    }

    fn note_seal_key(&self, fetched: &Result<SealKey, TrustError>) {
        self.change(|config| match fetched {
            Ok(key) => config.set_seal_key(key.clone()),
            Err(TrustError::Denied(_)) => config.is_without_tls = true,
            Err(TrustError::Refused(_) | TrustError::NoAnswer(_)) => {}
        });
    }

    /// Fetches the cluster's seal key once an object needs it. It replaces a saved one.
    pub(crate) async fn obtain_seal_key(&self, keys: &dyn Keys) {
        let mut changes = self.changes.subscribe();
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(5));
        let mut known = None;
        loop {
            while !self.wants_seal_key() {
                changes.changed().await.ok();
            }
            let Err(error) = self.fetch_seal_key(keys).await else { return };
            if known.replace(error.clone()).as_ref() != Some(&error) {
                tracing::warn!(why = %error, "no seal key from the store");
            }

            let is_denied = matches!(error, TrustError::Denied(_));
            let wait = backoff.next_wait();
            tokio::time::sleep(if is_denied { wait } else { wait.min(SEAL_KEY_DELAY_MAX) }).await;
        }
    }

    /// Saves the configuration after each of the `changes`. Never returns.
    pub(crate) async fn keep_saving(&self, mut changes: watch::Receiver<()>) {
        while changes.changed().await.is_ok() {
            self.save().await;
            tokio::time::sleep(SAVE_PAUSE).await;
        }
    }

    pub(crate) async fn save(&self) {
        let is_known = self.table.read().is_known;
        if let Some(path) = self.settings.saved.clone().filter(|_| is_known) {
            let saved = Saved::of(&self.config.lock(), &self.settings);
            blocking(move || saved.write(&path)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_of_the_store_changes_no_balancers_role() {
        let follower = Follower::new(Arc::new(crate::tests::settings()));
        let is_without_tls = |error| {
            follower.note_seal_key(&Err(error));
            follower.config.lock().is_without_tls
        };

        assert!(!is_without_tls(TrustError::NoAnswer(String::new())));
        assert!(is_without_tls(TrustError::Denied(String::new())));
        assert!(is_without_tls(TrustError::NoAnswer(String::new())));
    }
}
