//! Runs other programs.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use crate::{mirror, release, sudo};

/// Failure of a verb.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The command line is invalid.
    Usage(String),
    /// A program could not be started.
    Start(String, io::Error),
    /// A program failed. It has already printed the reason.
    Invocation(String),
    /// The user's filter matches no test.
    NoTests,
    /// Any other failure, with a message for the user.
    First(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(text) | Self::First(text) => out.write_str(text),
            Self::NoTests => out.write_str("no test matches the filter"),
            Self::Start(program, error) => write!(out, "cannot start `{program}`: {error}"),
            Self::Invocation(command) => write!(out, "`{command}` failed"),
        }
    }
}

/// Returns the root directory of this checkout.
pub(crate) fn root() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    root.canonicalize().unwrap_or(root)
}

/// Returns the words of a command line, with each `--flag=value` as two.
pub(crate) fn split_flags<'a>(words: &[&'a str]) -> impl Iterator<Item = &'a str> {
    words.iter().flat_map(|word| word.splitn(if word.starts_with("--") { 2 } else { 1 }, '='))
}

/// Writes a line to standard error.
pub(crate) fn say(text: &str) {
    // A closed output must not stop the program.
    writeln!(io::stderr().lock(), "{text}").ok();
}

/// Result of a command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) status: ExitStatus,
    /// Standard output and standard error.
    pub(crate) text: String,
}

/// Command that runs in the root directory of the checkout.
#[derive(Debug)]
pub(crate) struct Invocation {
    words: Vec<OsString>,
    environment: Vec<(&'static str, OsString)>,
    is_privileged: bool,
}

impl Invocation {
    /// Splits a command line at white space. Quotes are not supported.
    pub(crate) fn line(line: &str) -> Self {
        let words = line.split_whitespace().map(OsString::from).collect();
        Self { words, environment: Vec::new(), is_privileged: false }
    }

    /// Creates a command from the path of a program.
    pub(crate) fn program(path: impl AsRef<OsStr>) -> Self {
        Self {
            words: vec![path.as_ref().to_owned()],
            environment: Vec::new(),
            is_privileged: false,
        }
    }

    /// Creates a command of the cargo that runs this program.
    pub(crate) fn cargo(line: &str) -> Self {
        let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut step = Self::line(line);
        step.words.insert(0, cargo);
        step
    }

    /// Like [`Self::line`], with the clean environment of a test.
    pub(crate) fn isolated(line: &str) -> Self {
        Self::program(root().join(".cargo/test-runner"))
            .args(["--page"])
            .args(line.split_whitespace())
    }

    /// Adds arguments.
    pub(crate) fn args<S: AsRef<OsStr>>(mut self, words: impl IntoIterator<Item = S>) -> Self {
        self.words.extend(words.into_iter().map(|word| word.as_ref().to_owned()));
        self
    }

    /// Makes its words the last arguments of another command.
    pub(crate) fn behind(self, start: Self) -> Self {
        Self { words: [start.words, self.words].concat(), ..self }
    }

    /// Sets an environment variable.
    pub(crate) fn env(mut self, name: &'static str, value: impl AsRef<OsStr>) -> Self {
        self.environment.push((name, value.as_ref().to_owned()));
        self
    }

    /// Lets the command run through `sudo`, if the verb has [asked](sudo::ask) for that.
    pub(crate) fn privileged(self) -> Self {
        Self { is_privileged: true, ..self }
    }

    /// Runs the command in place of this process. Returns only if it cannot start.
    pub(crate) fn replace_process(self) -> Failure {
        Failure::Start(self.shown(), self.command().exec())
    }

    /// Runs the command, and shows its output.
    pub(crate) fn run(self) -> Result<(), Failure> {
        if self.status()?.success() { Ok(()) } else { Err(Failure::Invocation(self.shown())) }
    }

    /// The same, whatever its exit code is.
    pub(crate) fn status(&self) -> Result<ExitStatus, Failure> {
        self.command().status().map_err(|error| Failure::Start(self.shown(), error))
    }

