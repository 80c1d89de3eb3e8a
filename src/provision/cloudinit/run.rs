//! One run, from the sources to a provisioned machine.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use tracing::{info, warn};

use super::Machine;
use super::apply::Mode;
use super::change::without_overwritten;
use super::claims::{Claims, KEY_SET};
use super::cloud_config::{self, PlanInput};
use super::error::ApplyError;
use super::missing_addresses::{refuse_settings, refuse_steps};
use super::network;
use super::own_address;
use super::plan::Plan;
use super::preview::{self, PreviewLine};
use super::provisioned::RecordFile;
use super::report::Report;
use super::rollback::{Rollback, RollbackError};
use super::sources::{self, RawUserData, ReadError, SelectError, Source, SourceData};
use super::steps::Step;
use super::units::UnitError;
use super::user_data::{self, Contents, ParsedUserData, UserDataError};
use crate::ignition::boot::grow_root;
use crate::ignition::{self, IMAGE_ETC};
use crate::wire::cloud_config::config::{CloudConfig, User};
use crate::wire::cloud_config::finding::{Finding, Kind};
use crate::wire::cloud_config::metadata::Metadata;
use crate::wire::cloud_config::substitute::Addresses;
use crate::wire::cloud_config::validate;
use crate::wire::kept::{COPY, SUCCESSOR, SettingsCopy, succeed};
use crate::wire::network::NetworkKind;
use crate::wire::trust::ROTATION_MARK;
use crate::wire::{extension, ssh_keys};
use base::exit::{Hint, chain};
use base::host::Host;
use base::host::users::group_name_in;
use base::systemd::SystemdError;

/// Settings of a run.
#[derive(Debug, Clone)]
pub struct Options {
    /// Possible sources, in order of preference.
    pub sources: Vec<Source>,
    /// Addresses from the environment.
    pub environment: Addresses,
    /// Directory for scripts and records.
    pub workspace: PathBuf,
    /// Name of the key set for keys from user-data and metadata.
    pub ssh_key_name: String,
    /// Format of the network data to apply, if any.
    pub network: Option<NetworkKind>,
}

/// A run could not start.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// No source is available.
    #[error(transparent)]
    Select(#[from] SelectError),
    /// User-data to validate cannot be read.
    #[error(transparent)]
    UserData(UserDataError),
    #[error(transparent)]
    Try(#[from] RollbackError),
    #[error("an Ignition config cannot be taken back; `--plan` shows what it would do")]
    TryOfIgnition,
}

impl Hint for RunError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Try(error) => error.hint(),
            Self::Select(_) | Self::UserData(_) | Self::TryOfIgnition => None,
        }
    }
}

/// Result of a run.
#[derive(Debug)]
pub enum Outcome {
    /// User-data is an Ignition config, and this system is not the image; nothing was done.
    Ignition,
    /// User-data is Ignition or Butane. Only the metadata was applied.
    ForIgnition {
        config: String,
        /// `true` if a step for the metadata has failed.
        has_failures: bool,
    },
    /// User-data was applied as far as possible.
    Applied {
        /// Error that made most of user-data unusable.
        refused: Option<UserDataError>,
        /// Number of invalid values that were skipped.
        mistakes: usize,
        /// Errors of failed steps.
        failures: Vec<ApplyError>,
    },
}

/// Provisions the machine. Problems are also written to `console`, if possible.
///
/// Hostname, users and ssh keys come first and are applied even if the rest of user-data is
/// broken.
pub async fn run(
    options: &Options,
    machine: &Machine,
    console: &mut (dyn Write + Send),
) -> Result<Outcome, RunError> {
    let mut report = Report::new(console);
    let request = match read_request(options, machine, Mode::Apply, &mut report).await {
        Ok(Some(request)) => request,
        Ok(None) => return Ok(Outcome::Ignition),
        // Whoever names a file sees the error.
        Err(error) if matches!(options.sources[..], [Source::File(_)]) => return Err(error),
        Err(error) => {
            report.show_error(&chain(&error));
            report.write_login_message(&options.sources, &machine.root);
            return Err(error);
        }
    };
    let applied = request.plan.execute(machine, &options.workspace, Mode::Apply).await;
    let outcome = request.finish(applied.failures, &mut report);
    report.write_login_message(&options.sources, &machine.root);
    Ok(outcome)
}

