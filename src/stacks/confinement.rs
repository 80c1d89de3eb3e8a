//! Refuses a release of the role `deploy` that would have data, networks, secrets, ports or hosts of others.
//!
//! A stack may have what is named after it, and what it has already. So an admin shares something by deploying it once.
//!
//! **Not here:** the keys that give privileges (`compose/privileges.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::Path;

use crate::cluster::Cluster;
use crate::compose::{self, Notes, is_secret_of};
use crate::error::{Result, StackError};
use crate::gather::Facts;
use crate::state::{data_of, options_of};
use fleet_api::client::holdings::stack_of;
use fleet_api::wire::backups::{CATALOGS, POLICIES, Policy};
use fleet_api::wire::data::{STACKS, is_volume, overlaps};
use fleet_api::wire::routes::SYSTEM_PORTS;
use fleet_api::wire::service::MachinePort;
use fleet_api::wire::stack::{CONTAINER, STACK_KEY};
use fleet_api::wire::{UnitFile, UnitName};
use rpc::balancers::Frontend;
use rpc::document;
use rpc::wire::scope::Scope;

const READING: &str = "Error with the backups";
/// Lowest port that needs no root.
const PORT_MIN: u16 = 1024;
/// Ports of Kubernetes' Services. Nothing listens on them, so the test of a new port would pass.
const NODE_PORTS: RangeInclusive<u16> = 30000..=32767;

/// Part of a release that the role `deploy` may not have.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Trespass {
    #[error("the host {0} is not among those of this context")]
    Host(String),
    #[error("the host {0} has a route of a stack that is not among those of this context")]
    TakenHost(String),
    #[error("the route of {0} has a rule that is not for one host")]
    WideRoute(String),
    #[error("the data `{0}` is not this stack's own")]
    Data(String),
    #[error("the stack only reads the data `{0}`")]
    ReadOnly(String),
    #[error("the directory `{0}` lies in `{1}`, where a container could replace it by a link")]
    Nested(String, String),
    #[error("the network `{0}` is not this stack's own")]
    Network(String),
    #[error("the secret `{0}` is not this stack's own")]
    Secret(String),
    #[error("port {0} is one of the system, or of another stack")]
    Port(MachinePort),
    #[error("{0} belongs to somebody else")]
    Unit(String),
    #[error("`x-backup` would change for a stack that has backups")]
    Backups,
}

impl Trespass {
    pub(crate) const fn hint(&self) -> &'static str {
        match self {
            Self::Host(_) | Self::TakenHost(_) => "`corebox access add --host` can name that host",
            Self::WideRoute(_) => "give each rule a `Host` without `*` or `%`",
            Self::Nested(..) => {
                "use named volumes, or let an admin discard the data that is unused"
            }
            Self::Unit(_) | Self::Backups => "an admin can deploy this",
            Self::Data(_)
            | Self::ReadOnly(_)
            | Self::Network(_)
            | Self::Secret(_)
            | Self::Port(_) => {
                "once an admin has deployed the stack with it, this context may keep it"
            }
        }
    }
}

/// Names that some units use.
#[derive(Debug, Default)]
struct Claims {
    /// Data, and the volumes of global services.
    data: BTreeSet<String>,
    /// The part of it that is mounted for writing.
    written: BTreeSet<String>,
    networks: BTreeSet<String>,
    /// Secrets that a container gets as files.
    secrets: BTreeSet<String>,
    ports: BTreeSet<MachinePort>,
    /// The host of each rule of a route; `None` for a rule that takes several.
    hosts: BTreeSet<Option<String>>,
}

impl Claims {
    fn of<'a>(units: impl IntoIterator<Item = (&'a UnitName, &'a UnitFile)>) -> Self {
        let mut all = Self::default();
        units.into_iter().for_each(|(unit, file)| all.add(unit, file));
        all
    }

    fn add(&mut self, unit: &UnitName, file: &UnitFile) {
        let options = options_of(unit.as_str(), file);
        self.data.extend(data_of(unit.as_str(), file));
        self.ports.extend(options.machine_ports().chain(options.cluster_ports()));
        self.networks.extend(options.membership.networks);

        let mounts = file.run_line().map_or_default(|run| Vec::from_iter(run.mounts()));
        let copies = format!("%t/{CONTAINER}/");
        for mount in mounts.iter().filter(|mount| !mount.source.starts_with(&copies)) {
            let name = unit.with_instance(1).expand(mount.source);
            self.written.extend((!mount.is_read_only).then(|| name.clone()));
            self.data.insert(name);
        }

        let commands = file.values("Service", "ExecStartPre");
        let words = commands.flat_map(str::split_whitespace);
        self.secrets.extend(words.filter_map(|word| Some(word.strip_prefix("%d/")?.to_owned())));

        // A specifier could give each instance another host.
        let second = options_of(unit.with_instance(2).as_str(), file).frontend;
        let texts =
            |all: &Frontend| all.routes().map(|(_, own)| own.route.clone()).collect::<Vec<_>>();
        self.hosts.extend(
            (unit.is_template() && texts(&second) != texts(&options.frontend)).then_some(None),
        );
        let rules: Vec<_> = options.frontend.routes().flat_map(|(_, own)| own.rules()).collect();
        self.hosts.extend(rules.iter().map(|rule| rule.host().map(str::to_owned)));
    }
}

