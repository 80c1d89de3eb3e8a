//! The steps of one job on this machine, and what each leaves for the next.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;

use crate::error::{BackupError, Result, refused};
use crate::machine::incoming::{self, Incoming};
use crate::machine::rsync::{Link, Pass};
use crate::machine::saving::Saving;
use crate::machine::tree::{self, Baseline};
use crate::machine::{Context, MOUNTS_MAX, interrupted, leftovers, live, receiving};
use crate::manifest::Saved;
use crate::order::{Names, Outcome, Step};
use crate::place::remote::Repository;
use crate::restic::OnProgress;
use crate::store::now;

#[derive(Debug)]
pub(super) struct Session {
    saving: Saving,
    incoming: Vec<Incoming>,
    /// The data of a move, each with the id of its copy and its state at the last pass.
    sent: BTreeMap<String, (Option<String>, Option<Baseline>)>,
    /// Locks that keep units off the data after that pass.
    locks: Vec<File>,
    /// It is the last to be dropped, so that the next job finds nothing frozen or locked.
    context: Context,
}

impl Session {
    pub(super) fn new(context: Context) -> Self {
        let (saving, sent) = (Saving::default(), BTreeMap::new());
        Self { saving, incoming: Vec::new(), sent, locks: Vec::new(), context }
    }

    pub(super) async fn run(&mut self, step: &Step, progress: OnProgress<'_>) -> Result<Outcome> {
        // Whatever follows, nothing stays frozen.
        if !matches!(step, Step::Capture | Step::SaveFrozen(_)) {
            self.saving.thaw();
        }

        let (context, saving) = (&self.context, &mut self.saving);
        let done = |()| Outcome::default();
        match step {
            Step::Stage(names) => Box::pin(saving.stage(context, names, progress)).await,
            Step::Prime(to) => Box::pin(saving.prime(context, to, progress)).await.map(done),
            Step::Freeze { units, max_pause, is_alone } => {
                Box::pin(saving.freeze(context, units, *max_pause)).await?;
                if *is_alone { Box::pin(saving.capture(context)).await } else { Ok(done(())) }
            }
            Step::Capture => Box::pin(saving.capture(context)).await,
            Step::Save(to) => Box::pin(saving.save(context, to, progress)).await,
            Step::SaveFrozen(to) => Box::pin(saving.save_frozen(context, to, progress)).await,

            Step::Measure(names) => self.measure(names).await,
            Step::FindMounts(names) => {
                let is_mounted = |name: &&String| {
                    live::path_of(name).is_some_and(|path| incoming::is_mount_point(&path))
                };
                let mounts = names.iter().filter(is_mounted).cloned().collect();
                Ok(Outcome { mounts, ..Outcome::default() })
            }
            Step::FindRoom(sizes) => receiving::find_room(context, sizes).await,
            Step::Stop { names, units } => {
                Box::pin(live::until_unused(names, units)).await.map(drop).map(done)
            }
            Step::Prepare { sizes, images } => {
                self.incoming = Box::pin(receiving::prepare(context, sizes)).await?;
                Ok(Outcome { lost_images: receiving::pull(images).await, ..Outcome::default() })
            }
            Step::Fetch { .. } | Step::Receive(_) | Step::Settle if self.incoming.is_empty() => {
                interrupted()
            }
            Step::Fetch { from, parts } => {
                let restic = context.restic(from).await?;
                let fetch = receiving::fetch(context, &restic, &self.incoming, parts, progress);
                Box::pin(fetch).await.map(done)
            }
            Step::Verify { from, parts } => {
                Box::pin(receiving::verify(context, &context.restic(from).await?, parts))
                    .await
                    .map(done)
            }
            Step::Receive(relay) => {
                let directories: Vec<_> =
                    self.incoming.iter().map(|it| (&*it.name, &*it.directory)).collect();
                match Box::pin(self.link(relay).receive(&directories)).await? {}
            }
            Step::Send { names, relay, stopped } => {
                Box::pin(self.send(names, relay, stopped.as_ref(), progress)).await.map(done)
            }
            Step::Settle => {
                let all = self.incoming.clone();
                let settle = move || all.iter().try_for_each(Incoming::settle);
                context.turn.blocking(settle).await.map(done)
            }
            Step::Confirm(names) => {
                let gone = names.iter().filter(|name| Incoming::find(&context.job, name).is_none());
                let skipped = gone.map(|name| (name.clone(), "it is gone".to_owned())).collect();
                Ok(Outcome { skipped, ..Outcome::default() })
            }
            Step::Exchange { names, stopped } => {
                Box::pin(receiving::exchange(context, names, stopped)).await
            }
            Step::Overwrite { from, parts, stopped } => {
                let restic = context.restic(from).await?;
                let overwrite = receiving::overwrite(context, &restic, parts, stopped, progress);
                Box::pin(overwrite).await.map(done)
            }

            Step::Erase { name, stopped } => {
                Box::pin(receiving::erase(context, name, stopped)).await.map(done)
            }
            Step::FindLeftovers(names) => self.find_leftovers(names).await,
            Step::Discard { name, path } => {
                let (live, path) = (live::replaceable(name)?, PathBuf::from(path));
                let discard = move || leftovers::discard(&live, &path, &live::all_paths());
                context.turn.blocking(discard).await.map(done)
            }
        }
    }

