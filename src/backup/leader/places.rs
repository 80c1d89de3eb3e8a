//! The places of a stack's backups: what they have, which of them are used, and copies between them.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use tokio::sync::OnceCell;

use crate::error::{BackupError, Result, refused};
use crate::leader::schedule::StackState;
use crate::leader::work::Work;
use crate::manifest::Manifest;
use crate::place::remote::{Remote, Repository};
use crate::place::{Kind, has_bucket};
use crate::restic::Restic;
use crate::store::now;
use base::sha256::Sha256;
use fleet::wire::backups::{Catalog, Place, Point, S3};
use rpc::wire::report::Report;
use rpc::wire::trust::REPORTS;

/// Number of members with a stack's backups.
const MEMBERS: usize = 2;
/// Seconds for which a member may be away before another one takes its place.
const AWAY_MAX: u64 = 24 * 3_600;

/// Place that has answered.
pub(super) struct Site {
    pub(super) id: String,
    pub(super) remote: Remote,
    /// Ids of its backups, when it was asked.
    pub(super) points: BTreeSet<String>,
    restic: OnceCell<Restic>,
    /// Contents of its snapshots by their ids, at the first look.
    snapshots: OnceCell<BTreeMap<String, String>>,
}

impl Site {
    async fn ask(id: &str, remote: Remote) -> Result<Self> {
        let points = remote.points().await?;
        Ok(Self {
            id: id.to_owned(),
            remote,
            points,
            restic: OnceCell::new(),
            snapshots: OnceCell::new(),
        })
    }

    pub(super) async fn restic(&self) -> Result<&Restic> {
        self.restic.get_or_try_init(|| Restic::open(&self.remote)).await
    }

    async fn trees(&self) -> Result<&BTreeMap<String, String>> {
        self.snapshots.get_or_try_init(async || self.restic().await?.trees().await).await
    }

    pub(super) async fn tree_of(&self, snapshot: &str) -> Result<Option<String>> {
        Ok(self.trees().await?.get(snapshot).cloned())
    }

    /// Returns the ids of its snapshots by their contents.
    pub(super) async fn snapshots(&self) -> Result<BTreeMap<&str, &str>> {
        Ok(self.trees().await?.iter().map(|(id, tree)| (&**tree, &**id)).collect())
    }

    /// Makes it ready for new snapshots. A new repository gets the chunks of `like`.
    pub(super) async fn prepare(&self, like: Option<&Self>) -> Result<()> {
        self.remote.check_room().await?;
        let restic = self.restic().await?;
        if self.remote.has_repository().await? {
            return self.remote.unlock().await;
        }
        if !self.points.is_empty() {
            return refused("its repository has lost the file `config`");
        }

        // An interrupted `init` leaves a key.
        self.remote.purge().await?;
        if let Some(other) = like
            && let Ok(other) = other.restic().await
            && restic.init(Some(other)).await.is_ok()
        {
            return Ok(());
        }
        restic.init(None).await
    }

    /// Copies the snapshots of some backups from other places, and then lists each backup that is complete here.
    /// Returns the ids of those, and the reason why there are no more.
    pub(super) async fn fill(
        &self,
        manifests: &[&Manifest],
        sources: &[&Self],
    ) -> (BTreeSet<String>, Result<()>) {
        let mut own: BTreeSet<String> = match self.trees().await {
            Ok(all) => all.values().cloned().collect(),
            Err(error) => return (BTreeSet::new(), Err(error)),
        };

        let mut result = refused("no other place has the backup");
        for source in sources.iter().filter(|source| source.id != self.id) {
            let trees = manifests.iter().flat_map(|manifest| manifest.trees());
            let missing: BTreeSet<_> = trees.filter(|tree| !own.contains(*tree)).collect();
            if missing.is_empty() {
                break;
            }
            match self.copy(source, &missing).await {
                Ok(trees) => own.extend(trees),
                Err(error) => result = Err(error),
            }
        }

        let mut added = BTreeSet::new();
        for manifest in
            manifests.iter().filter(|it| it.trees().iter().all(|tree| own.contains(*tree)))
        {
            if let Err(error) = self.remote.add(manifest).await {
                return (added, Err(error));
            }
            added.insert(manifest.point.id.clone());
        }
        let is_complete = added.len() == manifests.len();
        (added, if is_complete { Ok(()) } else { result })
    }

