//! The network's configuration and the leases of all nodes, in the store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use crate::wire::{Attributes, ConfigError, Dialect, NetworkConfig, Subnets};
use base::tasks::Tasks;
use rpc::keys::{Delete, Expect, Keys, KeysFailure, Read, Write};
use rpc::mirror;
use rpc::wire::isolation::RANGE_KEY;
use rpc::wire::keys_v2::{Code, Event, Node};

/// Time to live of a lease, as in flannel.
pub const LEASE_TTL: Duration = Duration::from_hours(24);

const ALL: Read = Read { recursive: true, sorted: true, quorum: true };

/// Lease of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// The node.
    pub attributes: Attributes,
    /// Time until it expires. A reservation of the administrator never expires.
    pub ttl: Option<Duration>,
    /// Index of its last change.
    pub modified_index: u64,
}

/// Leases of all nodes.
pub type Leases = BTreeMap<Subnets, Lease>;

/// Failed call.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error(transparent)]
    Store(#[from] KeysFailure),
    /// There is no configuration yet.
    #[error("the store has no `{0}`")]
    NoConfig(String),
    #[error("`{path}` is invalid")]
    Config {
        /// Its key.
        path: String,
        source: ConfigError,
    },
}

/// Client for the keys of one network.
#[derive(Debug, Clone)]
pub struct Registry {
    keys: Arc<dyn Keys>,
    prefix: String,
    dialect: Dialect,
    ttl: Duration,
}

impl Registry {
    /// Creates a client for the keys below `prefix`.
    pub fn new(keys: Arc<dyn Keys>, prefix: &str, dialect: Dialect) -> Self {
        let slash = if dialect == Dialect::V2 || prefix.starts_with('/') { "/" } else { "" };
        let prefix = format!("{slash}{}", prefix.trim_matches('/'));
        Self { keys, prefix, dialect, ttl: LEASE_TTL }
    }

    /// Finds the configuration.
    ///
    /// Among the v3 keys, `a/config` is not `/a/config`. Released versions used only the second one, so
    /// it counts if the first one does not exist.
    pub async fn find_config(&mut self) -> Result<NetworkConfig, RegistryError> {
        let missing = match self.config().await {
            Err(missing @ RegistryError::NoConfig(_)) => missing,
            found => return found,
        };
        if !self.prefix.starts_with('/') {
            let rooted = Self { prefix: format!("/{}", self.prefix), ..self.clone() };
            match rooted.config().await {
                Err(RegistryError::NoConfig(_)) => {}
                found => return found.inspect(|_| *self = rooted),
            }
        }
        Err(missing)
    }

    /// Writes a configuration, unless another node was faster. Returns that of the store.
    pub async fn create_config(&self, text: &str) -> Result<NetworkConfig, RegistryError> {
        let write = Write { expect: Expect::Absent, ..Write::set(text) };
        match self.keys.put(&self.config_path(), write).await {
            Err(failure) if !failure.is(Code::NodeExist) => Err(failure.into()),
            _ => self.config().await,
        }
    }

    /// Returns the directory of the network.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Sets the time to live of new leases.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Returns the details in which the lease documents differ.
    pub const fn dialect(&self) -> Dialect {
        self.dialect
    }

    /// Returns the key of the configuration.
    pub fn config_path(&self) -> String {
        format!("{}/config", self.prefix)
    }

    /// Reads the configuration.
    pub async fn config(&self) -> Result<NetworkConfig, RegistryError> {
        let text = self.config_text().await?;
        let path = self.config_path();
        NetworkConfig::parse(&text).map_err(|source| RegistryError::Config { path, source })
    }

    /// Reads the text of the configuration.
    pub async fn config_text(&self) -> Result<String, RegistryError> {
        let path = self.config_path();
        let text = match self.keys.get(&path, ALL).await {
            Ok(found) => found.event.node.and_then(|node| node.value),
            Err(failure) if failure.is(Code::KeyNotFound) => None,
            Err(failure) => return Err(failure.into()),
        };
        text.ok_or(RegistryError::NoConfig(path))
    }

    /// Reads all leases. Other keys and values are left out.
    pub async fn leases(&self) -> Result<Leases, RegistryError> {
        self.leases_at().await.map(|(leases, _)| leases)
    }

    /// Reads all leases, and the index of the store.
    pub async fn leases_at(&self) -> Result<(Leases, u64), RegistryError> {
        match self.keys.get(&self.folder(), ALL).await {
            Ok(found) => {
                let nodes = found.event.node.unwrap_or_default().nodes;
                Ok((nodes.iter().filter_map(|node| self.lease(node)).collect(), found.index))
            }
            Err(KeysFailure::Refused(error)) if error.is(Code::KeyNotFound) => {
                Ok((Leases::new(), error.index))
            }
            Err(failure) => Err(failure.into()),
        }
    }

