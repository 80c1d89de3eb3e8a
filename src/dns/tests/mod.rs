//! Whole keepers on a paused clock, with twins of the store, the network and the provider.

mod cases;
mod model;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_util::sync::DropGuard;

use crate::hook::Hook;
use crate::keeper::{Duties, Keeper};
use crate::probe::{Hearing, Prober, ROUND};
use crate::provider::memory::{MemoryProvider, Zone};
use crate::provider::{Kind, Record};
use crate::records::Authority;
use crate::setting;
use base::clock::{Timestamp, TokioClock};
use base::net::MemoryNet;
use base::tasks::Tasks;
use fleet_api::wire::registry::DRAIN;
use fleet_api::wire::{Key, RegistryPaths};
use rpc::balancers::Frontend;
use rpc::document;
use rpc::keys::{Call, Delete, Keys, KeysFailure, KeysResponse, Read, Write};
use rpc::wire::dns::LEADER;
use rpc::wire::keys_v2::Event;
use rpc::wire::settings::{DNS, SETTINGS, Settings};
use rpc::wire::trust::{CLIENTS, REPORTS};
use store::memory_keys::MemoryKeys;

const SETTING: &str = "rfc2136://ns/shop.example,ttl=10";
/// The first machines are the members. The others are workers, of which the last one is no balancer.
const MEMBERS: u8 = 3;
const MACHINES: u8 = 6;

/// Faults of the machines, by number.
#[derive(Debug, Default)]
struct Faults {
    off: BTreeSet<u8>,
    /// Machines without the store, each with the time since when.
    without_store: BTreeMap<u8, Instant>,
    /// Pairs of machines that do not hear each other.
    apart: BTreeSet<(u8, u8)>,
}

/// The world as one member has it.
#[derive(Debug)]
struct Outlook {
    number: u8,
    keys: Arc<MemoryKeys>,
    faults: Arc<Mutex<Faults>>,
}

impl Outlook {
    fn call<'a, T: Send + 'a>(&'a self, call: Call<'a, T>) -> Call<'a, T> {
        let check = || {
            if self.faults.lock().without_store.contains_key(&self.number) {
                return Err(KeysFailure::Unreachable {
                    endpoints: String::new(),
                    why: String::new(),
                });
            }
            Ok(())
        };
        Box::pin(async move {
            check()?;
            let answer = call.await;
            check().and(answer)
        })
    }
}

impl Keys for Outlook {
    fn get<'a>(&'a self, path: &'a str, read: Read) -> Call<'a, KeysResponse> {
        self.call(self.keys.get(path, read))
    }

    fn put<'a>(&'a self, path: &'a str, write: Write) -> Call<'a, KeysResponse> {
        self.call(Box::pin(async move { self.keys.put(path, write).await }))
    }

    fn delete<'a>(&'a self, path: &'a str, delete: Delete) -> Call<'a, KeysResponse> {
        self.call(Box::pin(async move { self.keys.delete(path, delete).await }))
    }

    fn watch<'a>(&'a self, path: &'a str, after: u64) -> Call<'a, Event> {
        self.call(self.keys.watch(path, after))
    }
}

impl Prober for Outlook {
    fn probe(&self, address: IpAddr) -> BoxFuture<'_, Hearing> {
        let IpAddr::V4(address) = address else { panic!("no machine has {address}") };
        let [own, other] = [self.number, address.octets()[3]];
        let Faults { off, apart, .. } = &*self.faults.lock();
        // Each machine is behind a NAT that returns no packet to its sender.
        let is_apart = own == other || apart.contains(&(own.min(other), own.max(other)));
        if !address.is_loopback() && (off.contains(&other) || is_apart) {
            return Box::pin(async {
                sleep(ROUND).await;
                Hearing::Silent
            });
        }
        Box::pin(async { Hearing::Serving })
    }
}

struct Cluster {
    /// Third byte of its addresses.
    network: u8,
    clock: Arc<TokioClock>,
    keys: Arc<MemoryKeys>,
    zone: Arc<Mutex<Zone>>,
    faults: Arc<Mutex<Faults>>,
    setting: &'static str,
    hook: Option<Hook>,
    keepers: BTreeMap<u8, DropGuard>,
}

