//! `lock` and `elect`: have a lock or the lead while a program runs, or until a signal.

use std::pin::{Pin, pin};
use std::process::ExitStatus;

use clap::{Arg, ArgMatches, Command};
use tokio::process::Child;
use tokio::signal::unix::SignalKind;

use crate::args::{flag, verb};
use crate::program;
use crate::reader;
use crate::v3::keys::{number, word};
use crate::v3::signals::Signals;
use crate::v3::{CommandError, CommandResult, required};
use rpc::v3::Session as Lease;
use rpc::wire::v3::etcdserverpb as pb;

/// Lifetime in seconds of a lease, if `--ttl` is not positive, as in the original.
const TTL: i64 = 60;

/// Error after the end of the lease.
const EXPIRED: &str = "session expired";
/// Warning while a program still runs after that.
const EXPIRED_EARLY: &str =
    "the session has expired: others may have the lock while the program runs";

/// Describes the verbs.
pub(super) fn verbs() -> [Command; 2] {
    let name = |help| word("name", "NAME", help);
    [
        verb("lock", "Take a lock, and keep it while a program runs or until a signal").args([
            name("The name of the lock"),
            Arg::new("program").value_name("PROGRAM").num_args(0..).help(
                "A program to run with the lock; write `--` before its flags. It finds \
                 ETCD_LOCK_KEY and ETCD_LOCK_REV in its environment",
            ),
            number("ttl", "Seconds until others get the lock if this process or its machine fails")
                .default_value("10"),
        ]),
        verb("elect", "Campaign for the lead of an election, or observe who has it").args([
            name("The name of the election"),
            word("value", "VALUE", "The value that others see while this process leads"),
            flag("listen", "Print each leader, and do not campaign").short('l'),
        ]),
    ]
}

impl super::Session {
    pub(super) async fn lock(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let missing = "lock takes a lock name argument and an optional command to execute";
        let name = required(words, "name", missing)?;
        let program: Vec<_> = words.get_many::<String>("program").unwrap_or_default().collect();
        let ttl = words.get_one::<i64>("ttl").copied().filter(|ttl| *ttl > 0).unwrap_or(TTL);
        self.in_turn(name, "", ttl, &program).await
    }

    pub(super) async fn elect(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let missing = "elect takes one election name argument and an optional proposal argument";
        let name = required(words, "name", missing)?;
        match (words.get_one::<String>("value"), words.get_flag("listen")) {
            (None, false) => Err(CommandError::arguments("no proposal argument but -l not set")),
            (Some(_), true) => Err(CommandError::arguments("proposal given but -l is set")),
            (Some(value), false) => self.in_turn(name, value, TTL, &[]).await,
            (None, true) => self.observe(name).await,
        }
    }

    /// Waits for the turn of this process, and gives it back at the end or after a signal.
    async fn in_turn(
        &mut self,
        name: &str,
        value: &str,
        ttl: i64,
        program: &[&String],
    ) -> CommandResult<()> {
        // Refuses a format before others have to wait.
        self.settings.show.render(&pb::RangeResponse::default())?;
        let mut signals = Signals::new()?;
        let lease = tokio::select! {
            biased;
            _ = signals.next() => return Err(interrupted()),
            lease = Lease::open(&self.client, ttl) => lease?,
        };
        let done = self.with_lease(&lease, name, value, program, &mut signals).await;
        // The lease ends by itself if no member answers in time.
        let limit = self.settings.client.command;
        let closed = tokio::time::timeout(limit, lease.close()).await;
        if done.is_ok() && closed.is_err() {
            self.output
                .complain(format_args!("cannot give `{name}` back; it is free after {ttl} s"));
        }
        done
    }

    async fn with_lease(
        &mut self,
        lease: &Lease,
        name: &str,
        value: &str,
        program: &[&String],
        signals: &mut Signals,
    ) -> CommandResult<()> {
        let mut ended = pin!(lease.ended());
        let expired = || CommandError::error(EXPIRED);
        let won = tokio::select! {
            biased;
            _ = signals.next() => return Err(interrupted()),
            () = &mut ended => return Err(expired()),
            won = lease.wait_for_turn(name.as_bytes(), value.as_bytes()) => won?,
        };
        let won = won.ok_or_else(expired)?;
        if let Some((program, arguments)) = program.split_first() {
            let child = program::command(program)
                .args(arguments)
                .envs(variables(&won))
                .spawn()
                .map_err(|why| CommandError::error(format!("cannot run `{program}`: {why}")))?;
            return self.wait_for_program(child, ended, signals).await;
        }
        self.show(&won)?;
        tokio::select! {
            biased;
            _ = signals.next() => Ok(()),
            () = ended => Err(expired()),
        }
    }

    /// Waits for the end of a program, even if the lease ends before.
    async fn wait_for_program(
        &mut self,
        mut child: Child,
        mut lease_ended: Pin<&mut impl Future<Output = ()>>,
        signals: &mut Signals,
    ) -> CommandResult<()> {
        let mut is_expired = false;
        loop {
            tokio::select! {
                biased;
                status = child.wait() => {
                    exit(status.map_err(CommandError::io)?)?;
                    return if is_expired { Err(CommandError::error(EXPIRED)) } else { Ok(()) };
                }
                kind = signals.next() => forward(kind, &child),
                () = &mut lease_ended, if !is_expired => {
                    is_expired = true;
                    self.output.complain(EXPIRED_EARLY);
                }
            }
        }
    }

    /// Prints each leader of an election until a signal.
    async fn observe(&mut self, name: &str) -> CommandResult<()> {
        let mut signals = Signals::new()?;
        let client = self.client.clone();
        tokio::select! {
            biased;
            _ = signals.next() => Ok(()),
            () = reader::closed() => Ok(()),
            failed = client.observe(name.as_bytes(), |leader| self.show(&leader)) => {
                failed.map(|never| match never {})
            }
        }
    }
}

/// Returns the environment variables for a program.
fn variables(won: &pb::RangeResponse) -> [(&'static str, String); 2] {
    let key = won.kvs.first().map(|kv| String::from_utf8_lossy(&kv.key).into_owned());
    let revision = won.header.map_or(0, |header| header.revision);
    [("ETCD_LOCK_KEY", key.unwrap_or_default()), ("ETCD_LOCK_REV", revision.to_string())]
}

fn interrupted() -> CommandError {
    CommandError::error("interrupted before its turn")
}

/// Returns the exit code of a program as an error, unless it is zero.
fn exit(status: ExitStatus) -> CommandResult<()> {
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => {
            let code = u8::try_from(code).unwrap_or(u8::MAX);
            Err(CommandError::new(code, format_args!("exit status {code}")))
        }
        None => Err(CommandError::new(u8::MAX, status)),
    }
}

/// Passes a signal on to a program. The terminal sends SIGINT to both.
fn forward(kind: SignalKind, child: &Child) {
    let pid =
        child.id().and_then(|id| i32::try_from(id).ok()).and_then(rustix::process::Pid::from_raw);
    if let (Some(pid), true) = (pid, kind == SignalKind::terminate()) {
        // It may have ended since.
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).ok();
    }
}
