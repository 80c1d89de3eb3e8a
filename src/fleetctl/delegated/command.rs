//! The process on a member that runs one command of the role `deploy`. Standard input and output are its call.

use std::io::{self, BufRead as _, LineWriter, Read as _, Write};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Signal, getpid, kill_process};

use crate::connect::Connections;
use crate::delegated::messages::{
    ALIVE_INTERVAL, COMMAND_BYTES_MAX, Command, Input, Reply, line_of,
};
use crate::session::Session;
use crate::shell::Shells;
use base::cli::output::{Keyboard, Output};
use base::cli::runtime;
use base::exit::Exit;
use base::tasks::thread;
use fleet_api::wire::events::printable;
use rpc::wire::calls::Deployer;
use stacks::cluster::{Cluster, Vault, local_fleet};

/// Timeout for the command, and for the answer to a question. The stack is locked during the second.
const INPUT_TIMEOUT: Duration = Duration::from_mins(10);
/// Longest text of one reply, in bytes.
const TEXT_BYTES_MAX: usize = 32 << 10;

#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("it cannot start a thread: {0}")]
    Thread(io::Error),
    #[error("no command has arrived")]
    NoCommand,
    /// serde's message could quote a variable.
    #[error("it does not understand the command; use the `corebox` of the cluster's version")]
    Malformed,
    #[error("it cannot use its certificates: {0}")]
    Certificates(io::Error),
}

/// Stream whose text goes to the client.
struct Stream(fn(String) -> Reply);

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        let mut rest = &*text;
        while !rest.is_empty() {
            let part;
            (part, rest) = rest.split_at(rest.floor_char_boundary(TEXT_BYTES_MAX));
            reply(&self.0(part.to_owned()));
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn reply(reply: &Reply) {
    Output::of_process().text(line_of(reply));
}

/// Runs the command of a call, and replies with its exit code.
pub(super) fn run(deployer: Deployer) {
    let exit = start(deployer).unwrap_or_else(|why| {
        reply(&Reply::Err(format!("Error on the member: {why}\n")));
        Exit::Failure
    });
    reply(&Reply::Exit(exit.code()));
}

/// Passes the lines of the client on. Ctrl-C there and the end of the call become a signal.
fn read_input(sender: &SyncSender<Vec<u8>>) {
    let mut input = io::stdin().lock();
    loop {
        let mut line = Vec::new();
        let read = input.by_ref().take(COMMAND_BYTES_MAX as u64).read_until(b'\n', &mut line);
        if read.is_err() || line.is_empty() || line == line_of(&Input::Interrupt).as_bytes() {
            kill_process(getpid(), Signal::TERM).ok();
            return;
        }
        // A line that nobody has asked for is dropped.
        sender.try_send(line).ok();
    }
}

fn start(deployer: Deployer) -> Result<Exit, StartError> {
    let (sender, lines) = sync_channel(1);
    // It ends with the process.
    thread("input", move || read_input(&sender)).map_err(StartError::Thread)?;

    let line = lines.recv_timeout(INPUT_TIMEOUT).or(Err(StartError::NoCommand))?;
    let command: Command = serde_json::from_slice(&line).or(Err(StartError::Malformed))?;
    let vault = Vault::local().map_err(StartError::Certificates)?;

    let lines = Mutex::new(lines);
    let keyboard: Keyboard = Arc::new(move || {
        reply(&Reply::Question);
        match serde_json::from_slice(&lines.lock().recv_timeout(INPUT_TIMEOUT).ok()?).ok()? {
            Input::Answer(typed) => typed,
            Input::Interrupt => None,
        }
    });
    let [out, err] = [Reply::Out, Reply::Err].map(|kind| LineWriter::new(Stream(kind)));
    let output = Output::diverted(out, err, command.columns, command.can_ask.then_some(keyboard));

    let cluster = Cluster { fleet: local_fleet(), vault: Some(vault) };
    Ok(runtime::on_this_thread(async {
        tokio::select! {
            biased;
            exit = carry_out(cluster, deployer, command, output) => exit,
            never = show_life() => never,
        }
    }))
}

async fn show_life() -> ! {
    loop {
        tokio::time::sleep(ALIVE_INTERVAL).await;
        reply(&Reply::Alive);
    }
}

/// Runs a command with the rights of a member, within the scope of its client.
pub(crate) async fn carry_out(
    Cluster { fleet, vault }: Cluster,
    Deployer { name, scope }: Deployer,
    Command { work, login, directory, .. }: Command,
    output: Output,
) -> Exit {
    let client = fleet.with_author(format!("{name} ({:.64})", printable(&login)));
    let mut session =
        Session::new(Connections { client, shells: Shells::default(), vault }, output);
    (session.scope, session.directory) = (Some(scope), directory.into());
    Box::pin(session.run(work.into_operation())).await
}
