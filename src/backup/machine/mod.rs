//! Carries out the leader's orders on one machine.
//!
//! ```text
//!   orders ─▶ session ─┬─▶ saving ─▶ staging, rsync, or direct; freeze; restic      a backup
//!                      ├─▶ receiving ─▶ room; incoming; restic, or rsync's daemon   the new machine of a restore or a move
//!                      ├─▶ tree, rsync ─▶ relay                                     the old machine of a move
//!                      └─▶ leftovers                                                the earlier files
//!   janitor: removes the copies that no job needs
//! ```
//! No order is carried out twice. After a restart of the daemon, one that it had begun fails.
//!
//! **Not here:** any decision about the order of steps (`leader`).

mod content;
mod direct;
mod freeze;
mod incoming;
mod leftovers;
mod live;
mod receiving;
mod room;
mod rsync;
mod saving;
mod session;
mod staging;
mod tree;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::sleep;

use crate::error::{BackupError, Result, refused};
use crate::machine::live::Live;
use crate::machine::session::Session;
use crate::order::{Answer, BEAT, Names, Order, Outcome};
use crate::place::remote::{Remote, Repository};
use crate::restic::Restic;
use crate::store::{Store, by_stack};
use base::durable_file::{self, Attributes};
use base::tasks::{Tasks, blocking};
use fleet_api::wire::backups::{JOBS, Job};
use rpc::keys::KeysFailure;
use rpc::mirror::{self, Values};
use rpc::wire::backups::{ANSWERS, ORDERS};

/// Directory of the daemon's records.
const STATE: &str = "/var/lib/corebox/backup-agent";

/// Time without an order after which the store is checked.
const SILENCE: Duration = Duration::from_secs(30);
/// Most mount points in an answer.
const MOUNTS_MAX: usize = 5;
const RETRY_DELAY: Duration = Duration::from_millis(500);
const JANITOR_INTERVAL: Duration = Duration::from_secs(20);

#[derive(Debug)]
struct Machine {
    id: String,
    store: Store,
    turns: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

/// The right to work on the copies of one stack. Work on files keeps it to its end, also after its job is cancelled.
#[derive(Debug, Clone)]
struct Turn(Arc<OwnedMutexGuard<()>>);

impl Turn {
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let held = self.0.clone();
        blocking(move || (work(), drop(held)).0).await
    }
}

/// All that the steps of one job have in common.
#[derive(Debug)]
struct Context {
    machine: Arc<Machine>,
    stack: String,
    job: String,
    turn: Turn,
}

impl Context {
    async fn restic(&self, repository: &Repository) -> Result<Restic> {
        Restic::open(&Remote::new(&self.machine.store, repository.clone())).await
    }

    /// Finds some data. That which is never saved, or is a part of the other, goes into the outcome.
    async fn find(&self, names: &Names, outcome: &mut Outcome) -> Result<Vec<Live>> {
        let mut found = Vec::<Live>::new();
        for name in names {
            let own = name.clone();
            match self.turn.blocking(move || Live::find(&own)).await? {
                // A directory sorts before those in it.
                Ok(live) => match found.iter().find(|outer| outer.contains(&live)) {
                    Some(outer) => drop(outcome.nested.insert(live.name, outer.name.clone())),
                    None => found.push(live),
                },
                Err(why) => drop(outcome.skipped.insert(name.clone(), why.to_owned())),
            }
        }
        Ok(found)
    }
}

/// Fails a step that lacks the state of an earlier one.
fn interrupted<T>() -> Result<T> {
    refused("its daemon has restarted")
}

pub(crate) async fn obey(id: String, store: Store, tasks: &Tasks) -> ! {
    let directory = format!("{ORDERS}/{id}");
    let mut changes = mirror::follow_closely(store.keys.clone(), &directory, SILENCE, tasks);
    let machine = Arc::new(Machine { id, store, turns: Mutex::default() });
    tasks.spawn_until_stopped("janitor", machine.clone().tidy());

    let mut values = Values::default();
    let mut sessions = BTreeMap::<String, watch::Sender<Order>>::new();
    while let Some(change) = changes.recv().await {
        values.apply(change);
        let orders = by_stack::<Order>(&values);

        sessions.retain(|stack, own| {
            orders.get(&**stack).is_some_and(|new| new.job == own.borrow().job)
        });
        for (stack, order) in orders {
            if let Some(own) = sessions.get(stack) {
                own.send_if_modified(|last| std::mem::replace(last, order.clone()) != order);
                continue;
            }
            let (sender, receiver) = watch::channel(order);
            tasks.spawn_until_stopped("session", machine.clone().serve(stack.to_owned(), receiver));
            sessions.insert(stack.to_owned(), sender);
        }
    }
    std::future::pending().await
}

impl Machine {
    fn turn(&self, stack: &str) -> Arc<tokio::sync::Mutex<()>> {
        self.turns.lock().entry(stack.to_owned()).or_default().clone()
    }

    /// Returns `None` while a job works on the stack.
    fn free_turn(&self, stack: &str) -> Option<Turn> {
        self.turn(stack).try_lock_owned().ok().map(Arc::new).map(Turn)
    }

