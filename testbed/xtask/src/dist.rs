//! The files for distribution: the tested program, its Debian package and the image.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::board::Board;
use crate::build::{self, Build, UPDATE_KEY};
use crate::formats::{self, Format};
use crate::run::{Failure, Invocation, root, say, split_flags};
use crate::{macos, nextest};

/// Platforms that get files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Platforms {
    /// Without any, it is that of this computer.
    pub(crate) boards: BTreeSet<Board>,
    pub(crate) has_macos: bool,
}

impl Platforms {
    pub(crate) fn boards(&self) -> Vec<Board> {
        if self.boards.is_empty() {
            vec![Board::OWN]
        } else {
            self.boards.iter().copied().collect()
        }
    }
}

/// Flags of `cargo xtask dist`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Dist {
    /// Value of `--packages` for the image builder, instead of those that the archive serves now.
    packages: Option<&'static str>,
    /// Version and key. Without them the result is for development.
    release: Option<(String, PathBuf)>,
    /// Further public keys for the image.
    trust: Vec<PathBuf>,
    /// Formats of the disk. Without any, it is qcow2.
    formats: Vec<Format>,
    platforms: Platforms,
}

impl Dist {
    pub(crate) fn parse(words: &[&str]) -> Result<Self, Failure> {
        let (mut dist, mut version, mut key) = (Self::default(), None, None);
        let mut words = split_flags(words);
        while let Some(flag) = words.next() {
            let mut value =
                || words.next().ok_or_else(|| Failure::Usage(format!("`{flag}` needs a value")));
            match flag {
                "--locked" => dist.packages = Some("locked"),
                "--boards" => dist.platforms.boards.extend(Board::parse(value()?)?),
                "--macos" => dist.platforms.has_macos = true,
                "--version" => version = Some(value()?.to_owned()),
                "--key" => key = Some(lasting(value()?)?),
                "--trust" => dist.trust.push(existing(value()?)?),
                "--format" => dist.formats.extend(Format::parse(value()?)?),
                _ => return Err(Failure::Usage(format!("unexpected `{flag}`"))),
            }
        }
        if version.is_some() != key.is_some() {
            return Err(Failure::Usage("a release needs both `--version` and `--key`".to_owned()));
        }
        Ok(Self { release: version.zip(key), ..dist })
    }

    /// Returns the flags for a development version in every format.
    pub(crate) fn in_all_formats() -> Self {
        Self { formats: Format::all(), ..Self::default() }
    }

    /// Returns the flags for a version of a feed, with the packages that were just fetched for its plan.
    pub(crate) fn of_plan(
        version: &str,
        key: &Path,
        trust: &[PathBuf],
        formats: &[Format],
        platforms: Platforms,
    ) -> Self {
        let release = Some((version.to_owned(), key.to_owned()));
        Self {
            packages: Some("kept"),
            release,
            trust: trust.to_vec(),
            formats: formats.to_vec(),
            platforms,
        }
    }

    /// Writes the files to [`Build::dist_folder`]. With [`Build::Dev`] the steps are the same, but take the programs
    /// and packages of the other suites, and compress fast.
    pub(crate) fn build(&self, build: Build) -> Result<(), Failure> {
        let boards = self.platforms.boards();
        for board in boards.iter().copied() {
            match build {
                Build::Dev => build::programs_for(board, &["corebox", "corebox-init"])?,
                Build::Release => build::released_for(board)?,
            }
        }
        let mut client = self.platforms.has_macos.then(|| macos::build(build)).transpose()?;
        build::programs(&["os-image"])?;

        // Files with the version in their names would stay.
        std::fs::remove_dir_all(build.dist_folder()).ok();
        for board in boards {
            self.write((build, board), client.take())?;
        }

        if self.release.is_none() {
            say(&format!(
                "It is for development only: `cargo clean` deletes its key, {UPDATE_KEY}. See docs/operate/release.md."
            ));
        }
        Ok(())
    }

