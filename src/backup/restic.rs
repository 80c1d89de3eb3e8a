//! The commands of restic, on one repository.
//!
//! restic may be killed at any time: it writes packs, then their index, then the snapshot. It shows only the status of a
//! failed request, so the member is then asked for the words of its disk or bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;

use crate::MARKS;
use crate::OWN_PREFIX;
use crate::error::{BackupError, Result, refused};
use crate::identity;
use crate::place::failures::RUN_PREFIX;
use crate::place::remote::{Remote, Repository};
use crate::program::{Program, message};
use crate::store::{new_id, tls_file};

/// Directory of restic's cache and of its temporary files.
const CACHE: &str = "/var/cache/corebox-backup";

/// Number of parts in which a check reads a repository, one each day.
pub(crate) const CHECK_PARTS: u64 = 30;

/// Exit code of a backup that lacks some files.
const INCOMPLETE: i32 = 3;
/// Exit codes if the repository has no `config`, and if none of its keys opens.
const UNOPENED: [i32; 2] = [10, 12];
/// Verdicts on wrong bytes and missing files. Their exit code is that of any failure.
const DAMAGE: [&str; 2] = ["repository contains errors", " is damaged: "];

/// Repository with its password.
pub(crate) struct Restic {
    place: Remote,
    password: String,
}

/// State of live files while restic reads them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reading {
    /// They change, so the snapshot may lack some.
    InUse,
    Frozen,
}

#[derive(Deserialize)]
struct Snapshot {
    id: String,
    tree: String,
}

/// Line of `restic ls`.
#[derive(Deserialize)]
struct Node {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    size: u64,
    inode: Option<u64>,
}

/// Sum of the lengths of files, in whole blocks.
#[derive(Debug, Default)]
struct Room {
    bytes: u64,
    /// Those that are counted. Hard links share one.
    inodes: BTreeSet<u64>,
}

impl Room {
    const BLOCK_BYTES: u64 = 4_096;

    fn add(&mut self, line: &str) {
        let Ok(Node { kind, size, inode }) = serde_json::from_str(line) else { return };
        if kind == "file" && inode.is_none_or(|inode| self.inodes.insert(inode)) {
            let blocks = size.div_ceil(Self::BLOCK_BYTES);
            self.bytes = self.bytes.saturating_add(blocks.saturating_mul(Self::BLOCK_BYTES));
        }
    }
}

/// Receives the part of the work that is done, in percent.
pub(crate) type OnProgress<'a> = &'a (dyn Fn(u8) + Sync);

impl std::fmt::Debug for Restic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Restic").field("repository", self.repository()).finish_non_exhaustive()
    }
}

impl Restic {
    pub(crate) async fn open(place: &Remote) -> Result<Self> {
        Ok(Self { place: place.clone(), password: place.password().await? })
    }

    pub(crate) const fn repository(&self) -> &Repository {
        &self.place.repository
    }

    fn url(&self) -> String {
        format!("rest:{}", self.place.url())
    }

    fn program(&self, words: &[&str]) -> Result<Program> {
        let program =
            Program::new("restic").args(["--cleanup-cache", "--stuck-request-timeout=2m"]);
        Ok(program
            .args(words)
            .env("RESTIC_REPOSITORY", self.url())
            .env("RESTIC_PASSWORD", &self.password)
            .env("RESTIC_CACERT", tls_file("ca.pem"))
            .env("RESTIC_TLS_CLIENT_CERT", identity::refresh()?)
            .env("RESTIC_CACHE_DIR", CACHE)
            .env("RESTIC_PROGRESS_FPS", "1")
            .env("TMPDIR", CACHE))
    }

    /// Runs a command, which may also read another repository.
    ///
    /// It fails for a failed request also if restic only warns, since a snapshot would then seem to be missing.
    async fn run(
        &self,
        program: Program,
        source: Option<&Self>,
        on_line: impl FnMut(&str) + Send,
    ) -> Result<()> {
        let run = format!("{RUN_PREFIX}{}", new_id());
        let mut program = program.env("RESTIC_HTTP_USER_AGENT", &run);
        if let Some(source) = source {
            program = program
                .env("RESTIC_FROM_REPOSITORY", source.url())
                .env("RESTIC_FROM_PASSWORD", &source.password);
        }

        let mut obstacle = None;
        let watch = |line: &str| {
            if obstacle.is_none() && is_obstacle(line) {
                obstacle = Some(message(line));
            }
        };
        let ended = program.run_watched(on_line, watch).await;
        if ended.is_ok() && obstacle.is_none() {
            return Ok(());
        }

        if let Some(why) = self.place.failure(&run).await? {
            return refused(why);
        }
        if let Some(source) = source
            && let Some(why) = source.place.failure(&run).await?
        {
            return refused(format!("the copy's source cannot be read: {why}"));
        }
        obstacle.map_or(ended, |why| refused(format!("restic: {why}")))
    }

