//! Node of a local cluster: a store member and a fleet daemon, as the product runs them, in a
//! separate thread.
//!
//! Dropping the thread's runtime simulates a loss of power: every task ends where it is, and every
//! connection breaks without a message. Files stay, except those that a machine keeps in `/run`.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use base::clock::SystemClock;
use base::disk::Files;
use base::limits::CONNECTIONS_MAX;
use base::net::{Address, Net, TokioNet};
use base::random::Random;
use base::systemd::MemorySystemd;
use base::tasks::Tasks;
use etcd::consensus::Seams;
use etcd::consensus::log_writer::WriterKind;
use fleet::daemon::agent::vitals;
use fleet_api::wire::vitals::Vitals;
use tokio::sync::{mpsc, oneshot, watch};

use testbed::error::{LabError, chain};
use testbed::local::layout::{self, LocalLayout};

/// Duration of a simulated job, long enough for a watcher to see a unit start.
const JOB_TIME: Duration = Duration::from_millis(100);
/// Time after which fleet considers a silent node dead. Shorter than on machines, since somebody
/// waits to see a unit move. Long enough for the next heartbeat of the other nodes if the store has
/// to elect a leader first.
const AGENT_TTL: &str = "6s";
/// Heartbeat interval and election timeout of the store, in milliseconds. Half of the usual values,
/// since loopback is fast.
const HEARTBEAT_MS: &str = "50";
const ELECTION_MS: &str = "500";

/// Reason why a node ended by itself.
#[derive(Debug, thiserror::Error)]
enum NodeError {
    #[error(transparent)]
    Store(#[from] etcd::daemon::run_error::RunError),
    #[error("cannot listen at {}", path.display())]
    Listen { path: PathBuf, source: io::Error },
    #[error("cannot clear {}", path.display())]
    Clear { path: PathBuf, source: io::Error },
}

/// Running node. Dropping this value cuts its power.
#[derive(Debug)]
pub(crate) struct Node {
    power: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Node {
    /// Powers on a node. It is not ready yet when this returns.
    pub(crate) fn start(layout: &LocalLayout, number: u8) -> Result<Self, LabError> {
        let (power, power_cut) = oneshot::channel();
        let name = layout::name(number);
        let layout = layout.clone();
        let started = std::thread::Builder::new()
            .name(name)
            .spawn(move || run_thread(&layout, number, power_cut));
        let thread = started.map_err(|source| LabError::Start {
            command: format!("the thread of node{number}"),
            source,
        })?;
        Ok(Self { power: Some(power), thread: Some(thread) })
    }

    /// Returns `true` if the node runs.
    #[must_use]
    pub(crate) fn runs(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.power.take());
        if let Some(thread) = self.thread.take() {
            // The panic was printed already.
            thread.join().ok();
        }
    }
}

/// Runs a node until its power is cut, or until it ends by itself.
fn run_thread(layout: &LocalLayout, number: u8, power_cut: oneshot::Receiver<()>) {
    let name = layout::name(number);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().thread_name(&name).build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return tracing::error!(%error, "no runtime"),
    };
    runtime.block_on(async {
        tokio::select! {
            biased;
            _ = power_cut => tracing::warn!("power cut"),
            ended = Box::pin(run(layout, number)) => match ended {
                Ok(()) => tracing::error!("the node ended by itself"),
                Err(error) => tracing::error!("the node ended: {}", chain(&error)),
            },
        }
    });
    // Does not wait for tasks.
    runtime.shutdown_background();
}

