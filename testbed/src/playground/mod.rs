//! The cluster of `cargo xtask try`: three members of `corebox cluster new`, with an application.
//!
//! ```text
//!        this computer                    │ the lab's namespace
//!   browser ─▶ 127.0.0.1:PORT ─ forward ──┼─▶ vulcand, published ports, the dashboard
//!   corebox, fleetctl ───────── shell ────┼─▶ the store, ssh
//!   the internet ◀───────────── gateway ──┼── machines
//! ```
//!
//! One process owns all of it, and runs until the lab is removed. It adds no interface, route or
//! firewall rule to this computer.
//!
//! **Not here:** the builds and the checks of this computer (`xtask`); the command that waits for
//! the start (`try_verb`).

mod forward;
mod gateway;
mod guestbook;
mod machines;
mod published;
pub mod release;
mod shell;

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use crate::cluster::Kind;
use crate::error::{LabError, chain};
use crate::lab::{self, Lab, LabFolders};
use crate::local::{PowerCommand, control};
use crate::operator::Operator;
use crate::process::{Lifetime, Program, RunningProgram};
use crate::progress::{Steps, say};
use crate::tls::Credentials;
use crate::view::ClusterView;
use crate::{registry, wait};
use forward::{Forward, Forwarder, Target};
use gateway::Gateway;
use machines::Machines;

/// Numbers of the nodes.
pub const NODES: [u8; 3] = [1, 2, 3];
/// Timeout for a step of the start. Emulated machines on a busy computer need most of it.
pub const STEP_TIMEOUT: Duration = Duration::from_mins(30);

/// Name of the cluster, of its directory and of its context.
const NAME: &str = "try";
/// Port of vulcand. No service can publish it, so it is also the site's default port on this computer.
const VULCAND_PORT: u16 = 8181;
/// Timeout for a step that needs no machine.
const HOST_TIMEOUT: Duration = Duration::from_mins(2);
/// Interval between two checks of the machines and the gateway.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Files by which other processes learn about the cluster.
#[derive(Debug)]
pub struct PlaygroundFiles {
    /// Output of its process.
    pub log: PathBuf,
    /// URLs, and the line for a shell. It appears when the start is complete.
    pub addresses: PathBuf,
    /// Things to try.
    pub suggestions: PathBuf,
    /// State of the published ports.
    pub ports: PathBuf,
    /// Socket for [`PowerCommand`]s.
    pub control: PathBuf,
}

impl PlaygroundFiles {
    #[must_use]
    pub fn of(id: &str) -> Self {
        let LabFolders { dir, sockets, .. } = LabFolders::of(id);
        Self {
            log: dir.join("try.log"),
            addresses: dir.join("addresses.txt"),
            suggestions: dir.join("suggestions.txt"),
            ports: dir.join("ports.txt"),
            control: sockets.join("control.sock"),
        }
    }
}

/// Returns `true` if a machine of a running cluster has no power.
#[must_use]
pub fn is_off(lab: &Lab, number: u8) -> bool {
    machines::off_marker(lab, number).exists()
}

/// Returns a certificate for the store of a running cluster.
pub fn credentials(lab: &Lab) -> Result<Credentials, LabError> {
    Operator::existing(lab).named(NAME).credentials()
}

/// Starts the cluster in an empty lab, and serves it until the lab is removed.
pub fn serve(id: &str, kind: Kind, port: Option<u16>) -> Result<(), LabError> {
    lab::record_server(id)?;
    let site = listen_for_site(port)?;
    let steps = Steps::default();

    let lab = &Lab::start_with_resolver(LabFolders::of(id), gateway::RESOLVER)?;
    let gateway = Gateway::start(lab)?;
    let operator = Operator::in_lab(lab)?.named(NAME);
    let mut machines = steps
        .step("`corebox cluster new`; three machines are powered on", || {
            Machines::found(lab, &operator, kind)
        })?;

    run(lab, &operator, &mut machines, gateway, site, &steps).inspect_err(|_| machines.keep_logs())
}

