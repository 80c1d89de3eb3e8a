//! The directory of a cluster: the configs of its members and workers, which have all of its secrets.

use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::admin::configs::way_to;
use crate::error::{CommandError, Result, invalid};
use base::cli::context::{Access, Members};
use base::cli::environment;
use base::durable_file::{self, Attributes};
use base::net::tls::{Holder, Issued, Role, Secret, read_key_file, uncertified};
use fleet_api::wire::directory::{FORMER_SECRETS, MEMBER, WORKER};
use provision::cli::config_file::cloud_config_in;
use provision::wire::cloud_config::config::CloudConfig;
use provision::wire::cloud_config::tls_secret::TlsSecret;
use provision::wire::cloud_config::validate;
use provision::wire::kept::{SEED, SettingsCopy};
use provision::wire::kubernetes::Kubernetes;
use provision::wire::trust::Membership;
use rpc::wire::trust::{OWNER, Token};

/// Public keys below `~/.ssh` that the machines get by default.
const SSH_KEYS: [&str; 3] = ["id_ed25519.pub", "id_ecdsa.pub", "id_rsa.pub"];

pub(crate) fn new_secret() -> String {
    hex::encode(base::random::secret::<32>())
}

/// Reads the public keys in some files, or else in the user's usual ones.
pub(crate) fn ssh_keys(files: &[PathBuf]) -> Result<Vec<String>> {
    let home = environment::variable("HOME").map(|home| Path::new(&home).join(".ssh"));
    let usual = home
        .iter()
        .flat_map(|folder| SSH_KEYS.map(|name| folder.join(name)))
        .filter(|path| path.exists());
    let mut keys = Vec::new();
    for path in if files.is_empty() { usual.collect() } else { files.to_vec() } {
        let text = read(&path)?;
        let lines =
            text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let found: Vec<_> = lines.map(str::to_owned).collect();
        if found.is_empty() || text.contains("PRIVATE KEY") {
            return invalid(format!("`{}` is not a public ssh key", path.display()));
        }
        keys.extend(found);
    }
    if keys.is_empty() { Err(CommandError::NoSshKey) } else { Ok(keys) }
}

pub(crate) fn read(path: &Path) -> Result<String> {
    let text = base::text::decode(&read_key_file(path)?);
    text.or_else(|_| invalid(format!("`{}` is not a text", path.display())))
}

/// Like [`read`], but a missing file is empty.
pub(crate) fn read_or_empty(path: &Path) -> Result<String> {
    if path.exists() { read(path) } else { Ok(String::new()) }
}

pub(crate) fn parsed(text: &str) -> Option<CloudConfig> {
    CloudConfig::parse(&cloud_config_in(text)).ok()
}

pub(crate) fn indent_of(line: &str) -> &str {
    &line[..line.len() - line.trim_start().len()]
}

/// Returns a config with other members. Only the line that names them changes.
pub(crate) fn with_members(config: &str, members: &Members) -> Option<String> {
    let listed = |text: &str| match parsed(text)?.coreos.membership {
        Membership::Member(members) | Membership::Worker(_, members) => Some(members),
        Membership::Absent => None,
    };
    let lines: Vec<_> = config.split_inclusive('\n').collect();
    let is_way = |at: &usize| {
        ["members:", "discovery:"].iter().any(|key| lines[*at].trim_start().starts_with(key))
    };
    let replaced = |at: usize| {
        let line = lines[at];
        let (indent, end) = (indent_of(line), &line[line.trim_end().len()..]);
        [&lines[..at].concat(), indent, way_to(members).trim(), end, &lines[at + 1..].concat()]
            .concat()
    };
    (0..lines.len())
        .filter(is_way)
        .map(replaced)
        .find(|text| listed(text).as_ref() == Some(members))
}

/// Returns the members for a config: those that run, and as many of the `listed` ones as are missing. A shorter list would
/// shrink the cluster.
pub(crate) fn padded(mut running: Members, listed: &Members, wanted: usize) -> Members {
    let missing = listed.hosts.iter().filter(|host| !running.hosts.contains(host));
    let missing: Vec<_> =
        missing.take(wanted.saturating_sub(running.hosts.len())).cloned().collect();
    running.hosts.extend(missing);
    running.hosts.sort();
    running
}

