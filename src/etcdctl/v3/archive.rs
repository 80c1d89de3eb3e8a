//! `snapshot archive` and `snapshot fetch`: snapshots in a folder or an S3-like store, under names with
//! their time.
//!
//! A snapshot is complete and checked before an older one is removed.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{ArgMatches, Command};
use rusty_s3::Credentials;

use crate::args::{value, verb};
use crate::s3::{Bucket, S3Error, S3Settings};
use crate::v3::keys::word;
use crate::v3::snapshot::SnapshotFile;
use crate::v3::snapshot_file::FILE;
use crate::v3::{CommandError, CommandResult, Session};
use base::cli::environment::variable;
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::disk::{Disk as _, Files};
use base::exit::chain;
use base::http::client::HttpClient;
use base::net::{Net, TokioNet};

/// Name of the argument for the folder or bucket.
const PLACE: &str = "place";
/// Begin of an address in an S3-like store.
const SCHEME: &str = "s3://";
/// Region, if the environment names none.
const REGION: &str = "us-east-1";
/// Folder for a snapshot on its way into a bucket, if the environment names none.
const TEMPORARY: &str = "/var/tmp";

/// Describes the verbs.
pub(super) fn verbs() -> [Command; 2] {
    let place = || word(PLACE, "PLACE", "A folder, or `s3://BUCKET/FOLDER`");
    let keep = value("keep", "NUMBER", "Remove all but the newest snapshots there");
    let archive = verb("archive", "Add a snapshot to a folder or bucket, and remove old ones")
        .arg(place())
        .arg(keep.value_parser(clap::value_parser!(u32).range(1..)));
    let fetch = verb("fetch", "Copy the newest snapshot of a folder or bucket to a file")
        .arg(place())
        .arg(word(FILE, "FILE", "The file"));
    [archive, fetch]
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

/// Place for snapshots.
#[derive(Debug)]
enum Archive {
    Folder(PathBuf),
    /// A bucket, and the beginning of its objects' names.
    Bucket(Box<Bucket>, String),
}

fn failed(error: &S3Error) -> CommandError {
    CommandError::error(chain(error))
}

fn on_disk(path: &Path) -> impl Fn(std::io::Error) -> CommandError {
    move |error| CommandError::error(format_args!("cannot use `{}`: {error}", path.display()))
}

impl Archive {
    /// Reads the place, and the settings of a bucket from the variables that other clients use too.
    fn parse(
        place: &str,
        variable: impl Fn(&str) -> Option<String>,
        net: impl FnOnce() -> Arc<dyn Net>,
    ) -> CommandResult<Self> {
        let Some(address) = place.strip_prefix(SCHEME) else {
            return Ok(Self::Folder(place.into()));
        };
        let (bucket, folder) = address.split_once('/').unwrap_or((address, ""));
        let folder = folder.trim_matches('/');
        let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        let [key, secret] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(&variable);
        let Some((key, secret)) = key.zip(secret) else {
            let hint = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
            return Err(CommandError::arguments("a bucket needs a key").with_hint(hint));
        };
        let credentials = match variable("AWS_SESSION_TOKEN") {
            Some(token) => Credentials::new_with_token(key, secret, token),
            None => Credentials::new(key, secret),
        };
        let first = |names: [&str; 2]| names.into_iter().find_map(&variable);
        let settings = S3Settings {
            endpoint: first(["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]),
            region: first(["AWS_REGION", "AWS_DEFAULT_REGION"]).unwrap_or_else(|| REGION.into()),
            credentials,
        };
        let bucket = Bucket::new(HttpClient::new(net()), bucket, settings);
        Ok(Self::Bucket(Box::new(bucket.map_err(|error| failed(&error))?), prefix))
    }

    /// Returns the names of the snapshots, the oldest first.
    async fn names(&self) -> CommandResult<Vec<String>> {
        let mut names: Vec<String> = match self {
            Self::Folder(folder) => {
                let paths = Files.list(folder).map_err(on_disk(folder))?;
                let name = |path: &PathBuf| Some(path.file_name()?.to_str()?.to_owned());
                paths.iter().filter_map(name).collect()
            }
            Self::Bucket(bucket, prefix) => {
                let names = bucket.list(prefix).await.map_err(|error| failed(&error))?;
                let below = |name: &String| Some(name.strip_prefix(&**prefix)?.to_owned());
                names.iter().filter_map(below).collect()
            }
        };
        names.retain(|name| is_snapshot(name));
        names.sort();
        Ok(names)
    }

    async fn remove(&self, name: &str) -> CommandResult<()> {
        match self {
            Self::Folder(folder) => Files.remove(&folder.join(name)).map_err(on_disk(folder)),
            Self::Bucket(bucket, prefix) => {
                let removed = bucket.remove(&format!("{prefix}{name}")).await;
                removed.map_err(|error| failed(&error))
            }
        }
    }

    /// Copies a snapshot to a file, and checks it.
    async fn read(&self, name: &str, file: &Path) -> CommandResult<()> {
        let mut copy = SnapshotFile::create(file)?;
        let mut refused = None;
        match self {
            Self::Folder(folder) => {
                let map = Files.map(&folder.join(name)).map_err(on_disk(folder))?;
                map.chunks(1 << 20).try_for_each(|part| copy.add(part))?;
            }
            Self::Bucket(bucket, prefix) => {
                let add = |part: &[u8]| {
                    copy.add(part).map_err(|error| {
                        let text = error.text.clone();
                        refused = Some(error);
                        std::io::Error::other(text)
                    })
                };
                let read = bucket.get(&format!("{prefix}{name}"), add).await;
                read.map_err(|error| refused.take().unwrap_or_else(|| failed(&error)))?;
            }
        }
        copy.finish()
    }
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
        let Some(place) = words.get_one::<String>(PLACE) else {
            return Err(CommandError::arguments("snapshot archive expects one argument"));
        };
        let archive = Archive::parse(place, variable, || Arc::new(TokioNet::default()))?;
        let name = name_at(SystemClock.now());
        match &archive {
            Archive::Folder(folder) => {
                Files.create_folder(folder).map_err(on_disk(folder))?;
                self.save(&folder.join(&name)).await?;
            }
            Archive::Bucket(bucket, prefix) => {
                let folder = variable("TMPDIR").unwrap_or_else(|| TEMPORARY.to_owned());
                let unique = format!("{name}.{}", std::process::id());
                let file = Temporary(Path::new(&folder).join(unique));
                self.save(&file.0).await?;
                let map = Files.map(&file.0).map_err(on_disk(&file.0))?;
                let read = |at: u64, length: usize| {
                    let at = usize::try_from(at).map_err(std::io::Error::other)?;
                    Ok(map[at..at + length].to_vec())
                };
                let object = format!("{prefix}{name}");
                let stored = bucket.put(&object, map.len() as u64, read).await;
                stored.map_err(|error| failed(&error))?;
            }
        }
        self.output.line(format_args!("Snapshot saved at {}/{name}", place.trim_end_matches('/')));
        let Some(keep) = words.get_one::<u32>("keep") else { return Ok(()) };
        let names = archive.names().await?;
        let old = names.len().saturating_sub(usize::try_from(*keep).unwrap_or(usize::MAX));
        for name in &names[..old] {
            archive.remove(name).await?;
            self.output.line(format_args!("Removed {name}"));
        }
        Ok(())
    }

    pub(super) async fn fetch_snapshot(&mut self, words: &ArgMatches) -> CommandResult<()> {
        let word = |name| words.get_one::<String>(name);
        let Some((place, file)) = word(PLACE).zip(word(FILE)) else {
            return Err(CommandError::arguments("snapshot fetch expects a place and a file"));
        };
        let archive = Archive::parse(place, variable, || Arc::new(TokioNet::default()))?;
        let Some(newest) = archive.names().await?.pop() else {
            return Err(CommandError::error(format_args!("`{place}` has no snapshots")));
        };
        archive.read(&newest, Path::new(file)).await?;
        self.output.line(format_args!("{newest} copied to {file}"));
        Ok(())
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
    fn bucket_needs_a_key() {
        let net = || panic!("nothing is sent");
        let refused = Archive::parse("s3://b/a", |_| None, net).unwrap_err();
        assert!(refused.hint.unwrap().contains("AWS_ACCESS_KEY_ID"));
        let folder = Archive::parse("/backups", |_| None, net).unwrap();
        assert!(matches!(folder, Archive::Folder(path) if path == Path::new("/backups")));
    }
}
