//! Files that a unit brings to its machine: copies of the user's, `configs` and `secrets`.

use std::collections::BTreeMap;
use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;

use crate::compose::deployed::Edition;
use crate::compose::draft::{Context, Draft, RUNTIME};
use crate::compose::owners::{self, Owners};
use crate::compose::tree::Item;
use crate::compose::{FILE_BYTES_MAX, Found, Note, Notes, advice};
use base::cli::context::is_name;
use fleet_api::wire::directory::has_secret;
use fleet_api::wire::words::{line, word, word_after};

/// Largest archive of a service, in bytes. Its unit must stay below 256 KiB.
const ARCHIVE_BYTES_MAX: usize = 160 << 10;
/// The same before it is compressed.
const FILES_BYTES_MAX: usize = FILE_BYTES_MAX;
const TOO_LARGE: &str = "the files of a service have at most 1 MiB, and 160 KiB when compressed; put more into its image, or into a volume";
/// Effect of the present edition.
const OWNERS: &str = "its files get their owners and modes";
/// Size of a header in the archive, and of the blocks of a file.
const BLOCK_BYTES: usize = 512;
/// Time of each copied file, so that equal files give equal units.
const COPY_TIME: u64 = 1_234_567_891;
/// Fills the directory `$1` from `$0`, if it is empty. Later the files are the container's, and no copy may touch them.
const FILL: &str = r#"[ -n "$(ls -A "$1" 2> /dev/null)" ] || { rm -rf "$1.new" && mkdir -p "$1" && cp -a "$0" "$1.new" && mv -T "$1.new" "$1"; }"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// The container reads it.
    Reading,
    /// It becomes the first content of data.
    Data,
}

/// Copy while its files are added.
struct Walk<'a> {
    purpose: Purpose,
    /// `false` in the first edition, in which all files belong to root.
    has_owners: bool,
    /// `true` once a file has needed another owner or mode than that edition gives.
    differs: bool,
    owners: Owners,
    /// `true` within a directory that others may not enter.
    is_closed: bool,
    /// Place of the mount.
    item: &'a Item,
}

/// Files by path, each with its mode. A directory has no content.
type Archive = BTreeMap<String, (u32, Option<Vec<u8>>)>;

/// Copies of one service.
pub(super) struct Copies<'a> {
    context: &'a Context<'a>,
    service: &'a Item,
    files: Archive,
    /// Those that only the service's machines get.
    private_files: Archive,
    has_private_files: bool,
    archive_bytes: usize,
    /// Commands after it is unpacked.
    pub(super) later: Vec<String>,
    count: usize,
    /// End of the refusal of too many bytes, if some of them are meant to be data.
    import_hint: String,
}

impl<'a> Copies<'a> {
    pub(super) const fn new(context: &'a Context<'a>, service: &'a Item) -> Self {
        Self {
            context,
            service,
            files: BTreeMap::new(),
            private_files: BTreeMap::new(),
            has_private_files: false,
            archive_bytes: 0,
            later: Vec::new(),
            count: 0,
            import_hint: String::new(),
        }
    }

