//! Directory with a feed and its files. All names are flat, and only the feed and the key ever change.
//!
//! ```text
//! stable.json                 the feed, which is written last
//! update-key.pub.pem          public key, for installations
//! corebox-VERSION.update      payload
//! corebox-VERSION.img.zst …   files of a build, each with the version in its name
//! SHA256SUMS-VERSION          their sums, under these names
//! ```
//! The feed for arm64 is in the same directory. Its files have `-arm64` before the version.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read as _};
use std::num::NonZeroUsize;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::omahad::publish::{ABOUT, About, Build, PublishError, Unpatched, map};
use crate::omahad::store::stem;
use crate::wire::feed::{self, BadFeed, Entry, Feed, File};
use crate::wire::kernel_name::is_version;
use crate::wire::payload::key::{SigningKey, TrustedKeys};
use crate::wire::rollout::is_older;
use base::board::Board;
use base::clock::Timestamp;
use base::disk::{Files, remove_if_present};
use base::durable_file::{self, Attributes, PendingFile, WriteError};
use base::exit::Hint;
use base::file_lock::FileLock;
use base::sha256::Sha256;

/// File with the public key.
const KEY: &str = "update-key.pub.pem";
/// Ending of a payload.
const PAYLOAD: &str = ".update";
/// Value of a floor that removes it.
const NO_FLOOR: &str = "none";
/// Name under which a change of the commit is listed among the packages, and the digits that are shown of one.
const OWN_PACKAGE: &str = "corebox";
const COMMIT_DIGITS: usize = 8;

/// The client for macOS. It is the same program in the feed of each board, and so has one name.
const MACOS: &str = "corebox-macos";

/// Files of a build that get a signature beside them, if it has them. `*` stands for the version.
const SIGNED: [&str; 13] = [
    "corebox",
    MACOS,
    "corebox_*_amd64.deb",
    "corebox_*_arm64.deb",
    "corebox.img.zst",
    "corebox.iso",
    "corebox.qcow2",
    "corebox.vhd",
    "corebox.vmdk",
    "corebox-gce.tar.gz",
    "corebox-pxe.initrd",
    "kexec.tar",
    "vmlinuz",
];
/// Its other files that are published.
const UNSIGNED: [&str; 5] = ["cmdline", "components.tsv", "copyright.txt", ABOUT, "packages.lock"];

/// List of the published files, for people with `sha256sum`.
const SUMS: &str = "SHA256SUMS";

/// Error for the directory of a feed.
#[derive(Debug, thiserror::Error)]
pub enum FeedDirectoryError {
    #[error(transparent)]
    Publish(#[from] PublishError),
    #[error("cannot use `{}`", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("cannot continue `{}`", path.display())]
    Bad { path: PathBuf, source: BadFeed },
    #[error("`{}` has no feed", .0.display())]
    Missing(PathBuf),
    #[error("the directory has `{0}`, but no feed; restore that, or remove the payloads")]
    Lost(String),
    #[error("another command is writing the feed")]
    Busy,
    #[error("the feed does not offer version {0}")]
    Unknown(String),
    #[error("version {version} is not newer than {latest}, so no machine would install it")]
    NotNewer { version: String, latest: String },
    #[error("the image of {0} does not trust this key, so its machines could not read the feed")]
    Untrusted(String),
    #[error(
        "version {floor} is the floor of {version}, which older machines could then never reach"
    )]
    Floor { floor: String, version: String },
    #[error("the last floor, {0}, is withdrawn")]
    WithdrawnFloor(String),
}

