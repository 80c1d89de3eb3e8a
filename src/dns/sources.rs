//! Follows the machines and the routes in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::mpsc;

use crate::goal::Addresses;
use crate::roster::{Candidate, Candidates};
use base::interfaces::is_global;
use base::tasks::Tasks;
use fleet_api::wire::RegistryPaths;
use fleet_api::wire::registry::{DRAIN, Key};
use rpc::balancers::Frontend;
use rpc::keys::Keys;
use rpc::mirror::{self, Change};
use rpc::wire::prefixes::{FRONTENDS, SERVICES};
use rpc::wire::report::{Report, sentence};
use rpc::wire::services::Entry;
use rpc::wire::settings::{RETIRED, SETTINGS, Settings};
use rpc::wire::trust::{CLIENTS, Client, REPORTS};

/// Copy of a directory, with the part of each value that matters.
pub(crate) struct Followed<T> {
    changes: mpsc::Receiver<Change>,
    read: fn(&str) -> Option<T>,
    pub(crate) by_path: BTreeMap<String, T>,
    /// `true` while the copy follows the store.
    pub(crate) is_current: bool,
}

impl<T> Followed<T> {
    pub(crate) fn new(
        keys: &Arc<dyn Keys>,
        path: &str,
        read: fn(&str) -> Option<T>,
        tasks: &Tasks,
    ) -> Self {
        let changes = mirror::follow(keys.clone(), path, tasks);
        Self { changes, read, by_path: BTreeMap::new(), is_current: false }
    }

    /// Waits for changes, and applies all that have arrived. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        let mut changes = Vec::new();
        if self.changes.recv_many(&mut changes, 1_024).await == 0 {
            return std::future::pending().await;
        }

        for change in changes {
            self.is_current = !matches!(change, Change::Lost { .. });
            match change {
                Change::Listed(all) => {
                    let each = all.entries.into_iter();
                    self.by_path = each
                        .filter_map(|(path, it)| Some((path, (self.read)(&it.value)?)))
                        .collect();
                }
                Change::Changed { path, value, .. } => match value.as_deref().and_then(self.read) {
                    Some(value) => drop(self.by_path.insert(path, value)),
                    None => drop(self.by_path.remove(&path)),
                },
                Change::Lost { .. } => {}
            }
        }
    }
}

pub(crate) fn parsed<T: DeserializeOwned>(text: &str) -> Option<T> {
    serde_json::from_str(text).ok()
}

/// Part of a machine's report.
struct Reported {
    hostname: String,
    has_secret: bool,
    public: Addresses,
    others: Addresses,
}

impl Reported {
    fn read(text: &str) -> Option<Self> {
        let Report { hostname, has_secret, addresses, state, .. } = parsed(text)?;
        let claimed = state.map_or_default(|state| state.public_addresses);
        let first =
            |is_ipv4| claimed.iter().copied().find(|it| it.is_ipv4() == is_ipv4 && is_global(*it));
        let public = [true, false].into_iter().filter_map(first).collect();
        Some(Self { hostname: sentence(&hostname), has_secret, public, others: addresses })
    }
}

/// Part of a worker's record.
struct Joined {
    is_balancer: bool,
    addresses: Addresses,
}

impl Joined {
    fn read(text: &str) -> Option<Self> {
        let client = parsed::<Client>(text).filter(|client| !client.keys.is_empty())?;
        Some(Self { is_balancer: client.is_balancer(), addresses: client.addresses })
    }
}

type Names = BTreeSet<String>;

pub(crate) struct Sources {
    reports: Followed<Reported>,
    clients: Followed<Joined>,
    /// Has the keys with a value.
    machines: Followed<()>,
    settings: Followed<Settings>,
    routes: [Followed<Names>; 3],
}