/// Refuses a config that a machine would complain about.
pub(crate) fn check(config: &str) -> Result<()> {
    let (_, findings) = validate::read(config).or_else(|error| invalid(error.to_string()))?;
    findings.into_iter().next().map_or(Ok(()), |finding| invalid(finding.message))
}

/// Returns a context of the owner: with a certificate from the first secret, and trust in all.
pub(crate) fn owner_access(
    secrets: &[&str],
    members: Members,
    key: Option<&Issued>,
) -> Result<Access> {
    let secrets: Vec<_> = secrets.iter().map(|text| Secret::new(text)).collect();
    let authorities = secrets
        .iter()
        .map(|secret| Ok(secret.authority()?.1.certificate))
        .collect::<Result<_>>()?;
    let own = key.cloned().map_or_else(|| uncertified(OWNER, Role::Admin), Ok)?;
    let public_key = Holder::parse(&own.certificate)?.public_key;
    let certificate = secrets[0].role_authority()?.0.certify(&public_key, OWNER, Role::Admin)?;
    Ok(Access { members, authorities, own: Issued { certificate, ..own } })
}

/// Config with a secret, as it is written and as it is read.
#[derive(Debug)]
pub(crate) struct MemberFile {
    pub(crate) text: String,
    pub(crate) config: CloudConfig,
    pub(crate) secret: String,
}

impl MemberFile {
    /// Reads a cloud-config, which may be inside Ignition or Butane.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let text = read(path)?;
        if let Err(error) = CloudConfig::parse(&cloud_config_in(&text)) {
            return invalid(format!("`{}` is not YAML; see line {}", path.display(), error.line));
        }
        Self::parse(text).ok_or_else(|| CommandError::NoSecret(path.to_owned()))
    }

    fn parse(text: String) -> Option<Self> {
        let config = parsed(&text)?;
        let TlsSecret::Given(secret) = config.coreos.tls_secret.clone() else { return None };
        Some(Self { text, config, secret })
    }

    pub(crate) fn former(&self) -> Option<&str> {
        self.config.coreos.former_tls_secret.as_deref().filter(|former| *former != self.secret)
    }

    pub(crate) fn has_kubernetes(&self) -> bool {
        self.config.coreos.kubernetes != Kubernetes::Absent
    }

    /// Returns the former secret in the section `kubernetes`.
    pub(crate) fn former_of_kubernetes(&self) -> Option<&str> {
        match &self.config.coreos.kubernetes {
            Kubernetes::Given(section) => section.former_secret.as_deref(),
            Kubernetes::Absent | Kubernetes::Unusable => None,
        }
    }

    /// Returns the settings with which its machines begin.
    pub(crate) fn seed(&self) -> SettingsCopy {
        let own = self.config.write_files.iter().find(|file| file.path == SEED);
        own.and_then(|file| serde_json::from_slice(&file.content).ok()).unwrap_or_default()
    }

    /// Returns the file after its rotation. Kubernetes keeps the former secret, which has encrypted its Secrets.
    pub(crate) fn finished(&self) -> Result<Self> {
        let file = self.with_secrets(&self.secret, None)?;
        let (Kubernetes::Given(_), Some(former)) = (&file.config.coreos.kubernetes, self.former())
        else {
            return Ok(file);
        };
        let mut lines: Vec<_> = file.text.split_inclusive('\n').map(str::to_owned).collect();
        let section = lines
            .iter()
            .position(|line| line.trim_start().starts_with("kubernetes:"))
            .unwrap_or(lines.len());
        let is_key = |line: &String| !line.trim().is_empty() && !line.trim_start().starts_with('#');
        if let Some(at) = (section + 1..lines.len()).find(|at| is_key(&lines[*at])) {
            let indent = indent_of(&lines[at]);
            lines.insert(at, format!("{indent}former-tls-secret: {}\n", json!(former)));
        }
        let keeps_it = |new: &Self| new.former_of_kubernetes() == Some(former);
        Self::parse(lines.concat()).filter(keeps_it).map_or_else(
            || {
                invalid(format!(
                    "each key of `kubernetes` must be on a line of its own in `{MEMBER}`"
                ))
            },
            Ok,
        )
    }

    /// Returns the file with other secrets. Only their lines change.
    pub(crate) fn with_secrets(&self, secret: &str, former: Option<&str>) -> Result<Self> {
        let key = |line: &str| {
            line.split_once(':')
                .map(|(key, _)| key.trim().trim_matches(['"', '\'']).replace('_', "-"))
        };
        let old_former = self.config.coreos.former_tls_secret.as_deref();
        let mut lines = Vec::new();
        for line in self.text.split_inclusive('\n') {
            let indent = indent_of(line);
            let end = if line.ends_with("\r\n") { "\r\n" } else { "\n" };
            match key(line).as_deref() {
                Some("tls-secret") if line.contains(&self.secret) => {
                    lines.push(format!("{indent}tls-secret: {}{end}", json!(secret)));
                    lines.extend(former.map(|former| {
                        format!("{indent}former-tls-secret: {}{end}", json!(former))
                    }));
                }
                Some("former-tls-secret") if old_former.is_some_and(|old| line.contains(old)) => {}
                Some(_) | None => lines.push(line.to_owned()),
            }
        }
        let changed = Self::parse(lines.concat())
            .filter(|new| new.secret == secret && new.former() == former);
        changed.map_or_else(
            || invalid(format!("`tls-secret` must be on a line of its own in `{MEMBER}`")),
            Ok,
        )
    }
}

