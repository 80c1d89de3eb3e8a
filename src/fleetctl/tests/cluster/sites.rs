//! Machines with disks, a keeper and a Docker of their own, on which the units of stacks write to their data.

use std::collections::BTreeSet;

use axum::middleware::Next;
use http::Method;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::*;
use fleet::daemon::data::keeper;
use fleet::daemon::isolation;
use fleet_api::data::disks::MemoryDisks;
use fleet_api::data::folder::DataFolder;
use fleet_api::wire::copies::Mark;
use fleet_api::wire::lock::{self, Lock};
use fleet_api::wire::{ServiceOptions, image};

const TICK: Duration = Duration::from_millis(250);

/// Files of some data: the number of their last write.
pub(super) type Files = u64;

/// Content of a disk.
#[derive(Debug, Clone, Default)]
pub(super) struct Disk {
    pub(super) marks: BTreeMap<String, Option<Mark>>,
    pub(super) files: BTreeMap<String, Files>,
}

/// Machine that may be off.
pub(super) struct Site {
    pub(super) id: String,
    pub(super) node: Option<Node>,
    /// `false` for a system that is too old for isolated networks.
    pub(super) can_isolate: bool,
    /// `false` if it does not reach the registry.
    pub(super) can_pull: bool,
    disks: MemoryDisks,
    files: Mutex<BTreeMap<String, Files>>,
    /// Units that have passed the check of their data, by the number of starts that they had then.
    admitted: Mutex<BTreeMap<String, usize>>,
}

impl Site {
    pub(super) fn disk(&self) -> Disk {
        Disk { marks: self.disks.0.lock().clone(), files: self.files.lock().clone() }
    }

    pub(super) fn set_disk(&self, Disk { marks, files }: Disk) {
        *self.disks.0.lock() = marks;
        *self.files.lock() = files;
    }

    /// Replaces the files of a volume, or removes it.
    pub(super) fn put(&self, name: &str, files: Option<Files>) {
        let mut disk = self.disk();
        disk.marks.remove(name);
        disk.files.remove(name);

        disk.marks.extend(files.map(|_| (name.to_owned(), None)));
        disk.files.extend(files.map(|files| (name.to_owned(), files)));
        self.set_disk(disk);
    }

    fn survey(&self, folder: &DataFolder) {
        let last = folder.report();
        let report = keeper::survey(folder, &self.disks, &last.clone().unwrap_or_default());
        if last.as_ref() != Some(&report) {
            folder.set_report(&report).unwrap();
        }
    }
}

/// Start of a unit on some data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Start {
    pub(super) name: String,
    pub(super) machine: String,
    /// Files that it has found.
    pub(super) found: Option<Files>,
    /// Files after its write.
    pub(super) written: Files,
}

/// Cluster of such machines.
pub(super) struct Sites {
    pub(super) cluster: Cluster,
    pub(super) all: Vec<Site>,
    /// All starts so far. Each writes once.
    pub(super) starts: Mutex<Vec<Start>>,
    /// Digits by which the digests of the registry's images begin, by their tags or by those digits.
    pub(super) registry: Mutex<BTreeMap<String, char>>,
    /// Arguments of the jobs that have prepared deploys, each with its machine.
    pub(super) errands: Mutex<Vec<(String, String)>>,
}

impl Sites {
    pub(super) async fn new(count: usize) -> Self {
        Self::of_boards(&vec![Board::Amd64; count]).await
    }

    pub(super) async fn of_boards(boards: &[Board]) -> Self {
        let count = boards.len();
        let site = |number| Site {
            id: format!("m{number}"),
            node: None,
            can_isolate: true,
            can_pull: true,
            disks: MemoryDisks::default(),
            files: Mutex::default(),
            admitted: Mutex::default(),
        };
        let mut sites = Self {
            cluster: Cluster::new(),
            all: (1..=count).map(site).collect(),
            starts: Mutex::default(),
            registry: Mutex::new([("db".to_owned(), 'a')].into()),
            errands: Mutex::default(),
        };

        sites.cluster.boards =
            sites.all.iter().map(|site| site.id.clone()).zip(boards.iter().copied()).collect();
        (0..count).for_each(|at| sites.boot(at, &[]));
        sites.pass(5).await;
        sites
    }

    pub(super) fn boot(&mut self, at: usize, settings: &[(&str, &str)]) {
        let site = &mut self.all[at];
        site.admitted.lock().clear();
        let node = self.cluster.node_after(&site.id, settings, |run| {
            let folder = DataFolder::below(run);
            folder.create().unwrap();
            site.survey(&folder);
            if site.can_isolate {
                std::fs::write(isolation::request::socket(run), "").unwrap();
            }
        });
        site.node = Some(node);
    }

