//! `omahad publish --feed` and `omahad feed`.

use std::fs::Permissions;
use std::num::NonZeroUsize;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;

use super::{Failure, read_key, warn_of_patches};
use crate::omahad::feed::{FeedDirectory, FeedDirectoryError, boards_in, lock};
use crate::omahad::publish::{board_of, builds_in};
use crate::wire::age;
use crate::wire::feed::is_feed;
use crate::wire::payload::key::{SigningKey, TrustedKeys};
use base::cli::output::Output;
use base::clock::{Clock as _, SystemClock};
use base::disk::Files;
use base::durable_file::WriteError;

/// Number of versions that a feed keeps.
const KEPT: NonZeroUsize = NonZeroUsize::new(10).expect("it is not zero");

#[derive(Debug, Args)]
pub(super) struct PublishFlags {
    /// Write a feed for any web server to this directory; with `--data-dir`, publish there too
    #[arg(long, value_name = "DIR", conflicts_with = "no_offer", value_parser = directory)]
    pub(super) feed: Option<PathBuf>,
    /// Version of the feed that older machines must run first, or `none` [default: as for the last version]
    #[arg(long, value_name = "VERSION", requires = "feed")]
    floor: Option<String>,
    /// Public key that has signed the feed so far, after a change of the key
    #[arg(long, value_name = "FILE", requires = "feed")]
    former_key: Option<PathBuf>,
    /// Sign the feed although the images do not trust the key
    #[arg(long, requires = "feed")]
    any_key: bool,
}

#[derive(Debug, Args)]
pub(super) struct Renew {
    /// Directory of the feed
    #[arg(value_name = "DIR", value_parser = directory)]
    folder: PathBuf,
    /// Private key that signs it
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// Public key that has signed it so far, after a change of the key
    #[arg(long, value_name = "FILE")]
    former_key: Option<PathBuf>,
    /// Sign it although the images do not trust the key
    #[arg(long)]
    any_key: bool,
    /// Offer this version no longer; machines that await its reboot discard it
    #[arg(long, value_name = "VERSION")]
    withdraw: Option<String>,
    /// Note a day on which Debian had no newer packages for a version, which then counts as that young
    #[arg(long, value_name = "VERSION=DATE", value_parser = version_and_date)]
    current: Option<(String, String)>,
}

fn directory(text: &str) -> Result<PathBuf, &'static str> {
    let is_directory = !text.contains("://") && !is_feed(text);
    is_directory.then(|| text.into()).ok_or("name the feed's directory on this computer")
}

fn version_and_date(text: &str) -> Result<(String, String), &'static str> {
    let (version, date) = text.split_once('=').unwrap_or_default();
    let is_past = age::is_date(date) && *date <= *age::date_of(SystemClock.now().as_secs());
    is_past
        .then(|| (version.to_owned(), date.to_owned()))
        .ok_or("write a version and a day that is not in the future, such as `1.0.0=2027-01-31`")
}

/// Returns the keys of which one must have signed the present feed.
fn signers(key: &SigningKey, former: Option<&Path>) -> Result<TrustedKeys, Failure> {
    let path = former.map_or_default(Path::to_owned);
    let bad = |source| Failure::FormerKey { path: path.clone(), source };
    let mut pem = key.public_pem().into_bytes();

    if former.is_some() {
        let read = std::fs::read(&path);
        let read = read.map_err(|source| Failure::Read { path: path.clone(), source })?;
        TrustedKeys::from_pem(&read).map_err(bad)?;
        pem.extend(read);
    }
    TrustedKeys::from_pem(&pem).map_err(bad)
}

impl PublishFlags {
    /// Adds the builds in a directory to the feeds of their boards, if one is named.
    pub(super) fn publish(
        &self,
        (build, level): (&Path, i32),
        key: &SigningKey,
        keep: Option<NonZeroUsize>,
        output: &mut Output,
    ) -> Result<(), Failure> {
        let Some(folder) = &self.feed else { return Ok(()) };
        let signers = signers(key, self.former_key.as_deref())?;
        if !folder.exists() {
            let created = std::fs::create_dir_all(folder)
                .and_then(|()| std::fs::set_permissions(folder, Permissions::from_mode(0o755)));
            created.map_err(|source| WriteError { path: folder.clone(), source })?;
        }
        let (_lock, builds) = (lock(folder)?, builds_in(build));
        let open = |build: &PathBuf| -> Result<_, Failure> {
            Ok(FeedDirectory::open(
                (folder, board_of(&Files, build)?),
                key,
                &signers,
                self.any_key,
            )?)
        };
        let mut feeds = builds.iter().map(open).collect::<Result<Vec<_>, _>>()?;
        let is_known = |floor: &str| feeds.iter().any(|it| has_version(it, floor));
        let known_floor = self.floor.as_deref().filter(|floor| is_known(floor));

        // No board gets the version unless all can.
        for (build, directory) in builds.iter().zip(&mut feeds) {
            // A board that came after the floor has no machine below it.
            let came_later = known_floor.is_some_and(|floor| !has_version(directory, floor));
            let floor = self.floor.as_deref().filter(|_| !came_later);
            output.complain(format_args!("packing `{}`; this takes a while", build.display()));
            warn_of_patches(directory.add(build, level, floor)?, output);
        }
        feeds.iter_mut().try_for_each(|directory| sign(directory, keep.or(Some(KEPT)), output))
    }
}

