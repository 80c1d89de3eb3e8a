//! Returns a stack to one of its backups.
//!
//! ```text
//!   fetch beside the live data ─▶ stop its units ─▶ commit ─▶ remove the services ─▶ exchange on all machines ─▶ deploy the saved ones
//! ```
//! A failure before the commit changes nothing, and lets the units go on.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::Instant;

use crate::error::{Result, refused};
use crate::images::members::MemberClient;
use crate::leader::handover::{self, insist};
use crate::leader::places::{self, Site};
use crate::leader::schedule::StackState;
use crate::leader::work::Work;
use crate::leader::{moving, services, upkeep};
use crate::manifest::{Manifest, SavedService};
use crate::order::{Names, Step};
use base::clock::Timestamp;
use fleet::wire::backups::{Catalog, Handover, Point};
use fleet::wire::built::ImageRequest;
use fleet::wire::data::Data;
use fleet::wire::lock;
use rpc::wire::report::sentence;

/// Time for fleet to see that the locks are gone, and the new copies there.
const LAG_TIMEOUT: Duration = Duration::from_secs(15);

/// Machines by the names of data.
type Homes = BTreeMap<String, String>;

/// Returns the places and the backups of this cluster, or of the job's source.
async fn look(
    work: &Work<'_>,
    state: &mut StackState,
    is_foreign: bool,
) -> Result<(Vec<Site>, Catalog)> {
    if is_foreign {
        let (site, catalog) = places::source(work).await?;
        return Ok((vec![site], catalog));
    }
    let sites = places::survey(work, state).await?;
    work.save(state).await?;
    Ok((sites, state.catalog.clone()))
}

pub(super) async fn find(
    work: &Work<'_>,
    state: &mut StackState,
    until: Option<u64>,
    is_foreign: bool,
) -> Result<()> {
    let (sites, catalog) = look(work, state, is_foreign).await?;
    for failure in places::failures(&catalog) {
        work.warn(failure);
    }

    let Some(point) = choose(&catalog.points, until) else {
        let first = catalog.points.first().map(|point| Timestamp::from_secs(point.time).rfc3339());
        return refused(match first {
            Some(time) => format!("its first backup is of {time}"),
            None => "no place has a backup of it; `--from` reads the bucket of an earlier cluster"
                .to_owned(),
        });
    };
    // An earlier one in its place would lose more than the owner expects.
    if !sites.iter().any(|site| point.places.contains(&site.id)) {
        let time = Timestamp::from_secs(point.time).rfc3339();
        return refused(format!(
            "no place with the backup of {time} answers; `--at` takes an earlier one"
        ));
    }
    let manifest = upkeep::manifest(&sites.iter().collect::<Vec<_>>(), point).await?;
    warn_of_side_effects(work, state, &manifest).await?;
    work.result.lock().point = Some(point.clone());
    Ok(())
}

/// Names all that a restore changes beyond the stack's own data and versions.
async fn warn_of_side_effects(
    work: &Work<'_>,
    state: &StackState,
    manifest: &Manifest,
) -> Result<()> {
    if services::would_end_isolation(work, &manifest.services).await? {
        let why = "the backup is from before the stack's isolation, which ends";
        work.warn(format!("{why}; `corebox deploy --isolate` brings it back"));
    }

    let all = work.fleet.data().await?.unwrap_or_default();
    let is_own = |unit: &str| state.holding.units.keys().any(|own| own.as_str() == unit);
    for Data { name, units, .. } in all.iter().filter(|data| manifest.point.has(&data.name)) {
        for unit in units.iter().filter(|unit| !is_own(unit)) {
            work.warn(format!("{unit} uses `{name}` too, so it stops and goes back in time"));
        }
    }

    for Data { name, .. } in lost_and_excluded(work, state, manifest, &all) {
        work.warn(format!("`{name}` is excluded and its machine is away, so it starts empty"));
    }
    for SavedService { name, .. } in services::describe(work).await? {
        if manifest.services.iter().all(|saved| saved.name != name) {
            work.warn(format!("{name} is not in that backup, so it is destroyed"));
        }
    }
    Ok(())
}

/// Returns the data that no backup has, and that would keep its units waiting for a machine.
fn lost_and_excluded<'a>(
    work: &Work<'_>,
    state: &StackState,
    manifest: &Manifest,
    all: &'a [Data],
) -> Vec<&'a Data> {
    let is_excluded = |name: &String| {
        let mut policies = manifest.policy.iter().chain([&state.policy]);
        policies.any(|policy| policy.exclude.contains(name)) && !manifest.point.has(name)
    };
    let is_away = |id: &String| !id.is_empty() && !work.machines.lock().contains_key(id);
    all.iter().filter(|data| is_excluded(&data.name) && is_away(&data.machine)).collect()
}

