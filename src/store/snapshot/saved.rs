//! Reads the state of a store from an etcd database.

use std::collections::BTreeMap;

use prost::Message as _;

use crate::bbolt::{Bucket, Database, Value};
use crate::keys_v3::KeysV3;
use crate::machine::Machine;
use crate::mvcc::lease::{LEASE_TTL_MAX, Lease, NO_LEASE};
use crate::mvcc::parts::StoreHeader;
use crate::mvcc::revision::{FIRST, NEVER_COMPACTED, Revision};
use crate::mvcc::{KeyValue, Version};
use crate::snapshot::{
    FINISHED_COMPACTION, KEY, LEASE, LeaseRecord, MEMBERS, META, SCHEDULED_COMPACTION,
    SnapshotError, SnapshotMember, TOMBSTONE, auth, extra,
};
use crate::tree_v2::TreeV2;
use rpc::wire::v3::mvccpb;

/// State of a store in a database.
#[derive(Debug)]
pub struct SavedStore<'a> {
    /// All state but the v3 keys and the members.
    pub machine: Machine,
    /// State of the v3 keys without their versions.
    pub keys: StoreHeader,
    versions: Bucket<'a>,
}

impl<'a> SavedStore<'a> {
    /// Reads and checks all entries of a database.
    ///
    /// Leaves out the members and the alarms: a restored cluster has other members, and raises an
    /// alarm again if its cause is still there.
    pub fn read(database: &'a [u8]) -> Result<Self, SnapshotError> {
        let root = Database::open(database)?.root();
        let extra = extra::read(&root)?;
        let machine = Machine {
            keys_v2: extra.keys_v2,
            time: extra.time,
            published: BTreeMap::new(),
            auth: auth::read(&root)?,
            auth_v2: extra.auth_v2,
            keys_v3: KeysV3::default(),
        };
        let versions = root.bucket(KEY)?.ok_or_else(|| SnapshotError::Entry {
            bucket: "key",
            what: "it is missing, so this is not an etcd database".to_owned(),
        })?;
        let compact_revision = compact_revision(&root)?;
        let mut leases = leases(&root)?;
        let last = check_versions(&versions, &mut leases)?;
        // All newer versions may be dropped by a compaction.
        let revision = last.max(compact_revision).max(FIRST);
        let leases = leases.into_values().collect();
        Ok(Self { machine, keys: StoreHeader { revision, compact_revision, leases }, versions })
    }

    /// Raises the revision and the v2 index to `floor`, and drops the history of both APIs. So clients that have seen
    /// later revisions of the lost store do not mistake new ones for them. A revision that has reached `floor` rises
    /// by `bump` instead. Zeros change nothing.
    pub fn advance(&mut self, bump: u64, floor: u64) -> Result<(), SnapshotError> {
        let missing = floor.saturating_sub(self.keys.revision.unsigned_abs());
        let by = if missing > 0 { missing } else { bump };
        if by > 0 {
            let bumped = self.keys.revision.checked_add_unsigned(by).filter(|to| *to < i64::MAX);
            self.keys.revision =
                bumped.ok_or_else(|| damaged("its revision would be too large"))?;
            self.keys.compact_revision = self.keys.revision;
            self.machine.keys_v2.continue_from(floor);
        }
        Ok(())
    }

    /// Gives all versions of the v3 keys to `take`, in the order of revisions.
    pub fn each_version<E: From<SnapshotError>>(
        &self,
        mut take: impl FnMut(Version) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut scratch = Vec::new();
        for entry in self.versions.entries() {
            let (revision, value) = entry.map_err(SnapshotError::from)?;
            if let Some(version) = version(revision, value, &mut scratch)? {
                take(version)?;
            }
        }
        Ok(())
    }
}

/// Returns the v2 keys of a snapshot, without a look at its hash and its other keys.
pub fn saved_keys_v2(database: &[u8]) -> Result<TreeV2, SnapshotError> {
    Ok(extra::read(&Database::open(database)?.root())?.keys_v2)
}

/// Returns the members of the cluster that has written a database.
pub fn saved_members(database: &[u8]) -> Result<Vec<SnapshotMember>, SnapshotError> {
    let Some(bucket) = Database::open(database)?.root().bucket(MEMBERS)? else {
        return Ok(Vec::new());
    };
    let wrong =
        || SnapshotError::Entry { bucket: "members", what: "an entry is not a member".to_owned() };
    let member = |entry| {
        let (_, Value::Bytes(json)) = entry else { return Err(wrong()) };
        serde_json::from_slice(json).map_err(|_| wrong())
    };
    bucket.entries().map(|entry| member(entry?)).collect()
}

fn damaged(what: impl Into<String>) -> SnapshotError {
    SnapshotError::Entry { bucket: "key", what: what.into() }
}

/// Key and lease of a version, without the value, which is long.
#[derive(Clone, PartialEq, prost::Message)]
struct VersionHead {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(int64, tag = "6")]
    lease: i64,
}