impl Hint for FeedDirectoryError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Publish(error) => error.hint(),
            Self::Bad { source: BadFeed::Signature, .. } => Some(
                "after a change of the key, name the old public one, as in `omahad feed --former-key FILE`"
                    .to_owned(),
            ),
            Self::Untrusted(_) => Some(
                "if each machine has got the key by hand, use `omahad feed --any-key`".to_owned(),
            ),
            Self::Floor { version, .. } => Some(format!("withdraw {version} first")),
            Self::WithdrawnFloor(_) => {
                Some("name another, or give `omahad publish --floor none`".to_owned())
            }
            Self::Missing(_) => Some("`omahad publish --feed DIR` begins one".to_owned()),
            Self::Io { .. } | Self::Write(_) | Self::Bad { .. } | Self::Lost(_) | Self::Busy | Self::Unknown(_) | Self::NotNewer { .. } => None,
        }
    }
}

type Result<T> = std::result::Result<T, FeedDirectoryError>;

fn failed(path: &Path) -> impl Fn(io::Error) -> FeedDirectoryError {
    move |source| FeedDirectoryError::Io { path: path.to_owned(), source }
}

/// Reads the feed of a board in a directory, even an expired one. Returns `None` if there is none.
///
/// It is verified, since its next signature would vouch for all that somebody has added to it.
pub fn read(folder: &Path, board: Board, keys: &TrustedKeys) -> Result<Option<Feed>> {
    let (path, mut bytes) = (folder.join(board.file(feed::NAME)), Vec::new());
    match fs::File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.and_then(|it| it.take(feed::BYTES_MAX as u64).read_to_end(&mut bytes)),
    }
    .map_err(failed(&path))?;
    let feed = Feed::verify(&bytes, keys).and_then(|feed| feed.check_board(board).map(|()| feed));
    feed.map(Some).map_err(|source| FeedDirectoryError::Bad { path, source })
}

/// Returns the boards that have a feed in a directory.
pub fn boards_in(folder: &Path) -> Vec<Board> {
    Board::ALL.into_iter().filter(|board| folder.join(board.file(feed::NAME)).exists()).collect()
}

/// Keeps other commands out of the directory of some feeds.
pub fn lock(folder: &Path) -> Result<FileLock> {
    let lock = fs::File::open(folder).and_then(FileLock::try_exclusive);
    lock.map_err(failed(folder))?.ok_or(FeedDirectoryError::Busy)
}

/// Feed that is being changed. Nobody sees a change before [`Self::sign`].
#[derive(Debug)]
pub struct FeedDirectory<'a> {
    folder: &'a Path,
    pub board: Board,
    key: &'a SigningKey,
    /// `true` if the images need not trust the key.
    takes_any_key: bool,
    pub feed: Feed,
    /// Names of the files that the feed had.
    before: BTreeSet<String>,
}

