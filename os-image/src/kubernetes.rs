//! System extension with the programs of Kubernetes, for the section `kubernetes` of a cloud-config.
//!
//! ```text
//! upstream's release, or a directory ─┐
//! Debian's CNI plugins ────────────┴─ usr/ ─ kubernetes-VERSION.raw
//! ```
//! The units are in the image, because systemd does not know those of an extension early in a boot.

use std::path::{Path, PathBuf};

use base::board::Board;
use base::sha256::Sha256;

use crate::apt::{self, AptError};
use crate::files::{self, FileError};
use crate::filesystems::{self, Compression, FilesystemError};
use crate::progress::Progress;
use crate::tools::{self, ToolError};
use crate::tree::Tree;

/// Server of the releases of Kubernetes.
pub const UPSTREAM: &str = "https://dl.k8s.io/release";

const PACKAGES: &str = include_str!("../extensions/kubernetes/packages.list");
const PROGRAMS: [&str; 6] = [
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kube-proxy",
    "kubectl",
    "kubelet",
];
const PLUGINS: [&str; 4] = ["bridge", "host-local", "loopback", "portmap"];
/// Programs that replace those of the image, if the directory has them.
const RUNTIME: [&str; 3] = ["containerd", "containerd-shim-runc-v2", "runc"];

/// First minor version whose kube-proxy has nftables without a feature gate.
const MINOR_MIN: u32 = 31;
/// Last minor version whose kubelet supports containerd 1.
const CONTAINERD_1_MINOR_MAX: u32 = 35;

/// Parameters of a build.
#[derive(Debug)]
pub struct Request {
    /// Version to download. Without one, the directory has all programs.
    pub version: Option<String>,
    /// URL with the layout of [`UPSTREAM`].
    pub mirror: String,
    /// Directory whose programs are used as they are.
    pub from: Option<PathBuf>,
    /// Directory for the result.
    pub out: PathBuf,
}

