//! Writes the state of a member as the content of a database.

use std::io;
use std::ops::ControlFlow;

use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::bbolt::{BucketWriter, DatabaseWriter};
use crate::keys_v3::{Alarm, RaisedAlarm};
use crate::machine::Machine;
use crate::mvcc::Version;
use crate::mvcc::revision::{NEVER_COMPACTED, Revision};
use crate::snapshot::{
    ALARM, CLUSTER, CONSISTENT_INDEX, ETCD_VERSION, FINISHED_COMPACTION, KEY, LEASE, LeaseRecord,
    MEMBERS, MEMBERS_REMOVED, META, SCHEDULED_COMPACTION, TERM, TOMBSTONE, auth, extra,
};
use rpc::wire::v3::etcdserverpb as pb;

/// A member in a snapshot, with the names that etcd gives its fields.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotMember {
    pub id: u64,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
    /// Published name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Published client URLs.
    #[serde(rename = "clientURLs", skip_serializing_if = "Vec::is_empty")]
    pub client_urls: Vec<String>,
}

/// State of a member that a snapshot is made of. It does not change with the store.
#[derive(Debug)]
pub struct SnapshotSource {
    /// Replicated state.
    pub machine: Machine,
    /// Index of the last applied log entry.
    pub applied: u64,
    /// Term of that entry.
    pub term: u64,
    /// Members of the cluster, in the order of their ids.
    pub members: Vec<SnapshotMember>,
}

impl SnapshotSource {
    /// Computes the layout of the database. Reads the lengths of all versions.
    pub fn into_database(
        self,
    ) -> io::Result<DatabaseWriter<impl Fn(&mut BucketWriter<'_, '_>) -> io::Result<()>>> {
        DatabaseWriter::new(move |root| self.write(root))
    }

    /// Writes all buckets, in the order of their names.
    fn write(&self, root: &mut BucketWriter<'_, '_>) -> io::Result<()> {
        root.bucket(ALARM, |bucket| self.write_alarms(bucket))?;
        auth::write(&self.machine.auth, root)?;
        root.bucket(CLUSTER, |bucket| bucket.put(b"clusterVersion", ETCD_VERSION.as_bytes()))?;
        extra::write(&self.machine, root)?;
        root.bucket(KEY, |bucket| self.write_versions(bucket))?;
        root.bucket(LEASE, |bucket| self.write_leases(bucket))?;
        root.bucket(MEMBERS, |bucket| self.write_members(bucket))?;
        root.bucket(MEMBERS_REMOVED, |_| Ok(()))?;
        root.bucket(META, |bucket| self.write_meta(bucket))
    }

    fn write_alarms(&self, bucket: &mut BucketWriter<'_, '_>) -> io::Result<()> {
        let encoded = |RaisedAlarm { alarm, member }| {
            let kind = match alarm {
                Alarm::NoSpace => pb::AlarmType::Nospace,
                Alarm::Corrupt => pb::AlarmType::Corrupt,
            };
            pb::AlarmMember { member_id: member, alarm: kind.into() }.encode_to_vec()
        };
        let mut alarms: Vec<_> = self.machine.keys_v3.alarms().iter().map(encoded).collect();
        alarms.sort_unstable();
        alarms.iter().try_for_each(|alarm| bucket.put(alarm, b""))
    }

    fn write_versions(&self, bucket: &mut BucketWriter<'_, '_>) -> io::Result<()> {
        let written =
            self.machine.keys_v3.versions().each(|version| match write_version(&version, bucket) {
                Ok(()) => ControlFlow::Continue(()),
                Err(error) => ControlFlow::Break(error),
            });
        written.break_value().map_or(Ok(()), Err)
    }

    fn write_leases(&self, bucket: &mut BucketWriter<'_, '_>) -> io::Result<()> {
        // The key is unsigned, so negative ids come last.
        let leases = || self.machine.keys_v3.now().leases();
        let positive = leases().filter(|lease| lease.id >= 0);
        positive.chain(leases().filter(|lease| lease.id < 0)).try_for_each(|lease| {
            let record = LeaseRecord { id: lease.id, ttl: lease.ttl, remaining: lease.remaining };
            bucket.put(&lease.id.to_be_bytes(), &record.encode_to_vec())
        })
    }

    fn write_members(&self, bucket: &mut BucketWriter<'_, '_>) -> io::Result<()> {
        let mut members: Vec<_> =
            self.members.iter().map(|member| (format!("{:x}", member.id), member)).collect();
        members.sort_unstable_by(|(id, _), (other, _)| id.cmp(other));
        members.iter().try_for_each(|(id, member)| {
            bucket.put(id.as_bytes(), &serde_json::to_vec(member).map_err(io::Error::other)?)
        })
    }

    fn write_meta(&self, bucket: &mut BucketWriter<'_, '_>) -> io::Result<()> {
        let compacted = self.machine.keys_v3.now().compact_revision();
        let revision = Revision { main: compacted, sub: 0 }.to_bytes();
        let is_compacted = compacted != NEVER_COMPACTED;
        bucket.put(CONSISTENT_INDEX, &self.applied.to_be_bytes())?;
        if is_compacted {
            bucket.put(FINISHED_COMPACTION, &revision)?;
            bucket.put(SCHEDULED_COMPACTION, &revision)?;
        }
        bucket.put(TERM, &self.term.to_be_bytes())
    }
}

fn write_version(version: &Version, bucket: &mut BucketWriter<'_, '_>) -> io::Result<()> {
    let revision = version.revision().to_bytes();
    if version.is_tombstone() {
        let mut key = revision.to_vec();
        key.push(TOMBSTONE);
        bucket.put(&key, version.encoded_key())
    } else {
        bucket.put(&revision, version.encoded())
    }
}
