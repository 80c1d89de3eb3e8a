//! `snapshot archive`, `list` and `fetch`: snapshots in a [`Place`], under names with their time.
//!
//! A snapshot is complete and checked before an older one is removed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgMatches, Command};

use crate::args::{value, verb};
use crate::v3::keys::word;
use crate::v3::place::{Place, on_disk};
use crate::v3::show::SnapshotNames;
use crate::v3::signals::Signals;
use crate::v3::snapshot::Freshness;
use crate::v3::snapshot_file::FILE;
use crate::v3::{CommandError, CommandResult, Session};
use base::cli::environment::variable;
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::disk::{Disk as _, Files};

/// Name of the argument for the directory or bucket.
const PLACE: &str = "place";
/// Directory for a snapshot on its way into a bucket, if the environment names none.
const TEMPORARY: &str = "/var/tmp";
/// Largest difference between the clocks of two machines that are both right.
const CLOCK_SKEW_MAX: Duration = Duration::from_mins(15);

/// Describes the verbs.
pub(super) fn verbs() -> [Command; 3] {
    let place = || word(PLACE, "PLACE", "A directory, or `s3://BUCKET/PREFIX`");
    let keep = value("keep", "NUMBER", "Remove all but the newest snapshots there");
    let archive = verb("archive", "Add a snapshot to a directory or bucket, and remove old ones")
        .arg(place())
        .arg(keep.value_parser(clap::value_parser!(u32).range(1..)));
    let list = verb("list", "List the snapshots of a directory or bucket, the oldest first");
    let fetch = verb("fetch", "Copy a snapshot of a directory or bucket to a file")
        .override_usage(
            "etcdctl snapshot fetch PLACE FILE\n       etcdctl snapshot fetch PLACE NAME [FILE]",
        )
        .arg(place())
        .arg(word("name", "NAME", "The snapshot [default: the newest that is not damaged]"))
        .arg(word(FILE, "FILE", "The file [default: NAME]"));
    [archive, list.arg(place()), fetch]
}

/// Returns the name of a snapshot of this time.
fn name_at(time: Timestamp) -> String {
    let time = Timestamp::from_secs(time.as_secs()).rfc3339().replace(':', "-");
    format!("snapshot-{time}.db")
}

/// Returns `true` for a name that [`name_at`] makes. No other file is touched.
fn is_snapshot(name: &str) -> bool {
    let pattern = "snapshot-0000-00-00T00-00-00Z.db";
    let alike = |(c, p): (char, char)| if p == '0' { c.is_ascii_digit() } else { c == p };
    name.len() == pattern.len() && name.chars().zip(pattern.chars()).all(alike)
}

/// Returns the names of the snapshots, the oldest first.
async fn snapshots(place: &Place) -> CommandResult<Vec<String>> {
    let mut names = place.names().await?;
    names.retain(|name| is_snapshot(name));
    names.sort();
    Ok(names)
}

/// Returns the number of sorted names that are not dated ahead of this machine's clock.
fn count_until_now(names: &[String]) -> usize {
    let latest = name_at(SystemClock.now().plus(CLOCK_SKEW_MAX));
    names.partition_point(|name| *name <= latest)
}

/// Returns the sorted names to remove; `None` if `new` is missing. Later names than `new` are neither
/// counted nor removed: one of two clocks is wrong, and it may be this one.
fn surplus<'a>(names: &'a [String], new: &str, keep: usize) -> Option<&'a [String]> {
    let older = names.iter().position(|name| name == new)?;
    Some(&names[..older.saturating_sub(keep.saturating_sub(1))])
}

/// Returns the place of a verb, and its text.
fn place_of<'a>(words: &'a ArgMatches, verb: &str) -> CommandResult<(Place, &'a str)> {
    let Some(text) = words.get_one::<String>(PLACE) else {
        return Err(CommandError::arguments(format_args!("snapshot {verb} expects a place")));
    };
    Ok((Place::parse(text, variable)?, text.trim_end_matches('/')))
}

/// A file that is removed in the end.
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        // It is missing if the snapshot failed.
        drop(Files.remove(&self.0));
    }
}

