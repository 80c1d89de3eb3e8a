//! The key `volumes` of a service.
//!
//! | source | mount |
//! |---|---|
//! | a volume, or an absolute path outside of the system | the same; `Data=` |
//! | a relative file, a relative directory with `ro` | a copy from the unit, read-only |
//! | another relative directory | a [`Directory`] of the stack; `Data=`. While that is empty, it gets a copy. |

use std::collections::BTreeMap;

use crate::compose::copies::{self, Copies};
use crate::compose::directories::{Directory, directory_name, is_within};
use crate::compose::draft::{Backing, Context, DOCKER, Draft, Kind};
use crate::compose::tree::{Item, Value};
use crate::compose::{Found, Note, Notes, build, host_paths, peers};
use base::go_path;
use fleet_api::wire::data;
use fleet_api::wire::service::SECTION;
use fleet_api::wire::words::{line, word};

/// Key of a mount or a volume to which other stacks may write as well.
const SHARED: &str = "x-shared";

/// Volumes of one service.
pub(super) struct Mounts<'a> {
    draft: &'a mut Draft,
    context: &'a Context<'a>,
    service: &'a Item,
    copies: Copies<'a>,
}

/// Element of `volumes`.
struct Volume<'a> {
    source: &'a str,
    target: &'a str,
    options: Vec<&'a str>,
    is_path: bool,
    /// `true` for `create_host_path: false`.
    must_exist: bool,
}

impl Volume<'_> {
    /// Returns the end of `-v`.
    fn end(&self) -> String {
        let separator = if self.options.is_empty() { "" } else { ":" };
        format!(":{}{separator}{}", self.target, self.options.join(","))
    }
}

impl<'a> Mounts<'a> {
    /// Adds all mounts of a service.
    pub(super) fn add_all(
        draft: &'a mut Draft,
        context: &'a Context<'a>,
        service: &'a Item,
        notes: &mut Notes,
    ) {
        let mut mounts = Self { draft, context, service, copies: Copies::new(context, service) };
        let list = |kind| service.get(kind).map_or_default(Item::list);

        let winners: BTreeMap<_, _> = list("volumes").iter().map(Item::target).zip(0..).collect();
        for (at, item) in list("volumes").iter().enumerate() {
            if item.target().is_some() && winners[&item.target()] != at {
                notes.warn(item.note("a later volume has the same target, and replaces it"));
                continue;
            }
            let result = mounts.volume(item, notes);
            notes.take(result);
        }

        let Self { draft, mut copies, .. } = mounts;
        for text in list("tmpfs").iter().filter_map(|item| item.text().ok()?.split(':').next()) {
            draft.mounts.insert(go_path::clean(text), Backing::Temporary);
        }
        for kind in ["configs", "secrets"] {
            for item in list(kind) {
                let result = copies.file(draft, kind, item);
                notes.take(result);
            }
        }
        for item in list("security_opt") {
            let result = copies.seccomp_profile(draft, item, notes);
            notes.take(result);
        }
        notes.take(copies.finish(draft));
    }

    /// Adds an element of `volumes`.
    fn volume(&mut self, item: &Item, notes: &mut Notes) -> Result<(), Note> {
        if item.text_of("type")? == Some("tmpfs") {
            return self.tmpfs(item);
        }

        let volume = parse(item)?;
        // It may become a part of `--mount`.
        if volume.target.contains([',', '"']) {
            self.draft.needs_admin(&item.note(""), "mount at a path with a comma or a quote");
        }

        // `${PWD}` gives an absolute path of the user's own machine.
        let scopes = [&self.context.project.scope, &item.scope];
        let is_own = item.is_private
            && scopes.iter().any(|scope| is_within(volume.source, &scope.directory));
        let backing = if volume.source.is_empty() {
            self.draft.flag("-v", volume.target);
            Backing::Nameless(item.note(""))
        } else if !volume.is_path {
            self.named(&volume, item, notes)?
        } else if volume.source.starts_with('/') && !is_own {
            self.absolute(&volume, item, notes)?
        } else {
            self.relative(&volume, item, notes)?
        };

        if let Backing::Directory(name) | Backing::Volume { data: Some(name), .. } = &backing
            && item.is_on(SHARED)?
        {
            self.draft.shared.insert(name.clone());
        }
        let backing = if volume.options.contains(&"ro") { Backing::Other } else { backing };
        self.draft.mounts.insert(go_path::clean(volume.target), backing);
        Ok(())
    }

