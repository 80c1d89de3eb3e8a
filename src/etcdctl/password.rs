//! Reads a password from the terminal without showing it, or from standard input.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

/// Longest line that is read, in bytes.
const LINE_BYTES_MAX: u64 = 4096;

/// Turns the echo of the terminal on again when dropped.
struct Silence(Termios);

impl Silence {
    fn begin() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut silent = before.clone();
        silent.local_modes.remove(LocalModes::ECHO);
        // A script may have sent the password already, so waiting input stays.
        tcsetattr(io::stdin(), OptionalActions::Now, &silent)?;
        Ok(Self(before))
    }
}

impl Drop for Silence {
    fn drop(&mut self) {
        // The terminal is gone if this fails.
        tcsetattr(io::stdin(), OptionalActions::Now, &self.0).ok();
    }
}

/// Reads one line. On a terminal, prints `prompt` before, and does not show what is typed.
pub fn read(prompt: &str) -> io::Result<String> {
    let silence = if io::stdin().is_terminal() {
        let silence = Silence::begin()?;
        write!(io::stderr(), "{prompt}")?;
        Some(silence)
    } else {
        None
    };
    let mut line = String::new();
    io::Read::take(io::stdin().lock(), LINE_BYTES_MAX).read_line(&mut line)?;
    if silence.is_some() {
        writeln!(io::stderr())?;
    }
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}