    /// Returns the contents that this place has afterwards, or none if the source has none of these.
    async fn copy(&self, source: &Self, trees: &BTreeSet<&str>) -> Result<Vec<String>> {
        let there = source.snapshots().await?;
        let ids: Vec<_> = trees.iter().filter_map(|tree| there.get(*tree).copied()).collect();
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let restic = self.restic().await?;
        restic.copy(source.restic().await?, &ids).await?;
        Ok(restic.trees().await?.into_values().collect())
    }
}

fn remote(work: &Work<'_>, host: String, kind: Kind) -> Remote {
    Remote::new(work.store, Repository { host, kind, stack: work.stack.to_owned() })
}

/// Returns `false` for a worker, and for a machine that is retired or reinstalled: those have no report.
async fn has_secret(work: &Work<'_>, machine: &str) -> Result<bool> {
    let report = work.store.read::<Report>(&format!("{REPORTS}/{machine}")).await?;
    Ok(report.is_some_and(|report| report.has_secret))
}

/// Asks all places, since the store may be older than they are. Updates the catalog, and returns those that answer.
pub(super) async fn survey(work: &Work<'_>, state: &mut StackState) -> Result<Vec<Site>> {
    work.step("Asking the places");
    let mut remotes = BTreeMap::new();
    let machines = work.machines.lock().clone();
    for machine in machines.values().filter(|machine| !machine.is_worker) {
        if has_secret(work, &machine.id).await? {
            remotes
                .insert(machine.id.clone(), remote(work, machine.primary_ip.clone(), Kind::Disk));
        }
    }
    let catalog = &mut state.catalog;
    if has_bucket() {
        remotes.insert(S3.to_owned(), remote(work, work.own_address()?, Kind::S3));
    } else {
        catalog.places.remove(S3);
    }

    // A retired or reinstalled member does not return, so another one takes its place at once.
    let absent = catalog.places.keys().filter(|id| !remotes.contains_key(*id));
    for id in absent.cloned().collect::<Vec<_>>() {
        if !has_secret(work, &id).await? {
            catalog.places.remove(&id);
        }
    }

    for place in catalog.places.values_mut() {
        "it is away".clone_into(&mut place.failure);
        place.away_since.get_or_insert_with(now);
    }
    let mut sites = Vec::new();
    let answers = join_all(remotes.iter().map(|(id, remote)| Site::ask(id, remote.clone()))).await;
    for (id, answer) in remotes.keys().zip(answers) {
        let place = catalog.places.entry(id.clone()).or_default();
        place.label = if id == S3 { "S3".to_owned() } else { work.label(id) };
        place.failure = answer.as_ref().err().map(BackupError::sentence).unwrap_or_default();
        if let Ok(site) = answer {
            place.away_since = None;
            take_in(catalog, &site).await;
            sites.push(site);
        }
    }

    let saved =
        state.holding.data.values().filter(|data| !catalog.skipped.contains_key(&data.name));
    let homes = saved.map(|data| &*data.machine).collect();
    choose(catalog, work.stack, &homes, now());
    let is_used = |(id, place): (&String, &Place)| place.used_since.map(|_| id.clone());
    let used: Vec<_> = catalog.places.iter().filter_map(is_used).collect();
    catalog.is_only_at_home =
        machines.len() > 1 && matches!(&used[..], [only] if homes.contains(&**only));
    Ok(sites)
}

/// Returns the bucket of another cluster, and its backups.
pub(super) async fn source(work: &Work<'_>) -> Result<(Site, Catalog)> {
    work.step("Reading the bucket");
    let site = Site::ask(S3, remote(work, work.own_address()?, Kind::Source)).await?;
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
            match site.remote.manifest(id).await {
                Ok(manifest) => catalog.points.push(manifest.point),
                Err(error) => {
                    catalog.places.entry(site.id.clone()).or_default().failure = error.sentence();
                }
            }
        }
    }
    note(catalog, &site.id, &site.points);
    catalog.points.sort_by(|one, other| (one.time, &one.id).cmp(&(other.time, &other.id)));
}

