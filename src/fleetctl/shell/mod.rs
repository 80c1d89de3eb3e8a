//! Runs command lines on the machines of the cluster.

pub(crate) mod ssh;
pub(crate) mod terminal;

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal as _};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::shell::ssh::command::Input;
use crate::shell::ssh::{Connection, Server, SshClient, SshError, known_hosts};
use crate::shell::terminal::{RawTerminal, Tty};
use base::cli::context::jump_hosts;
use base::cli::output::Output;
use base::exit::{Exit, Hint};
use base::host::{Host as _, Linux};
use base::net::dial;
use base::tasks::blocking;
use base::url::Url;
use fleet_api::wire::api::Machine;

/// Longest answer to a question, in bytes.
const ANSWER_BYTES_MAX: u64 = 256;
/// Timeout for a direct connection to a private address, if a member can carry it instead.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A command line did not run to its end.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ShellError {
    #[error("machine {0} has published no address")]
    NoAddress(String),
    #[error("this needs ssh, which the role `deploy` does not have")]
    Forbidden,
    #[error("cannot run `sh`")]
    Local(#[source] io::Error),
    #[error(transparent)]
    Ssh(#[from] SshError),
}

impl Hint for ShellError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoAddress(_) => Some("set `public_ip` in its fleet.conf".to_owned()),
            Self::Forbidden | Self::Local(_) => None,
            Self::Ssh(error) => error.hint(),
        }
    }
}

/// Access to the machines.
#[derive(Debug, Default)]
pub(crate) struct Shells {
    /// `None` for a user who may not run commands, not even on this machine.
    pub(crate) ssh: Option<SshClient>,
    pub(crate) port: u16,
    /// Members of the store, which reach the machines that this computer does not. Empty inside a tunnel.
    pub(crate) members: Vec<Url>,
}

/// Place at which command lines run.
pub(crate) enum Shell {
    /// This machine, which needs no login.
    Here,
    There(Box<Connection>),
}

impl Shell {
    pub(crate) async fn run(&self, line: &str, input: Input) -> Result<Exit, ShellError> {
        match self {
            Self::Here => run_here(line, input).await.map_err(ShellError::Local),
            Self::There(connection) => Ok(Exit::Code(connection.run(line, input).await?)),
        }
    }
}

impl Shells {
    pub(crate) async fn open(
        &self,
        machine: &Machine,
        output: &mut Output,
    ) -> Result<Shell, ShellError> {
        if self.is_here(machine) {
            return Ok(Shell::Here);
        }
        Ok(Shell::There(Box::new(self.connect(machine, output).await?)))
    }

    /// Like [`Self::open`], but fails for an unknown host key instead of asking the user.
    pub(crate) async fn open_unasked(&self, machine: &Machine) -> Result<Shell, ShellError> {
        if self.is_here(machine) {
            return Ok(Shell::Here);
        }
        let server = self.server(machine)?;
        Ok(Shell::There(Box::new(self.way_to(&server).await?.connect(&server).await?)))
    }

    /// Runs a command line without input.
    pub(crate) async fn run(
        &self,
        machine: &Machine,
        line: &str,
        output: &mut Output,
    ) -> Result<Exit, ShellError> {
        self.open(machine, output).await?.run(line, Input::Closed).await
    }

    /// Runs a command line with the user's input, or a shell if it is empty.
    pub(crate) async fn attach(
        &self,
        machine: &Machine,
        line: &str,
        tty: Tty,
        output: &mut Output,
    ) -> Result<Exit, ShellError> {
        let connection = self.connect(machine, output).await?;
        let (_terminal, input) = (tty == Tty::On).then(RawTerminal::enter).flatten().unzip();
        Ok(Exit::Code(connection.run(line, input.unwrap_or(Input::Piped)).await?))
    }

    /// Logs in, also to this machine.
    pub(crate) async fn connect(
        &self,
        machine: &Machine,
        output: &mut Output,
    ) -> Result<Connection, ShellError> {
        let server = self.server(machine)?;
        Ok(log_in(&self.way_to(&server).await?, &server, output).await?)
    }