async fn run(layout: &LocalLayout, number: u8) -> Result<(), NodeError> {
    let net: Arc<dyn Net> = Arc::new(TokioNet::default());
    let volatile = layout.folder(number).join("run");
    clear(&volatile).map_err(|source| NodeError::Clear { path: volatile.clone(), source })?;
    let tasks = Tasks::default();
    let seams = Seams {
        net: net.clone(),
        disk: Arc::new(Files),
        clock: Arc::new(SystemClock),
        random: Arc::new(Random::from_system()),
    };
    let context = etcd::daemon::run::Context {
        seams,
        notify: Arc::new(|_| ()),
        writer: WriterKind::Thread,
        connections_max: CONNECTIONS_MAX,
    };
    let store = etcd::daemon::run::run(store_config(layout, number), context, tasks.stopping());
    let fleet = fleet(layout, number, net, &tasks);
    tokio::select! {
        biased;
        ended = Box::pin(store) => Ok(ended?),
        ended = Box::pin(fleet) => ended,
    }
}

/// Removes the files that a machine loses without power.
fn clear(volatile: &Path) -> io::Result<()> {
    match fs::remove_dir_all(volatile) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => fs::create_dir_all(volatile),
    }
}

fn store_config(layout: &LocalLayout, number: u8) -> etcd::daemon::config::Config {
    let (clients, peers) = (layout.clients(number), layout.peers(number));
    let flags = BTreeMap::from([
        ("name", layout::name(number)),
        ("data-dir", layout.folder(number).join("etcd").display().to_string()),
        ("listen-client-urls", format!("http://{clients}")),
        ("advertise-client-urls", format!("http://{clients}")),
        ("listen-peer-urls", format!("http://{peers}")),
        ("initial-advertise-peer-urls", format!("http://{peers}")),
        ("initial-cluster", layout.members()),
        ("heartbeat-interval", HEARTBEAT_MS.to_owned()),
        ("election-timeout", ELECTION_MS.to_owned()),
        ("initial-cluster-token", layout.id().to_owned()),
    ]);
    let config = etcd::daemon::config::Config::read(|flag| flags.get(flag).cloned());
    config.expect("flags made from addresses are valid")
}

async fn fleet(
    layout: &LocalLayout,
    number: u8,
    net: Arc<dyn Net>,
    tasks: &Tasks,
) -> Result<(), NodeError> {
    let path = layout.fleet_socket(number);
    let incoming = net.bind(&Address::Unix(path.clone())).await;
    let incoming = incoming.map_err(|source| NodeError::Listen { path, source })?;
    let systemd = MemorySystemd::below(tasks, &layout.folder(number));
    systemd.set_job_time(JOB_TIME);
    let systemd = Arc::new(systemd);
    let mut context = fleet::daemon::context::Context::new(
        fleet::daemon::context::connect_through(net.clone()),
        systemd.clone(),
        layout::machine_id(number),
        layout.address(number).to_string(),
    );
    context.store_net = Some(net);
    context.vitals = named(vitals::follow(systemd, None, tasks), layout::name(number), tasks);
    // No commands are sent: a local node only has its power switch.
    let (_sender, commands) = mpsc::channel(1);
    let config = fleet_config(layout, number);
    fleet::daemon::run::run(config, context, vec![incoming], commands, tasks.clone()).await;
    Ok(())
}

/// Returns the vitals of this computer with the hostname of a node.
fn named(
    mut own: watch::Receiver<Option<Vitals>>,
    name: String,
    tasks: &Tasks,
) -> watch::Receiver<Option<Vitals>> {
    let rename = move |own: &watch::Receiver<Option<Vitals>>| {
        own.borrow().clone().map(|vitals| Vitals { hostname: name.clone(), ..vitals })
    };
    let (sender, named) = watch::channel(rename(&own));
    tasks.spawn_until_stopped("hostname", async move {
        while own.changed().await.is_ok() {
            sender.send_replace(rename(&own));
        }
    });
    named
}

fn fleet_config(layout: &LocalLayout, number: u8) -> fleet::daemon::config::Config {
    let units = layout.folder(number).join("run/fleet/units");
    let text = format!(
        "etcd_servers=http://{}\nmetadata={}\nagent_ttl={AGENT_TTL}\nunits_directory={}\n",
        layout.clients(number),
        layout::metadata(number),
        units.display(),
    );
    let read = fleet::daemon::config::read(Some(("local", &text)), &BTreeMap::new());
    read.expect("settings made from addresses are valid").0
}