    pub(super) async fn cut_power(&mut self, at: usize) {
        if let Some(node) = self.all[at].node.take() {
            node.daemon.halt().await;
            node.tasks.stop();
        }
    }

    pub(super) fn start_count(&self) -> usize {
        self.starts.lock().len()
    }

    pub(super) fn node(&self) -> &Node {
        self.all.iter().find_map(|site| site.node.as_ref()).unwrap()
    }

    /// Does some work while the machines run.
    pub(super) async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        let run = async {
            loop {
                tokio::time::sleep(TICK).await;
                self.tick();
            }
        };
        tokio::select! {
            biased;
            done = work => done,
            never = run => never,
        }
    }

    pub(super) async fn pass(&self, seconds: u64) {
        self.during(tokio::time::sleep(Duration::from_secs(seconds))).await;
    }

    pub(super) async fn fleetctl(&self, typed: &str) -> (u8, String) {
        Box::pin(self.during(self.node().fleetctl(typed))).await
    }

    pub(super) async fn killed_at_commit(&self, typed: &str) {
        let commits =
            |method: &Method, path: &str| method == Method::PUT && path.contains("/stacks/");
        assert!(!self.killed_at(commits, typed).await, "{typed} commits nothing");
    }

    /// Runs a command, and kills it once a request has been carried out. Returns `true` if it has ended first.
    pub(super) async fn killed_at(
        &self,
        is_last: impl Fn(&Method, &str) -> bool + Send + Sync + 'static,
        typed: &str,
    ) -> bool {
        let (is_last, kill) = (Arc::new(is_last), CancellationToken::new());
        let killed = kill.clone();
        let layer =
            axum::middleware::from_fn(move |request: axum::extract::Request, next: Next| {
                let (is_last, kill) =
                    (is_last(request.method(), request.uri().path()), kill.clone());
                async move {
                    let response = next.run(request).await;
                    if is_last {
                        kill.cancel();
                    }
                    response
                }
            });

        let (net, _tasks) = self.node().serve_through(|router| router.layer(layer)).await;
        let command = killed.run_until_cancelled(Box::pin(crate::tests::run_on(&net, typed)));
        let has_ended = Box::pin(self.during(command)).await.is_some();

        // Its lock would expire.
        rpc::document::remove(&*self.cluster.keys, "/_coreos.com/fleet/locks").await.unwrap();
        has_ended
    }

    /// Lets the daemon of the leader crash, and start again.
    pub(super) async fn restart_leader(&mut self) {
        let view = self.node().daemon.api().view();
        let leader = view.read(|seen| seen.leader().map(|lease| lease.machine_id.clone()));
        for site in self.all.iter_mut().filter(|site| Some(&site.id) == leader.as_ref()) {
            site.node = Some(site.node.take().unwrap().restart().await);
        }
    }

    /// Writes the file of a stack `shop` with these services, which may use the volumes `one` and `two`.
    pub(super) fn compose_file(&self, services: &str) -> String {
        let text = format!("name: shop\nvolumes: {{one: , two: }}\nservices: {{{services}}}");
        self.node().file("c.yaml", &text)
    }

    pub(super) async fn deploy(&self, flags: &str, services: &str) -> (u8, String) {
        self.fleetctl(&format!("deploy {flags} {}", self.compose_file(services))).await
    }

    /// Returns the places of the machines on which a unit writes to some data.
    pub(super) fn writers(&self, name: &str) -> Vec<usize> {
        let each = self.all.iter().enumerate().flat_map(|(at, site)| {
            let units = site.node.iter().flat_map(|node| {
                let running = node.running().into_iter();
                running
                    .filter(|unit| data_of(node, unit).contains(name))
                    .map(move |unit| (node, unit))
            });
            units.filter(|(node, unit)| is_admitted(site, node, unit)).map(move |_| at)
        });
        each.collect()
    }

    fn tick(&self) {
        for (site, node) in self.all.iter().filter_map(|site| Some((site, site.node.as_ref()?))) {
            let folder = DataFolder::below(&node.context.run_folder);
            let units = node.systemd.list().now_or_never().unwrap().unwrap().into_iter();
            for (unit, _) in units.filter(|(_, state)| state.active.starts_with("activ")) {
                if unit.starts_with("pull.") {
                    self.answer(site, node, &unit);
                } else if !is_admitted(site, node, &unit) {
                    self.admit(site, node, &folder, &unit);
                }
            }
            site.survey(&folder);
        }

        for name in ["shop_one", "shop_two"] {
            assert!(self.writers(name).len() <= 1, "{name} has two writers");
        }
    }

    /// Runs the check that the drop-in of a unit names, and then the unit's write. The command `broken` fails, and
    /// `work` ends.
    fn admit(&self, site: &Site, node: &Node, folder: &DataFolder, unit: &str) {
        let check = drop_in(node, unit, "20-fleet-data.conf");
        let names = check.split_once("--check-data ").map_or("", |(_, names)| names);
        let names: Vec<_> = names.split_whitespace().map(str::to_owned).collect();
        let name = UnitName::parse(unit).unwrap();
        if keeper::admit(folder, &site.disks, &site.id, &names).is_err() {
            return node.systemd.set_state(&name, "activating", "start-pre");
        }
        if file_of(node, unit).values("Service", "ExecStart").any(|it| it.ends_with(" broken")) {
            return node.systemd.set_state(&name, "failed", "failed");
        }
        if file_of(node, unit).values("Service", "ExecStart").any(|it| it.ends_with(" work")) {
            return node.systemd.set_state(&name, "inactive", "dead");
        }
        node.systemd.set_state(&name, "active", "running");

        site.admitted.lock().insert(unit.to_owned(), starts_of(node, unit));
        for name in data_of(node, unit) {
            let mut starts = self.starts.lock();
            let written = starts.len() as u64 + 1;
            let found = site.files.lock().insert(name.clone(), written);
            site.disks.0.lock().entry(name.clone()).or_default();
            starts.push(Start { name, machine: site.id.clone(), found, written });
        }
    }

    /// Ends a job that prepares a deploy, as Docker would. The image `db:volume` has a `VOLUME`. That with the
    /// digit `d` is an index of amd64 alone, and those with `e` and `f` are single images for amd64 and arm64.
    fn answer(&self, site: &Site, node: &Node, unit: &str) {
        let file = file_of(node, unit);
        let line = file.values("Service", "ExecStart").next().unwrap();
        let words: Vec<_> = line.split(' ').skip(3).collect();
        self.errands.lock().push((words.join(" "), site.id.clone()));

        let (name, digit) = match words[..] {
            ["get", name, _] => {
                let key = image::digest_of(name).map_or(name, |digits| &digits[..1]);
                let registry = self.registry.lock();
                let is_there = |digit: &&char| digit.to_string() == key;
                (name, registry.get(key).or(registry.values().find(is_there)).copied())
            }
            ["running", _, name] => (name, Some('0')),
            ["has", path] => ("", site.files.lock().contains_key(path).then_some('0')),
            _ => ("", Some('0')),
        };
        let volumes = if name == "db:volume" { r#"{"/var/lib/db":{}}"# } else { "null" };
        let board = node.context.board;
        let architecture = match digit {
            Some('d' | 'e') => Board::Amd64,
            Some('f') => Board::Arm64,
            _ => board,
        };
        let output = match digit {
            None => Err("manifest unknown".to_owned()),
            Some(_) if !site.can_pull => Err("i/o timeout".to_owned()),
            Some('d') if architecture != board => {
                Err(format!("no matching manifest for linux/{board}"))
            }
            Some(digit) => Ok(format!(
                "cpu={}\ndigests=[\"db@sha256:{}\"]\narchitecture={architecture}\nvolumes={volumes}",
                board.cpu(),
                digit.to_string().repeat(64)
            )),
        };

        let folder = node.context.run_folder.join("fleet/output");
        std::fs::create_dir_all(&folder).unwrap();
        let (active, sub) =
            if output.is_ok() { ("inactive", "dead") } else { ("failed", "failed") };
        std::fs::write(folder.join(unit), output.unwrap_or_else(|why| why)).unwrap();
        node.systemd.set_state(&UnitName::parse(unit).unwrap(), active, sub);
    }

    /// Returns the first digit of the digest that each instance of a service runs, with its machine.
    pub(super) fn images(&self, service: &str) -> Vec<(char, &str)> {
        let nodes = self.all.iter().filter_map(|site| Some((&*site.id, site.node.as_ref()?)));
        let each = nodes.flat_map(|(id, node)| {
            let own = node.running().into_iter().filter(|unit| unit.starts_with(service));
            own.map(move |unit| {
                let text = drop_in(node, &unit, "10-fleet-image.conf");
                (
                    text.split_once("@sha256:")
                        .and_then(|(_, rest)| rest.chars().next())
                        .unwrap_or('-'),
                    id,
                )
            })
        });
        each.collect()
    }

    /// Takes the lock of a transfer, and waits until the units have stopped. Returns `false` if that fails.
    pub(super) async fn begin_transfer(&self, name: &str) -> bool {
        if self.lock("PUT", name).await != 204 {
            return false;
        }
        self.pass(3).await;
        assert_eq!(self.writers(name), [0; 0], "the lock has not stopped the units");
        true
    }

    /// Gives the data a machine, and frees the lock. Returns `false` if that is refused.
    pub(super) async fn end_transfer(&self, name: &str, machine: &str) -> bool {
        let path = format!("/fleet/v1/data/{name}?holder=test");
        let body = format!(r#"{{"machineID":"{machine}"}}"#);
        let status = self.node().ask("PUT", &path, &body).await.status;
        self.lock("DELETE", name).await;
        status == 204
    }

    async fn lock(&self, method: &str, name: &str) -> u16 {
        let path = format!("/fleet/v1/locks/{}", lock::of_data(name));
        let body = serde_json::json!(Lock { holder: "test".into(), by: "ada".into() });
        self.node().ask(method, &path, &body.to_string()).await.status
    }

    /// Returns all keys of the registry.
    pub(super) async fn snapshot(&self) -> Snapshot {
        let answer = self.cluster.keys.get("/_coreos.com/fleet", Read::ALL).await.unwrap();
        let mut open = vec![answer.event.node.unwrap()];
        let mut keys = Vec::new();
        while let Some(mut node) = open.pop() {
            open.append(&mut node.nodes);
            keys.extend((!node.dir).then_some(node));
        }
        keys.sort_by(|one, other| one.key.cmp(&other.key));
        Snapshot(keys)
    }

    /// Puts the registry back, with the reports of that time, too quickly for the daemons to see an outage. A real
    /// restore keeps the indexes of the keys; here the records get the new ones.
    pub(super) async fn restore_at_once(&self, Snapshot(keys): &Snapshot) {
        let backup = self.cluster.keys.sibling();
        let mut indexes = BTreeMap::new();
        for node in keys {
            let mut write = Write::set(node.value.clone().unwrap_or_default());
            for (old, new) in &indexes {
                write.value =
                    write.value.replace(&format!(":{old},\"mark"), &format!(":{new},\"mark"));
            }
            if node.ttl > 0 {
                write = write.with_ttl(Duration::from_secs(node.ttl.unsigned_abs()));
            }
            let index = backup.put(&node.key, write).await.unwrap().index;
            indexes.extend(node.key.contains("/data/").then_some((node.modified_index, index)));
        }
        self.cluster.keys.restore(&backup);
    }

    /// Puts the registry back while the daemons are stopped, and the units go on.
    pub(super) async fn restore(&mut self, snapshot: &Snapshot) {
        let mut halted = Vec::new();
        for (at, site) in self.all.iter_mut().enumerate() {
            let Some(Node { daemon, config, context, systemd, conditions, vitals, tasks, folder }) =
                site.node.take()
            else {
                continue;
            };
            daemon.halt().await;
            halted.push((at, config, context, systemd, conditions, vitals, tasks, folder));
        }

        self.restore_at_once(snapshot).await;

        for (at, config, context, systemd, conditions, vitals, tasks, folder) in halted {
            let daemon = Daemon::start(&config, &context, &tasks);
            self.all[at].node =
                Some(Node { config, context, daemon, systemd, conditions, vitals, tasks, folder });
            // The machines return one after the other.
            tokio::time::sleep(Duration::from_millis(700)).await;
        }
    }
}

/// Keys of the registry at one time.
pub(super) struct Snapshot(Vec<rpc::wire::keys_v2::Node>);

pub(super) fn file_of(node: &Node, unit: &str) -> UnitFile {
    let text = node.systemd.content(&UnitName::parse(unit).unwrap());
    UnitFile::parse(&text.unwrap_or_default()).unwrap()
}

fn data_of(node: &Node, unit: &str) -> BTreeSet<String> {
    let options = ServiceOptions::read(&unit.parse().unwrap(), &file_of(node, unit));
    options.unwrap().unwrap_or_default().data
}

fn drop_in(node: &Node, unit: &str, name: &str) -> String {
    let path = node.context.run_folder.join(format!("systemd/system/{unit}.d/{name}"));
    std::fs::read_to_string(path).unwrap_or_default()
}

fn starts_of(node: &Node, unit: &str) -> usize {
    node.calls(&format!("start {unit}")).len() + node.calls(&format!("restart {unit}")).len()
}

fn is_admitted(site: &Site, node: &Node, unit: &str) -> bool {
    site.admitted.lock().get(unit) == Some(&starts_of(node, unit))
}
