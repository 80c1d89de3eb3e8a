//! The process that stays beside an isolated pod. It passes on signals, output and readiness, and cleans up.

use std::collections::BTreeMap;
use std::fs;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, FuturesUnordered};
use rustix::mount::MountFlags;
use rustix::process::Signal;
use rustix::thread::UnshareFlags;
use tokio::net::UnixDatagram;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until};

use super::bundle::{Bind, Bundle};
use super::folder::PodFolder;
use super::init::{Init, TINI, TINI_INSIDE};
use super::network::Attachment;
use super::root::{Root, hide_mounts, use_usual_umask};
use super::streams::Streams;
use super::{App, Network, Pod, crun};
use crate::error::{Cannot as _, Result, failure};
use crate::files;
use crate::image::store::Store;
use crate::kernel;
use base::cli::environment;
use base::cli::runtime::on_this_thread;

/// Time that an app has after its stop signal, as in systemd.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(90);
/// Exit code of rkt's own errors.
pub(crate) const FAILED: u8 = 254;
/// Time between two checks of a starting app, and of the pod's network.
const START_INTERVAL: Duration = Duration::from_millis(5);
const NETWORK_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for systemd to take a message.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(30);
const SIGNALS: [Signal; 6] =
    [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2];
/// Path of the socket for `sd_notify` in an app, and the messages that reach systemd.
const NOTIFY_SOCKET: &str = "/dev/notify";
const MESSAGES: [&str; 6] =
    ["READY=1", "STATUS=", "WATCHDOG=", "RELOADING=1", "MONOTONIC_USEC=", "EXTEND_TIMEOUT_USEC="];

/// Runs a pod to its end. Returns the exit code of the first app that has failed.
pub(crate) fn run(store: &Store, folder: &PodFolder, pod: &Pod) -> Result<u8> {
    if environment::variable("LISTEN_FDS").is_some() {
        return Err(failure!("only the stage1 fly passes on the sockets of a socket unit"));
    }
    pod.apps.iter().try_for_each(crun::check)?;
    let mut streams = Streams::open(pod.is_interactive).cannot("create pipes")?;
    let lock = crun::prepare(pod)?;
    let mut network = None;
    let ended = on_this_thread(Supervisor::run(store, folder, pod, &mut network, &mut streams));
    let cleaned = crun::forget(&pod.uuid).and(network.map_or(Ok(()), Attachment::detach));
    // An app that has outlived its crun keeps the streams open until its guard kills it.
    drop(lock);
    streams.finish();
    let exit = ended?;
    cleaned?;
    if exit.by_sigterm {
        kernel::end_as_terminated();
    }
    Ok(exit.code)
}

#[derive(Default)]
struct PodExit {
    code: u8,
    /// `true` if the app died of the stop signal that a `SIGTERM` to this process became.
    by_sigterm: bool,
}

/// The two ends between which `sd_notify` messages are relayed.
struct NotifyRelay {
    from_apps: UnixDatagram,
    systemd_address: String,
}

struct Supervisor<'a> {
    pod: &'a Pod,
    /// The apps that run by their names, with the signals that each has yet to get.
    running: BTreeMap<&'a str, Vec<i32>>,
    /// Apps that are not ready, if systemd waits.
    starting: Vec<&'a App>,
    notify: Option<NotifyRelay>,
    /// Time at which the apps are killed, once this process has stopped them.
    kill_at: Option<Instant>,
}

