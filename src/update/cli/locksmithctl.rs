//! `locksmithctl`: shows and changes the lock that machines hold while they reboot.
//!
//! Messages and exit codes are those of locksmith 0.6.2, on whose recording the tests run.

use clap::{ArgAction, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use serde::Serialize;

use crate::cli::locksmith::{
    LockFlags, LockPlace, MANUAL_RESTART, ManualRestart, VERSION, local_machine,
};
use crate::engine::client::UpdateClient;
use crate::locksmith::machine::{Identity, Machine as _, MachineError};
use crate::locksmith::{LockError, RebootLock};
use crate::wire::locksmith::Holder;
use base::cli::applet::Applet;
use base::cli::output::{Format, Listing, Output};
use base::cli::{environment, runtime};
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::durable_file::{self, Attributes};
use base::exit::{Exit, Hint as _, chain, with_hint};
use base::host::Linux;
use base::tasks::Tasks;

/// The entry in the table of applets.
pub const APPLET: Applet = Applet {
    name: NAME,
    about: "Show and change the reboot lock",
    command: Cli::command,
    run: |matches| Cli::from_arg_matches(matches).map(run),
    usage_error: Exit::Code(2),
    ..Applet::PLAIN
};

const NAME: &str = "locksmithctl";

/// Show and change the reboot lock
#[derive(Debug, Parser)]
#[command(name = NAME, disable_version_flag = true)]
#[command(
    after_help = "Each flag can be given as an environment variable too: --group is LOCKSMITHCTL_GROUP."
)]
struct Cli {
    #[command(flatten)]
    lock: LockFlags,

    /// Print the version and exit
    #[arg(long, action = ArgAction::SetTrue)]
    version: bool,

    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show the free slots, and the machines that hold the others
    Status {
        /// Also show since when and why they hold them
        #[arg(long)]
        verbose: bool,
    },
    /// Give a slot to this machine, or to others
    Lock {
        /// Their ids
        #[arg(value_name = "MACHINE-ID")]
        machines: Vec<String>,
    },
    /// Take the slot of this machine, or of others
    Unlock {
        /// Their ids; in a secured cluster also their hostnames or addresses
        #[arg(value_name = "MACHINE-ID")]
        machines: Vec<String>,
        /// Take the slots of all machines that should be back for long
        #[arg(long, conflicts_with = "machines")]
        stale: bool,
    },
    /// Set the number of slots, that is of machines that may reboot at the same time
    SetMax {
        /// The number
        #[arg(value_name = "SLOTS")]
        max: Vec<String>,
    },
    /// Get a slot and reboot this machine. A complete boot gives the slot back
    Reboot,
    /// Tell the programs on this machine that an update waits for the reboot, as a test
    SendNeedReboot,
}

/// Returns the given machines, or this one.
fn or_this(identity: &Identity, given: Vec<String>) -> Result<Vec<String>, String> {
    if !given.is_empty() {
        return Ok(given);
    }
    if identity.id.is_empty() {
        return Err("Cannot read machine-id".to_owned());
    }
    Ok(vec![identity.id.clone()])
}

/// Describes a slot. Nothing is known of another machine.
fn holder(identity: &Identity, id: &str, now: Timestamp) -> Holder {
    let of_this = identity.holder(now, "locksmithctl lock", "");
    if identity.id == id {
        return of_this;
    }
    Holder {
        boot_id: String::new(),
        version_before: String::new(),
        hardware: Vec::new(),
        ..of_this
    }
}

fn run(mut cli: Cli) -> Exit {
    let mut output = Output::of_process();
    if cli.version {
        output.line(format_args!("{NAME} version {VERSION}"));
        return Exit::Ok;
    }
    let Some(verb) = cli.verb.take() else {
        output.text(Cli::command().render_help());
        return Exit::Ok;
    };
    let outcome = cli.lock.place("LOCKSMITHCTL", environment::variable).and_then(|place| {
        let identity = Identity::read(&Linux::default());
        runtime::on_this_thread(act(
            verb,
            &place,
            &place.lock(),
            &identity,
            SystemClock.now(),
            &mut output,
        ))
    });
    match outcome {
        Ok(()) => Exit::Ok,
        Err(message) => {
            output.complain(message);
            Exit::Failure
        }
    }
}

