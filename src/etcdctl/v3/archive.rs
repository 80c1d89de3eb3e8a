//! `snapshot archive`, `list`, `fetch` and `check`: snapshots in a [`Place`], under names with their time.
//!
//! A snapshot is complete and checked before an older one is removed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgMatches, Command};

use crate::args::{value, verb};
use crate::v3::keys::word;
use crate::v3::place::{Place, on_disk};
use crate::v3::shelf::{self, Choice, Shelf, is_snapshot, name_at};
use crate::v3::show::SnapshotNames;
use crate::v3::signals::Signals;
use crate::v3::snapshot::Freshness;
use crate::v3::snapshot_file::FILE;
use crate::v3::{CommandError, CommandResult, Session, required};
use base::cli::environment::variable;
use base::clock::{Clock as _, SystemClock};
use base::disk::{Disk as _, Files};
use rpc::wire::trust::{ClusterIdentity, IDENTITY};
use store::snapshot::saved_keys_v2;

/// Name of the argument for the directory or bucket.
const PLACE: &str = "place";
/// Name of the flag with the ids of a cluster.
const CLUSTER: &str = "cluster";
/// Directory for a snapshot on its way into a bucket, if the environment names none.
const TEMPORARY: &str = "/var/tmp";
/// Largest difference between the clocks of two machines that are both right.
const CLOCK_SKEW_MAX: Duration = Duration::from_mins(15);

/// Describes the verbs.
pub(super) fn verbs() -> [Command; 4] {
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
        .arg(word(FILE, "FILE", "The file [default: NAME]"))
        .arg(
            value(CLUSTER, "IDS", "Take the newest of a cluster with one of these ids")
                .value_delimiter(','),
        );
    let check = verb("check", "Check that a file can be added to a place, listed and removed");
    [archive, list.arg(place()), fetch, check.arg(place())]
}

async fn shelf(place: &Place) -> CommandResult<Shelf> {
    Ok(Shelf::of(&place.names().await?))
}

/// Returns the identity of the cluster that has made a snapshot. An open cluster has none.
fn owner_of(snapshot: &[u8]) -> Option<ClusterIdentity> {
    serde_json::from_str(&saved_keys_v2(snapshot).ok()?.value(IDENTITY)?).ok()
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
    let text = required(words, PLACE, &format!("snapshot {verb} expects a place"))?;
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
        let folder = if let Place::Folder(folder) = &place {
            Files.create_folder(folder).map_err(on_disk(folder))?;
            folder.clone()
        } else {
            variable("TMPDIR").unwrap_or_else(|| TEMPORARY.to_owned()).into()
        };
        let file = Temporary(folder.join(format!("{name}.{}", std::process::id())));
        signals.interrupt(self.save(&file.0, Freshness::Current)).await?;

        // The label comes first: without it, any cluster would take the snapshot for its own.
        let map = Files.map(&file.0).map_err(on_disk(&file.0))?;
        let owner = owner_of(&map);
        if let Some(owner) = &owner {
            signals.interrupt(place.add_mark(&shelf::label(&name, owner))).await?;
        }
        match &place {
            Place::Folder(_) => {
                let renamed = Files.rename(&file.0, &folder.join(&name));
                renamed.and_then(|()| Files.sync_folder(&folder)).map_err(on_disk(&folder))?;
            }
            Place::Bucket(bucket, prefix) => {
                bucket.put(&format!("{prefix}{name}"), &map, signals.next()).await?;
            }
        }
        self.output.line(format_args!("Snapshot saved at {text}/{name}"));

        let Some(keep) = words.get_one::<u32>("keep") else { return Ok(()) };
        let keep = usize::try_from(*keep).unwrap_or(usize::MAX);
        signals.interrupt(self.remove_old(&place, (&name, owner.as_ref()), keep)).await
    }

    /// Removes the oldest snapshots of the cluster that has made a new one.
    async fn remove_old(
        &mut self,
        place: &Place,
        (new, owner): (&str, Option<&ClusterIdentity>),
        keep: usize,
    ) -> CommandResult<()> {
        let kept = shelf(place).await?;
        let names = kept.made_by(owner);
        let Some(old) = surplus(&names, new, keep) else {
            let text = format!("the place does not list {new}, so no snapshot is removed");
            return Err(CommandError::error(text));
        };

        for name in old {
            place.remove(name).await?;
            self.output.line(format_args!("Removed {name}"));
        }
        for label in owner.iter().flat_map(|owner| kept.labels_before(&names[old.len()], owner)) {
            place.remove(&label).await?;
        }
        for name in &names[count_until_now(&names)..] {
            self.output.complain(format_args!("Warning: {name} is dated ahead, and stays"));
        }
        Ok(())
    }

    pub(super) async fn list_snapshots(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let (place, _) = place_of(words, "list")?;
        self.show(&SnapshotNames(shelf(&place).await?.names()))
    }

    pub(super) async fn check_place(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let (place, text) = place_of(words, "check")?;
        let name = format!("check-{:x}", u64::from_le_bytes(base::random::secret()));

        place.add_mark(&name).await?;
        let is_listed = place.names().await.map(|names| names.contains(&name));
        let keeps_versions = place.keeps_versions(&name).await;
        place.remove(&name).await?;
        if !is_listed? {
            return Err(CommandError::error(format_args!("`{text}` does not list a new file")));
        }

        if keeps_versions? {
            self.output.complain(format_args!(
                "Warning: {text} keeps versions, so removed backups take up room until a lifecycle rule deletes them"
            ));
        }
        self.output.line(format_args!("{text} takes snapshots"));
        Ok(())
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
            (Some(file), None) => {
                let ids: Vec<_> = words.get_many(CLUSTER).unwrap_or_default().cloned().collect();
                (self.fetch_newest((&place, text), &ids, Path::new(file)).await?, file)
            }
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
        (place, text): (&Place, &str),
        ids: &[String],
        file: &Path,
    ) -> CommandResult<String> {
        let kept = shelf(place).await?;
        let Choice { names, passed_over } = kept.choose(ids);
        if names.is_empty() && !kept.names().is_empty() {
            let text = format!("`{text}` has only snapshots of other clusters");
            return Err(
                CommandError::error(text).with_hint("name one; `etcdctl snapshot list` shows them")
            );
        }
        if let Some((name, why)) = passed_over {
            self.output
                .complain(format_args!("Warning: the newer {name} is passed over, since {why}"));
        }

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
    fn new_snapshot_and_later_ones_stay() {
        let names = ["1", "2", "3", "8", "9"].map(String::from);
        assert_eq!(surplus(&names, "3", 1).unwrap(), ["1", "2"]);
        assert_eq!(surplus(&names, "3", 2).unwrap(), ["1"]);
        assert_eq!(surplus(&names, "3", 4).unwrap(), [""; 0]);
        assert_eq!(surplus(&names, "4", 1), None);
    }
}
