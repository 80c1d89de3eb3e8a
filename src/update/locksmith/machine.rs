//! This machine, as far as a reboot for an update concerns it.
//!
//! ```text
//!   daemon, locksmithctl ──▶ Machine ──┬─▶ LocalMachine: update engine, logind, systemd, fleet, Kubernetes, hooks
//!                                      └─▶ MemoryMachine: a state that tests set
//! ```

use std::fmt;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::engine::client::{UpdateClient, UpdateClientError};
use crate::engine::config::Config;
use crate::engine::orders::Orders;
use crate::locksmith::hooks;
use crate::locksmith::logind::{Inhibitor, LoginClient};
use crate::locksmith::members::Members;
use crate::wire::locksmith::Holder;
use crate::wire::update_bus::NEED_REBOOT;
use base::clock::Timestamp;
use base::disk::Disk;
use base::host::{Host, Program};
use base::systemd::{Systemd, SystemdError, UnitName};
use fleet_api::client::drain::{self, Drained};
use fleet_api::client::{FleetClient, turns};
use fleet_api::wire::registry::DRAIN_FOR_RESTART;
use rpc::keys::Keys;
use rpc::wire::settings::Urgency;

/// Timeout for the message to the people on the machine.
const WALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of the question if the boot is complete.
const BOOT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for the update engine to notice that the new system was left again.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for the peers of this machine's instances to recover, as from the reboot before this one.
const PEERS_TIMEOUT: Duration = Duration::from_mins(5);
/// File that exists once systemd-timesyncd has set the clock.
const SYNCHRONIZED: &str = "/run/systemd/timesync/synchronized";
/// Directory with the terminals of remote sessions.
const PSEUDO_TERMINALS: &str = "/dev/pts";
/// File of a machine whose cloud-config has the section `kubernetes`.
const KUBERNETES: &str = "/etc/corebox/kubernetes.json";
/// Timeout for `corebox kubernetes`, which gives up a little earlier by itself.
const KUBERNETES_TIMEOUT: Duration = Duration::from_mins(13);

/// Future of a call.
pub type Call<'a, T> = Pin<Box<dyn Future<Output = Result<T, MachineError>> + Send + 'a>>;

/// Update that waits for a reboot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Update {
    /// Version of the new system. Empty if nobody knows it.
    pub version: String,
    /// Source of the wish.
    pub source: Source,
}

/// Source of the wish to reboot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The update engine. It may cancel the update.
    Engine,
    /// A signal on the bus, such as that of `locksmithctl send-need-reboot`.
    Signal,
}