/// Directory of a cluster.
#[derive(Debug)]
pub(crate) struct Folder(pub(crate) PathBuf);

impl Folder {
    /// Creates the directory with both configs. It must not exist.
    pub(crate) fn create(&self, member: &str, worker: &str) -> Result<()> {
        match DirBuilder::new().mode(0o700).create(&self.0) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                return Err(CommandError::FolderExists(self.0.clone()));
            }
            Err(error) => return invalid(format!("cannot create `{}`: {error}", self.0.display())),
            Ok(()) => {}
        }
        // It is often made in a project, where `git add .` would take the secret.
        write(&self.0.join(".gitignore"), "*\n")?;
        write(&self.member(), member)?;
        write(&self.worker(), worker)
    }

    pub(crate) fn member(&self) -> PathBuf {
        self.0.join(MEMBER)
    }

    pub(crate) fn worker(&self) -> PathBuf {
        self.0.join(WORKER)
    }

    /// Gives the config of workers the first token of a secret, in place of any other.
    pub(crate) fn replace_token(&self, secret: &str) -> Result<()> {
        let text = read_or_empty(&self.worker())?;
        let Some(old) = token_in(&text) else { return Ok(()) };
        write(&self.worker(), &text.replace(old, &Token::first(&Secret::new(secret))?.text()))
    }

    /// Returns the secrets before the last rotations.
    pub(crate) fn former_secrets(&self) -> Result<Vec<String>> {
        let text = read_or_empty(&self.0.join(FORMER_SECRETS))?;
        Ok(text
            .lines()
            .filter_map(|line| Some(line.split_once(": ")?.1.trim().to_owned()))
            .collect())
    }

    /// Adds a secret to the former ones, unless it is there.
    pub(crate) fn keep_former(&self, secret: &str, until: &str) -> Result<PathBuf> {
        let path = self.0.join(FORMER_SECRETS);
        let known = read_or_empty(&path)?;
        if !known.contains(secret) {
            write(&path, &format!("{known}until {until}: {secret}\n"))?;
        }
        Ok(path)
    }
}

pub(crate) fn token_in(config: &str) -> Option<&str> {
    let mut words = config.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '.');
    words.find(|word| word.parse::<Token>().is_ok())
}