/// Returns the newest whole backup up to a time. A partial one counts if it has just that time, or there is no other.
fn choose(points: &[Point], until: Option<u64>) -> Option<&Point> {
    let mut earlier = points.iter().filter(|point| until.is_none_or(|until| point.time <= until));
    earlier
        .clone()
        .rfind(|point| point.is_whole() || Some(point.time) == until)
        .or_else(|| earlier.next_back())
}

/// Returns the manifest of a backup, and the places that have it. Damaged ones come last.
async fn open(
    work: &Work<'_>,
    state: &mut StackState,
    id: &str,
    is_foreign: bool,
) -> Result<(Manifest, Vec<Site>, Catalog)> {
    let (mut sites, catalog) = look(work, state, is_foreign).await?;
    let Some(point) = catalog.points.iter().find(|point| point.id == id) else {
        return refused("the backup is in no place any more");
    };
    sites.retain(|site| site.points.contains(id));
    sites.sort_by_key(|site| {
        catalog.places.get(&site.id).is_some_and(|place| !place.damage.is_empty())
    });

    let manifest = upkeep::manifest(&sites.iter().collect::<Vec<_>>(), point).await?;
    Ok((manifest, sites, catalog))
}

pub(super) async fn run(
    work: &Work<'_>,
    state: &mut StackState,
    id: &str,
    machine: Option<&str>,
    is_foreign: bool,
) -> Result<()> {
    let (manifest, sites, catalog) = open(work, state, id, is_foreign).await?;
    let homes = place(work, state, &manifest, machine).await?;
    let copied = manifest.parts.iter().flat_map(|part| part.data.keys().cloned()).collect();
    let handover = Handover { homes, copied, is_complete: false };

    refuse_foreign_data(work, state, &handover).await?;
    handover::refuse_one_offs(work, &handover.copied).await?;
    fetch_images(work, &manifest, is_foreign).await?;
    let machines = by_machine(&handover);
    let fetched = machines
        .iter()
        .map(|(machine, names)| fetch(work, &manifest, (&sites, &catalog), machine, names));
    try_join_all(fetched).await?;

    handover::lock(work, &lock::of_stack(work.stack)).await?;
    try_join_all(machines.iter().map(|(machine, names)| stop(work, machine, names))).await?;
    handover::commit(work, &handover).await?;
    finish(work, &manifest, &handover).await
}

/// Gives two members the images of a backup. Its data is restored without them too.
async fn fetch_images(work: &Work<'_>, manifest: &Manifest, is_foreign: bool) -> Result<()> {
    let member = MemberClient::at(work.store, work.own_address()?);
    for image in &manifest.images() {
        work.step("Reading its images");
        let restored = is_foreign.then_some(work.stack);
        if let Err(error) = member.order(ImageRequest::Keep { image, restored }).await {
            work.warn(format!(
                "the image {image:.12} may be lost, and `corebox deploy` builds it again: {}",
                error.sentence()
            ));
        }
    }
    Ok(())
}

/// Refuses to replace a directory in which other units have their data.
async fn refuse_foreign_data(
    work: &Work<'_>,
    state: &StackState,
    handover: &Handover,
) -> Result<()> {
    let is_replaced = |data: &Data| {
        handover
            .homes
            .iter()
            .any(|(name, home)| *home == data.machine && Path::new(&data.name).starts_with(name))
    };
    let is_foreign =
        |data: &Data| !data.units.is_empty() && !state.holding.data.contains_key(&data.name);

    let all = work.fleet.data().await?.unwrap_or_default();
    match all.iter().find(|data| {
        is_replaced(data) && is_foreign(data) && !handover.homes.contains_key(&data.name)
    }) {
        Some(Data { name, units, .. }) => refused(format!(
            "it would replace `{name}` of {} too; destroy that first, or give it another directory",
            units.join(", ")
        )),
        None => Ok(()),
    }
}

/// Stops the units of some data, and waits until nothing has that on a machine.
async fn stop(work: &Work<'_>, machine: &str, names: &Names) -> Result<()> {
    work.step("Stopping the units of the data");
    handover::refuse_one_offs(work, names).await?;
    let units = handover::units_of(work, names).await?;
    handover::lock_data(work, names).await?;
    work.ask(machine, Step::Stop { names: names.clone(), units }).await.map(drop)
}

