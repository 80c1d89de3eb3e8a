//! Builder of the program's Debian package: `corebox_VERSION_BOARD.deb`.
//!
//! ```text
//! corebox ─ applets, man pages, completions ─┐
//! rootfs/ ─ units of etcd and fleet ─────────┼─ dpkg-deb ─ corebox_VERSION_BOARD.deb
//! debian/ ─ drop-ins, control, scripts ──────┘
//! ```

use std::path::{Path, PathBuf};

use base::board::Board;

use crate::files::{self, FileError};
use crate::filesystems::Compression;
use crate::progress::Progress;
use crate::tools::{self, ToolError};
use crate::{SOURCES, program, usr};

const CONTROL: &str = include_str!("../debian/control");

/// Units of the image that also work on a plain Debian.
const UNITS: &[&str] = &[
    "confd.service",
    "corebox.slice",
    "etcd.service",
    "etcd2.service",
    "fleet-data.service",
    "fleet.service",
    "fleet.socket",
    "omahad.service",
    "vulcand.service",
];

/// Directory of units, in the image and in the package.
const UNIT_FOLDER: &str = "usr/lib/systemd/system";

/// Files that `apt` does not replace once an administrator has changed them.
const CONFFILES: &str = "/etc/default/corebox\n";

/// Error while the package is built.
#[derive(Debug, thiserror::Error)]
pub enum PackageError {
    /// The program is unsuitable.
    #[error(transparent)]
    Program(#[from] program::ProgramError),
    #[error("cannot assemble the package")]
    File(#[from] FileError),
    /// A program of the build machine failed.
    #[error("cannot assemble the package")]
    Tool(#[from] ToolError),
    /// The program with its links.
    #[error(transparent)]
    Usr(#[from] usr::UsrError),
}

/// Builds the package of a program in `out`, replaces older ones, and returns its path.
pub fn build(
    corebox: &Path,
    version: &str,
    out: &Path,
    compression: Compression,
    progress: &Progress,
) -> Result<PathBuf, PackageError> {
    let board = program::check_static(corebox)?;
    let version = debian_version(version);
    let package = out.join(format!("corebox_{version}_{board}.deb"));
    let root = out.join("package");
    files::remove(&root)?;
    files::folder(out)?;
    for name in files::names(out)?.iter().filter(|name| has_extension(name, "deb")) {
        files::remove(&out.join(name))?;
    }
    progress.step(
        "package: corebox, its pages and units joined by dpkg-deb",
        || -> Result<(), PackageError> {
            assemble(corebox, board, &root)?;
            describe(&version, board, &root)?;
            let method = match compression {
                Compression::Small => "-Zxz",
                Compression::Fast => "-Znone",
            };
            // `tools` sets SOURCE_DATE_EPOCH, which limits the times of all files.
            let words = ["--root-owner-group", method, "--build"].map(PathBuf::from);
            tools::run("dpkg-deb", words.iter().chain([&root, &package]))?;
            files::remove(&root)?;
            Ok(())
        },
    )?;
    progress.say(&format!("{} is ready", package.display()));
    Ok(package)
}

/// Converts a version to Debian's format, in which a development build is older than its release.
fn debian_version(version: &str) -> String {
    version.replace('-', "~")
}

/// Collects the files that the package installs.
fn assemble(corebox: &Path, board: Board, root: &Path) -> Result<(), PackageError> {
    let sources = Path::new(SOURCES);
    files::overlay(&sources.join("debian/rootfs"), root)?;
    for unit in UNITS {
        let path = Path::new(UNIT_FOLDER).join(unit);
        files::copy(&sources.join("rootfs").join(&path), &root.join(&path), 0o644)?;
    }
    usr::add_program((corebox, board), &root.join("usr/bin"))?;
    let changes = root.join("usr/share/doc/corebox/changelog");
    files::copy(&sources.join("../CHANGELOG.md"), &changes, 0o644)?;
    let mut pages = vec![changes];
    let program = root.join("usr/bin/corebox").display().to_string();
    let manual = root.join("usr/share/man/man1");
    tools::run(&program, ["--manual".as_ref(), manual.as_path()])?;
    pages.extend(files::names(&manual)?.iter().map(|name| manual.join(name)));
    tools::run("gzip", [PathBuf::from("-9n")].iter().chain(&pages))?;
    let completions = root.join("completions");
    tools::run(&program, ["--completions".as_ref(), completions.as_path()])?;
    for name in files::names(&completions)? {
        files::copy(&completions.join(&name), &root.join(completion_path(&name)), 0o644)?;
    }
    files::remove(&completions)?;
    // Debian's podman-toolbox has these files. `corebox toolbox` still works.
    let of_shells = ["toolbox.bash", "toolbox.fish", "_toolbox"].map(completion_path);
    for path in of_shells
        .iter()
        .map(String::as_str)
        .chain(["usr/bin/toolbox", "usr/share/man/man1/toolbox.1.gz"])
    {
        files::remove(&root.join(path))?;
    }
    Ok(())
}

fn has_extension(name: &str, extension: &str) -> bool {
    Path::new(name).extension().is_some_and(|found| found == extension)
}

/// Returns the path at which a shell finds a file of completions.
fn completion_path(name: &str) -> String {
    if let Some(command) = name.strip_suffix(".bash") {
        format!("usr/share/bash-completion/completions/{command}")
    } else if has_extension(name, "fish") {
        format!("usr/share/fish/vendor_completions.d/{name}")
    } else {
        format!("usr/share/zsh/vendor-completions/{name}")
    }
}

/// Adds the control files of the package.
fn describe(version: &str, board: Board, root: &Path) -> Result<(), PackageError> {
    // The permissions must not depend on the umask of the build.
    tools::run("chmod", ["-R".as_ref(), "u=rwX,go=rX".as_ref(), root.as_os_str()])?;
    let sizes = tools::run("du", ["-sk".as_ref(), root.as_os_str()])?;
    let kibibytes = sizes.split_ascii_whitespace().next().unwrap_or_default();
    let control = CONTROL
        .replace("BOARD", board.name())
        .replace("VERSION", version)
        .replace("KIBIBYTES", kibibytes);
    let folder = root.join("DEBIAN");
    files::write(&folder.join("control"), control)?;
    files::write(&folder.join("conffiles"), CONFFILES)?;
    let scripts = Path::new(SOURCES).join("debian/scripts");
    for name in files::names(&scripts)? {
        files::copy(&scripts.join(&name), &folder.join(&name), 0o755)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn development_build_is_older_than_its_release() {
        assert_eq!(debian_version("0.2.0-dev.17"), "0.2.0~dev.17");
        assert_eq!(debian_version("0.2.0"), "0.2.0");
    }

    #[test]
    fn completions_are_installed_for_each_shell() {
        for (name, path) in [
            ("etcd.bash", "usr/share/bash-completion/completions/etcd"),
            ("_etcd", "usr/share/zsh/vendor-completions/_etcd"),
            ("etcd.fish", "usr/share/fish/vendor_completions.d/etcd.fish"),
        ] {
            assert_eq!(completion_path(name), path);
        }
    }
}
