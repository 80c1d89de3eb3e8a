//! Loads, starts, stops and unloads one unit on this machine.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::daemon::agent::drop_ins::DropIns;
use crate::daemon::agent::fence::Fences;
use crate::daemon::agent::secrets::{SecretError, SecretFolder};
use crate::daemon::agent::unit_folder::UnitFolder;
use crate::daemon::isolation::networks::Networks;
use crate::daemon::job::Unit;
use crate::daemon::registry::RegistryClient;
use crate::daemon::services::monitor::Monitor;
use crate::daemon::view::ClusterView;
use base::durable_file::WriteError;
use base::exit::chain;
use base::systemd::{self, Lasting, Systemd, SystemdError, Verb};
use fleet_api::wire::UnitName;
use fleet_api::wire::registry::MachineObject;

/// Services that the agent uses.
#[derive(Debug, Clone)]
pub struct AgentContext {
    /// This machine, as configured.
    pub me: MachineObject,
    /// Shared view of the cluster.
    pub view: Arc<ClusterView>,
    pub systemd: Arc<dyn Systemd>,
    /// Directory for unit files.
    pub folder: UnitFolder,
    pub secrets: SecretFolder,
    pub drop_ins: DropIns,
    pub fences: Arc<Fences>,
    pub networks: Arc<Networks>,
    pub registry: RegistryClient,
    /// Watches the health of units.
    pub monitor: Arc<Monitor>,
}

#[derive(Debug, thiserror::Error)]
pub enum UnitError {
    #[error("cannot write the file of `{unit}`")]
    Write { unit: String, source: WriteError },
    #[error("cannot remove the file of `{unit}`")]
    Remove { unit: String, source: std::io::Error },
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error("cannot {what} `{unit}`")]
    Systemd {
        /// Operation, as a verb.
        what: &'static str,
        unit: String,
        source: SystemdError,
    },
}

/// Returns the name of a unit for systemd, which knows fewer types.
pub fn to_systemd_name(unit: &UnitName) -> Result<systemd::UnitName, SystemdError> {
    systemd::UnitName::parse(unit.as_str())
}

fn failed(what: &'static str, unit: &str) -> impl FnOnce(SystemdError) -> UnitError {
    move |source| UnitError::Systemd { what, unit: unit.to_owned(), source }
}

/// Need for a `daemon-reload` after a unit was linked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reload {
    /// systemd reads the file when it starts the unit.
    Unneeded,
    /// systemd has an older version in memory, or `[Install]` changes other units.
    Needed,
}

/// Writes and links a unit file. A reload can take seconds and would delay a failover, so it is
/// only requested if needed. The drop-ins come before the link, so systemd reads them when it finds the unit.
pub async fn load(
    context: &AgentContext,
    unit: &Unit,
    image: Option<&str>,
) -> Result<Reload, UnitError> {
    let name = unit.name.to_string();
    let systemd_name = to_systemd_name(&unit.name).map_err(failed("load", &name))?;
    let states = context.systemd.states(std::slice::from_ref(&systemd_name)).await;
    let states = states.map_err(failed("query", &name))?;
    let in_memory = states.get(&systemd_name).is_some_and(|state| state.load != "not-found");
    context.secrets.declare(unit)?;
    let unwritten = |source| UnitError::Write { unit: name.clone(), source };
    let has_fence = context.fences.declare(unit).map_err(unwritten)?;
    context.drop_ins.declare(unit, image).map_err(unwritten)?;
    context.folder.write(&unit.name, &unit.file).map_err(unwritten)?;
    let file = context.folder.file(&unit.name);
    context.systemd.link(&file).await.map_err(failed("link", &name))?;
    let installs = unit.file.has_section("Install");
    if installs {
        let enabled = context.systemd.enable(&[systemd_name], Lasting::Runtime).await;
        if let Err(source) = enabled {
            context
                .folder
                .remove(&unit.name)
                .map_err(|source| UnitError::Remove { unit: name.clone(), source })?;
            return Err(failed("enable", &name)(source));
        }
    }
    context.networks.declare(unit).map_err(unwritten)?;
    context.fences.hold(&name);
    Ok(if in_memory || installs || has_fence { Reload::Needed } else { Reload::Unneeded })
}

/// Runs a job, and waits for its end.
pub async fn job(
    context: &AgentContext,
    verb: Verb,
    what: &'static str,
    unit: &str,
) -> Result<(), UnitError> {
    let systemd_name = systemd::UnitName::parse(unit).map_err(failed(what, unit))?;
    if verb == Verb::Stop {
        context.monitor.leave(unit).await;
    }
    context.systemd.run(verb, &systemd_name).await.map_err(failed(what, unit))
}

/// Gets the secrets and the lease of a unit and starts it, unless a stop has come meanwhile.
pub async fn start(
    context: &AgentContext,
    unit: &str,
    overtaken: &CancellationToken,
) -> Result<(), UnitError> {
    let keys = context.registry.keys();
    let prepare = async {
        context.secrets.fetch(unit, &*keys).await?;
        context.fences.open(unit).await.map_err(failed("fence", unit))
    };
    let Some(prepared) = overtaken.run_until_cancelled(prepare).await else { return Ok(()) };
    prepared?;
    job(context, Verb::Start, "start", unit).await
}

/// Stops a unit and removes its file.
pub async fn unload(context: &AgentContext, unit: &str) -> Result<(), UnitError> {
    let systemd_name = systemd::UnitName::parse(unit).map_err(failed("unload", unit))?;
    context.monitor.leave(unit).await;
    match context.systemd.run(Verb::Stop, &systemd_name).await {
        Ok(()) | Err(SystemdError::NotFound { .. }) => {}
        Err(source) => return Err(failed("stop", unit)(source)),
    }
    context.fences.release(unit).await.map_err(failed("stop the fence of", unit))?;
    let disabled =
        context.systemd.disable(std::slice::from_ref(&systemd_name), Lasting::Runtime).await;
    if let Err(error) = disabled {
        tracing::debug!(%unit, why = %chain(&error), "not disabled");
    }
    context.systemd.reset_failed(&systemd_name).await.map_err(failed("reset", unit))?;
    let Ok(name) = UnitName::parse(unit) else { return Ok(()) };
    context.secrets.remove(unit)?;
    let released = context.networks.remove(unit);
    released.map_err(|source| UnitError::Write { unit: unit.to_owned(), source })?;
    // The drop-ins go last: a unit file without them could run unfenced, or unchecked.
    let removed = context.folder.remove(&name).and_then(|()| context.fences.remove(unit));
    let removed = removed.and_then(|()| context.drop_ins.remove(unit));
    removed.map_err(|source| UnitError::Remove { unit: unit.to_owned(), source })
}
