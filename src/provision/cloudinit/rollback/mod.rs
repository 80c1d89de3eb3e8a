//! Rolls a config back unless somebody confirms it in time (`--try`).
//!
//! ```text
//!   --try 60s ─▶ try.json ─▶ guard unit ─▶ changes ─▶ Enter or --confirm: keep the changes
//!                   ▲            │ after 60 s
//!                   └─ --revert ◀┘ also at the next boot
//! ```
//! The process with `--try` may die at any moment. Therefore `try.json` is written before the first
//! change, and systemd runs the guard. `--revert` waits for the lock that the process holds while
//! it makes changes. The format of `try.json` is in `docs/formats/provisioned.md`.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tracing::info;

use super::Machine;
use super::files::FsEntry;
use super::resource::{Change, Resource};
use super::users;
use base::durable_file::{Attributes, WriteError, replace};
use base::exit::Hint;
use base::file_lock::{Access, FileLock};
use base::host::Program;
use base::systemd::{SystemdError, Transient, UnitName};
use base::tasks::blocking;

mod plan;

pub use self::plan::Irreversible;
use self::plan::RollbackPlan;

/// Version of the format of `try.json`.
const FORMAT: u32 = 1;

/// Only root reads the file, since it has file contents and password hashes.
const MODE: u32 = 0o600;

/// Shell script of the guard. It reverts only the try that started it.
const GUARD: &str = "sleep \"$0\" && grep -qs \"$1\" \"$2\" && shift 2 && exec \"$@\"";

/// A try cannot begin or end.
#[derive(Debug, thiserror::Error)]
pub enum RollbackError {
    #[error("another try is going on")]
    Busy,
    #[error("no try is going on")]
    None,
    /// Config has a change that cannot be reverted.
    #[error(transparent)]
    Irreversible(#[from] Irreversible),
    /// `try.json` cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// `try.json` or `try.lock` cannot be used.
    #[error("cannot use `{}`", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("cannot start what would take the changes back, so nothing was changed")]
    Guard(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("{count} changes could not be taken back")]
    Left { count: usize },
}

impl Hint for RollbackError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Busy => "end it with `coreos-cloudinit --confirm` or `coreos-cloudinit --revert`",
            Self::Left { .. } => "try again with `coreos-cloudinit --revert`",
            Self::None
            | Self::Irreversible(_)
            | Self::Write(_)
            | Self::File { .. }
            | Self::Guard(_) => return None,
        };
        Some(hint.to_owned())
    }
}

/// Result of a try.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TryResult {
    /// Changes were confirmed and stay.
    Confirmed,
    /// Changes were reverted.
    Reverted,
}

/// Content of `try.json`.
#[derive(Debug, Serialize, Deserialize)]
struct TryFile {
    format: u32,
    /// Random name of the try.
    id: String,
    /// Boot id at its start.
    boot: String,
    undo: RollbackPlan,
}

/// Try of a machine, active or not.
#[derive(Debug, Clone)]
pub struct Rollback<'a> {
    machine: &'a Machine,
    /// Workspace on the machine.
    workspace: &'a Path,
}

/// Exclusive right to make changes or to end a try.
#[derive(Debug)]
pub(super) struct TryLock(FileLock);

impl<'a> Rollback<'a> {
    /// Returns the try that belongs to a workspace.
    pub const fn of(machine: &'a Machine, workspace: &'a Path) -> Self {
        Self { machine, workspace }
    }

    fn path(&self) -> PathBuf {
        self.machine.root.at(self.workspace.join("try.json"))
    }