/// Sets up only the network of a source. Without DHCP, all else at a boot waits for this.
pub async fn network_only(options: &Options, machine: &Machine) -> Result<Outcome, RunError> {
    let (_, reader) = sources::select(&options.sources, machine).await?;
    let failures = match network::read(options.network, &reader.await.network) {
        Ok(network) => {
            let steps = network.iter().flat_map(cloud_config::network).collect();
            apply_early(steps, options, machine).await
        }
        Err(failure) => vec![failure],
    };
    let request = Request {
        plan: Plan::of(Vec::new()),
        refused: None,
        mistakes: 0,
        failures,
        for_ignition: None,
    };
    Ok(request.finish(Vec::new(), &mut Report::new(&mut std::io::sink())))
}

async fn apply_early(steps: Vec<Step>, options: &Options, machine: &Machine) -> Vec<ApplyError> {
    Plan::of(steps).execute(machine, &options.workspace, Mode::Apply).await.failures
}

/// Returns the changes that a run would make, without making them.
pub async fn dry_run(
    options: &Options,
    machine: &Machine,
    console: &mut (dyn Write + Send),
) -> Result<(Vec<PreviewLine>, Outcome), RunError> {
    let mut report = Report::new(console);
    let Some(request) = read_request(options, machine, Mode::DryRun, &mut report).await? else {
        return Ok((Vec::new(), Outcome::Ignition));
    };
    let simulated = request.plan.execute(machine, &options.workspace, Mode::DryRun).await;
    let lines = preview::lines(&simulated.done, &HostNames(&*machine.host));
    Ok((lines, request.finish(simulated.failures, &mut report)))
}

/// Provisions the machine and reverts everything after `limit` unless somebody confirms it. The
/// guard runs `program`, which is this executable. Returns `None` if nothing had to change.
pub async fn run_with_rollback(
    options: &Options,
    machine: &Machine,
    limit: Duration,
    program: &Path,
) -> Result<Option<Outcome>, RunError> {
    let rollback = Rollback::of(machine, &options.workspace);
    let locked = rollback.lock()?;
    let console = &mut std::io::sink();
    let mut report = Report::new(console);
    let request = read_request(options, machine, Mode::DryRun, &mut report).await?;
    let Some(request) = request else { return Ok(None) };
    if request.for_ignition.is_some() {
        return Err(RunError::TryOfIgnition);
    }
    let plan = &request.plan;
    let simulated = plan.execute(machine, &options.workspace, Mode::DryRun).await;
    if preview::lines(&simulated.done, &HostNames(&*machine.host)).is_empty() {
        return Ok(None);
    }
    let record = plan.record_file.as_ref().map(|file| options.workspace.join(file.name()));
    rollback.prepare(&simulated.done, record, limit, program).await?;
    let applied = plan.execute(machine, &options.workspace, Mode::Apply).await;
    drop(locked);
    Ok(Some(request.finish(applied.failures, &mut report)))
}

/// Plan of a source, with the problems found on the way.
struct Request {
    plan: Plan,
    refused: Option<UserDataError>,
    mistakes: usize,
    failures: Vec<ApplyError>,
    for_ignition: Option<String>,
}

impl Request {
    fn finish(self, failures: Vec<ApplyError>, report: &mut Report<'_>) -> Outcome {
        let mut all = self.failures;
        all.extend(failures);
        for failure in &all {
            // That unit names its cause at login, and takes it back after a later success.
            if let ApplyError::Unit { unit, source: UnitError::Systemd(SystemdError::Job { .. }) } =
                failure
                && unit == extension::UNIT
            {
                tracing::error!("{}", chain(failure));
            } else {
                report.error(&chain(failure));
            }
        }
        if let Some(config) = self.for_ignition {
            return Outcome::ForIgnition { config, has_failures: !all.is_empty() };
        }
        Outcome::Applied { refused: self.refused, mistakes: self.mistakes, failures: all }
    }
}