    /// Returns the client for a server. It goes through a member if this computer does not reach a private address.
    async fn way_to(&self, server: &Server) -> Result<SshClient, ShellError> {
        let mut client = self.ssh.clone().ok_or(ShellError::Forbidden)?;
        let hosts = jump_hosts(&self.members, &server.host);
        let until = Some(Instant::now() + DIRECT_TIMEOUT);
        if hosts.is_empty() || dial(&*client.route, &server.host, server.port, until).await.is_ok()
        {
            return Ok(client);
        }

        // The member only carries a connection whose host key is checked, and gets no agent. So it needs no trust.
        let mut carrier = client.clone();
        (carrier.settings.known_hosts, carrier.settings.forwards_agent) = (None, false);
        for host in hosts {
            if let Ok(member) = carrier.connect(&Server { host, port: self.port }).await {
                client.route = Arc::new(member);
                break;
            }
        }
        Ok(client)
    }

    fn server(&self, machine: &Machine) -> Result<Server, ShellError> {
        if machine.primary_ip.is_empty() {
            return Err(ShellError::NoAddress(machine.id.clone()));
        }
        Ok(Server { host: machine.primary_ip.clone(), port: self.port })
    }

    fn is_here(&self, machine: &Machine) -> bool {
        self.ssh.is_some() && Linux::default().machine_id().is_ok_and(|id| id == machine.id)
    }
}

#[expect(clippy::disallowed_methods, reason = "the program writes to the user's own streams")]
async fn run_here(line: &str, input: Input) -> io::Result<Exit> {
    // An inherited input would lack the bytes that `is_confirmed` has buffered.
    let input = if matches!(input, Input::Closed) { Stdio::null() } else { Stdio::piped() };
    let mut child = tokio::process::Command::new("sh").args(["-c", line]).stdin(input).spawn()?;
    if let Some(mut pipe) = child.stdin.take() {
        // Only the program can tell that its input is cut short: the writer of our own input may have failed too.
        tokio::io::copy(&mut tokio::io::stdin(), &mut pipe).await.ok();
    }
    let status = child.wait().await?;
    Ok(status.code().and_then(|code| code.try_into().ok()).map_or(Exit::Failure, Exit::Code))
}

/// Logs in, and asks the user about an unknown server. No connection is open meanwhile, so the answer
/// has no timeout.
pub(crate) async fn log_in(
    client: &SshClient,
    server: &Server,
    output: &mut Output,
) -> Result<Connection, SshError> {
    let first = client.connect(server).await;
    let (Err(SshError::UnknownHost(_, key)), Some(file)) = (&first, &client.settings.known_hosts)
    else {
        return first;
    };
    let algorithm = key.algorithm().as_str().trim_start_matches("ssh-").to_uppercase();
    let kind = algorithm.split('-').next().unwrap_or_default();
    output.prompt(format_args!(
        "The authenticity of host '{server}' can't be established.\n\
         {kind} key fingerprint is {}.\n\
         Are you sure you want to continue connecting (yes/no)? ",
        known_hosts::fingerprint(key),
    ));
    if !blocking(is_confirmed).await {
        output.complain("Host key verification failed.");
        return first;
    }
    known_hosts::learn(file, server, key)?;
    output.complain(format_args!(
        "Warning: Permanently added '{server}' ({kind}) to the list of known hosts."
    ));
    client.connect(server).await
}

/// Reads the answer to a question from standard input. If that has data for the command instead, such as an archive, it
/// stays whole, and the answer comes from the terminal.
fn is_confirmed() -> bool {
    let mut input = io::stdin().lock();
    if input.is_terminal() || !input.fill_buf().is_ok_and(is_data) {
        return says_yes(input);
    }
    File::open("/dev/tty").is_ok_and(|terminal| says_yes(BufReader::new(terminal)))
}

/// Returns `true` if an input begins with something other than an answer.
fn is_data(start: &[u8]) -> bool {
    let line = start.split(|byte| *byte == b'\n').next().unwrap_or_default().trim_ascii();
    !start.is_empty() && !line.eq_ignore_ascii_case(b"yes") && !line.eq_ignore_ascii_case(b"no")
}

fn says_yes(input: impl BufRead) -> bool {
    let answer = input.take(ANSWER_BYTES_MAX).lines().next().and_then(Result::ok);
    answer.is_some_and(|answer| answer.trim().eq_ignore_ascii_case("yes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_or_script_is_no_answer() {
        for data in ["./\0\0\0", "\nSELECT 1;\n", "yesterday\n"] {
            assert!(is_data(data.as_bytes()), "{data:?}");
        }
        for answer in ["", "yes", "YES\r\nSELECT 1;\n", "no\n"] {
            assert!(!is_data(answer.as_bytes()), "{answer:?}");
        }
    }
}
