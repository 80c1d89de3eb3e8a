//! Control protocol for the process of a local cluster or of `try`: one line over a unix socket, and the result back.

use std::fmt;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use crate::error::{LabError, chain};

/// Timeout of each side. Erasing a disk takes the longest.
const TIME_LIMIT: Duration = Duration::from_mins(5);
/// Size limit of a line in bytes. The longest lines are errors with a path.
const LINE_BYTES_MAX: u64 = 4096;
/// Response to a successful command.
const DONE: &str = "done";

/// Command for one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PowerCommand {
    /// Power off a node.
    Halt(u8),
    /// Power on a node.
    Start(u8),
    /// Power on a node with an empty disk.
    Reinstall(u8),
}

impl fmt::Display for PowerCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Halt(number) => write!(f, "halt {number}"),
            Self::Start(number) => write!(f, "start {number}"),
            Self::Reinstall(number) => write!(f, "reinstall {number}"),
        }
    }
}

impl FromStr for PowerCommand {
    type Err = String;

    fn from_str(line: &str) -> Result<Self, String> {
        let wrong = || format!("`{line}` is not a command");
        let (verb, number) = line.trim().split_once(' ').ok_or_else(wrong)?;
        let number = number.parse().map_err(|_| wrong())?;
        match verb {
            "halt" => Ok(Self::Halt(number)),
            "start" => Ok(Self::Start(number)),
            "reinstall" => Ok(Self::Reinstall(number)),
            _ => Err(wrong()),
        }
    }
}

/// Sends a command, and waits until the cluster has executed it.
pub fn send(socket: &Path, command: PowerCommand) -> Result<(), LabError> {
    let target = format!("the cluster's process at {}", socket.display());
    let failed = |source| LabError::Request { target: target.clone(), source };
    let mut stream = UnixStream::connect(socket).map_err(failed)?;
    stream.set_read_timeout(Some(TIME_LIMIT)).map_err(failed)?;
    writeln!(stream, "{command}")
        .and_then(|()| stream.shutdown(Shutdown::Write))
        .map_err(failed)?;
    let mut answer = String::new();
    stream.take(LINE_BYTES_MAX).read_to_string(&mut answer).map_err(failed)?;
    match answer.trim() {
        DONE => Ok(()),
        error => Err(LabError::Missing(error.to_owned())),
    }
}

/// Serves commands one after the other, until the process ends.
pub fn serve(
    listener: &UnixListener,
    mut execute: impl FnMut(PowerCommand) -> Result<(), LabError>,
) {
    for stream in listener.incoming() {
        match stream.and_then(|stream| read(&stream).map(|line| (stream, line))) {
            Ok((mut stream, line)) => {
                let done = line.parse().map_err(LabError::Missing).and_then(&mut execute);
                let answer = done.map_or_else(|error| chain(&error), |()| DONE.to_owned());
                // The client may have disconnected.
                writeln!(stream, "{answer}").ok();
            }
            Err(error) => tracing::warn!(%error, "cannot read a command"),
        }
    }
}

fn read(stream: &UnixStream) -> std::io::Result<String> {
    stream.set_read_timeout(Some(TIME_LIMIT))?;
    let mut line = String::new();
    BufReader::new(stream.take(LINE_BYTES_MAX)).read_line(&mut line)?;
    Ok(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_parsed_as_it_was_formatted() {
        for command in [PowerCommand::Halt(3), PowerCommand::Start(16), PowerCommand::Reinstall(2)]
        {
            assert_eq!(command.to_string().parse(), Ok(command));
        }
        assert!("halt".parse::<PowerCommand>().is_err());
        assert!("explode 3".parse::<PowerCommand>().is_err());
    }

    #[test]
    fn client_receives_the_result() {
        let path = std::env::temp_dir().join(format!("control-{}.sock", std::process::id()));
        let listener = UnixListener::bind(&path).unwrap();
        // Never returns. The thread ends with the test's process.
        std::thread::spawn(move || {
            serve(&listener, |command| match command {
                PowerCommand::Halt(1) => Ok(()),
                PowerCommand::Halt(_) | PowerCommand::Start(_) | PowerCommand::Reinstall(_) => {
                    Err(LabError::Missing("no such node".to_owned()))
                }
            });
        });
        send(&path, PowerCommand::Halt(1)).unwrap();
        let refused = send(&path, PowerCommand::Halt(2)).unwrap_err();
        assert_eq!(refused.to_string(), "no such node");
        std::fs::remove_file(path).unwrap();
    }
}
