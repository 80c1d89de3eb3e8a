//! A machine that obeys the leader's orders, on the files of the [`Cluster`].

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::error::{Result, refused};
use crate::leader::tests::cluster::{Cluster, Files, Host, Incoming};
use crate::leader::tests::daemon::Daemon;
use crate::leader::tests::shelves::{Access, Snapshot, bytes, time_for};
use crate::manifest::Saved;
use crate::order::{Answer, BEAT, Names, Order, Outcome, Parts, Step};
use crate::place::remote::Repository;
use rpc::keys::{Keys as _, Write};
use rpc::mirror::{self, Values};
use rpc::wire::backups::{ANSWERS, ORDERS};

/// Time of a step without data.
const STEP_TIME: Duration = Duration::from_millis(20);
/// Time for which a step waits until units have stopped.
const STOP_TIMEOUT: Duration = Duration::from_mins(1);

/// The steps of one job. Its end thaws all that it has frozen.
struct Session {
    daemon: Arc<Daemon>,
    stack: String,
    job: String,
    staged: Names,
    /// Data without room for a staging copy, and `true` once that has been read while in use.
    cramped: Names,
    is_primed: bool,
    frozen: BTreeSet<String>,
    captured: Snapshot,
}

pub(super) async fn obey(daemon: Arc<Daemon>) {
    let directory = format!("{ORDERS}/{}", daemon.id);
    let mut changes = mirror::follow(daemon.keys.clone(), &directory, &daemon.tasks);
    let mut values = Values::default();
    let mut sessions = BTreeMap::<String, watch::Sender<Order>>::new();

    while let Some(change) = changes.recv().await {
        values.apply(change);
        let parse = |(path, text): (&String, &String)| {
            (path[directory.len() + 1..].to_owned(), serde_json::from_str(text).unwrap())
        };
        let orders: BTreeMap<String, Order> = values.by_path.iter().map(parse).collect();

        sessions.retain(|it, own| orders.get(it).is_some_and(|new| new.job == own.borrow().job));
        for (stack, order) in orders {
            if let Some(own) = sessions.get(&stack) {
                own.send_if_modified(|last| std::mem::replace(last, order.clone()) != order);
                continue;
            }
            let session = Session::new(daemon.clone(), &stack, &order.job);
            let (sender, receiver) = watch::channel(order);
            daemon.tasks.spawn_until_stopped("session", session.serve(receiver));
            sessions.insert(stack, sender);
        }
    }
}

fn interrupted<T>() -> Result<T> {
    refused("its daemon has restarted")
}

fn saved(snapshot: &Snapshot) -> BTreeMap<String, Saved> {
    let entry =
        |name: &String, files: &Files| Saved { path: format!("/{name}"), bytes: files.bytes };
    snapshot.iter().map(|(name, files)| (name.clone(), entry(name, files))).collect()
}

fn no_room(name: &str) -> String {
    format!("there is no room for `{name}`")
}

impl Session {
    fn new(daemon: Arc<Daemon>, stack: &str, job: &str) -> Self {
        Self {
            daemon,
            stack: stack.to_owned(),
            job: job.to_owned(),
            staged: Names::new(),
            cramped: Names::new(),
            is_primed: false,
            frozen: BTreeSet::new(),
            captured: Snapshot::new(),
        }
    }

    async fn serve(mut self, mut orders: watch::Receiver<Order>) {
        loop {
            let order = orders.borrow_and_update().clone();
            let work = async {
                Box::pin(self.answer(&order)).await;
                pending::<()>().await;
            };
            tokio::select! {
                biased;
                next = orders.changed() => if next.is_err() { return },
                () = work => {}
            }
        }
    }