    /// Opens the lock file. The kernel releases the lock when the process ends.
    fn open(&self) -> Result<File, RollbackError> {
        let path = self.machine.root.at(self.workspace.join("try.lock"));
        let open = || {
            fs::create_dir_all(path.parent().unwrap_or(&path))?;
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path)
        };
        open().map_err(|source| RollbackError::File { path: path.clone(), source })
    }

    /// Locks the machine for a new try.
    pub(super) fn lock(&self) -> Result<TryLock, RollbackError> {
        let lock = FileLock::try_exclusive(self.open()?).map_err(|source| self.failed(source))?;
        lock.filter(|_| !self.path().exists()).map(TryLock).ok_or(RollbackError::Busy)
    }

    /// Waits until no other process makes changes.
    async fn wait_for_lock(&self) -> Result<TryLock, RollbackError> {
        let file = self.open()?;
        let locked =
            blocking(move || FileLock::acquire(file, Access::Exclusive).map(TryLock)).await;
        locked.map_err(|source| self.failed(source))
    }

    fn failed(&self, source: io::Error) -> RollbackError {
        RollbackError::File { path: self.path(), source }
    }

    /// Writes `try.json` and starts the guard, which reverts `changes` with `program` after
    /// `limit`. The earlier content of `record` is restored too.
    pub(super) async fn prepare(
        &self,
        changes: &[Change],
        record: Option<PathBuf>,
        limit: Duration,
        program: &Path,
    ) -> Result<(), RollbackError> {
        let mut undo = RollbackPlan::of(changes)?;
        let saved = |path: PathBuf| {
            let entry = FsEntry::at(&self.machine.root.at(&path));
            Resource::Path { path, entry }
        };
        if let Some(record) = record {
            undo.add(saved(record));
        }
        undo.add_last(saved("/etc/hostname".into()));
        let id = self.machine.random.hex(8);
        let boot = self.machine.host.boot_id();
        let saved = TryFile { format: FORMAT, id: id.clone(), boot, undo };
        let json = serde_json::to_vec(&saved).map_err(|error| self.failed(error.into()))?;
        replace(&self.path(), &json, Attributes::mode(MODE))?;
        if let Err(error) = self.start_guard(&id, limit, program).await {
            fs::remove_file(self.path()).map_err(|source| self.failed(source))?;
            return Err(error);
        }
        Ok(())
    }

    async fn start_guard(
        &self,
        id: &str,
        limit: Duration,
        program: &Path,
    ) -> Result<(), RollbackError> {
        let text = |path: &Path| path.display().to_string();
        let file = text(&self.path());
        let program = text(program);
        let workspace = text(self.workspace);
        let seconds = limit.as_secs_f64().to_string();
        let words = ["/bin/sh", "-c", GUARD, &seconds, id, &file, &program];
        let revert = ["coreos-cloudinit", "--revert", "--workspace", &workspace];
        let command = words.into_iter().chain(revert).map(str::to_owned).collect();
        let unit = UnitName::parse(&format!("coreos-cloudinit-try-{id}.service"))
            .map_err(|error| RollbackError::Guard(error.into()))?;
        let description = "Take back a config that nobody confirms".to_owned();
        let transient = Transient { unit, description, command };
        match self.machine.systemd.run_transient(&transient).await {
            // Without systemd, the guard gets its own session.
            Err(SystemdError::Unreachable { .. }) => self.start_alone(transient.command).await,
            started => started.map_err(|error| RollbackError::Guard(error.into())),
        }
    }

    async fn start_alone(&self, command: Vec<String>) -> Result<(), RollbackError> {
        let script = "setsid \"$@\" </dev/null >/dev/null 2>&1 &";
        let mut arguments = ["-c", script, "sh"].map(str::to_owned).to_vec();
        arguments.extend(command);
        let program: Program = users::program("/bin/sh", arguments, String::new());
        let started = self.machine.host.run(&program).await;
        started.map(drop).map_err(|error| RollbackError::Guard(error.into()))
    }

    /// Returns the result of the last try; `None` while it is active.
    pub fn result(&self) -> Option<TryResult> {
        if self.path().exists() {
            return None;
        }
        let word = fs::read(self.machine.root.at(self.workspace.join("try.lock")));
        let confirmed = word.is_ok_and(|word| word == b"confirmed");
        Some(if confirmed { TryResult::Confirmed } else { TryResult::Reverted })
    }

    /// Keeps the changes.
    pub async fn confirm(&self) -> Result<(), RollbackError> {
        let locked = self.wait_for_lock().await?;
        if !self.path().exists() {
            return Err(RollbackError::None);
        }
        self.end(&locked, "confirmed")?;
        info!("config confirmed");
        Ok(())
    }

    /// Reverts the changes, also after a reboot.
    pub async fn revert(&self) -> Result<(), RollbackError> {
        let locked = self.wait_for_lock().await?;
        let json = match fs::read(self.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(RollbackError::None);
            }
            read => read.map_err(|source| self.failed(source))?,
        };
        let saved: TryFile =
            serde_json::from_slice(&json).map_err(|error| self.failed(error.into()))?;
        if saved.format != FORMAT {
            let why = format!("it has format {}, and this version reads {FORMAT}", saved.format);
            return Err(self.failed(io::Error::other(why)));
        }
        let boot = self.machine.host.boot_id();
        let undo = if saved.boot == boot { saved.undo } else { saved.undo.after_restart() };
        let count = undo.execute(self.machine).await;
        if count > 0 {
            return Err(RollbackError::Left { count });
        }
        self.end(&locked, "reverted")?;
        info!("config reverted");
        Ok(())
    }

    fn end(&self, locked: &TryLock, word: &str) -> Result<(), RollbackError> {
        let write = || {
            let mut file = locked.0.file();
            file.set_len(0)?;
            file.write_all(word.as_bytes())?;
            fs::remove_file(self.path())
        };
        write().map_err(|source| self.failed(source))
    }
}
