//! The commands of the owner, and the verdict that `status` gives.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use serde_json::Value;
use tokio::time::timeout;

use crate::leader::tests::cluster::{MIB, Versions};
use crate::leader::tests::world::World;
use fleet_api::wire::backups::promise::{self, Facts, Finding};
use fleet_api::wire::backups::{
    Action, CATALOGS, Cause, JOBS, Job, JobPhase, JobResult, Point, ROLL_CALL, Restore, RollCall,
};
use rpc::keys::Keys as _;
use rpc::wire::backups::ORDERS;
use rpc::wire::settings::{SETTINGS, Settings};

pub(super) const STACK: &str = "shop";
pub(super) const DB: &str = "shop_db";
pub(super) const FILES: &str = "shop_files";

/// Timeout for all that has no bound of its own.
pub(super) const GENEROUS: Duration = Duration::from_mins(5);
/// Time in which `status` learns of a fault.
pub(super) const NOTICE_TIME: Duration = Duration::from_secs(15);
/// Timeout for a job. It covers commands of restic that hang.
const JOB_TIMEOUT: Duration = Duration::from_hours(1);

/// Returns the result of a job that must have succeeded.
#[track_caller]
pub(super) fn done(result: JobResult) -> JobResult {
    assert_eq!(result.failure, "", "{result:?}");
    result
}

pub(super) fn restore_of(point: &Point) -> Restore {
    Restore { point: point.id.clone(), ..Restore::default() }
}

impl World {
    /// Returns three members and two workers. The first worker has a database and the second files, with a backup.
    pub(super) async fn shop() -> Self {
        Self::new(3, 2).with_shop("m4", "m5").await
    }

    pub(super) async fn shop_with_bucket() -> Self {
        Self::new(3, 2).with_bucket().with_shop("m4", "m5").await
    }

    pub(super) async fn with_shop(self, database: &str, files: &str) -> Self {
        self.deploy(DB, database, 50 * MIB);
        self.deploy(FILES, files, MIB);
        self.until_kept().await;
        self
    }

    pub(super) fn submit(&self, stack: &str, action: Action) {
        let id = self.cluster().next_number().to_string();
        let (by, progress) = ("the owner".to_owned(), String::new());
        self.put(
            &format!("{JOBS}/{stack}"),
            &Job { id, by, action, phase: JobPhase::Waiting, progress },
        );
    }

    pub(super) fn result(&self, stack: &str) -> Option<JobResult> {
        let job = self.cluster().read::<Job>(&format!("{JOBS}/{stack}"))?;
        if let JobPhase::Ended(result) = job.phase { Some(result) } else { None }
    }

    pub(super) async fn follow(&self, stack: &str) -> JobResult {
        let path = format!("{JOBS}/{stack}");
        let ended = timeout(JOB_TIMEOUT, async {
            loop {
                let index = self.keys.confirm(JOBS).await.unwrap().unwrap();
                if let Some(result) = self.result(stack) {
                    return result;
                }
                self.keys.watch(&path, index).await.ok();
            }
        });
        ended.await.unwrap_or_else(|_| panic!("the job does not end: {}", self.dump()))
    }

    /// Runs a job of the shop to its end.
    pub(super) async fn run(&self, action: impl Into<Action>) -> JobResult {
        self.submit(STACK, action.into());
        self.follow(STACK).await
    }

    /// Makes a backup in a second of its own, and returns it once all its copies are made.
    pub(super) async fn back_up(&self) -> Point {
        self.pass(Duration::from_secs(1)).await;
        done(self.run(Action::Backup(Cause::Command)).await);
        self.until_kept().await;
        self.catalog(STACK).points.pop().unwrap()
    }

    /// Asks for the backup that a restore without a time takes.
    pub(super) async fn find(&self, only: &[&str]) -> JobResult {
        let only = only.iter().map(|&name| name.to_owned()).collect();
        self.run(Action::Find { until: None, is_foreign: false, only, of: None }).await
    }

    /// Returns the true content of a backup.
    pub(super) fn content(&self, point: &Point) -> Versions {
        self.cluster().backups().remove(&point.id).unwrap()
    }

    /// Returns the versions to which data has gone back since the last call.
    pub(super) fn take_returns(&self) -> Versions {
        let mut cluster = self.cluster();
        cluster.tick();
        std::mem::take(&mut cluster.returns)
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        let cluster = self.cluster();
        let settings = cluster.read::<Settings>(SETTINGS).unwrap_or_default();
        let (roll_call, data) = (cluster.read::<RollCall>(ROLL_CALL), cluster.data());
        let present = cluster.machines().into_iter().map(|machine| machine.id).collect();

        let facts = Facts {
            roll_call: roll_call.as_ref(),
            data: &data,
            present: &present,
            stopped: &BTreeSet::new(),
            settings: &settings,
            now: self.now(),
        };
        promise::judge(&cluster.list(CATALOGS), &facts)
    }

    pub(super) async fn until_kept(&self) -> Duration {
        self.until("kept promise", GENEROUS, || self.findings().is_empty()).await
    }

    pub(super) async fn until_running(&self) {
        self.until("running stack", GENEROUS, || self.unrest().is_none()).await;
    }

    /// Waits for a finding that calls the promise broken, in a text with some words.
    pub(super) async fn until_broken(&self, words: &str) -> Finding {
        let find =
            || self.findings().into_iter().find(|it| it.is_broken && it.text.contains(words));
        self.until(&format!("finding with `{words}`"), GENEROUS, || find().is_some()).await;
        find().unwrap()
    }

    /// Returns why the services of a stack that has no work do not all run.
    pub(super) fn unrest(&self) -> Option<String> {
        let mut cluster = self.cluster();
        cluster.tick();

        let frozen = cluster.hosts.values().flat_map(|host| host.frozen.keys());
        let stopped = cluster.services.values().filter(|it| it.runs_on.is_none());
        let mut all: Vec<_> = frozen.map(|unit| format!("{unit} is frozen")).collect();
        all.extend(stopped.map(|service| format!("{} is stopped", service.instance)));
        all.extend(cluster.locks().keys().map(|key| format!("{key} is locked")));
        for id in cluster.hosts.keys() {
            let orders: BTreeMap<_, Value> = cluster.list(&format!("{ORDERS}/{id}"));
            all.extend(orders.values().map(|order| format!("{id} has the order {order}")));
        }
        all.pop()
    }

    /// Describes the state, for the message of a failed test.
    pub(super) fn dump(&self) -> String {
        let mut text = format!("{:#?}\n{:?}", self.findings(), self.unrest());
        for path in [format!("{JOBS}/{STACK}"), format!("{CATALOGS}/{STACK}"), ROLL_CALL.to_owned()]
        {
            write!(text, "\n{path}: {}", self.text(&path).unwrap_or_default()).unwrap();
        }
        write!(text, "\nat {}, with {:?}", self.now(), self.cluster().violations).unwrap();
        text
    }
}