    /// Waits for the first change of the leases after an index.
    pub async fn next_change(&self, after: u64) -> Result<Event, KeysFailure> {
        self.keys.watch(&self.folder(), after).await
    }

    fn lease(&self, node: &Node) -> Option<(Subnets, Lease)> {
        let (subnets, attributes) = self.read(&node.key, node.value.as_deref()?)?;
        let ttl = u64::try_from(node.ttl).ok().filter(|_| node.expiration.is_some());
        let ttl = ttl.map(Duration::from_secs);
        Some((subnets, Lease { attributes, ttl, modified_index: node.modified_index }))
    }

    /// Parses a key and its value. Logs the reason if they are not a lease.
    pub fn read(&self, path: &str, value: &str) -> Option<(Subnets, Attributes)> {
        let subnets = self.subnets_of(path)?;
        match Attributes::parse(value) {
            Ok(attributes) => Some((subnets, attributes)),
            Err(why) => {
                tracing::warn!(path, value, %why, "ignoring a lease that is invalid");
                None
            }
        }
    }

    /// Returns the subnets that a key names.
    pub fn subnets_of(&self, path: &str) -> Option<Subnets> {
        let name = path.strip_prefix(&self.folder())?.trim_matches('/');
        let subnets = name.parse();
        if let Err(why) = &subnets {
            tracing::warn!(path, %why, "ignoring a key that is not a lease");
        }
        subnets.ok()
    }

    /// Creates a lease. Returns `None` if another node was faster.
    pub async fn create(
        &self,
        subnets: &Subnets,
        attributes: &Attributes,
    ) -> Result<Option<Lease>, RegistryError> {
        self.write(subnets, attributes, Some(self.ttl), Expect::Absent).await
    }

    /// Creates a lease that never expires. Returns `None` if the subnet has one.
    pub async fn reserve(
        &self,
        subnets: &Subnets,
        attributes: &Attributes,
    ) -> Result<Option<Lease>, RegistryError> {
        self.write(subnets, attributes, None, Expect::Absent).await
    }

    /// Writes a lease again. A reservation stays one. Returns `None` if it has changed meanwhile.
    pub async fn renew(
        &self,
        subnets: &Subnets,
        lease: &Lease,
        attributes: &Attributes,
    ) -> Result<Option<Lease>, RegistryError> {
        let ttl = lease.ttl.map(|_| self.ttl);
        self.write(subnets, attributes, ttl, Expect::Index(lease.modified_index)).await
    }

    async fn write(
        &self,
        subnets: &Subnets,
        attributes: &Attributes,
        ttl: Option<Duration>,
        expect: Expect,
    ) -> Result<Option<Lease>, RegistryError> {
        let write = Write { value: attributes.to_json(self.dialect), ttl, expect };
        match self.keys.put(&self.path(subnets), write).await {
            Ok(written) => {
                let modified_index = written.event.node.map_or(0, |node| node.modified_index);
                Ok(Some(Lease { attributes: attributes.clone(), ttl, modified_index }))
            }
            Err(KeysFailure::Refused(error))
                if [Code::NodeExist, Code::TestFailed, Code::KeyNotFound]
                    .iter()
                    .any(|code| error.is(*code)) =>
            {
                Ok(None)
            }
            Err(failure) => Err(failure.into()),
        }
    }

    /// Removes a lease, unless it has changed.
    pub async fn remove(&self, subnets: &Subnets, lease: &Lease) -> Result<(), RegistryError> {
        let expect = Expect::Index(lease.modified_index);
        let delete = Delete { recursive: false, dir: false, expect };
        match self.keys.delete(&self.path(subnets), delete).await {
            Err(failure) if !failure.is(Code::KeyNotFound) && !failure.is(Code::TestFailed) => {
                Err(failure.into())
            }
            _ => Ok(()),
        }
    }

    /// Follows the leases of all nodes.
    pub fn follow(&self, tasks: &Tasks) -> mpsc::Receiver<mirror::Change> {
        mirror::follow(self.keys.clone(), &self.folder(), tasks)
    }

    /// Follows the configuration.
    pub fn follow_config(&self, tasks: &Tasks) -> mpsc::Receiver<mirror::Change> {
        mirror::follow(self.keys.clone(), &self.config_path(), tasks)
    }

    /// Follows the range of isolated containers.
    pub fn follow_range(&self, tasks: &Tasks) -> mpsc::Receiver<mirror::Change> {
        mirror::follow(self.keys.clone(), RANGE_KEY, tasks)
    }

    fn folder(&self) -> String {
        format!("{}/subnets", self.prefix)
    }

    fn path(&self, subnets: &Subnets) -> String {
        format!("{}/{subnets}", self.folder())
    }
}
