//! Why a unit has failed, as a sentence.

use std::fmt;

/// Way in which a process has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// It exited with this status.
    Status(i32),
    /// This signal killed it.
    Signal(i32),
}

/// Command of a service that has failed. Its arguments are left out, because they may be secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedCommand {
    /// Option with the command, such as `ExecStartPre`.
    pub option: &'static str,
    pub program: String,
    pub ending: Ending,
}

/// Last failure of a unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// systemd's result: `exit-code`, `timeout`, `resources`, …
    pub result: String,
    /// The command that failed. systemd forgets it at a reload.
    pub command: Option<FailedCommand>,
}

impl fmt::Display for FailedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}={}` ", self.option, self.program)?;
        // The statuses from 200 are those of systemd.exec(5).
        let (status, meaning) = match self.ending {
            Ending::Signal(signal) => return write!(f, "was killed by signal {signal}"),
            Ending::Status(status @ 127) => (status, ", as a shell that misses a command"),
            Ending::Status(status @ 200) => (status, ": its WorkingDirectory is missing"),
            Ending::Status(status @ 203) => (status, ": the program is missing or not executable"),
            Ending::Status(status @ 216) => (status, ": its Group is unknown"),
            Ending::Status(status @ 217) => (status, ": its User is unknown"),
            Ending::Status(status) => (status, ""),
        };
        write!(f, "ended with status {status}{meaning}")
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.result.as_str(), &self.command) {
            // In these cases systemd has killed the command, or never started it.
            ("timeout", _) => f.write_str("it has exceeded a timeout, such as TimeoutStartSec"),
            ("oom-kill", _) => f.write_str("it was killed for lack of memory"),
            ("resources", _) => f.write_str("something is missing, such as its EnvironmentFile"),
            (_, Some(command)) => command.fmt(f),
            ("start-limit-hit", None) => f.write_str("it was started too often"),
            (result, None) => write!(f, "systemd's result is `{result}`"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sentence_names_the_cause() {
        let said = |result: &str, ending: Option<Ending>| {
            let command =
                |ending| FailedCommand { option: "ExecStart", program: "/a".into(), ending };
            Failure { result: result.into(), command: ending.map(command) }.to_string()
        };
        assert_eq!(
            said("exit-code", Some(Ending::Status(203))),
            "`ExecStart=/a` ended with status 203: the program is missing or not executable"
        );
        assert_eq!(
            said("signal", Some(Ending::Signal(9))),
            "`ExecStart=/a` was killed by signal 9"
        );
        assert!(said("timeout", Some(Ending::Signal(15))).contains("timeout"));
        assert!(said("start-limit-hit", Some(Ending::Status(3))).ends_with("status 3"));
        assert_eq!(said("protocol", None), "systemd's result is `protocol`");
    }
}
