//! `corebox cp`: copies a file or a directory between this computer and a container, as `docker cp` does.
//!
//! Both ways it is an archive that passes through ssh. No machine keeps a copy.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

use tar::{Archive, Builder, EntryType, Header};
use tokio_util::io::SyncIoBridge;

use crate::services::instances::await_thaw;
use crate::session::{CommandResult, Session};
use crate::shell::ssh::Connection;
use crate::units::remote::succeeded;
use base::exit::Exit;
use base::shell::quoted;
use base::tasks::blocking;

const PIPE_BYTES: usize = 256 << 10;
/// Archive without entries.
const EMPTY: [u8; 1024] = [0; 1024];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Copying {
    pub(crate) local: PathBuf,
    /// Path in the container.
    pub(crate) remote: String,
    pub(crate) is_upload: bool,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "one of the two paths must be in a container, as in `db:/backup.sql`; write a local one with a colon, or `-`, as `./PATH`"
)]
pub(crate) struct BadPaths;

impl Copying {
    /// Also returns the service.
    pub(crate) fn parse(source: &str, target: &str) -> Result<(String, Self), BadPaths> {
        let remote = |text: &str| {
            let (service, path) = text
                .split_once(':')
                .filter(|(service, _)| !service.starts_with('.') && !service.contains('/'))?;
            (!service.is_empty() && !path.is_empty()).then(|| (service.to_owned(), path.to_owned()))
        };
        let ((service, remote), local, is_upload) = match (remote(source), remote(target)) {
            // For Docker, `-` is a stream.
            (Some(from), None) if target != "-" => (from, target, false),
            (None, Some(to)) if source != "-" => (to, source, true),
            _ => return Err(BadPaths),
        };
        Ok((service, Self { local: local.into(), remote, is_upload }))
    }
}

/// Returns `true` for a path that ends in `/.`, and so means the content of a directory.
fn means_content(path: &OsStr) -> bool {
    let bytes = path.as_encoded_bytes();
    bytes == b"." || bytes.ends_with(b"/.")
}

impl Session {
    pub(crate) async fn copy(&mut self, name: &str, copying: Copying) -> CommandResult {
        let (container, machine) = self.locate_container(name).await?;
        let connected = self.shells.connect(&machine, &mut self.output).await;
        let machine =
            connected.map_err(|error| self.failed("Unable to SSH to remote host", &error))?;

        let docker = DockerCopy { machine: &machine, container: &container };
        let copied = if copying.is_upload {
            docker.upload(&copying).await
        } else {
            docker.download(&copying).await
        };
        let status = copied.map_err(|error| {
            self.refuse(format_args!("Error copying `{}`: {error}", copying.local.display()))
        })?;
        succeeded(Exit::Code(status))
    }
}

/// `docker cp` on the machine of a container. Its own errors go to the user, and give an exit status.
struct DockerCopy<'a> {
    machine: &'a Connection,
    container: &'a str,
}

