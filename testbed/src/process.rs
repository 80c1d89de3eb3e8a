//! Programs of the host: run with a deadline, or in the background with an owner.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::MemfdFlags;
use rustix::process::{Pid, Signal};

use crate::error::LabError;
use crate::wait;

/// Interval between two checks of a running program.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Bytes of a failed program's output that the error contains, at most.
const OUTPUT_BYTES_MAX: usize = 2000;

/// Lifetime of a started program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lifetime {
    /// Until its owner drops it, or dies.
    Owned,
    /// Until the lab is removed.
    Detached,
}

/// Command line of a program.
#[derive(Debug, Clone)]
pub struct Program {
    words: Vec<OsString>,
    environment: Vec<(&'static str, OsString)>,
    input: Vec<u8>,
}

impl Program {
    /// Creates a command line from a name or path.
    pub fn new(name: impl AsRef<OsStr>) -> Self {
        Self { words: vec![name.as_ref().to_owned()], environment: Vec::new(), input: Vec::new() }
    }

    /// Splits a command line at white space. Quotes have no meaning.
    #[must_use]
    pub fn line(line: &str) -> Self {
        let words = line.split_whitespace().map(OsString::from).collect();
        Self { words, environment: Vec::new(), input: Vec::new() }
    }

    /// Creates a command line that starts the running program again.
    pub fn itself() -> Result<Self, LabError> {
        let unknown = |source| LabError::Start { command: "this program again".to_owned(), source };
        std::env::current_exe().map(Self::new).map_err(unknown)
    }

    /// Adds one argument.
    #[must_use]
    pub fn arg(mut self, word: impl AsRef<OsStr>) -> Self {
        self.words.push(word.as_ref().to_owned());
        self
    }

    /// Adds arguments.
    #[must_use]
    pub fn args<I: IntoIterator<Item = S>, S: AsRef<OsStr>>(mut self, words: I) -> Self {
        self.words.extend(words.into_iter().map(|word| word.as_ref().to_owned()));
        self
    }

    /// Sets an environment variable.
    #[must_use]
    pub fn env(mut self, name: &'static str, value: impl AsRef<OsStr>) -> Self {
        self.environment.push((name, value.as_ref().to_owned()));
        self
    }

    /// Sets the standard input, which is empty by default.
    #[must_use]
    pub fn input(mut self, bytes: impl Into<Vec<u8>>) -> Self {
        self.input = bytes.into();
        self
    }

    /// Runs the program inside a named network namespace.
    #[must_use]
    pub fn inside(mut self, namespace: &str) -> Self {
        let prefix = ["ip", "netns", "exec", namespace].map(OsString::from);
        self.words.splice(0..0, prefix);
        self
    }

    /// Runs the program to its end and returns its standard output. Fails unless it succeeds.
    pub fn run(self, limit: Duration) -> Result<String, LabError> {
        let outcome = self.finish(limit)?;
        if outcome.status.success() {
            return Ok(outcome.stdout);
        }
        let output = tail(&format!("{}{}", outcome.stdout, outcome.stderr));
        Err(LabError::Failed { command: self.shown(), status: outcome.status, output })
    }

    /// Runs the program to its end and returns its output, whatever its exit status.
    pub fn finish(&self, limit: Duration) -> Result<Outcome, LabError> {
        let started = |source| LabError::Start { command: self.shown(), source };
        let (mut stdout, mut stderr) =
            (memory_file().map_err(started)?, memory_file().map_err(started)?);
        let mut stdin = memory_file().map_err(started)?;
        stdin.write_all(&self.input).and_then(|()| stdin.rewind()).map_err(started)?;
        let mut child = self
            .command(&self.words)
            .stdin(stdin)
            .stdout(stdout.try_clone().map_err(started)?)
            .stderr(stderr.try_clone().map_err(started)?)
            .spawn()
            .map_err(started)?;
        let start = Instant::now();
        let status = loop {
            if let Some(status) = child.try_wait().map_err(started)? {
                break status;
            }
            if start.elapsed() > limit {
                kill_and_reap(&mut child);
                let output = tail(&format!("{}{}", text(&mut stdout), text(&mut stderr)));
                return Err(LabError::Late { command: self.shown(), limit, output });
            }
            wait::rest(POLL_INTERVAL);
        };
        Ok(Outcome { status, stdout: text(&mut stdout), stderr: text(&mut stderr) })
    }