    async fn run_quietly(&self, words: &[&str]) -> Result<()> {
        self.run(self.program(words)?.args(["--quiet"]), None, |_| {}).await
    }

    /// Creates the repository. With the chunks of another one, both can take the same later backups cheaply.
    pub(crate) async fn init(&self, like: Option<&Self>) -> Result<()> {
        let program = self.program(&["init"])?.args(like.map(|_| "--copy-chunker-params"));
        self.run(program, like, |_| {}).await
    }

    /// Saves directories. Returns the id of the snapshot.
    pub(crate) async fn backup(
        &self,
        host: &str,
        paths: &[&Path],
        progress: OnProgress<'_>,
    ) -> Result<String> {
        let program = self.program(&["backup", "--json", "--host", host])?.args(paths);
        self.snapshot(program, Reading::Frozen, progress).await
    }

    /// Saves live data, each the only one that is named in its directory. It reads all files that differ from `parent`.
    pub(crate) async fn backup_live(
        &self,
        host: &str,
        paths: &[PathBuf],
        parent: Option<&str>,
        reading: Reading,
        progress: OnProgress<'_>,
    ) -> Result<String> {
        let own = |directory: &Path| format!("--exclude={}/*/{OWN_PREFIX}*", directory.display());
        let program = self
            .program(&["backup", "--json", "--host", host, "--one-file-system"])?
            .args([parent.map_or_else(|| "--force".to_owned(), |id| format!("--parent={id}"))])
            .args(paths.iter().filter_map(|path| path.parent()).map(own))
            .args(paths);
        self.snapshot(program, reading, progress).await
    }

    async fn snapshot(
        &self,
        program: Program,
        reading: Reading,
        progress: OnProgress<'_>,
    ) -> Result<String> {
        let mut id = None;
        let on_line = |line: &str| {
            let message = status(line, progress);
            id = message["snapshot_id"].as_str().map(str::to_owned).or(id.take());
        };

        match self.run(program, None, on_line).await {
            Err(error) if reading == Reading::Frozen || error.code() != Some(INCOMPLETE) => {
                Err(error)
            }
            Ok(()) | Err(_) => id.map_or_else(|| refused("restic names no snapshot"), Ok),
        }
    }

    /// Fills an empty directory with one of a snapshot, and reads the files again. It writes nothing to the place.
    pub(crate) async fn restore(
        &self,
        (snapshot, path): (&str, &str),
        target: &Path,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let words =
            ["restore", "--json", "--no-lock", "--sparse", "--verify", "--exclude-xattr", MARKS];
        let program = self.program(&words)?.args([Path::new("--target"), target]);
        let program = program.args(["--", &format!("{snapshot}:{path}")]);
        self.run(program, None, |line| drop(status(line, progress))).await
    }

    /// Reads all files in a directory of a snapshot, and checks the hash of each part. It writes nothing.
    pub(crate) async fn verify(&self, (snapshot, path): (&str, &str)) -> Result<()> {
        let directory = format!("{snapshot}:{path}");
        let words = ["dump", "--no-lock", "--target=/dev/null", "--", &directory, "/"];
        self.run(self.program(&words)?, None, |_| {}).await
    }

    /// Returns the bytes that a restore of a directory of a snapshot can take. restic keeps only the large holes.
    pub(crate) async fn restored_bytes(&self, (snapshot, path): (&str, &str)) -> Result<u64> {
        let (directory, mut room) = (format!("{snapshot}:{path}"), Room::default());
        let program = self.program(&["ls", "--json", "--no-lock", "--", &directory])?;
        self.run(program, None, |line| room.add(line)).await?;
        Ok(room.bytes)
    }

    /// Returns the hashes of the snapshots' contents, by their ids.
    pub(crate) async fn trees(&self) -> Result<BTreeMap<String, String>> {
        let (program, mut text) =
            (self.program(&["snapshots", "--json", "--no-lock"])?, String::new());
        self.run(program, None, |line| text.push_str(line)).await.map_err(judged)?;

        let Ok(all) = serde_json::from_str::<Vec<Snapshot>>(&text) else {
            return refused("restic's list of snapshots cannot be read");
        };
        Ok(all.into_iter().map(|Snapshot { id, tree }| (id, tree)).collect())
    }

    /// Copies snapshots of another repository. restic passes over those that it does not find.
    pub(crate) async fn copy(&self, from: &Self, snapshots: &[&str]) -> Result<()> {
        self.run(self.program(&["copy", "--quiet"])?.args(snapshots), Some(from), |_| {}).await
    }

