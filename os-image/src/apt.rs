//! Debian packages beyond those of the tree, fetched and unpacked without their scripts.

use std::path::{Path, PathBuf};

use base::board::Board;
use base::sha256::Sha256;

use crate::SOURCES;
use crate::files::{self, FileError};
use crate::list::lines;
use crate::lock::Locked;
use crate::tools::{self, ToolError};

/// File that replaces apt's config of the build machine. `mmdebstrap` ignores that config by itself.
const CONFIG: &str = "apt.conf";

/// Error while packages are fetched.
#[derive(Debug, thiserror::Error)]
pub enum AptError {
    #[error("cannot fetch further packages")]
    File(#[from] FileError),
    #[error("cannot fetch further packages")]
    Tool(#[from] ToolError),
}

/// Unpacks the packages of a list into `root`, with those that they need and the tree lacks. `sources` is a
/// file with the package sources. Returns the packages.
pub(crate) fn unpack(
    (list, board): (&str, Board),
    tree: &Path,
    sources: &Path,
    root: &Path,
) -> Result<Vec<(String, Locked)>, AptError> {
    let apt = root.with_extension("apt");
    files::folder(root)?;
    let mut locked = Vec::new();
    for package in fetch((list, board), tree, sources, &apt)? {
        tools::run("dpkg-deb", [Path::new("-x"), &package, root])?;
        locked.push(describe(&package)?);
    }
    files::remove(&apt)?;
    Ok(locked)
}

fn describe(package: &Path) -> Result<(String, Locked), AptError> {
    let field = |name: &str| {
        let value = tools::run("dpkg-deb", [Path::new("--field"), package, Path::new(name)]);
        value.map(|value| value.trim().to_owned())
    };
    let sha256 = hex::encode(Sha256::digest(files::read(package)?));
    Ok((field("Package")?, Locked { version: field("Version")?, sha256 }))
}

/// Fetches the packages that the tree lacks, and returns their paths.
fn fetch(
    (list, board): (&str, Board),
    tree: &Path,
    sources: &Path,
    apt: &Path,
) -> Result<Vec<PathBuf>, AptError> {
    for folder in ["lists/partial", "cache/archives/partial"] {
        files::folder(&apt.join(folder))?;
    }

    let options = [
        ("Dir::State", apt.to_owned()),
        ("Dir::State::status", tree.join("var/lib/dpkg/status")),
        ("Dir::Cache", apt.join("cache")),
        ("Dir::Etc::sourcelist", sources.to_owned()),
    ];
    let options = options.map(|(name, path)| format!("--option={name}={}", path.display()));
    let boards = ["Architecture", "Architectures"].map(|it| format!("--option=APT::{it}={board}"));
    let config = Path::new(SOURCES).join(CONFIG);
    let run = |words: &[&str]| {
        let words = options.iter().chain(&boards).map(String::as_str).chain(words.iter().copied());
        tools::run_with("apt-get", words, &[("APT_CONFIG", &config)])
    };
    run(&["-q", "update"])?;
    run(&[&["-q", "-y", "--download-only", "install"], &lines(list, board)[..]].concat())?;

    let archives = apt.join("cache/archives");
    let names = files::names(&archives)?;
    let packages = names
        .iter()
        .filter(|name| Path::new(name).extension().is_some_and(|extension| extension == "deb"));
    Ok(packages.map(|name| archives.join(name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Script that makes an archive with one package in the directory `$0`, and the config of a host with another release.
    const ARCHIVE: &str = r#"
cd "$0"; mkdir -p one/DEBIAN one/usr tree/var/lib/dpkg host/apt.conf.d; touch one/usr/file tree/var/lib/dpkg/status
printf '%s\n' 'Package: one' 'Version: 1' 'Architecture: arm64' 'Maintainer: lab' 'Description: one' > one/DEBIAN/control
chmod -R go=rX one; dpkg-deb --build one
printf 'Filename: one.deb\nSize: %s\nSHA256: %.64s\n' $(wc -c < one.deb) "$(sha256sum one.deb)" | cat one/DEBIAN/control - > Packages
echo "deb [trusted=yes] copy:$PWD ./" > sources.list
echo 'APT::Default-Release "jammy";' > host/apt.conf
echo 'APT::Update::Pre-Invoke { "false"; };' > host/apt.conf.d/hook
"#;
    /// Variable with that directory, for the second process of the test.
    const PLACE: &str = "COREBOX_ARCHIVE";

    #[test]
    fn config_of_the_host_has_no_effect() {
        if let Some(place) = std::env::var_os(PLACE).map(PathBuf::from) {
            let [tree, sources, root] = ["tree", "sources.list", "root"].map(|it| place.join(it));
            unpack(("one", Board::Arm64), &tree, &sources, &root).unwrap();
            return;
        }
        let place = tempfile::tempdir().unwrap();
        tools::run("sh", [Path::new("-euc"), Path::new(ARCHIVE), place.path()]).unwrap();

        // The test runs again, with that config in `/etc`.
        let again =
            format!(r#"mount --bind "${PLACE}/host" /etc/apt; exec "$0" config_of_the_host"#);
        let itself = std::env::current_exe().unwrap().display().to_string();
        let words = ["--map-root-user", "--mount", "sh", "-euc", &again, &itself];
        tools::run_with("unshare", words, &[(PLACE, place.path())]).unwrap();
        assert!(place.path().join("root/usr/file").exists());
    }
}
