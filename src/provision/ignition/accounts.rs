//! Users and groups. The programs of `shadow` change a copy of the files, so they judge a config before it is applied.

use std::fs;
use std::path::{Path, PathBuf};

use super::error::{IgnitionError, at, refuse};
use super::leftovers::Leftovers;
use super::staging::{Staging, are_equal};
use super::tree::{Content, Folders, NULL, Rights, Tree};
use super::{Target, valued};
use crate::wire::ignition::config::{Group, Owner, Passwd, User};
use base::file_error::failed;
use base::host::User as Account;
use base::host::users::{group_in, group_name_in, user_in};

/// Files in `/etc` that the programs change, in the order in which they are replaced, and those that they read.
pub(super) const CHANGED: [&str; 6] = ["gshadow", "group", "shadow", "passwd", "subuid", "subgid"];
const READ: [&str; 2] = ["login.defs", "default/useradd"];

/// File with which each boot restores the user `core` and its groups.
const CORE: &str = "sysusers.d/corebox-core.conf";

/// Mode of a home that root keeps for a user who has been taken back.
pub(super) const LOCKED: u32 = 0o700;

/// Users and groups after the config.
#[derive(Debug, Default)]
pub(super) struct Accounts {
    /// Root of the copies.
    prefix: PathBuf,
    /// Text of `/etc/passwd` before the config.
    old_users: String,
    pub(super) users: String,
    pub(super) groups: String,
}

impl Accounts {
    /// Begins with the users that the machine had before any failed run.
    pub(super) async fn prepare(
        target: &Target,
        passwd: &Passwd,
        leftovers: &Leftovers,
        staging: &Staging,
    ) -> Result<Self, IgnitionError> {
        let tree = Tree::new(&target.root, &Folders::new(), staging);
        let prefix = staging.name_for(Path::new("/etc"));
        let text = |name| tree.text(format!("/etc/{name}")).map(Option::unwrap_or_default);
        let mut accounts = Self {
            prefix,
            old_users: text("passwd")?,
            users: leftovers.reverted("passwd", text("passwd")?),
            groups: leftovers.reverted("group", text("group")?),
        };
        // A user with only keys needs no program, and so no root for a preview.
        let has_settings = |user: &&User| {
            let keys = user.ssh_authorized_keys.clone();
            **user != User { name: user.name.clone(), ssh_authorized_keys: keys, ..User::default() }
                || accounts.user(&user.name).is_none()
        };
        let users: Vec<_> = passwd.users.iter().filter(has_settings).collect();
        if users.is_empty() && passwd.groups.is_empty() && !leftovers.has_accounts() {
            return Ok(accounts);
        }
        fs::create_dir_all(accounts.copy("default")).map_err(failed("create", &accounts.prefix))?;
        for name in CHANGED.iter().chain(&READ) {
            if let Some(text) = tree.text(format!("/etc/{name}"))? {
                fs::write(accounts.copy(name), leftovers.reverted(name, text))
                    .map_err(failed("write", &accounts.copy(name)))?;
            }
        }
        let (removed, groups): (Vec<_>, Vec<_>) =
            passwd.groups.iter().partition(|group| group.should_exist == Some(false));
        for group in groups {
            let command = accounts.group_command(group);
            accounts.run(target, command, &group.name).await.map_err(at("group", &group.name))?;
        }
        for user in users {
            let command = accounts.user_command(user);
            accounts.run(target, command, &user.name).await.map_err(at("user", &user.name))?;
        }
        for group in removed {
            let command = accounts.group_command(group);
            accounts.run(target, command, &group.name).await.map_err(at("group", &group.name))?;
        }
        Ok(accounts)
    }

    pub(super) fn user(&self, name: &str) -> Option<Account> {
        user_in(&self.users, name)
    }

    pub(super) fn old_user(&self, name: &str) -> Option<Account> {
        user_in(&self.old_users, name)
    }

    /// Returns the users that the machine has now.
    pub(super) fn old_users(&self) -> impl Iterator<Item = Account> {
        self.old_users.lines().filter_map(|line| user_in(line, line.split(':').next()?))
    }

    pub(super) fn uid(&self, owner: &Owner) -> Result<Option<u32>, IgnitionError> {
        id(owner, "user", || Some(self.user(&owner.name)?.uid))
    }

    pub(super) fn gid(&self, owner: &Owner) -> Result<Option<u32>, IgnitionError> {
        id(owner, "group", || group_in(&self.groups, &owner.name))
    }

    fn copy(&self, name: &str) -> PathBuf {
        self.prefix.join("etc").join(name)
    }