    /// Writes the files of one board, and tests its program. `client` is that for macOS.
    fn write(
        &self,
        (build, board): (Build, Board),
        client: Option<PathBuf>,
    ) -> Result<(), Failure> {
        let out = board.directory(&build.dist_folder());
        let key =
            self.release.as_ref().map_or_else(|| root().join(UPDATE_KEY), |(_, key)| key.clone());
        let version = || self.release.iter().flat_map(|(version, _)| ["--os-version", version]);
        let trust = self.trust.iter().flat_map(|file| ["--trust".as_ref(), file.as_path()]);
        let packages = match build {
            Build::Dev => "kept",
            Build::Release => self.packages.unwrap_or("served"),
        };

        let image = build::image_of((build, board), "production", &out, &key);
        let image = image.args(["--live", "--packages", packages]).args(version()).args(trust);
        board.emulated(image)?.run()?;
        board.emulated(build::package_of((build, board), &out).args(version()))?.run()?;

        let program = out.join("corebox");
        let client = client.map(|built| (built, out.join("corebox-macos")));
        for (built, place) in
            client.into_iter().chain([(build.program_for(board, "corebox"), program.clone())])
        {
            std::fs::copy(built, &place).map_err(formats::failed(&place))?;
        }
        list_crates(&out.join("components.tsv"), board)?;
        formats::write(&self.formats, &out, build)?;

        formats::list_sums(&out)?;
        if is_private(&key) {
            formats::sign(&out, board, &key)?;
        } else {
            say("the key is a public one, so no file is signed");
        }

        say("the suite `cli` runs on the program");
        board
            .emulated(nextest::command("run", "--test cli").env("COREBOX_BIN", &program))?
            .run()?;
        let bytes = std::fs::metadata(&program).map_or(0, |file| file.len());
        say(&format!("{} is ready; corebox has {} KiB", out.display(), bytes >> 10));
        Ok(())
    }
}

/// Adds the crates of both programs to the image's list of packages. Macros and build scripts are not in them.
fn list_crates(list: &Path, board: Board) -> Result<(), Failure> {
    let tree = "tree --locked -p corebox -p init --edges normal,no-proc-macro --prefix none --format {p}|{l}";
    let tree = Invocation::cargo(tree).args(["--target", &board.target()]).text()?;
    let rows = tree.lines().filter_map(|line| {
        let (package, license) = line.trim_end_matches(" (*)").split_once('|')?;
        let mut words = package.split(' ');
        Some(format!("crate\t{}\t{}\t{license}\n", words.next()?, words.next()?.strip_prefix('v')?))
    });
    let rows: String = rows.collect::<BTreeSet<_>>().into_iter().collect();
    let written =
        std::fs::read_to_string(list).and_then(|packages| std::fs::write(list, packages + &rows));
    written.map_err(|error| Failure::Start(format!("write {}", list.display()), error))
}

pub(crate) fn is_private(key: &Path) -> bool {
    std::fs::read_to_string(key).is_ok_and(|text| text.contains("PRIVATE KEY"))
}

pub(crate) fn existing(path: &str) -> Result<PathBuf, Failure> {
    let missing = |error| {
        Failure::Usage(format!("cannot use the key `{path}`: {error}; `omahad key` makes one"))
    };
    std::fs::canonicalize(path).map_err(missing)
}

/// Returns the path of a key that `cargo clean` does not delete.
pub(crate) fn lasting(path: &str) -> Result<PathBuf, Failure> {
    let key = existing(path)?;
    if std::fs::canonicalize(root().join("target")).is_ok_and(|target| key.starts_with(target)) {
        return Err(Failure::Usage(format!(
            "`cargo clean` would delete the key `{path}`; move it out of target/"
        )));
    }
    Ok(key)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn release_needs_a_version_and_a_lasting_key() {
        let [lasting, built] =
            ["Cargo.toml", "target"].map(|name| root().join(name).display().to_string());
        assert!(Dist::parse(&["--version=1.0.0", "--key", &lasting]).unwrap().release.is_some());
        assert_eq!(Dist::parse(&[]).unwrap(), Dist::default());
        for key in [&["--key", &built][..], &["--key", "/nonexistent"], &["--key"], &[]] {
            assert_matches!(
                Dist::parse(&[&["--version", "1.0.0"], key].concat()),
                Err(Failure::Usage(_)),
                "{key:?}"
            );
        }
    }
}