impl<'a> FeedDirectory<'a> {
    /// Opens the feed of a board, which one of `keys` has signed. A missing one has no versions. The caller has the
    /// [`lock`].
    pub fn open(
        (folder, board): (&'a Path, Board),
        key: &'a SigningKey,
        keys: &TrustedKeys,
        takes_any_key: bool,
    ) -> Result<Self> {
        let empty = || Feed { board: board.coreos_name(), ..Feed::default() };
        let feed = read(folder, board, keys)?.unwrap_or_else(empty);
        let before = feed.files().map(|file| file.url.clone()).collect();

        let directory = Self { folder, board, key, takes_any_key, feed, before };
        let latest = directory.feed.offered().next();
        latest.map_or(Ok(()), |entry| directory.check_trust(&entry.version, &entry.keys))?;
        Ok(directory)
    }

    /// Refuses a key that is not among the `keys` of a version's image.
    fn check_trust(&self, version: &str, keys: &str) -> Result<()> {
        let own = self.key.public_pem();
        let has_line = |line: &str| keys.lines().any(|other| other.trim() == line);
        if self.takes_any_key || keys.is_empty() || own.lines().all(has_line) {
            return Ok(());
        }
        Err(FeedDirectoryError::Untrusted(version.to_owned()))
    }

    /// Offers a version no longer. A repetition changes nothing.
    pub fn withdraw(&mut self, version: &str) -> Result<()> {
        if let Some(later) = self.feed.offered().find(|entry| entry.floor == version) {
            let (floor, version) = (version.to_owned(), later.version.clone());
            return Err(FeedDirectoryError::Floor { floor, version });
        }
        let entry = self.feed.versions.iter_mut().find(|entry| entry.version == version);
        entry.ok_or_else(|| FeedDirectoryError::Unknown(version.to_owned()))?.withdrawn = true;
        Ok(())
    }

    /// Adds the build in a directory, which is for its board. Returns the older versions that get no patch.
    pub fn add(&mut self, build: &Path, level: i32, floor: Option<&str>) -> Result<Unpatched> {
        let build = Build::open(&Files, build)?;
        let About { version, packages_date, commit, keys, packages, .. } = &build.about;
        let name = format!("{}{PAYLOAD}", stem(version, self.board));
        let floor = self.floor(floor)?;
        self.check_trust(version, keys)?;
        if !floor.is_empty() && !is_older(&floor, version) {
            return Err(FeedDirectoryError::NotNewer { version: version.clone(), latest: floor });
        }

        let (latest, own) =
            (self.feed.versions.first().cloned(), (version.clone(), self.folder.join(&name)));
        match &latest {
            None => self.check_unused(&name)?,
            Some(latest) if latest.version == *version && !latest.withdrawn => {
                build.check_same(&own)?;
                self.feed.versions[0].floor = floor;
                return Ok(Unpatched::new());
            }
            Some(latest) if !is_older(&latest.version, version) => {
                let (version, latest) = (version.clone(), latest.version.clone());
                return Err(FeedDirectoryError::NotNewer { version, latest });
            }
            Some(_) => {}
        }

        // The feed may be from a backup, and machines may run this version.
        if own.1.exists() {
            build.check_same(&own)?;
        }

        let older = self.feed.versions.iter();
        let older = older.map(|old| (old.version.clone(), self.folder.join(&old.payload.url)));
        let (payload, without_patch) = build
            .pack(older, level, |packer| self.write(&name, |out| packer.finish(self.key, out)))?;

        let earlier = latest.and_then(|latest| self.about(&latest));
        let entry = Entry {
            version: version.clone(),
            floor,
            withdrawn: false,
            commit: commit.clone(),
            inputs: feed::inputs(commit, packages, keys),
            keys: keys.clone(),
            packages_date: packages_date.clone(),
            previous: earlier.as_ref().map_or_default(|it| it.version.clone()),
            changes: earlier.map_or_default(|it| {
                feed::changes_between(&components(&it), &components(&build.about))
            }),
            payload: payload?,
            files: self.copy_files(&build)?,
        };
        self.feed.versions.insert(0, entry);
        Ok(without_patch)
    }

    /// Returns a version that is offered, for a change.
    pub fn offered(&mut self, version: &str) -> Result<&mut Entry> {
        let mut all = self.feed.versions.iter_mut();
        all.find(|entry| entry.version == version && !entry.withdrawn)
            .ok_or_else(|| FeedDirectoryError::Unknown(version.to_owned()))
    }

    /// Renews and writes the feed, with the latest `keep` versions. Then it removes the files that the feed no longer
    /// has, and returns their names.
    pub fn sign(&mut self, keep: Option<NonZeroUsize>, now: Timestamp) -> Result<Vec<String>> {
        if self.feed.versions.is_empty() {
            return Err(FeedDirectoryError::Missing(self.folder.to_owned()));
        }
        self.feed.prune(keep.map_or(usize::MAX, NonZeroUsize::get));
        self.feed.renew(now);
        let own = self.board.file(feed::NAME);
        for (name, text) in [(KEY, self.key.public_pem()), (&own, self.feed.sign(self.key))] {
            durable_file::replace(&self.folder.join(name), text.as_bytes(), Attributes::default())?;
        }

        let after: BTreeSet<_> = self.feed.files().map(|file| file.url.clone()).collect();
        let obsolete: Vec<_> = self.before.difference(&after).cloned().collect();
        for path in obsolete.iter().map(|name| self.folder.join(name)) {
            remove_if_present(&Files, &path).map_err(failed(&path))?;
        }
        Ok(obsolete)
    }

    /// Returns the floor of a new version: the given one, or else that of the latest.
    fn floor(&mut self, given: Option<&str>) -> Result<String> {
        let last = self.feed.versions.first().map_or_default(|entry| entry.floor.clone());
        match given {
            None if last.is_empty() || self.offered(&last).is_ok() => Ok(last),
            None => Err(FeedDirectoryError::WithdrawnFloor(last)),
            Some(NO_FLOOR) => Ok(String::new()),
            Some(version) => Ok(self.offered(version)?.version.clone()),
        }
    }

    /// Refuses to begin a feed among the payloads of a lost one, whose versions machines may run.
    fn check_unused(&self, own: &str) -> Result<()> {
        let files = fs::read_dir(self.folder).map_err(failed(self.folder))?.flatten();
        let mut names = files.map(|file| file.file_name().to_string_lossy().into_owned());
        let other =
            names.find(|name| version_of_payload(name, self.board).is_some() && name != own);
        other.map_or(Ok(()), |name| Err(FeedDirectoryError::Lost(name)))
    }

    /// Returns the description of a published build, unless its file is missing or altered.
    fn about(&self, entry: &Entry) -> Option<About> {
        let file = entry.files.get(ABOUT)?;
        let bytes = map(&Files, self.folder.join(&file.url)).ok()?;
        (file.digest()?.0 == Sha256::digest(&*bytes))
            .then(|| serde_json::from_slice(&bytes).ok())?
    }

    fn copy_files(&self, build: &Build<'_>) -> Result<BTreeMap<String, File>> {
        let (version, mut files) = (&build.about.version, BTreeMap::new());
        for pattern in SIGNED.into_iter().chain(UNSIGNED) {
            // Debian writes the `-` of a version as `~`.
            let own = pattern.replace('*', &version.replace('-', "~"));
            let path = build.folder.join(&own);
            let mut source = match fs::File::open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened.map_err(failed(&path))?,
            };

            let name = published_name(pattern, version, self.board);
            let file = self.write(&name, |out| io::copy(&mut source, out).map(drop))?;
            if SIGNED.contains(&pattern) {
                files.extend(self.signature(&file)?.map(|it| (format!("{own}.sig"), it)));
            }
            files.insert(own, file);
        }

        let lines = files.values().map(|File { sha256, url, .. }| format!("{sha256}  {url}\n"));
        let (name, text) = (published_name(SUMS, version, self.board), lines.collect::<String>());
        let sums = self.write(&name, |out| out.write_all(text.as_bytes()))?;
        files.extend(self.signature(&sums)?.map(|it| (format!("{SUMS}.sig"), it)));
        files.insert(SUMS.to_owned(), sums);
        Ok(files)
    }

