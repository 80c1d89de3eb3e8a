//! The steps of a backup on the data's machine.
//!
//! ```text
//!   stage ─┬─▶ freeze ─▶ capture, thaw ─▶ save           with staging copies
//!          └─▶ prime ─▶ freeze ─▶ save frozen, thaw      if one of them has no room
//! ```

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::timeout_at;

use crate::error::{BackupError, Result, refused};
use crate::machine::direct::{Primed, Taken};
use crate::machine::freeze::Frozen;
use crate::machine::live::Live;
use crate::machine::staging::{self, Staging};
use crate::machine::{Context, MOUNTS_MAX, interrupted};
use crate::manifest::Saved;
use crate::order::{Names, Outcome};
use crate::place::remote::Repository;
use crate::restic::OnProgress;

#[derive(Debug, Default)]
pub(super) struct Saving {
    state: State,
    frozen: Option<Frozen>,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Idle,
    Staged(Vec<Staging>),
    /// Staging copies that are one point in time.
    Captured(Vec<Saved>),
    /// Data that is read in place, with the reason.
    Cramped {
        data: Vec<Live>,
        why: String,
        primed: Option<Box<Primed>>,
    },
}

impl Saving {
    pub(super) fn thaw(&mut self) {
        self.frozen = None;
    }

    pub(super) async fn stage(
        &mut self,
        context: &Context,
        names: &Names,
        progress: OnProgress<'_>,
    ) -> Result<Outcome> {
        self.state = State::Idle;
        let mut outcome = Outcome::default();
        let data = context.find(names, &mut outcome).await?;

        let mut staged = Vec::new();
        for live in data.clone() {
            let name = live.name.clone();
            match Staging::begin(&context.stack, live, &context.turn, progress).await {
                Err(BackupError::NoRoom(why)) => {
                    let stack = context.stack.clone();
                    context.turn.blocking(move || staging::remove_all(&stack)).await?;
                    outcome.cramped.insert(name, why.clone());
                    self.state = State::Cramped { data, why, primed: None };
                    return Ok(outcome);
                }
                staging => staged.push(staging?),
            }
        }
        self.state = State::Staged(staged);
        Ok(outcome)
    }

    pub(super) async fn prime(
        &mut self,
        context: &Context,
        to: &Repository,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let State::Cramped { data, primed, .. } = &mut self.state else { return interrupted() };
        *primed = None;

        let (restic, owner) = (context.restic(to).await?, (&*context.machine.id, &*context.stack));
        let read = Primed::read(restic, owner, data, &context.turn, progress).await?;
        *primed = Some(Box::new(read));
        Ok(())
    }

    pub(super) async fn freeze(
        &mut self,
        context: &Context,
        units: &BTreeSet<String>,
        max_pause: u64,
    ) -> Result<()> {
        let data = match &self.state {
            State::Staged(all) => all.iter().map(|staging| staging.live.clone()).collect(),
            State::Cramped { data, primed: Some(_), .. } => data.clone(),
            // A leader of 0.3.0 knows only staging copies.
            State::Cramped { why, .. } => return Err(BackupError::NoRoom(why.clone())),
            State::Idle | State::Captured(_) => return interrupted(),
        };
        self.frozen = Some(Frozen::freeze(&context.stack, &data, units, max_pause).await?);
        Ok(())
    }

    pub(super) async fn capture(&mut self, context: &Context) -> Result<Outcome> {
        let (frozen, staged) = match (self.frozen.take(), std::mem::take(&mut self.state)) {
            (Some(frozen), State::Staged(staged)) => (frozen, staged),
            (_, State::Cramped { why, .. }) => return Err(BackupError::NoRoom(why)),
            _ => return interrupted(),
        };

        let passes =
            staged.into_iter().map(|it| it.pass(Some(frozen.limit), &context.turn, &|_| {}));
        let Ok(staged) = timeout_at(frozen.limit, try_join_all(passes)).await else {
            return refused("copying the last changes takes longer than `max-pause`");
        };
        let staged = staged?;

        let mut outcome = after(frozen.thaw().await?);
        for staging in &staged {
            confirm(context, &staging.live).await?;
            outcome.data.insert(staging.live.name.clone(), staging.keep(&context.turn).await?);
            outcome.mounts.extend(staging.live.paths(&staging.mounts));
        }
        outcome.mounts.truncate(MOUNTS_MAX);
        self.state = State::Captured(outcome.data.values().cloned().collect());
        Ok(outcome)
    }

    pub(super) async fn save(
        &self,
        context: &Context,
        to: &Repository,
        progress: OnProgress<'_>,
    ) -> Result<Outcome> {
        let State::Captured(captured) = &self.state else { return interrupted() };
        let paths: Vec<_> = captured.iter().map(|saved| Path::new(&saved.path)).collect();

        let snapshot =
            context.restic(to).await?.backup(&context.machine.id, &paths, progress).await?;
        Ok(Outcome { snapshot, ..Outcome::default() })
    }

    pub(super) async fn save_frozen(
        &mut self,
        context: &Context,
        to: &Repository,
        progress: OnProgress<'_>,
    ) -> Result<Outcome> {
        let (Some(frozen), State::Cramped { primed: Some(primed), .. }) =
            (self.frozen.take(), &self.state)
        else {
            return interrupted();
        };
        if primed.restic().repository() != to {
            return refused("the data was read into another destination before the pause");
        }

        let Ok(taken) = timeout_at(frozen.limit, primed.take(&context.turn, progress)).await else {
            return refused(
                "without room for a copy, the last changes are saved during the pause, and that takes too long; \
                 allow a longer one with `max-pause` of `x-backup`",
            );
        };
        let Taken { snapshot, data } = taken?;

        let mut outcome = after(frozen.thaw().await?);
        for (live, saved, tree) in data {
            confirm(context, &live).await?;
            outcome.mounts.extend(live.paths(&tree.mounts));
            outcome.data.insert(live.name, saved);
        }
        outcome.mounts.truncate(MOUNTS_MAX);

        if let Err(error) = primed.keep(&snapshot, &context.turn).await {
            tracing::warn!(why = error.sentence(), "the next backup will read more");
        }
        Ok(Outcome { snapshot, ..outcome })
    }
}

fn after(pause: Duration) -> Outcome {
    Outcome { pause_ms: pause.as_millis().try_into().unwrap_or(u64::MAX), ..Outcome::default() }
}

/// Fails if an import or an unmount has come between the passes.
async fn confirm(context: &Context, live: &Live) -> Result<()> {
    let name = live.name.clone();
    context.turn.blocking(move || Live::find(&name)).await?.map(drop).or_else(refused)
}
