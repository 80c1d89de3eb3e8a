//! Storage of a member whose cluster begins with the state of a snapshot.

use std::path::Path;

use openraft::type_config::alias::CommittedLeaderIdOf;

use crate::consensus::identity::Cluster;
use crate::consensus::state_machine::Position;
use crate::consensus::types::{LogId, Membership, TypeConfig};
use crate::consensus::versions;
use base::disk::Disk;
use store::checkpoint::{self, CheckpointError, CheckpointImporter};
use store::snapshot::{SavedStore, SnapshotError};

/// Log index of the restored state. A member that has lost its data takes a log with any entry after
/// index 0 for that of a running cluster, and gets the state from there.
const INDEX: u64 = 1;
/// Term of that entry: before the first election.
const TERM: u64 = 0;

/// The storage cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
}

/// Writes the storage of a member in `folder`, which has none yet. Returns a checksum of the content,
/// which does not depend on the layout of the file.
///
/// All members of the cluster must begin with the same snapshot and the same `cluster`. Their logs
/// are then equal: one entry with this state and membership.
///
/// # Panics
///
/// Never: plain data always encodes.
pub fn restore(
    disk: &dyn Disk,
    folder: &Path,
    cluster: &Cluster,
    mut saved: SavedStore<'_>,
) -> Result<u32, RestoreError> {
    let folder = folder.join("checkpoint");
    let mut importer = CheckpointImporter::new(disk, &folder)?;
    versions::allow_restored_users(&mut saved.machine);
    let (machine, keys) = (&saved.machine, &saved.keys);
    let leases: Vec<_> = keys.leases.iter().map(|lease| lease.id).collect();
    let head = (machine, machine.auth.revision(), keys.revision, keys.compact_revision, leases);
    let mut content = crc32c::crc32c(&postcard::to_vec(&head).expect("plain data always encodes"));
    saved.each_version(|version| {
        content = crc32c::crc32c_append(content, version.encoded());
        importer.push(version).map_err(RestoreError::from)
    })?;
    let position = postcard::to_vec(&position(cluster)).expect("plain data always encodes");
    importer.finish((INDEX, position), saved.machine, saved.keys)?;
    // Builds the state as the member will do at its start.
    checkpoint::open(disk, &folder)?;
    Ok(content)
}

fn position(cluster: &Cluster) -> Position {
    let applied = Some(LogId::new(CommittedLeaderIdOf::<TypeConfig>::new(TERM), INDEX));
    let voters = cluster.members.keys().copied().collect();
    let members = openraft::Membership::new(vec![voters], cluster.members.clone());
    let members = members.expect("every voter of a cluster is one of its members");
    Position { applied, membership: Membership::new(applied, members) }
}
