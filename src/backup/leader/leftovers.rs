//! The files that restores and moves have put aside. They go after a week if a backup holds them, or when the owner
//! drops them.

use std::collections::BTreeMap;

use crate::error::{Result, refused};
use crate::leader::places;
use crate::leader::schedule::StackState;
use crate::leader::site::Site;
use crate::leader::work::Work;
use crate::manifest::Saved;
use crate::order::{Names, Step};
use fleet_api::wire::backups::{Catalog, Leftover};
use rpc::wire::report::sentence;

/// Seconds after which files that a backup holds are removed.
const KEPT_TIME: u64 = 7 * 24 * 3_600;
/// Most that a catalog takes of one data on one machine. A worker may report anything.
const LISTED_MAX: usize = 20;

/// Records what an exchange has put aside on a machine. `saved_in` is a backup with those files.
pub(super) async fn record(
    work: &Work<'_>,
    machine: &str,
    aside: BTreeMap<String, Saved>,
    saved_in: Option<&str>,
) -> Result<()> {
    if aside.is_empty() {
        return Ok(());
    }
    let now = work.now();
    work.amend(|catalog| {
        for (name, files) in &aside {
            add(catalog, (machine, name), files, now).saved_in = saved_in.map(str::to_owned);
        }
    })
    .await?;

    for Saved { path, .. } in aside.values() {
        work.say(format!("The earlier files are in {} on {}", sentence(path), work.label(machine)));
    }
    Ok(())
}

/// Returns the entry of some files, which is made if they are new.
fn add<'a>(
    catalog: &'a mut Catalog,
    (machine, name): (&str, &str),
    files: &Saved,
    now: u64,
) -> &'a mut Leftover {
    let (all, path) = (&mut catalog.leftovers, sentence(&files.path));
    let index =
        all.iter().position(|it| it.machine == machine && it.path == path).unwrap_or_else(|| {
            let (name, machine) = (name.to_owned(), machine.to_owned());
            all.push(Leftover { name, machine, path, since: now, ..Leftover::default() });
            all.len() - 1
        });
    all[index].bytes = files.bytes;
    &mut all[index]
}

/// Makes the list agree with the disks, and removes those whose time has come.
pub(super) async fn tend(work: &Work<'_>, state: &mut StackState, sites: &[Site]) {
    let mut asked = BTreeMap::<String, Names>::new();
    let live = state.holding.data.values().map(|data| (&data.machine, &data.name));
    for (machine, name) in
        live.chain(state.catalog.leftovers.iter().map(|it| (&it.machine, &it.name)))
    {
        asked.entry(machine.clone()).or_default().insert(name.clone());
    }
    asked.retain(|machine, _| work.is_present(machine));

    work.step("Looking for earlier files");
    for (machine, names) in &asked {
        if let Err(error) = find(work, &mut state.catalog, machine, names).await {
            tracing::info!(stack = work.stack, why = error.sentence(), "earlier files not listed");
        }
    }

    let (catalog, now) = (&mut state.catalog, work.now());
    let sound = places::sound(sites, catalog);
    let is_held = |id: &String, name: &str| {
        let point = catalog.points.iter().find(|point| point.id == *id && point.has(name));
        point.is_some_and(|point| sound.iter().any(|site| point.places.contains(&site.id)))
    };
    let is_due = |it: &&Leftover| {
        now.saturating_sub(it.since) >= KEPT_TIME
            && asked.contains_key(&it.machine)
            && it.saved_in.as_ref().is_some_and(|id| is_held(id, &it.name))
    };
    for leftover in catalog.leftovers.iter().filter(is_due).cloned().collect::<Vec<_>>() {
        if let Err(error) = discard(work, catalog, &leftover).await {
            work.warn(format!("{} stays: {}", leftover.path, error.sentence()));
        }
    }
}

async fn find(work: &Work<'_>, catalog: &mut Catalog, machine: &str, names: &Names) -> Result<()> {
    let mut found = work.ask(machine, Step::FindLeftovers(names.clone())).await?.leftovers;
    found.retain(|name, _| names.contains(name));

    let exists =
        |it: &Leftover| found.values().flatten().any(|files| sentence(&files.path) == it.path);
    catalog.leftovers.retain(|it| it.machine != machine || exists(it));
    for (name, all) in &found {
        for files in all.iter().take(LISTED_MAX) {
            add(catalog, (machine, name), files, work.now());
        }
    }
    Ok(())
}

async fn discard(work: &Work<'_>, catalog: &mut Catalog, leftover: &Leftover) -> Result<()> {
    let Leftover { name, machine, path, .. } = leftover;
    work.step(format!("Removing {path}"));
    work.ask(machine, Step::Discard { name: name.clone(), path: path.clone() }).await?;

    catalog.leftovers.retain(|it| it != leftover);
    let text = format!("{path} is removed from {}", work.label(machine));
    work.tell_all(format!("has earlier files of `{name}` removed: {text}")).await;
    work.say(text);
    Ok(())
}

/// Removes the listed earlier files of some data, and gives up its stranded copies.
pub(super) async fn drop_all(
    work: &Work<'_>,
    state: &mut StackState,
    name: &str,
    machine: Option<&str>,
) -> Result<()> {
    let catalog = &mut state.catalog;
    let (leftovers, stranded) = catalog.set_aside(name, machine);
    catalog.stranded.retain(|copy| !stranded.contains(copy));
    for copy in stranded {
        let label = work.label(&copy.machine);
        work.say(format!(
            "The copy of {name} on {label} is given up; its files stay until you remove them"
        ));
    }

    let mut failures = Vec::new();
    for leftover in leftovers {
        if !work.is_present(&leftover.machine) {
            let label = work.label(&leftover.machine);
            failures.push(format!("{} stays, since {label} is offline", leftover.path));
        } else if let Err(error) = discard(work, catalog, &leftover).await {
            failures.push(error.sentence());
        }
    }

    work.save(state).await?;
    if failures.is_empty() { Ok(()) } else { refused(failures.join("; ")) }
}