    /// Adds an element of `configs` or of `secrets`, which is the `kind`.
    pub(super) fn file(&mut self, draft: &mut Draft, kind: &str, item: &Item) -> Result<(), Note> {
        let key = item.get("source").unwrap_or(item).text()?;
        let own = self.context.root.get(kind).and_then(|all| all.get(key));
        let own = own.ok_or_else(|| item.note(format!("`{kind}` at the top has no `{key}`")))?;
        own.only(&["file", "content", "environment", "external", "name", "labels"])?;
        let target = item.text_of("target")?.unwrap_or(key);
        let directory = if kind == "secrets" { "/run/secrets" } else { "" };
        let target = if target.starts_with('/') {
            target.to_owned()
        } else {
            format!("{directory}/{target}")
        };
        let content = self.content(own)?;
        if let Some(name) = own.text_of("environment")? {
            draft
                .variables
                .insert(name.to_owned(), content.as_ref().is_some_and(|it| !it.is_empty()));
        }
        let copy = self.next_name();
        let mode = item
            .text_of("mode")?
            .map_or(Some(0o444), mode)
            .ok_or_else(|| item.note("`mode` is a number such as `0440`"))?;
        let path = format!("{RUNTIME}/{copy}");
        if kind == "secrets" {
            let name = if let Some(value) = content {
                draft.secret(self.context, key, value, own)?
            } else {
                let name = Some(own.outer_name(key)?.unwrap_or(key)).filter(|name| is_name(name));
                let name =
                    name.ok_or_else(|| own.note("this cannot name a secret of the cluster"))?;
                draft.outer_secrets.insert(name.to_owned());
                name.to_owned()
            };
            self.later.push(format!("/usr/bin/install -m {mode:o} %d/{name} {path}"));
        } else {
            let content = content
                .ok_or_else(|| own.note("a config needs `file`, `content` or `environment`"))?;
            self.add_file(&copy, mode, Some(content), item)?;

            let file = own.get("file").and_then(|file| Some(file.path(file.text().ok()?)));
            if own.get("environment").is_some()
                || own.get("content").is_some_and(Item::has_private)
                || file.is_some_and(|path| self.is_private(&path))
            {
                self.make_private(&copy);
            }
        }
        if let owner @ ([Some(_), _] | [_, Some(_)]) = [item.text_of("uid")?, item.text_of("gid")?]
        {
            let owner = word(&owner.map(|id| id.unwrap_or("0")).join(":"));
            self.later.push(format!("/usr/bin/chown -- {owner} {path}"));
        }
        mount(draft, &copy, &target);
        Ok(())
    }

    /// Brings the file of `seccomp=FILE`, an element of `security_opt`, if its path is relative.
    pub(super) fn seccomp_profile(
        &mut self,
        draft: &mut Draft,
        item: &Item,
        notes: &mut Notes,
    ) -> Result<(), Note> {
        let text = item.text()?;
        let name = text.strip_prefix("seccomp").and_then(|rest| rest.strip_prefix(['=', ':']));
        let Some(name) = name.filter(|name| !["unconfined", "builtin"].contains(name)) else {
            return Ok(());
        };
        if name.starts_with('/') {
            notes.warn(
                item.note("each machine needs this file; a relative path brings yours there"),
            );
            return Ok(());
        }

        let content = self.context.project.bytes(&item.path(name), item)?;
        let content = content.ok_or_else(|| item.note(format!("there is no file `{name}`")))?;
        let copy = self.next_name();
        self.add_file(&copy, 0o644, Some(content), item)?;

        let typed = word(text);
        for flag in draft.flags.iter_mut().filter(|flag| **flag == typed) {
            *flag = format!("seccomp={RUNTIME}/{copy}");
        }
        Ok(())
    }

    /// Returns the content of a config or a secret, unless the cluster has it.
    fn content(&self, own: &Item) -> Result<Option<Vec<u8>>, Note> {
        let project = self.context.project;
        if let Some(name) = own.text_of("file")? {
            let bytes = project.bytes(&own.get("file").unwrap_or(own).path(name), own)?;
            return bytes.map(Some).ok_or_else(|| own.note(format!("there is no file `{name}`")));
        }
        if let Some(name) = own.text_of("environment")? {
            let value = own.variable(name).map(|value| Some(value.into()));
            return value.ok_or_else(|| own.note(format!("the variable `{name}` is not set")));
        }
        Ok(own.get("content").map(Item::text).transpose()?.map(Vec::from))
    }

    /// Returns the name of a new copy below the runtime directory.
    fn next_name(&mut self) -> String {
        self.count += 1;
        self.count.to_string()
    }

    /// Mounts a read-only copy of a file or a directory.
    pub(super) fn show(
        &mut self,
        draft: &mut Draft,
        path: &str,
        target: &str,
        item: &Item,
        notes: &mut Notes,
    ) -> Result<(), Note> {
        let copy = self.copy(draft, path, Purpose::Reading, item, notes)?;
        mount(draft, &copy, target);
        Ok(())
    }

    /// Fills a `directory` of the machine with a copy of one with files, while it is empty.
    pub(super) fn fill(
        &mut self,
        draft: &mut Draft,
        path: &str,
        directory: &str,
        item: &Item,
        notes: &mut Notes,
    ) -> Result<(), Note> {
        self.import_hint = import_hint(path, directory);
        let copy = self.copy(draft, path, Purpose::Data, item, notes)?;

        let fill = ["/usr/bin/flock", "/run/fleet/fill.lock", "/bin/sh", "-c", FILL].map(word);
        self.later
            .push(line(&[&fill[..], &[format!("{RUNTIME}/{copy}"), word(directory)]].concat()));
        Ok(())
    }

