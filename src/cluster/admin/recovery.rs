//! Brings back a cluster that has lost its quorum for good. It runs on a machine with the members' config.
//!
//! The command only leaves a request in the data directory. The store does the work, and answers there.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::admin::restore_plan::{self, Values};
use crate::agent::effects::backup_variables;
use crate::error::{CommandError, Result, invalid};
use crate::itself;
use crate::store::Store;
use ::store::snapshot::{HashCheck, checked_meanwhile, saved_keys_v2};
use ::store::tree_v2::Depth;
use base::cli::consent::Consent;
use base::cli::environment;
use base::cli::output::Output;
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::disk::{Disk as _, Files};
use base::durable_file::{self, Attributes};
use base::exit::chain;
use base::file_lock::FileLock;
use provision::wire::kept::{COPY, SEED, SUCCESSOR, SettingsCopy, Successor};
use rpc::keys::leaves;
use rpc::mirror;
use rpc::wire::keys_v2::Event;
use rpc::wire::recovery::{OUTCOME, Outcome, REQUEST, Request, SNAPSHOT, Source, TAKEN};
use rpc::wire::settings::ENDED;
use rpc::wire::trust::{ClusterIdentity, IDENTITY, cluster_id};

/// Timeout for the store to take the request, and later to serve. A store that fails restarts after 10 s.
const STORE_TIMEOUT: Duration = Duration::from_secs(45);
/// Timeout for restoring a backup.
const WORK_TIMEOUT: Duration = Duration::from_mins(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// This machine's store.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub(crate) data_dir: PathBuf,
    /// Clients of that store, if this machine has certificates.
    pub(crate) store: Option<Store>,
}

/// Backup in the data directory.
struct Fetched {
    /// Its name, which has its time.
    name: String,
    is_foreign: bool,
}