    fn tmpfs(&mut self, item: &Item) -> Result<(), Note> {
        let size = item.get("tmpfs").map(|more| more.only(&["size"]).and(more.text_of("size")));
        let size = size.transpose()?.flatten().map_or_default(|size| format!(":size={size}"));
        let target = item.text_of("target")?.unwrap_or_default();

        self.draft.flag("--tmpfs", &format!("{target}{size}"));
        self.draft.mounts.insert(go_path::clean(target), Backing::Temporary);
        Ok(())
    }

    fn named(
        &mut self,
        volume: &Volume<'_>,
        item: &Item,
        notes: &mut Notes,
    ) -> Result<Backing, Note> {
        let key = volume.source;
        let all =
            self.context.root.get("volumes").map(Item::pairs).transpose()?.unwrap_or_default();
        let own = all
            .get(key)
            .ok_or_else(|| item.note(format!("`volumes` at the top has no `{key}`")))?;
        own.only(&["name", "external", "driver", "driver_opts", "labels"])?;
        if let Some(driver) = own.get("driver").filter(|driver| driver.text() != Ok("local")) {
            return Err(driver.note("the only driver is `local`"));
        }
        let name = own
            .outer_name(key)?
            .map_or_else(|| format!("{}_{key}", self.context.stack), str::to_owned);
        if !data::is_volume(&name) {
            return Err(own.note(format!("`{name}` is not the name of a volume")));
        }
        if let Some(given) = own.get("name") {
            host_paths::warn_if_personal(&name, given, notes);
        }
        if self.draft.has_peers && own.get("driver_opts").is_none() {
            if let Some(external) = own.get("external").filter(|it| it.flag() != Ok(false)) {
                return Err(external.note("each of the `Peers` gets a volume of its own"));
            }
            let name = peers::add_volume(self.draft, &name, &volume.end());
            return Ok(Backing::Volume { data: Some(name.clone()), name });
        }
        let data = match own.get("driver_opts") {
            Some(options) => self.create(&name, options, volume, notes)?,
            None => Some(name.clone()),
        };

        self.draft.flag("-v", &format!("{name}{}", volume.end()));
        self.draft.data.extend(data.clone());
        let is_external = own.get("external").is_some_and(|it| it.flag() != Ok(false));
        self.draft.external.extend(data.clone().filter(|_| is_external));
        let is_shared = is_external || own.is_on(SHARED)?;
        self.draft.shared.extend(data.clone().filter(|_| is_shared));
        let is_memory =
            own.get("driver_opts").is_some_and(|all| all.text_of("type") == Ok(Some("tmpfs")));
        Ok(if is_memory { Backing::Temporary } else { Backing::Volume { name, data } })
    }

    /// Makes a volume with `driver_opts` before each start. Returns its `Data=`, unless no machine has its files.
    fn create(
        &mut self,
        name: &str,
        options: &Item,
        volume: &Volume<'_>,
        notes: &mut Notes,
    ) -> Result<Option<String>, Note> {
        self.draft.needs_admin(&options.note(""), "give a volume options");

        let is_elsewhere =
            matches!(options.text_of("type")?, Some("nfs" | "nfs4" | "cifs" | "tmpfs"));
        let is_bind =
            !is_elsewhere && options.text_of("o")?.is_some_and(|list| list.contains("bind"));
        let (place, typed) = (
            options.get("device").unwrap_or(options),
            options.text_of("device")?.unwrap_or_default(),
        );
        let mut device = typed.to_owned();
        if is_bind && self.is_moved(typed) {
            device = self.data_directory(typed, volume, place, notes)?;
            self.copies.later.push(line(&["/usr/bin/mkdir", "-p", &device].map(word)));
        } else if is_bind {
            host_paths::warn_if_personal(typed, place, notes);
        }

        let mut words = [DOCKER, "volume", "create", name].map(word).to_vec();
        for (key, value) in options.entries()? {
            let text = if key == "device" { &device } else { value.text()? };
            let option = if value.is_private && !["device", "type"].contains(&key) {
                self.draft.private_word(self.context, &format!("{key}="), text)
            } else {
                word(&format!("{key}={text}"))
            };
            words.extend(["--opt".to_owned(), option]);
        }
        self.draft.preparations.push(line(&words));

        if is_bind {
            return directory_name(&device, options).map(Some);
        }
        Ok((!is_elsewhere).then(|| name.to_owned()))
    }