    /// Gives a `directory` of the machine the owner and the mode of an empty one.
    pub(super) fn prepare(&mut self, draft: &mut Draft, path: &str, directory: &str) {
        let access = self.context.project.files.access(path);
        let command = access.and_then(|access| owners::prepare(directory, access));
        self.later.extend(command.filter(|_| draft.improves(self.context, OWNERS)));
    }

    /// Puts a file, or a directory with all below it, into the archive. Returns its name there.
    fn copy(
        &mut self,
        draft: &mut Draft,
        path: &str,
        purpose: Purpose,
        item: &Item,
        notes: &mut Notes,
    ) -> Result<String, Note> {
        let name = self.next_name();
        let top = self.context.project.files.access(path).filter(|_| purpose == Purpose::Data);
        let has_owners = self.context.edition != Edition::First;
        let mut walk = Walk {
            purpose,
            has_owners,
            differs: false,
            owners: Owners::like(top),
            is_closed: false,
            item,
        };
        self.add_tree(&name, path, &mut walk, notes)?;

        let commands = walk.owners.commands(&name);
        if (walk.differs || !commands.is_empty()) && draft.improves(self.context, OWNERS) {
            self.later.extend(commands);
        }
        Ok(name)
    }

    /// Adds all at a path. The limit of the archive also ends a cycle of links.
    fn add_tree(
        &mut self,
        name: &str,
        path: &str,
        walk: &mut Walk<'_>,
        notes: &mut Notes,
    ) -> Result<(), Note> {
        let item = walk.item;
        match self.context.project.look(path, item)? {
            Found::Missing => Ok(()),
            Found::File { bytes, is_executable } => {
                // A mount that names the file itself is meant.
                if let Some((_, own)) = name.rsplit_once('/')
                    && has_secret(own, || base::text::decode(&bytes).ok())
                {
                    return Err(item.note(format!(
                        "the container would get `{path}`, with a cluster's secret; move the cluster's directory elsewhere, or mount less"
                    )));
                }

                let text = String::from_utf8_lossy(&bytes);
                advice::of_copy(path, &text, item, self.context.stack, notes);
                let is_private =
                    walk.is_closed || text.contains("PRIVATE KEY-----") || self.is_private(path);
                let mode = self.mode_of(
                    name,
                    path,
                    (if is_executable { 0o755 } else { 0o644 }, false),
                    walk,
                );
                self.add_file(name, mode, Some(bytes), item)?;
                if is_private {
                    self.make_private(name);
                }
                Ok(())
            }
            Found::Directory(names) => {
                let mode = self.mode_of(name, path, (0o755, true), walk);
                self.add_file(name, mode, None, item)?;

                let is_closed = walk.is_closed || self.is_closed(path, 0o711);
                for part in names {
                    walk.is_closed = is_closed;
                    self.add_tree(
                        &format!("{name}/{part}"),
                        &format!("{path}/{part}"),
                        walk,
                        notes,
                    )?;
                }
                Ok(())
            }
        }
    }

    /// Returns the mode of a file in the archive, and tells `walk` of its further differences from the `usual` one.
    fn mode_of(
        &self,
        name: &str,
        path: &str,
        (usual, is_directory): (u32, bool),
        walk: &mut Walk<'_>,
    ) -> u32 {
        let files = self.context.project.files;
        let Some(access) = files.access(path).filter(|_| walk.has_owners) else { return usual };
        // A user whose Compose file is closed too has only a strict umask.
        let is_habit = || {
            files
                .access(&walk.item.file)
                .is_some_and(|own| own.uid == access.uid && owners::is_closed(own, 0o644))
        };

        if walk.purpose == Purpose::Data {
            let mode = owners::data_mode(access, is_directory);
            walk.owners.set_owner(name, access);
            if mode != usual {
                walk.owners.set_mode(name, mode);
            }
        } else if owners::is_closed(access, usual) && !is_habit() {
            walk.owners.set_owner(name, access);
            walk.differs = true;
            return access.mode & 0o750;
        }
        usual
    }

