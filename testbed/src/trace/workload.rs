//! Generates the requests of a kube-apiserver from a seed. Pure.
//!
//! The workload learns keys and revisions from responses, like the cache of an apiserver, and uses
//! an outdated revision now and then.

use std::collections::BTreeMap;

use base::random::Random;

use crate::trace::checker::ResourceId;

/// Prefix of all keys of a trace. Nothing else may use it.
const ROOT: &str = "/corebox-trace";
/// Number of keys that share a lease. The next key gets a new lease.
const KEYS_OF_A_LEASE: u32 = 200;
/// One in this many changes uses a revision that the key no longer has.
const STALE: u64 = 50;
/// One in this many reads is for a key that does not exist.
const ABSENT: u64 = 20;

/// Resource type, with the number and size of its objects.
#[derive(Debug, Clone, Copy)]
struct Resource {
    name: &'static str,
    /// A change creates a key if there are fewer keys.
    least: usize,
    /// A creation deletes a key instead if there are more keys.
    most: usize,
    value_bytes: usize,
}

const fn resource(name: &'static str, least: usize, most: usize, value_bytes: usize) -> Resource {
    Resource { name, least, most, value_bytes }
}

const PODS: usize = 0;
const LEASES: usize = 1;
const NODES: usize = 2;
const CONFIG: usize = 3;
const SLICES: usize = 4;
const EVENTS: usize = 5;

/// Approximate numbers and sizes in a cluster of a hundred nodes.
const RESOURCES: [Resource; 6] = [
    resource("pods", 150, 300, 2500),
    resource("leases", 100, 100, 400),
    resource("nodes", 100, 100, 4000),
    resource("configmaps", 60, 120, 1500),
    resource("endpointslices", 80, 120, 1000),
    resource("events", 0, usize::MAX, 700),
];

/// Kind of a generated request. An index refers to [`RESOURCES`].
#[derive(Debug, Clone, Copy)]
enum Kind {
    Update(usize),
    Create(usize),
    Delete(usize),
    Event,
    Get,
    List,
    Count,
    Status,
    Health,
}

/// Number of each kind in a thousand requests.
const MIX: &[(u64, Kind)] = &[
    (200, Kind::Update(LEASES)),
    (170, Kind::Update(PODS)),
    (40, Kind::Update(NODES)),
    (50, Kind::Update(SLICES)),
    (30, Kind::Update(CONFIG)),
    (60, Kind::Create(PODS)),
    (60, Kind::Delete(PODS)),
    (20, Kind::Create(CONFIG)),
    (20, Kind::Delete(CONFIG)),
    (90, Kind::Event),
    (160, Kind::Get),
    (60, Kind::List),
    (20, Kind::Count),
    (10, Kind::Status),
    (10, Kind::Health),
];

/// Generated request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GeneratedRequest {
    /// Reads a key.
    Get(ResourceId, String),
    /// Lists a resource page by page, all at one revision.
    List(ResourceId),
    /// Counts the keys of a resource.
    Count(ResourceId),
    /// Puts or deletes a key if its mod revision matches; otherwise reads it.
    Change(Change),
    /// Grants a lease for events.
    Grant,
    /// Reads the status of a member.
    Status,
    /// Reads the health of a member.
    Health,
}

/// Compare-and-swap of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub resource: ResourceId,
    /// Key to change.
    pub key: String,
    /// Expected mod revision; 0 if the key must not exist.
    pub base: i64,
    /// New value; `None` deletes the key.
    pub value: Option<Vec<u8>>,
    /// Lease of the key, or 0.
    pub lease: i64,
}

/// Generator of requests, with the known state of the store.
#[derive(Debug)]
pub struct Workload {
    random: Random,
    /// Mod revision of each key, for each resource.
    revisions: Vec<BTreeMap<String, i64>>,
    /// Number of keys that were created; part of their names.
    keys: u64,
    /// Number of values that were written; makes each value unique.
    values: u64,
    lease: i64,
    lease_keys_left: u32,
}

