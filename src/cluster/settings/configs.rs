//! Writes the settings into the configs of the cluster's directory, so that new machines begin with them.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::json;

use crate::admin::founding::{self, Folder, MemberFile, indent_of, parsed};
use crate::error::{Result, invalid};
use crate::settings::{change, fetch_secrets, now};
use crate::store::Store;
use base::net::tls::Secret;
use provision::wire::kept::{SEED, SettingsCopy};
use provision::wire::ssh_keys::PublicKey;
use rpc::wire::settings::{ENDED, PEOPLE, SSH_KEYS, Settings};
use rpc::wire::trust::fingerprint;

const COMMENT: &str = "# `corebox cluster settings` shows these. They hold over the other lines.";

impl Folder {
    /// Returns the fingerprints of the present secret and of all earlier ones.
    pub(crate) fn authorities(&self) -> Result<BTreeSet<String>> {
        let file = MemberFile::read(&self.member())?;
        let mut secrets = self.former_secrets()?;
        secrets.extend(file.former().map(str::to_owned));
        secrets.push(file.secret);
        Ok(secrets
            .iter()
            .map(|it| fingerprint(&Secret::new(it)))
            .collect::<std::io::Result<_>>()?)
    }

    /// Returns the fingerprints of the ssh keys in both configs.
    pub(crate) fn ssh_keys(&self) -> BTreeSet<String> {
        let configs =
            [self.member(), self.worker()].map(|path| parsed(&founding::read(&path).ok()?));
        let lines = configs.into_iter().flatten().flat_map(|config| config.ssh_authorized_keys);
        lines.filter_map(|line| Some(PublicKey::of(&line)?.fingerprint())).collect()
    }

    /// Returns the settings that a new member needs: the directory's own, and those of the store.
    pub(crate) async fn seed(&self, store: &Store, stored: &Settings) -> Result<SettingsCopy> {
        let mut seed = MemberFile::read(&self.member())?.seed();

        seed.settings.merge(stored);
        seed.authorities = self.authorities()?;
        // A rotation by 0.2.0 has left no entry.
        for secret in self.former_secrets()? {
            let ended = fingerprint(&Secret::new(&secret))?;
            if seed.settings.item(&ENDED, &ended).is_none() {
                seed.settings.set_item(&ENDED, &ended, &true, 0);
            }
        }
        fetch_secrets(store, &mut seed).await?;

        // User-data is short, and a certificate that is not refused needs no record.
        let people = seed.settings.items(&PEOPLE).into_iter();
        let needless = people
            .filter(|(_, it)| !it.is_revoked || it.expires.is_some_and(|end| end + 86_400 < now()));
        let needless: BTreeSet<_> =
            needless.map(|(name, _)| format!("{}{name}", PEOPLE.name)).collect();
        seed.settings.0.retain(|name, _| !needless.contains(name));
        Ok(seed)
    }

    /// Rewrites both configs.
    pub(crate) async fn write_settings(&self, store: &Store, stored: &Settings) -> Result<()> {
        let seed = self.seed(store, stored).await?;

        // Only the directory knows of a rotation by 0.2.0.
        let mut ended = seed.settings.items(&ENDED);
        ended.retain(|(it, _)| {
            stored.item(&ENDED, it).is_none() && !store.authorities.contains(*it)
        });
        for (fingerprint, _) in ended {
            change(store, |all, now| all.set_item(&ENDED, fingerprint, &true, now)).await?;
        }

        rewrite(&self.member(), &seed)?;
        if self.worker().exists() {
            rewrite(&self.worker(), &for_worker(&seed))?;
        }
        Ok(())
    }
}

/// Returns the part of a member's settings that a worker may have.
pub(crate) fn for_worker(seed: &SettingsCopy) -> SettingsCopy {
    let (settings, authorities) = (seed.settings.for_machine(false), seed.authorities.clone());
    SettingsCopy { settings, authorities, ..SettingsCopy::default() }
}

fn rewrite(path: &Path, seed: &SettingsCopy) -> Result<()> {
    let text = founding::read(path)?;
    match with_seed(&with_keys(&text, &seed.settings), seed) {
        _ if seed.settings.0.is_empty() => Ok(()),
        Some(changed) if changed == text => Ok(()),
        Some(changed) => founding::write(path, &changed),
        None => invalid(format!(
            "`{}` cannot take the settings: `write_files` and `coreos` must each begin a block",
            path.display()
        )),
    }
}

/// Returns a config without the refused ssh keys. If none is left, it gets those of the cluster.
fn with_keys(text: &str, settings: &Settings) -> String {
    let Some(config) = parsed(text) else { return text.to_owned() };
    let is_refused =
        |key: &PublicKey<'_>| settings.item(&SSH_KEYS, &key.fingerprint()) == Some(None);
    let keys = config.ssh_authorized_keys.iter().filter_map(|line| PublicKey::of(line));
    let (refused, kept): (Vec<_>, Vec<_>) = keys.partition(is_refused);

    let common = settings.items(&SSH_KEYS).into_iter().filter_map(|(_, key)| key);
    let mut heirs = common.filter(|key| kept.is_empty() && key.expires.is_none());
    let mut changed = String::new();
    for line in text.split_inclusive('\n') {
        if !line.trim_start().starts_with("- ") || refused.iter().all(|it| !line.contains(it.text))
        {
            changed.push_str(line);
            continue;
        }
        let (indent, end) = (indent_of(line), &line[line.trim_end().len()..]);
        changed.extend(heirs.by_ref().map(|key| format!("{indent}- {}{end}", json!(key.line))));
    }

    // sshd refuses the keys in any case, so a config in another style may stay as it is.
    let has_keys = parsed(&changed).is_some_and(|config| !config.ssh_authorized_keys.is_empty());
    if has_keys { changed } else { text.to_owned() }
}

