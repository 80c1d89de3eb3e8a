//! Lets the owner in after a config has failed: sets up each user who could log in, as well as it can.

use std::path::Path;

use serde_json::{Value, json};
use tracing::warn;

use super::Target;
use super::accounts::Accounts;
use super::error::IgnitionError;
use super::journal::Journal;
use super::leftovers::Leftovers;
use super::mounts::Mounts;
use super::staging::Staging;
use super::{Prepared, children};
use crate::wire::ignition::config::{Config, Passwd, User};
use crate::wire::ignition::fit::{Dialect, fit};
use crate::wire::ignition::{self, Report, Version, data_url, schema};
use base::exit::chain;
use base::yaml;

/// Number of places with the word `passwd` that are tried as the section.
const MENTIONS_MAX: usize = 8;

/// Butane sections beside `passwd`.
const SECTIONS: [&str; 6] =
    ["variant", "version", "ignition", "storage", "systemd", "kernel_arguments"];

/// Sets up the users with keys or a password. A mistake of one costs the others nothing.
pub(super) async fn let_owner_in(target: &Target, config: Config) {
    let Passwd { mut groups, mut users } = with_keys_of_files(config);
    users.retain(|user| user.should_exist != Some(false));
    users.retain(|user| !user.ssh_authorized_keys.is_empty() || user.password_hash.is_some());
    // A journal of another version needs its staged files.
    if users.is_empty() || Staging::of(&target.root).journal().exists() {
        return;
    }
    groups.retain(|group| group.should_exist != Some(false));
    for user in &mut users {
        // The home may be on a disk that is not mounted.
        (user.home_dir, user.no_create_home) = (String::new(), user.ssh_authorized_keys.is_empty());
    }
    let all = Passwd { groups, users };
    if apply(target, all.clone(), Leftovers::read(&target.root)).await.is_ok() {
        return;
    }
    let mut earlier = Leftovers::read(&target.root);
    let groups =
        all.groups.into_iter().map(|group| vec![Passwd { groups: vec![group], users: Vec::new() }]);
    for choices in groups {
        apply_first(target, choices, &mut earlier).await;
    }
    for user in &all.users {
        let groups = std::fs::read_to_string(target.at("/etc/group")).unwrap_or_default();
        let choices =
            fallbacks(user, &groups).map(|user| Passwd { groups: Vec::new(), users: vec![user] });
        if !apply_first(target, choices.into(), &mut earlier).await {
            warn!(user = user.name, "user cannot be set up");
        }
    }
}

/// Returns a user with ever fewer of the settings that can be refused. None of them has more rights than the first.
fn fallbacks(user: &User, groups: &str) -> [User; 4] {
    let exists = |group: &String| {
        let mut known = groups.lines().map(|line| line.split(':').collect::<Vec<_>>());
        known.any(|fields| fields.first() == Some(&&**group) || fields.get(2) == Some(&&**group))
    };
    let known = User {
        groups: user.groups.iter().filter(|group| exists(group)).cloned().collect(),
        primary_group: Some(user.primary_group.clone()).filter(exists).unwrap_or_default(),
        ..user.clone()
    };
    let plain = User { uid: None, gecos: String::new(), ..known.clone() };
    let locked = User { password_hash: None, ..plain.clone() };
    // One who exists needs no program for keys alone.
    let keys = User {
        name: user.name.clone(),
        ssh_authorized_keys: user.ssh_authorized_keys.clone(),
        shell: user.shell.clone(),
        ..User::default()
    };
    [known, plain, locked, keys]
}

/// Applies the first choice that works. That also takes back the users of `earlier` runs.
async fn apply_first(target: &Target, choices: Vec<Passwd>, earlier: &mut Leftovers) -> bool {
    for passwd in choices {
        match apply(target, passwd, earlier.clone()).await {
            Ok(()) => {
                *earlier = Leftovers::default();
                return true;
            }
            Err(error) => warn!("{}", chain(&error)),
        }
    }
    false
}

async fn apply(target: &Target, passwd: Passwd, leftovers: Leftovers) -> Result<(), IgnitionError> {
    let staging = Staging::within(&target.root)?;
    let applied = async {
        let accounts = Accounts::prepare(target, &passwd, &leftovers, &staging).await?;
        let prepared = Prepared { accounts, leftovers, ..Prepared::default() };
        let config = Config { passwd, ..Config::default() };
        let mounts = Mounts::default();
        Journal::of(target.plan(&config, &prepared, &mounts, &staging)?, &mounts)?
            .commit(target, &staging)
            .await
    };
    let applied = applied.await;
    staging.remove();
    applied
}