impl Workload {
    /// Creates a workload for an empty store.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let revisions = vec![BTreeMap::new(); RESOURCES.len()];
        let random = Random::seeded(seed);
        Self { random, revisions, keys: 0, values: 0, lease: 0, lease_keys_left: 0 }
    }

    /// Returns the prefixes of all resources, in the order of their ids.
    pub fn prefixes() -> impl Iterator<Item = String> {
        RESOURCES.iter().map(|resource| format!("{ROOT}/{}/", resource.name))
    }

    /// Returns the key that compactors use to agree. It is outside all resources.
    #[must_use]
    pub fn compactors_key() -> String {
        format!("{ROOT}-compact_rev_key")
    }

    /// Records the mod revision of a key; `None` if the key does not exist.
    pub fn observe(&mut self, resource: ResourceId, key: &str, revision: Option<i64>) {
        let revisions = &mut self.revisions[resource.0];
        match revision {
            // Responses can arrive out of order.
            Some(revision) => {
                let latest = revisions.entry(key.to_owned()).or_insert(revision);
                *latest = revision.max(*latest);
            }
            None => drop(revisions.remove(key)),
        }
    }

    /// Records a granted lease; `None` if the request failed.
    pub fn granted(&mut self, lease: Option<i64>) {
        self.lease = lease.unwrap_or(self.lease);
        self.lease_keys_left = lease.map_or(0, |_| KEYS_OF_A_LEASE);
    }

    pub fn next_request(&mut self) -> GeneratedRequest {
        let mut drawn = self.random.below(MIX.iter().map(|(weight, _)| weight).sum());
        let chosen = MIX.iter().find(|(weight, _)| {
            let here = drawn < *weight;
            drawn = drawn.saturating_sub(*weight);
            here
        });
        match chosen.map_or(Kind::Get, |(_, kind)| *kind) {
            Kind::Update(of) => self.update(of),
            Kind::Create(of) if self.revisions[of].len() < RESOURCES[of].most => self.create(of, 0),
            Kind::Create(of) | Kind::Delete(of) => self.delete(of),
            Kind::Event => self.event(),
            Kind::Get => self.get(),
            Kind::List => GeneratedRequest::List(self.any()),
            Kind::Count => GeneratedRequest::Count(self.any()),
            Kind::Status => GeneratedRequest::Status,
            Kind::Health => GeneratedRequest::Health,
        }
    }

    fn any(&self) -> ResourceId {
        let count = u64::try_from(RESOURCES.len()).unwrap_or(u64::MAX);
        ResourceId(usize::try_from(self.random.below(count)).unwrap_or(0))
    }

    /// Returns a random known key with its revision.
    fn random_key(&self, of: usize) -> Option<(String, i64)> {
        let revisions = &self.revisions[of];
        let at = self.random.below(u64::try_from(revisions.len()).unwrap_or(u64::MAX));
        let (key, revision) = revisions.iter().nth(usize::try_from(at).ok()?)?;
        Some((key.clone(), *revision))
    }

    fn get(&self) -> GeneratedRequest {
        let of = self.any();
        let missing = || format!("{ROOT}/{}/nobody", RESOURCES[of.0].name);
        let key = if self.random.one_in(ABSENT) { None } else { self.random_key(of.0) };
        GeneratedRequest::Get(of, key.map_or_else(missing, |(key, _)| key))
    }

    fn update(&mut self, of: usize) -> GeneratedRequest {
        if self.revisions[of].len() < RESOURCES[of].least {
            return self.create(of, 0);
        }
        let Some((key, revision)) = self.random_key(of) else { return self.create(of, 0) };
        self.change(of, key, revision, 0)
    }

    fn create(&mut self, of: usize, lease: i64) -> GeneratedRequest {
        self.keys += 1;
        let key = format!("{ROOT}/{}/{:08}", RESOURCES[of].name, self.keys);
        let value = Some(self.value(of));
        GeneratedRequest::Change(Change { resource: ResourceId(of), key, base: 0, value, lease })
    }

    fn delete(&mut self, of: usize) -> GeneratedRequest {
        let few = self.revisions[of].len() <= RESOURCES[of].least;
        match self.random_key(of) {
            Some((key, revision)) if !few => {
                let GeneratedRequest::Change(change) = self.change(of, key, revision, 0) else {
                    return self.get();
                };
                GeneratedRequest::Change(Change { value: None, ..change })
            }
            _ => self.create(of, 0),
        }
    }

    fn change(&mut self, of: usize, key: String, revision: i64, lease: i64) -> GeneratedRequest {
        let base = if self.random.one_in(STALE) { revision - 1 } else { revision };
        let value = Some(self.value(of));
        GeneratedRequest::Change(Change { resource: ResourceId(of), key, base, value, lease })
    }

    fn event(&mut self) -> GeneratedRequest {
        if self.lease_keys_left == 0 {
            // Until the grant, events use the previous lease, if there is one.
            self.lease_keys_left = KEYS_OF_A_LEASE;
            return GeneratedRequest::Grant;
        }
        self.lease_keys_left -= 1;
        self.create(EVENTS, self.lease)
    }

    fn value(&mut self, of: usize) -> Vec<u8> {
        self.values += 1;
        let mut value = format!("{{\"kind\":\"{}\",\"n\":{}}}", RESOURCES[of].name, self.values);
        value.extend(std::iter::repeat_n(
            ' ',
            RESOURCES[of].value_bytes.saturating_sub(value.len()),
        ));
        value.into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Generates requests against a store that carries them all out.
    fn generated(seed: u64, count: i64) -> Vec<GeneratedRequest> {
        let mut workload = Workload::new(seed);
        let mut generated = Vec::new();
        for revision in 2..count + 2 {
            let request = workload.next_request();
            if let GeneratedRequest::Change(change) = &request {
                let now = change.value.as_ref().map(|_| revision);
                workload.observe(change.resource, &change.key, now);
            } else if request == GeneratedRequest::Grant {
                workload.granted(Some(revision));
            }
            generated.push(request);
        }
        generated
    }

    fn change(request: &GeneratedRequest) -> Option<&Change> {
        if let GeneratedRequest::Change(change) = request { Some(change) } else { None }
    }

    #[test]
    fn seed_repeats_its_requests() {
        assert_eq!(generated(7, 500), generated(7, 500));
        assert_ne!(generated(7, 500), generated(8, 500));
    }

    #[test]
    fn workload_has_every_kind_of_request() {
        let all = generated(1, 20_000);
        let changes = || all.iter().filter_map(change);
        assert!(changes().any(|change| change.base == 0 && change.lease == 0));
        assert!(changes().any(|change| change.base > 0 && change.value.is_some()));
        assert!(changes().any(|change| change.base > 0 && change.value.is_none()));
        assert!(changes().filter(|change| change.lease != 0).count() > 1000);
        for request in [GeneratedRequest::Grant, GeneratedRequest::Status, GeneratedRequest::Health]
        {
            assert!(all.contains(&request), "{request:?}");
        }
        for at in 0..RESOURCES.len() {
            assert!(all.contains(&GeneratedRequest::List(ResourceId(at))));
            assert!(all.contains(&GeneratedRequest::Count(ResourceId(at))));
            assert!(
                all.iter()
                    .any(|request| matches!(request, GeneratedRequest::Get(of, _) if of.0 == at))
            );
        }
    }

    #[test]
    fn values_are_unique() {
        let mut values: Vec<_> = generated(3, 2000)
            .iter()
            .filter_map(|request| change(request)?.value.clone())
            .collect();
        let count = values.len();
        assert!(count > 1000);
        values.sort();
        values.dedup();
        assert_eq!(values.len(), count);
    }

    #[test]
    fn outdated_response_is_ignored() {
        let mut workload = Workload::new(1);
        let nodes = ResourceId(NODES);
        workload.observe(nodes, "k", Some(9));
        workload.observe(nodes, "k", Some(8));
        assert_eq!(workload.random_key(NODES), Some(("k".to_owned(), 9)));
        workload.observe(nodes, "k", None);
        assert_eq!(workload.random_key(NODES), None);
    }
}