impl DockerCopy<'_> {
    fn line(&self, path: &str, is_upload: bool) -> String {
        let place = quoted(&format!("{}:{path}", self.container));
        let (from, to) = if is_upload { ("-", &*place) } else { (&*place, "-") };
        format!("{}; sudo docker cp {from} {to}", await_thaw(self.container))
    }

    async fn download(&self, Copying { local, remote, .. }: &Copying) -> io::Result<u8> {
        let (sender, receiver) = tokio::io::duplex(PIPE_BYTES);
        let receiver = SyncIoBridge::new(receiver);
        let local = local.clone();
        let is_content = means_content(remote.as_ref());

        let line = self.line(remote, false);
        let (status, staged) = tokio::join!(
            biased;
            self.machine.pipe(&line, tokio::io::empty(), (sender, tokio::io::stderr())),
            blocking(move || Staged::unpack(receiver, local, is_content)),
        );
        let status = status.map_err(io::Error::other)?;
        match staged {
            Ok(staged) if status == 0 => staged.finish().map(|()| 0),
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof || status == 0 => Err(error),
            Ok(_) | Err(_) => Ok(status),
        }
    }

    async fn upload(&self, Copying { local, remote, .. }: &Copying) -> io::Result<u8> {
        // Nothing may change in the container for a source that cannot be read.
        let source = fs::canonicalize(local)?;
        pack(io::sink(), &source, Path::new("."), false)?;

        // Docker takes an archive only for a directory.
        let line = self.line(remote, true);
        let tried =
            self.machine.pipe(&line, &EMPTY[..], (tokio::io::sink(), tokio::io::sink())).await;
        let is_directory = tried.map_err(io::Error::other)? == 0;
        let (directory, name) =
            match remote.trim_end_matches('/').rsplit_once('/').unwrap_or(("", remote)) {
                _ if is_directory && means_content(local.as_os_str()) => {
                    (remote.clone(), PathBuf::new())
                }
                _ if is_directory => (
                    remote.clone(),
                    local.file_name().or(source.file_name()).unwrap_or_default().into(),
                ),
                _ if remote.ends_with('/') && !source.is_dir() => {
                    return Err(io::Error::other(format!(
                        "the container has no directory `{remote}`"
                    )));
                }
                (parent, name) => (format!("{parent}/"), name.into()),
            };

        let (sender, receiver) = tokio::io::duplex(PIPE_BYTES);
        let sender = SyncIoBridge::new(sender);
        let line = self.line(&directory, true);
        let (status, packed) = tokio::join!(
            biased;
            self.machine.pipe(&line, receiver, (tokio::io::sink(), tokio::io::stderr())),
            blocking(move || pack(sender, &source, &name, true)),
        );
        match (status.map_err(io::Error::other)?, packed) {
            (_, Err(error)) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
            (status, _) => Ok(status),
        }
    }
}

/// Writes a file or a tree under a name; with an empty one, only its content. It belongs to root, and keeps its modes.
fn pack(output: impl Write, source: &Path, name: &Path, has_content: bool) -> io::Result<()> {
    let mut archive = Builder::new(output);
    let mut left = vec![(source.to_owned(), name.to_owned())];
    while let Some((path, name)) = left.pop() {
        let named = |error: io::Error| {
            io::Error::new(error.kind(), format!("`{}`: {error}", path.display()))
        };
        let facts = fs::symlink_metadata(&path).map_err(named)?;
        let mut header = Header::new_gnu();
        header.set_metadata(&facts);
        header.set_uid(0);
        header.set_gid(0);

        if facts.is_symlink() {
            archive.append_link(&mut header, &name, fs::read_link(&path).map_err(named)?)?;
        } else if facts.is_file() {
            let length = if has_content { facts.len() } else { 0 };
            archive.append_data(
                &mut header,
                &name,
                File::open(&path).map_err(named)?.take(length),
            )?;
        } else if !facts.is_dir() {
            return Err(named(io::Error::other("it is no file, directory or link")));
        } else {
            if !name.as_os_str().is_empty() {
                archive.append_data(&mut header, &name, io::empty())?;
            }
            for entry in fs::read_dir(&path).map_err(named)? {
                let own = entry?.file_name();
                left.push((path.join(&own), name.join(&own)));
            }
        }
    }
    archive.into_inner()?.flush()
}

/// Files from a container, in a new directory beside their place. A copy that breaks off replaces nothing, and no link
/// among them leads a later file elsewhere.
struct Staged {
    directory: tempfile::TempDir,
    /// Name of the archive's root in it; empty for the directory itself.
    root: PathBuf,
    place: PathBuf,
}