    /// Runs the command without showing its output. Returns `true` if the exit code was 0.
    pub(crate) fn silently(self) -> bool {
        self.command().output().is_ok_and(|output| output.status.success())
    }

    /// Runs the command, and both shows and returns its output.
    pub(crate) fn run_shown(self) -> Result<CommandOutput, Failure> {
        self.capture(say)
    }

    /// Runs the command, passes each line of its output to `show`, and returns all of them.
    pub(crate) fn capture(self, show: impl Fn(&str)) -> Result<CommandOutput, Failure> {
        let shown = self.shown();
        let started = |error| Failure::Start(shown.clone(), error);
        let (reader, writer) = io::pipe().map_err(started)?;
        let again = writer.try_clone().map_err(started)?;
        let mut command = self.command();
        command.stdin(Stdio::null()).stdout(writer).stderr(again);
        let mut child = command.spawn().map_err(started)?;
        // The command has the write ends of the pipe. They must be closed, or reading never ends.
        drop(command);
        let mut text = String::new();
        for line in BufReader::new(reader).split(b'\n') {
            let line = line.map_err(started)?;
            let line = String::from_utf8_lossy(&line);
            show(&line);
            text.push_str(&line);
            text.push('\n');
        }
        let status = child.wait().map_err(started)?;
        Ok(CommandOutput { status, text })
    }

    /// Runs the command, shows its standard error, and returns its standard output.
    pub(crate) fn answer(self) -> Result<String, Failure> {
        let output = self.command().stderr(Stdio::inherit()).output();
        let output = output.map_err(|error| Failure::Start(self.shown(), error))?;
        if !output.status.success() {
            return Err(Failure::Invocation(self.shown()));
        }
        Ok(String::from_utf8_lossy_owned(output.stdout))
    }

    /// Runs the command, and returns its standard output. A failure has its standard error.
    pub(crate) fn text(self) -> Result<String, Failure> {
        let shown = self.shown();
        let output =
            self.command().output().map_err(|error| Failure::Start(shown.clone(), error))?;
        if !output.status.success() {
            let reason = String::from_utf8_lossy(&output.stderr);
            return Err(Failure::First(format!("`{shown}` failed:\n{}", reason.trim_end())));
        }
        Ok(String::from_utf8_lossy_owned(output.stdout))
    }

    fn command(&self) -> Command {
        let words = self.command_line();
        let (program, arguments) = words.split_first().expect("made from a line");
        let mut command = Command::new(program);
        command.args(arguments).current_dir(root());
        // `cargo run` describes this package in the environment. Build scripts watch these variables, so
        // a plain `cargo build` would compile their crates again.
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
                command.env_remove(&name);
            }
        }
        command.env_remove(release::KEY_VARIABLE);
        // On Debian, a user's path lacks the administrator's tools, also after `su` or `sudo env PATH=…`.
        command.env("PATH", std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin");
        command.envs(mirror::GIVEN.get().map(|given| (mirror::VARIABLE, given)));
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    fn command_line(&self) -> Vec<OsString> {
        let Some(sudo) = sudo::prefix().filter(|_| self.is_privileged) else {
            return self.words.clone();
        };
        let variables = self
            .environment
            .iter()
            .map(|(name, value)| [OsStr::new(name), value].join(OsStr::new("=")));
        sudo.into_iter().map(OsString::from).chain(variables).chain(self.words.clone()).collect()
    }

    fn shown(&self) -> String {
        let words = self.words.iter().map(|word| word.to_string_lossy());
        let words: Vec<_> =
            words.map(|it| if it.starts_with('\n') { "SCRIPT".into() } else { it }).collect();
        let program = words.first().map_or("", |word| word.rsplit('/').next().unwrap_or(word));
        let words: Vec<_> =
            std::iter::once(program).chain(words.iter().skip(1).map(AsRef::as_ref)).collect();
        words.join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_command_fails_with_its_reason() {
        let command = Invocation::line("sh -c").args(["echo no such $0 >&2; exit 1", "flag"]);
        let message = command.text().unwrap_err().to_string();
        assert!(message.ends_with("failed:\nno such flag"), "{message}");
    }
}
