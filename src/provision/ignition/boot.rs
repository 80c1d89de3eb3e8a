//! Applies a config to the running machine, once, and gives it its effect.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use tracing::{debug, info, warn};

use super::error::IgnitionError;
use super::journal::{self, Journal, RESULT};
use super::staging::{self, STATE, Staging};
use super::tree::{Content, Edit, NULL};
use super::units::{DEPENDENCIES, EXTENSIONS};
use super::{Target, config_of, kernel, rescue, warnings};
use crate::cloudinit::Machine;
use crate::cloudinit::claims::Claims;
use crate::cloudinit::report::Report;
use crate::wire::butane::from_cloud_config::CLOUD_CONFIG;
use crate::wire::ignition::config::Config;
use crate::wire::ignition::unit_file;
use crate::wire::ignition::validate::UNITS;
use base::exit::chain;
use base::file_error::failed;
use base::host::{Host, Program};
use base::image::{LIVE, TRIAL_MARK};
use base::systemd::UnitState;

/// Script that lets ROOT fill its disk. The first boot waits with that, since a config may want the space.
const GROW_ROOT: &str = "usr/lib/corebox/grow-root";
const GROW_TIMEOUT: Duration = Duration::from_mins(2);

/// Unit that applies [`CLOUD_CONFIG`].
const CLOUD_CONFIG_UNIT: &str = "corebox-cloud-config.service";

/// Beginnings of the paths in `/etc` that the boot has read before any config.
const READ_EARLY: [&str; 25] = [
    "apparmor",
    "binfmt.d",
    "dbus-1",
    "environment",
    "fstab",
    "ld.so",
    "locale.conf",
    "machine-id",
    "modprobe.d",
    "modules",
    "nftables",
    "ssh/sshd_config",
    "ssh/ssh_host",
    "sysctl",
    "systemd/coredump",
    "systemd/journald",
    "systemd/logind",
    "systemd/network",
    "systemd/resolved",
    "systemd/system.conf",
    "systemd/timesyncd",
    "sysusers.d",
    "tmpfiles.d",
    "udev",
    "vconsole.conf",
];

/// Services that have started already and need only a restart of their own, and the files that they read.
const UPDATE_SERVICES: [&str; 2] = ["update-engine.service", "locksmithd.service"];
const UPDATE_FILES: [&str; 2] = ["/etc/coreos", "/etc/flatcar"];

/// Targets that nothing else waits for, so that their units can start late.
const LATE_TARGETS: [&str; 10] = [
    "multi-user",
    "default",
    "graphical",
    "timers",
    "paths",
    "sockets",
    "local-fs",
    "remote-fs",
    "swap",
    "network-online",
];

/// Work that gives the changes of files their effect.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Effect {
    /// Path that the boot has read already.
    pub(super) reboot_for: Option<PathBuf>,
    /// Units by the verb of `systemctl`.
    pub(super) jobs: BTreeMap<&'static str, BTreeSet<String>>,
}

/// Lets ROOT fill its disk, if this is the first boot of the image.
pub(crate) async fn grow_root(host: &dyn Host, root: &Path) {
    let path = root.join(GROW_ROOT);
    if !path.exists()
        || root.join("etc/corebox/root-grows").exists()
        || !rustix::process::geteuid().is_root()
    {
        return;
    }
    let ended = host.run(&Program::new(path, GROW_TIMEOUT)).await;
    match ended {
        Ok(ended) if ended.code == Some(0) => {}
        Ok(ended) => warn!(why = %String::from_utf8_lossy(&ended.errors), "ROOT has not grown"),
        Err(why) => warn!(%why, "ROOT has not grown"),
    }
}

/// Applies a config unless one has been applied. Returns `false` after a failure, which console and login show.
pub(crate) async fn run(
    target: &Target,
    machine: &Machine,
    text: &str,
    console: &mut (dyn Write + Send),
) -> bool {
    let mut report = Report::new(console).of_program("ignition");
    let mut merged = Value::Null;
    let result = once(target, machine, text, &mut merged).await;
    if let Err(error) = &result {
        chain(error).lines().take(20).for_each(|line| report.error(line));
        report.show(if target.at(RESULT).exists() {
            "the config is applied; reboot the machine to start its units"
        } else {
            "only the users with keys are set up; the next boot tries the config again"
        });
    }
    for warning in warnings::of(&Config::of(&merged)) {
        report.show_error(&warning);
    }
    report.write_login_message_as("ignition", &machine.root);
    result.is_ok()
}

