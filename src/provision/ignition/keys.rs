//! Plans the ssh keys of a config: the set `ignition`, merged with the others as `update-ssh-keys` does.

use std::path::Path;

use tracing::warn;

use super::accounts::Accounts;
use super::error::{IgnitionError, at, refuse};
use super::tree::{Content, Rights, Tree};
use crate::ssh_keys::fragments::{Fragments, HEADER, Name};
use crate::wire::ignition::config::Passwd;
use base::host::User as Account;

const SETS: &str = ".ssh/authorized_keys.d";
const MERGED: &str = ".ssh/authorized_keys";

/// Returns `true` for a file that is made of the sets.
pub(super) fn is_generated(path: &Path, tree: &Tree<'_>) -> bool {
    path.ends_with(MERGED)
        && tree.text(path).is_ok_and(|text| text.is_some_and(|text| text.starts_with(HEADER)))
}

/// Plans the folders of the users with keys. They come before the files of the config, whose parents are root's.
pub(super) fn make_folders(
    passwd: &Passwd,
    accounts: &Accounts,
    tree: &mut Tree<'_>,
) -> Result<(), IgnitionError> {
    let with_keys = passwd.users.iter().filter(|user| !user.ssh_authorized_keys.is_empty());
    with_keys
        .filter_map(|user| accounts.user(&user.name))
        .try_for_each(|it| folders(&it, tree).map_err(at("user", &it.name)))
}

fn folders(user: &Account, tree: &mut Tree<'_>) -> Result<(), IgnitionError> {
    if tree.look(&tree.follow(&user.home)?)?.is_none() {
        return refuse(format!(
            "the keys need the home `{}`, which is not created",
            user.home.display()
        ));
    }
    for folder in [".ssh", SETS] {
        let path = tree.follow(user.home.join(folder))?;
        let mode = tree.look(&path)?.filter(|it| it.0 == Content::Folder).map(|it| it.1.mode);
        let rights = Rights { mode: mode.unwrap_or(0o700), uid: user.uid, gid: user.gid };
        if mode.is_some() {
            tree.adjust(&path, rights)
        } else {
            tree.put(&path, Content::Folder, rights)
        }?;
    }
    Ok(())
}

/// Plans the keys of each user who has some in the config, also as files.
pub(super) fn plan(
    passwd: &Passwd,
    accounts: &Accounts,
    tree: &mut Tree<'_>,
) -> Result<(), IgnitionError> {
    let named = passwd.users.iter().map(|user| (&*user.name, &user.ssh_authorized_keys[..]));
    let usual = ["core", "root"]
        .into_iter()
        .filter(|name| passwd.users.iter().all(|user| user.name != *name));
    for (name, keys) in named.chain(usual.map(|name| (name, &[][..]))) {
        let Some(user) = accounts.user(name) else { continue };
        let home = tree.follow(&user.home)?;
        let has_files =
            [SETS, MERGED].iter().any(|it| tree.planned_below(&home.join(it)).next().is_some());
        if has_files || !keys.is_empty() {
            merge(&user, keys, tree).map_err(at("user", name))?;
        }
    }
    Ok(())
}

fn merge(user: &Account, keys: &[String], tree: &mut Tree<'_>) -> Result<(), IgnitionError> {
    folders(user, tree)?;
    let (sets, rights) =
        (tree.follow(user.home.join(SETS))?, Rights { mode: 0o600, uid: user.uid, gid: user.gid });
    if !keys.is_empty() {
        let lines: String = keys.iter().flat_map(|key| [key.trim_end(), "\n"]).collect();
        tree.write(sets.join("ignition"), &lines, rights)?;
    }
    let mut fragments = Fragments::default();
    if let Some(own) = tree.text(user.home.join(MERGED))?.filter(|text| !text.starts_with(HEADER)) {
        fragments.adopt(&own);
        fragments
            .0
            .iter()
            .try_for_each(|(name, text)| tree.write(sets.join(name.as_str()), text, rights))?;
    }
    for path in tree.children(&sets) {
        let name = Name::parse(&path.file_name().unwrap_or_default().to_string_lossy());
        fragments.0.extend(name.ok().zip(tree.text(&path)?));
    }
    let (text, bad) = fragments.render();
    for (set, bad) in bad {
        warn!("keys of `{}`, set `{set}`: {bad}", user.name);
    }
    tree.write(user.home.join(MERGED), &text, rights)
}
