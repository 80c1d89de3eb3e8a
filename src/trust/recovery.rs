//! Brings back a cluster that has lost its quorum for good. It runs on a machine with the members' config.
//!
//! The command only leaves a request in the data directory. The store does the work, and answers there.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::{CommandError, Result, invalid};
use crate::founding::BACKUP_SETTINGS;
use base::cli::environment;
use base::cli::output::Output;
use base::clock::{Clock as _, SystemClock};
use base::durable_file::{self, Attributes};
use base::env_file;
use base::file_lock::FileLock;
use base::host::{Host as _, Linux, Program};
use rpc::wire::recovery::{OUTCOME, Outcome, REQUEST, Request, SNAPSHOT, Source, TAKEN};

/// Timeout for the store to take the request, and later to serve. A store that fails restarts after 10 s.
const STORE_TIMEOUT: Duration = Duration::from_secs(45);
/// Timeout for downloading a backup, and for restoring it.
const WORK_TIMEOUT: Duration = Duration::from_mins(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Data directory of this machine's store.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub(crate) data_dir: PathBuf,
}

impl Recovery {
    /// Recovers from the member's own data, or from a backup: a file, or a place of `etcdctl snapshot archive`. An
    /// empty place is that of the regular backups.
    pub(crate) async fn run(
        &self,
        from: Option<&str>,
        output: &mut Output,
        is_confirmed: impl FnOnce(&mut Output) -> bool,
    ) -> Result<()> {
        let folder = fs::read_dir(&self.data_dir).and_then(|_| fs::File::open(&self.data_dir));
        let folder = folder.map_err(|error| CommandError::NoStore(self.data_dir.clone(), error))?;
        // Two commands would share one file for their backups.
        let Some(_only) = FileLock::try_exclusive(folder)? else {
            return invalid("another `corebox cluster recover` runs on this machine");
        };
        let done = self.confirm_and_ask(from, output, is_confirmed).await;
        // A store that has begun needs the snapshot, also after its restart.
        if !self.data_dir.join(TAKEN).exists() {
            self.remove(SNAPSHOT)?;
        }
        done?;
        output.line(
            "The cluster runs again, with this member alone.\n\
             Start the other members, or new machines with their config. They join by themselves.",
        );
        Ok(())
    }

    async fn confirm_and_ask(
        &self,
        from: Option<&str>,
        output: &mut Output,
        is_confirmed: impl FnOnce(&mut Output) -> bool,
    ) -> Result<()> {
        if self.data_dir.join(TAKEN).exists() {
            return invalid(
                "the store has not finished an earlier recovery; start it, and see its log",
            );
        }
        let source = if let Some(from) = from {
            let name = self.fetch(from, output).await?;
            output.line(format_args!(
                "The cluster returns to the backup {name}.\n\
                 All later changes are lost, also deploys, secrets and revocations. Units follow the backup."
            ));
            Source::Snapshot
        } else {
            output.line(
                "The cluster continues with the data of this member.\n\
                 Writes that only the other members had are lost, even acknowledged ones.",
            );
            Source::OwnData
        };
        if !is_confirmed(output) {
            return Err(CommandError::OthersMayRun);
        }
        self.ask(source).await?.map_err(CommandError::Invalid)
    }

    /// Copies a backup into the data directory. Returns its name, which has its time.
    async fn fetch(&self, from: &str, output: &mut Output) -> Result<String> {
        let target = self.data_dir.join(SNAPSHOT);
        self.remove(SNAPSHOT)?;
        let name = if Path::new(from).is_file() {
            fs::copy(from, &target)
                .or_else(|error| invalid(format!("cannot copy `{from}`: {error}")))?;
            from.to_owned()
        } else {
            download(from, &target, output).await?
        };
        let owner = fs::metadata(&self.data_dir)?;
        fs::set_permissions(&target, fs::Permissions::from_mode(0o600))?;
        chown(&target, Some(owner.uid()), Some(owner.gid()))?;
        fs::File::open(&target)?.sync_all()?;
        Ok(name)
    }