/// Reads the first available source and plans its steps. Returns `None` for an Ignition config.
/// When changes are made, the network comes up first, since user-data may have to be downloaded.
async fn read_request(
    options: &Options,
    machine: &Machine,
    mode: Mode,
    report: &mut Report<'_>,
) -> Result<Option<Request>, RunError> {
    let (source, reader) = sources::select(&options.sources, machine).await?;
    let SourceData { user_data, mut metadata, network, ready, problems } = reader.await;
    metadata.is_partial = !problems.is_empty();
    let mut failures: Vec<_> = problems.into_iter().map(ApplyError::Metadata).collect();
    let network = network_steps(options, &network, machine, &mut metadata, &mut failures).await;
    if mode == Mode::Apply {
        // Errors are reported when the steps run again below.
        apply_early(network.clone(), options, machine).await;
        // Units may wait for other machines, which the platform creates only after this report.
        if let Some(ready) = ready {
            failures.extend(ready.send(machine).await.err().map(ApplyError::Metadata));
        }
    }
    let mut user_data = download(user_data, machine).await;
    let for_ignition = take_ignition(&mut user_data, machine);
    if mode == Mode::Apply && user_data.as_ref().is_ok_and(|bytes| !bytes.is_empty()) {
        grow_root(&*machine.host, &machine.root.at("/")).await;
    }
    let addresses = metadata.addresses.clone().or(options.environment.clone());
    let ParsedUserData { mut contents, mut variants, findings, refused } =
        user_data::read(user_data, &addresses);
    if contents.ignition {
        info!("user-data is an Ignition config, which is not for this program");
        return Ok(None);
    }
    if let Some(error) = &refused {
        report.error(&format!("user-data is not applied: {}", chain(error)));
        warn!("hostname, users and ssh keys are applied as far as they can be read");
    }
    report.findings(&findings);
    keep_withdrawn_keys(&contents.config, &mut metadata, machine, report);
    remove_invalid_keys(&mut metadata);
    warn_about_host_names(&contents, &metadata);
    let workspace = machine.root.at(&options.workspace);
    let record_file = RecordFile::of(&workspace, source);
    let id = record_file.as_ref().map_or_else(|| "pipe".to_owned(), RecordFile::id);
    let claims = Claims { workspace, id, mode };
    if let Some(sentence) =
        claims.hostname(&contents.config.hostname, &mut metadata.hostname, source, machine)
    {
        report.error(&sentence);
    }
    let is_shared = options.ssh_key_name == KEY_SET && has_keys(&contents.config, &metadata);
    let ssh_key_name = if is_shared { claims.key_set() } else { options.ssh_key_name.clone() };

    let is_empty = contents.config == CloudConfig::default() && contents.scripts.is_empty();
    let is_understood = refused.is_none() && findings.iter().all(Finding::is_harmless);
    let is_complete = !is_empty && is_understood && failures.is_empty();
    let refusals = refuse_settings(&mut contents, &mut variants);
    let rotation = kept(machine, ROTATION_MARK);
    replace_ended_secret(&mut contents, &mut variants, machine, report);
    for contents in [&mut contents].into_iter().chain(variants.iter_mut().map(|(_, it)| it)) {
        let coreos = &mut contents.config.coreos;
        coreos.own_address = Box::pin(own_address::find(coreos, &addresses, machine)).await;
    }
    let planned = |contents: &Contents| {
        cloud_config::plan(PlanInput {
            config: &contents.config,
            scripts: &contents.scripts,
            metadata: &metadata,
            addresses: &addresses,
            ssh_key_name: &ssh_key_name,
            rotation: rotation.as_ref(),
        })
    };
    let others = variants.iter().map(|(variable, contents)| (*variable, planned(contents)));
    let mut steps = network;
    steps.extend(refuse_steps(planned(&contents), &others.collect::<Vec<_>>()));
    steps.extend(refusals);
    let plan = Plan { steps: without_overwritten(steps), is_complete, record_file };
    let mistakes = findings.iter().filter(|finding| finding.kind == Kind::Error).count();
    Ok(Some(Request { plan, refused, mistakes, failures, for_ignition }))
}

/// Reads a file of the trust agent. Without a usable one, the config holds.
fn kept<T: DeserializeOwned>(machine: &Machine, path: &str) -> Option<T> {
    serde_json::from_slice(&std::fs::read(machine.root.at(path)).ok()?).ok()
}

/// Keeps the config from leading the machine back to the time before a rotation.
fn replace_ended_secret(
    contents: &mut Contents,
    variants: &mut [(&'static str, Contents)],
    machine: &Machine,
    report: &mut Report<'_>,
) {
    let successor = kept(machine, SUCCESSOR).unwrap_or_default();
    let SettingsCopy { settings, .. } = kept(machine, COPY).unwrap_or_default();
    let taken = kept(machine, ROTATION_MARK);

    for (_, variant) in variants {
        succeed(&mut variant.config.coreos, &successor, &settings, taken.as_ref()).ok();
    }
    if let Err(ended) = succeed(&mut contents.config.coreos, &successor, &settings, taken.as_ref())
    {
        report.error(&ended.to_string());
    }
}

/// Takes user-data away if it is for Ignition, which has no `$private_ipv4`.
fn take_ignition(user_data: &mut Result<Vec<u8>, ReadError>, machine: &Machine) -> Option<String> {
    let bytes = user_data.as_mut().ok().filter(|_| machine.root.at(IMAGE_ETC).exists())?;
    let text = crate::wire::ignition::text(bytes).ok().filter(|text| ignition::is_config(text))?;
    bytes.clear();
    Some(text)
}

/// Names of users and groups from the machine's own files.
struct HostNames<'a>(&'a dyn Host);

impl preview::OwnerNames for HostNames<'_> {
    fn of(&self, uid: u32, gid: u32) -> String {
        let user = self.0.user_by_id(uid).ok().flatten().map(|user| user.name);
        let groups = self.0.read(Path::new("/etc/group")).unwrap_or_default();
        let group = group_name_in(&String::from_utf8_lossy(&groups), gid);
        let name = |name: Option<String>, number: u32| name.unwrap_or_else(|| number.to_string());
        format!("{}:{}", name(user, uid), name(group, gid))
    }
}