impl<'a> Supervisor<'a> {
    async fn run(
        store: &Store,
        folder: &PodFolder,
        pod: &'a Pod,
        network: &mut Option<Attachment>,
        streams: &mut Streams,
    ) -> Result<PodExit> {
        let mut signals = stream::SelectAll::new();
        for kind in SIGNALS {
            let mut source =
                signal(SignalKind::from_raw(kind.as_raw())).cannot("wait for signals")?;
            signals.push(
                stream::poll_fn(move |context| source.poll_recv(context)).map(move |()| kind),
            );
        }
        let mut this = Self {
            pod,
            running: BTreeMap::new(),
            starting: Vec::new(),
            notify: notify(pod)?,
            kill_at: None,
        };
        if pod.network != Network::Host {
            network.insert(Attachment::new()?).connect(pod).await?;
        }
        let network = network.as_ref();
        network
            .and_then(Attachment::address)
            .map_or(Ok(()), |address| folder.note_address(address))?;
        let mut apps = FuturesUnordered::new();
        let commands = this.commands(store, folder, network, streams.is_terminal())?;
        for (app, mut command) in pod.apps.iter().zip(commands) {
            streams.connect(&mut command).cannot("create pipes")?;
            let mut child = tokio::process::Command::from(command)
                .kill_on_drop(true)
                .spawn()
                .cannot("run crun")?;
            apps.push(async move { (app, child.wait().await) });
            this.running.insert(&app.name, Vec::new());
            this.starting.extend(this.notify.as_ref().map(|_| app));
        }
        let mut exit = PodExit::default();
        let mut has_sigterm = false;
        let mut network_failure = None;
        let mut message = [0; 4096];
        let mut network_checks =
            tokio::time::interval_at(Instant::now() + NETWORK_INTERVAL, NETWORK_INTERVAL);
        while !apps.is_empty() {
            let is_busy = this.poll_apps();
            tokio::select! {
                biased;
                Some(signal) = signals.next() => {
                    has_sigterm |= signal == Signal::TERM;
                    this.send(signal);
                }
                Some((app, status)) = apps.next() => {
                    let code = this.ended(app, status.cannot("wait for crun")?);
                    // A full disk must not change the result.
                    folder.note_exit(&app.name, code).ok();
                    // The first failure decides.
                    if exit.code == 0 {
                        let is_stop_signal = [app.stop_signal, libc::SIGTERM].contains(&(i32::from(code) - 128));
                        exit = PodExit { code, by_sigterm: has_sigterm && is_stop_signal };
                    }
                }
                () = sleep_until(this.kill_at.unwrap_or_else(Instant::now)), if this.kill_at.is_some() => {
                    this.send(Signal::KILL);
                    this.kill_at = Some(Instant::now() + STOP_TIMEOUT);
                }
                Some(network) = async { network_checks.tick().await; network }, if network_failure.is_none() => {
                    network_failure = network.maintain(pod).await.err().inspect(|_| this.stop());
                }
                () = sleep(START_INTERVAL), if is_busy => {}
                Some(count) = this.receive(&mut message) => this.relay(&String::from_utf8_lossy(&message[..count])),
            }
        }
        network_failure.map_or(Ok(exit), Err)
    }

    /// Creates the namespaces and the roots. Returns the command of each app.
    fn commands(
        &self,
        store: &Store,
        folder: &PodFolder,
        network: Option<&Attachment>,
        has_terminal: bool,
    ) -> Result<Vec<std::process::Command>> {
        let pod = self.pod;
        let runtime = crun::folder(&self.pod.uuid);
        let own = |kind| PathBuf::from(format!("/proc/{}/ns/{kind}", std::process::id()));
        let mut namespaces = vec![("uts", own("uts"))];
        namespaces.extend(network.map(|network| ("network", network.namespace())));
        hide_mounts()?;
        crun::seal();
        use_usual_umask();
        // The guards find the processes of the pod by this namespace.
        kernel::unshare(UnshareFlags::NEWUTS).cannot("create a namespace")?;
        let hostname = pod.hostname.clone().unwrap_or_else(|| format!("rkt-{}", pod.uuid));
        rustix::system::sethostname(hostname.as_bytes()).cannot("set the hostname")?;
        let mut shared_memory = PathBuf::from("/dev/shm");
        if !pod.shares_ipc_with_host {
            kernel::unshare(UnshareFlags::NEWIPC).cannot("create a namespace")?;
            namespaces.push(("ipc", own("ipc")));
            let flags = MountFlags::NOSUID | MountFlags::NODEV;
            shared_memory = folder.of_app("").with_file_name("shm");
            files::make_folder(&shared_memory, 0o700)?;
            tracing::debug!(source = "tmpfs", target = ?shared_memory, "mounting");
            rustix::mount::mount("shm", &shared_memory, "tmpfs", flags, c"mode=1777")
                .cannot("mount `/dev/shm`")?;
        }
        let command = |app: &App| {
            let root =
                Root::of_app(store, folder, pod, app, network.and_then(Attachment::address))?;
            let identity = root.identity(&app.user)?;
            let mut environment = identity.environment(&app.environment);
            environment.insert("AC_APP_NAME".to_owned(), app.name.clone());
            environment.entry("HOSTNAME".to_owned()).or_insert_with(|| hostname.clone());
            root.check_program(app, &environment["PATH"])?;
            let mut binds = BTreeMap::from([("/dev/shm".into(), Bind::of(&shared_memory))]);
            if app.init == Init::Tini {
                binds.insert(TINI_INSIDE.into(), Bind { is_read_only: true, ..Bind::of(TINI) });
            } else if app.init == Init::Systemd {
                environment.entry("container".to_owned()).or_insert_with(|| "rkt".to_owned());
            }
            if self.notify.is_some() {
                binds.insert(NOTIFY_SOCKET.into(), Bind::of(runtime.join("notify")));
                environment.insert("NOTIFY_SOCKET".to_owned(), NOTIFY_SOCKET.to_owned());
                let watchdog = environment::variable("WATCHDOG_USEC");
                environment.extend(watchdog.map(|time| ("WATCHDOG_USEC".to_owned(), time)));
            }
            for path in app.writable.iter().filter(|_| app.is_read_only) {
                binds.insert(path.clone(), Bind::of(root.outside(path)?));
            }
            for (target, name) in &app.mounts {
                let volume = &pod.volumes[name];
                let source = folder.source(name, volume);
                let is_read_only = volume.is_read_only;
                // crun 1.8 cannot make a file read-only recursively.
                let is_recursive = volume.is_recursive && source.is_dir();
                binds.insert(target.clone(), Bind { source, is_read_only, is_recursive });
            }
            let bundle = Bundle {
                app,
                root: root.path,
                identity,
                environment,
                has_terminal,
                namespaces: &namespaces,
                binds,
            };
            crun::run(&pod.uuid, &bundle)
        };
        pod.apps.iter().map(command).collect()
    }