/// Failed call, or a reason not to reboot now.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    #[error("cannot ask the update engine")]
    Update(#[from] UpdateClientError),
    #[error("cannot ask logind")]
    Login(#[source] zbus::Error),
    #[error(transparent)]
    Systemd(#[from] SystemdError),
    /// A program asks for a later reboot.
    #[error("`{who}` does not allow a reboot: {why}")]
    Inhibited {
        /// Program.
        who: String,
        why: String,
    },
    /// The store might lose its quorum.
    #[error("the store members do not allow a reboot: {0}")]
    Members(String),
    /// A unit of the cluster would be lost.
    #[error("this machine's units do not allow a reboot: {0}")]
    Units(String),
    /// Pods cannot leave the machine, or cannot come back.
    #[error("{0}")]
    Kubernetes(String),
    #[error("`{}` does not allow a reboot: {why}", path.display())]
    Hook {
        /// The program.
        path: PathBuf,
        /// Its last line, or its exit code.
        why: String,
    },
}

/// Access to the machine.
pub trait Machine: fmt::Debug + Send + Sync {
    /// Waits until the boot is complete, with all health checks.
    fn booted(&self) -> Call<'_, ()>;

    /// Returns the name of the present operation of the update engine.
    fn operation(&self) -> Call<'_, String>;

    /// Waits until an update needs a reboot.
    fn update(&self) -> Call<'_, Update>;

    /// Returns `true` while this update still needs a reboot. The update server hears why the reboot waits, and
    /// may take the version back. It is always asked if `waits_for` is empty.
    fn needs_restart<'a>(&'a self, update: &'a Update, waits_for: &'a str) -> Call<'a, bool>;

    /// Returns the update that the cluster's owner wants without a wait for the window.
    fn urgency(&self) -> Urgency;

    /// Returns the reason for which the last new system was left again. Empty if nobody knows it.
    fn failure(&self) -> Call<'_, String>;

    /// Returns `true` if etcd runs here, or starts.
    fn has_store(&self) -> Call<'_, bool>;

    /// Returns `true` if the clock follows a time server.
    fn has_network_time(&self) -> bool;

    /// Returns an error if a program forbids a reboot now.
    fn check_inhibitors(&self) -> Call<'_, ()>;

    /// Returns an error if this machine runs etcd, and a member is unhealthy or behind.
    fn check_members(&self) -> Call<'_, ()>;

    /// Writes a message to all terminals with a user. Returns their number.
    fn tell_people<'a>(&'a self, message: &'a str) -> Call<'a, usize>;

    /// Runs the hooks, and moves the units and pods of the cluster to other machines.
    fn prepare(&self) -> Call<'_, ()>;

    /// Lets the machine have units and pods again, after a reboot that failed.
    fn stay(&self) -> Call<'_, ()>;

    /// Lets the machine have pods again, once it is ready for them. It is an error if that takes too long.
    fn resume(&self) -> Call<'_, ()>;

    /// Reboots the machine.
    fn restart(&self) -> Call<'_, ()>;
}

/// Facts about this machine that the other machines see while it reboots.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Identity {
    /// Id of the machine.
    pub id: String,
    pub boot_id: String,
    /// Version of the running system.
    pub version: String,
    /// Addresses that are built into its network interfaces.
    pub hardware: Vec<String>,
}

impl Identity {
    /// Reads the facts. The id is empty if the machine has none.
    pub fn read(host: &dyn Host) -> Self {
        let text = |path: &str| {
            String::from_utf8_lossy(&host.read(Path::new(path)).unwrap_or_default())
                .trim()
                .to_owned()
        };
        let address = |line: &str| {
            let of_card = |file| {
                text(&format!(
                    "/sys/class/net/{}/{file}",
                    line.split(':').next().unwrap_or_default().trim()
                ))
            };
            (of_card("addr_assign_type") == "0" && of_card("type") == "1")
                .then(|| of_card("address"))
        };
        Self {
            id: host.machine_id().unwrap_or_default(),
            boot_id: host.boot_id(),
            version: Config::read(host).version,
            hardware: text("/proc/net/dev").lines().filter_map(address).collect(),
        }
    }

    /// Describes a reboot that begins now.
    pub fn holder(&self, now: Timestamp, reason: &str, version_after: &str) -> Holder {
        Holder {
            since: now.as_secs(),
            ttl: Holder::TTL,
            boot_id: self.boot_id.clone(),
            reason: reason.to_owned(),
            version_before: self.version.clone(),
            version_after: version_after.to_owned(),
            problem: String::new(),
            hardware: self.hardware.clone(),
        }
    }
}

/// The machine on which this program runs.
#[derive(Debug)]
pub struct LocalMachine {
    /// Files and programs.
    pub host: Arc<dyn Host>,
    /// Directories.
    pub disk: Arc<dyn Disk>,
    /// Units.
    pub systemd: Arc<dyn Systemd>,
    pub engine: UpdateClient,
    /// Sessions, inhibitors and the reboot.
    pub login: LoginClient,
    /// Units of the cluster.
    pub fleet: FleetClient,
    /// Members of the store. `None` if a reboot does not wait for them.
    pub members: Option<Members>,
    /// Keys of the store, which tell whether DNS still names this machine.
    pub keys: Arc<dyn Keys>,
}

