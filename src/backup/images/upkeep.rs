//! Gives a place the images that it should have, and removes the chunks that it has not needed for some days.
//!
//! The store may be older than the backups, so the images of those are read from the place itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::error::{Result, refused};
use crate::images::chunks::Chunks;
use crate::images::keeper::Keeper;
use crate::manifest::Manifest;
use crate::place::{Kind, POINTS, STACKS, has_bucket};
use crate::store::now;
use fleet::client::FleetClient;
use fleet::wire::backups::LEADER;
use fleet::wire::built;

/// File with the Unix times since which chunks are not needed, by their names.
const UNNEEDED: &str = "unneeded-chunks";
/// Seconds for which such a chunk stays. An upload may go on, or the store may be restored.
const GRACE: u64 = 3 * 24 * 3_600;
/// The same on a disk that takes no more backups.
const SHORT_GRACE: u64 = 3_600;

const INTERVAL: Duration = Duration::from_mins(30);
/// Shortest time between two rounds. The wait after a failure begins with it, and doubles.
const PAUSE: Duration = Duration::from_secs(5);

type Since = BTreeMap<String, u64>;

/// Images of the backups in a place, by the paths of their manifests. Those never change.
type Named = BTreeMap<String, BTreeSet<String>>;

/// Tends this member's disk for ever, and the bucket while the member leads the backups.
pub(crate) async fn run(keeper: Arc<Keeper>, fleet: FleetClient, id: String) {
    let (mut on_disk, mut in_bucket, mut wait) = (Named::new(), Named::new(), PAUSE);
    loop {
        let round = async {
            let deployed = deployed(&fleet).await?;
            let result = Box::pin(tend(&keeper, Kind::Disk, &deployed, &mut on_disk)).await;
            let leader = rpc::document::read(&*keeper.store().keys, LEADER).await?;
            if has_bucket() && leader.is_some_and(|(holder, _)| holder == id) {
                Box::pin(tend(&keeper, Kind::S3, &deployed, &mut in_bucket)).await?;
            }
            result
        };

        let interval = match round.await {
            Ok(()) => {
                wait = PAUSE;
                INTERVAL
            }
            Err(error) => {
                tracing::warn!(why = error.sentence(), "images not tended; retrying");
                wait = (wait * 2).min(INTERVAL);
                wait
            }
        };
        sleep(PAUSE).await;
        timeout(interval, keeper.is_lacking.notified()).await.ok();
    }
}

/// Returns the images of all kept versions.
async fn deployed(fleet: &FleetClient) -> Result<BTreeSet<String>> {
    let Some(services) = fleet.services().await? else {
        return refused("fleetd knows no services");
    };
    let names = services
        .iter()
        .flat_map(|it| it.images.values().map(|pin| &pin.reference).chain([&it.image]));
    Ok(names.filter_map(|name| built::digest_in(name)).map(str::to_owned).collect())
}

async fn tend(
    keeper: &Keeper,
    kind: Kind,
    deployed: &BTreeSet<String>,
    named: &mut Named,
) -> Result<()> {
    let shelf = keeper.places.shelf(kind, "").await?;
    // A cluster without such images neither makes a key nor reads its backups for them.
    if deployed.is_empty() && (Chunks { shelf, key: None }).names().await?.is_empty() {
        return Ok(());
    }
    let place = keeper.chunks(kind, "").await?;

    // A manifest that cannot be read keeps everything.
    let read = read_backups(keeper, kind, &place, named).await;
    let wanted: BTreeSet<_> = named.values().flatten().chain(deployed).collect();
    if read.is_ok() {
        let _turn = keeper.removal.lock().await;
        let grace = if place.shelf.lack_of_room().is_some() { SHORT_GRACE } else { GRACE };
        sweep(&place, &wanted, now(), grace).await?;
    }

    let mut result = read;
    for image in wanted {
        if let Err(error) = keeper.complete(&place, image).await {
            result = refused(format!("the image {image:.12} is incomplete: {}", error.sentence()));
        }
    }
    result
}

async fn read_backups(
    keeper: &Keeper,
    kind: Kind,
    Chunks { shelf, .. }: &Chunks,
    named: &mut Named,
) -> Result<()> {
    let mut paths = BTreeSet::new();
    for stack in shelf.directories(STACKS).await? {
        let directory = format!("{STACKS}/{stack}/{POINTS}");
        paths.extend(
            shelf.list(&directory).await?.into_iter().map(|(id, _)| format!("{directory}/{id}")),
        );
    }
    named.retain(|path, _| paths.remove(path));
    if paths.is_empty() {
        return Ok(());
    }

    let key = keeper.places.key(kind, "", shelf).await?;
    for path in paths {
        let Some(sealed) = shelf.get(&path, None).await? else { continue };
        match key.open(&path, &sealed).and_then(|text| Manifest::parse(&text)) {
            Some(manifest) => named.insert(path, manifest.images()),
            None => return refused(format!("`{}` cannot be read", shelf.name(&path))),
        };
    }
    Ok(())
}

async fn sweep(place: &Chunks, wanted: &BTreeSet<&String>, now: u64, grace: u64) -> Result<()> {
    let mut unneeded = place.names().await?;
    for image in wanted {
        let parts = place.parts_of(image).await?;
        unneeded.retain(|name| !parts.contains(name));
    }

    let (before, mut after) = (read_record(place).await?, Since::new());
    for name in unneeded {
        // A clock that was ahead must not keep a chunk for ever.
        let since = before.get(&name).map_or(now, |since| now.min(*since));
        if now - since >= grace {
            place.remove(&name).await?;
        } else {
            after.insert(name, since);
        }
    }
    write_record(place, &before, &after).await
}

/// Gives chunks a whole period of grace again.
pub(super) async fn reprieve(place: &Chunks, names: &BTreeSet<String>) -> Result<()> {
    let before = read_record(place).await?;
    let mut after = before.clone();
    after.retain(|name, _| !names.contains(name));
    write_record(place, &before, &after).await
}

async fn read_record(place: &Chunks) -> Result<Since> {
    let text = place.shelf.get(UNNEEDED, None).await?.unwrap_or_default();
    Ok(serde_json::from_slice(&text).unwrap_or_default())
}

async fn write_record(place: &Chunks, before: &Since, after: &Since) -> Result<()> {
    if before == after {
        return Ok(());
    }
    place.shelf.put(UNNEEDED, serde_json::json!(after).to_string().into()).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::chunks::tests::{in_directory, store};

    #[tokio::test]
    async fn chunk_goes_once_no_image_has_needed_it_for_a_whole_period() {
        let root = tempfile::tempdir().unwrap();
        let place = in_directory(root.path());
        let (old, new) =
            (store(&place, &["base", "old"]).await, store(&place, &["base", "new"]).await);
        let left = async |wanted: &[&String], now| {
            sweep(&place, &wanted.iter().copied().collect(), now, 10).await.unwrap();
            place.names().await.unwrap().len()
        };

        assert_eq!(
            [left(&[&new], 0).await, left(&[&new, &old], 9).await, left(&[&new], 10).await],
            [5; 3]
        );
        reprieve(&place, &place.parts_of(&old).await.unwrap()).await.unwrap();
        assert_eq!(
            [left(&[&new], 20).await, left(&[&new], 29).await, left(&[&new], 30).await],
            [5, 5, 3]
        );
        place.complete(&new, &[]).await.unwrap();
    }
}
