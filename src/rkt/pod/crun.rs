//! Calls of `crun`, and their files in `/run`.

use std::convert::Infallible;
use std::fs;
use std::io::{self, IsTerminal as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::Pid;
use serde_json::{Value, json};

use super::App;
use super::bundle::{Bundle, INIT};
use crate::error::{Cannot as _, Result, failure};
use crate::files;
use crate::kernel;

const CRUN: &str = "/usr/bin/crun";
const RUNTIME: &str = "/run/rkt/pods";

/// Returns the folder of a pod that ends with the boot.
pub(super) fn folder(uuid: &str) -> PathBuf {
    Path::new(RUNTIME).join(uuid)
}

/// Refuses an app that this machine cannot run as it is described.
pub(super) fn check(app: &App) -> Result<()> {
    if let Some(missing) = [CRUN, INIT].into_iter().find(|path| !Path::new(path).exists()) {
        return Err(
            failure!("`{missing}` is missing").with_hint("install the packages crun and tini")
        );
    }
    // systemd passes over a limit that the kernel does not have.
    for (property, controller) in
        [("MemoryMax", "memory"), ("CPUQuota", "cpu"), ("CPUWeight", "cpu")]
    {
        let has = |list: String| list.split_ascii_whitespace().any(|name| name == controller);
        if app.limits.contains_key(property)
            && !fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").is_ok_and(has)
        {
            return Err(failure!("this machine has no control group that limits {controller}"));
        }
    }
    Ok(())
}

/// Returns the arguments before a verb. The app stays in the control group of its caller.
fn options(uuid: &str) -> [String; 2] {
    [
        "--cgroup-manager=disabled".to_owned(),
        format!("--root={}", folder(uuid).join("state").display()),
    ]
}

/// Writes the bundle of an app. Returns the command that runs it to its end.
pub(super) fn run(uuid: &str, bundle: &Bundle<'_>) -> Result<Command> {
    let App { name, limits, .. } = bundle.app;
    let dir = folder(uuid).join("apps").join(name);
    files::make_folder(&dir, 0o700)?;
    files::write(&dir.join("config.json"), bundle.config().to_string())?;
    let mut command = kernel::command(CRUN);
    if !limits.is_empty() {
        // The program becomes crun. The end of the scope is the supervisor's to decide, also at a shutdown.
        command = kernel::command("systemd-run");
        command.args([
            "--scope",
            "--quiet",
            "--collect",
            "--slice-inherit",
            "--property=DefaultDependencies=no",
        ]);
        command.args([
            format!("--unit=rkt-{uuid}-{name}"),
            format!("--description=App {name} of rkt"),
        ]);
        command
            .args(limits.iter().map(|(property, value)| format!("--property={property}={value}")))
            .arg(CRUN);
    }
    command
        .args(options(uuid))
        .args(["run", "--pid-file=pid", name])
        .current_dir(dir)
        .env_remove("NOTIFY_SOCKET");
    kernel::end_with_this_thread(&mut command);
    Ok(command)
}

fn pid(uuid: &str, app: &str) -> Option<Pid> {
    Pid::from_raw(
        fs::read_to_string(folder(uuid).join("apps").join(app).join("pid"))
            .ok()?
            .trim()
            .parse()
            .ok()?,
    )
}

/// Returns `true` if crun has come as far as the program.
pub(super) fn has_started(uuid: &str, app: &str) -> bool {
    pid(uuid, app).is_some()
}

/// Returns process 1 of an app, once it passes signals on. Until then they would be lost.
pub(super) fn init(uuid: &str, app: &str) -> Option<Pid> {
    let pid = pid(uuid, app)?;
    let program = fs::read_to_string(format!("/proc/{}/comm", pid.as_raw_pid())).ok()?;
    let waits = || {
        fs::read_to_string(format!("/proc/{}/status", pid.as_raw_pid()))
            .is_ok_and(|status| status.contains("State:\tS"))
    };
    (program == "init\n" && waits()).then_some(pid)
}

/// Kills what a killed crun has left, and removes the files.
pub(crate) fn forget(uuid: &str) -> Result<()> {
    for state in files::list(&folder(uuid).join("state"))? {
        let name = files::name_of(&state);
        if !name.starts_with('.') {
            let mut delete = kernel::command(CRUN);
            // It refuses a state that is incomplete. The process of such a state has ended with crun.
            delete
                .args(options(uuid))
                .args(["delete", "--force", &name])
                .stderr(Stdio::null())
                .status()
                .cannot("run crun")?;
        }
    }
    files::remove(&folder(uuid))
}

/// Runs a command as root in an app. Returns only after a failure.
pub(crate) fn enter(uuid: &str, app: &str, command: &[String]) -> Result<Infallible> {
    let dir = folder(uuid).join("apps").join(app);
    let config: Option<Value> =
        files::read_json(&dir.join("config.json"))?.filter(|_| has_started(uuid, app));
    let mut process =
        config.ok_or_else(|| failure!("the app {app:?} does not run"))?["process"].take();
    process["args"] = json!(command);
    process["user"] = json!({"uid": 0, "gid": 0});
    process["terminal"] = json!(io::stdin().is_terminal() && io::stdout().is_terminal());
    // crun reads the file from this process, so nothing stays behind.
    let file = rustix::fs::memfd_create("process", rustix::fs::MemfdFlags::empty())
        .cannot("create a file")?;
    rustix::io::write(&file, process.to_string().as_bytes()).cannot("write a file")?;
    let path = format!("--process=/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file));
    kernel::allow_large_pages();
    Err(kernel::command(CRUN).args(options(uuid)).args(["exec", &path, app]).exec())
        .cannot("run crun")
}