    /// Carries out the orders of one job, until there is none.
    async fn serve(self: Arc<Self>, stack: String, mut orders: watch::Receiver<Order>) {
        let mut session = None;
        loop {
            let order = orders.borrow_and_update().clone();
            let work = async {
                Box::pin(self.answer(&stack, &order, &mut session)).await;
                std::future::pending::<!>().await
            };
            tokio::select! {
                biased;
                next = orders.changed() => if next.is_err() { return },
                never = work => match never {},
            }
        }
    }

    async fn answer(self: &Arc<Self>, stack: &str, order: &Order, session: &mut Option<Session>) {
        let path = format!("{ANSWERS}/{}/{stack}", self.id);
        let mut answer = Answer { id: order.id.clone(), ..Answer::default() };

        // Only the first step of this daemon can be one that an earlier daemon has begun.
        let earlier = if session.is_some() { None } else { self.begin(&path, &answer).await };
        let result = match earlier {
            Some(Answer { result: Some(_), .. }) => return,
            Some(_) => interrupted(),
            None => self.work(stack, order, session, &path).await,
        };

        if let Err(error) = &result {
            tracing::warn!(stack, why = base::exit::chain(error), "order failed");
        }
        answer.result = Some(result.map_err(|error| error.sentence()));
        while let Err(error) = self.store.write(&path, &answer).await {
            if matches!(error, BackupError::Store(KeysFailure::Refused(_))) {
                answer.result = Some(Err(error.sentence()));
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Records that an order has begun. Returns an earlier answer to it.
    async fn begin(&self, path: &str, answer: &Answer) -> Option<Answer> {
        let earlier = loop {
            match self.store.read::<Answer>(path).await {
                Ok(found) => break found.filter(|found| found.id == answer.id),
                Err(_) => sleep(RETRY_DELAY).await,
            }
        };
        while earlier.is_none() && self.store.write(path, answer).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
        earlier
    }

    async fn work(
        self: &Arc<Self>,
        stack: &str,
        order: &Order,
        session: &mut Option<Session>,
        path: &str,
    ) -> Result<Outcome> {
        let percent = Mutex::new(None);
        let work = async {
            let session = if let Some(session) = session {
                session
            } else {
                let turn = Turn(Arc::new(self.turn(stack).lock_owned().await));
                let (machine, stack, job) = (self.clone(), stack.to_owned(), order.job.clone());
                session.insert(Session::new(Context { machine, stack, job, turn }))
            };
            session.run(&order.step, &|done| *percent.lock() = Some(done)).await
        };
        let beats = async {
            let mut answer = Answer { id: order.id.clone(), ..Answer::default() };
            loop {
                sleep(BEAT).await;
                (answer.beat, answer.percent) = (answer.beat + 1, *percent.lock());
                // It must not arrive after the result, in place of that.
                self.renew(path, &answer).await.ok();
            }
        };

        tokio::select! {
            biased;
            result = Box::pin(work) => result,
            never = beats => never,
        }
    }

    /// Writes an answer without a result, unless the key changes meanwhile.
    async fn renew(&self, path: &str, answer: &Answer) -> Result<()> {
        let found = rpc::document::read(&*self.store.keys, path).await?;
        let index = found.map_or(rpc::document::ABSENT, |(_, index)| index);
        rpc::document::swap(&*self.store.keys, path, answer, index).await?;
        Ok(())
    }

    async fn tidy(self: Arc<Self>) {
        loop {
            if let Err(error) = self.tidy_once().await {
                tracing::warn!(why = base::exit::chain(&error), "old copies not removed");
            }
            sleep(JANITOR_INTERVAL).await;
        }
    }

    async fn tidy_once(&self) -> Result<()> {
        for record in blocking(staging::dispensable).await? {
            if let Some(turn) = self.free_turn(&record.stack) {
                turn.blocking(move || record.remove()).await?;
            }
        }
        for record in blocking(incoming::all).await? {
            let Some(turn) = self.free_turn(&record.stack) else { continue };
            let job = self.store.document::<Job>(&format!("{JOBS}/{}", record.stack)).await?;
            if job.is_none_or(|job| job.id != record.job || job.has_ended()) {
                turn.blocking(move || record.remove()).await?;
            }
        }
        Ok(())
    }
}

/// Reads the records in one of the daemon's directories. A damaged one counts as none.
fn records<T: serde::de::DeserializeOwned>(directory: &str) -> Result<Vec<T>> {
    let mut files = base::directory::list(&Path::new(STATE).join(directory))?;
    // The others are being written.
    files.retain(|file| file.extension().is_none());
    Ok(files.iter().filter_map(|file| record(file)).collect())
}

fn record<T: serde::de::DeserializeOwned>(file: &Path) -> Option<T> {
    serde_json::from_slice(&std::fs::read(file).ok()?).ok()
}

fn write_record(file: &Path, record: &impl serde::Serialize) -> Result<()> {
    let text =
        serde_json::to_vec(record).or_else(|_| refused("the path of the data is not UTF-8"))?;
    Ok(durable_file::replace(file, &text, Attributes::mode(0o600))?)
}