    /// Leaves the request, and waits for the answer.
    async fn ask(&self, source: Source) -> Result<Outcome> {
        self.remove(OUTCOME)?;
        let request = Request { source, until: SystemClock.now().plus(STORE_TIMEOUT).as_secs() };
        let owner = fs::metadata(&self.data_dir)?;
        let attributes = Attributes::mode(0o600).owned_by(owner.uid(), owner.gid());
        let text = serde_json::json!(request).to_string();
        durable_file::replace(&self.data_dir.join(REQUEST), text.as_bytes(), attributes)?;
        let file = fs::File::open(self.data_dir.join(REQUEST))?;
        let _awaited = FileLock::wait_exclusive(file, STORE_TIMEOUT).await?;
        let began = Instant::now();
        let mut last_busy = began;
        while began.elapsed() < WORK_TIMEOUT {
            if let Ok(text) = fs::read(self.data_dir.join(OUTCOME)) {
                self.remove(OUTCOME)?;
                return Ok(serde_json::from_slice(&text).map_err(io::Error::other)?);
            }
            // The store renames the request, so only one of the two gets it.
            if began.elapsed() >= STORE_TIMEOUT && self.remove(REQUEST)? {
                return Err(CommandError::NotTaken);
            }
            if [REQUEST, TAKEN].iter().any(|name| self.data_dir.join(name).exists()) {
                last_busy = Instant::now();
            } else if last_busy.elapsed() >= STORE_TIMEOUT {
                return invalid(
                    "the store has taken the request, but not confirmed that it serves; it may have recovered, so \
                     see its log and `corebox status` before you repeat this",
                );
            }
            sleep(POLL_INTERVAL).await;
        }
        invalid("the store has begun the recovery, but not finished it; see its log")
    }

    /// Removes a file. Returns `false` if there is none.
    fn remove(&self, name: &str) -> io::Result<bool> {
        match fs::remove_file(self.data_dir.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            removed => removed.map(|()| true),
        }
    }
}

/// Fetches the newest snapshot of a place, with the keys of the regular backups unless the user has set others.
async fn download(place: &str, target: &Path, output: &mut Output) -> Result<String> {
    let mut settings =
        fs::read(BACKUP_SETTINGS).map(|text| env_file::parse(&text)).unwrap_or_default();
    let place = Some(place.to_owned())
        .filter(|place| !place.is_empty())
        .or(settings.remove("BACKUP_PLACE"));
    let Some(place) = place else {
        return invalid(format!("`{BACKUP_SETTINGS}` has no place; give `--from` one"));
    };
    if environment::variable("AWS_ACCESS_KEY_ID").is_some() {
        settings = BTreeMap::new();
    }
    // The keys go through a pipe, since anybody can read a command line.
    let mut script = String::new();
    for (name, value) in settings.iter().filter(|(name, _)| name.starts_with("AWS_")) {
        _ = writeln!(script, "export '{}'", format!("{name}={value}").replace('\'', r"'\''"));
    }
    script += "ETCDCTL_API=3 exec \"$1\" etcdctl snapshot fetch -- \"$2\" \"$3\"\n";
    let arguments = vec![
        "-s".into(),
        "--".into(),
        std::env::current_exe()?.into(),
        place.into(),
        target.into(),
    ];
    let program = Program {
        path: "/bin/sh".into(),
        arguments,
        input: script.into_bytes(),
        deadline: WORK_TIMEOUT,
    };
    let ended = Linux::default().run(&program).await?;
    let errors = String::from_utf8_lossy(&ended.errors);
    if ended.code != Some(0) {
        return invalid(format!(
            "cannot fetch the backup: {}",
            errors.trim().trim_start_matches("Error: ")
        ));
    }
    errors.lines().for_each(|warning| output.complain(warning));
    Ok(String::from_utf8_lossy(&ended.output).split(' ').next().unwrap_or_default().to_owned())
}
