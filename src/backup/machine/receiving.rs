//! The steps of a restore or a move on the machine that gets the data, and the end of data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Result, refused};
use crate::machine::incoming::Incoming;
use crate::machine::room::{self, Disk, Need};
use crate::machine::tree::{self, Tree};
use crate::machine::{Context, interrupted, leftovers, live, staging};
use crate::manifest::Saved;
use crate::order::{Names, Outcome, Parts};
use crate::program::Program;
use crate::restic::{OnProgress, Restic};
use fleet_api::wire::data;

const DOCKER_TIMEOUT: Duration = Duration::from_mins(10);
/// Words by which Docker says that a registry answers, and lacks an image.
const NO_IMAGE: [&str; 2] = ["manifest unknown", ": not found"];
/// Most earlier files that an exchange measures. The units wait meanwhile.
const MEASURED_MAX: usize = 10_000;

type Sizes = BTreeMap<String, u64>;

async fn docker(words: &[&str]) -> Result<String> {
    Program::new("docker").args(words).within(DOCKER_TIMEOUT).output().await
}

fn needs(sizes: &Sizes) -> Result<Vec<Need>> {
    let mut all = Vec::<Need>::new();
    for (name, bytes) in sizes {
        let live = live::replaceable(name)?;
        if let Some(outer) = all.iter().find(|other| live.starts_with(&other.live)) {
            return refused(format!(
                "`{name}` has files of its own, and here it is inside `{}`; choose another machine, or make it a link first",
                outer.live.display()
            ));
        }
        all.push(Need { name: name.clone(), live, bytes: *bytes });
    }
    Ok(all)
}

/// Changes nothing.
pub(super) async fn find_room(context: &Context, sizes: &Sizes) -> Result<Outcome> {
    let needs = needs(sizes)?;
    let find = move || {
        let mut outcome = Outcome::default();
        for disk in room::disks(&needs)? {
            outcome.cramped.append(&mut disk.cramped()?);
        }
        Ok(outcome)
    };
    context.turn.blocking(find).await
}

/// Makes the directories for new copies beside the live files.
pub(super) async fn prepare(context: &Context, sizes: &Sizes) -> Result<Vec<Incoming>> {
    prepare_if(context, sizes, Disk::check_beside).await
}

/// Makes the directories for new copies, if their disks pass a check.
async fn prepare_if(
    context: &Context,
    sizes: &Sizes,
    check: fn(&Disk) -> Result<()>,
) -> Result<Vec<Incoming>> {
    for name in sizes.keys().filter(|name| data::is_volume(name)) {
        docker(&["volume", "create", name]).await?;
    }

    let (needs, machine) = (needs(sizes)?, context.machine.clone());
    let (stack, job) = (context.stack.clone(), context.job.clone());
    let prepare = move || {
        for earlier in needs.iter().filter_map(|need| Incoming::find(&job, &need.name)) {
            earlier.remove()?;
        }

        // Staging copies give way, but for those that another stack's backup uses now.
        for disk in room::disks(&needs)?.iter().filter(|disk| !disk.has_room()) {
            for copy in staging::on(disk.device)? {
                let turn = machine.free_turn(&copy.stack);
                if turn.is_some() || copy.stack == stack {
                    copy.remove()?;
                }
            }
        }
        room::disks(&needs)?.iter().try_for_each(check)?;

        needs.into_iter().map(|it| Incoming::prepare(it.live, (&stack, &job), &it.name)).collect()
    };
    context.turn.blocking(prepare).await
}

/// Pulls images in advance. Returns those that their registries have lost.
pub(super) async fn pull(images: &BTreeSet<String>) -> Vec<String> {
    let mut lost = Vec::new();
    for image in images {
        // Its unit pulls it otherwise, also with a login.
        if docker(&["image", "inspect", "--format=.", "--", image]).await.is_err()
            && let Err(error) = docker(&["pull", "--quiet", "--", image]).await
        {
            tracing::info!(image, why = error.sentence(), "image not pulled in advance");
            lost.extend(error.mentions(&NO_IMAGE).then(|| image.clone()));
        }
    }
    lost
}