fn run(
    lab: &Lab,
    operator: &Operator,
    machines: &mut Machines<'_>,
    mut gateway: Gateway<'_>,
    site: TcpListener,
    steps: &Steps,
) -> Result<(), LabError> {
    let files = PlaygroundFiles::of(lab.id());
    let credentials = operator.credentials()?;
    let view = ClusterView::Lab(lab.net(), Some(&credentials));

    let _registry = steps.step("the lab's registry gets the images", || {
        let running = registry::start(lab)?;
        registry::push_postgres(lab).map(|()| running)
    })?;
    steps.step("the machines form a cluster, with flannel and Docker", || machines.ready(view))?;
    steps.step("`corebox deploy`: a web server and PostgreSQL", || guestbook::deploy(operator))?;

    let forwarder = Forwarder::start(lab.id(), machines.powered())?;
    let site = forwarder.add(site, Target::Machines(VULCAND_PORT))?;
    let dashboard = Dashboard::start(operator, &forwarder, site.address().port())?;
    steps.step("the site answers", || guestbook::wait_for_page(site.address()))?;

    let _shell = shell::prepare(lab, operator, &dashboard.url)?;
    let requests = listen_for_commands(&files.control)?;
    published::follow(lab.id(), credentials.clone(), forwarder, files.ports);
    write_private(&files.suggestions, &guestbook::suggestions(view)?)?;
    write_private(&files.addresses, &addresses(site.address(), &dashboard.url))?;

    // `cargo clean` removes the files, and `down` would then not find this process.
    while files.addresses.exists() {
        if let Ok((command, reply)) = requests.recv_timeout(CHECK_INTERVAL) {
            reply.send(machines.execute(command)).ok();
        }
        if let Err(error) = machines.follow_shutdowns().and_then(|()| gateway.revive()) {
            say(&chain(&error));
        }
    }
    Ok(())
}

/// Opens the port of the site. Only a port that the user has named must be free.
fn listen_for_site(port: Option<u16>) -> Result<TcpListener, LabError> {
    match port {
        Some(port) => forward::listen(port),
        None => forward::listen(VULCAND_PORT).or_else(|error| {
            say(&format!("{}; the site gets another port", chain(&error)));
            forward::listen(0)
        }),
    }
}

/// Command with the way back for its result.
type PowerRequest = (PowerCommand, Sender<Result<(), LabError>>);

/// Passes commands on to the main thread, since a machine dies with the thread that started it.
fn listen_for_commands(socket: &Path) -> Result<Receiver<PowerRequest>, LabError> {
    let listener = UnixListener::bind(socket).map_err(LabError::file("listen at", socket))?;
    let (sender, requests) = mpsc::channel();

    std::thread::spawn(move || {
        control::serve(&listener, |command| {
            let (reply, result) = mpsc::channel();
            sender.send((command, reply)).ok();
            result.recv().map_err(|_| LabError::Missing("the cluster has ended".to_owned()))?
        });
    });
    Ok(requests)
}

/// `corebox dashboard` in the lab, with a port on this computer.
struct Dashboard {
    url: String,
    _program: RunningProgram,
    _forward: Forward,
}

impl Dashboard {
    fn start(operator: &Operator, forwarder: &Forwarder, site_port: u16) -> Result<Self, LabError> {
        let log = operator.home.join("dashboard.log");
        let command = format!("exec corebox dashboard --site-port {site_port}");
        let program = operator.program(&command).start(Lifetime::Owned, &log)?;
        let (port, token) = wait::until("the dashboard", HOST_TIMEOUT, || {
            let text = fs::read_to_string(&log).unwrap_or_default();
            Self::port_and_token(&text).ok_or(text)
        })?;

        let inside = SocketAddrV4::new(Ipv4Addr::LOCALHOST, port);
        let forward = forwarder.add(forward::listen(0)?, Target::Server(inside))?;
        let url = format!("http://{}/#{token}", forward.address());
        Ok(Self { url, _program: program, _forward: forward })
    }

    fn port_and_token(output: &str) -> Option<(u16, String)> {
        let (_, rest) = output.split_once("http://127.0.0.1:")?;
        let (port, token) = rest.split_once('\n')?.0.split_once("/#")?;
        Some((port.parse().ok()?, token.to_owned()))
    }
}

fn addresses(site: SocketAddrV4, dashboard: &str) -> String {
    format!(
        "\n  Site        http://{site}/\n  Dashboard   {dashboard}\n\n\
         To use `corebox` and `fleetctl` in this shell:\n\n  . {}\n",
        shell::word(&lab::environment())
    )
}

/// Replaces a file that only root may read.
fn write_private(path: &Path, text: &str) -> Result<(), LabError> {
    write(path, text, 0o600)
}

/// Replaces a file atomically.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), LabError> {
    use base::durable_file::{Attributes, replace};
    replace(path, text.as_bytes(), Attributes::mode(mode))
        .map_err(|error| LabError::Missing(chain(&error)))
}

/// Waits until a program that was just started has had its effect. Fails with its log if it ends.
fn wait_for_start(
    program: Program,
    log: &Path,
    mut is_ready: impl FnMut(&RunningProgram) -> bool,
) -> Result<RunningProgram, LabError> {
    let command = program.shown();
    let mut running = program.start(Lifetime::Owned, log)?;
    wait::until(&format!("`{command}`"), HOST_TIMEOUT, || {
        (running.ended().is_some() || is_ready(&running)).ok_or("it is starting")
    })?;

    let Some(status) = running.ended() else { return Ok(running) };
    Err(LabError::Failed { command, status, output: fs::read_to_string(log).unwrap_or_default() })
}
