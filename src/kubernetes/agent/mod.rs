//! The agent: in each round it compares this machine with its settings, and takes the next step.
//!
//! ```text
//!   settings ─▶ checks ─▶ claims ─▶ files ─▶ programs and their version ─▶ units ─▶ labels, new version
//! ```
//! A round ends at the first step that refuses or must wait. What runs already then stays as it is.

mod install;
mod plan;
mod upgrade;

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use crate::SECRETS;
use crate::SETTINGS;
use crate::addons;
use crate::api::{Api, ApiError};
use crate::apiservers::View;
use crate::claims;
use crate::files::{KUBELET, Node, Proof};
use crate::node;
use crate::refusals::{self, Halt, Refusal};
use crate::state::{self, State};
use crate::version::{self, Hold, Version};
use crate::workers::{self, Asking};
use base::durable_file::{self, Attributes};
use base::env_file;
use base::exit::chain;
use base::host::Host;
use base::http::client::HttpClient;
use base::motd::LoginMessage;
use base::systemd::{Systemd, Verb};
use provision::cloudinit::Root;
use provision::extensions::Store;
use provision::wire::kubernetes::{NAME, Secrets, Settings};
use provision::wire::trust::ROTATION_MARK;
use rpc::keys_http::KeysClient;

/// Time between two rounds, unless an apiserver changes.
const INTERVAL: Duration = Duration::from_secs(3);
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a program that does not work is named at login.
const START_TIME: Duration = Duration::from_mins(3);
/// File in which flanneld describes the network.
const SUBNET_FILE: &str = "/run/flannel/subnet.env";

#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) host: Arc<dyn Host>,
    /// File system: `Host` cannot write or list files.
    pub(crate) root: Root,
    pub(crate) systemd: Arc<dyn Systemd>,
    /// Client with the machine's certificate for the store.
    pub(crate) store: HttpClient,
    pub(crate) api: Api,
    pub(crate) extensions: Store,
    pub(crate) view: watch::Receiver<View>,
}

/// Results of earlier rounds.
#[derive(Debug, Default)]
struct Done {
    /// Node whose files are written.
    installed: Option<Node>,
    /// Time of the last claim to its name.
    claimed_at: Option<Instant>,
    /// `true` if the Node object has its labels and taints.
    is_marked: bool,
    units: plan::UnitHistory,
    /// Time since which a program does not work.
    failing_since: Option<Instant>,
    upgrade: upgrade::UpgradeHistory,
    asking: Asking,
}

impl Agent {
    /// Runs until the section has left the cloud-config.
    pub(crate) async fn run(&self) {
        let (for_addons, settings) = watch::channel(None);
        let (for_workers, member) = watch::channel(None);
        let (of_addons, problem) = watch::channel(None);
        let rounds = async {
            let mut done = Done::default();
            let mut shown = None;
            let mut view = self.view.clone();
            let mut state = State::default();
            while self.root.at(SETTINGS).exists() {
                state = State { view: view.borrow_and_update().clone(), waits_for: None, ..state };
                state.problems = Vec::from_iter(problem.borrow().clone());
                if let Err(halt) = self.round(&mut done, &mut state).await {
                    report(&halt, &mut state);
                }
                let node = done.installed.as_ref().filter(|_| state.view.is_serving);
                for_addons.send_replace(node.map(|node| node.settings.clone()));
                for_workers.send_replace(node.cloned());
                if shown.as_ref() != Some(&state) {
                    show(&self.root, &state, &shown.replace(state.clone()).unwrap_or_default());
                }
                timeout(INTERVAL, view.changed()).await.ok();
            }
        };
        tokio::select! {
            biased;
            () = rounds => {}
            () = addons::follow(&*self.host, &self.root, settings, of_addons) => {}
            () = workers::answer_all(|| self.keys(), &self.api, member, self.view.clone()) => {}
        }
        info!("the section has left the cloud-config");
        self.leave().await;
        show(&self.root, &State::default(), &State::default());
    }

