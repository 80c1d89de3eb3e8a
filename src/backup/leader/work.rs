//! One piece of work on a stack: its job's record, its catalog, and its orders to machines.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::error::{BackupError, Result, refused};
use crate::leader::Leader;
use crate::leader::schedule::{Overview, StackState};
use crate::order::{Answer, BEAT, Order, Outcome, Step};
use crate::store::{Store, new_id};
use base::board::Board;
use fleet_api::client::FleetClient;
use fleet_api::wire::api::Machine;
use fleet_api::wire::backups::{CATALOGS, Catalog, JOBS, Job, JobResult, POLICIES};
use rpc::document;
use rpc::keys::{Expect, Write};
use rpc::wire::backups::{ANSWERS, ORDERS};
use rpc::wire::machines::SHORT_ID_CHARS;
use rpc::wire::report::sentence;
use rpc::wire::settings::Notice;

/// Time for which the result of a job can be read.
const RESULT_TTL: Duration = Duration::from_hours(1);
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Time without a sign of a machine after which its order has failed, and the same while others are frozen for it.
const SILENCE_TIMEOUT: Duration = Duration::from_mins(1);
const PAUSE_SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for an order of a machine that gives signs.
const ORDER_TIMEOUT: Duration = Duration::from_hours(48);

pub(super) struct Work<'a> {
    pub(super) leader: &'a Leader,
    pub(super) store: &'a Store,
    pub(super) fleet: &'a FleetClient,
    pub(super) stack: &'a str,
    /// Id of the job, or of scheduled work.
    pub(super) id: String,
    pub(super) is_job: bool,
    /// Present step, and the part of it that is done in percent.
    pub(super) progress: Mutex<(String, Option<u8>)>,
    pub(super) result: Mutex<JobResult>,
    /// Machines with an order.
    asked: Mutex<BTreeSet<String>>,
    /// Present machines, at the last look.
    pub(super) machines: Mutex<BTreeMap<String, Machine>>,
}

impl<'a> Work<'a> {
    pub(super) fn new(leader: &'a Leader, stack: &'a str, job: Option<String>) -> Self {
        Self {
            leader,
            store: &leader.store,
            fleet: &leader.fleet,
            stack,
            is_job: job.is_some(),
            id: job.unwrap_or_else(new_id),
            progress: Mutex::default(),
            result: Mutex::default(),
            asked: Mutex::default(),
            machines: Mutex::default(),
        }
    }

    /// Removes all orders. The machines then thaw, and release their locks.
    pub(super) async fn withdraw(&self) -> Result<()> {
        let asked = self.asked.lock().clone();
        for directory in [ORDERS, ANSWERS] {
            for machine in &asked {
                self.store.remove(&format!("{directory}/{machine}/{}", self.stack)).await?;
            }
        }
        Ok(())
    }

    /// Changes the job, and returns it as it was. Fails if it is cancelled.
    pub(super) async fn update(&self, change: impl Fn(&mut Job) + Sync) -> Result<Job> {
        let path = format!("{JOBS}/{}", self.stack);
        loop {
            let (text, index) = document::read(&*self.store.keys, &path).await?.unwrap_or_default();
            let before = serde_json::from_str::<Job>(&text)
                .ok()
                .filter(|job| job.id == self.id && !job.has_ended());
            let before = before.ok_or(BackupError::Cancelled)?;

            let mut job = before.clone();
            change(&mut job);
            let write = Write::json(&job).expecting(Expect::Index(index));
            let write = if job.has_ended() { write.with_ttl(RESULT_TTL) } else { write };
            match self.store.keys.put(&path, write).await {
                Err(failure) if failure.is_conflict() => {}
                written => return Ok(written.map(|_| before)?),
            }
        }
    }

    pub(super) fn step(&self, text: impl Into<String>) {
        let text = text.into();
        let (last, _) = std::mem::replace(&mut *self.progress.lock(), (text.clone(), None));
        if last != text {
            tracing::info!(stack = self.stack, step = text, "step has begun");
        }
    }

    pub(super) fn say(&self, line: String) {
        self.result.lock().lines.push(line);
    }

    pub(super) fn warn(&self, line: String) {
        tracing::warn!(stack = self.stack, "{line}");
        self.result.lock().warnings.push(line);
    }

    /// Leaves an event. `text` follows the name of the stack.
    pub(super) async fn tell_all(&self, text: String) {
        self.store.notify(&Notice::new("data", self.stack, text)).await;
    }

    pub(super) async fn warn_all(&self, text: String) {
        self.store
            .notify(&Notice { is_warning: true, ..Notice::new("data", self.stack, text) })
            .await;
    }