/// Continues a restore that another member has committed.
pub(super) async fn resume(
    work: &Work<'_>,
    id: &str,
    is_foreign: bool,
    handover: Handover,
) -> Result<()> {
    // The job may be as old as a restored store.
    for (machine, names) in by_machine(&handover) {
        let gone = insist(work, || async {
            work.state().await?;
            work.ask(machine, Step::Confirm(names.clone())).await
        });
        if let Some(name) = gone.await?.skipped.keys().next() {
            return refused(format!("the new copy of `{}` is gone", sentence(name)));
        }
    }
    let (manifest, ..) =
        insist(work, || async { open(work, &mut work.state().await?, id, is_foreign).await })
            .await?;
    finish(work, &manifest, &handover).await
}

fn by_machine(handover: &Handover) -> BTreeMap<&str, Names> {
    let mut all = BTreeMap::<_, Names>::new();
    for (name, machine) in handover.homes.iter().filter(|(name, _)| handover.copied.contains(*name))
    {
        all.entry(&**machine).or_default().insert(name.clone());
    }
    all
}

/// Chooses machines for the data at which its services fit.
async fn place(
    work: &Work<'_>,
    state: &StackState,
    manifest: &Manifest,
    wanted: Option<&str>,
) -> Result<Homes> {
    let all = work.fleet.data().await?.unwrap_or_default();
    let mut spare = moving::candidates(work, &all);
    let is_present = |id: &String| work.machines.lock().contains_key(id);
    let present = all.iter().filter(|it| is_present(&it.machine));
    let present: Homes = present.map(|it| (it.name.clone(), it.machine.clone())).collect();
    let empty = lost_and_excluded(work, state, manifest, &all);

    let (mut tried, mut first) = (BTreeSet::new(), None);
    for _ in 0..spare.len().max(1) {
        let Some(mut homes) = homes(manifest, &present, wanted, &spare) else { break };
        for Data { name, machine: lost, .. } in &empty {
            let beside =
                all.iter().filter(|it| it.machine == *lost).find_map(|it| homes.get(&it.name));
            let machine =
                beside.map(String::as_str).or(wanted).or(spare.first().map(String::as_str));
            homes.extend(machine.map(str::to_owned).map(|machine| (name.clone(), machine)));
        }
        let turn = usize::from(spare.len() > 1);
        spare.rotate_left(turn);
        if tried.insert(homes.clone()) {
            match services::obstacle(work, Some(&manifest.services), &homes).await? {
                None => return Ok(homes),
                Some(why) => drop(first.get_or_insert(why)),
            }
        }
    }
    refused(first.unwrap_or_else(|| "no machine can take the data".to_owned()))
}

/// Data stays on its machine if that is `present`. Data that shared a machine in the backup gets one machine again.
fn homes(
    manifest: &Manifest,
    present: &Homes,
    wanted: Option<&str>,
    spare: &[String],
) -> Option<Homes> {
    let saved = || {
        manifest
            .parts
            .iter()
            .flat_map(|part| part.data.keys().map(move |name| (name, &part.machine)))
    };
    let is_any_lost = saved().any(|(name, _)| !present.contains_key(name));
    let (mut homes, mut chosen, mut spare) = (Homes::new(), BTreeMap::new(), spare.iter().cycle());

    for (name, former) in saved() {
        let own = present.get(name).filter(|_| is_any_lost || wanted.is_none());
        let beside = || {
            saved().filter(|(_, other)| *other == former).find_map(|(other, _)| present.get(other))
        };
        let known = own.map(String::as_str).or(wanted).or_else(|| beside().map(String::as_str));
        let machine = known.or_else(|| {
            *chosen.entry(former).or_insert_with(|| spare.next().map(String::as_str))
        })?;
        homes.insert(name.clone(), machine.to_owned());
    }
    for (inner, outer) in &manifest.nested {
        homes.extend(homes.get(outer).cloned().map(|machine| (inner.clone(), machine)));
    }
    Some(homes)
}

