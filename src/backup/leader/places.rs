//! The places of a stack's backups: what they have, and which of them take more.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::error::{BackupError, Result, refused};
use crate::leader::pace::Pace;
use crate::leader::schedule::StackState;
use crate::leader::site::Site;
use crate::leader::work::Work;
use crate::manifest::Manifest;
use crate::place::Kind;
use crate::place::remote::Repository;
use fleet_api::wire::backups::{Catalog, Place, Point, S3};
use fleet_api::wire::built::ImageRequest;

/// Time for which a hurried backup waits for further places, once one has answered.
const LINGER: Duration = Duration::from_secs(3);

/// Result of a copy into a place.
pub(super) struct Filled {
    /// Ids of the backups that it has got.
    pub(super) added: BTreeSet<String>,
    /// Reason why it has not got all.
    pub(super) result: Result<()>,
    /// Size of its repository afterwards, if that was measured.
    pub(super) stored_bytes: Option<u64>,
}

fn has_success<T>(results: &[Option<Result<T>>]) -> bool {
    results.iter().flatten().any(Result::is_ok)
}

fn repository(work: &Work<'_>, host: &str, kind: Kind) -> Repository {
    Repository { host: host.to_owned(), kind, stack: work.stack.to_owned() }
}

/// Returns the repositories that may answer, by the ids of their places.
fn repositories(
    work: &Work<'_>,
    state: &StackState,
    pace: Pace,
) -> Result<BTreeMap<String, Repository>> {
    let roll = work.leader.roll.lock().clone();
    // A reinstalled machine stays in fleet for a moment, beside its successor.
    let is_replaced = |id: &str, host: &String| {
        state.roster.present().any(|(other, at)| other != id && at == host && roll.answers(other))
    };
    let members = state.roster.present().filter(|(id, host)| !is_replaced(id, host));
    let mut all: BTreeMap<_, _> =
        members.map(|(id, host)| (id.clone(), repository(work, host, Kind::Disk))).collect();

    let is_silent = roll.call.replies.contains_key(S3) && !roll.answers(S3);
    if state.roster.has_bucket && !(is_silent && pace == Pace::Hurried) {
        all.insert(S3.to_owned(), repository(work, &work.own_address()?, Kind::S3));
    }
    Ok(all)
}

/// Asks all places, since the store may be older than they are. Updates the catalog, and returns those that answer.
pub(super) async fn survey(
    work: &Work<'_>,
    state: &mut StackState,
    pace: Pace,
) -> Result<Vec<Site>> {
    work.step("Asking the destinations");
    let (repositories, now) = (repositories(work, state, pace)?, work.now());
    let ask = |(id, at)| Site::ask(work.leader, String::as_str(id), Clone::clone(at));
    let answers = pace.gather(repositories.iter().map(ask), LINGER, has_success).await;

    let catalog = &mut state.catalog;
    for (_, entry) in
        catalog.places.iter_mut().filter(|(id, _)| *id != S3 && !repositories.contains_key(*id))
    {
        "it is offline".clone_into(&mut entry.failure);
        entry.away_since.get_or_insert(now);
    }

    let mut answering = Vec::new();
    for (id, answer) in repositories.keys().zip(answers) {
        let Some(answer) = answer else { continue };
        let entry = catalog.places.entry(id.clone()).or_default();
        entry.label = if id == S3 { "S3".to_owned() } else { work.label(id) };
        entry.failure = answer.as_ref().err().map_or_default(BackupError::sentence);
        entry.away_since = answer.is_err().then(|| entry.away_since.unwrap_or(now));
        if let Ok(site) = answer {
            take_in(catalog, &site).await;
            answering.push(site);
        }
    }
    work.leader.roll.lock().forget(work.stack);

    choose(work.stack, state, &answering, now);
    Ok(answering)
}