impl LocalMachine {
    /// Returns the active states of units, in this order.
    async fn active<const N: usize>(&self, units: [&str; N]) -> Result<[String; N], MachineError> {
        let names = units.map(UnitName::parse).into_iter().collect::<Result<Vec<_>, _>>()?;
        let mut states = self.systemd.states(&names).await?;
        let mut names = names.iter();
        Ok([(); N].map(|()| {
            let state = names.next().and_then(|name| states.remove(name)).unwrap_or_default();
            if state.load == "not-found" { state.load } else { state.active }
        }))
    }

    /// Runs a verb of `corebox kubernetes` if this machine is a node.
    async fn kubernetes(&self, verb: &str) -> Result<(), MachineError> {
        if self.host.read(Path::new(KUBERNETES)).is_err() {
            return Ok(());
        }
        let command = ["/usr/bin/corebox", "kubernetes", verb];
        let ran = hooks::in_unit(&*self.host, &command, KUBERNETES_TIMEOUT).await;
        ran.map_err(|why| MachineError::Kubernetes(why.trim_start_matches("corebox: ").to_owned()))
    }

    async fn take_units(&self) {
        let Ok(id) = self.host.machine_id() else { return };
        if let Err(error) = drain::end(&self.fleet, &id).await {
            tracing::warn!(why = %error, "this machine gets no units until `corebox undrain`");
        }
    }

    async fn move_units(&self) -> Result<(), MachineError> {
        let Ok(id) = self.host.machine_id() else { return Ok(()) };
        // The next boot ends this by itself.
        let reason = format!("{DRAIN_FOR_RESTART}{}", self.host.boot_id());
        // If fleet does not answer, the drain says so.
        if let Ok(Some(why)) = turns::take(&self.fleet, (&id, &reason), PEERS_TIMEOUT).await {
            return Err(MachineError::Units(why));
        }

        match drain::drain(&self.fleet, &id, &reason).await {
            Ok(Drained::Empty) => {}
            Ok(Drained::Failed(why)) => return Err(MachineError::Units(why)),
            Ok(Drained::Left(units)) => {
                tracing::warn!(
                    units = units.join(" "),
                    "units stop with this machine; no other one runs them yet"
                );
            }
            // fleet may be off. If it runs, it stops its units with the machine.
            Err(error) => {
                tracing::info!(why = %error, "units of the cluster stay here until the end");
                return Ok(());
            }
        }

        // The stop of the balancer would wait too, but by then the units with data are down.
        let announce = || tracing::info!("waiting until no DNS cache names this machine");
        if let Err(why) = rpc::dns::await_absence(&*self.keys, &id, announce).await {
            tracing::info!(%why, "visitors may still come to this machine");
        }
        Ok(())
    }
}