impl Renew {
    pub(super) fn run(&self, output: &mut Output) -> Result<(), Failure> {
        let key = read_key(&self.key)?;
        let signers = signers(&key, self.former_key.as_deref())?;
        let _lock = lock(&self.folder)?;
        let open = |board| FeedDirectory::open((&self.folder, board), &key, &signers, self.any_key);
        let mut feeds =
            boards_in(&self.folder).into_iter().map(open).collect::<Result<Vec<_>, _>>()?;
        if feeds.is_empty() {
            return Err(FeedDirectoryError::Missing(self.folder.clone()).into());
        }

        if let Some((version, date)) = &self.current {
            // A withdrawal may have reached only one of them.
            let offered: Vec<_> =
                feeds.iter_mut().filter_map(|it| it.offered(version).ok()).collect();
            (!offered.is_empty()).ok_or_else(|| FeedDirectoryError::Unknown(version.clone()))?;
            for entry in offered {
                entry.packages_date = date.max(&entry.packages_date).clone();
            }
        }
        if let Some(version) = &self.withdraw {
            with_version(&mut feeds, version)?
                .into_iter()
                .try_for_each(|it| it.withdraw(version))?;
        }
        feeds.iter_mut().try_for_each(|directory| sign(directory, None, output))
    }
}

fn has_version(directory: &FeedDirectory<'_>, version: &str) -> bool {
    directory.feed.versions.iter().any(|entry| entry.version == version)
}

/// Returns the feeds that have a version. A board may have come later.
fn with_version<'a, 'b>(
    feeds: &'a mut [FeedDirectory<'b>],
    version: &str,
) -> Result<Vec<&'a mut FeedDirectory<'b>>, FeedDirectoryError> {
    let found: Vec<_> = feeds.iter_mut().filter(|it| has_version(it, version)).collect();
    if found.is_empty() { Err(FeedDirectoryError::Unknown(version.to_owned())) } else { Ok(found) }
}

fn sign(
    directory: &mut FeedDirectory<'_>,
    keep: Option<NonZeroUsize>,
    output: &mut Output,
) -> Result<(), Failure> {
    for name in directory.sign(keep, SystemClock.now())? {
        output.line(format_args!("{name} removed"));
    }

    let feed = &directory.feed;
    let latest = feed.offered().next().map_or("no version", |entry| &entry.version);
    let whose = if directory.board.is_default() {
        String::new()
    } else {
        format!(" for {}", directory.board)
    };
    output.line(format_args!(
        "the feed{whose} offers {latest}, and expires on {}",
        age::date_of(feed.expires)
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tempfile::{TempDir, tempdir};

    use super::*;
    use crate::omahad::feed::read;
    use crate::omahad::publish::tests::write_build;
    use crate::wire::feed::Entry;
    use crate::wire::payload::key::tests::pair;
    use base::board::Board::{self, Amd64, Arm64};

    fn publish(feed: &TempDir, version: &str, boards: &[Board], floor: Option<&str>) {
        let dist = tempdir().unwrap();
        for board in boards {
            let build = dist.path().join(board.directory());
            std::fs::create_dir_all(&build).unwrap();
            write_build(&build, json!({"version": version, "board": board}));
        }

        let (feed, floor) = (Some(feed.path().to_owned()), floor.map(str::to_owned));
        let flags = PublishFlags { feed, floor, former_key: None, any_key: true };
        flags.publish((dist.path(), 1), &pair(1).0, None, &mut Output::kept().0).unwrap();
    }

    /// Returns a property of the latest entry in the feed of each board.
    fn latest<T>(feed: &TempDir, property: impl Fn(Entry) -> T) -> [T; 2] {
        let entry =
            |board| read(feed.path(), board, &pair(1).1).unwrap().unwrap().versions.remove(0);
        Board::ALL.map(entry).map(property)
    }

    #[test]
    fn later_board_has_no_floor_from_before_its_time() {
        let feed = tempdir().unwrap();
        publish(&feed, "1.0.0", &[Amd64], None);
        publish(&feed, "2.0.0", &[Amd64, Arm64], Some("1.0.0"));
        assert_eq!(latest(&feed, |entry| entry.floor), ["1.0.0", ""]);

        publish(&feed, "3.0.0", &[Amd64, Arm64], Some("2.0.0"));
        assert_eq!(latest(&feed, |entry| entry.floor), ["2.0.0"; 2]);
    }

    #[test]
    fn renewal_reaches_each_feed_that_has_the_version() {
        let (feed, keys) = (tempdir().unwrap(), tempdir().unwrap());
        let key = keys.path().join("key.pem");
        std::fs::write(&key, SigningKey::new_pem(&[1; 32])).unwrap();
        let renew = |withdraw: Option<&str>, current: Option<&str>| {
            let current = current.map(|version| (version.to_owned(), "2027-01-02".to_owned()));
            let (folder, withdraw) = (feed.path().to_owned(), withdraw.map(str::to_owned));
            let renew = Renew {
                folder,
                key: key.clone(),
                former_key: None,
                any_key: true,
                withdraw,
                current,
            };
            renew.run(&mut Output::kept().0).is_ok()
        };
        publish(&feed, "1.0.0", &[Amd64], None);
        publish(&feed, "2.0.0", &[Amd64, Arm64], None);

        assert!(renew(None, Some("1.0.0")) && !renew(None, Some("3.0.0")));
        assert!(renew(None, Some("2.0.0")));
        assert_eq!(latest(&feed, |entry| entry.packages_date), ["2027-01-02"; 2]);

        assert!(renew(Some("2.0.0"), None) && !renew(Some("3.0.0"), None));
        assert_eq!(latest(&feed, |entry| entry.withdrawn), [true; 2]);
    }
}
