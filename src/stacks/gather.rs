//! Translates a stack with all that the cluster knows: its secrets, its deployed units and its images.
//!
//! ```text
//!   Survey::of ─▶ the caller builds the images ─▶ Survey::find_images ─▶ Facts
//! ```

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Serialize};

use crate::changes::Successors;
use crate::cluster::{Cluster, by_id};
use crate::compose::{self, Access, Files, Found, Known, Request, Stack};
use crate::error::{Result, StackError};
use crate::guards;
use crate::images::{self, Images};
use crate::isolation;
use crate::members::Member;
use crate::preflight::{Failure, Place, Preflight};
use crate::progress::Report;
use crate::secrets;
use crate::state::{ClusterState, has_route_of};
use fleet_api::wire::stack_api::History;
use fleet_api::wire::stack_record::Origin;

/// The user's files. Each is read once, so a change during a build does not reach half of a deploy.
#[derive(Debug)]
pub struct Sources<F> {
    files: F,
    read: RefCell<BTreeMap<String, Found>>,
}

/// Services outside of the file that a deploy may destroy.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Reach {
    /// `true` for those of the stack that have left the file.
    pub prunes: bool,
    /// `true` for those of other stacks that have its routes.
    pub takes_over: bool,
}

/// A stack and its cluster, before the images are known.
#[derive(Debug)]
pub struct Survey {
    request: Request,
    pub known: Known,
    pub stack: Stack,
    pub state: ClusterState,
    history: History,
    /// `true` if services that have left the file are destroyed.
    prunes: bool,
    /// Time of `--pull`.
    pub pulled_at: Option<String>,
}

/// All that decides about a deploy. Its units are final.
#[derive(Debug)]
pub struct Facts {
    pub stack: Stack,
    pub state: ClusterState,
    /// `true` if services that have left the file are destroyed.
    pub prunes: bool,
    pub history: History,
    /// `false` if its units are those of an earlier release.
    pub(crate) has_files: bool,
    /// Source of the files.
    pub origin: Option<Origin>,
    /// Release to which a rollback returns.
    pub returns_to: Option<u32>,
    /// Secrets that have changed since that release.
    pub(crate) successors: Successors,
    pub(crate) images: Images,
    /// Names of those of its secrets that the cluster has; `None` without its store.
    pub(crate) secrets: Option<BTreeSet<String>>,
}

impl<F: Files> Files for Sources<F> {
    fn look(&self, path: &str) -> io::Result<Found> {
        if let Some(found) = self.read.borrow().get(path) {
            return Ok(found.clone());
        }
        let found = self.files.look(path)?;
        self.read.borrow_mut().insert(path.to_owned(), found.clone());
        Ok(found)
    }

    fn access(&self, path: &str) -> Option<Access> {
        self.files.access(path)
    }
}

impl<F: Files> Sources<F> {
    pub fn new(files: F) -> Self {
        Self { files, read: RefCell::default() }
    }

    /// Returns the name of the stack. Its services may still lack the cluster's variables.
    pub fn name(&self, request: &Request) -> Result<String> {
        let Stack { name, notes, .. } = compose::translate(request, &Known::default(), self);
        if name.is_empty() { Err(StackError::File(notes)) } else { Ok(name) }
    }

    fn translate(&self, request: &Request, known: &Known) -> Result<Stack> {
        let stack = compose::translate(request, known, self);
        if stack.notes.refusals.is_empty() { Ok(stack) } else { Err(StackError::File(stack.notes)) }
    }
}

impl Cluster {
    /// Reads what the cluster has of a stack.
    pub async fn state(&self, stack: &str) -> Result<ClusterState> {
        let data = self.data().await?.into_iter().map(|data| (data.name.clone(), data)).collect();
        let machines = by_id(self.machines().await?);
        Ok(ClusterState {
            members: self.members(stack).await?,
            data,
            machines,
            ..ClusterState::default()
        })
    }

    /// Returns the releases of a stack.
    pub async fn history(&self, stack: &str) -> Result<History> {
        let history = self.fleet.stack_history(stack).await;
        let history = history.map_err(StackError::fleet(format!("Error with stack {stack}")))?;
        history.ok_or(StackError::NoReleases)
    }

