//! The commands of restic, on one repository.
//!
//! restic may be killed at any time: it writes packs, then their index, then the snapshot. It gives up by itself on a
//! place that hangs.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;

use crate::error::{Result, refused};
use crate::machine::{MARKS, RUN};
use crate::place::remote::Remote;
use crate::program::Program;
use crate::store::tls_file;
use base::durable_file::{self, Attributes};
use base::file_error::failed;

/// Directory of restic's cache and of its temporary files.
const CACHE: &str = "/var/cache/corebox-backup";

/// Number of parts in which a check reads a repository, one each day.
pub(crate) const CHECK_PARTS: u64 = 30;

/// Repository with its password.
pub(crate) struct Restic {
    url: String,
    password: String,
}

#[derive(Deserialize)]
struct Snapshot {
    id: String,
    tree: String,
}

/// Receives the part of the work that is done, in percent.
pub(crate) type OnProgress<'a> = &'a (dyn Fn(u8) + Sync);

impl Restic {
    pub(crate) async fn open(place: &Remote) -> Result<Self> {
        Ok(Self {
            url: format!("rest:{}", place.repository.url()),
            password: place.password().await?,
        })
    }

    fn program(&self, words: &[&str]) -> Result<Program> {
        // restic wants both in one file. They change in a rotation.
        let identity = Path::new(RUN).join("client.pem");
        let read = |name| {
            let path = PathBuf::from(tls_file(name));
            fs::read(&path).map_err(failed("read", &path))
        };
        let both = [read("client.pem")?, read("client-key.pem")?].join(&b'\n');
        if !fs::read(&identity).is_ok_and(|present| present == both) {
            durable_file::replace(&identity, &both, Attributes::mode(0o600))?;
        }

        let program =
            Program::new("restic").args(["--cleanup-cache", "--stuck-request-timeout=2m"]);
        Ok(program
            .args(words)
            .env("RESTIC_REPOSITORY", &self.url)
            .env("RESTIC_PASSWORD", &self.password)
            .env("RESTIC_CACERT", tls_file("ca.pem"))
            .env("RESTIC_TLS_CLIENT_CERT", identity)
            .env("RESTIC_CACHE_DIR", CACHE)
            .env("RESTIC_PROGRESS_FPS", "1")
            .env("TMPDIR", CACHE))
    }

    async fn run_quietly(&self, words: &[&str]) -> Result<()> {
        self.program(words)?.args(["--quiet"]).run(|_| {}).await
    }

    /// Creates the repository. With the chunks of another one, both can take the same later backups cheaply.
    pub(crate) async fn init(&self, like: Option<&Self>) -> Result<()> {
        let program = self.program(&["init"])?;
        let program = match like {
            Some(other) => other.as_source(program).args(["--copy-chunker-params"]),
            None => program,
        };
        program.output().await.map(drop)
    }

    fn as_source(&self, program: Program) -> Program {
        program.env("RESTIC_FROM_REPOSITORY", &self.url).env("RESTIC_FROM_PASSWORD", &self.password)
    }

    /// Saves directories. Returns the id of the snapshot.
    pub(crate) async fn backup(
        &self,
        host: &str,
        paths: &[&Path],
        progress: OnProgress<'_>,
    ) -> Result<String> {
        let mut id = None;
        let program = self.program(&["backup", "--json", "--host", host])?.args(paths);
        program
            .run(|line| {
                let message = status(line, progress);
                id = message["snapshot_id"].as_str().map(str::to_owned).or(id.take());
            })
            .await?;
        id.map_or_else(|| refused("restic names no snapshot"), Ok)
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
        program
            .args(["--", &format!("{snapshot}:{path}")])
            .run(|line| drop(status(line, progress)))
            .await
    }

    /// Returns the hashes of the snapshots' contents, by their ids.
    pub(crate) async fn trees(&self) -> Result<BTreeMap<String, String>> {
        let text = self.program(&["snapshots", "--json", "--no-lock"])?.output().await?;
        let Ok(all) = serde_json::from_str::<Vec<Snapshot>>(&text) else {
            return refused("restic's list of snapshots cannot be read");
        };
        Ok(all.into_iter().map(|Snapshot { id, tree }| (id, tree)).collect())
    }

    /// Copies snapshots of another repository. restic passes over those that it does not find.
    pub(crate) async fn copy(&self, from: &Self, snapshots: &[&str]) -> Result<()> {
        from.as_source(self.program(&["copy", "--quiet"])?).args(snapshots).run(|_| {}).await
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
        self.run_quietly(&["check", &number.map_or_else(|| "--read-data".to_owned(), part)]).await
    }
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