/// Returns a config with one element of `write_files` for the settings. No other line changes.
fn with_seed(text: &str, seed: &SettingsCopy) -> Option<String> {
    // These would end the quotes, or stand for an address.
    let content =
        serde_json::to_string(seed).ok()?.replace('\'', "\\u0027").replace('$', "\\u0024");
    let start = format!("- {{path: {SEED}, ");
    let element = format!("{start}permissions: \"0600\", content: '{content}'}}");
    let end = if text.contains("\r\n") { "\r\n" } else { "\n" };

    let lines: Vec<_> = text.split_inclusive('\n').collect();
    let is_key =
        |at: usize, key: &str| lines[at].split('#').next().is_some_and(|it| it.trim() == key);
    let edit = |at: usize| {
        let indent = indent_of(lines[at]);
        let (kept, new) = if lines[at].trim_start().starts_with(&start) {
            (at..at + 1, format!("{indent}{element}{end}"))
        } else if is_key(at, "write_files:") {
            let first = lines[at + 1..].iter().find(|line| line.trim_start().starts_with('-'))?;
            let indent = indent_of(first);
            (at + 1..at + 1, format!("{indent}{COMMENT}{end}{indent}{element}{end}"))
        } else if is_key(at, "coreos:") {
            let section = format!("{indent}write_files:{end}{indent}  {COMMENT}{end}");
            (at..at, format!("{section}{indent}  {element}{end}"))
        } else {
            return None;
        };
        Some([lines[..kept.start].concat(), new, lines[kept.end..].concat()].concat())
    };

    let split = |text: &str| {
        let mut config = parsed(text)?;
        config.write_files.iter_mut().for_each(|file| file.line = 0);
        Some(config.write_files.into_iter().partition::<Vec<_>, _>(|file| file.path == SEED))
    };
    let (_, others) = split(text)?;
    let is_right = |changed: &String| {
        split(changed).is_some_and(|(own, kept)| {
            kept == others && own.iter().map(|file| &file.content[..]).eq([content.as_bytes()])
        })
    };
    let sections = |text: &str| text.matches("write_files:").count();
    (0..lines.len()).filter_map(edit).filter(is_right).min_by_key(|changed| sections(changed))
}

#[cfg(test)]
mod tests {
    use rpc::wire::settings::{SshKey, UPDATE_SERVER};

    use super::*;

    const OLD: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl old";
    const NEW: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAfuCHKVTjquxvt6CM6tdG4SLp1Btn/nOeHHE5UOzRdf it's $new";

    fn seed(server: &str) -> SettingsCopy {
        let mut seed = SettingsCopy::default();
        let name = |line| PublicKey::of(line).unwrap().fingerprint();
        let new = SshKey { line: NEW.to_owned(), ..SshKey::default() };
        seed.settings.set_item(&SSH_KEYS, &name(OLD), &None, 1);
        seed.settings.set_item(&SSH_KEYS, &name(NEW), &Some(new), 1);
        seed.settings.set(&UPDATE_SERVER, &server.to_owned(), 1);
        seed
    }

    #[test]
    fn settings_take_one_line_in_each_style_of_config() {
        for text in [
            "#cloud-config\ncoreos:\n  docker: false\n",
            "#cloud-config\r\ncoreos: # mine\r\n    docker: false\r\nwrite_files:\r\n# a\r\n- path: /a\r\n  content: b\r\n",
            "#cloud-config\nwrite_files:\n  - path: /a\n    content: |\n      coreos:\ncoreos:\n  docker: false\n",
        ] {
            let first = with_seed(text, &seed("http://a/")).unwrap();
            let second = with_seed(&first, &seed("http://$private_ipv4/")).unwrap();
            founding::check(&second).unwrap();
            assert_eq!(first.lines().count(), second.lines().count(), "{second}");

            let files = parsed(&second).unwrap().write_files;
            let own = files.iter().find(|file| file.path == SEED).unwrap();
            let read: SettingsCopy = serde_json::from_slice(&own.content).unwrap();
            assert_eq!((read, own.mode), (seed("http://$private_ipv4/"), 0o600));
        }
        assert_eq!(with_seed("#cloud-config\n{coreos: {docker: false}}\n", &seed("")), None);
    }

    #[test]
    fn refused_key_leaves_the_config_and_never_the_last_one() {
        let config =
            |keys: &str| format!("#cloud-config\nssh_authorized_keys:\n{keys}hostname: a\n");
        let (old, new) = (format!("  - {OLD}\n"), format!("  - \"{NEW}\"\n"));
        let settings = seed("").settings;

        assert_eq!(with_keys(&config(&old), &settings), config(&new));
        assert_eq!(with_keys(&config(&format!("{new}{old}")), &settings), config(&new));
        let mut without_heir = settings;
        without_heir.0.retain(|_, entry| entry.value.is_null());
        assert_eq!(with_keys(&config(&old), &without_heir), config(&old));
    }
}