/// Chooses the places for new backups, and forgets those that have none or are gone.
fn choose(stack: &str, state: &mut StackState, sites: &[Site], now: u64) {
    let chosen = state.choose(stack, |id| sites.iter().any(|site| site.id == id), now);
    let Catalog { places, points, .. } = &mut state.catalog;
    if state.roster.has_bucket {
        "S3".clone_into(&mut places.entry(S3.to_owned()).or_default().label);
    }

    places.retain(|id, place| {
        place.used_since = chosen.contains(id).then(|| place.used_since.unwrap_or(now));
        place.leaves_until = place.leaves_until.filter(|until| now < *until);
        let has_points = points.iter().any(|point| point.places.contains(id))
            || sites.iter().any(|site| site.id == *id && !site.points.is_empty());
        state.roster.may_return(id, place, now)
            && (place.used_since.is_some() || place.leaves_until.is_some() || has_points)
    });
    for Point { places: own, .. } in points.iter_mut() {
        own.retain(|id| places.contains_key(id));
    }
    points.retain(|point| !point.places.is_empty());
}

/// Returns the bucket of another cluster, and its backups.
pub(super) async fn source(work: &Work<'_>) -> Result<(Site, Catalog)> {
    work.step("Reading the bucket");
    let at = repository(work, &work.own_address()?, Kind::Source);
    let site = Site::ask(work.leader, S3, at).await?;
    let place = Place { label: "the bucket".to_owned(), ..Place::default() };
    let mut catalog = Catalog { places: [(S3.to_owned(), place)].into(), ..Catalog::default() };
    take_in(&mut catalog, &site).await;
    Ok((site, catalog))
}

/// Makes the catalog agree with the list of a place.
async fn take_in(catalog: &mut Catalog, site: &Site) {
    for point in &mut catalog.points {
        point.places.remove(&site.id);
    }
    for id in &site.points {
        if catalog.points.iter().all(|point| point.id != *id) {
            match site.manifest(id).await {
                Ok(manifest) => catalog.points.push(manifest.point),
                Err(error) => {
                    catalog.places.entry(site.id.clone()).or_default().failure = error.sentence();
                }
            }
        }
    }
    note(catalog, &site.id, &site.points);
    catalog.points.sort_by_key(|point| point.time);
}

/// Records that a place has some backups.
pub(super) fn note(catalog: &mut Catalog, place: &str, ids: &BTreeSet<String>) {
    for point in catalog.points.iter_mut().filter(|point| ids.contains(&point.id)) {
        point.places.insert(place.to_owned());
    }
}

/// Records the result of an attempt to write to a place.
pub(super) fn note_attempt(catalog: &mut Catalog, id: &str, filled: &Filled) {
    let place = catalog.places.entry(id.to_owned()).or_default();
    place.refusal = filled.result.as_ref().err().map_or_default(BackupError::sentence);
    place.stored_bytes = place.stored_bytes.max(filled.stored_bytes.unwrap_or(0));
}

/// Checks a place, and records the result. Returns `true` if it has passed.
pub(super) async fn examine(
    work: &Work<'_>,
    place: &mut Place,
    site: &Site,
    part: Option<u64>,
) -> bool {
    work.step(format!("Checking {}", place.label));
    let result = site.check(part).await;

    place.obstacle.clear();
    match &result {
        Ok(()) => (place.damage, place.checks) = (String::new(), place.checks + 1),
        Err(error @ BackupError::Damaged(_)) => {
            if std::mem::replace(&mut place.damage, error.sentence()).is_empty() {
                work.warn_all(format!("has damaged backups on {}: {}", place.label, place.damage))
                    .await;
            }
        }
        Err(error) => place.obstacle = error.sentence(),
    }
    result.is_ok()
}

/// Returns `true` unless a place may have lost files. restic trusts its index, so a new backup would lack them too.
async fn is_intact(work: &Work<'_>, place: &mut Place, site: &Site) -> Result<bool> {
    let bytes = site.stored_bytes().await?;
    let is_intact = bytes >= place.stored_bytes
        || (site.points.is_empty() && !site.destinations.has_repository(&site.at).await?)
        || examine(work, place, site, Some(place.checks)).await;

    if is_intact {
        place.stored_bytes = bytes;
    }
    Ok(is_intact)
}