impl Cluster {
    /// Returns a cluster whose machines are off.
    async fn new(network: u8, zone: &Arc<Mutex<Zone>>) -> Self {
        let clock = Arc::new(TokioClock::starting_at(Timestamp::from_secs(1_800_000_000)));
        let cluster = Self {
            network,
            keys: Arc::new(MemoryKeys::new(clock.clone())),
            clock,
            zone: zone.clone(),
            faults: Arc::default(),
            setting: SETTING,
            hook: None,
            keepers: BTreeMap::new(),
        };

        let mut settings = Settings::default();
        settings.set(&DNS, &setting::parse(SETTING).unwrap(), 1);
        cluster.set(SETTINGS, Some(json!(settings))).await;
        for number in 1..=MACHINES {
            let id = cluster.id(number);
            let addresses = [cluster.address(number)];
            let report =
                json!({"has_secret": number <= MEMBERS, "state": {"public_addresses": addresses}});
            cluster.set(&format!("{REPORTS}/{id}"), Some(report)).await;

            let client = json!({"keys": {"worker": "k"}, "metadata": {"balancer": (number < MACHINES).to_string()}});
            cluster.set(&format!("{CLIENTS}/{id}"), (number > MEMBERS).then_some(client)).await;
        }
        cluster
    }

    /// Returns a cluster that has kept the records of `shop.example` for a while.
    async fn running() -> Self {
        let mut cluster = Self::new(1, &Arc::default()).await;
        cluster.route("web", "shop.example").await;
        cluster.start_all().await;
        assert_eq!(cluster.named("shop.example"), [1, 2, 3, 4, 5]);
        cluster
    }

    async fn start_all(&mut self) {
        for number in 1..=MACHINES {
            self.start(number).await;
        }
        pass(20).await;
    }

    fn id(&self, number: u8) -> String {
        format!("m{}-{number}", self.network)
    }

    fn address(&self, number: u8) -> IpAddr {
        [198, 51, self.network, number].into()
    }

    async fn set(&self, path: &str, value: Option<serde_json::Value>) {
        match value {
            Some(value) => drop(self.keys.put(path, Write::json(&value)).await.unwrap()),
            None => drop(document::remove(&*self.keys, path).await.unwrap()),
        }
    }

    async fn read<T: DeserializeOwned>(&self, path: &str) -> T {
        document::parsed(&*self.keys, path).await.unwrap().unwrap()
    }

    /// An empty host removes the route.
    async fn route(&self, service: &str, host: &str) {
        let route = (!host.is_empty()).then(|| json!(Frontend::plain(format!("Host(`{host}`)"))));
        self.set(&format!("{}/{service}", RegistryPaths::default().routes()), route).await;
    }

    async fn register(&self, number: u8, is_registered: bool) {
        let path = RegistryPaths::default().path(&Key::Machine(self.id(number)));
        self.set(&path, is_registered.then(|| json!({}))).await;
    }

    async fn drain(&self, number: u8, is_drained: bool) {
        let key = Key::Metadata { machine: self.id(number), key: DRAIN.to_owned() };
        self.set(&RegistryPaths::default().path(&key), is_drained.then(|| json!("why"))).await;
    }

    async fn start(&mut self, number: u8) {
        self.faults.lock().off.remove(&number);
        self.register(number, true).await;
        if number > MEMBERS || self.keepers.contains_key(&number) {
            return;
        }

        let outlook =
            Arc::new(Outlook { number, keys: self.keys.clone(), faults: self.faults.clone() });
        let keeper = Keeper {
            id: self.id(number),
            keys: outlook.clone(),
            net: Arc::new(MemoryNet::default()),
            prober: outlook,
            clock: self.clock.clone(),
        };
        let provider =
            Arc::new(MemoryProvider { zone: self.zone.clone(), author: self.id(number) });
        let authority =
            Authority { setting: setting::parse(self.setting).unwrap(), serial: 1, provider };
        let duties = Duties { authority: Some(authority), hook: self.hook.clone() };

        let tasks = Tasks::default();
        tasks.spawn_until_stopped("keeper", async move {
            Box::pin(keeper.run(|| std::future::ready(Some(duties.clone())))).await;
        });
        self.keepers.insert(number, tasks.stopping().drop_guard());
    }

    fn cut_power(&mut self, number: u8) {
        self.faults.lock().off.insert(number);
        self.keepers.remove(&number);
    }

    async fn leader(&self) -> u8 {
        let (id, _) = document::read(&*self.keys, LEADER).await.unwrap().unwrap();
        (1..=MEMBERS).find(|number| self.id(*number) == id).unwrap()
    }

    /// Gives a host records by hand.
    fn write(&self, host: &str, kind: Kind, values: &[&str]) {
        let records = values.iter().map(|value| Record::new(kind, value, Some(3_600)));
        self.zone.lock().records.insert(host.to_owned(), records.collect());
    }

    fn values(&self, name: &str) -> BTreeSet<String> {
        self.zone
            .lock()
            .records
            .get(name)
            .into_iter()
            .flatten()
            .map(|it| it.value.clone())
            .collect()
    }

    /// Returns the machines in the records of a host; 0 is one of somebody else.
    fn named(&self, host: &str) -> Vec<u8> {
        let number = |value: String| {
            (1..=MACHINES).find(|it| self.address(*it).to_string() == value).unwrap_or(0)
        };
        self.values(host).into_iter().map(number).collect()
    }
}

async fn pass(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}