async fn once(
    target: &Target,
    machine: &Machine,
    text: &str,
    merged: &mut Value,
) -> Result<(), IgnitionError> {
    let _lock = staging::lock(&target.root)?;
    let state = target.root.join(STATE);
    match Journal::resume(target).await {
        Ok(true) => {
            set_hostname(target, machine, None).await;
            return reboot(target, "an earlier boot was cut off").await;
        }
        Ok(false) => {}
        // Its changes are taken back, so this boot's config can be tried.
        Err(error) if !text.is_empty() && !Staging::of(&target.root).journal().exists() => {
            warn!("{}", chain(&error));
        }
        Err(error) => return Err(error),
    }
    if target.at(RESULT).exists() {
        info!(
            "a config has been applied to this machine; `corebox reset` lets one be applied again"
        );
        return Ok(());
    }
    if target.at(TRIAL_MARK).exists() && !state.exists() {
        warn!(
            "an earlier version ignored this config, so it is not applied to a machine in use; \
             `corebox reset` applies it"
        );
        let mut result = journal::result(target);
        result["userConfigProvided"] = false.into();
        return journal::write_result(target, &result);
    }
    let journal = match target.apply(text, merged).await {
        Ok(journal) => journal,
        Err(error) => {
            rescue::let_owner_in(target, config_of(text, merged)).await;
            // ROOT does not grow while the directory is there.
            fs::create_dir_all(&state).map_err(failed("create", &state))?;
            return Err(error);
        }
    };
    info!(changes = journal.edits.len(), "config applied");
    set_hostname(target, machine, Some(&journal)).await;
    if kernel::differ(target, &Config::of(merged).kernel_arguments) {
        return reboot(target, "the kernel arguments have changed").await;
    }
    let states = machine.systemd.list().await?;
    let Effect { reboot_for, jobs } =
        effect(&journal.edits, &states, &|unit| hides_files(target, unit));
    debug!(?reboot_for, ?jobs, "effect of the config decided");
    if let Some(path) = reboot_for {
        return reboot(target, &format!("the boot has read `{}` already", path.display())).await;
    }
    if journal.edits.iter().any(|(path, _)| path.starts_with(UNITS)) {
        machine.systemd.daemon_reload().await?;
    }
    // One call for each verb keeps the order among the units. As at any boot, one that fails stops no other.
    for (verb, units) in jobs.into_iter().rev() {
        let mut words = vec!["systemctl", verb, "--no-block", "--"];
        words.extend(units.iter().map(String::as_str));
        target.run(&words, "").await.map_err(|error| warn!("{}", chain(&error))).ok();
    }
    Ok(())
}

/// Takes the name of `/etc/hostname`, and keeps the cloud from replacing it.
async fn set_hostname(target: &Target, machine: &Machine, journal: Option<&Journal>) {
    let is_written = journal.is_none_or(|journal| {
        journal.edits.iter().any(|(path, _)| path == Path::new("/etc/hostname"))
    });
    let text = fs::read_to_string(target.at("/etc/hostname")).unwrap_or_default();
    let is_name = |line: &&str| is_written && !line.is_empty() && !line.starts_with('#');
    let Some(name) = text.lines().map(str::trim).find(is_name) else { return };
    target.host.set_hostname(name).await.map_err(|why| warn!(%why, "the hostname is not set")).ok();
    Claims::claim_hostname("ignition", name, machine);
}

async fn reboot(target: &Target, why: &str) -> Result<(), IgnitionError> {
    warn!("the machine reboots once, since {why}");
    // A system in memory would lose the config with its kernel.
    let verb = if target.at(LIVE).exists() { "soft-reboot" } else { "reboot" };
    target.run(&["systemctl", "--no-block", "--check-inhibitors=no", verb], "").await.map(drop)
}