    /// Returns `true` if a `device` is a relative directory of the stack. 0.2.0 has let it count from the machine's root.
    fn is_moved(&self, device: &str) -> bool {
        let mut deployed =
            self.context.known.deployed.values().flat_map(|file| file.values(SECTION, "Data"));
        !device.is_empty()
            && !device.starts_with('/')
            && !deployed.any(|name| name == go_path::clean(device))
    }

    fn absolute(
        &mut self,
        volume: &Volume<'_>,
        item: &Item,
        notes: &mut Notes,
    ) -> Result<Backing, Note> {
        let path = go_path::clean(volume.source);
        self.draft.flag("-v", &format!("{path}{}", volume.end()));
        self.draft.needs_admin(&item.note(""), "mount a path of the machine");
        host_paths::warn_if_personal(&path, item, notes);
        let is_read_only = volume.options.contains(&"ro");
        if volume.must_exist {
            self.require(&path);
        } else {
            let is_unfilled =
                is_read_only && !self.has_writer(&path, |_, source| source.starts_with('/'));
            host_paths::warn_if_absent(self.context, &path, is_unfilled, item, notes);
        }

        if !host_paths::is_data(&path, is_read_only, item, notes) {
            return Ok(Backing::Other);
        }
        self.draft.data.insert(directory_name(&path, item)?);
        Ok(Backing::Directory(path))
    }

    /// Lets neither the deploy nor a start make a path of the machine.
    fn require(&mut self, path: &str) {
        self.draft.external.insert(path.to_owned());
        if self.draft.improves(
            self.context,
            "it starts only while its `create_host_path: false` path exists",
        ) {
            self.draft.preparations.push(line(&["/usr/bin/test", "-e", path].map(word)));
        }
    }

    /// Returns `true` if a relative directory holds the sources of a service's image.
    fn has_sources(service: &Item, path: &str) -> bool {
        build::context_of(service).is_ok_and(|from| from.is_some_and(|from| is_within(&from, path)))
    }

    /// Returns `true` if any service writes to a relative directory at, above or below `path`.
    fn is_written(&self, path: &str) -> bool {
        self.has_writer(path, |(service, other), source| {
            let is_file =
                || matches!(self.context.project.files.look(other), Ok(Found::File { .. }));
            !(source.starts_with('/') || Self::has_sources(service, other) || is_file())
        })
    }

    /// Returns `true` if a writable mount at, above or below `path` counts. `counts` gets its service with its whole path,
    /// and its source.
    fn has_writer(&self, path: &str, counts: impl Fn((&Item, &str), &str) -> bool) -> bool {
        let services = self
            .context
            .root
            .get("services")
            .and_then(|all| all.entries().ok())
            .unwrap_or_default();
        services.into_iter().any(|(_, service)| {
            let volumes = service.get("volumes").map_or_default(Item::list);
            let volumes = volumes.iter().filter_map(|item| Some((item, parse(item).ok()?)));
            let mut written =
                volumes.filter(|(_, volume)| volume.is_path && !volume.options.contains(&"ro"));
            written.any(|(item, volume)| {
                let other = item.path(volume.source);
                (is_within(path, &other) || is_within(&other, path))
                    && counts((service, &other), volume.source)
            })
        })
    }

    fn relative(
        &mut self,
        volume: &Volume<'_>,
        item: &Item,
        notes: &mut Notes,
    ) -> Result<Backing, Note> {
        let project = self.context.project;
        let path = item.path(volume.source);
        if volume.source.starts_with(['/', '~'])
            && is_within(&path, &project.scope.directory) == volume.source.starts_with('~')
        {
            notes.warn(item.note("the machine's directory for it depends on the place of the Compose file; write a path that begins with `./` or `../`"));
        }

        let is_read_only = volume.options.contains(&"ro");
        // The directory of a database that has run here is closed to the user.
        let found = project.look(&path, item).map_err(|mut note| {
            let data = Directory::new(self.context, item, volume.source, ("", "")).ok();
            note.text.extend(
                data.filter(|_| !is_read_only).map(|it| copies::import_hint(&path, &it.name)),
            );
            note
        })?;
        let has_files = matches!(&found, Found::Directory(names) if !names.is_empty());
        if has_files && Self::has_sources(self.service, &path) {
            notes.warn(
                item.note("the sources of a build are not mounted; its Dockerfile must copy them"),
            );
            return Ok(Backing::Temporary);
        }
        let is_copy = is_read_only && !self.is_written(&path);
        if matches!(found, Found::File { .. }) || (has_files && is_copy) {
            if !is_read_only {
                notes.warn(
                    item.note("the container gets a copy of the file, and cannot write to it"),
                );
            }
            self.copies.show(self.draft, &path, volume.target, item, notes)?;
            return Ok(Backing::Other);
        }

        let directory = self.data_directory(volume.source, volume, item, notes)?;
        if volume.must_exist && found == Found::Missing {
            self.require(&directory);
        } else if !has_files
            && (is_copy || (found == Found::Missing && host_paths::seems_a_file(&path)))
        {
            notes.warn(item.note(format!(
                "`{}` has no files, so the container gets an empty directory",
                volume.source
            )));
        }
        self.draft.flag("-v", &format!("{directory}{}", volume.end()));
        self.draft.data.insert(directory.clone());
        Ok(Backing::Directory(directory))
    }