    /// Runs a command on the copies. One without options that is not a creation or removal has nothing to do.
    async fn run(
        &mut self,
        target: &Target,
        mut words: Vec<String>,
        name: &str,
    ) -> Result<(), IgnitionError> {
        if words.is_empty() || words.len() == 1 && words[0].ends_with("mod") {
            return Ok(());
        }
        words.extend(["--prefix", &self.prefix.to_string_lossy(), "--", name].map(str::to_owned));
        target.run(&words, "").await?;
        let read =
            |name| fs::read_to_string(self.copy(name)).map_err(failed("read", &self.copy(name)));
        (self.users, self.groups) = (read("passwd")?, read("group")?);
        Ok(())
    }

    fn group_command(&self, group: &Group) -> Vec<String> {
        let gid = group.gid.map_or_default(|gid| gid.to_string());
        let options = valued(&[("--gid", &gid), ("--password", &group.password_hash)]);
        let is_free = gid.parse().is_ok_and(|gid| group_name_in(&self.groups, gid).is_none());
        let words = match (group.should_exist, group_in(&self.groups, &group.name)) {
            (Some(false), None) => Vec::new(),
            (Some(false), Some(_)) => vec!["groupdel"],
            // Older versions look for the id among the groups of the running system.
            (_, Some(_)) if is_free => [vec!["groupmod", "--non-unique"], options].concat(),
            (_, Some(_)) => [vec!["groupmod"], options].concat(),
            (_, None) => ["groupadd"]
                .into_iter()
                .chain(options)
                .chain(group.system.then_some("--system"))
                .collect(),
        };
        words.into_iter().map(str::to_owned).collect()
    }

    fn user_command(&self, user: &User) -> Vec<String> {
        let is_new = self.user(&user.name).is_none();
        let uid = user.uid.map_or_default(|uid| uid.to_string());
        let groups = user.groups.join(",");
        // An empty hash would let everybody in.
        let password = user
            .password_hash
            .as_deref()
            .or(is_new.then_some(""))
            .map(|hash| if hash.is_empty() { "*" } else { hash });
        // A group with the user's name may be one of the config.
        let has_own_group =
            is_new && !user.no_user_group && group_in(&self.groups, &user.name).is_some();
        let options = valued(&[
            ("--password", password.unwrap_or_default()),
            ("--uid", &uid),
            ("--comment", &user.gecos),
            ("--home", &user.home_dir),
            (
                "--gid",
                if user.primary_group.is_empty() && has_own_group {
                    &user.name
                } else {
                    &user.primary_group
                },
            ),
            ("--groups", &groups),
            ("--shell", if user.shell.is_empty() && is_new { "/bin/bash" } else { &user.shell }),
        ]);
        let flags = [("--no-user-group", user.no_user_group), ("--system", user.system)];
        let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag).collect();
        let words = match (user.should_exist, is_new) {
            (Some(false), true) => Vec::new(),
            (Some(false), false) => vec!["userdel"],
            (_, false) => ["usermod"]
                .into_iter()
                .chain(options)
                .chain(user.keeps_groups.then_some("--append"))
                .collect(),
            (_, true) => {
                [vec!["useradd", "--no-create-home", "--no-log-init"], options, flags].concat()
            }
        };
        words.into_iter().map(str::to_owned).collect()
    }

    /// Plans the changed files, and the homes.
    pub(super) fn plan(
        &self,
        passwd: &Passwd,
        leftovers: &Leftovers,
        tree: &mut Tree<'_>,
    ) -> Result<(), IgnitionError> {
        for name in CHANGED.into_iter().filter(|name| self.copy(name).exists()) {
            let path = tree.follow(Path::new("/etc").join(name))?;
            match tree.look(&path)? {
                Some((Content::File(old), _)) if are_equal(&old, &self.copy(name)) => {}
                old => tree.put(
                    &path,
                    Content::File(self.copy(name)),
                    old.map_or(Rights::ours(0o600), |(_, rights)| rights),
                )?,
            }
        }
        // A mount can hide the home of the administrator, whom the config need not name.
        let core = User { name: "core".to_owned(), ..User::default() };
        let core = passwd.users.iter().all(|user| user.name != core.name).then_some(&core);
        for user in passwd.users.iter().chain(core) {
            self.home(user, tree).map_err(at("user", &user.name))?;
            if user.name != "core" || tree.look(&Path::new("/usr/lib").join(CORE))?.is_none() {
                continue;
            }
            let mask = Path::new("/etc").join(CORE);
            if user.should_exist == Some(false) || !user.groups.is_empty() && !user.keeps_groups {
                tree.link(mask, NULL)?;
            } else if leftovers.written.contains(&mask) {
                tree.remove(&mask)?;
            }
        }
        Ok(())
    }

    fn home(&self, user: &User, tree: &mut Tree<'_>) -> Result<(), IgnitionError> {
        let own_home = |tree: &Tree<'_>| -> Result<_, IgnitionError> {
            let Some(account) = self.old_user(&user.name) else { return Ok(None) };
            let home = tree.follow(&account.home)?;
            let is_own = account.uid != 0
                && tree.look(&home)?.is_some_and(|(_, rights)| rights.uid == account.uid);
            Ok(is_own.then_some((account, home)))
        };
        let old = own_home(tree)?;
        let Some(new) = self.user(&user.name) else {
            return old.map_or(Ok(()), |(_, home)| tree.remove(&home));
        };
        let home = tree.follow(&new.home)?;
        let is_wanted = !user.no_create_home
            && (self.old_user(&user.name).is_none() || !user.ssh_authorized_keys.is_empty());
        let source = if old.is_some() { tree.unchanged() } else { tree.unmounted() };
        match (own_home(&source)?, tree.look(&home)?) {
            (Some((_, from)), None)
                if old.is_some()
                    && !home.starts_with(&from)
                    && tree.is_one_file_system(&from, &home) =>
            {
                tree.rename(&from, &home)?;
            }
            // The old home is on another file system, and stays there.
            (Some((_, from)), None) if !user.no_create_home => {
                let mode = source.look(&from)?.map_or(0o700, |(_, rights)| rights.mode);
                tree.put(&home, Content::Folder, Rights { mode, uid: new.uid, gid: new.gid })?;
                copy(&source, &from, &home, &new, tree)?;
            }
            (_, None) if is_wanted => {
                let rules = tree.text("/etc/login.defs")?.unwrap_or_default();
                let mode = rules.lines().find_map(|line| {
                    u32::from_str_radix(line.strip_prefix("HOME_MODE")?.trim(), 8).ok()
                });
                tree.put(
                    &home,
                    Content::Folder,
                    Rights { mode: mode.unwrap_or(0o755), uid: new.uid, gid: new.gid },
                )?;
                copy(&source, &source.follow("/etc/skel")?, &home, &new, tree)?;
            }
            // It is from a failed run or an earlier installation, in which the user had another id.
            (_, Some((Content::Folder, rights)))
                if old.is_none()
                    && home.ends_with(&new.name)
                    && rights.uid != new.uid
                    && (rights.uid != 0 || rights == Rights::ours(LOCKED)) =>
            {
                adopt(&home, rights, &new, tree)?;
            }
            _ => {}
        }
        old.filter(|(old, _)| (old.uid, old.gid) != (new.uid, new.gid))
            .map_or(Ok(()), |(old, _)| hand_over(&home, &old, &new, tree))
    }
}

