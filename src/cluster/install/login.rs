//! Runs scripts as root on a server, by the user's own `ssh` with its config, keys and passwords.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tempfile::TempDir;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;
use tokio::time::timeout;

use crate::admin::by_ssh::{SSH_FAILED, pinned_to};
use base::host::{Host as _, Linux, Program};
use base::shell::quoted;
use rpc::wire::report::sentence;

const OFFERS: &str = include_str!("scripts/offers.sh");

/// Timeout for a script, and for a person who types a password.
const TIMEOUT: Duration = Duration::from_mins(3);
/// Timeout for a script with a file as its input.
const UPLOAD_TIMEOUT: Duration = Duration::from_hours(2);
/// Longest output of a script. A host of many containers has a long list of links.
const OUTPUT_BYTES_MAX: u64 = 16 << 20;

/// Script that has not succeeded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Failure {
    #[error("ssh has failed: {0}")]
    NoLogin(String),
    #[error("ssh finds another host key than it expects")]
    OtherHostKey,
    #[error("{0}")]
    Script(String),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::NoLogin(error.to_string())
    }
}

/// Way into one system. Its scripts share a connection.
#[derive(Debug)]
pub(super) struct Login {
    /// Arguments of `ssh` up to the command.
    arguments: Vec<String>,
    files: TempDir,
}

impl Login {
    /// Returns the login that the user has typed.
    pub(super) fn as_typed(server: &str) -> io::Result<Self> {
        Ok(Self::new(tempfile::tempdir()?, &[], server))
    }

    /// Returns the login of `core` to the same server, which must show this host key.
    pub(super) fn pinned(server: &str, host_key: &str) -> io::Result<Self> {
        let files = tempfile::tempdir()?;
        let mut options = pinned_to(&files.path().join("known_hosts"), host_key)?;
        options.extend(
            ["User=core", "PreferredAuthentications=publickey", "PubkeyAuthentication=yes"]
                .map(str::to_owned),
        );
        // `ssh` takes the first user that it is given, so the typed one has no effect.
        Ok(Self::new(files, &options, server))
    }

    fn new(files: TempDir, options: &[String], server: &str) -> Self {
        let shared = format!("ControlPath=\"{}/control\"", files.path().display());
        let usual = [
            &shared,
            "ControlMaster=auto",
            "ControlPersist=30m",
            // The errors tell a changed host key from a server that is down.
            "LogLevel=ERROR",
            "ConnectTimeout=15",
            "ServerAliveInterval=5",
            "ServerAliveCountMax=6",
            "RemoteCommand=none",
            "ClearAllForwardings=yes",
        ];
        let options =
            options.iter().map(String::as_str).chain(usual).flat_map(|option| ["-o", option]);
        let arguments = options.chain(["-aT", "--", server]);
        Self { arguments: arguments.map(str::to_owned).collect(), files }
    }

    /// Returns the name or the address to which `ssh` connects.
    pub(super) async fn hostname(&self) -> Result<String, Failure> {
        let config = self.call(&["-G"], None, None).await?;
        Ok(config
            .lines()
            .find_map(|line| line.strip_prefix("hostname "))
            .unwrap_or_default()
            .to_owned())
    }

    /// Returns `true` if it is certain that `ssh` offers none of these public keys.
    pub(super) async fn lacks_keys(&self, keys: &[String]) -> bool {
        let Ok(config) = self.call(&["-G"], None, None).await else { return false };
        let script =
            Program::new("sh", TIMEOUT).args(["-c", OFFERS, "sh", &keys.join("\n"), &config]);
        Linux::default().run(&script).await.is_ok_and(|ended| ended.output == b"none\n")
    }

    /// Runs a script for `sh` with arguments, and returns its output.
    pub(super) async fn run(&self, script: &str, arguments: &[&str]) -> Result<String, Failure> {
        self.call(&[], Some(as_root(script, arguments)), None).await
    }

    /// Like [`Self::run`], with a file as the input.
    pub(super) async fn feed(
        &self,
        script: &str,
        arguments: &[&str],
        input: &Path,
    ) -> Result<String, Failure> {
        self.call(&[], Some(as_root(script, arguments)), Some(File::open(input)?)).await
    }

    /// Ends the shared connection, if there is one.
    #[expect(
        clippy::disallowed_methods,
        reason = "a drop cannot await, and ssh only asks a local socket"
    )]
    pub(super) fn close(&self) {
        if self.files.path().join("control").exists() {
            std::process::Command::new("ssh")
                .args(["-O", "exit"])
                .args(&self.arguments)
                .output()
                .ok();
        }
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "ssh must stay in this process group to ask on the terminal"
    )]
    async fn call(
        &self,
        flags: &[&str],
        command: Option<String>,
        input: Option<File>,
    ) -> Result<String, Failure> {
        let limit = if input.is_some() { UPLOAD_TIMEOUT } else { TIMEOUT };
        let mut ssh = Command::new("ssh");
        ssh.args(flags)
            .args(&self.arguments)
            .args(command)
            .stdin(input.map_or_else(Stdio::null, Stdio::from));
        let mut ssh =
            ssh.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;

        let (output, errors) = (text_of(ssh.stdout.take()), text_of(ssh.stderr.take()));
        let ended =
            timeout(limit, async { tokio::try_join!(biased; output, errors, ssh.wait()) }).await;
        let (output, errors, status) = ended.map_err(io::Error::from)??;

        let why = sentence(
            errors
                .trim()
                .lines()
                .last()
                .or(output.trim().lines().last())
                .unwrap_or("it names no reason"),
        );
        match status.code() {
            Some(0) => Ok(output),
            Some(SSH_FAILED) if errors.contains("HOST IDENTIFICATION HAS CHANGED") => {
                Err(Failure::OtherHostKey)
            }
            Some(SSH_FAILED) | None => Err(Failure::NoLogin(why)),
            Some(_) => Err(Failure::Script(why)),
        }
    }
}

impl Drop for Login {
    fn drop(&mut self) {
        self.close();
    }
}

async fn text_of(pipe: Option<impl tokio::io::AsyncRead + Unpin>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await?;
    }
    Ok(String::from_utf8_lossy_owned(bytes))
}

/// Returns the command line that runs a script as root.
fn as_root(script: &str, arguments: &[&str]) -> String {
    let words: Vec<_> = [script, "sh"].iter().chain(arguments).map(|word| quoted(word)).collect();
    format!(
        "$([ \"$(id -u)\" = 0 ] || echo sudo -n) env LC_ALL=C PATH=/usr/sbin:/usr/bin:/sbin:/bin \
         SSH_CONNECTION=\"$SSH_CONNECTION\" sh -c {}",
        words.join(" ")
    )
}