pub(crate) fn write(path: &Path, text: &str) -> Result<()> {
    Ok(durable_file::replace(path, text.as_bytes(), Attributes::mode(0o600))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::configs::{Configs, S3_VARIABLES, container_network};

    const SSH_KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl a: \"b\" #c";

    fn configs<'a>(secret: &'a str, members: &Members) -> Configs<'a> {
        Configs { secret, members: members.clone(), ..Configs::default() }
    }

    #[test]
    fn configs_are_valid_and_only_that_of_members_has_the_secret() {
        // YAML would read it as a number.
        let secret = format!("1e{}", "0".repeat(62));
        let members = Members {
            hosts: vec!["10.0.0.1".into(), "fd00::2".into(), "no".into()],
            discovery: None,
        };
        let keys = [SSH_KEY.to_owned()];
        let both = Configs { ssh_keys: &keys, ..configs(&secret, &members) };
        let (member, worker) = (both.member(), both.worker().unwrap());
        check(&member).and(check(&worker)).unwrap();
        let member = MemberFile::parse(member).unwrap();
        assert_eq!((&member.secret, &member.config.ssh_authorized_keys[..]), (&secret, &keys[..]));
        assert_eq!(member.config.coreos.membership, Membership::Member(members.clone()));
        assert!(!worker.contains(&secret));
        let token = Token::first(&Secret::new(&secret)).unwrap();
        assert_eq!(
            CloudConfig::parse(&worker).unwrap().coreos.membership,
            Membership::Worker(token, members)
        );
    }

    #[test]
    fn backups_get_their_keys_beside_acme() {
        let members = Members { hosts: vec!["one".into()], discovery: None };
        let keys = [(S3_VARIABLES[0], "id".to_owned()), (S3_VARIABLES[1], "a#b $c\\d".to_owned())];
        let variables = keys.clone().map(|(name, value)| (name.to_owned(), value)).into();
        let (acme, backups) = (Some("a@b.example"), Some(("s3://backups/shop", variables)));
        let config = Configs { acme, backups, ..configs(&"a".repeat(64), &members) }.member();
        check(&config).unwrap();
        let config = CloudConfig::parse(&config).unwrap();
        let settings = base::env_file::parse(&config.write_files[1].content);
        assert_eq!(
            (&*settings["BACKUP_PLACE"], &settings[S3_VARIABLES[1]]),
            ("s3://backups/shop", &keys[1].1)
        );
        assert_eq!(
            (config.write_files[1].mode, &*config.coreos.units[0].name),
            (0o600, "etcd-backup.timer")
        );
    }

    #[test]
    fn new_members_replace_only_their_line() {
        let secret = "a".repeat(64);
        let before = Members { hosts: Vec::new(), discovery: Some("http://d/1".into()) };
        let after = Members { hosts: vec!["one".into(), "fd00::2".into()], discovery: None };
        let own =
            |config: String| (config + "  etcd2:\n    discovery: mine\n").replace('\n', "\r\n");
        let member = |members| own(configs(&secret, members).member());
        assert_eq!(with_members(&member(&before), &after), Some(member(&after)));
        let worker = |members| configs(&secret, members).worker().unwrap();
        assert_eq!(with_members(&worker(&before), &after), Some(worker(&after)));
        assert_eq!(with_members("#cloud-config\n", &after), None);
    }

    #[test]
    fn rotation_changes_only_the_lines_of_the_secrets() {
        let [old, new] = ["a", "b"].map(|digit| digit.repeat(32));
        let file = |lines: &str| {
            format!("#cloud-config\r\n# mine\r\ncoreos:\r\n{lines}    docker: false\r\n")
        };
        let before = MemberFile::parse(file(&format!("    tls_secret: {old}\r\n"))).unwrap();
        let during = before.with_secrets(&new, Some(&old)).unwrap();
        assert_eq!(
            during.text,
            file(&format!("    tls-secret: \"{new}\"\r\n    former-tls-secret: \"{old}\"\r\n"))
        );
        assert_eq!(
            during.with_secrets(&new, None).unwrap().text,
            file(&format!("    tls-secret: \"{new}\"\r\n"))
        );
        let inline =
            MemberFile::parse(format!("#cloud-config\ncoreos: {{tls-secret: {old}}}\n")).unwrap();
        assert!(inline.with_secrets(&new, Some(&old)).is_err());
    }

    #[test]
    fn kubernetes_keeps_the_former_secret() {
        let [old, new] = ["a", "b"].map(|digit| digit.repeat(64));
        let section = format!(
            "  kubernetes:\n  # mine\n     extension: http://a/b\n     sha256: {}\n",
            "c".repeat(64)
        );
        let text = format!(
            "#cloud-config\ncoreos:\n  tls-secret: {new}\n  former-tls-secret: {old}\n{section}"
        );
        let finished = MemberFile::parse(text).unwrap().finished().unwrap();
        assert_eq!(finished.former(), None);
        assert!(finished.text.contains(&format!("# mine\n     former-tls-secret: \"{old}\"\n")));
    }

    #[test]
    fn containers_get_a_network_without_a_member() {
        let of = |hosts: [&str; 2]| {
            container_network(&Members { hosts: hosts.map(str::to_owned).into(), discovery: None })
        };
        assert_eq!(
            [of(["10.24.4.1", "a"]), of(["10.244.0.5", "10.243.9.9"])],
            ["10.244.0.0/16", "10.242.0.0/16"]
        );
    }
}