/// Returns `true` for a mount unit whose directory has files, which programs may have open.
fn hides_files(target: &Target, unit: &str) -> bool {
    let text = fs::read_to_string(target.at(UNITS).join(unit)).unwrap_or_default();
    let folder =
        unit_file::parse(&text).ok().and_then(|all| unit_file::words(&all, "Mount", "Where").pop());
    folder.is_some_and(|folder| {
        fs::read_dir(target.at(&folder)).is_ok_and(|mut all| all.next().is_some())
    })
}

/// Decides what the edits need. Pure.
pub(super) fn effect(
    edits: &[(PathBuf, Edit)],
    states: &BTreeMap<String, UnitState>,
    hides_files: &dyn Fn(&str) -> bool,
) -> Effect {
    let mut effect = Effect::default();
    let runs = |unit: &str| {
        // A drop-in for a template, or for a beginning such as `systemd-.service`, is for all such units.
        let pattern = unit.rsplit_once('.').filter(|(stem, _)| stem.ends_with(['@', '-']));
        let is_meant = |name: &str| {
            name == unit
                || name.ends_with(&format!(".{unit}"))
                || pattern
                    .is_some_and(|(stem, suffix)| name.starts_with(stem) && name.ends_with(suffix))
        };
        unit.starts_with("sshd.")
            || states.iter().any(|(name, state)| is_meant(name) && state.active != "inactive")
    };
    for (path, edit) in
        edits.iter().filter(|(_, edit)| !matches!(edit, Edit::Put(Content::Folder, _)))
    {
        let mut add =
            |verb, unit: &str| effect.jobs.entry(verb).or_default().extend([unit.to_owned()]);
        let is_off = *edit == Edit::Remove
            || matches!(edit, Edit::Put(Content::Link(target), _) if target == Path::new(NULL));
        let below_units = path.strip_prefix(UNITS).into_iter().flatten();
        let names: Vec<_> = below_units.filter_map(|name| name.to_str()).collect();
        let list = names
            .first()
            .and_then(|name| name.rsplit_once('.'))
            .filter(|(_, suffix)| DEPENDENCIES.iter().any(|(_, known)| known == suffix));
        let unit = names
            .last()
            .filter(|_| list.is_some())
            .or(names.first())
            .map(|name| name.trim_end_matches(".d"));
        let is_read = match (unit, list) {
            (Some(unit), _) if UPDATE_SERVICES.contains(&unit) => {
                add(if is_off { "stop" } else { "try-restart" }, unit);
                false
            }
            (Some(unit), Some(_)) if is_off => runs(unit),
            (Some(unit), Some((wanting, _)))
                if LATE_TARGETS
                    .iter()
                    .any(|late| wanting.strip_suffix(".target") == Some(late)) =>
            {
                add("start", unit);
                hides_files(unit)
            }
            (Some(_), Some((wanting, _))) => {
                runs(wanting) || ["network-pre.target", "getty.target"].contains(&wanting)
            }
            (Some(unit), None) => runs(unit) || unit == "multi-user.target",
            (None, _) if path == Path::new(CLOUD_CONFIG) => {
                add("start", CLOUD_CONFIG_UNIT);
                false
            }
            (None, _) if UPDATE_FILES.iter().any(|folder| path.starts_with(folder)) => {
                for unit in UPDATE_SERVICES {
                    add("try-restart", unit);
                }
                false
            }
            (None, _) => {
                let early = path.strip_prefix("/etc").ok().and_then(Path::to_str);
                early.is_some_and(|rest| {
                    !rest.ends_with("corebox-core.conf")
                        && READ_EARLY.iter().any(|prefix| rest.starts_with(prefix))
                }) || EXTENSIONS.iter().any(|folder| path.starts_with(folder))
            }
        };
        if is_read {
            return Effect { reboot_for: Some(path.clone()), ..Effect::default() };
        }
    }
    let stopped = effect.jobs.get("stop").cloned().unwrap_or_default();
    effect.jobs.entry("try-restart").or_default().retain(|unit| !stopped.contains(unit));
    effect.jobs.retain(|_, units| !units.is_empty());
    effect
}
