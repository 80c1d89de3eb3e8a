//! Plans the files, directories and links of a config.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use tracing::warn;

use super::accounts::Accounts;
use super::error::{IgnitionError, at, refuse};
use super::fetch::Fetcher;
use super::keys;
use super::staging::{are_equal, ends_with};
use super::tree::{Content, Entry, Rights, Tree};
use super::{IMAGE_ETC, Prepared};
use crate::wire::ignition::config::{Config, Node, Storage};

/// Files that the boot writes before it reads a config.
const MADE_BY_BOOT: [&str; 3] = ["/etc/environment", "/etc/hostname", "/etc/machine-id"];

/// Staged parts of each file, by its path in the config.
pub(super) type Downloads = BTreeMap<String, Vec<PathBuf>>;

pub(super) async fn download(
    storage: &Storage,
    fetcher: &Fetcher<'_>,
) -> Result<Downloads, IgnitionError> {
    let mut downloads = Downloads::new();
    for file in &storage.files {
        let parts = downloads.entry(file.path.clone()).or_default();
        for resource in file.resources() {
            let staged = fetcher.file(resource, Path::new(&file.path), u64::MAX).await;
            parts.push(staged.map_err(at("file", &file.path))?);
        }
    }
    Ok(downloads)
}

pub(super) fn plan(
    config: &Config,
    prepared: &Prepared,
    tree: &mut Tree<'_>,
) -> Result<(), IgnitionError> {
    let storage = &config.storage;
    let Prepared { downloads, accounts, leftovers, .. } = prepared;
    link_homes(storage, accounts, tree)?;
    let lists =
        [("directory", &storage.directories), ("file", &storage.files), ("link", &storage.links)];
    let mut all = Vec::new();
    for (kind, node) in
        lists.into_iter().flat_map(|(kind, nodes)| nodes.iter().map(move |node| (kind, node)))
    {
        all.push((node.hard, tree.resolve(&node.path).map_err(at(kind, &node.path))?, kind, node));
    }
    // Directories come before their contents, and hard links after their targets.
    all.sort_by(|one, other| (one.0, &one.1).cmp(&(other.0, &other.1)));
    for (_, _, kind, node) in all {
        let mut plan = || {
            let path = tree.resolve(&node.path)?;
            let is_leftover = leftovers.written.contains(&path);
            let planner = Planner { node, old: tree.look(&path)?, path, accounts, is_leftover };
            match kind {
                "directory" => planner.folder(tree),
                "file" => planner.file(&downloads[&node.path], tree),
                _ if node.hard => planner.hard_link(tree),
                _ => planner.link(tree),
            }
        };
        plan().map_err(at(kind, &node.path))?;
    }
    Ok(())
}

/// Lets paths below `/var/home`, where Fedora CoreOS has the homes, lead to the homes of this system.
fn link_homes(
    storage: &Storage,
    accounts: &Accounts,
    tree: &mut Tree<'_>,
) -> Result<(), IgnitionError> {
    let paths = storage.nodes().into_iter().flat_map(|(_, nodes)| nodes).map(|node| &node.path);
    let names: BTreeSet<_> = paths
        .filter_map(|path| Some(path.strip_prefix("/var/home/")?.split_once('/')?.0))
        .collect();
    for user in names.into_iter().filter_map(|name| accounts.user(name)) {
        let path = tree.resolve(format!("/var/home/{}", user.name))?;
        let is_listed = storage
            .nodes()
            .iter()
            .flat_map(|(_, nodes)| *nodes)
            .any(|node| Path::new(&node.path) == path && node.overwrite);
        if tree.follow(&path)? == tree.follow(&user.home)? {
            continue;
        }
        if tree.look(&path)?.is_some() || is_listed {
            warn!("`{}` is not the home of `{}`; set its `home_dir`", path.display(), user.name);
        } else {
            tree.link(path, &user.home)?;
        }
    }
    Ok(())
}

struct Planner<'a> {
    node: &'a Node,
    path: PathBuf,
    old: Option<Entry>,
    accounts: &'a Accounts,
    /// `true` if a failed run may have written the path.
    is_leftover: bool,
}