/// Runs a command. The error is the message for the user.
async fn act(
    verb: Verb,
    place: &LockPlace,
    lock: &RebootLock,
    identity: &Identity,
    now: Timestamp,
    output: &mut Output,
) -> Result<(), String> {
    match verb {
        Verb::Status { verbose } => status(lock, verbose, now, output)
            .await
            .map_err(|error| failed("reading the lock", &error)),
        Verb::Lock { machines } => {
            for id in or_this(identity, machines)? {
                let holder = holder(identity, &id, now);
                lock.lock(&id, &holder).await.map_err(|error| failed("locking", &error))?;
            }
            Ok(())
        }
        Verb::Unlock { stale: true, .. } => {
            let freed =
                lock.unlock_stale(now).await.map_err(|error| failed("unlocking", &error))?;
            for id in &freed {
                output.line(id);
            }
            Ok(())
        }
        Verb::Unlock { machines, .. } => {
            for id in or_this(identity, machines)? {
                lock.unlock_named(&id).await.map_err(|error| failed("unlocking", &error))?;
            }
            Ok(())
        }
        Verb::SetMax { max } => {
            let [text] = max.as_slice() else {
                return Err("New maximum value must be set.".to_owned());
            };
            let max = text.parse().map_err(|_| format!("Invalid maximum value: {text}"))?;
            let old = lock.set_max(max).await.map_err(|error| failed("setting value", &error))?;
            output.line(format_args!("Old-Max: {old}\nMax: {max}"));
            Ok(())
        }
        Verb::Reboot => {
            if !rustix::process::geteuid().is_root() {
                return Err("Must be root to initiate reboot.".to_owned());
            }
            reboot(place, identity, now).await
        }
        Verb::SendNeedReboot => {
            let sent = async { UpdateClient::connect().await?.announce_reboot().await };
            sent.await.map_err(|error| chain(&error))
        }
    }
}

/// Reboots this machine as the daemon does it.
async fn reboot(place: &LockPlace, identity: &Identity, now: Timestamp) -> Result<(), String> {
    let (tasks, lock) = (Tasks::default(), place.lock());
    let connected = local_machine(place, &tasks).await;
    let machine = connected.map_err(|error| {
        if let MachineError::Login(error) = &error {
            return format!("Error initializing login connection: {}", chain(error));
        }
        chain(&error)
    })?;
    let refused = |error: &MachineError| format!("Error rebooting: {}", chain(error));
    machine.check_inhibitors().await.map_err(|error| refused(&error))?;
    let record = ManualRestart { boot_id: identity.boot_id.clone(), flags: place.flags.clone() };
    let record = serde_json::to_vec(&record).map_err(|error| error.to_string())?;
    // The flags may have a password.
    let private = Attributes::mode(0o600);
    durable_file::replace(MANUAL_RESTART.as_ref(), &record, private)
        .map_err(|error| chain(&error))?;
    for id in or_this(identity, Vec::new())? {
        let holder = identity.holder(now, "locksmithctl reboot", "");
        lock.lock(&id, &holder).await.map_err(|error| failed("locking", &error))?;
    }
    let restarted = async {
        machine.check_members().await?;
        machine.prepare().await?;
        machine.restart().await
    };
    if let Err(error) = restarted.await {
        machine.stay().await.ok();
        lock.unlock(&identity.id).await.map_err(|error| failed("unlocking", &error))?;
        return Err(refused(&error));
    }
    Ok(())
}

fn failed(step: &str, error: &LockError) -> String {
    with_hint(format!("Error {step}: {}", chain(error)), error.hint().as_deref())
}

/// Line of `status --verbose`.
#[derive(Debug, Serialize)]
struct Row {
    id: String,
    holder: Option<Holder>,
    is_stale: bool,
}

async fn status(
    lock: &RebootLock,
    verbose: bool,
    now: Timestamp,
    output: &mut Output,
) -> Result<(), LockError> {
    let semaphore = lock.read().await?;
    output.line(format_args!("Available: {}\nMax: {}", semaphore.available, semaphore.max));
    if semaphore.holders().is_empty() {
        return Ok(());
    }
    if !verbose {
        output.line(format_args!("\nMACHINE ID\n{}", semaphore.holders().join("\n")));
        return Ok(());
    }
    let mut known = lock.holders().await?;
    let row = |id: &String| {
        let holder = known.remove(id);
        let is_stale = holder.as_ref().is_some_and(|holder| holder.is_stale(now));
        Row { id: id.clone(), holder, is_stale }
    };
    let rows: Vec<_> = semaphore.holders().iter().map(row).collect();
    let headers = &["MACHINE ID", "SINCE", "STATE", "VERSION", "REASON"];
    output.line("");
    output.listing(Format::Table, &Listing { headers, rows: &rows, cells });
    Ok(())
}