    /// Starts the program in the background, with its output in the file `log`.
    ///
    /// An owned program dies with the *thread* that started it, since the kernel offers only that.
    /// So start it from a thread that lives as long as the owner.
    pub fn start(self, lifetime: Lifetime, log: &Path) -> Result<RunningProgram, LabError> {
        let file = File::options()
            .create(true)
            .append(true)
            .open(log)
            .map_err(LabError::file("write", log))?;
        let again = file.try_clone().map_err(LabError::file("write", log))?;
        let wrapper: &[&str] = match lifetime {
            Lifetime::Owned => &["setpriv", "--pdeathsig", "KILL", "--"],
            Lifetime::Detached => &["setsid"],
        };
        let words: Vec<OsString> =
            wrapper.iter().map(OsString::from).chain(self.words.iter().cloned()).collect();
        let child = self
            .command(&words)
            .stdin(Stdio::null())
            .stdout(file)
            .stderr(again)
            .spawn()
            .map_err(|source| LabError::Start { command: self.shown(), source })?;
        Ok(RunningProgram { name: self.shown(), child, lifetime })
    }

    fn command(&self, words: &[OsString]) -> Command {
        let (program, arguments) = words.split_first().expect("made from a name");
        let mut command = Command::new(program);
        command.args(arguments).envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    pub(crate) fn shown(&self) -> String {
        let words: Vec<_> = self.words.iter().map(|word| word.to_string_lossy()).collect();
        words.join(" ")
    }
}

/// Result of a finished program.
#[derive(Debug)]
pub struct Outcome {
    pub status: ExitStatus,
    /// Whole standard output.
    pub stdout: String,
    /// Whole standard error.
    pub stderr: String,
}

/// Program in the background. An owned one is killed when this value is dropped.
#[derive(Debug)]
pub struct RunningProgram {
    name: String,
    child: Child,
    lifetime: Lifetime,
}

impl RunningProgram {
    /// Process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the exit status if the program has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Fails if the program has ended, for use in waits for its effects.
    pub fn check(&mut self) -> Result<(), LabError> {
        match self.ended() {
            None => Ok(()),
            Some(status) => Err(LabError::Failed {
                command: self.name.clone(),
                status,
                output: "it ended early; see its log".to_owned(),
            }),
        }
    }

    /// Kills the program at once, like a power cut.
    pub fn kill(&mut self) {
        kill_and_reap(&mut self.child);
    }

    /// Kills a detached program, and those that it has started.
    pub fn kill_group(&mut self) {
        rustix::process::kill_process_group(Pid::from_child(&self.child), Signal::KILL).ok();
        self.kill();
    }

    /// Sends `SIGTERM`, like a service manager.
    pub fn terminate(&self) -> io::Result<()> {
        self.signal(Signal::TERM)
    }

    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(rustix::process::kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Waits until the program ends by itself.
    pub fn wait(&mut self, limit: Duration) -> Result<ExitStatus, LabError> {
        let what = format!("`{}` to end", self.name);
        Ok(wait::until(&what, limit, || self.ended().ok_or("still running"))?)
    }
}

impl Drop for RunningProgram {
    fn drop(&mut self) {
        if self.lifetime == Lifetime::Owned {
            kill_and_reap(&mut self.child);
        }
    }
}

fn kill_and_reap(child: &mut Child) {
    // Both fail only for a process that was reaped already.
    child.kill().ok();
    child.wait().ok();
}

fn memory_file() -> io::Result<File> {
    Ok(rustix::fs::memfd_create("lab", MemfdFlags::CLOEXEC).map(File::from)?)
}

fn text(file: &mut File) -> String {
    let mut bytes = Vec::new();
    // The file is in memory: reading it back cannot fail in practice.
    file.rewind().and_then(|()| file.read_to_end(&mut bytes)).ok();
    String::from_utf8_lossy_owned(bytes)
}

/// Returns the end of an output, for an error.
pub(crate) fn tail(output: &str) -> String {
    let start = output.ceil_char_boundary(output.len().saturating_sub(OUTPUT_BYTES_MAX));
    output[start..].trim().to_owned()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const SOON: Duration = Duration::from_secs(5);

    #[test]
    fn failure_contains_the_output() {
        let error = Program::new("sh").args(["-c", "echo no >&2; exit 3"]).run(SOON).unwrap_err();
        assert_matches!(error, LabError::Failed { ref output, .. } if output == "no", "{error}");
    }

    #[test]
    fn hanging_program_is_killed_at_its_deadline() {
        let error = Program::line("sleep 100").run(Duration::from_millis(50)).unwrap_err();
        assert_matches!(error, LabError::Late { .. }, "{error}");
    }

    #[test]
    fn program_reads_its_input() {
        assert_eq!(Program::new("cat").input("hello").run(SOON).unwrap(), "hello");
    }

    #[test]
    fn owned_program_ends_with_its_owner() {
        let log = std::env::temp_dir().join(format!("owned-{}.log", std::process::id()));
        let running = Program::line("sleep 100").start(Lifetime::Owned, &log).unwrap();
        let proc = Path::new("/proc").join(running.id().to_string());
        assert!(proc.exists());
        drop(running);
        assert!(!proc.exists());
        std::fs::remove_file(log).unwrap();
    }
}