/// Gives a machine synced copies of some data, from the first place that has them whole.
async fn fetch(
    work: &Work<'_>,
    manifest: &Manifest,
    (sites, catalog): (&[Site], &Catalog),
    machine: &str,
    names: &Names,
) -> Result<()> {
    let parts = manifest
        .parts
        .iter()
        .flat_map(|part| part.data.iter().map(move |(name, saved)| (name, &part.tree, saved)));
    let parts: Vec<_> = parts.filter(|(name, ..)| names.contains(*name)).collect();

    work.step(format!("Preparing {}", work.label(machine)));
    // In a mount point the new copy is inside the live one, where a container could lead it elsewhere by a link.
    if !work.ask(machine, Step::FindMounts(names.clone())).await?.mounts.is_empty() {
        stop(work, machine, names).await?;
    }

    let room = parts.iter().map(|(name, _, saved)| ((*name).clone(), saved.bytes)).collect();
    let images = services::images(&manifest.services, names);
    for image in work.ask(machine, Step::Prepare { sizes: room, images }).await?.lost_images {
        work.warn(format!("its registry has lost the image {}", sentence(&image)));
    }

    let mut failure = refused("no place has the backup");
    for site in sites {
        let label = catalog.labels([&site.id]);
        work.step(format!("Reading the backup from {label}"));
        let fetched = async {
            let snapshots = site.snapshots().await?;
            let mut own = BTreeMap::new();
            for (name, tree, saved) in &parts {
                let Some(id) = snapshots.get(&***tree) else {
                    return refused("it has lost a snapshot");
                };
                own.insert((*name).clone(), ((*id).to_owned(), (*saved).clone()));
            }
            work.ask(machine, Step::Fetch { from: site.remote.repository.clone(), parts: own })
                .await
        };
        match fetched.await {
            Ok(_) => return work.ask(machine, Step::Settle).await.map(drop),
            Err(error) => {
                work.warn(format!("the backup on {label} cannot be read: {}", error.sentence()));
                failure = refused("no place gives the whole backup, so nothing is changed");
            }
        }
    }
    failure
}

/// Each step can be repeated.
async fn finish(work: &Work<'_>, manifest: &Manifest, handover: &Handover) -> Result<()> {
    if !handover.is_complete {
        insist(work, || services::destroy(work)).await?;
        let names = handover.homes.keys().cloned().collect();
        insist(work, || handover::lock_data(work, &names)).await?;
        for (machine, names) in by_machine(handover) {
            insist(work, || moving::exchange(work, machine, &names)).await?;
        }
        handover::complete(work, handover).await?;
    }
    handover::unlock_data(work).await?;

    for (name, machine) in handover.homes.iter().filter(|(name, _)| handover.copied.contains(*name))
    {
        work.say(format!("{name} is restored on {}", work.label(machine)));
    }
    let began = Instant::now();
    let start = || async {
        let started = async {
            services::deploy(work, manifest).await?;
            services::follow(work, manifest).await
        };
        match started.await {
            Err(error) if !services::is_refusal(&error) || began.elapsed() < LAG_TIMEOUT => {
                Err(error)
            }
            ended => Ok(ended),
        }
    };
    if let Err(error) = insist(work, start).await? {
        return refused(format!(
            "the data is restored, but deploy the stack again: {}",
            error.sentence()
        ));
    }

    let text = format!(
        "is restored to its backup of {}",
        Timestamp::from_secs(manifest.point.time).rfc3339()
    );
    work.say(format!("{} {text}", work.stack));
    work.tell_all(text).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::{Part, Saved};

    #[test]
    fn only_lost_data_gets_another_machine_and_stays_together() {
        let part = |machine: &str, names: &[&str]| Part {
            machine: machine.to_owned(),
            tree: String::new(),
            data: names.iter().map(|&name| (name.to_owned(), Saved::default())).collect(),
        };
        let parts = vec![part("old-1", &["/a", "b"]), part("old-2", &["c"])];
        let manifest = Manifest {
            parts,
            nested: [("/a/in".into(), "/a".into())].into(),
            ..Manifest::default()
        };
        let machines = |present: &[(&str, &str)], wanted| {
            let present = present
                .iter()
                .map(|&(name, machine)| (name.to_owned(), machine.to_owned()))
                .collect();
            homes(&manifest, &present, wanted, &["x".into(), "y".into()])
                .unwrap()
                .into_values()
                .collect::<String>()
        };

        let all = [("/a", "1"), ("b", "1"), ("c", "2")];
        assert_eq!(machines(&all, None), "1112");
        assert_eq!(machines(&all, Some("3")), "3333");
        assert_eq!(machines(&all[2..], Some("3")), "3332");
        assert_eq!(machines(&all[1..], None), "1112");
        assert_eq!(machines(&[], None), "xxxy");
    }

    #[test]
    fn partial_backup_is_taken_only_by_its_time_or_for_want_of_another() {
        let point = |time, missing: &[&str]| Point {
            time,
            missing: missing.iter().map(|&name| name.to_owned()).collect(),
            ..Point::default()
        };
        let points = [point(10, &["db"]), point(20, &[]), point(30, &["db"])];
        let chosen = [None, Some(30), Some(29), Some(15), Some(9)]
            .map(|until| Some(choose(&points, until)?.time));
        assert_eq!(chosen, [Some(20), Some(30), Some(20), Some(10), None]);
    }
}
