//! Keeps the places of a stack complete, small and readable.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;

use crate::error::{Result, refused};
use crate::images::members::MemberClient;
use crate::leader::places::{self, Site};
use crate::leader::retention;
use crate::leader::schedule::StackState;
use crate::leader::work::Work;
use crate::manifest::Manifest;
use crate::restic::CHECK_PARTS;
use crate::store::now;
use fleet::wire::backups::{Catalog, Place, Point, S3};
use fleet::wire::built::ImageRequest;

/// Verdicts of restic, and our own, that a place has lost something. Any other failure may be that of the leader.
const DAMAGE: [&str; 5] = [
    "repository contains errors",
    "repository does not exist",
    "wrong password or no key found",
    "is damaged",
    "is missing",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    /// Copy the backups to the places that lack them.
    Fill,
    /// Also remove old backups, and read a part of the others.
    Daily,
    /// The same, but read all.
    All,
}

pub(super) async fn run(work: &Work<'_>, state: &mut StackState, extent: Extent) -> Result<()> {
    state.catalog.filled_at = now();
    if extent != Extent::Fill {
        state.catalog.checked_at = now();
    }
    let sites = places::survey(work, state).await?;
    work.save(state).await?;
    if state.catalog.points.is_empty() {
        return refused(format!("no place has a backup of {}", work.stack));
    }

    // A full place gets room first, and a damaged one is no source.
    for site in sites.iter().filter(|site| extent != Extent::Fill && !site.points.is_empty()) {
        Box::pin(tend(work, state, site, extent)).await;
        work.save(state).await?;
    }
    Box::pin(fill(work, state, &sites)).await;
    give_up(work, state, &sites).await;
    work.save(state).await?;

    let Catalog { points, places, .. } = &state.catalog;
    let failures = places::failures(&state.catalog);
    if !failures.is_empty() {
        return refused(failures.join("; "));
    }
    work.say(format!(
        "The {} backups of {} on {} are sound",
        points.len(),
        work.stack,
        state.catalog.labels(places.keys())
    ));
    Ok(())
}

/// Returns the ids of those among some backups that stay. All of a destroyed stack do, and all under unclear rules.
fn kept(state: &StackState, among: impl Fn(&Point) -> bool) -> BTreeSet<String> {
    let points: Vec<_> = state.catalog.points.iter().filter(|point| among(point)).collect();
    if state.holding.data.is_empty() || !state.catalog.mistake.is_empty() {
        return points.iter().map(|point| point.id.clone()).collect();
    }
    let kept = retention::kept(&points, &state.catalog.keep, state.catalog.every, now());
    kept.into_iter().map(str::to_owned).collect()
}

/// Checks one place, and removes its old backups if it is sound.
async fn tend(work: &Work<'_>, state: &mut StackState, site: &Site, extent: Extent) {
    // Each place judges by its own backups, so it keeps its newest.
    let kept = kept(state, |point| point.places.contains(&site.id));
    let Catalog { points, places, .. } = &mut state.catalog;
    let place = places.entry(site.id.clone()).or_default();
    work.step(format!("Checking {}", place.label));

    // A damage may be in a part that today's check would not read.
    let part = (extent == Extent::Daily && place.damage.is_empty()).then_some(place.checks);
    if let Err(error) = check(site, part).await {
        if !error.mentions(&DAMAGE) || site.remote.points().await.is_err() {
            (place.failure, place.obstacle) = (error.sentence(), error.sentence());
        } else if std::mem::replace(&mut place.damage, error.sentence()).is_empty() {
            work.warn_all(format!("has damaged backups on {}: {}", place.label, place.damage))
                .await;
        }
        return;
    }
    (place.damage, place.obstacle, place.checks) = (String::new(), String::new(), place.checks + 1);

    let own = points.iter_mut().filter(|point| point.places.contains(&site.id));
    if let Err(error) = remove(site, own.filter(|point| !kept.contains(&point.id)).collect()).await
    {
        place.failure = error.sentence();
    }
    points.retain(|point| !point.places.is_empty());

    if part.is_none_or(|number| number % CHECK_PARTS == 0)
        && let Err(error) = check_images(work, site).await
    {
        place.failure = error.sentence();
    }
}

