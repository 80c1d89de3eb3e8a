//! Finds the backup for a restore, and names all that the restore would lose.

use crate::error::{Result, refused};
use crate::leader::pace::Pace;
use crate::leader::restore::{counterparts, homes};
use crate::leader::schedule::StackState;
use crate::leader::site::Site;
use crate::leader::work::Work;
use crate::leader::{places, services};
use crate::manifest::{Manifest, SavedService};
use crate::order::Names;
use base::clock::Timestamp;
use fleet_api::wire::backups::{Catalog, Cause, Point, Restore, age, size};
use fleet_api::wire::data::Data;

/// A backup, with the places that have it. Damaged ones come last.
pub(super) struct Opened {
    /// It has only the data that is restored.
    pub(super) manifest: Manifest,
    pub(super) sites: Vec<Site>,
    pub(super) catalog: Catalog,
}

/// Owner of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::leader) enum Origin<'a> {
    Own,
    /// The stack in another cluster, whose bucket is the job's source.
    Bucket,
    /// Another stack of this cluster.
    Stack(&'a str),
}

impl<'a> Origin<'a> {
    pub(in crate::leader) const fn of(is_foreign: bool, stack: Option<&'a str>) -> Self {
        match stack {
            Some(stack) => Self::Stack(stack),
            None if is_foreign => Self::Bucket,
            None => Self::Own,
        }
    }
}

fn time_of(point: &Point) -> String {
    Timestamp::from_secs(point.time).rfc3339()
}

/// Returns the places and the backups of an origin. It writes no catalog.
async fn look(
    work: &Work<'_>,
    state: &mut StackState,
    origin: Origin<'_>,
) -> Result<(Vec<Site>, Catalog)> {
    match origin {
        Origin::Own => {
            Ok((places::survey(work, state, Pace::Patient).await?, state.catalog.clone()))
        }
        Origin::Bucket => places::source(work).await.map(|(site, catalog)| (vec![site], catalog)),
        Origin::Stack(source) => {
            let source = Work::new(work.leader, source, None);
            let mut state = source.state().await?;
            Ok((places::survey(&source, &mut state, Pace::Patient).await?, state.catalog))
        }
    }
}

pub(in crate::leader) async fn find(
    work: &Work<'_>,
    state: &mut StackState,
    (until, only): (Option<u64>, &Names),
    origin: Origin<'_>,
) -> Result<()> {
    let (sites, catalog) = look(work, state, origin).await?;
    let stack = if let Origin::Stack(source) = origin { source } else { work.stack };
    if origin == Origin::Own {
        work.save(state).await?;
    }
    for failure in places::failures(&catalog) {
        work.warn(failure);
    }

    let only = &full_names(stack, &catalog, only)?;
    let Some(point) = choose(&catalog.points, until, only) else {
        return refused(match (catalog.points.first(), until) {
            (Some(first), Some(until)) if until < first.time => {
                format!("its first backup is of {}", time_of(first))
            }
            (Some(_), _) => format!(
                "none of its backups fits; `--at` takes the time of one in `corebox data backups {stack}`"
            ),
            (None, _) if stack != work.stack => {
                format!("{stack} has no backup; `corebox data backup {stack}` makes one")
            }
            (None, _) => {
                "no destination has a backup of it; `--from` reads the bucket of an earlier cluster"
                    .to_owned()
            }
        });
    };
    // An earlier one in its place would lose more than the owner expects.
    if !sites.iter().any(|site| point.places.contains(&site.id)) {
        let time = time_of(point);
        return refused(format!(
            "no destination with the backup of {time} answers; `--at` takes an earlier one"
        ));
    }

    let mut manifest = places::manifest(&sites.iter().collect::<Vec<_>>(), point).await?;
    restrict(&mut manifest, only)?;
    let doubts = doubts(&catalog, &manifest.point);
    let mut losses = if stack == work.stack {
        let of_data = data_losses(work, state, &manifest, only).await?;
        [of_data, service_losses(work, &manifest, only).await?].concat()
    } else {
        take_over(&mut manifest, stack, state)?
    };
    losses.extend(doubts);

    let mut result = work.result.lock();
    (result.point, result.losses) = (Some(manifest.point), losses);
    Ok(())
}