    /// Returns the services outside of a stack that have one of its routes.
    async fn holders_of_routes(&self, stack: &Stack, state: &ClusterState) -> Result<Vec<Member>> {
        let others = self.all_members().await?.into_iter().filter(|other| {
            state.members.iter().all(|own| own.name != other.name)
                && other.service.current().is_some()
        });
        Ok(others.filter(|old| stack.services.iter().any(|new| has_route_of(new, old))).collect())
    }
}

impl Survey {
    /// Reads the cluster. The caller has the stack's lock.
    pub async fn of(
        cluster: &Cluster,
        name: &str,
        (sources, request): (&Sources<impl Files>, &Request),
        Reach { prunes, takes_over }: Reach,
        report: &mut impl Report,
    ) -> Result<Self> {
        let stored = cluster.variables(name).await?;
        let request = &Request { stored, ..request.clone() };
        // Without any salt, a long private value would not fit its unit.
        let salt = cluster.vault.as_ref().map(|_| Vec::new());
        let stack = sources.translate(request, &Known { salt, ..Known::default() })?;
        let history = cluster.history(&stack.name).await?;
        cluster.remove_preflights(&stack.name).await?;

        let mut state = cluster.state(&stack.name).await?;
        let mut known =
            Known { deployed: state.files(), scaled: state.scaled(), ..Known::default() };
        secrets::read(cluster, &stack, &mut known, report).await?;
        isolation::choose(cluster, (request, &stack), &state, &mut known).await?;
        guards::choose(cluster, (&stack, &state), &mut known, report).await?;

        // Only a service whose image has changed gets the stamp.
        let mut request = request.clone();
        let pulled_at = request.stamp.take();
        let stack = sources.translate(&request, &known)?;

        if state.switches(&stack) {
            isolation::check_switch(cluster, &stack, &state, prunes).await?;
        }
        if let Some(old) = state.rivals(&stack).next().filter(|_| !prunes) {
            return Err(StackError::Rival(old.name.to_string()));
        }
        if takes_over {
            state.taken = cluster.holders_of_routes(&stack, &state).await?;
        }

        find_directories(cluster, &stack, &mut state).await?;
        Ok(Self { request, known, stack, state, history, prunes, pulled_at })
    }

    /// Finds the images, but those with a `build` that has not been built.
    pub async fn find_images(
        self,
        cluster: &Cluster,
        sources: &Sources<impl Files>,
        report: &mut impl Report,
    ) -> Result<Facts> {
        let Self { request, mut known, stack, state, history, prunes, pulled_at } = self;
        let unbuilt = stack
            .services
            .iter()
            .filter(|service| service.build.is_some() && !known.built.contains_key(&service.key));
        let unbuilt = unbuilt.map(|service| &*service.image).collect();

        let built = sources.translate(&request, &known)?;
        let images = images::find(cluster, (&built, &state), pulled_at, &unbuilt, report).await?;
        known.images = images.facts();

        for service in sources.translate(&request, &known)?.services {
            if let Some(stamp) = images.stamp(&service, &state) {
                known.images.entry(service.key).or_default().stamp = Some(stamp);
            }
        }
        let stack = sources.translate(&request, &known)?;
        let secrets = secrets::existing(cluster, &stack).await?;
        let (origin, returns_to, successors) = Default::default();
        Ok(Facts {
            stack,
            state,
            prunes,
            history,
            has_files: true,
            origin,
            returns_to,
            successors,
            images,
            secrets,
        })
    }
}

/// Asks each machine for the directories of `create_host_path: false`, since none reports a path that it has not had.
async fn find_directories(
    cluster: &Cluster,
    stack: &Stack,
    state: &mut ClusterState,
) -> Result<()> {
    for service in &stack.services {
        let paths = state.unknown_directories(service);
        if paths.is_empty() {
            continue;
        }

        let words = [&["has"], &paths[..]].concat();
        let job = |id: &String| Preflight::new(service, Place::Machine(id.clone()), &words);
        let jobs: Vec<_> = state.machines.keys().map(job).collect();
        let outcomes = cluster.run(&jobs).await?;
        if !outcomes.iter().any(|outcome| matches!(outcome, Err(Failure::Failed(_)))) {
            continue;
        }

        let mut asked = state.machines.values().zip(&outcomes);
        let holder = asked.find(|(machine, outcome)| outcome.is_ok() && !machine.is_worker);
        let holder = holder.map(|(machine, _)| machine.id.clone());
        state.directories.extend(paths.into_iter().map(|path| (path.to_owned(), holder.clone())));
    }
    Ok(())
}