    async fn round(&self, done: &mut Done, state: &mut State) -> Result<(), Halt> {
        // A node that runs on under a refused config keeps its name.
        self.renew_name(done).await?;
        let node = self.node(&state.view, &mut done.asking).await?;
        if done.installed.as_ref() != Some(&node) {
            self.check(&node).await?;
            done.units.outdated.extend(self.install(&node)?);
            done.installed = Some(node.clone());
            done.claimed_at = Some(Instant::now());
            done.is_marked = false;
            state.name.clone_from(&node.name);
            state.address = node.address.to_string();
        }
        let version = self.programs(&state.view)?;
        state.failing = self.run_units(&state.view, &mut done.units).await?;
        state.version = Some(version);
        if state.failing.is_empty() {
            done.failing_since = None;
        } else if done.failing_since.get_or_insert_with(Instant::now).elapsed() > START_TIME {
            let unit = &state.failing[0];
            state.problems.push(format!("{unit} does not work; `journalctl -u {unit}` tells why"));
        }
        if !done.is_marked && state.view.has_api() {
            done.is_marked = self.mark(&node, state).await;
        }
        self.upgrade(version, &mut done.upgrade, state).await;
        Ok(())
    }

    /// Returns a client of the members themselves. Through a proxy, a store with users would not know this one.
    fn keys(&self) -> KeysClient {
        KeysClient::new(self.store.clone(), self.view.borrow().stores())
            .with_deadline(STORE_TIMEOUT)
    }

    async fn node(&self, view: &View, asking: &mut Asking) -> Result<Node, Halt> {
        let settings: Settings = read(&self.root, SETTINGS)?;
        let secrets: Option<Secrets> =
            (!settings.has_token).then(|| read(&self.root, SECRETS)).transpose()?;
        let address = settings.address.ok_or(Refusal::NoAddress)?;
        let name = refusals::node_name(&self.host.hostname().unwrap_or_default(), address);
        let is_member = view.is_member.filter(|_| !view.apiservers.is_empty());
        let is_member = is_member.ok_or(Halt::Waits("the store"))?;
        let (name, proof) = if let Some(secrets) = secrets {
            (name, Proof::Secrets(secrets.at(read(&self.root, ROTATION_MARK).ok().as_ref())))
        } else {
            let own = workers::own_certificate(&self.root).map_err(Refusal::Certificates)?;
            asking.proof(&self.keys(), &own, (name, address), view.has_api()).await?
        };
        Ok(Node { name, address, is_member, settings, proof })
    }

    async fn check(&self, node: &Node) -> Result<(), Halt> {
        let read = |path: &str| self.host.read(Path::new(path)).unwrap_or_default();
        if let Some(mib) = refusals::total_mib(&String::from_utf8_lossy(&read("/proc/meminfo"))) {
            refusals::check_memory(mib, node.is_member)?;
        }
        // The store may have another network than the config.
        let of_flannel = env_file::parse(&read(SUBNET_FILE)).remove("FLANNEL_NETWORK");
        if node.settings.has_flannel
            && of_flannel.is_none()
            && !claims::is_founded(&self.keys()).await?
        {
            return Err(Halt::Waits("flanneld"));
        }
        if let Some(why) = node.settings.overlap(of_flannel.and_then(|text| text.parse().ok())) {
            return Err(Refusal::Overlap(why).into());
        }
        let id = self.host.machine_id().unwrap_or_default();
        if let Some(holder) =
            workers::holder(&self.keys(), &node.name).await?.filter(|holder| *holder != id)
        {
            return Err(Refusal::NameOfWorker { name: node.name.clone(), holder }.into());
        }
        claims::name(&self.keys(), node).await?;
        claims::settings(&self.keys(), node).await
    }

    /// Keeps the node's name. If another machine took it while this one was cut off, the kubelet stops.
    async fn renew_name(&self, done: &mut Done) -> Result<(), Halt> {
        let is_due = done.claimed_at.is_some_and(|at| at.elapsed() >= claims::RENEWAL);
        let Some(node) = done.installed.as_ref().filter(|_| is_due) else { return Ok(()) };
        done.claimed_at = Some(Instant::now());
        let Err(Halt::Refused(why)) = claims::name(&self.keys(), node).await else { return Ok(()) };
        done.installed = None;
        done.units.started.remove(KUBELET);
        self.job(Verb::Stop, KUBELET).await?;
        Err(Halt::Refused(why))
    }

