//! Files and links of the extensions. `docs/formats/extensions.md` has the layout.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use tracing::info;

use crate::cloudinit::Root;
use crate::wire::extension::{BadExtension, Extension, LIST, NO_DOCKER};
use base::directory;
use base::durable_file::{self, Attributes};
use base::env_file;
use base::file_error::{FileError, failed};
use base::file_lock::FileLock;
use base::motd::LoginMessage;

/// Directory with the downloaded images.
const KEPT: &str = "/var/lib/corebox/extensions";

/// Link to the directory of the last image that systemd has merged.
const CURRENT: &str = "current";

/// File beside it. While it exists, a new image is only fetched, and [`Store::switch`] makes it the current one.
const HELD: &str = "held";

/// Directories in which systemd looks for extensions, by priority. Our links are in [`RUN`].
const ETC: &str = "/etc/extensions";
const RUN: &str = "/run/extensions";
const VAR: &str = "/var/lib/extensions";

/// Name of the Docker in `/usr`, and the directory at which it is mounted.
const DOCKER: &str = "docker";
const BUILT_IN: &str = "/run/corebox/docker";

/// Link to `/dev/null` with which a config for Flatcar turns Docker off.
const FLATCAR_DOCKER: &str = "/etc/extensions/docker-flatcar.raw";

/// Lists of the merged extensions, which systemd writes.
const MERGED: [&str; 2] = ["/usr/.systemd-sysext/extensions", "/opt/.systemd-sysext/extensions"];

/// Name of a listed extension, with the content of its file.
pub(super) type Listed = (String, Result<Extension, BadExtension>);

/// Extensions in the file system of a machine.
#[derive(Debug)]
pub struct Store(pub Root);

impl Store {
    /// Makes the links for the listed extensions that are here, and for the Docker of the image unless it is off
    /// or replaced. Returns `true` if a link has changed.
    pub fn link(&self) -> Result<bool, FileError> {
        self.remove_outdated_docker()?;
        let mut wanted = BTreeMap::new();
        for (name, _) in self.listed()? {
            wanted.extend(self.current(&name).map(|image| (self.link_of(&name), image)));
        }
        let is_replaced = wanted.contains_key(&self.link_of(DOCKER)) || self.has_own_docker();
        let is_off = self.0.at(NO_DOCKER).exists()
            || fs::read_link(self.0.at(FLATCAR_DOCKER))
                .is_ok_and(|target| target == Path::new("/dev/null"));
        if !is_replaced && !is_off {
            wanted.insert(self.0.at(RUN).join(DOCKER), self.0.at(BUILT_IN));
        }
        let mut is_changed = false;
        for (_, link) in entries(&self.0.at(RUN))? {
            if self.is_ours(&link) && !wanted.contains_key(&link) {
                fs::remove_file(&link).map_err(failed("remove", &link))?;
                is_changed = true;
            }
        }
        for (link, image) in wanted {
            if fs::read_link(&link).ok().as_ref() != Some(&image) {
                set_link(&link, &image)?;
                is_changed = true;
            }
        }
        Ok(is_changed)
    }

    /// Removes `docker-VERSION.raw` of the running version. The previous system fetches one for its update.
    fn remove_outdated_docker(&self) -> Result<(), FileError> {
        let release =
            env_file::parse(&fs::read(self.0.at("/usr/lib/os-release")).unwrap_or_default());
        let Some(version) = release.get("VERSION_ID") else { return Ok(()) };
        remove(&self.0.at(format!("{VAR}/{DOCKER}-{version}.raw")))
    }

    /// Waits until no other process changes the extensions.
    pub(super) fn lock(&self) -> Result<FileLock, FileError> {
        FileLock::directory(&self.0.at(KEPT))
    }

    /// Returns the listed extensions, sorted by name.
    pub(super) fn listed(&self) -> Result<Vec<Listed>, FileError> {
        let mut listed = Vec::new();
        for (file, path) in entries(&self.0.at(LIST))? {
            let Some(name) = file.strip_suffix(".conf") else { continue };
            let text = fs::read(&path).map_err(failed("read", &path))?;
            listed.push((name.to_owned(), Extension::parse(name, &text)));
        }
        Ok(listed)
    }

    /// Returns the place of a verified image. systemd compares its file name with its content.
    pub(super) fn image(&self, Extension { name, sha256, .. }: &Extension) -> PathBuf {
        self.0.at(format!("{KEPT}/{name}/{sha256}/{name}.raw"))
    }

    fn current(&self, name: &str) -> Option<PathBuf> {
        let folder = self.0.at(KEPT).join(name);
        let image =
            folder.join(fs::read_link(folder.join(CURRENT)).ok()?).join(format!("{name}.raw"));
        image.exists().then_some(image)
    }

    pub(super) fn is_current(&self, extension: &Extension) -> bool {
        self.current(&extension.name) == Some(self.image(extension))
    }

    /// Links an image until the next [`Self::link`].
    pub(super) fn try_out(&self, extension: &Extension) -> Result<(), FileError> {
        // The link to a directory, such as the Docker of the image, has no ending.
        let folder = self.0.at(RUN).join(&extension.name);
        if self.is_ours(&folder) {
            remove(&folder)?;
        }
        set_link(&self.link_of(&extension.name), &self.image(extension))
    }