impl Planner<'_> {
    /// Returns the rights that the config gives, and otherwise those of `kept`.
    fn rights(&self, kept: Rights) -> Result<Rights, IgnitionError> {
        Ok(Rights {
            mode: self.node.mode.and_then(|mode| mode.try_into().ok()).unwrap_or(kept.mode),
            uid: self.accounts.uid(&self.node.user)?.unwrap_or(kept.uid),
            gid: self.accounts.gid(&self.node.group)?.unwrap_or(kept.gid),
        })
    }

    /// Refuses to replace an entry without `overwrite`, unless nobody has chosen to have it.
    fn check_free(&self, tree: &Tree<'_>) -> Result<(), IgnitionError> {
        let Some((old, _)) = self.old.as_ref().filter(|_| !self.node.overwrite) else {
            return Ok(());
        };
        let lower = self
            .path
            .strip_prefix("/etc")
            .ok()
            .map(|rest| tree.look(&Path::new(IMAGE_ETC).join(rest)));
        let is_image = match (old, lower.transpose()?.flatten()) {
            (Content::File(own), Some((Content::File(lower), _))) => are_equal(own, &lower),
            (Content::Link(own), Some((Content::Link(lower), _))) => *own == lower,
            _ => false,
        };
        if is_image
            || self.is_leftover && *old != Content::Folder
            || MADE_BY_BOOT.iter().any(|made| self.path == Path::new(made))
            || keys::is_generated(&self.path, tree)
        {
            return Ok(());
        }
        let what = match old {
            Content::Folder => "a directory".to_owned(),
            Content::File(_) | Content::Other => "a file".to_owned(),
            Content::Link(target) => format!("a link to `{}`", target.display()),
        };
        refuse(format!("{what} is there already, and `overwrite` is not set"))
    }

    fn folder(&self, tree: &mut Tree<'_>) -> Result<(), IgnitionError> {
        // It may be a link of `link_homes`.
        if matches!(self.old, Some((Content::Link(_), _)))
            && self.path.parent() == Some(Path::new("/var/home"))
            && !self.node.overwrite
        {
            let path = tree.follow(&self.path)?;
            return Planner { old: tree.look(&path)?, path, ..*self }.folder(tree);
        }
        if let Some((Content::Folder, kept)) = self.old.as_ref().filter(|_| !self.node.overwrite) {
            return tree.adjust(&self.path, self.rights(*kept)?);
        }
        self.check_free(tree)?;
        tree.put(&self.path, Content::Folder, self.rights(Rights::ours(0o755))?)
    }

    fn file(&self, parts: &[PathBuf], tree: &mut Tree<'_>) -> Result<(), IgnitionError> {
        let mut all: Vec<_> = parts.iter().collect();
        let mut kept = Rights::ours(0o644);
        match &self.old {
            Some((Content::File(old), rights)) if self.node.contents.source.is_none() => {
                let is_appended =
                    self.is_leftover && ends_with(old, &tree.joined(&self.path, &all)?);
                if parts.is_empty() || is_appended {
                    return tree.adjust(&self.path, self.rights(*rights)?);
                }
                all.insert(0, old);
                kept = *rights;
            }
            Some((Content::File(old), rights))
                if !self.node.overwrite && matches!(parts, [new] if are_equal(old, new)) =>
            {
                return tree.adjust(&self.path, self.rights(*rights)?);
            }
            Some(_) | None => self.check_free(tree)?,
        }
        let staged =
            if let [only] = all[..] { only.clone() } else { tree.joined(&self.path, &all)? };
        tree.put(&self.path, Content::File(staged), self.rights(kept)?)
    }

    fn link(&self, tree: &mut Tree<'_>) -> Result<(), IgnitionError> {
        let link = Content::Link(PathBuf::from(&self.node.target));
        if self.node.target.contains('\0') {
            return refuse("no file can have the name of its target");
        }
        if let Some((_, kept)) = self.old.as_ref().filter(|old| old.0 == link) {
            return tree.adjust(&self.path, self.rights(*kept)?);
        }
        self.check_free(tree)?;
        tree.put(&self.path, link, self.rights(Rights::ours(0o777))?)
    }

    fn hard_link(&self, tree: &mut Tree<'_>) -> Result<(), IgnitionError> {
        let target = tree.resolve(self.path.with_file_name("").join(&self.node.target))?;
        let Some(entry) = tree
            .look(&target)?
            .filter(|(content, _)| *content != Content::Folder && !target.starts_with(&self.path))
        else {
            return refuse(format!("there is no other file `{}`", target.display()));
        };
        if !matches!((&self.old, &entry.0), (Some((Content::File(old), _)), Content::File(new)) if are_equal(old, new))
        {
            self.check_free(tree)?;
        }
        tree.hard_link(&self.path, &target, entry)
    }
}