/// Gives the data in the backup of `source` the names of its counterparts. Returns a sentence for each.
fn take_over(manifest: &mut Manifest, source: &str, state: &StackState) -> Result<Vec<String>> {
    let names = counterparts::find(manifest, source, &state.holding);
    let sentence = |name: &String| match names.get(name) {
        Some(own) => format!("the files of `{own}` are replaced by those of `{name}`"),
        None => format!("`{name}` has no counterpart of its own here, and is left out"),
    };
    let sentences = manifest.names().iter().map(sentence).collect();

    manifest.rename(&names);
    if manifest.names().is_empty() {
        return refused(format!(
            "it has no data of its own for the files of {source}; deploy it first, from the same Compose file"
        ));
    }
    Ok(sentences)
}

/// Returns the names of the data that the owner means, who may write a volume as the Compose file does.
fn full_names(stack: &str, catalog: &Catalog, typed: &Names) -> Result<Names> {
    let is_saved = |name: &String| catalog.points.iter().any(|point| point.has(name));
    let full = |word: &String| {
        let name = fleet_api::wire::backups::spellings(word, stack).into_iter().find(is_saved);
        name.map_or_else(|| refused(format!("no backup of it has `{word}`")), Ok)
    };
    if catalog.points.is_empty() { Ok(typed.clone()) } else { typed.iter().map(full).collect() }
}

/// Returns the newest backup up to a time, with some data or else whole.
///
/// The state before a restore counts only by its exact time, and so does a partial backup if there is another. Without a
/// time, a backup that the owner has gone back behind does not count.
fn choose<'a>(points: &'a [Point], until: Option<u64>, only: &Names) -> Option<&'a Point> {
    let counts = |point: &&Point| {
        let is_rejected = point.rejected.iter().any(|name| only.is_empty() || only.contains(name));
        let is_in_time = match until {
            Some(until) => {
                point.time == until || (point.time < until && point.cause != Cause::Restore)
            }
            None => point.cause != Cause::Restore && !is_rejected,
        };
        is_in_time && only.iter().all(|name| point.has(name))
    };
    let is_enough =
        |point: &&Point| point.is_whole() || !only.is_empty() || Some(point.time) == until;

    let mut earlier = points.iter().filter(counts);
    earlier.clone().rfind(is_enough).or_else(|| earlier.next_back())
}

/// Leaves only some data in a manifest, unless all is wanted.
fn restrict(manifest: &mut Manifest, only: &Names) -> Result<()> {
    if only.is_empty() {
        return Ok(());
    }
    for name in only {
        match manifest.nested.get(name) {
            Some(outer) if !only.contains(outer) => {
                return refused(format!(
                    "`{name}` is saved as a part of `{outer}`, and goes back only with that"
                ));
            }
            None if !manifest.point.has(name) => {
                return refused(format!("that backup lacks `{name}`"));
            }
            Some(_) | None => {}
        }
    }
    manifest.restrict(only);
    Ok(())
}

/// Names the data that is sound and goes back, and other units that use it.
async fn data_losses(
    work: &Work<'_>,
    state: &StackState,
    manifest: &Manifest,
    only: &Names,
) -> Result<Vec<String>> {
    let all = work.fleet.data().await?.unwrap_or_default();
    let replaced =
        all.iter().filter(|data| manifest.point.has(&data.name) && !data.machine.is_empty());
    let (sound, lost): (Vec<_>, Vec<_>) = replaced.clone().partition(|data| is_sound(work, data));
    let (age, mut losses) = (age(manifest.point.time, work.now()), Vec::new());

    for Data { name, machine, .. } in &sound {
        losses.push(format!(
            "`{name}` is on {}, and goes back to its state of {age}",
            work.label(machine)
        ));
    }
    if only.is_empty() && !sound.is_empty() && !lost.is_empty() {
        let flags: Vec<_> = lost.iter().map(|data| format!("--only {}", data.name)).collect();
        losses.push(format!("not all data is lost; `{}` leaves the rest alone", flags.join(" ")));
    }

    let is_own = |unit: &str| state.holding.units.keys().any(|own| own.as_str() == unit);
    for Data { name, units, .. } in replaced {
        for unit in units.iter().filter(|unit| !is_own(unit)) {
            losses.push(format!("{unit} uses `{name}` too, so it stops and goes back in time"));
        }
    }
    for Data { name, .. } in homes::lost_and_excluded(work, state, manifest, &all) {
        losses.push(format!("`{name}` is excluded and its machine is offline, so it starts empty"));
    }
    Ok(losses)
}

