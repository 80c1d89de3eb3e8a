//! Runs restic, rsync and `systemctl`. A program ends with all its children when nobody waits for it any more.

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::error::{BackupError, Result, refused};

/// Timeout for a program that works on all data of a stack.
const TIMEOUT: Duration = Duration::from_hours(48);
/// Longest line of a program, in bytes. restic lists all snapshots in one.
const LINE_BYTES_MAX: usize = 16 << 20;

/// Program that is about to run.
#[derive(Debug)]
pub(crate) struct Program {
    name: &'static str,
    command: Command,
    input: Vec<u8>,
    timeout: Duration,
}

/// Process with a group of its own.
struct Group(Child);

impl Drop for Group {
    fn drop(&mut self) {
        // It has an id until it is reaped, so that no other group can have it.
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            kill_process_group(group, Signal::KILL).ok();
        }
    }
}

impl Program {
    /// It gets no variables of this process, such as a proxy.
    #[expect(
        clippy::disallowed_methods,
        reason = "`Host::run` passes neither variables nor progress"
    )]
    pub(crate) fn new(name: &'static str) -> Self {
        let mut command = Command::new(name);
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin").process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Self { name, command, input: Vec::new(), timeout: TIMEOUT }
    }

    pub(crate) fn args(mut self, words: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        self.command.args(words);
        self
    }

    pub(crate) fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.command.env(name, value);
        self
    }

    pub(crate) fn input(self, input: Vec<u8>) -> Self {
        Self { input, ..self }
    }

    pub(crate) fn within(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Makes a socket its standard input and output.
    pub(crate) fn on_socket(mut self, socket: OwnedFd) -> Result<Self> {
        let program = self.name;
        let copy = socket.try_clone().map_err(|source| BackupError::Start { program, source })?;
        self.command.stdin(socket).stdout(copy);
        Ok(self)
    }

    /// Returns its output, which must be short.
    pub(crate) async fn output(self) -> Result<String> {
        let mut all = String::new();
        self.run(|line| all.extend([line, "\n"])).await?;
        Ok(all)
    }

    /// Passes on each line of its output. Fails unless it exits with 0.
    pub(crate) async fn run(self, on_line: impl FnMut(&str) + Send) -> Result<()> {
        self.run_watched(on_line, |_| {}).await
    }

    /// Also passes on each line of its error output.
    pub(crate) async fn run_watched(
        self,
        on_line: impl FnMut(&str) + Send,
        mut on_complaint: impl FnMut(&str) + Send,
    ) -> Result<()> {
        let Self { name: program, mut command, input, timeout } = self;
        let failed = |source| BackupError::Start { program, source };
        let mut group = Group(command.spawn().map_err(failed)?);
        // It would keep a socket open.
        drop(command);

        let Child { stdin, stdout, stderr, .. } = &mut group.0;
        let (stdin, stdout, stderr) = (stdin.take(), stdout.take(), stderr.take());
        let mut complaint = Complaint::default();
        let work = async {
            // A program that ends early tells why.
            let feed = async { stdin?.write_all(&input).await.ok() };
            let (_, out, err) = tokio::join!(
                feed,
                lines(stdout, on_line),
                lines(stderr, |line| {
                    on_complaint(line);
                    complaint.add(line);
                })
            );
            out.and(err)?;
            group.0.wait().await
        };

        let Ok(status) = Box::pin(tokio::time::timeout(timeout, work)).await else {
            return refused(format!("{program} has not ended within {timeout:?}"));
        };
        let status = status.map_err(failed)?;
        if status.success() {
            return Ok(());
        }
        let message = complaint.text().unwrap_or_else(|| status.to_string());
        Err(BackupError::Program { program, code: status.code(), message })
    }
}

async fn lines(
    from: Option<impl AsyncRead + Unpin>,
    mut on_line: impl FnMut(&str),
) -> io::Result<()> {
    let Some(mut reader) = from.map(BufReader::new) else { return Ok(()) };
    let mut line = Vec::new();
    loop {
        let bytes = reader.fill_buf().await?;
        let is_over = bytes.is_empty();
        // rsync ends a line of progress with a carriage return.
        let end = bytes.iter().position(|byte| b"\r\n".contains(byte));
        let taken = end.map_or(bytes.len(), |end| end + 1);
        line.extend(&bytes[..taken]);
        reader.consume(taken);

        if end.is_some() || line.len() > LINE_BYTES_MAX || (is_over && !line.is_empty()) {
            on_line(String::from_utf8_lossy(&std::mem::take(&mut line)).trim_end());
        }
        if is_over {
            return Ok(());
        }
    }
}

/// Returns the text in a line of error output, which may be JSON.
pub(crate) fn message(line: &str) -> String {
    let json: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
    let text = json["message"].as_str().or(json["error"]["message"].as_str()).unwrap_or(line);
    let first = text.lines().map(str::trim).find(|line| !line.is_empty());
    first.unwrap_or_default().trim_start_matches("Fatal: ").to_owned()
}

/// The error output of a program. Its first line usually has the cause, and its last one the verdict.
#[derive(Debug, Default)]
struct Complaint {
    first: Option<String>,
    last: Option<String>,
}

impl Complaint {
    fn add(&mut self, line: &str) {
        let text = message(line);
        if !text.is_empty() {
            *(if self.first.is_none() { &mut self.first } else { &mut self.last }) = Some(text);
        }
    }

    fn text(self) -> Option<String> {
        Some([Some(self.first?), self.last].into_iter().flatten().collect::<Vec<_>>().join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Program {
        Program::new("sh").args(["-c", script])
    }

    #[tokio::test]
    async fn failure_has_the_first_and_the_last_complaint() {
        let script =
            r#"cat >&2; echo between >&2; printf %s '{"message":"Fatal: b\nmore"}' >&2; exit 11"#;
        let error = shell(script).input(b"a\n".into()).output().await.unwrap_err();
        assert_eq!((error.code(), &*error.to_string()), (Some(11), "sh: a; b"));
    }

    #[tokio::test]
    async fn children_end_with_the_wait() {
        let (own, other) = std::os::unix::net::UnixStream::pair().unwrap();
        let run = shell("sleep 600 & echo; wait").on_socket(other.into()).unwrap().output();
        let read = |all: bool| {
            let mut own = own.try_clone().unwrap();
            base::tasks::blocking(move || {
                if all {
                    io::copy(&mut own, &mut io::sink()).map(drop)
                } else {
                    io::Read::read_exact(&mut own, &mut [0])
                }
            })
        };

        tokio::select! {
            biased;
            ended = run => panic!("{ended:?}"),
            started = read(false) => started.unwrap(),
        }
        own.set_read_timeout(Some(Duration::from_mins(1))).unwrap();
        read(true).await.unwrap();
    }
}