impl Sources {
    pub(crate) fn follow(keys: &Arc<dyn Keys>, tasks: &Tasks) -> Self {
        let paths = RegistryPaths::default();
        let of_service = |text: &str| Some(parsed::<Frontend>(text)?.names());
        let of_instance = |text: &str| {
            let Entry { route, frontend, .. } = parsed(text)?;
            Some(frontend.map(|boxed| *boxed).or(route.map(Frontend::plain))?.names())
        };
        let of_owner = |text: &str| {
            let Value::Object(fields) = parsed(text)? else { return None };
            let (_, route) = fields.iter().find(|(name, _)| name.eq_ignore_ascii_case("Route"))?;
            Some(Frontend::plain(route.as_str()?.to_owned()).names())
        };

        Self {
            reports: Followed::new(keys, REPORTS, Reported::read, tasks),
            clients: Followed::new(keys, CLIENTS, Joined::read, tasks),
            machines: Followed::new(
                keys,
                &paths.machines(),
                |text| (!text.is_empty()).then_some(()),
                tasks,
            ),
            settings: Followed::new(keys, SETTINGS, parsed, tasks),
            routes: [
                Followed::new(keys, &paths.routes(), of_service, tasks),
                Followed::new(keys, SERVICES, of_instance, tasks),
                Followed::new(keys, FRONTENDS, of_owner, tasks),
            ],
        }
    }

    /// Applies the changes until the future is dropped.
    pub(crate) async fn run(&mut self) -> ! {
        let Self { reports, clients, machines, settings, routes: [deployed, listed, written] } =
            self;
        loop {
            tokio::select! {
                biased;
                () = reports.changed() => {}
                () = clients.changed() => {}
                () = machines.changed() => {}
                () = settings.changed() => {}
                () = deployed.changed() => {}
                () = listed.changed() => {}
                () = written.changed() => {}
            }
        }
    }

    pub(crate) fn are_current(&self) -> bool {
        self.reports.is_current
            && self.clients.is_current
            && self.machines.is_current
            && self.settings.is_current
            && self.routes.iter().all(|one| one.is_current)
    }

    /// Returns the hosts of all routes.
    pub(crate) fn names(&self) -> Names {
        let all: BTreeSet<_> =
            self.routes.iter().flat_map(|one| one.by_path.values()).flatten().collect();
        all.into_iter().cloned().collect()
    }

    /// Returns the members, the spares, and the workers whose tokens make them balancers.
    fn balancers(&self) -> impl Iterator<Item = (&str, &Reported)> {
        let all = self
            .reports
            .by_path
            .iter()
            .filter_map(|(path, it)| Some((path.rsplit('/').next()?, it)));
        all.filter(|(id, report)| {
            report.has_secret
                || self
                    .clients
                    .by_path
                    .get(&format!("{CLIENTS}/{id}"))
                    .is_some_and(|it| it.is_balancer)
        })
    }

    pub(crate) fn candidates(&self) -> Candidates {
        let paths = RegistryPaths::default();
        let has = |key| self.machines.by_path.contains_key(&paths.path(&key));
        let is_retired =
            |id| self.settings.by_path.values().any(|all| all.item(&RETIRED, id).is_some());

        let candidate = |(id, report): (&str, &Reported)| {
            let candidate = Candidate {
                hostname: report.hostname.clone(),
                addresses: report.public.clone(),
                is_registered: has(Key::Machine(id.to_owned())),
                is_drained: has(Key::Metadata { machine: id.to_owned(), key: DRAIN.to_owned() }),
            };
            (id.to_owned(), candidate)
        };
        self.balancers().filter(|(id, _)| !is_retired(id)).map(candidate).collect()
    }

    /// Returns the addresses of all machines. Of the other workers, only those count with which they have joined.
    pub(crate) fn own_addresses(&self) -> Addresses {
        let reported =
            self.balancers().flat_map(|(_, report)| report.public.iter().chain(&report.others));
        reported
            .chain(self.clients.by_path.values().flat_map(|it| &it.addresses))
            .copied()
            .collect()
    }
}