impl Recovery {
    /// Recovers from the member's own data, or from a backup: a file, or a place of `etcdctl snapshot archive`. An
    /// empty place is that of the regular backups.
    pub(crate) async fn run(
        &self,
        from: Option<&str>,
        output: &mut Output,
        consent: Consent,
    ) -> Result<()> {
        let _only = self.lock()?;
        let done = self.confirm_and_ask(from, output, consent).await;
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

    /// Says what the restore of a backup would stop or change.
    pub(crate) async fn plan(&self, from: &str, output: &mut Output) -> Result<()> {
        let _only = self.lock()?;
        let fetched = self.fetch(from, output).await;
        let saved = saved_values(&self.data_dir.join(SNAPSHOT), &restore_plan::folders());
        self.remove(SNAPSHOT)?;
        let (Fetched { name, .. }, saved) = (fetched?, saved?);

        let present = match &self.store {
            Some(store) => stored_values(store, &restore_plan::folders()).await,
            None => None,
        };
        output.line(format_args!("The cluster would return to the backup {name}."));
        if present.is_none() {
            output.line("The store does not answer, so only the backup is known. Any other unit would stop.");
        }
        let lines = restore_plan::lines(&present.unwrap_or_default(), &saved);
        if lines.is_empty() {
            output.line("No unit, secret or frontend would change.");
        }
        for line in &lines {
            output.line(line);
        }
        output.line("All other later writes would be lost too. Nothing is changed.");
        Ok(())
    }

    /// Keeps out other commands, which would share one file for their backups.
    fn lock(&self) -> Result<FileLock> {
        let folder = fs::read_dir(&self.data_dir).and_then(|_| fs::File::open(&self.data_dir));
        let folder = folder.map_err(|error| CommandError::NoStore(self.data_dir.clone(), error))?;
        let Some(only) = FileLock::try_exclusive(folder)? else {
            return invalid("another `corebox cluster recover` runs on this machine");
        };

        if self.data_dir.join(TAKEN).exists() {
            return invalid(
                "the store has not finished an earlier recovery; start it, and see its log",
            );
        }
        Ok(only)
    }

    async fn confirm_and_ask(
        &self,
        from: Option<&str>,
        output: &mut Output,
        consent: Consent,
    ) -> Result<()> {
        let (source, is_foreign) = if let Some(from) = from {
            let Fetched { name, is_foreign } = self.fetch(from, output).await?;
            output.line(format_args!(
                "The cluster returns to the backup {name}.\n\
                 All later changes are lost, also deploys, secrets and revocations. Units follow the backup."
            ));
            (Source::Snapshot, is_foreign)
        } else {
            output.line(
                "The cluster continues with the data of this member.\n\
                 Writes that only the other members had are lost, even acknowledged ones.",
            );
            (Source::OwnData, false)
        };

        let loss = "the other members must be off; their data is replaced when they join again";
        consent.get(&[loss.to_owned()], "Are they off?", output).await?;
        self.ask(source, is_foreign).await?.map_err(CommandError::Invalid)
    }

    /// Copies a backup into the data directory. That of another cluster must be named.
    async fn fetch(&self, from: &str, output: &mut Output) -> Result<Fetched> {
        let (target, ids) = (self.data_dir.join(SNAPSHOT), own_ids(self.store.as_ref()).await);
        self.remove(SNAPSHOT)?;
        let name = if Path::new(from).is_file() {
            fs::copy(from, &target)
                .or_else(|error| invalid(format!("cannot copy `{from}`: {error}")))?;
            from.to_owned()
        } else {
            download((from, &ids), &target, output).await?
        };
        let owner = fs::metadata(&self.data_dir)?;
        fs::set_permissions(&target, fs::Permissions::from_mode(0o600))?;
        chown(&target, Some(owner.uid()), Some(owner.gid()))?;
        fs::File::open(&target)?.sync_all()?;

        // The store refuses a damaged one.
        let owner = saved_values(&target, &[IDENTITY.to_owned()]).ok().map(|mut values| {
            serde_json::from_str::<ClusterIdentity>(&values.remove(IDENTITY)?).ok()
        });
        let is_foreign = !ids.is_empty() && owner.iter().flatten().any(|it| !ids.contains(&it.id));
        if is_foreign && !from.ends_with(&name) {
            return invalid(format!(
                "{name} is a backup of another cluster; name it to restore it"
            ));
        }
        if is_foreign {
            output.complain(
                "warning: this is a backup of ANOTHER cluster. Its units would run here; its secrets cannot be opened, and its settings are left out",
            );
        } else if owner == Some(None) && !ids.is_empty() {
            output.complain("warning: the backup does not name its cluster, since it is from 0.2.0 or from an open one");
        }
        Ok(Fetched { name, is_foreign })
    }

    /// Leaves the request, and waits for the answer.
    async fn ask(&self, source: Source, is_foreign: bool) -> Result<Outcome> {
        self.remove(OUTCOME)?;
        let until = SystemClock.now().plus(STORE_TIMEOUT).as_secs();
        let request = Request { source, until, is_foreign };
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

/// Returns the ids that this machine's cluster has had. It needs no running store.
async fn own_ids(store: Option<&Store>) -> BTreeSet<String> {
    fn read<T: DeserializeOwned + Default>(path: &str) -> T {
        fs::read(path).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default()
    }
    let Some(store) = store else { return BTreeSet::new() };

    let mut authorities = store.authorities.clone();
    let successor: Successor = read(SUCCESSOR);
    if successor.applies(&authorities) {
        authorities.extend(successor.replaces);
    }
    for copy in [SEED, COPY].map(read::<SettingsCopy>) {
        if !copy.authorities.is_disjoint(&authorities) {
            authorities.extend(copy.settings.items(&ENDED).iter().map(|(it, _)| (*it).to_owned()));
            authorities.extend(copy.authorities);
        }
    }

    let stored = store.statuses().await.into_iter().filter_map(|status| Some(status.cluster?.id));
    authorities.iter().map(|it| cluster_id(it)).chain(stored).collect()
}

/// Fetches a snapshot, with the keys of the regular backups unless the user has set others. Returns its name.
async fn download(
    (place, ids): (&str, &BTreeSet<String>),
    target: &Path,
    output: &mut Output,
) -> Result<String> {
    let mut settings = backup_variables(|path| fs::read(path).ok());
    let given = Some(place.to_owned()).filter(|place| !place.is_empty());
    let Some(place) = given.or(settings.remove("BACKUP_PLACE")) else {
        return invalid("this machine makes no backups; give `--from` a place");
    };
    let has_own_keys = environment::variable("AWS_ACCESS_KEY_ID").is_some();
    settings.retain(|name, _| name.starts_with("AWS_") && !has_own_keys);

    let cluster = format!("--cluster={}", ids.iter().cloned().collect::<Vec<_>>().join(","));
    let mut words = vec!["etcdctl", "snapshot", "fetch"];
    match place.rsplit_once('/').filter(|(_, name)| is_file_name(name)) {
        Some((place, name)) => words.extend(["--", place, name]),
        None => {
            words.extend((!ids.is_empty()).then_some(&*cluster).into_iter().chain(["--", &place]));
        }
    }

    let words: Vec<&OsStr> =
        words.into_iter().map(AsRef::as_ref).chain([target.as_ref()]).collect();
    let printed = itself::run("cannot fetch the backup", &words, &settings, output).await?;
    Ok(printed.split(' ').next().unwrap_or_default().to_owned())
}

fn is_file_name(name: &str) -> bool {
    name.starts_with("snapshot-") && Path::new(name).extension().is_some_and(|end| end == "db")
}

/// Returns the values at and below some paths of a snapshot.
fn saved_values(snapshot: &Path, paths: &[String]) -> Result<Values> {
    let map = Files.map(snapshot)?;
    let tree = checked_meanwhile(&map, HashCheck::Required, saved_keys_v2);
    let tree =
        tree.or_else(|error| invalid(format!("the backup cannot be restored: {}", chain(&error))))?;

    let found = paths.iter().filter_map(|path| tree.get(path, Depth::All, Timestamp::EPOCH).ok());
    let nodes: Vec<_> = found.filter_map(|event| Event::from(&event).node).collect();
    let values = nodes.iter().flat_map(leaves);
    Ok(values.map(|(path, value)| (path.to_owned(), value.to_owned())).collect())
}

/// Returns the same from the running store, which needs no quorum for that.
async fn stored_values(store: &Store, paths: &[String]) -> Option<Values> {
    let mut found = Values::new();
    for path in paths {
        let entries = mirror::last_known(&store.keys, path).await.ok()?.entries;
        found.extend(entries.into_iter().map(|(path, entry)| (path, entry.value)));
    }
    Some(found)
}