/// State of the cluster beside one stack.
#[derive(Debug)]
struct Bounds<'a> {
    stack: &'a str,
    scope: &'a Scope,
    /// `true` for a rollback, whose secrets exist already.
    returns: bool,
    /// Claims of its deployed services.
    given: Claims,
    /// Claims of all other units.
    others: Claims,
    /// Hosts of the stacks outside of the scope.
    foreign_hosts: BTreeSet<Option<String>>,
    /// Names of all stacks with units or backups.
    stacks: BTreeSet<String>,
    /// Its directories: those that a machine has had, and those of the release.
    directories: BTreeSet<String>,
}

impl Bounds<'_> {
    /// Returns `true` for the name of a volume or a network that is the stack's own. `shop_b_db` is that of `shop_b`, if
    /// there is such a stack, and else that of `shop`.
    fn is_named_after_stack(&self, name: &str) -> bool {
        let starts = name.match_indices(['_', '.']).map(|(at, _)| &name[..at]);
        starts.rev().find(|it| *it == self.stack || self.stacks.contains(*it)) == Some(self.stack)
    }

    fn is_own_data(&self, name: &str) -> bool {
        let is_own = if is_volume(name) {
            self.is_named_after_stack(name)
        } else {
            is_below(self.stack, name)
        };
        is_own && !self.others.data.iter().any(|other| overlaps(name, other))
    }

    fn of_data(&self, name: &String, claims: &Claims) -> Option<Trespass> {
        let mut related = self.directories.iter().filter(|it| *it != name && overlaps(it, name));
        if let Some(other) = related.next() {
            let (inner, outer) = (name.max(other), name.min(other));
            return Some(Trespass::Nested(inner.clone(), outer.clone()));
        }

        match (self.is_own_data(name), self.given.data.contains(name)) {
            (true, _) => None,
            (false, false) => Some(Trespass::Data(name.clone())),
            (false, true) => (claims.written.contains(name) && !self.given.written.contains(name))
                .then(|| Trespass::ReadOnly(name.clone())),
        }
    }

    fn of_host(&self, host: Option<&String>, key: &str) -> Option<Trespass> {
        let Some(name) = host else { return Some(Trespass::WideRoute(key.to_owned())) };
        if !self.scope.has_host(name) {
            return Some(Trespass::Host(name.clone()));
        }

        // A narrower route would take the requests of the other one.
        let is_taken =
            self.foreign_hosts.contains(&host.cloned()) && !self.scope.hosts.contains(name);
        is_taken.then(|| Trespass::TakenHost(name.clone()))
    }

    fn trespasses(&self, service: &compose::Service) -> Vec<Trespass> {
        let (Self { given, others, .. }, claims) =
            (self, Claims::of([(&service.unit, &service.file)]));
        let data = claims.data.iter().filter_map(|name| self.of_data(name, &claims));
        let hosts =
            claims.hosts.iter().filter_map(|host| self.of_host(host.as_ref(), &service.key));

        let networks = claims.networks.difference(&given.networks);
        let networks = networks
            .filter(|name| !self.is_named_after_stack(name) || others.networks.contains(*name));
        let secrets = claims.secrets.difference(&given.secrets);
        // Long names of stacks give their secrets the same start.
        let is_own = |name: &String| {
            service.secrets.contains_key(name) || (self.returns && is_secret_of(self.stack, name))
        };
        let secrets = secrets.filter(|name| !is_own(name));
        let mut ports = claims.ports.difference(&given.ports).copied();
        let port = ports.find(|port| {
            port.number < PORT_MIN
                || SYSTEM_PORTS.contains(&port.number)
                || NODE_PORTS.contains(&port.number)
                || others.ports.contains(port)
        });

        data.chain(hosts)
            .chain(networks.cloned().map(Trespass::Network))
            .chain(secrets.cloned().map(Trespass::Secret))
            .chain(port.map(Trespass::Port))
            .collect()
    }
}