    fn link<'a>(&'a self, relay: &'a Repository) -> Link<'a> {
        Link { net: &*self.context.machine.store.net, relay, job: &self.context.job }
    }

    async fn find_leftovers(&self, names: &Names) -> Result<Outcome> {
        let mut outcome = Outcome::default();
        for name in names {
            let Ok(live) = live::replaceable(name) else { continue };
            let found = self.context.turn.blocking(move || leftovers::find(&live)).await?;
            outcome.leftovers.extend((!found.is_empty()).then(|| (name.clone(), found)));
        }
        Ok(outcome)
    }

    async fn measure(&mut self, names: &Names) -> Result<Outcome> {
        let mut outcome = Outcome::default();
        for live in self.context.find(names, &mut outcome).await? {
            self.sent.insert(live.name.clone(), (live.id.clone(), None));
            let own = live.clone();
            let tree = self.context.turn.blocking(move || own.tree()).await?;
            outcome.mounts.extend(live.paths(&tree.mounts).into_iter().take(MOUNTS_MAX));
            outcome.data.insert(live.name, Saved { path: String::new(), bytes: tree.bytes() });
        }
        Ok(outcome)
    }

    async fn send(
        &mut self,
        names: &Names,
        relay: &Repository,
        stopped: Option<&BTreeSet<String>>,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let pass = if stopped.is_some() { Pass::Last } else { Pass::Running };
        if let Some(units) = stopped {
            self.locks = live::until_unused(names, units).await?;
        }

        let mut outcome = Outcome::default();
        let data = self.context.find(names, &mut outcome).await?;
        if let Some((name, why)) = outcome.skipped.pop_first() {
            return refused(format!("`{name}` cannot be moved: {why}"));
        }

        for live in data {
            // Without the last pass, a write through a mapping could be missed.
            let Some((id, last)) = self.sent.remove(&live.name) else { return interrupted() };
            // Under the cluster's lock, fleet does not check this. An unmounted disk would empty the new copy.
            if id.is_some() && id != live.id {
                return refused(format!("`{}` is another copy than before", live.name));
            }
            let own = live.clone();
            let look = move || {
                let noted = if pass == Pass::Running { tree::note(&own.path)? } else { 0 };
                let tree = own.tree()?;
                let touched = last.iter().flat_map(|last| tree.touched(last, now()));
                Ok::<_, BackupError>((touched.cloned().collect::<Vec<_>>(), tree.baseline(noted)))
            };
            let (touched, baseline) = self.context.turn.blocking(look).await?;

            self.link(relay).send(&live, &touched, pass, progress).await?;
            self.sent.insert(live.name, (live.id, Some(baseline)));
        }
        Ok(())
    }
}