    /// Writes the signature of a file beside it.
    fn signature(&self, file: &File) -> Result<Option<File>> {
        let line = file.digest().map(|digest| self.key.signature_file(&digest.0));
        let name = format!("{}.sig", file.url);
        line.map(|line| self.write(&name, |out| out.write_all(line.as_bytes()))).transpose()
    }

    /// Writes a file, and describes what the disk then has.
    fn write(
        &self,
        name: &str,
        write: impl FnOnce(&mut dyn io::Write) -> io::Result<()>,
    ) -> Result<File> {
        let (path, mut sum) = (self.folder.join(name), Sha256::default());
        let written = || {
            let pending = PendingFile::create(&self.folder.join(format!(".{name}.new")))?;
            // A web server must be able to read it, whatever the umask is.
            pending.file().set_permissions(fs::Permissions::from_mode(0o644))?;
            write(&mut pending.file())?;
            pending.commit(&path)?;
            io::copy(&mut fs::File::open(&path)?, &mut sum)
        };
        let bytes = written().map_err(failed(&path))?;
        if bytes == 0 {
            return Err(failed(&path)(io::Error::other("it is empty")));
        }
        Ok(File { url: name.to_owned(), bytes, sha256: hex::encode(sum.finalize()) })
    }
}

/// Returns the packages of a build, and its commit as one more.
fn components(about: &About) -> BTreeMap<String, String> {
    let mut all = about.packages.clone();
    all.insert(OWN_PACKAGE.to_owned(), about.commit.chars().take(COMMIT_DIGITS).collect());
    all
}