    async fn answer(&mut self, order: &Order) {
        let (daemon, path) =
            (self.daemon.clone(), format!("{ANSWERS}/{}/{}", self.daemon.id, self.stack));
        let mut answer = Answer { id: order.id.clone(), ..Answer::default() };
        let earlier = daemon.cluster.lock().read::<Answer>(&path).filter(|it| it.id == order.id);

        let mut work = Box::pin(async {
            if earlier.is_some() { interrupted() } else { self.run(&order.step).await }
        });
        while answer.result.is_none() {
            answer.beat += 1;
            let result = timeout(BEAT, &mut work).await.ok();
            answer.result = result.map(|result| result.map_err(|error| error.sentence()));

            daemon.cluster.lock().tick();
            daemon.keys.put(&path, Write::json(&answer)).await.unwrap();
        }
    }

    async fn run(&mut self, step: &Step) -> Result<Outcome> {
        if !matches!(step, Step::Capture | Step::SaveFrozen(_)) {
            self.thaw();
        }
        sleep(STEP_TIME).await;

        let mut outcome = Outcome::default();
        match step {
            Step::Stage(names) => outcome.cramped = self.stage(names)?,
            Step::Freeze { units, max_pause, is_alone } => {
                self.freeze(units, *max_pause)?;
                if *is_alone {
                    outcome.data = self.capture()?;
                }
            }
            Step::Capture => outcome.data = self.capture()?,
            Step::Save(_) if self.captured.is_empty() => return interrupted(),
            Step::Save(to) => outcome.snapshot = self.upload(to, self.captured.clone()).await?,
            Step::Prime(to) => {
                self.upload(to, self.read(&self.staged)?).await?;
                self.is_primed = true;
            }
            Step::SaveFrozen(to) => return self.save_frozen(to).await,

            Step::Measure(names) => outcome.data = saved(&self.read(names)?),
            Step::FindMounts(_) => {}
            Step::FindRoom(sizes) => outcome.cramped = self.find_room(sizes)?,
            Step::Stop { names, .. } => self.until_unused(names).await?,
            Step::Prepare { sizes, .. } => self.prepare(sizes)?,
            Step::Fetch { from, parts } => {
                let snapshot = self.download(from, parts).await?;
                self.fill(&self.daemon.id, &snapshot)?;
            }
            Step::Verify { from, parts } => {
                let snapshot = self.download(from, parts).await?;
                self.daemon.cluster.lock().verified.extend(snapshot.values().map(|it| it.version));
            }
            Step::Receive(_) => {
                let (job, id) = (self.job.clone(), self.daemon.id.clone());
                self.daemon.cluster.lock().receivers.insert(job, id);
                pending::<()>().await;
            }
            Step::Send { names, stopped, .. } => self.send(names, stopped.is_some()).await?,
            Step::Settle => self.settle()?,
            Step::Confirm(names) => outcome.skipped = self.gone(names),
            Step::Exchange { names, .. } => outcome.data = self.exchange(names).await?,
            Step::Overwrite { from, parts, .. } => self.overwrite(from, parts).await?,

            Step::FindLeftovers(names) => outcome.leftovers = self.leftovers(names),
            Step::Erase { name, .. } => {
                self.until_unused(&[name.clone()].into()).await?;
                self.host(|host| host.live.remove(name));
            }
            Step::Discard { path, .. } => drop(self.host(|host| host.leftovers.remove(path))),
        }
        Ok(outcome)
    }

    fn host<T>(&self, work: impl FnOnce(&mut Host) -> T) -> T {
        work(self.daemon.cluster.lock().host(&self.daemon.id))
    }

    fn key(&self, name: &str) -> (String, String) {
        (self.job.clone(), name.to_owned())
    }

    fn read(&self, names: &Names) -> Result<Snapshot> {
        let cluster = self.daemon.cluster.lock();
        let read = |name: &String| match cluster.copy_of(&self.daemon.id, name) {
            Some(files) => Ok((name.clone(), files)),
            None => refused(format!("`{name}` is missing")),
        };
        names.iter().map(read).collect()
    }

    fn stage(&mut self, names: &Names) -> Result<BTreeMap<String, String>> {
        let fits = bytes(&self.read(names)?) <= self.host(|host| host.free_bytes());
        self.staged.clone_from(names);
        self.cramped = if fits { Names::new() } else { names.clone() };
        self.captured.clear();
        Ok(self.cramped.iter().map(|name| (name.clone(), no_room(name))).collect())
    }