    /// Returns the Unix time.
    pub(super) fn now(&self) -> u64 {
        self.leader.now()
    }

    pub(super) async fn state(&self) -> Result<StackState> {
        let mut overview = Overview::read(self.leader).await?;
        let state = overview.take(self.stack, self.now());
        *self.machines.lock() = overview.machines;
        state
    }

    /// Writes the catalog. A stack without data and backups has none.
    pub(super) async fn save(&self, state: &mut StackState) -> Result<()> {
        state.count_missing(self.now());
        let (catalog, path) = (&state.catalog, format!("{CATALOGS}/{}", self.stack));
        let is_unread =
            catalog.is_found && catalog.places.values().any(|it| !it.failure.is_empty());
        if catalog.data.is_empty()
            && catalog.points.is_empty()
            && catalog.leftovers.is_empty()
            && !is_unread
        {
            return self.store.remove(&path).await;
        }
        self.store.write(&path, catalog).await.map(drop)
    }

    /// Changes the stored catalog alone, whatever has become of the stack's services.
    pub(super) async fn amend(&self, change: impl FnOnce(&mut Catalog) + Send) -> Result<()> {
        let path = format!("{CATALOGS}/{}", self.stack);
        let mut catalog = self.store.document(&path).await?.unwrap_or_default();
        change(&mut catalog);
        self.store.write(&path, &catalog).await.map(drop)
    }

    pub(super) fn policy_path(&self) -> String {
        format!("{POLICIES}/{}", self.stack)
    }

    pub(super) fn board(&self, id: &str) -> Board {
        self.machines.lock().get(id).map_or_default(|machine| machine.arch)
    }

    /// Returns `true` if a machine was in fleet at the last look.
    pub(super) fn is_present(&self, id: &str) -> bool {
        self.machines.lock().contains_key(id)
    }

    /// Returns the name of a machine for people.
    pub(super) fn label(&self, id: &str) -> String {
        match self.machines.lock().get(id) {
            Some(machine) if base::host::is_named(&machine.hostname) => sentence(&machine.hostname),
            Some(machine) => sentence(&machine.primary_ip),
            None => format!("{id:.SHORT_ID_CHARS$}"),
        }
    }

    pub(super) fn own_address(&self) -> Result<String> {
        let own =
            self.machines.lock().get(&self.leader.id).map(|machine| machine.primary_ip.clone());
        own.map_or_else(|| refused("the member that leads the backups is not in fleet"), Ok)
    }

    /// Gives a machine an order, and waits for its outcome.
    pub(super) async fn ask(&self, machine: &str, step: Step) -> Result<Outcome> {
        let is_pause = matches!(
            step,
            Step::Capture | Step::SaveFrozen(_) | Step::Freeze { is_alone: false, .. }
        );
        let silence = if is_pause { PAUSE_SILENCE_TIMEOUT } else { SILENCE_TIMEOUT };

        self.asked.lock().insert(machine.to_owned());
        let order = Order { id: new_id(), job: self.id.clone(), step };
        let index = self.store.write(&format!("{ORDERS}/{machine}/{}", self.stack), &order).await?;

        let answer = timeout(ORDER_TIMEOUT, self.answer(machine, &order.id, index, silence)).await;
        let answer = answer.unwrap_or_else(|_| Err("it does not finish".to_owned()));
        answer.or_else(|why| refused(format!("{}: {}", self.label(machine), sentence(&why))))
    }

    async fn answer(
        &self,
        machine: &str,
        id: &str,
        mut after: u64,
        silence: Duration,
    ) -> std::result::Result<Outcome, String> {
        let (keys, path) = (&*self.store.keys, format!("{ANSWERS}/{machine}/{}", self.stack));
        let mut heard_at = Instant::now();
        while heard_at.elapsed() < silence {
            // A watch may fall behind, or hang with its member.
            if let Ok(Err(_)) = timeout(BEAT, keys.watch(&path, after)).await {
                sleep(RETRY_DELAY).await;
            }
            let Ok(Some((text, index))) = document::read(keys, &path).await else { continue };
            if index <= after {
                continue;
            }

            after = index;
            match serde_json::from_str::<Answer>(&text).ok().filter(|answer| answer.id == id) {
                Some(Answer { result: Some(result), .. }) => return result,
                Some(Answer { percent, .. }) => {
                    heard_at = Instant::now();
                    let mut progress = self.progress.lock();
                    progress.1 = percent.or(progress.1);
                }
                None => {}
            }
        }
        Err("it does not answer; see `systemctl status corebox-backup` there".to_owned())
    }
}