/// Returns the published name of a file: the version stands for its `*`, or with the board before its ending.
fn published_name(pattern: &str, version: &str, board: Board) -> String {
    if pattern.contains('*') {
        return pattern.replace('*', version);
    }
    let (stem, ending) = pattern.split_at(pattern.find('.').unwrap_or(pattern.len()));
    let stem = if stem == MACOS { stem.to_owned() } else { board.file(stem) };
    format!("{stem}-{version}{ending}")
}

/// Returns the version in the name of a payload for a board.
pub fn version_of_payload(name: &str, board: Board) -> Option<&str> {
    name.strip_circumfix(&stem("", board), PAYLOAD).filter(|version| is_version(version))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::{Value, json};

    use super::*;
    use crate::omahad::publish::board_of;
    use crate::omahad::publish::tests::write_build;
    use crate::wire::payload::key::tests::pair;

    struct Publisher {
        build: tempfile::TempDir,
        folder: tempfile::TempDir,
    }

    impl Publisher {
        fn new() -> Self {
            let [build, folder] = [(); 2].map(|()| tempfile::tempdir().unwrap());
            fs::write(build.path().join("corebox.img.zst"), "image").unwrap();
            Self { build, folder }
        }

        fn publish(&self, about: Value, floor: Option<&str>) -> Result<Feed> {
            write_build(self.build.path(), about);
            let ((key, keys), board) = (pair(1), board_of(&Files, self.build.path())?);
            let mut directory =
                FeedDirectory::open((self.folder.path(), board), &key, &keys, false)?;
            assert!(directory.add(self.build.path(), 1, floor)?.is_empty());
            directory.sign(NonZeroUsize::new(3), Timestamp::from_secs(1000))?;
            Ok(read(self.folder.path(), board, &keys)?.unwrap())
        }

        fn names(&self) -> BTreeSet<String> {
            let files = fs::read_dir(self.folder.path()).unwrap();
            files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect()
        }
    }

    #[test]
    fn directory_has_the_files_of_its_feed_and_no_others() {
        let publisher = Publisher::new();
        let mut feed = Feed::default();
        for patch in 0..6 {
            let about = json!({"version": format!("1.0.{patch}"), "packages": {"a": patch.to_string(), "b": "1"}});
            feed = publisher.publish(about, (patch == 2).then_some("1.0.1")).unwrap();
            let named = feed.files().map(|file| &*file.url).chain([KEY, feed::NAME]);
            assert_eq!(publisher.names(), named.map(str::to_owned).collect());
        }

        let kept: Vec<_> = feed.versions.iter().map(|it| (&*it.version, it.files.len())).collect();
        assert_eq!(kept, [("1.0.5", 5), ("1.0.4", 5), ("1.0.3", 0), ("1.0.1", 0)]);
        assert_eq!(feed.versions[0].files["corebox.img.zst"].url, "corebox-1.0.5.img.zst");
        assert_eq!(
            json!(feed.versions[0].changes),
            json!([{"package": "a", "from": "4", "to": "5"}])
        );
    }

    #[test]
    fn slips_of_a_publisher_change_nothing() {
        let publisher = Publisher::new();
        let first = publisher.publish(json!({"version": "2.0.0"}), None).unwrap();
        let again = publisher.publish(json!({"version": "2.0.0"}), None).unwrap();
        assert_eq!((again.serial, again.versions), (first.serial + 1, first.versions));
        let (names, path) = (publisher.names(), publisher.folder.path().join(feed::NAME));
        let refused = |about, floor, words: &str| {
            let why = base::exit::chain(&publisher.publish(about, floor).unwrap_err());
            assert!(why.contains(words), "{words}: {why}");
        };

        refused(json!({"version": "2.0.0", "commit": "other"}), None, "with another system");
        refused(json!({"version": "1.0.0"}), None, "is not newer");
        refused(json!({"version": "3.0.0"}), Some("2.0"), "does not offer version 2.0");
        refused(
            json!({"version": "3.0.0", "keys": pair(2).0.public_pem()}),
            None,
            "does not trust",
        );
        fs::write(&path, fs::read_to_string(&path).unwrap().replace(".update", ".other")).unwrap();
        refused(json!({"version": "3.0.0"}), None, "is altered");
        assert_eq!(publisher.names(), names);

        fs::remove_file(&path).unwrap();
        refused(json!({"version": "3.0.0"}), None, "but no feed");
    }

    #[test]
    fn no_change_of_a_feed_strands_its_machines() {
        let publisher = Publisher::new();
        let (folder, (key, keys)) = (publisher.folder.path(), pair(1));
        let publish = |version: &str, floor| {
            let about = json!({"version": version, "keys": key.public_pem()});
            publisher.publish(about, floor).map(|feed| feed.versions[0].floor.clone())
        };
        let withdraw = |version| {
            let mut directory = FeedDirectory::open((folder, Board::Amd64), &key, &keys, false)?;
            directory.withdraw(version)?;
            directory.sign(None, Timestamp::from_secs(1000))
        };
        publish("1.0.0", None).unwrap();
        let backup = fs::read(folder.join(feed::NAME)).unwrap();
        let other = pair(2).0;
        let [refused, forced] = [false, true]
            .map(|any| FeedDirectory::open((folder, Board::Amd64), &other, &keys, any).map(drop));
        assert_matches!((refused, forced), (Err(FeedDirectoryError::Untrusted(_)), Ok(())));

        publish("2.0.0", Some("1.0.0")).unwrap();
        assert_matches!(withdraw("1.0.0"), Err(FeedDirectoryError::Floor { .. }));
        withdraw("2.0.0").unwrap();
        assert_eq!(publish("3.0.0", None).unwrap(), "1.0.0");
        withdraw("3.0.0").and(withdraw("1.0.0")).unwrap();
        assert_matches!(publish("4.0.0", None), Err(FeedDirectoryError::WithdrawnFloor(_)));

        fs::write(folder.join(feed::NAME), backup).unwrap();
        let second = publisher.publish(json!({"version": "2.0.0"}), None);
        assert_matches!(second, Err(FeedDirectoryError::Publish(PublishError::Taken(_))));
    }

    #[test]
    fn boards_share_a_directory_and_no_file() {
        let publisher = Publisher::new();
        let [plain, other] = ["amd64", "arm64"].map(|board| {
            publisher.publish(json!({"version": "1.0.0", "board": board}), None).unwrap()
        });
        assert!(plain.files().all(|one| other.files().all(|it| it.url != one.url)));
        assert_eq!(other.versions[0].payload.url, "corebox-arm64-1.0.0.update");

        let folder = publisher.folder.path();
        let sums = fs::read_to_string(folder.join("SHA256SUMS-arm64-1.0.0")).unwrap();
        let line =
            format!("{}  corebox-arm64-1.0.0.img.zst\n", hex::encode(Sha256::digest("image")));
        assert!(sums.contains(&line), "{sums}");

        fs::copy(folder.join("stable.json"), folder.join("stable-arm64.json")).unwrap();
        let refused = read(folder, Board::Arm64, &pair(1).1);
        assert_matches!(
            refused,
            Err(FeedDirectoryError::Bad { source: BadFeed::Board { .. }, .. })
        );
    }
}