    fn freeze(&mut self, units: &BTreeSet<String>, max_pause: u64) -> Result<()> {
        if self.staged.is_empty() {
            return interrupted();
        }
        let until = Instant::now() + Duration::from_secs(max_pause);
        self.host(|host| host.frozen.extend(units.iter().map(|unit| (unit.clone(), until))));
        self.frozen.clone_from(units);
        Ok(())
    }

    /// Returns `false` if a unit has thawed by itself before.
    fn thaw(&mut self) -> bool {
        let units = std::mem::take(&mut self.frozen);
        self.host(|host| {
            let has_held = units.iter().all(|unit| host.is_frozen(unit));
            host.frozen.retain(|unit, _| !units.contains(unit));
            has_held
        })
    }

    fn capture(&mut self) -> Result<BTreeMap<String, Saved>> {
        let snapshot = self.read(&self.staged)?;
        if !self.thaw() || snapshot.is_empty() || !self.cramped.is_empty() {
            return interrupted();
        }
        self.captured = snapshot;
        Ok(saved(&self.captured))
    }

    async fn save_frozen(&mut self, to: &Repository) -> Result<Outcome> {
        let snapshot = self.read(&self.staged)?;
        self.daemon.reach(&to.host, to.kind, Access::Upload).await?;
        if !self.is_primed {
            sleep(time_for(bytes(&snapshot))).await;
        }
        if !self.thaw() {
            return refused("it takes longer than `max-pause`");
        }

        let data = saved(&snapshot);
        let snapshot = self.daemon.cluster.lock().upload(to, snapshot)?;
        Ok(Outcome { data, snapshot, ..Outcome::default() })
    }

    async fn upload(&self, to: &Repository, snapshot: Snapshot) -> Result<String> {
        self.daemon.reach(&to.host, to.kind, Access::Upload).await?;
        sleep(time_for(bytes(&snapshot))).await;
        self.daemon.cluster.lock().upload(to, snapshot)
    }

    async fn download(&self, from: &Repository, parts: &Parts) -> Result<Snapshot> {
        self.daemon.reach(&from.host, from.kind, Access::Download).await?;
        let mut all = Snapshot::new();
        for (name, (id, saved)) in parts {
            let files = self.daemon.cluster.lock().repo(from)?.download(id)?[&saved.path[1..]];
            all.insert(name.clone(), files);
        }
        sleep(time_for(bytes(&all))).await;
        Ok(all)
    }

    fn find_room(&self, sizes: &BTreeMap<String, u64>) -> Result<BTreeMap<String, String>> {
        let (needed, free) = (sizes.values().sum::<u64>(), self.host(|host| host.free_bytes()));
        let live: u64 =
            self.host(|host| sizes.keys().filter_map(|it| Some(host.live.get(it)?.bytes)).sum());
        if needed > free + live {
            return refused(no_room(sizes.keys().next().unwrap()));
        }
        Ok(sizes.keys().filter(|_| needed > free).map(|it| (it.clone(), no_room(it))).collect())
    }

    async fn until_unused(&self, names: &Names) -> Result<()> {
        let is_used = |cluster: &mut Cluster| {
            cluster.tick();
            names.iter().any(|name| !cluster.users(&self.daemon.id, name).is_empty())
        };
        let began = Instant::now();
        while is_used(&mut self.daemon.cluster.lock()) {
            if began.elapsed() > STOP_TIMEOUT {
                return refused("its units do not stop");
            }
            sleep(BEAT).await;
        }
        Ok(())
    }

    /// Also does the janitor's work: a stack has one job at a time.
    fn prepare(&self, sizes: &BTreeMap<String, u64>) -> Result<()> {
        self.host(|host| {
            host.incoming
                .retain(|(job, name), _| *job == self.job || !name.starts_with(&self.stack));
            for (name, &bytes) in sizes {
                if bytes > host.free_bytes() {
                    return refused(no_room(name));
                }
                host.incoming.insert(self.key(name), Incoming { bytes, ..Incoming::default() });
            }
            Ok(())
        })
    }