/// Lets a place read the built images of its backups, and mend them from the others.
async fn check_images(work: &Work<'_>, site: &Site) -> Result<()> {
    let mut images = BTreeSet::new();
    for id in site.remote.points().await? {
        images.extend(site.remote.manifest(&id).await?.images());
    }

    let member = MemberClient::at(work.store, site.remote.repository.host.clone());
    for image in &images {
        if let Err(error) =
            member.order(ImageRequest::Check { image, to_bucket: site.id == S3 }).await
        {
            return refused(format!(
                "it lacks a part of the image {image:.12}: {}",
                error.sentence()
            ));
        }
    }
    Ok(())
}

/// Removes some backups from a place, and then all that none of the others needs.
async fn remove(site: &Site, old: Vec<&mut Point>) -> Result<()> {
    for point in old {
        site.remote.remove(&point.id).await?;
        point.places.remove(&site.id);
    }

    // One manifest that cannot be read keeps everything.
    let mut needed = needed(site).await?;
    let restic = site.restic().await?;
    let all = restic.trees().await?;
    let others: Vec<_> = all
        .iter()
        .filter(|(_, tree)| needed.remove(*tree).is_none())
        .map(|(id, _)| &**id)
        .collect();
    match needed.pop_first() {
        Some((_, id)) => refused(format!("a snapshot of the backup {id} is missing")),
        None => restic.remove(&others).await,
    }
}

/// Returns the contents that the manifests of a place name, each with one of their backups.
async fn needed(site: &Site) -> Result<BTreeMap<String, String>> {
    let mut all = BTreeMap::new();
    for id in site.remote.points().await? {
        let manifest = site.remote.manifest(&id).await?;
        all.extend(manifest.trees().into_iter().map(|tree| (tree.to_owned(), id.clone())));
    }
    Ok(all)
}

/// restic knows no manifests, so it would miss a damaged one and a lost snapshot.
async fn check(site: &Site, part: Option<u64>) -> Result<()> {
    let (mut needed, restic) = (needed(site).await?, site.restic().await?);
    for tree in restic.trees().await?.values() {
        needed.remove(tree);
    }
    if let Some((_, id)) = needed.pop_first() {
        return refused(format!("a snapshot of the backup {id} is missing"));
    }
    site.remote.unlock().await?;
    restic.check(part).await
}

async fn fill(work: &Work<'_>, state: &mut StackState, sites: &[Site]) {
    work.step("Copying backups to the places that lack them");
    let kept = kept(state, |_| true);
    let catalog = &mut state.catalog;
    let (ready, sources) = (places::ready(sites, catalog).await, places::sound(sites, catalog));

    let mut manifests = Vec::new();
    for point in catalog.points.iter().filter(|point| kept.contains(&point.id)) {
        if ready.iter().any(|site| !point.places.contains(&site.id))
            && let Ok(manifest) = manifest(&sources, point).await
        {
            manifests.push((manifest, point.places.clone()));
        }
    }

    let fill = async |site: &&Site| {
        let lacking: Vec<_> =
            manifests.iter().filter(|(_, has)| !has.contains(&site.id)).map(|it| &it.0).collect();
        if lacking.is_empty() {
            (BTreeSet::new(), Ok(()))
        } else {
            site.fill(&lacking, &sources).await
        }
    };
    for (site, (added, result)) in ready.iter().zip(join_all(ready.iter().map(fill)).await) {
        places::note(catalog, &site.id, &added);
        if let Err(error) = result {
            catalog.places.entry(site.id.clone()).or_default().failure = error.sentence();
        }
    }
}

/// Reads the manifest of a backup from the first place that has it.
pub(super) async fn manifest(sites: &[&Site], point: &Point) -> Result<Manifest> {
    let mut result = refused("no place that has this backup answers");
    for site in sites.iter().filter(|site| point.places.contains(&site.id)) {
        result = site.remote.manifest(&point.id).await;
        if result.is_ok() {
            break;
        }
    }
    result
}

