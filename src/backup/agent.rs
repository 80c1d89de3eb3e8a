//! The program of `corebox-backup.service`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::cli::NAME;
use crate::destinations::Members;
use crate::error::{Result, refused};
use crate::images::{registry, upkeep};
use crate::leader;
use crate::leader::Leader;
use crate::machine;
use crate::place::{self, keys};
use crate::store::{Store, tls_file};
use base::cli::daemon;
use base::clock::SystemClock;
use base::exit::Exit;
use base::host::{Host as _, Linux};
use base::tasks::Tasks;
use stacks::cluster::local_fleet;

/// Interval between two looks for the certificates, which a worker gets only when it has joined.
const START_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn serve() -> Exit {
    daemon::start_logging("info");
    daemon::run_on(2, async |stop| {
        let tasks = Tasks::default();
        let ended = stop.run_until_cancelled(Box::pin(work(&tasks))).await;
        tasks.drain(base::limits::STOP_GRACE).await.ok();

        let Some(Err(error)) = ended else { return Exit::Ok };
        daemon::log_failure(NAME, &error);
        Exit::Failure
    })
}

async fn work(tasks: &Tasks) -> Result<!> {
    let id = Linux::default().machine_id();
    let id = id.or_else(|error| refused(format!("cannot read the machine id: {error}")))?;
    let store = loop {
        match Store::local() {
            Ok(store) => break store,
            Err(error) => tracing::debug!(%error, "waiting for the certificates"),
        }
        tokio::time::sleep(START_INTERVAL).await;
    };

    if Path::new(&tls_file(keys::MEMBER_KEYS)).exists() {
        let keeper = place::server::start(store.clone(), id.clone(), tasks).await?;
        tasks.spawn_until_stopped("images", upkeep::run(keeper, local_fleet(), id.clone()));
        let (destinations, clock) = (Arc::new(Members(store.clone())), Arc::new(SystemClock));
        let leader = Leader::new(id.clone(), store.clone(), local_fleet(), destinations, clock);
        tasks.spawn_until_stopped("leader", leader::contend(Arc::new(leader)));
    }
    // Backups go on if a program of the owner has that port.
    if let Err(error) = registry::start(store.clone(), tasks).await {
        tracing::error!(why = error.sentence(), "images of the cluster cannot be pulled here");
    }
    machine::obey(id, store, tasks).await
}
