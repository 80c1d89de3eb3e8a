//! System extensions of a machine: the Docker of the image, and those of the cloud-config.
//!
//! ```text
//!   /etc/corebox/extensions ─▶ download ─▶ store ─▶ links in /run/extensions ─▶ systemd-sysext
//! ```
//! A boot only makes the links, so it needs no network. A new image replaces the old one after systemd has
//! merged it. An extension that fails does not affect the others.
//!
//! **Not here:** extensions that belong to one version of the system, which the update engine fetches.

mod download;
mod store;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tracing::info;

pub use self::download::DownloadError;
pub use self::store::Store;
use crate::wire::extension::{BadExtension, Extension};
use base::exit::chain;
use base::file_error::FileError;
use base::host::{Host, Program};
use base::http::web::WebClient;

/// Timeout for a program. Stopping Docker waits for its containers.
const PROGRAM_TIMEOUT: Duration = Duration::from_mins(5);

/// Program that mends `/opt` after each merge.
const UNCOVER_OPT: &str = "/usr/lib/corebox/uncover-opt";

/// Units that run the programs of the extension `docker`.
const DOCKER_UNITS: [&str; 3] =
    ["docker.service", "docker-containerd.service", "containerd.service"];
const DOCKER_SOCKET: &str = "docker.socket";

/// Reason why an extension is not merged.
#[derive(Debug, thiserror::Error)]
pub enum ExtensionError {
    #[error(transparent)]
    Invalid(#[from] BadExtension),
    /// systemd prefers another image.
    #[error("/etc/extensions has another one with this name")]
    Hidden,
    #[error(transparent)]
    Download(#[from] DownloadError),
    #[error("systemd refuses it: {0}")]
    Refused(String),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("`{line}` failed: {why}")]
    Program {
        /// Command line.
        line: String,
        /// Its messages.
        why: String,
    },
}

impl ExtensionError {
    /// Returns `true` if another attempt would fail in the same way.
    pub const fn is_lasting(&self) -> bool {
        matches!(self, Self::Invalid(_) | Self::Hidden | Self::Refused(_))
    }
}

/// Extension that is not merged as its file asks.
#[derive(Debug, thiserror::Error)]
#[error("extension `{name}` is not applied")]
pub struct Failure {
    pub name: String,
    pub source: ExtensionError,
}

/// Extensions of this machine.
#[derive(Debug)]
pub struct Extensions {
    /// Their files.
    pub store: Store,
    /// Runs systemd's tools.
    pub host: Arc<dyn Host>,
    pub web: WebClient,
}

impl Extensions {
    /// Merges the listed extensions, and removes all others. Returns those that failed, and names them at login.
    pub async fn apply(&self) -> Result<Vec<Failure>, ExtensionError> {
        let _lock = self.store.lock()?;
        let docker = self.store.docker();
        let mut is_changed = self.store.link()?;
        let mut failures = Vec::new();
        let listed = self.store.listed()?;
        for (name, extension) in listed.iter().cloned() {
            let added = async { self.add(&extension?, &mut is_changed).await };
            failures.extend(added.await.err().map(|source| Failure { name, source }));
        }
        let settled = if is_changed { self.settle(docker).await } else { Ok(()) };
        self.store.remove_unused(&listed)?;
        let mut lines: Vec<_> = failures.iter().map(|failure| chain(failure)).collect();
        lines.extend(settled.as_ref().err().map(|error| chain(error)));
        self.store.write_login_message(&lines)?;
        settled.map(|()| failures)
    }

    /// Fetches an extension, and makes it the current one if systemd merges it.
    async fn add(
        &self,
        extension: &Extension,
        is_changed: &mut bool,
    ) -> Result<(), ExtensionError> {
        let name = &extension.name;
        if self.store.is_hidden(name) {
            return Err(ExtensionError::Hidden);
        }
        if self.store.is_current(extension) && self.store.is_merged(name) {
            return Ok(());
        }
        let image = self.store.image(extension);
        if !image.exists() {
            download::download(&self.web, extension, &image).await?;
        }
        if self.store.is_held(name) && self.store.is_merged(name) {
            info!(name, "extension fetched; a reboot will switch to it");
            return Ok(());
        }
        *is_changed = true;
        self.store.try_out(extension)?;
        let why = match self.refresh().await {
            Ok(()) if self.store.is_merged(name) => {
                info!(name, "extension merged");
                return Ok(self.store.switch(name, &extension.sha256)?);
            }
            Ok(()) => format!(
                "it needs the file usr/lib/extension-release.d/extension-release.{name} with `ID=_any`"
            ),
            Err(ExtensionError::Program { why, .. }) if why.contains("No medium found") => {
                format!("it has no file usr/lib/extension-release.d/extension-release.{name}")
            }
            Err(ExtensionError::Program { why, .. }) => why,
            Err(other) => chain(&other),
        };
        self.store.link()?;
        Err(ExtensionError::Refused(why))
    }

    /// Makes `/usr` and the units follow the links. `docker` is the Docker extension's image before the change.
    async fn settle(&self, docker: Option<PathBuf>) -> Result<(), ExtensionError> {
        let now = self.store.docker();
        if now.is_none() && docker.is_some() {
            self.run("systemctl", &[&["stop", DOCKER_SOCKET], &DOCKER_UNITS[..]].concat()).await?;
        }
        self.refresh().await?;
        self.run("systemctl", &["daemon-reload"]).await?;
        if now.is_some() && now != docker {
            self.run("systemctl", &[&["try-restart"], &DOCKER_UNITS[..]].concat()).await?;
            self.run("systemctl", &["start", DOCKER_SOCKET]).await?;
        }
        Ok(())
    }

    async fn refresh(&self) -> Result<(), ExtensionError> {
        self.run("systemd-sysext", &["refresh", "--no-reload"]).await?;
        self.run(UNCOVER_OPT, &[]).await
    }

    async fn run(&self, name: &str, words: &[&str]) -> Result<(), ExtensionError> {
        let program = Program::new(name, PROGRAM_TIMEOUT).args(words);
        let why = match self.host.run(&program).await {
            Ok(ended) if ended.code == Some(0) => return Ok(()),
            Ok(ended) => String::from_utf8_lossy(&ended.errors).trim().replace('\n', " "),
            Err(error) => error.to_string(),
        };
        Err(ExtensionError::Program { line: format!("{name} {}", words.join(" ")), why })
    }
}