/// Empties each former place, once all used ones are sound and have its backups.
async fn give_up(work: &Work<'_>, state: &mut StackState, sites: &[Site]) {
    let kept = kept(state, |_| true);
    let catalog = &mut state.catalog;
    let (used, former): (Vec<_>, Vec<_>) =
        catalog.places.iter().partition(|(_, it)| it.used_since.is_some());

    let is_everywhere = |point: &Point| used.iter().all(|(id, _)| point.places.contains(*id));
    let is_safe = !used.is_empty()
        && used.iter().all(|(_, place)| place.failure.is_empty() && place.damage.is_empty())
        && catalog.points.iter().filter(|point| kept.contains(&point.id)).all(is_everywhere);
    // A failure may be that of a manifest that only this place has.
    let former = former.into_iter().filter(|(_, place)| is_safe && place.failure.is_empty());
    let former: Vec<_> = former.map(|(id, _)| id.clone()).collect();

    for site in sites.iter().filter(|site| former.contains(&site.id)) {
        match site.remote.purge().await {
            Ok(()) => forget(catalog, &site.id),
            Err(error) => {
                work.warn(format!("a former place keeps its backups: {}", error.sentence()));
            }
        }
    }
}

fn forget(catalog: &mut Catalog, place: &str) {
    catalog.places.remove(place);
    catalog.points.retain_mut(|point| {
        point.places.remove(place);
        !point.places.is_empty()
    });
}

/// Returns the backups of a place that no other one among some has.
fn only_in<'a>(catalog: &'a Catalog, place: &str, among: &[&str]) -> Vec<&'a Point> {
    let is_safe = |point: &Point| among.iter().any(|id| *id != place && point.places.contains(*id));
    catalog.points.iter().filter(|point| point.places.contains(place) && !is_safe(point)).collect()
}

/// Deletes the backups in the place with a label or an id, or in all.
pub(super) async fn purge(
    work: &Work<'_>,
    state: &mut StackState,
    typed: Option<&str>,
) -> Result<()> {
    let sites = places::survey(work, state).await?;
    let catalog = &mut state.catalog;
    let is_meant = |id: &String, label: &str| {
        typed.is_none_or(|typed| typed == id || typed.eq_ignore_ascii_case(label))
    };
    let meant = catalog.places.iter().filter(|(id, place)| is_meant(id, &place.label));
    let meant: Vec<_> = meant.map(|(id, place)| (id.clone(), place.clone())).collect();

    if typed.is_some() && meant.len() != 1 {
        let all = catalog
            .places
            .iter()
            .map(|(id, place)| format!("{} ({id})", place.label))
            .collect::<Vec<_>>();
        return refused(format!("name one of its places: {}", all.join(", ")));
    }
    if catalog.points.is_empty()
        && sites.iter().all(|site| site.points.is_empty())
        && catalog.data.is_empty()
    {
        return refused(format!("no place has a backup of {}", work.stack));
    }

    if let (Some(_), [(id, place)]) = (typed, &meant[..]) {
        let others: Vec<_> =
            places::sound(&sites, catalog).into_iter().map(|site| &*site.id).collect();
        let only = only_in(catalog, id, &others);
        if catalog.newest().is_some_and(|newest| only.contains(&newest)) {
            return refused(format!(
                "no other sound place has the newest backup; make one first, or purge all places to give {} up",
                place.label
            ));
        }
        if !only.is_empty() {
            work.warn(format!("{} earlier backups were in no other sound place", only.len()));
        }
    }

    let mut failures = Vec::new();
    for (id, place) in meant {
        work.step(format!("Deleting the backups on {}", place.label));
        let purged = match sites.iter().find(|site| site.id == id) {
            Some(site) => site.remote.purge().await,
            None => refused(place.failure),
        };
        match purged {
            Ok(()) => {
                forget(catalog, &id);
                work.say(format!("{} has no backups of {} any more", place.label, work.stack));
                work.tell_all(format!("has its backups on {} deleted", place.label)).await;
                // So the next look fills it again.
                let empty =
                    Place { label: place.label, used_since: place.used_since, ..Place::default() };
                catalog.places.insert(id, empty);
            }
            Err(error) => failures.push(format!("{}: {}", place.label, error.sentence())),
        }
    }

    (catalog.filled_at, catalog.since) = (0, now());
    if catalog.data.is_empty() && catalog.points.is_empty() {
        work.store.remove(&work.policy_path()).await?;
    }
    work.save(state).await?;
    if failures.is_empty() { Ok(()) } else { refused(failures.join("; ")) }
}