impl Staged {
    fn unpack(input: impl Read, local: PathBuf, is_content: bool) -> io::Result<Self> {
        let is_into = local.is_dir();
        let parent = if is_into {
            &*local
        } else {
            local.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."))
        };
        let directory = tempfile::Builder::new().prefix(".corebox-cp-").tempdir_in(parent)?;

        let mut archive = Archive::new(input);
        let mut root = None;
        for entry in archive.entries()? {
            let mut entry = entry?;
            let first = entry.path()?.components().next().and_then(|it| {
                if let Component::Normal(name) = it { Some(PathBuf::from(name)) } else { None }
            });
            root.get_or_insert(first.unwrap_or_default());

            let is_unpacked = entry.unpack_in(directory.path())?;
            // Its files follow, and it has to move.
            if is_unpacked && entry.header().entry_type() == EntryType::Directory {
                let path = directory.path().join(entry.path()?.trim_prefix("/"));
                fs::set_permissions(
                    path,
                    fs::Permissions::from_mode(entry.header().mode()? & 0o777 | 0o700),
                )?;
            }
        }
        io::copy(&mut archive.into_inner(), &mut io::sink())?;

        let root = root.ok_or(io::ErrorKind::UnexpectedEof)?;
        let place = if is_into && !is_content { local.join(&root) } else { local };
        Ok(Self { directory, root, place })
    }

    fn finish(self) -> io::Result<()> {
        merge(&self.directory.path().join(&self.root), &self.place)
    }
}

/// Moves a file or a tree to its place. Directories that are there keep their other files.
fn merge(from: &Path, to: &Path) -> io::Result<()> {
    let is_directory = |path| fs::symlink_metadata(path).is_ok_and(|facts| facts.is_dir());
    if !(is_directory(from) && is_directory(to)) {
        return fs::rename(from, to)
            .map_err(|error| io::Error::new(error.kind(), format!("`{}`: {error}", to.display())));
    }

    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        merge(&from.join(&name), &to.join(&name))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn just_one_path_is_in_a_container() {
        let parsed =
            |from, to| Copying::parse(from, to).ok().map(|(service, it)| (service, it.is_upload));
        assert_eq!(parsed("db@2:/a", "./b:c"), Some(("db@2".to_owned(), false)));
        assert_eq!(parsed("/a:b", "db.shop:b"), Some(("db.shop".to_owned(), true)));
        assert_eq!(
            [parsed("a", "b"), parsed("a:/x", "b:/y"), parsed("db:", "."), parsed("db:/a", "-")],
            [None, None, None, None]
        );
    }

    #[test]
    fn tree_arrives_with_its_modes_beside_the_files_that_are_there() {
        let top = tempfile::tempdir().unwrap();
        let [source, target] = ["source", "target"].map(|name| top.path().join(name));
        for directory in [source.join("sub"), target.join("conf/sub")] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(source.join("sub/key"), "new").unwrap();
        fs::set_permissions(source.join("sub/key"), fs::Permissions::from_mode(0o600)).unwrap();
        symlink("sub/key", source.join("link")).unwrap();
        fs::write(target.join("conf/sub/other"), "old").unwrap();

        let mut archive = Vec::new();
        pack(&mut archive, &source, Path::new("conf"), true).unwrap();
        for place in [target.clone(), top.path().join("renamed")] {
            Staged::unpack(&archive[..], place, false).unwrap().finish().unwrap();
        }

        let read = |path| fs::read_to_string(top.path().join(path)).unwrap();
        assert_eq!(
            ["target/conf/link", "target/conf/sub/other", "renamed/sub/key"].map(read),
            ["new", "old", "new"]
        );
        assert_eq!(
            fs::metadata(target.join("conf/sub/key")).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(fs::read_dir(&target).unwrap().count(), 1);
    }

    #[test]
    fn link_from_a_container_leads_no_file_out_of_its_place() {
        let top = tempfile::tempdir().unwrap();
        let mut archive = Builder::new(Vec::new());
        let mut header = Header::new_gnu();
        header.set_size(0);
        archive.append_data(&mut header.clone(), "a/file", io::empty()).unwrap();
        let mut link = header.clone();
        link.set_entry_type(EntryType::Symlink);
        archive.append_link(&mut link, "a/out", top.path()).unwrap();
        archive.append_data(&mut header, "a/out/planted", io::empty()).unwrap();

        assert!(
            Staged::unpack(&archive.into_inner().unwrap()[..], top.path().join("copy"), false)
                .is_err()
        );
        assert_eq!(fs::read_dir(top.path()).unwrap().count(), 0);
    }
}