/// Returns `true` for a relative directory of a stack. Those outside of its Compose file's directory may be in `STACK.up`.
fn is_below(stack: &str, path: &str) -> bool {
    let first =
        Path::new(path).strip_prefix(STACKS).ok().and_then(|rest| rest.iter().next()?.to_str());
    first.is_some_and(|first| first.split('.').next() == Some(stack))
}

impl Facts {
    /// Refuses a release that leaves the scope of the role `deploy`.
    pub async fn confine(&self, cluster: &Cluster, scope: &Scope) -> Result<()> {
        let Self { stack, state, .. } = self;
        let switches = state.switches(stack);
        // A rollback leaves the other services alone, whatever they have.
        let concerned = self.submitted().filter(|it| switches || state.is_changed(it));
        let concerned: Vec<_> = concerned.collect();
        let refusals: BTreeSet<_> = concerned.iter().flat_map(|it| it.privileges.clone()).collect();
        if !refusals.is_empty() {
            return Err(StackError::File(Notes { refusals, ..Notes::default() }));
        }

        if self.changes_backups(cluster).await? {
            return Err(StackError::Trespass(vec![Trespass::Backups]));
        }
        if concerned.is_empty() && state.taken.is_empty() {
            return Ok(());
        }

        let mut units = cluster.files().await?;
        units.retain(|_, file| file.values("Unit", STACK_KEY).ne([&*stack.name]));
        let bounds = self.bounds(scope, &units, stacks_with_backups(cluster).await?);
        let mut all: BTreeSet<_> = concerned.iter().flat_map(|it| bounds.trespasses(it)).collect();

        // Backups take a unit without a stack for a stack of its name.
        let namesakes = units.iter().filter(|(unit, file)| {
            stack_of(unit, file) == stack.name
                || stack.services.iter().any(|new| new.unit.prefix() == unit.prefix())
        });
        let taken = state.taken.iter().filter(|old| !is_in_scope(scope, &old.file));
        let foreign = namesakes.map(|(unit, _)| unit).chain(taken.map(|old| &old.name));
        all.extend(foreign.map(|unit| Trespass::Unit(unit.prefix().to_owned())));

        if all.is_empty() { Ok(()) } else { Err(StackError::Trespass(all.into_iter().collect())) }
    }

    /// `others` are the units outside of the stack.
    fn bounds<'a>(
        &'a self,
        scope: &'a Scope,
        others: &BTreeMap<UnitName, UnitFile>,
        mut stacks: BTreeSet<String>,
    ) -> Bounds<'a> {
        let Self { stack, state, .. } = self;
        stacks.extend(others.iter().map(|(unit, file)| stack_of(unit, file)));

        let given = Claims::of(state.members.iter().map(|old| (&old.name, &old.file)));
        let new = Claims::of(stack.services.iter().map(|new| (&new.unit, &new.file)));
        let known = state.data.keys().chain(&given.data).chain(&new.data);
        Bounds {
            stack: &stack.name,
            scope,
            returns: self.returns_to.is_some(),
            directories: known.filter(|name| is_below(&stack.name, name)).cloned().collect(),
            given,
            others: Claims::of(others),
            foreign_hosts: Claims::of(others.iter().filter(|(_, file)| !is_in_scope(scope, file)))
                .hosts,
            stacks,
        }
    }

    /// Returns `true` if the stack has backups, and the release changes their settings.
    async fn changes_backups(&self, cluster: &Cluster) -> Result<bool> {
        let Some(vault) = cluster.vault.as_ref().filter(|_| self.returns_to.is_none()) else {
            return Ok(false);
        };
        let (keys, name) = (&*vault.keys, &self.stack.name);
        let differs = async {
            let policy = document::parsed::<Policy>(keys, &format!("{POLICIES}/{name}")).await?;
            Ok(policy != self.stack.backup
                && document::read(keys, &format!("{CATALOGS}/{name}")).await?.is_some())
        };
        differs.await.map_err(StackError::store(READING))
    }
}

async fn stacks_with_backups(cluster: &Cluster) -> Result<BTreeSet<String>> {
    let Some(vault) = &cluster.vault else { return Ok(BTreeSet::new()) };
    let catalogs = document::list(&*vault.keys, CATALOGS).await;
    Ok(catalogs.map_err(StackError::store(READING))?.into_keys().collect())
}

/// Returns `true` for a unit that a Compose file has made for a stack of the scope.
pub fn is_in_scope(scope: &Scope, file: &UnitFile) -> bool {
    file.values("Unit", STACK_KEY).last().is_some_and(|stack| scope.has_stack(stack))
}
