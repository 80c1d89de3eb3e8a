//! `snapshot status` and `snapshot restore`, which need no store. `etcdutl` has them too.

use std::path::Path;
use std::sync::Arc;

use clap::{ArgMatches, Command};

use crate::args::{flag, value, verb};
use crate::v3::keys::word;
use crate::v3::show::{Format, OutputOptions};
use crate::v3::{CommandError, CommandResult, required};
use base::cli::output::Output;
use base::clock::{Clock as _, SystemClock};
use base::disk::{Disk, Files};
use base::exit::{Exit, Hint, chain};
use etcd::daemon::config::Config;
use etcd::daemon::restore::{NewRevision, RestoreOptions, restore};
use store::snapshot::{HashCheck, Summary, checked_meanwhile};

/// Name of the argument for the file.
pub(super) const FILE: &str = "file";

/// Flags of `etcd` that a restoration has too.
const MEMBER_FLAGS: [(&str, &str, &str); 6] = [
    ("data-dir", "DIR", "The data directory to create [default: NAME.etcd]"),
    ("wal-dir", "DIR", "The directory for the log, if it has a disk of its own"),
    ("name", "NAME", "The member's name [default: default]"),
    (
        "initial-cluster",
        "MEMBERS",
        "The members of the new cluster: `a=http://10.0.0.1:2380,b=…` [default: this one]",
    ),
    (
        "initial-cluster-token",
        "TOKEN",
        "Tells clusters with the same addresses apart [default: etcd-cluster]",
    ),
    (
        "initial-advertise-peer-urls",
        "URLS",
        "Where other members reach this one [default: http://localhost:2380]",
    ),
];

/// Describes the verbs.
pub(crate) fn verbs() -> [Command; 2] {
    let member = MEMBER_FLAGS.map(|(name, value_name, help)| value(name, value_name, help));
    let bump = value("bump-revision", "NUMBER", "Add this to the revision [default: 0]");
    let restore = verb("restore", "Create the data directory of a new member from a snapshot")
        .arg(word(FILE, "FILE", "The file"))
        .args(member)
        .args([
            flag("skip-hash-check", "Accept a file without a hash, such as a copy of `snap/db`"),
            bump.value_parser(clap::value_parser!(u64)),
            flag("mark-compacted", "Drop the history before; `--bump-revision` needs it"),
        ]);
    let status = verb("status", "Print the hash, revision, number of keys and size of a snapshot");
    [status.arg(word(FILE, "FILE", "The file")), restore]
}

/// Runs a verb for `etcdutl`, and prints its error.
pub(crate) fn run_alone(verb: &str, words: &ArgMatches, format: &str) -> Exit {
    let mut output = Output::of_process();
    let done = Format::parse(format).and_then(|format| {
        let show = OutputOptions { format, hex: false, value_only: false };
        run(verb, words, show, &mut output)
    });
    done.map_or_else(|failed| failed.print(&mut output), |()| Exit::Ok)
}

/// Runs a verb.
pub(super) fn run(
    verb: &str,
    words: &ArgMatches,
    show: OutputOptions,
    output: &mut Output,
) -> CommandResult<()> {
    let file = required(words, FILE, &format!("snapshot {verb} requires exactly one argument"))?;
    if verb == "restore" {
        return restore_file(Path::new(file), words);
    }
    let map = Files.map(Path::new(file));
    let map = map.map_err(|error| CommandError::error(format_args!("open {file}: {error}")))?;
    let summary = checked_meanwhile(&map, HashCheck::IfPresent, Summary::of);
    output.bytes(&show.render(&summary.map_err(|error| failed(&error))?)?);
    Ok(())
}

fn restore_file(file: &Path, words: &ArgMatches) -> CommandResult<()> {
    let bump_revision = words.get_one::<u64>("bump-revision").copied().unwrap_or_default();
    if words.get_flag("mark-compacted") != (bump_revision > 0) {
        let text = "--mark-compacted required if --bump-revision > 0, disallowed otherwise";
        return Err(CommandError::arguments(text));
    }
    let config = Config::read(|flag| {
        let known = MEMBER_FLAGS.iter().any(|(name, ..)| *name == flag);
        known.then(|| words.get_one::<String>(flag).cloned()).flatten()
    });
    let config = config.map_err(|error| failed(&error))?;
    let skip = words.get_flag("skip-hash-check");
    let hash_check = if skip { HashCheck::Skip } else { HashCheck::Required };
    let disk: Arc<dyn Disk> = Arc::new(Files);
    let epoch = SystemClock.now().as_secs();
    let revision = NewRevision::Plus(bump_revision);
    let options = RestoreOptions { hash_check, revision, epoch, left_out: &[] };
    restore(&disk, file, &config, options).map_err(|error| failed(&error))
}

fn failed(error: &impl Hint) -> CommandError {
    CommandError { hint: error.hint(), ..CommandError::error(chain(error)) }
}