    /// Makes an image the one for the next boot.
    pub fn switch(&self, name: &str, sha256: &str) -> Result<(), FileError> {
        let folder = self.0.at(KEPT).join(name);
        let image = folder.join(sha256).join(format!("{name}.raw"));
        image.metadata().map_err(failed("find", &image))?;
        set_link(&folder.join(CURRENT), sha256.as_ref())
    }

    pub fn current_sha256(&self, name: &str) -> Option<String> {
        Some(self.current(name)?.parent()?.file_name()?.to_str()?.to_owned())
    }

    /// Returns SHA-256 and path of the listed image, if it is here and is not the current one.
    pub fn waiting(&self, name: &str) -> Option<(String, PathBuf)> {
        let text = fs::read(self.0.at(format!("{LIST}/{name}.conf"))).ok()?;
        let listed =
            Extension::parse(name, &text).ok().filter(|listed| !self.is_current(listed))?;
        let image = self.image(&listed);
        image.exists().then_some((listed.sha256, image))
    }

    pub fn is_held(&self, name: &str) -> bool {
        self.0.at(KEPT).join(name).join(HELD).exists()
    }

    pub fn hold(&self, name: &str, is_held: bool) -> Result<(), FileError> {
        let path = self.0.at(KEPT).join(name).join(HELD);
        if !is_held {
            return remove(&path);
        }
        let written = durable_file::replace(&path, b"", Attributes::default());
        written.map_err(|error| failed("write", &path)(error.source))
    }

    pub fn is_merged(&self, name: &str) -> bool {
        let mut lists = MERGED.iter().filter_map(|path| fs::read_to_string(self.0.at(path)).ok());
        lists.any(|list| list.lines().any(|merged| merged == name))
    }

    /// Returns `true` if systemd prefers another extension with this name to our link.
    pub(super) fn is_hidden(&self, name: &str) -> bool {
        self.places(ETC, name).any(|path| path.exists())
    }

    /// Returns the image that systemd takes for Docker.
    pub(super) fn docker(&self) -> Option<PathBuf> {
        let mut places = [ETC, RUN, VAR].into_iter().flat_map(|folder| self.places(folder, DOCKER));
        places.find(|path| path.exists()).map(|path| fs::read_link(&path).unwrap_or(path))
    }

    /// Returns `true` if the user has put an extension `docker` in place.
    fn has_own_docker(&self) -> bool {
        let mut places = [ETC, RUN, VAR].into_iter().flat_map(|folder| self.places(folder, DOCKER));
        places.any(|path| path.exists() && !self.is_ours(&path))
    }

    fn places(&self, folder: &str, name: &str) -> impl Iterator<Item = PathBuf> + use<> {
        [format!("{folder}/{name}"), format!("{folder}/{name}.raw")]
            .map(|path| self.0.at(path))
            .into_iter()
    }

    fn link_of(&self, name: &str) -> PathBuf {
        self.0.at(format!("{RUN}/{name}.raw"))
    }

    fn is_ours(&self, link: &Path) -> bool {
        let is_ours =
            |image: PathBuf| image == self.0.at(BUILT_IN) || image.starts_with(self.0.at(KEPT));
        link.starts_with(self.0.at(RUN)) && fs::read_link(link).is_ok_and(is_ours)
    }

    /// Removes all images except the listed and the current ones.
    pub(super) fn remove_unused(&self, listed: &[Listed]) -> Result<(), FileError> {
        for (name, folder) in entries(&self.0.at(KEPT))? {
            let Some((_, extension)) = listed.iter().find(|(listed, _)| *listed == name) else {
                remove(&folder)?;
                continue;
            };
            let used =
                [self.current(&name), extension.as_ref().ok().map(|listed| self.image(listed))];
            for (entry, path) in entries(&folder)? {
                if ![CURRENT, HELD].contains(&&*entry)
                    && !used.iter().flatten().any(|image| image.starts_with(&path))
                {
                    remove(&path)?;
                }
            }
        }
        Ok(())
    }

    /// Shows these problems at login, or none.
    pub(super) fn write_login_message(&self, lines: &[String]) -> Result<(), FileError> {
        LoginMessage::new(&self.0.at("/"), "40-extensions").set_for_config(lines, lines)
    }
}

/// Returns the names and paths in a directory. A missing directory has none.
fn entries(folder: &Path) -> Result<BTreeMap<String, PathBuf>, FileError> {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    Ok(directory::list(folder)?.into_iter().map(|path| (name(&path), path)).collect())
}

/// Removes a file or a directory, if it exists.
fn remove(path: &Path) -> Result<(), FileError> {
    if path.symlink_metadata().is_ok() {
        info!(path = %path.display(), "removed");
    }
    base::file_tree::remove(path).map_err(failed("remove", path))
}

/// Creates or replaces a link in one step.
fn set_link(link: &Path, target: &Path) -> Result<(), FileError> {
    let folder = link.parent().unwrap_or(link);
    let new = folder.join(".new");
    let set = || {
        fs::create_dir_all(folder)?;
        fs::remove_file(&new).ok();
        symlink(target, &new)?;
        fs::rename(&new, link)?;
        File::open(folder)?.sync_all()
    };
    set().map_err(failed("link", link))
}