/// Records that a place has some backups.
pub(super) fn note(catalog: &mut Catalog, place: &str, ids: &BTreeSet<String>) {
    for point in catalog.points.iter_mut().filter(|point| ids.contains(&point.id)) {
        point.places.insert(place.to_owned());
    }
}

/// Chooses the places for new backups, and forgets those that have none or are gone. `homes` have the data.
pub(super) fn choose(catalog: &mut Catalog, stack: &str, homes: &BTreeSet<&str>, now: u64) {
    let Catalog { places, points, .. } = catalog;
    places.retain(|id, place| {
        id == S3 || place.away_since.is_none_or(|since| now.saturating_sub(since) <= AWAY_MAX)
    });

    let can_serve = |place: &Place| place.failure.is_empty() || place.used_since.is_some();
    let mut members: Vec<_> =
        places.iter().filter(|(id, place)| *id != S3 && can_serve(place)).collect();
    let has_points = |id: &String| points.iter().any(|point| point.places.contains(id));
    members.sort_by_key(|(id, place)| {
        (
            homes.contains(&***id),
            place.used_since.is_none(),
            !has_points(id),
            Sha256::digest(format!("{stack} {id}")),
        )
    });

    let chosen: Vec<_> = members.into_iter().take(MEMBERS).map(|(id, _)| id.clone()).collect();
    for (id, place) in places.iter_mut() {
        place.used_since =
            (id == S3 || chosen.contains(id)).then(|| place.used_since.unwrap_or(now));
    }
    places.retain(|id, place| place.used_since.is_some() || has_points(id));

    for Point { places: own, .. } in points.iter_mut() {
        own.retain(|id| places.contains_key(id));
    }
    points.retain(|point| !point.places.is_empty());
}

/// Returns the places that have answered and are sound, those of members first.
pub(super) fn sound<'a>(sites: &'a [Site], catalog: &Catalog) -> Vec<&'a Site> {
    let is_sound =
        |site: &&Site| catalog.places.get(&site.id).is_some_and(|place| place.damage.is_empty());
    sites.iter().filter(is_sound).collect()
}

/// Returns those of them that are used, and ready for new snapshots. The catalog gets the failures of the others.
pub(super) async fn ready<'a>(sites: &'a [Site], catalog: &mut Catalog) -> Vec<&'a Site> {
    let sound = sound(sites, catalog);
    let mut ready = Vec::new();
    for site in sound.iter().copied() {
        let Some(place) = catalog.places.get_mut(&site.id).filter(|it| it.used_since.is_some())
        else {
            continue;
        };
        let like = sound.iter().find(|other| !other.points.is_empty()).or(ready.first()).copied();
        match site.prepare(like).await {
            Ok(()) => ready.push(site),
            Err(error) => place.failure = error.sentence(),
        }
    }
    ready
}

/// Returns a sentence for each place that has failed.
pub(super) fn failures(catalog: &Catalog) -> Vec<String> {
    let failure = |Place { label, failure, damage, .. }: &Place| {
        [failure, damage]
            .into_iter()
            .find(|why| !why.is_empty())
            .map(|why| format!("{label}: {why}"))
    };
    catalog.places.values().filter_map(failure).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_avoid_the_data_outlast_a_reboot_and_replace_a_lost_member() {
        let mut catalog = Catalog::default();
        let mut used = |answering: &[&str], home: &str, now| {
            for place in catalog.places.values_mut() {
                (place.away_since, place.failure) = (place.away_since.or(Some(now)), "away".into());
            }
            for id in answering {
                let place = catalog.places.entry((*id).to_owned()).or_default();
                (place.away_since, place.failure) = (None, String::new());
            }
            choose(&mut catalog, "shop", &[home].into(), now);
            catalog.places.keys().cloned().collect::<String>()
        };

        assert_eq!(used(&["a", "b", "c", S3], "b", 0), "acs3");
        assert_eq!(used(&["b", "c", "d"], "b", 9 * AWAY_MAX), "acs3");
        assert_eq!(used(&["b", "c", "d"], "b", 10 * AWAY_MAX + 1), "cds3");
        assert_eq!(used(&["b", "c", "d"], "c", 11 * AWAY_MAX), "bds3");
    }
}
