//! Removes what vanished machines leave in the registry: their directories, their leases of fenced units, and after 30
//! days their dynamic metadata.
//!
//! The leader marks an absent machine by a key whose TTL counts the days, so the count outlasts leaders and needs no
//! clock of theirs. A directory is removed only while it is empty, so no registration is lost.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::daemon::registry::{RegistryClient, WriteResult};
use rpc::document;
use rpc::keys::{Delete, Expect, Keys, Write};
use rpc::wire::keys_v2::{Code, Node};

/// Interval between two sweeps.
const INTERVAL: Duration = Duration::from_mins(10);
/// Time for which an absent machine keeps its metadata.
pub const ABSENCE_MAX: Duration = Duration::from_hours(30 * 24);
/// Name of the mark in a machine's directory. Its TTL starts at twice [`ABSENCE_MAX`].
const MARK: &str = "absent";

/// Sweeps while `machine` is the leader. Never returns.
pub async fn run(registry: RegistryClient, machine: String) {
    let view = registry.view();
    let (keys, paths, mut leases) = (registry.keys(), registry.paths(), BTreeMap::new());
    loop {
        tokio::time::sleep(INTERVAL).await;
        if !view.read(|cluster| cluster.leader().is_some_and(|lease| lease.machine_id == machine)) {
            continue;
        }
        let swept = sweep(&*keys, &paths.machines()).await;
        if let Err(failure) = swept.and(sweep_leases(&*keys, &paths.fences(), &mut leases).await) {
            tracing::debug!(why = %failure, "records of vanished machines not removed; retrying");
        }
    }
}

/// Removes the leases that nobody has renewed since the last sweep, which has `seen` them.
async fn sweep_leases(
    keys: &dyn Keys,
    folder: &str,
    seen: &mut BTreeMap<String, Node>,
) -> WriteResult {
    let before = std::mem::replace(seen, document::list(keys, folder).await?);
    for (unit, lease) in &*seen {
        if before.get(unit).is_some_and(|before| before.modified_index == lease.modified_index) {
            let delete = Delete {
                recursive: false,
                dir: false,
                expect: Expect::Index(lease.modified_index),
            };
            keys.delete(&lease.key, delete).await?;
        }
    }
    Ok(())
}

async fn sweep(keys: &dyn Keys, machines: &str) -> WriteResult {
    for machine in keys.list(machines).await?.event.node.unwrap_or_default().nodes {
        let child =
            |name| machine.nodes.iter().find(|node| node.key.rsplit('/').next() == Some(name));
        let is_due = |mark: &Node| mark.ttl.unsigned_abs() <= ABSENCE_MAX.as_secs();
        match (child("object"), child("metadata"), child(MARK)) {
            (Some(_), _, Some(mark)) | (None, None, Some(mark)) => remove(keys, mark).await?,
            (None, Some(metadata), Some(mark)) if is_due(mark) => remove(keys, metadata).await?,
            (None, Some(_), None) => {
                let mark = Write::set("").with_ttl(ABSENCE_MAX * 2);
                keys.put(&format!("{}/{MARK}", machine.key), mark).await?;
            }
            (None, None, None) if machine.dir && machine.nodes.is_empty() => {
                remove(keys, &machine).await?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Removes a node. A directory that was empty must still be so.
async fn remove(keys: &dyn Keys, node: &Node) -> WriteResult {
    let delete =
        Delete { recursive: !node.nodes.is_empty(), dir: node.dir, expect: Expect::Anything };
    match keys.delete(&node.key, delete).await {
        Err(failure) if failure.is(Code::DirNotEmpty) || failure.is(Code::KeyNotFound) => Ok(()),
        removed => removed.map(drop),
    }
}