/// Checks user-data without applying it, and returns one line for each finding.
pub async fn validate(options: &Options, machine: &Machine) -> Result<Vec<String>, RunError> {
    let (_, reader) = sources::select(&options.sources, machine).await?;
    let mut user_data = download(reader.await.user_data, machine).await;
    if let Some(text) = take_ignition(&mut user_data, machine) {
        return Ok(ignition::read(&text).report.errors());
    }
    let text = user_data::text(user_data).map_err(RunError::UserData)?;
    Ok(validate::user_data(&text).iter().map(ToString::to_string).collect())
}

async fn download(
    user_data: Result<RawUserData, ReadError>,
    machine: &Machine,
) -> Result<Vec<u8>, ReadError> {
    user_data?.fetch(machine).await
}

/// Plans the network that a source describes, if requested. Its addresses complete the metadata.
async fn network_steps(
    options: &Options,
    described: &[sources::NetworkData],
    machine: &Machine,
    metadata: &mut Metadata,
    failures: &mut Vec<ApplyError>,
) -> Vec<Step> {
    let read = network::read(options.network, described).map_err(|failure| failures.push(failure));
    let Ok(Some(network)) = read else { return Vec::new() };
    if network.is_default {
        if let Err(failure) = network::check_cards(&network, machine).await {
            failures.push(failure);
        } else {
            // `/etc/environment` may have an address of DHCP, from before this network was set up.
            let [ipv4, ipv6] =
                network.main_addresses().map(|address| address.map_or_default(|ip| ip.to_string()));
            let own = Addresses {
                private_ipv4: ipv4.clone(),
                private_ipv6: ipv6.clone(),
                public_ipv4: ipv4,
                public_ipv6: ipv6,
            };
            metadata.addresses = metadata.addresses.clone().or(own);
        }
    }
    cloud_config::network(&network)
}

fn has_keys(config: &CloudConfig, metadata: &Metadata) -> bool {
    let has_own = |user: &User| !user.ssh_authorized_keys.is_empty() || !user.import_url.is_empty();
    !config.ssh_authorized_keys.is_empty()
        || !metadata.ssh_keys.is_empty()
        || config.users.iter().any(has_own)
}

/// Keeps the keys that the machine had before OS Login was turned on. It has no OS Login, so they may be the
/// only way in.
fn keep_withdrawn_keys(
    config: &CloudConfig,
    metadata: &mut Metadata,
    machine: &Machine,
    report: &mut Report<'_>,
) {
    let has_own_keys = has_keys(config, metadata);
    let Metadata { ssh_keys, withdrawn_keys, .. } = metadata;
    if withdrawn_keys.is_empty() {
        return;
    }
    let installed = super::machine_state::authorized_keys(machine, cloud_config::CORE);
    let (kept, new): (Vec<_>, Vec<_>) =
        withdrawn_keys.drain(..).partition(|key| installed.contains(key));
    let words = if kept.is_empty() {
        "OS Login is on, so ssh keys are no longer taken from the metadata; put them into the user-data"
    } else {
        "OS Login is on, but ssh keys that came from the metadata earlier still work; put keys into the user-data, \
         then remove those"
    };
    warn!(kept = kept.len(), ignored = new.len(), "{words}");
    if !kept.is_empty() || !has_own_keys {
        report.show_error(words);
    }
    ssh_keys.extend(kept);
}

/// Removes invalid keys, since `update-ssh-keys` would refuse the whole set.
fn remove_invalid_keys(metadata: &mut Metadata) {
    metadata.ssh_keys.retain(|key| {
        let good = ssh_keys::parse(key).bad.is_empty();
        if !good {
            warn!(key, "invalid ssh key in the metadata ignored");
        }
        good
    });
}

fn warn_about_host_names(contents: &Contents, metadata: &Metadata) {
    let config = &contents.config.hostname;
    let metadata = &metadata.hostname;
    if !config.is_empty() && !metadata.is_empty() && config != metadata {
        warn!(
            user_data = config,
            metadata, "hostname of the metadata ignored, since user-data has one"
        );
    }
}