impl Machine for LocalMachine {
    fn booted(&self) -> Call<'_, ()> {
        Box::pin(async {
            loop {
                let units = ["boot-complete.target", "corebox-health.service", "multi-user.target"];
                let [complete, health, users] = self.active(units).await?;
                // Without the image, nothing checks the health of a boot.
                if complete == "active" || (health == "not-found" && users == "active") {
                    return Ok(());
                }
                sleep(BOOT_POLL_INTERVAL).await;
            }
        })
    }

    fn operation(&self) -> Call<'_, String> {
        Box::pin(async { Ok(self.engine.status().await?.2) })
    }

    fn update(&self) -> Call<'_, Update> {
        Box::pin(async {
            let (version, is_announced) = self.engine.wait_for_update().await?;
            let source = if is_announced { Source::Signal } else { Source::Engine };
            Ok(Update { version, source })
        })
    }

    fn needs_restart<'a>(&'a self, update: &'a Update, waits_for: &'a str) -> Call<'a, bool> {
        Box::pin(async move {
            if update.source == Source::Signal {
                return Ok(true);
            }
            // The CoreOS engine has no such method.
            if let Err(why) = self.engine.confirm(waits_for).await {
                tracing::warn!(%why, "the update is not confirmed");
            }
            let (_, _, operation, version, _) = self.engine.status().await?;
            Ok(operation == NEED_REBOOT && version == update.version)
        })
    }

    fn check_members(&self) -> Call<'_, ()> {
        Box::pin(async {
            match &self.members {
                Some(members) if self.has_store().await? => members.check().await,
                Some(_) | None => Ok(()),
            }
        })
    }

    fn failure(&self) -> Call<'_, String> {
        Box::pin(async {
            let until = Instant::now() + FAILURE_TIMEOUT;
            loop {
                let failure = self.engine.fallback().await?;
                if !failure.is_empty() || Instant::now() >= until {
                    return Ok(failure);
                }
                sleep(BOOT_POLL_INTERVAL).await;
            }
        })
    }

    fn has_store(&self) -> Call<'_, bool> {
        Box::pin(async {
            let states =
                self.active(["etcd.service", "etcd2.service", "etcd-member.service"]).await?;
            Ok(states.iter().any(|state| !["inactive", "not-found", ""].contains(&state.as_str())))
        })
    }

    fn urgency(&self) -> Urgency {
        Orders::read(&*self.host).urgency
    }

    fn has_network_time(&self) -> bool {
        self.host.read(Path::new(SYNCHRONIZED)).is_ok()
    }

    fn check_inhibitors(&self) -> Call<'_, ()> {
        Box::pin(async {
            let inhibitors = self.login.inhibitors().await.map_err(MachineError::Login)?;
            let blocks = inhibitors.into_iter().find(Inhibitor::blocks_shutdown);
            blocks.map_or(Ok(()), |lock| {
                Err(MachineError::Inhibited { who: lock.who, why: lock.why })
            })
        })
    }

    fn tell_people<'a>(&'a self, message: &'a str) -> Call<'a, usize> {
        Box::pin(async move {
            // `wall` finds no ssh session, since there is no utmp and logind does not know their terminals.
            let mut terminals = self.disk.list(Path::new(PSEUDO_TERMINALS)).unwrap_or_default();
            terminals.retain(|path| !path.ends_with("ptmx"));
            match self.login.terminals().await {
                Ok(names) => {
                    terminals.extend(names.iter().map(|name| Path::new("/dev").join(name)));
                }
                Err(error) => tracing::warn!(%error, "cannot list the sessions"),
            }
            terminals.sort();
            terminals.dedup();
            let count = terminals.len();
            if count == 0 {
                return Ok(0);
            }
            let wall = Program::new("tee", WALL_TIMEOUT)
                .args(terminals)
                .input(format!("\r\n{message}\r\n"));
            if let Err(error) = self.host.run(&wall).await {
                tracing::warn!(%error, "cannot write to the terminals");
            }
            Ok(count)
        })
    }

    fn prepare(&self) -> Call<'_, ()> {
        Box::pin(async {
            hooks::run(&*self.host, &*self.disk).await?;
            self.move_units().await?;
            // After a refusal, the node has its pods again.
            let drained = self.kubernetes("drain").await;
            if drained.is_err() {
                self.take_units().await;
            }
            drained
        })
    }

    fn stay(&self) -> Call<'_, ()> {
        Box::pin(async {
            self.take_units().await;
            if let Err(why) = self.resume().await {
                tracing::warn!(%why, "this machine gets no pods until `corebox kubernetes resume`");
            }
            Ok(())
        })
    }

    fn resume(&self) -> Call<'_, ()> {
        Box::pin(self.kubernetes("resume"))
    }

    fn restart(&self) -> Call<'_, ()> {
        Box::pin(async { self.login.reboot().await.map_err(MachineError::Login) })
    }
}