    /// Delivers signals, and notes the apps that have started. Returns `true` if some of that must wait.
    fn poll_apps(&mut self) -> bool {
        let uuid = &self.pod.uuid;
        for app in &self.pod.apps {
            if let Some(signals) = self.running.get_mut(&*app.name) {
                signals.retain(|signal| !crun::signal(uuid, app, *signal));
            }
        }
        self.note_ready(|app| !app.notifies && crun::init(uuid, app).is_some());
        self.running.values().any(|signals| !signals.is_empty())
            || self.starting.iter().any(|app| !app.notifies)
    }

    fn send(&mut self, signal: Signal) {
        tracing::debug!(?signal, "signaling the apps");
        for app in &self.pod.apps {
            if let Some(signals) = self.running.get_mut(&*app.name) {
                let is_stop = signal == Signal::TERM;
                signals.push(if is_stop { app.stop_signal } else { signal.as_raw() });
            }
        }
    }

    fn stop(&mut self) {
        if self.kill_at.is_none() {
            self.kill_at = Some(Instant::now() + STOP_TIMEOUT);
            self.send(Signal::TERM);
        }
    }

    /// Returns the exit code of an app. A failure stops the others.
    fn ended(&mut self, app: &App, status: std::process::ExitStatus) -> u8 {
        self.running.remove(&*app.name);
        let code = status.code().filter(|_| crun::has_started(&self.pod.uuid, &app.name));
        let code = code.or(status.signal().map(|signal| 128 + signal));
        let code = code.and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILED);
        tracing::debug!(app = app.name, code, "app exited");
        if code == 0 {
            self.note_ready(|other| other.name == app.name);
        } else {
            self.starting.clear();
            self.stop();
        }
        code
    }

    async fn receive(&self, message: &mut [u8]) -> Option<usize> {
        self.notify.as_ref()?.from_apps.recv(message).await.ok()
    }

    fn relay(&mut self, message: &str) {
        let mut lines: Vec<_> = message
            .lines()
            .filter(|line| MESSAGES.iter().any(|known| line.starts_with(known)))
            .collect();
        // Each `READY=1` counts for one app.
        if lines.contains(&"READY=1")
            && let Some(app) = self.starting.iter().find(|app| app.notifies).copied()
        {
            self.note_ready(|other| other.name == app.name);
        }
        lines.retain(|line| *line != "READY=1" || self.starting.is_empty());
        self.notify_systemd(&lines.join("\n"));
    }

    fn note_ready(&mut self, is_ready: impl Fn(&App) -> bool) {
        if !self.starting.is_empty() {
            self.starting.retain(|app| !is_ready(app));
            if self.starting.is_empty() {
                self.notify_systemd("READY=1");
            }
        }
    }

    /// Sends a message to systemd. If that fails, its own timeout ends the wait.
    fn notify_systemd(&self, message: &str) {
        let Some(relay) = self.notify.as_ref().filter(|_| !message.is_empty()) else { return };
        let path = &relay.systemd_address;
        let send = || {
            let to = path
                .strip_prefix('@')
                .map_or_else(|| SocketAddr::from_pathname(path), SocketAddr::from_abstract_name)?;
            // Its queue may be full while many units start.
            let socket = std::os::unix::net::UnixDatagram::unbound()?;
            socket.set_write_timeout(Some(NOTIFY_TIMEOUT))?;
            socket.send_to_addr(message.as_bytes(), &to)
        };
        send().ok();
    }
}

/// Opens the socket for the messages of the apps, if systemd wants them.
fn notify(pod: &Pod) -> Result<Option<NotifyRelay>> {
    let Some(systemd_address) = environment::variable("NOTIFY_SOCKET") else { return Ok(None) };
    let path = crun::folder(&pod.uuid).join("notify");
    let socket = UnixDatagram::bind(&path).cannot("create a socket")?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).cannot("create a socket")?;
    Ok(Some(NotifyRelay { from_apps: socket, systemd_address }))
}
