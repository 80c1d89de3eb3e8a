//! Gives a place the images that it should have, and removes the chunks that it has not needed for some days.
//!
//! The store may be older than the backups, so the images of those are read from the place itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::error::{BackupError, Result, refused};
use crate::images::chunks::Chunks;
use crate::images::keeper::Keeper;
use crate::manifest::Manifest;
use crate::place::{Kind, POINTS, STACKS, has_bucket};
use crate::store::now;
use fleet_api::client::FleetClient;
use fleet_api::wire::built;
use rpc::wire::backups::IMAGE_PROBLEM;

/// Seconds for which a chunk stays that no image needs. An upload may go on, or the store may be restored.
const GRACE: u64 = 3 * 24 * 3_600;
/// The same on a disk that takes no more backups.
const SHORT_GRACE: u64 = 3_600;

const INTERVAL: Duration = Duration::from_mins(30);
/// Shortest time between two rounds. The wait after a failure begins with it, and doubles.
const PAUSE: Duration = Duration::from_secs(5);

/// Interval at which a member reads all that its disk has.
const CHECK_INTERVAL: Duration = Duration::from_hours(24);
/// A failure after such a wait is a problem of `corebox status`. A member that has just started fails at first.
const LASTING: Duration = Duration::from_secs(40);

/// Images of the backups in a place, by the paths of their manifests. Those never change.
type Named = BTreeMap<String, BTreeSet<String>>;

/// Tends this member's disk for ever, and the bucket while the member leads the backups.
pub(crate) async fn run(keeper: Arc<Keeper>, fleet: FleetClient, id: String) {
    let (mut on_disk, mut in_bucket, mut wait) = (Named::new(), Named::new(), PAUSE);
    let mut checked_at = Instant::now();
    loop {
        let round = async {
            let deployed = deployed(&fleet).await?;
            if checked_at.elapsed() > CHECK_INTERVAL {
                let disk = keeper.chunks(Kind::Disk, "").await?;
                checked_at = Instant::now();
                disk.check(&disk.names().await?).await?;
            }

            let mut problems = Box::pin(tend(&keeper, Kind::Disk, &deployed, &mut on_disk)).await?;
            let is_leader = keeper.store().is_leader(&id).await?;
            if has_bucket() && is_leader {
                problems
                    .extend(Box::pin(tend(&keeper, Kind::S3, &deployed, &mut in_bucket)).await?);
            }
            Ok::<_, BackupError>(problems.into_iter().next())
        };

        // A store or a bucket that is away is a problem of its own.
        let result = round.await;
        if let Ok(problem) = &result {
            report(problem.as_deref().filter(|_| wait >= LASTING));
        }
        let interval = match result.unwrap_or_else(|error| Some(error.sentence())) {
            None => {
                wait = PAUSE;
                INTERVAL
            }
            Some(why) => {
                tracing::warn!(why, "images not tended; retrying");
                wait = (wait * 2).min(INTERVAL);
                wait
            }
        };
        sleep(PAUSE).await;
        timeout(interval, keeper.wakeup.notified()).await.ok();
    }
}

fn report(problem: Option<&str>) {
    match problem {
        Some(text) => std::fs::write(IMAGE_PROBLEM, text).ok(),
        None => std::fs::remove_file(IMAGE_PROBLEM).ok(),
    };
}

/// Returns the images of all kept versions and releases.
async fn deployed(fleet: &FleetClient) -> Result<BTreeSet<String>> {
    let Some(services) = fleet.services().await? else {
        return refused("fleetd knows no services");
    };
    let stacks = fleet.stacks().await?.unwrap_or_default().into_iter();

    let names = services
        .iter()
        .flat_map(|it| it.images.values().map(|pin| &pin.reference).chain([&it.image]));
    let of_versions = names.filter_map(|name| built::digest_in(name)).map(str::to_owned);
    Ok(of_versions.chain(stacks.flat_map(|stack| stack.built)).collect())
}

/// Returns a sentence for each image that stays incomplete.
async fn tend(
    keeper: &Keeper,
    kind: Kind,
    deployed: &BTreeSet<String>,
    named: &mut Named,
) -> Result<Vec<String>> {
    // A bucket without images gets no key for them.
    let unopened = Chunks { shelf: keeper.places.shelf(kind, "").await?, key: None };
    if kind == Kind::S3 && deployed.is_empty() && unopened.names().await?.is_empty() {
        return Ok(Vec::new());
    }
    let place = keeper.chunks(kind, "").await?;

    // A manifest that cannot be read keeps everything. The check of its stack names it.
    let grace = match read_backups(keeper, kind, &place, named).await {
        Err(_) => u64::MAX,
        Ok(()) if place.shelf.lack_of_room().is_some() => SHORT_GRACE,
        Ok(()) => GRACE,
    };
    let mut record = keeper.unneeded[usize::from(kind == Kind::S3)].lock().await;
    let present = place.names().await?;
    let (mut unneeded, mut incomplete) = (present.clone(), Vec::new());
    for image in named.values().flatten().chain(deployed).collect::<BTreeSet<_>>() {
        let parts = place.parts_of(image).await?;
        unneeded.retain(|name| !parts.contains(name));
        incomplete.extend((parts.is_empty() || !parts.is_subset(&present)).then_some(image));
    }
    record.sweep(&place, unneeded, now(), grace).await?;
    drop(record);

    let (mut problems, lacks) =
        (Vec::new(), if kind == Kind::S3 { "the bucket lacks" } else { "it lacks" });
    for image in incomplete {
        if let Err(error) = keeper.complete(&place, image).await {
            problems.push(format!(
                "{lacks} a part of the built image {image:.12}: {}",
                error.sentence()
            ));
        }
    }
    Ok(problems)
}

async fn read_backups(
    keeper: &Keeper,
    kind: Kind,
    Chunks { shelf, .. }: &Chunks,
    named: &mut Named,
) -> Result<()> {
    let mut paths = BTreeSet::new();
    for stack in shelf.directories(STACKS).await? {
        let ids = shelf.points(&stack).await?;
        paths.extend(ids.iter().map(|id| format!("{STACKS}/{stack}/{POINTS}/{id}")));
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