/// Returns the users, with the keys that the config has as files in their homes.
fn with_keys_of_files(Config { mut passwd, storage, .. }: Config) -> Passwd {
    for file in &storage.files {
        let Some((home, _)) = file.path.split_once("/.ssh/authorized_keys") else { continue };
        let name = Path::new(home).file_name().unwrap_or_default().to_string_lossy();
        if name == "core" && passwd.users.iter().all(|user| user.name != name) {
            passwd.users.push(User { name: name.to_string(), ..User::default() });
        }
        let is_owner = |user: &&mut User| match &*user.home_dir {
            "" => {
                user.name == name
                    && ["/home", "/var/home"].iter().any(|top| home == format!("{top}/{name}"))
            }
            own => own == home,
        };
        let Some(user) = passwd.users.iter_mut().find(is_owner) else { continue };
        // Content with a hash is trusted only after its check.
        let inline = file.resources().filter(|part| part.verification.hash.is_none());
        let texts =
            inline.filter_map(|part| ignition::text(&data_url::decode(part.url()).ok()?).ok());
        user.ssh_authorized_keys.extend(texts);
    }
    passwd
}

/// Returns a config with the section `passwd` of a text that cannot be read as a whole.
pub(super) fn salvaged(text: &str) -> Value {
    let is_key = |line: &str, key: &str| {
        line.split_once(':').is_some_and(|(name, _)| name.trim_matches(['"', '\'']) == key)
    };
    let mut lines = text.lines().skip_while(|line| !is_key(line, "passwd"));
    let is_json = text.lines().any(|line| line.starts_with('{'));
    if let Some(head) = lines.next().filter(|_| !is_json) {
        // The mistake may be the indentation of the next section.
        let is_section = |line: &str| {
            line.starts_with(char::is_alphabetic)
                || SECTIONS.iter().any(|section| is_key(line.trim_start(), section))
        };
        let body: Vec<_> = lines.take_while(|line| !is_section(line)).collect();
        let alone = format!("variant: flatcar\nversion: 1.1.0\n{head}\n{}", body.join("\n"));
        return json!({"passwd": children::read(&alone).config["passwd"]});
    }
    let uncommented: Vec<_> =
        text.lines().map(str::trim).filter(|line| !children::is_comment(line)).collect();
    let text = uncommented.join(" ");
    // As YAML, JSON may have a comma before a bracket.
    let tree = text
        .match_indices("\"passwd\"")
        .take(MENTIONS_MAX)
        .find_map(|(at, _)| yaml::parse(&format!("{{{}}}", first_member(&text[at..])?)).ok());
    let fitted = tree.map(|tree| {
        fit(&tree, schema::CONFIG, Dialect::Json, Version::NEWEST, &mut Report::default())
    });
    fitted.unwrap_or_default()
}

/// Returns JSON text up to the end of its first object.
fn first_member(text: &str) -> Option<&str> {
    let mut depth = 0;
    let mut is_quoted = false;
    let mut is_escaped = false;
    for (at, character) in text.char_indices() {
        match character {
            '"' if !is_escaped => is_quoted = !is_quoted,
            '{' if !is_quoted => depth += 1,
            '}' if !is_quoted && depth <= 1 => return Some(&text[..=at]),
            '}' if !is_quoted => depth -= 1,
            _ => {}
        }
        is_escaped = character == '\\' && !is_escaped;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_found_beside_a_syntax_error() {
        let users = "\n  users:\n    - name: core\n      ssh_authorized_keys: [key]\n";
        for text in [
            format!("variant: fcos\npasswd:{users} storage:\n  files: []\n"),
            format!("variant: fcos\n\"passwd\":{users}storage: [\n"),
            r#"{"ignition": {,}, "passwd": {"users": [{"name": "core", "sshAuthorizedKeys": ["key"],}]}}"#.to_owned(),
        ] {
            assert_eq!(salvaged(&text)["passwd"]["users"][0]["sshAuthorizedKeys"][0], "key", "{text}");
        }
    }
}