/// Decodes a version.
///
/// `None` for an entry without a key: `etcdutl snapshot restore --bump-revision` writes one, only to
/// raise the revision.
fn version(
    revision: &[u8],
    value: Value<'_>,
    scratch: &mut Vec<u8>,
) -> Result<Option<Version>, SnapshotError> {
    let (Revision { main, sub }, is_tombstone) =
        parse_revision(revision).ok_or_else(|| damaged("a revision is not one"))?;
    let wrong = || no_version(Revision { main, sub });
    let Value::Bytes(encoded) = value else { return Err(wrong()) };
    let found = mvccpb::KeyValue::decode(encoded).map_err(|_| wrong())?;
    if found.key.is_empty() && found.value.is_empty() {
        return Ok(None);
    }
    let fields = if is_tombstone {
        KeyValue { key: &found.key, mod_revision: main, ..KeyValue::default() }
    } else {
        KeyValue {
            key: &found.key,
            create_revision: found.create_revision,
            mod_revision: found.mod_revision,
            version: found.version,
            value: &found.value,
            lease: found.lease,
        }
    };
    let is_put = fields.create_revision > 0 && fields.version > 0 && fields.mod_revision == main;
    if found.key.is_empty() || !(is_tombstone || is_put) {
        return Err(wrong());
    }
    Ok(Some(Version::new(&fields, sub, scratch)))
}

fn no_version(revision: Revision) -> SnapshotError {
    damaged(format!("the version at revision {revision} is not one"))
}

/// Parses the key of a version; `true` marks a tombstone.
fn parse_revision(key: &[u8]) -> Option<(Revision, bool)> {
    let (revision, mark) = key.split_first_chunk::<17>()?;
    let main = i64::from_be_bytes(*revision.first_chunk()?);
    let sub = u32::try_from(u64::from_be_bytes(*revision.last_chunk()?)).ok()?;
    let is_tombstone = mark == [TOMBSTONE];
    let is_valid = main > 0 && revision[8] == b'_' && (is_tombstone || mark.is_empty());
    is_valid.then_some((Revision { main, sub }, is_tombstone))
}

/// Checks the order of all versions and returns the last revision. [`version`] checks the rest.
///
/// If a key has a lease that is not there, it gets the longest possible one. etcd keeps such a key
/// too.
fn check_versions(
    versions: &Bucket<'_>,
    leases: &mut BTreeMap<i64, Lease>,
) -> Result<i64, SnapshotError> {
    let mut last = Revision::default();
    let mut without_lease: BTreeMap<Vec<u8>, i64> = BTreeMap::new();
    for entry in versions.entries() {
        let (key, value) = entry?;
        let (revision, is_tombstone) =
            parse_revision(key).ok_or_else(|| damaged("a revision is not one"))?;
        if revision <= last {
            return Err(damaged(format!("the revision {revision} is there twice")));
        }
        last = revision;
        let Value::Bytes(encoded) = value else { return Err(no_version(revision)) };
        let found = VersionHead::decode(encoded).map_err(|_| no_version(revision))?;
        let lease = if is_tombstone { NO_LEASE } else { found.lease };
        if lease != NO_LEASE && !leases.contains_key(&lease) {
            without_lease.insert(found.key, lease);
        } else if !without_lease.is_empty() {
            without_lease.remove(&found.key);
        }
    }
    for id in without_lease.into_values() {
        leases.insert(id, Lease { id, ttl: LEASE_TTL_MAX, remaining: 0 });
    }
    Ok(last.main)
}

/// Returns the revision of the last compaction, even if it has not dropped all versions yet.
fn compact_revision(root: &Bucket<'_>) -> Result<i64, SnapshotError> {
    let Some(meta) = root.bucket(META)? else { return Ok(NEVER_COMPACTED) };
    let mut newest = NEVER_COMPACTED;
    for key in [FINISHED_COMPACTION, SCHEDULED_COMPACTION] {
        if let Some(Value::Bytes(revision)) = meta.get(key)? {
            let main = revision.first_chunk().map(|main| i64::from_be_bytes(*main));
            let wrong = || SnapshotError::Entry {
                bucket: "meta",
                what: "the revision of the last compaction is not one".to_owned(),
            };
            newest = newest.max(main.ok_or_else(wrong)?);
        }
    }
    Ok(newest)
}

fn leases(root: &Bucket<'_>) -> Result<BTreeMap<i64, Lease>, SnapshotError> {
    let Some(bucket) = root.bucket(LEASE)? else { return Ok(BTreeMap::new()) };
    let lease = |entry| {
        let wrong =
            || SnapshotError::Entry { bucket: "lease", what: "an entry is not a lease".to_owned() };
        let (_, Value::Bytes(encoded)) = entry else { return Err(wrong()) };
        let LeaseRecord { id, ttl, remaining } =
            LeaseRecord::decode(encoded).map_err(|_| wrong())?;
        if id == NO_LEASE { Err(wrong()) } else { Ok((id, Lease { id, ttl, remaining })) }
    };
    bucket.entries().map(|entry| lease(entry?)).collect()
}