/// Removes a place from the catalog.
pub(super) fn forget(catalog: &mut Catalog, place: &str) {
    catalog.places.remove(place);
    catalog.points.retain_mut(|point| {
        point.places.remove(place);
        !point.places.is_empty()
    });
}

/// Returns the places that have answered and are sound, those of members first.
pub(super) fn sound<'a>(sites: &'a [Site], catalog: &Catalog) -> Vec<&'a Site> {
    let is_sound =
        |site: &&Site| catalog.places.get(&site.id).is_some_and(|place| place.damage.is_empty());
    sites.iter().filter(is_sound).collect()
}

/// Returns those of them that are used and ready for new snapshots, the best first. The catalog gets the refusals.
pub(super) async fn ready<'a>(
    work: &Work<'_>,
    sites: &'a [Site],
    state: &mut StackState,
    pace: Pace,
) -> Vec<&'a Site> {
    let sound = sound(sites, &state.catalog);
    let mut used = sound.clone();
    used.retain(|site| state.catalog.used().any(|(id, _)| *id == site.id));
    used.sort_by_key(|site| {
        (
            !state.catalog.places[&site.id].refusal.is_empty(),
            site.id == S3,
            !state.is_safe([&site.id]),
        )
    });

    let trials = used.iter().map(|site| site.destinations.check_room(&site.at));
    let trials = pace.gather(trials, LINGER, has_success).await;

    let mut ready = Vec::<&Site>::new();
    for (site, trial) in used.into_iter().zip(trials) {
        let is_needless =
            pace == Pace::Hurried && site.id == S3 && state.is_safe(ready.iter().map(|it| &it.id));
        let Some(trial) = trial.filter(|_| !is_needless) else { continue };

        let like = sound.iter().find(|other| !other.points.is_empty()).or(ready.first()).copied();
        let entry = state.catalog.places.entry(site.id.clone()).or_default();
        let prepare = async {
            trial?;
            if is_intact(work, entry, site).await? {
                site.prepare(like).await?;
                ready.push(site);
            }
            Result::Ok(())
        };
        if let Err(error) = Box::pin(prepare).await {
            entry.refusal = error.sentence();
        }
    }
    ready
}

/// Gives a place the built images of some backups, and then the backups. The data is saved without the images too.
pub(super) async fn fill(
    work: &Work<'_>,
    (site, label): (&Site, String),
    manifests: &[&Manifest],
    sources: &[&Site],
) -> Filled {
    let images: BTreeSet<_> = manifests.iter().flat_map(|manifest| manifest.images()).collect();
    for image in &images {
        let request = ImageRequest::Copy { image, to_bucket: site.id == S3 };
        if let Err(error) = site.destinations.order_image(&site.at.host, request).await {
            work.warn(format!("{label} lacks the image {image:.12}: {}", error.sentence()));
            break;
        }
    }

    let (added, result) = site.fill(manifests, sources).await;
    let stored_bytes = if result.is_ok() { site.stored_bytes().await.ok() } else { None };
    Filled { added, result, stored_bytes }
}

/// Reads the manifest of a backup from the first place that has it.
pub(super) async fn manifest(sites: &[&Site], point: &Point) -> Result<Manifest> {
    let mut result = refused("no destination that has this backup answers");
    for site in sites {
        if point.places.contains(&site.id) && result.is_err() {
            result = site.manifest(&point.id).await;
        }
    }
    result
}

/// Returns the name of a place that has failed, with the reason.
pub(super) fn failure(
    Place { label, failure, refusal, damage, obstacle, .. }: &Place,
) -> Option<String> {
    let why = [failure, damage, refusal, obstacle].into_iter().find(|why| !why.is_empty())?;
    Some(format!("{label}: {why}"))
}

pub(super) fn failures(catalog: &Catalog) -> Vec<String> {
    catalog.places.values().filter_map(failure).collect()
}