pub(super) async fn fetch(
    context: &Context,
    from: &Restic,
    copies: &[Incoming],
    parts: &Parts,
    progress: OnProgress<'_>,
) -> Result<()> {
    for copy in copies {
        let Some((snapshot, saved)) = parts.get(&copy.name) else { return interrupted() };

        let own = copy.clone();
        context.turn.blocking(move || own.clear()).await?;
        from.restore((snapshot, &saved.path), &copy.directory, progress).await?;
    }
    Ok(())
}

/// Fails unless the files are sound, and are sure to fit in the place of the live ones, which are erased first.
pub(super) async fn verify(context: &Context, from: &Restic, parts: &Parts) -> Result<()> {
    let mut sizes = Sizes::new();
    for (name, (snapshot, saved)) in parts {
        let bytes = from.restored_bytes((snapshot, &saved.path)).await?;
        sizes.insert(name.clone(), bytes.max(saved.bytes));
    }
    let needs = needs(&sizes)?;
    context
        .turn
        .blocking(move || room::disks(&needs)?.iter().try_for_each(|disk| disk.cramped().map(drop)))
        .await?;

    for (snapshot, saved) in parts.values() {
        from.verify((snapshot, &saved.path)).await?;
    }
    Ok(())
}

/// The outcome has the places of the earlier files. Their size is 0 if they are too many to measure now.
pub(super) async fn exchange(
    context: &Context,
    names: &Names,
    stopped: &BTreeSet<String>,
) -> Result<Outcome> {
    let locks = live::until_unused(names, stopped).await?;
    let (job, names) = (context.job.clone(), names.clone());

    let exchange = move || {
        let _locks = locks;
        let mut outcome = Outcome::default();
        for name in names {
            let Some(incoming) = Incoming::find(&job, &name) else {
                return refused(format!("the new copy of `{name}` is gone"));
            };
            incoming.exchange()?;

            if incoming.aside.exists() {
                let bytes = Tree::bytes_at(&incoming.aside, MEASURED_MAX).unwrap_or(0);
                let path = incoming.aside.display().to_string();
                outcome.data.insert(name, Saved { path, bytes });
            }
        }
        Ok(outcome)
    };
    context.turn.blocking(exchange).await
}

/// Removes some data, its earlier files, and the staging copies of its stack.
pub(super) async fn erase(context: &Context, name: &str, stopped: &BTreeSet<String>) -> Result<()> {
    let locks = live::until_unused(&[name.to_owned()].into(), stopped).await?;

    // The files of a volume with driver options are elsewhere, and stay.
    let (live, stack) = (live::replaceable(name).ok(), context.stack.clone());
    let remove = move || {
        let _locks = locks;
        staging::remove_all(&stack)?;
        let Some(live) = live else { return Ok(()) };
        leftovers::paths(&live)?.iter().chain([&live]).try_for_each(|path| tree::remove(path))
    };
    context.turn.blocking(remove).await?;

    if data::is_volume(name) {
        docker(&["volume", "rm", "--force", "--", name]).await?;
    }
    Ok(())
}

/// Erases the live files, and puts those of snapshots in their place. Each attempt begins anew.
pub(super) async fn overwrite(
    context: &Context,
    from: &Restic,
    parts: &Parts,
    stopped: &BTreeSet<String>,
    progress: OnProgress<'_>,
) -> Result<()> {
    let names = parts.keys().cloned().collect();
    let locks = Arc::new(live::until_unused(&names, stopped).await?);

    let snapshots = from.trees().await?;
    if parts.values().any(|(id, _)| !snapshots.contains_key(id)) {
        return refused("the destination has lost a snapshot");
    }
    let sizes = parts.iter().map(|(name, (_, saved))| (name.clone(), saved.bytes)).collect();
    let copies = prepare_if(context, &sizes, Disk::check_in_place).await?;

    // Work on files goes on after a cancellation, and must keep the locks.
    let on_each = |work: fn(&Incoming) -> Result<()>| {
        let (copies, locks) = (copies.clone(), locks.clone());
        context.turn.blocking(move || {
            let _locks = locks;
            copies.iter().try_for_each(work)
        })
    };
    on_each(Incoming::erase_live).await?;
    fetch(context, from, &copies, parts, progress).await?;
    on_each(Incoming::replace_erased).await
}
