//! `snapshot save`: copies the store of one member into a file. `archive` keeps such files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgMatches, Command};
use tokio::time::{Instant, timeout};

use crate::args::{group, verb};
use crate::v3::cluster::HEALTH_KEY;
use crate::v3::keys::word;
use crate::v3::settings::Endpoint;
use crate::v3::signals::Signals;
use crate::v3::{CommandError, CommandResult, Session, archive, go_text, required, snapshot_file};
use base::cli::local_store::LocalStore;
use base::disk::{Disk as _, DiskFile, Files};
use base::sha256::Sha256;
use rpc::v3::ClientError;
use rpc::wire::v3::etcdserverpb as pb;
use store::snapshot::HASH_BYTES;

/// Time after which a member that sends nothing is given up. It reads its whole store before the
/// first message, which may take minutes from a slow disk.
const SILENCE_MAX: Duration = Duration::from_mins(10);
/// Time between two reports of the progress.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// State that a snapshot may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Freshness {
    /// That of the member, even if it has been cut off for days.
    Any,
    /// One with all acknowledged writes, which needs a quorum.
    Current,
}

/// Describes the verb.
pub(super) fn verb_snapshot() -> Command {
    let save = verb("save", "Save a snapshot of one member's store to a file");
    group("snapshot", "Save, describe and restore store snapshots")
        .subcommand(save.arg(word(snapshot_file::FILE, "FILE", "The file")))
        .subcommands(snapshot_file::verbs())
        .subcommands(archive::verbs())
}

impl Session {
    pub(super) async fn snapshot(&mut self, words: &ArgMatches) -> CommandResult<()> {
        match words.subcommand() {
            Some(("save", words)) => Signals::new()?.interrupt(self.save_snapshot(words)).await,
            Some(("archive", words)) => self.archive_snapshot(words).await,
            Some(("fetch", words)) => Signals::new()?.interrupt(self.fetch_snapshot(words)).await,
            Some(("check", words)) => self.check_place(words).await,
            Some(("list", words)) => self.list_snapshots(words).await,
            Some((verb @ ("status" | "restore"), words)) => {
                self.output
                    .complain(format_args!("Deprecated: Use `etcdutl snapshot {verb}` instead.\n"));
                snapshot_file::run(verb, words, self.settings.show, &mut self.output)?;
                if verb == "restore" {
                    // Scripts for etcd 3.4 wait for these words of its log.
                    let name = words.get_one::<String>("name").map_or("default", String::as_str);
                    self.output.complain(format_args!("added member {name} to a new cluster"));
                }
                Ok(())
            }
            other => Err(CommandError::unknown(&format!(
                "snapshot {}",
                other.map_or("", |(verb, _)| verb)
            ))),
        }
    }

    async fn save_snapshot(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let path = required(words, snapshot_file::FILE, "snapshot save expects one argument")?;
        self.save(Path::new(path), Freshness::Any).await?;
        self.output.line(format_args!("Snapshot saved at {path}"));
        Ok(())
    }

    /// Saves a snapshot of the endpoint to a file.
    pub(super) async fn save(&mut self, path: &Path, freshness: Freshness) -> CommandResult<()> {
        // A context has all members, and any of them will do.
        if self.settings.endpoints.len() > 1 && !LocalStore::of_etcdctl().is_context() {
            let names: Vec<_> = self.settings.endpoints.iter().map(Endpoint::name).collect();
            return Err(CommandError::interrupted(format_args!(
                "snapshot must be requested to one selected node, not multiple [{}]",
                names.join(" ")
            )));
        }
        let mut file = SnapshotFile::create(path)?;
        let opened = self.client.read(|mut services| async move {
            if freshness == Freshness::Current {
                let linearizable =
                    pb::RangeRequest { key: HEALTH_KEY.into(), ..Default::default() };
                services.kv.range(linearizable).await?;
            }
            services.maintenance.snapshot(pb::SnapshotRequest {}).await
        });
        let mut messages = opened.await.map_err(|error| {
            let is_late = matches!(error, ClientError::TimedOut) || error.is("request timed out");
            if is_late && freshness == Freshness::Current {
                CommandError::from(error)
                    .with_hint("if the member has no quorum, use `etcdctl snapshot save`")
            } else {
                error.into()
            }
        })?;
        let mut reported = Instant::now();
        loop {
            let message = timeout(SILENCE_MAX, messages.message()).await;
            let message = message.map_err(|_| ClientError::TimedOut)?;
            let message = message.map_err(|status| ClientError::Refused { status })?;
            let Some(message) = message else { break };
            file.add(&message.blob)?;
            if reported.elapsed() >= REPORT_INTERVAL {
                reported = Instant::now();
                let size = |bytes| go_text::size(i64::try_from(bytes).unwrap_or(i64::MAX));
                let (saved, all) = (file.bytes, file.bytes + message.remaining_bytes);
                self.output.progress(format_args!("{} of {}", size(saved), size(all)));
            }
        }
        self.output.progress("");
        file.finish()
    }
}

/// A file under a temporary name, which is removed unless the file becomes complete.
pub(super) struct SnapshotFile {
    path: PathBuf,
    temporary: PathBuf,
    file: Arc<dyn DiskFile>,
    /// Number of written bytes.
    bytes: u64,
    /// Hash of all bytes before `end`.
    hash: Sha256,
    /// The last bytes, which are the hash of the others.
    end: Vec<u8>,
}

impl SnapshotFile {
    pub(super) fn create(path: &Path) -> CommandResult<Self> {
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(".part");
        let temporary = PathBuf::from(temporary);
        // An old one may be readable for others.
        drop(Files.remove(&temporary));
        let file = Files.open(&temporary).map_err(|error| {
            let name = temporary.display();
            CommandError::interrupted(format_args!("could not open {name} ({error})"))
        })?;
        let (hash, end) = (Sha256::default(), Vec::new());
        Ok(Self { path: path.to_owned(), temporary, file, bytes: 0, hash, end })
    }

    /// Adds the next bytes.
    pub(super) fn add(&mut self, blob: &[u8]) -> CommandResult<()> {
        self.file.write_at(self.bytes, blob).map_err(|error| self.failed(&error))?;
        self.bytes += blob.len() as u64;
        self.end.extend_from_slice(blob);
        let hashed = self.end.len().saturating_sub(HASH_BYTES);
        self.hash.update(&self.end[..hashed]);
        self.end.drain(..hashed);
        Ok(())
    }

    /// Returns `true` if the bytes end with their hash.
    pub(super) fn is_whole(&self) -> bool {
        self.end == self.hash.clone().finalize()[..]
    }

    /// Checks the hash, and gives the file its name after it is synced.
    pub(super) fn finish(self) -> CommandResult<()> {
        if !self.is_whole() {
            let text = "the snapshot is incomplete: its end is not the sha256 of the bytes before";
            return Err(CommandError::interrupted(text));
        }
        let folder = self.path.parent().filter(|folder| !folder.as_os_str().is_empty());
        let saved = self
            .file
            .sync()
            .and_then(|()| Files.rename(&self.temporary, &self.path))
            .and_then(|()| Files.sync_folder(folder.unwrap_or(Path::new("."))));
        saved.map_err(|error| self.failed(&error))
    }

    fn failed(&self, error: &io::Error) -> CommandError {
        CommandError::interrupted(format_args!("cannot write {}: {error}", self.path.display()))
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        // After a success it has another name.
        drop(Files.remove(&self.temporary));
    }
}