/// Error of a build.
#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    /// The request cannot be met.
    #[error("{0}")]
    Refused(String),
    /// A file operation failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// A download or a program failed.
    #[error(transparent)]
    Tool(#[from] ToolError),
    /// The plugins cannot be fetched.
    #[error(transparent)]
    Apt(#[from] AptError),
    /// The file system cannot be created.
    #[error(transparent)]
    Filesystem(#[from] FilesystemError),
}

use KubernetesError::Refused;

/// Builds the extension for the image of `tree`. Returns its path and its SHA-256.
pub fn build(
    request: &Request,
    tree: &Tree,
    progress: &Progress,
) -> Result<(PathBuf, String), KubernetesError> {
    let scratch = request.out.join(format!("scratch-{}", std::process::id()));
    let built = build_in(&scratch, request, tree, progress);
    files::remove(&scratch)?;
    let (path, sha256) = built?;
    let name = path.file_name().unwrap_or_default().display();
    files::write(&path.with_extension("raw.sha256"), format!("{sha256}  {name}\n"))?;
    Ok((path, sha256))
}

fn build_in(
    scratch: &Path,
    request: &Request,
    tree: &Tree,
    progress: &Progress,
) -> Result<(PathBuf, String), KubernetesError> {
    let (root, debian) = (scratch.join("root"), scratch.join("debian"));
    let (bin, own) = (root.join("usr/bin"), root.join("usr/lib/kubernetes"));
    progress.step("Kubernetes: programs collected", || {
        PROGRAMS.iter().try_for_each(|name| get(request, name, &bin.join(name)))
    })?;
    let version = version_of(&bin, request)?;
    for name in RUNTIME {
        if let Some(program) = in_folder(request, name) {
            files::copy(&program, &own.join("bin").join(name), 0o755)?;
        }
    }
    let has_runtime = RUNTIME[..2].iter().all(|name| own.join("bin").join(name).exists());
    check_version(
        &version,
        has_runtime,
        &tree.lock.versions().remove("containerd").unwrap_or_default(),
    )?;
    progress.step("Kubernetes: CNI plugins fetched", || {
        apt::unpack((PACKAGES, tree.board), &tree.root, &tree.sources, &debian)
    })?;
    for name in PLUGINS {
        files::copy(&debian.join("usr/lib/cni").join(name), &own.join("cni").join(name), 0o755)?;
    }
    files::link(&own.join("cni/flannel"), "/usr/bin/corebox")?;
    files::write(&own.join("version"), format!("{version}\n"))?;
    files::write(
        &root.join("usr/lib/extension-release.d/extension-release.kubernetes"),
        "ID=_any\n",
    )?;
    // The directories lie over those of the machine, whatever the umask is here.
    tools::run("chmod", [Path::new("-R"), Path::new("u=rwX,go=rX"), &root])?;
    let (partial, path) =
        (scratch.join("raw"), request.out.join(format!("kubernetes-{version}.raw")));
    progress.step("Kubernetes: compressed", || {
        filesystems::compressed(&root, &partial, Compression::Small)
    })?;
    let sha256 = hex::encode(Sha256::digest(files::read(&partial)?));
    std::fs::rename(&partial, &path).map_err(files::failed("write", &path))?;
    Ok((path, sha256))
}

fn in_folder(request: &Request, name: &str) -> Option<PathBuf> {
    request.from.as_ref().map(|folder| folder.join(name)).filter(|path| path.exists())
}

/// Copies a program from the directory, or else downloads and verifies it.
fn get(request: &Request, name: &str, to: &Path) -> Result<(), KubernetesError> {
    if let Some(program) = in_folder(request, name) {
        return Ok(files::copy(&program, to, 0o755)?);
    }
    let version = request.version.as_ref();
    let version = version.ok_or_else(|| {
        Refused(format!("the directory has no `{name}`, and no version is named"))
    })?;
    let mirror = request.mirror.trim_end_matches('/');
    let url = format!("{mirror}/v{version}/bin/linux/{}/{name}", Board::OWN);
    let curl = |words: &[&str]| {
        let options = "--fail --silent --show-error --location --proto-redir =https --connect-timeout 30 \
                       --speed-limit 1000 --speed-time 60 --max-filesize 1G --create-dirs";
        let fetched = tools::run("curl", options.split_whitespace().chain(words.iter().copied()));
        fetched.map_err(|error| Refused(format!("cannot fetch {url}: {error}")))
    };
    let (published, partial) = (curl(&[&format!("{url}.sha256")])?, to.with_extension("partial"));
    curl(&["--output", &partial.to_string_lossy(), &url])?;
    let found = hex::encode(Sha256::digest(files::read(&partial)?));
    if published.split_whitespace().next() != Some(&found) {
        return Err(Refused(format!(
            "{url} has the SHA-256 {found}, which is not the published one"
        )));
    }
    files::copy(&partial, to, 0o755)?;
    Ok(files::remove(&partial)?)
}

/// Asks the programs for their version, which must be one.
fn version_of(bin: &Path, request: &Request) -> Result<String, KubernetesError> {
    let mut version = request.version.clone();
    // kubectl may be older or newer.
    for name in PROGRAMS.iter().filter(|name| **name != "kubectl") {
        let said = tools::run(&bin.join(name).to_string_lossy(), ["--version"])?;
        let own = said.trim().trim_start_matches("Kubernetes v");
        let expected = version.get_or_insert_with(|| own.to_owned());
        if own != expected {
            return Err(Refused(format!("`{name}` has the version {own}, not {expected}")));
        }
    }
    Ok(version.unwrap_or_default())
}

/// Refuses a version that the image cannot run. `containerd` is the version of the image's package.
fn check_version(
    version: &str,
    has_runtime: bool,
    containerd: &str,
) -> Result<(), KubernetesError> {
    let minor =
        version.strip_prefix("1.").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
    match minor {
        Some(minor)
            if minor > CONTAINERD_1_MINOR_MAX && !has_runtime && containerd.starts_with("1.") =>
        {
            Err(Refused(format!(
                "Kubernetes {version} needs containerd 2, and the image has {containerd}\n\
                 hint: put `{}` and `{}` into the directory of `--from`",
                RUNTIME[0], RUNTIME[1]
            )))
        }
        Some(MINOR_MIN..) => Ok(()),
        Some(_) | None => Err(Refused(format!(
            "`{version}` is not a version of Kubernetes from 1.{MINOR_MIN} on"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn download_needs_the_published_checksum() {
        let folder = tempfile::tempdir().unwrap();
        let (served, to) = (
            folder.path().join(format!("v1.34.3/bin/linux/{}/kubelet", Board::OWN)),
            folder.path().join("a/kubelet"),
        );
        let mirror = format!("file://{}/", folder.path().display());
        let request =
            Request { version: Some("1.34.3".into()), mirror, from: None, out: PathBuf::new() };
        files::write(&served, "changed").unwrap();
        files::write(&served.with_extension("sha256"), hex::encode(Sha256::digest("program")))
            .unwrap();
        assert!(
            get(&request, "kubelet", &to)
                .unwrap_err()
                .to_string()
                .contains("not the published one")
        );
        assert!(!to.exists());
        files::write(&served, "program").unwrap();
        get(&request, "kubelet", &to).unwrap();
        assert_eq!(files::read(&to).unwrap(), b"program");
    }

    #[test]
    fn containerd_of_the_image_serves_while_it_is_new_enough() {
        check_version("1.35.1", false, "1.7.24~ds1").unwrap();
        check_version("1.36.0", false, "1.7.24~ds1").unwrap_err();
        check_version("1.36.0", true, "1.7.24~ds1").unwrap();
        check_version("1.36.0", false, "2.1.9").unwrap();
        check_version("1.30.9", false, "2.1.9").unwrap_err();
    }
}