fn id(
    owner: &Owner,
    kind: &str,
    find: impl Fn() -> Option<u32>,
) -> Result<Option<u32>, IgnitionError> {
    let found = match owner.id {
        None if owner.name.is_empty() => return Ok(None),
        None => find(),
        Some(id) => u32::try_from(id).ok().filter(|id| *id < u32::MAX),
    };
    let name = owner.id.map_or_else(|| owner.name.clone(), |id| id.to_string());
    found.map_or_else(|| refuse(format!("there is no {kind} `{name}`")), |id| Ok(Some(id)))
}

/// Copies the contents of a directory for a user.
fn copy(
    source: &Tree<'_>,
    from: &Path,
    to: &Path,
    user: &Account,
    tree: &mut Tree<'_>,
) -> Result<(), IgnitionError> {
    for path in source.children(from) {
        let Some((mut content, rights)) =
            source.look(&path)?.filter(|(content, _)| *content != Content::Other)
        else {
            continue;
        };
        let new = to.join(path.file_name().unwrap_or_default());
        if let Content::File(real) = &mut content {
            *real = tree.joined(&new, &[real])?;
        }
        tree.put(&new, content.clone(), Rights { uid: user.uid, gid: user.gid, ..rights })?;
        if content == Content::Folder {
            copy(source, &path, &new, user, tree)?;
        }
    }
    Ok(())
}

/// Gives a home to its user, with all in it that is not root's.
fn adopt(
    home: &Path,
    rights: Rights,
    user: &Account,
    tree: &mut Tree<'_>,
) -> Result<(), IgnitionError> {
    tree.adjust(home, Rights { uid: user.uid, gid: user.gid, ..rights })?;
    for child in tree.children(home) {
        if let Some((_, Rights { uid: uid @ 1.., gid, .. })) = tree.look(&child)? {
            hand_over(&child, &Account { uid, gid, ..user.clone() }, user, tree)?;
        }
    }
    Ok(())
}

/// Gives a user's files the new ids.
fn hand_over(
    path: &Path,
    old: &Account,
    new: &Account,
    tree: &mut Tree<'_>,
) -> Result<(), IgnitionError> {
    let Some((content, rights)) = tree.look(path)?.filter(|(_, rights)| rights.uid == old.uid)
    else {
        return Ok(());
    };
    tree.adjust(
        path,
        Rights {
            uid: new.uid,
            gid: if rights.gid == old.gid { new.gid } else { rights.gid },
            ..rights
        },
    )?;
    let children = tree.children(path).into_iter().filter(|_| content == Content::Folder);
    children.collect::<Vec<_>>().iter().try_for_each(|child| hand_over(child, old, new, tree))
}