    /// Removes snapshots, and the data that only they have.
    pub(crate) async fn remove(&self, snapshots: &[&str]) -> Result<()> {
        // A worker may have added a wrong index, by which a needed pack would seem to be a duplicate.
        self.run_quietly(&["repair", "index"]).await?;
        if !snapshots.is_empty() {
            self.run_quietly(&[&["forget"], snapshots].concat()).await?;
        }
        if self.run_quietly(&["prune"]).await.is_ok() {
            return Ok(());
        }
        // A full place takes no new packs.
        self.run_quietly(&["prune", "--max-repack-size=0"]).await
    }

    /// Checks the structure, and reads the part of the data with this number, or else all of it.
    pub(crate) async fn check(&self, number: Option<u64>) -> Result<()> {
        let part =
            |number| format!("--read-data-subset={}/{CHECK_PARTS}", number % CHECK_PARTS + 1);
        let extent = number.map_or_else(|| "--read-data".to_owned(), part);
        self.run_quietly(&["check", &extent]).await.map_err(judged)
    }
}

/// Returns `true` if a line of restic's error output says that it could not get at a file, whatever its bytes are.
///
/// The member knows nothing of a request that has not reached it, and one of 0.3.0 remembers none.
fn is_obstacle(line: &str) -> bool {
    let has_failed =
        line.contains("unexpected HTTP response (") && !line.contains("response (416)");
    let has_no_answer = line.contains(" \"https://") || line.contains(" \\\"https://");
    let is_cache_full = line.contains(CACHE) && line.contains("no space left on device");
    (has_failed || has_no_answer || is_cache_full) && !line.contains("retrying after")
}

/// Tells damage from the other failures of a run that has got an answer to each request.
fn judged(error: BackupError) -> BackupError {
    let is_damage =
        error.code().is_some_and(|code| UNOPENED.contains(&code) || error.mentions(&DAMAGE));
    if is_damage { BackupError::Damaged(error.sentence()) } else { error }
}

/// Parses a line of `--json`, and passes its progress on.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
fn status(line: &str, progress: OnProgress<'_>) -> Value {
    let message: Value = serde_json::from_str(line).unwrap_or_default();
    if let Some(done) = message["percent_done"].as_f64() {
        progress((done * 100.0) as u8);
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_request_is_no_damage() {
        for line in [
            "Load(<data/e0a1ceedc9>, 17, 0) failed: unexpected HTTP response (403): 403 Forbidden",
            r#"List(lock) failed: List: Get "https://10.0.0.1:2384/disk/a/locks/": EOF"#,
            r#"{"message":"client.Do: Get \"https://10.0.0.1:2384/disk/a/config\": EOF"}"#,
        ] {
            assert!(is_obstacle(line), "{line}");
        }
        for line in [
            "Stat(<config/>) returned error, retrying after 1s: unexpected HTTP response (503): 503",
            "unexpected HTTP response (416): partial out of bounds read",
            "<data/e0a1ceedc9> does not exist",
            "rest:https://10.0.0.1:2384/disk/a/",
        ] {
            assert!(!is_obstacle(line), "{line}");
        }
    }

    #[test]
    fn only_a_verdict_of_restic_is_damage() {
        let is_damage = |error| matches!(judged(error), BackupError::Damaged(_));
        let ended = |code, message: &str| BackupError::Program {
            program: "restic",
            code,
            message: message.into(),
        };

        assert!(is_damage(ended(
            Some(1),
            "pack e0a1 contains 2 errors; repository contains errors"
        )));
        assert!(is_damage(ended(Some(1), "config or key 9af1 is damaged: verification failed")));
        assert!(is_damage(ended(Some(10), "")) && is_damage(ended(Some(12), "")));
        assert!(!is_damage(ended(Some(11), "repository is already locked")));
        assert!(!is_damage(ended(None, "signal: 9")));
        assert!(!is_damage(BackupError::Refused("the bucket's disk is damaged: 500".into())));
    }

    #[test]
    fn room_has_the_whole_length_of_a_sparse_file_and_each_inode_once() {
        let mut room = Room::default();
        for line in [
            r#"{"tree": "1", "message_type": "snapshot"}"#,
            r#"{"name": "x", "type": "dir", "inode": 1}"#,
            r#"{"name": "a", "type": "file", "size": 2, "inode": 2}"#,
            r#"{"name": "b", "type": "file", "size": 2, "inode": 2}"#,
            r#"{"name": "sparse", "type": "file", "size": 9437184, "inode": 3}"#,
        ] {
            room.add(line);
        }
        assert_eq!(room.bytes, 4_096 + (9 << 20));
    }
}