    fn fill(&self, machine: &str, snapshot: &Snapshot) -> Result<()> {
        let mut cluster = self.daemon.cluster.lock();
        for (name, files) in snapshot {
            let Some(copy) = cluster.host(machine).incoming.get_mut(&self.key(name)) else {
                return interrupted();
            };
            (copy.files, copy.is_synced) = (Some(*files), false);
        }
        Ok(())
    }

    async fn send(&self, names: &Names, is_last: bool) -> Result<()> {
        if is_last {
            self.until_unused(names).await?;
        }
        let snapshot = self.read(names)?;
        sleep(time_for(if is_last { 0 } else { bytes(&snapshot) })).await;

        let receiver = self.daemon.cluster.lock().receivers.get(&self.job).cloned();
        self.fill(&receiver.map_or_else(interrupted, Ok)?, &snapshot)
    }

    fn settle(&self) -> Result<()> {
        self.host(|host| {
            for ((_, name), copy) in host.incoming.iter_mut().filter(|(it, _)| it.0 == self.job) {
                if copy.files.is_none() {
                    return refused(format!("the new copy of `{name}` is missing"));
                }
                copy.is_synced = true;
            }
            Ok(())
        })
    }

    fn gone(&self, names: &Names) -> BTreeMap<String, String> {
        let is_gone = |name: &&String| !self.host(|it| it.incoming.contains_key(&self.key(name)));
        names.iter().filter(is_gone).map(|name| (name.clone(), "it is gone".to_owned())).collect()
    }

    /// Checks the third invariant before the copy that units use is replaced.
    fn audit_replacement(&self, name: &str) {
        let mut cluster = self.daemon.cluster.lock();
        let is_recorded =
            cluster.homes.get(name) != Some(&self.daemon.id) || cluster.is_committed(&self.stack);
        cluster.require(is_recorded, || format!("{name} is replaced without a commit"));
    }

    async fn exchange(&self, names: &Names) -> Result<BTreeMap<String, Saved>> {
        self.until_unused(names).await?;
        if let Some((name, _)) = self.gone(names).pop_first() {
            return refused(format!("the new copy of `{name}` is gone"));
        }

        let mut asides = BTreeMap::new();
        for name in names {
            let (key, path) = (self.key(name), format!("/{name}.before-{}", self.job));
            let copy = self.host(|host| host.incoming[&key].clone());
            if !copy.is_exchanged {
                self.audit_replacement(name);
                let mut cluster = self.daemon.cluster.lock();
                cluster.require(copy.is_synced, || format!("{name} is replaced before a sync"));

                let host = cluster.host(&self.daemon.id);
                let earlier = host.live.insert(name.clone(), copy.files.unwrap_or_default());
                host.leftovers.extend(earlier.map(|files| (path.clone(), (name.clone(), files))));
                host.incoming.insert(key, Incoming { is_exchanged: true, ..copy });
            }
            if self.host(|host| host.leftovers.contains_key(&path)) {
                asides.insert(name.clone(), Saved { path, bytes: 0 });
            }
        }
        Ok(asides)
    }

    async fn overwrite(&self, from: &Repository, parts: &Parts) -> Result<()> {
        self.until_unused(&parts.keys().cloned().collect()).await?;
        for name in parts.keys() {
            self.audit_replacement(name);
            self.host(|host| host.live.entry(name.clone()).or_default().is_torn = true);
        }

        let snapshot = self.download(from, parts).await?;
        let mut cluster = self.daemon.cluster.lock();
        let is_verified = snapshot.values().all(|files| cluster.verified.contains(&files.version));
        cluster.require(is_verified, || "files are overwritten by an unread backup".to_owned());
        cluster.host(&self.daemon.id).live.extend(snapshot);
        Ok(())
    }

    fn leftovers(&self, names: &Names) -> BTreeMap<String, Vec<Saved>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (path, (name, Files { bytes, .. })) in self.host(|host| host.leftovers.clone()) {
            if names.contains(&name) {
                all.entry(name).or_default().push(Saved { path, bytes });
            }
        }
        all
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.thaw();
    }
}