impl Session {
    pub(super) async fn archive_snapshot(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let (place, text) = place_of(words, "archive")?;
        let mut signals = Signals::new()?;
        let name = name_at(SystemClock.now());
        match &place {
            Place::Folder(folder) => {
                Files.create_folder(folder).map_err(on_disk(folder))?;
                signals.interrupt(self.save(&folder.join(&name), Freshness::Current)).await?;
            }
            Place::Bucket(bucket, prefix) => {
                let folder = variable("TMPDIR").unwrap_or_else(|| TEMPORARY.to_owned());
                let unique = format!("{name}.{}", std::process::id());
                let file = Temporary(Path::new(&folder).join(unique));
                signals.interrupt(self.save(&file.0, Freshness::Current)).await?;
                let map = Files.map(&file.0).map_err(on_disk(&file.0))?;
                bucket.put(&format!("{prefix}{name}"), &map, signals.next()).await?;
            }
        }
        self.output.line(format_args!("Snapshot saved at {text}/{name}"));
        let Some(keep) = words.get_one::<u32>("keep") else { return Ok(()) };
        let keep = usize::try_from(*keep).unwrap_or(usize::MAX);
        signals.interrupt(self.remove_old(&place, &name, keep)).await
    }

    async fn remove_old(&mut self, place: &Place, new: &str, keep: usize) -> CommandResult<()> {
        let names = snapshots(place).await?;
        let Some(old) = surplus(&names, new, keep) else {
            let text = format!("the place does not list {new}, so no snapshot is removed");
            return Err(CommandError::error(text));
        };
        for name in old {
            place.remove(name).await?;
            self.output.line(format_args!("Removed {name}"));
        }
        for name in &names[count_until_now(&names)..] {
            self.output.complain(format_args!("Warning: {name} is dated ahead, and stays"));
        }
        Ok(())
    }

    pub(super) async fn list_snapshots(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let (place, _) = place_of(words, "list")?;
        self.show(&SnapshotNames(snapshots(&place).await?))
    }

    pub(super) async fn fetch_snapshot(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let (place, text) = place_of(words, "fetch")?;
        let word = |name| words.get_one::<String>(name);
        let (name, file) = match (word("name"), word(FILE)) {
            (Some(name), file) if is_snapshot(name) => {
                let file = file.unwrap_or(name);
                place.read(name, Path::new(file)).await?.finish()?;
                (name.clone(), file)
            }
            (Some(file), None) => (self.fetch_newest(&place, text, Path::new(file)).await?, file),
            (Some(name), Some(_)) => {
                return Err(CommandError::arguments(format_args!("`{name}` names no snapshot"))
                    .with_hint("`etcdctl snapshot list` shows the names"));
            }
            (None, _) => {
                return Err(CommandError::arguments("snapshot fetch expects a place and a file"));
            }
        };
        self.output.line(format_args!("{name} copied to {file}"));
        Ok(())
    }

    /// Copies the newest whole snapshot, and returns its name. One that cannot be read is an error,
    /// because it may be whole.
    async fn fetch_newest(
        &mut self,
        place: &Place,
        text: &str,
        file: &Path,
    ) -> CommandResult<String> {
        let names = snapshots(place).await?;
        let (past, ahead) = names.split_at(count_until_now(&names));
        for name in ahead {
            self.output.complain(format_args!("Warning: {name} is dated ahead, and is tried last"));
        }
        for name in past.iter().rev().chain(ahead.iter().rev()) {
            let copy = place.read(name, file).await?;
            if copy.is_whole() {
                return copy.finish().map(|()| name.clone());
            }
            self.output.complain(format_args!("Warning: {name} is damaged, and is passed over"));
        }
        let what = if names.is_empty() { "no snapshots" } else { "only damaged snapshots" };
        Err(CommandError::error(format_args!("`{text}` has {what}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_sort_by_time_and_no_other_file_is_one() {
        let name = name_at(Timestamp::from_nanos(1_795_406_684_100_000_000));
        assert_eq!(name, "snapshot-2026-11-23T04-04-44Z.db");
        assert!(is_snapshot(&name));
        for other in [
            "snapshot.db",
            "snapshot-2026-11-23T04-04-44Z.db.part",
            "x",
            "snapshot-2026-11-23T04-04-4éZ.db",
        ] {
            assert!(!is_snapshot(other), "{other}");
        }
    }

    #[test]
    fn new_snapshot_and_later_ones_stay() {
        let names = ["1", "2", "3", "8", "9"].map(String::from);
        assert_eq!(surplus(&names, "3", 1).unwrap(), ["1", "2"]);
        assert_eq!(surplus(&names, "3", 2).unwrap(), ["1"]);
        assert!(surplus(&names, "3", 4).unwrap().is_empty());
        assert_eq!(surplus(&names, "4", 1), None);
    }
}