fn cells(row: &Row) -> Vec<String> {
    let Some(holder) = &row.holder else {
        // The original tells nothing else.
        return vec![
            row.id.clone(),
            "unknown".to_owned(),
            String::new(),
            String::new(),
            String::new(),
        ];
    };
    let state = match (row.is_stale, holder.problem.is_empty()) {
        (true, _) => "stale",
        (false, true) => "held",
        (false, false) => "failed",
    };
    let versions = [&holder.version_before, &holder.version_after];
    let versions: Vec<_> = versions.into_iter().filter(|text| !text.is_empty()).cloned().collect();
    vec![
        row.id.clone(),
        Timestamp::from_secs(holder.since).rfc3339(),
        state.to_owned(),
        versions.join(" to "),
        if holder.problem.is_empty() { &holder.reason } else { &holder.problem }.clone(),
    ]
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::sync::Arc;

    use super::*;
    use base::cli::go_flags;
    use base::clock::ManualClock;
    use base::random::Random;
    use rpc::keys::{Keys as _, Read, leaves};
    use store::memory_keys::MemoryKeys;

    const RECORDED: &str = include_str!("../../../testbed/golden/locksmith.txt");
    const NOW: Timestamp = Timestamp::from_secs(1_700_000_000);

    /// Lines with another result than in the recording, and why. The semaphore follows the exit code.
    const DIFFERENCES: &[(&str, &str)] = &[
        // A machine may take its lock again.
        ("locksmithctl lock", "[0]"),
        // A second machine is not ignored.
        (
            "locksmithctl lock one two",
            "2| Error locking: semaphore is at 0\n[1] {\"semaphore\":0,\"max\":1,\"holders\":[\"one\"]}",
        ),
        // A variable in a script that is empty by mistake must not take a slot.
        (
            "locksmithctl lock \"\"",
            "2| Error locking: the machine id is empty\n[1] {\"semaphore\":1,\"max\":1,\"holders\":[]}",
        ),
        (
            "locksmithctl unlock \"\"",
            "2| Error unlocking: holder does not exist\n[1] {\"semaphore\":1,\"max\":1,\"holders\":[]}",
        ),
        // Again as the first one.
        ("locksmithctl lock alpha", "[0]"),
        ("locksmithctl lock alpha", "[0]"),
    ];

    /// Splits a line as a shell does.
    fn words(line: &str) -> Vec<OsString> {
        let mut words = vec![String::new()];
        let mut is_quoted = false;
        for character in line.chars() {
            match character {
                '"' => is_quoted = !is_quoted,
                ' ' if !is_quoted => words.push(String::new()),
                _ => words.last_mut().unwrap().push(character),
            }
        }
        words.into_iter().map(OsString::from).collect()
    }

    /// Runs a line, and returns its output and exit code as the recording has them.
    async fn typed(keys: &Arc<MemoryKeys>, line: &str) -> String {
        let (variable, line) = match line.strip_prefix("LOCKSMITHCTL_GROUP=") {
            Some(rest) => rest.split_once(' ').unwrap(),
            None => ("", line),
        };
        let matches =
            Cli::command().try_get_matches_from(go_flags::rewrite(&Cli::command(), &words(line)));
        let Ok(matches) = matches else { return "[2]".to_owned() };
        let cli = Cli::from_arg_matches(&matches).unwrap();
        let environment = |name: &str| (name == "LOCKSMITHCTL_GROUP").then(|| variable.to_owned());
        let place = cli.lock.place("LOCKSMITHCTL", environment).unwrap();
        let lock = RebootLock::new(keys.clone(), &place.group, Random::seeded(1));
        let machine = Identity { id: "MACHINE-ID".to_owned(), ..Identity::default() };
        let (mut output, kept) = Output::kept();
        match act(cli.verb.unwrap(), &place, &lock, &machine, NOW, &mut output).await {
            Ok(()) => format!("{}[0]", kept.out()),
            Err(message) => format!("{}2| {message}\n[1]", kept.out()),
        }
    }

    /// Returns the lines of the recording for all semaphores.
    async fn stored(keys: &MemoryKeys) -> String {
        let all = Read { recursive: true, sorted: true, quorum: true };
        let Ok(found) = keys.get("/", all).await else { return String::new() };
        let root = found.event.node.unwrap_or_default();
        let semaphores = leaves(&root).into_iter().filter(|(key, _)| key.ends_with("/semaphore"));
        let lines = semaphores.map(|(key, value)| format!("store: {key} = {value}"));
        lines.collect::<Vec<_>>().join("\n")
    }

    #[tokio::test(start_paused = true)]
    async fn recording_is_repeated() {
        let keys = Arc::new(MemoryKeys::new(Arc::new(ManualClock::at(NOW))));
        let start = RECORDED.find("## an empty store").unwrap();
        let end = RECORDED.find("## where the store is").unwrap();
        let mut differences = Vec::new();
        for recorded in RECORDED[start..end].split("\n$ ").skip(1) {
            let (line, rest) = recorded.split_once('\n').unwrap();
            let rest: Vec<_> = rest.lines().filter(|line| !line.starts_with('#')).collect();
            let expected = rest.join("\n").trim_end().to_owned();
            let mut seen = typed(&keys, line).await;
            if expected.contains("\nstore: ") {
                seen.extend(["\n", &stored(&keys).await]);
            }
            // Messages about wrong flags are those of clap.
            let is_same = seen == expected || expected.ends_with("[2]") && seen == "[2]";
            if !is_same {
                let key = "\nstore: /coreos.com/updateengine/rebootlock/semaphore =";
                differences.push((line, seen.replace(key, "")));
            }
        }
        let differences: Vec<_> =
            differences.iter().map(|(line, seen)| (*line, seen.as_str())).collect();
        assert_eq!(differences, DIFFERENCES);
    }
}