    /// Returns the version of the programs if they may run. From then on, a new extension waits for a reboot.
    fn programs(&self, view: &View) -> Result<Version, Halt> {
        let Some(version) = Version::installed(&self.root) else {
            if self.extensions.is_merged(NAME) {
                return Err(Refusal::ForeignExtension.into());
            }
            // `corebox extensions` tells why.
            return Err(Halt::Waits("its extension"));
        };
        let runtimes = ["/usr/bin/containerd", "/usr/lib/kubernetes/bin/containerd"];
        if !runtimes.iter().any(|path| self.root.at(path).exists()) {
            return Err(Refusal::NoRuntime.into());
        }
        if !self.extensions.is_held(NAME) {
            version::check(version, None, view).map_err(|hold| match hold {
                Hold::Jump { .. } => Halt::Refused(Refusal::Version(hold)),
                Hold::Members(_) => Halt::Members(hold),
            })?;
            self.extensions.hold(NAME, true).map_err(Refusal::File)?;
        }
        Ok(version)
    }

    /// Returns `true` once the node has its labels and taints.
    async fn mark(&self, node: &Node, state: &mut State) -> bool {
        let Ok(Some(found)) = self.api.node(&node.name).await else { return false };
        let Some(patch) = node::marks(&found, node) else { return true };
        let Err(error) = self.api.patch_node(&node.name, &patch).await else { return true };
        if node.settings.has_token
            && matches!(error, ApiError::Refused { status: http::StatusCode::FORBIDDEN, .. })
        {
            state.problems.push(format!(
                "a worker cannot give itself these labels; use `kubectl label`: {error}"
            ));
            return false;
        }
        info!(error = %chain(&error), "labels and taints are not set yet");
        false
    }
}

fn read<T: DeserializeOwned>(root: &Root, path: &'static str) -> Result<T, Halt> {
    let refused = |source| Halt::Refused(Refusal::Config { path, source });
    match fs::read(root.at(path)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(Halt::Waits("the cloud-config")),
        Err(error) => Err(refused(error)),
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| refused(error.into())),
    }
}

fn report(halt: &Halt, state: &mut State) {
    let why = chain(halt);
    if !matches!(halt, Halt::Refused(_)) {
        state.waits_for = Some(why);
    } else if state.version.is_some() {
        state.problems.insert(0, format!("Kubernetes runs on as it was: {why}"));
    } else {
        state.problems.insert(0, format!("Kubernetes does not start: {why}"));
    }
}

/// Writes the state to its file, and its problems to the journal and the login message.
fn show(root: &Root, state: &State, before: &State) {
    for problem in state.problems.iter().filter(|problem| !before.problems.contains(problem)) {
        warn!("{problem}");
    }
    if let Some(what) = state.waits_for.as_ref().filter(|_| state.waits_for != before.waits_for) {
        info!("{what}");
    }
    if let Err(error) = LoginMessage::new(&root.at("/"), "45-kubernetes").set(&state.problems) {
        warn!("{}", chain(&error));
    }
    let path = root.at(state::FILE);
    let text = serde_json::json!(state).to_string();
    if let Err(error) = durable_file::replace(&path, text.as_bytes(), Attributes::default()) {
        warn!("{}", chain(&error));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_settings_wait_and_damaged_ones_are_shown() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let mut state = State::default();
        report(&read::<Settings>(&root, "/a").unwrap_err(), &mut state);
        assert_eq!(state.waits_for.as_deref(), Some("it waits for the cloud-config"));
        fs::write(root.at("/a"), "x").unwrap();
        report(&read::<Settings>(&root, "/a").unwrap_err(), &mut state);
        show(&root, &state, &State::default());
        assert_eq!(
            fs::read_to_string(root.at("/run/motd.d/45-kubernetes")).unwrap(),
            "\nKubernetes does not start: cannot use `/a`: expected value at line 1 column 1\n"
        );
        assert_eq!(State::read(&root), Some(state));
    }
}