    /// Returns the machine's path of a relative directory, which gets the user's files while it is empty.
    fn data_directory(
        &mut self,
        source: &str,
        volume: &Volume<'_>,
        item: &Item,
        notes: &mut Notes,
    ) -> Result<String, Note> {
        let directory =
            Directory::new(self.context, item, source, (&self.draft.key, volume.target))?;
        let (path, name) = (item.path(source), directory.name.clone());
        self.draft.directories.push(directory);
        if !matches!(self.context.project.look(&path, item)?, Found::Directory(names) if !names.is_empty())
        {
            self.copies.prepare(self.draft, &path, &name);
            return Ok(name);
        }

        let built_from = build::context_of(self.service)?;
        notes.warn(item.note(if built_from.is_some_and(|from| is_within(&path, &from)) {
            "its files are copied to the machine only once, and hide those of each later image; remove the mount if they are sources"
        } else {
            "its files are copied to the machine only once; with `ro`, each deploy copies them"
        }));
        self.copies.fill(self.draft, &path, &name, item, notes)?;
        Ok(name)
    }
}

/// Keeps the only instance of a service from writing to a share beside its successor.
///
/// `Data=` would do so too, but would end the failover for which the share is there.
pub(super) fn fence_shares(draft: &mut Draft, context: &Context<'_>) {
    let has_share =
        draft.mounts.values().any(|it| matches!(it, Backing::Volume { data: None, .. }));
    let can_move = draft.kind == Kind::Replicated && draft.data.is_empty();
    if has_share
        && can_move
        && !draft.has_replicas()
        && draft.improves(context, "it is fenced, so that it never has its share twice")
    {
        draft.rules.push(("Fence", "true"));
    }
}

fn parse(item: &Item) -> Result<Volume<'_>, Note> {
    let is_path = |source: &str| source.starts_with(['.', '/', '~']);
    let mut volume = if let Value::Text(text) = &item.value {
        let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
            [target] => ("", target, ""),
            [source, target] if !source.is_empty() => (source, target, ""),
            [source, target, options] if !source.is_empty() => (source, target, options),
            _ => return Err(item.note(format!("`{text}` is not `SOURCE:TARGET[:OPTIONS]`"))),
        };
        Volume {
            source,
            target,
            options: options.split(',').collect(),
            is_path: is_path(source),
            must_exist: false,
        }
    } else {
        item.only(&["type", "source", "target", "read_only", "bind", "volume", "consistency"])?;
        let mut options = Vec::from_iter(item.is_on("read_only")?.then_some("ro"));
        if let Some(bind) = item.get("bind") {
            bind.only(&["propagation", "create_host_path", "selinux"])?;
            options.extend(bind.text_of("propagation")?);
        }
        if let Some(volume) = item.get("volume") {
            volume.only(&["nocopy"])?;
            options.extend(volume.is_on("nocopy")?.then_some("nocopy"));
        }
        let is_path = match item.text_of("type")? {
            Some("bind") => true,
            Some("volume") => false,
            Some(_) | None => return Err(item.note("`type` is `volume`, `bind` or `tmpfs`")),
        };
        let of = |key| item.text_of(key).map(Option::unwrap_or_default);
        let creates = item.get("bind").and_then(|bind| bind.get("create_host_path"));
        let must_exist = creates.is_some_and(|it| it.flag() == Ok(false));
        Volume { source: of("source")?, target: of("target")?, options, is_path, must_exist }
    };
    if !volume.target.starts_with('/')
        || [volume.source, volume.target].iter().any(|path| path.contains(':'))
    {
        return Err(item.note("the target is an absolute path, and no path has a `:`"));
    }
    // These are for other systems, or the default.
    volume.options.retain(|option| {
        !matches!(*option, "" | "rw" | "z" | "Z" | "cached" | "delegated" | "consistent")
    });
    Ok(volume)
}