    fn is_closed(&self, path: &str, usual: u32) -> bool {
        self.context.project.files.access(path).is_some_and(|it| owners::is_closed(it, usual))
    }

    /// Moves a file into the private archive, if the cluster has secrets.
    fn make_private(&mut self, name: &str) {
        self.has_private_files = true;
        if self.context.hides() {
            self.private_files.extend(self.files.remove_entry(name));
        }
    }

    /// Returns `true` for a file that others may not read, for one of variables, and for that of a secret.
    fn is_private(&self, path: &str) -> bool {
        let secrets =
            self.context.root.get("secrets").and_then(|all| all.entries().ok()).unwrap_or_default();
        let files = secrets.into_iter().filter_map(|(_, own)| own.get("file"));
        let mut files = files.chain(self.service.get("env_file").map_or_default(Item::list));
        self.is_closed(path, 0o644)
            || path.ends_with("/.env")
            || files.any(|file| file.text().is_ok_and(|name| file.path(name) == path))
    }

    fn add_file(
        &mut self,
        name: &str,
        mode: u32,
        content: Option<Vec<u8>>,
        item: &Item,
    ) -> Result<(), Note> {
        self.archive_bytes +=
            BLOCK_BYTES + content.as_ref().map_or(0, Vec::len).next_multiple_of(BLOCK_BYTES);
        if self.archive_bytes > FILES_BYTES_MAX {
            return Err(item.note(format!("{TOO_LARGE}{}", self.import_hint)));
        }
        self.files.insert(name.to_owned(), (mode, content));
        Ok(())
    }

    /// Gives the unit its archives, and the commands that prepare the mounts.
    pub(super) fn finish(self, draft: &mut Draft) -> Result<(), Note> {
        let pack = |files| {
            let packed = pack(files).map_err(|error| self.service.note(error))?;
            Some(packed)
                .filter(|(bytes, _)| bytes.len() <= ARCHIVE_BYTES_MAX)
                .ok_or_else(|| self.service.note(format!("{TOO_LARGE}{}", self.import_hint)))
        };

        if !self.files.is_empty() {
            let (archive, tar_flags) = pack(&self.files)?;
            draft.archive = archive;
            draft.preparations.push(format!("/usr/bin/tar {tar_flags} {RUNTIME}"));
        }
        if !self.private_files.is_empty() {
            let (archive, tar_flags) = pack(&self.private_files)?;
            draft.add_private_archive(self.context, (&archive, tar_flags), self.service)?;
        }

        draft.has_private_values |= self.has_private_files;
        draft.preparations.extend(self.later);
        Ok(())
    }
}

/// Returns the bytes of an archive, and the flags of `tar` that unpack it.
fn pack(files: &Archive) -> std::io::Result<(Vec<u8>, &'static str)> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, (mode, content)) in files {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(if content.is_some() {
            tar::EntryType::Regular
        } else {
            tar::EntryType::Directory
        });
        let content = content.as_deref().unwrap_or_default();
        header.set_size(content.len() as u64);
        header.set_mode(*mode);
        header.set_mtime(COPY_TIME);
        header.set_uid(0);
        header.set_gid(0);
        archive.append_data(&mut header, name, content)?;
    }
    let archive = archive.into_inner()?;
    if archive.len() <= ARCHIVE_BYTES_MAX {
        return Ok((archive, "-xC"));
    }

    // Another version of the library may compress to other bytes, which is a new version of the service.
    let mut packed = GzEncoder::new(Vec::new(), Compression::best());
    packed.write_all(&archive)?;
    Ok((packed.finish()?, "-xzC"))
}

/// Returns the end of a refusal to copy the directory `path`, which is to become the `data`.
pub(super) fn import_hint(path: &str, data: &str) -> String {
    format!(
        "; to bring existing data, give an archive of `{path}` to `corebox data import {data}`, and move the directory away"
    )
}

/// Mounts a copy, read-only.
fn mount(draft: &mut Draft, copy: &str, target: &str) {
    let value = word_after(&format!("{RUNTIME}/{copy}"), &format!(":{target}:ro"));
    draft.flags.extend(["-v".to_owned(), value]);
}

fn mode(text: &str) -> Option<u32> {
    u32::from_str_radix(text.trim_start_matches("0o"), 8).ok().filter(|mode| *mode <= 0o777)
}