/// Returns `true` if units can start on the data.
pub(super) fn is_sound(work: &Work<'_>, data: &Data) -> bool {
    data.problem.is_empty() && work.is_present(&data.machine)
}

/// Names what becomes of the services.
async fn service_losses(work: &Work<'_>, manifest: &Manifest, only: &Names) -> Result<Vec<String>> {
    let mut losses = Vec::new();
    if only.is_empty() && services::would_end_isolation(work, &manifest.services).await? {
        let why = "the backup is from before the stack's isolation, which ends";
        losses.push(format!("{why}; `corebox deploy --isolate` brings it back"));
    }

    for service @ SavedService { name, options, .. } in &services::describe(work).await? {
        let saved = manifest.services.iter().find(|saved| saved.name == *name);
        if only.is_empty() && saved.is_none() {
            losses.push(format!("{name} is not in that backup, so it is destroyed"));
        } else if service.has_data(only) && saved.is_none_or(|saved| saved.options != *options) {
            losses.push(format!(
                "{name} has changed since that backup, and starts on the older data as it is now"
            ));
        }
    }
    Ok(losses)
}

/// Names data that was far larger in the backup before this one, and so may have been wiped.
fn doubts(catalog: &Catalog, point: &Point) -> Vec<String> {
    let doubt = |(name, bytes): (&String, &u64)| {
        let mut earlier =
            catalog.points.iter().filter(|it| it.time < point.time && it.is_current(name));
        let large = earlier.rfind(|earlier| point.has_shrunk(name, earlier))?;
        Some(format!(
            "`{name}` has {} in that backup, and {} in the one of {}",
            size(*bytes),
            size(large.sizes[name]),
            time_of(large)
        ))
    };
    point.sizes.iter().filter_map(doubt).collect()
}

pub(super) async fn open(
    work: &Work<'_>,
    state: &mut StackState,
    request: &Restore,
) -> Result<Opened> {
    let origin = Origin::of(request.is_foreign, request.of.as_deref());
    let (mut sites, catalog) = look(work, state, origin).await?;
    let Some(point) = catalog.points.iter().find(|point| point.id == request.point) else {
        return refused("the backup is in no destination any more");
    };
    sites.retain(|site| site.points.contains(&point.id));
    sites.sort_by_key(|site| {
        catalog.places.get(&site.id).is_some_and(|place| !place.damage.is_empty())
    });

    let mut manifest = places::manifest(&sites.iter().collect::<Vec<_>>(), point).await?;
    if let Origin::Stack(source) = origin {
        if request.only.is_empty() {
            return refused("the services of another stack cannot be restored here");
        }
        take_over(&mut manifest, source, state)?;
    }
    restrict(&mut manifest, &request.only)?;
    Ok(Opened { manifest, sites, catalog })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(time: u64, missing: &[&str]) -> Point {
        let saved = ["db", "files"].into_iter().filter(|name| !missing.contains(name));
        Point {
            time,
            sizes: saved.map(|name| (name.to_owned(), 1)).collect(),
            missing: missing.iter().map(|&name| name.to_owned()).collect(),
            ..Point::default()
        }
    }

    fn chosen(points: &[Point], until: Option<u64>, only: &[&str]) -> Option<u64> {
        Some(choose(points, until, &only.iter().map(|&name| name.to_owned()).collect())?.time)
    }

    #[test]
    fn partial_backup_is_taken_only_by_its_time_or_for_want_of_another() {
        let points = [point(10, &["db"]), point(20, &[]), point(30, &["db"])];
        let times =
            [None, Some(30), Some(29), Some(15), Some(9)].map(|until| chosen(&points, until, &[]));
        assert_eq!(times, [Some(20), Some(30), Some(20), Some(10), None]);
        assert_eq!(
            ["db", "files"].map(|name| chosen(&points, None, &[name])),
            [Some(20), Some(30)]
        );
    }

    #[test]
    fn rejected_states_are_taken_only_on_request() {
        let rejected = Point { rejected: ["db".to_owned()].into(), ..point(20, &[]) };
        let points = [point(10, &[]), rejected, Point { cause: Cause::Restore, ..point(30, &[]) }];

        assert_eq!(
            [None, Some(35), Some(30)].map(|until| chosen(&points, until, &[])),
            [10, 20, 30].map(Some)
        );
        assert_eq!(chosen(&points, None, &["files"]), Some(20));
    }
}
