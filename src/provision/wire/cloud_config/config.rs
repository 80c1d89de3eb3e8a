//! Decoded cloud-config. Every value has its type and matches its pattern.

use std::net::Ipv4Addr;
use std::path::{Component, Path, PathBuf};

use super::content;
use super::finding::Finding;
use super::fit::{Fitted, fit};
use super::schema::{self, Field, Type};
use super::tls_secret::TlsSecret;
use crate::wire::extension::{BadExtension, Extension};
use crate::wire::kubernetes::Kubernetes;
use crate::wire::trust::{self, Membership};
use base::yaml::scalar;
use base::yaml::{self, Node, Value, YamlError};
use rpc::wire::firewall::Opening;

/// Cloud-config. Missing texts are empty.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct CloudConfig {
    /// ssh keys of the user `core`.
    pub ssh_authorized_keys: Vec<String>,
    /// Settings of the system's services.
    pub coreos: CoreOs,
    /// Files to write, in this order.
    pub write_files: Vec<WriteFile>,
    pub hostname: String,
    /// Users to create, in this order.
    pub users: Vec<User>,
    /// `localhost` requests an `/etc/hosts` with the hostname.
    pub manage_etc_hosts: String,
}

/// The section `coreos`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct CoreOs {
    /// `auto` or an IPv4 address, for store, fleet and flannel.
    pub address: String,
    /// The address that this stands for on the machine.
    pub own_address: Option<OwnAddress>,
    /// Open ports of the firewall; `None` for no firewall.
    pub firewall: Option<Vec<Opening>>,
    /// `cluster.data-backups`.
    pub data_backups: bool,
    /// `cluster.isolate-stacks`.
    pub isolates_stacks: bool,
    /// `false` turns off the Docker of the image.
    pub docker: Option<bool>,
    /// System extensions to fetch and merge.
    pub extensions: Vec<Extension>,
    /// Settings of etcd 0.4.
    pub etcd: Vec<Setting>,
    pub etcd2: Vec<Setting>,
    pub flannel: Vec<Setting>,
    pub fleet: Vec<Setting>,
    /// Kubernetes on this cluster.
    pub kubernetes: Kubernetes,
    pub locksmith: Vec<Setting>,
    /// Vendor that adapted the image to its cloud.
    pub oem: Oem,
    /// Secret from which the machines of a cluster make their certificates.
    pub tls_secret: TlsSecret,
    /// The secret before it, during a rotation.
    pub former_tls_secret: Option<String>,
    /// The sections `cluster` and `join`.
    pub membership: Membership,
    /// Source of updates, and the reboot strategy.
    pub update: Update,
    /// Units to write, enable, mask and run, in this order.
    pub units: Vec<Unit>,
}

/// Address at which the other machines reach this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnAddress {
    pub ip: Ipv4Addr,
    /// `false` if no interface has it, as behind NAT.
    pub is_local: bool,
}

/// Environment variable of a service. Empty values, zero and false are omitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    pub variable: String,
    pub value: String,
}

/// The section `coreos.oem`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Oem {
    /// Short id of the cloud.
    pub id: String,
    /// Display name.
    pub name: String,
    /// Version of the vendor's additions.
    pub version_id: String,
    pub home_url: String,
    pub bug_report_url: String,
}

/// The section `coreos.update`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Update {
    /// Lines of `update.conf`, sorted by name.
    pub settings: Vec<Setting>,
}

impl Update {
    /// Returns the reboot strategy, if there is one.
    pub fn reboot_strategy(&self) -> Option<&str> {
        self.get("REBOOT_STRATEGY")
    }

    /// Returns `true` if the update engine must reload its configuration.
    pub fn affects_engine(&self) -> bool {
        self.get("GROUP").is_some() || self.get("SERVER").is_some()
    }

    fn get(&self, variable: &str) -> Option<&str> {
        let found = self.settings.iter().find(|setting| setting.variable == variable);
        found.map(|setting| setting.value.as_str())
    }
}

/// Element of `coreos.units`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unit {
    /// Name with suffix.
    pub name: String,
    /// `true` to link the unit to `/dev/null`.
    pub mask: bool,
    /// `true` to apply the `[Install]` section.
    pub enable: bool,
    /// `true` to drop the change at the next boot.
    pub runtime: bool,
    /// Content of the unit file. Empty to keep the existing file.
    pub content: String,
    /// Command for the unit. Empty for none.
    pub command: String,
    pub drop_ins: Vec<DropIn>,
}

/// Drop-in of a unit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DropIn {
    /// File name with `.conf`.
    pub name: String,
    pub content: String,
}

/// Element of `users`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the schema's own")]
pub struct User {
    /// Login name.
    pub name: String,
    /// Hash of the password.
    pub passwd: String,
    pub ssh_authorized_keys: Vec<String>,
    /// GitHub users whose keys are imported.
    pub github_users: Vec<String>,
    /// URL of a list of keys.
    pub import_url: String,
    /// Real name or comment.
    pub gecos: String,
    pub homedir: String,
    /// `true` to create no home directory.
    pub no_create_home: bool,
    pub primary_group: String,
    /// Supplementary groups.
    pub groups: Vec<String>,
    /// `true` to create no group with the user's name.
    pub no_user_group: bool,
    /// `true` for a system user.
    pub system: bool,
    /// `true` to leave lastlog and faillog unchanged.
    pub no_log_init: bool,
    pub shell: String,
}

/// Element of `write_files`, with its content decoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteFile {
    /// Absolute path.
    pub path: String,
    /// Decoded content.
    pub content: Vec<u8>,
    /// `user[:group]`. Empty for root.
    pub owner: String,
    pub mode: u32,
    /// Line in the cloud-config, or 0 for a file from another source.
    pub line: usize,
}

/// No-break space. YAML treats it as part of a word.
pub(crate) const NO_BREAK_SPACE: char = '\u{a0}';

/// Default mode of a file.
pub const FILE_MODE: u32 = 0o644;

/// Decoded cloud-config with its findings.
#[derive(Debug)]
pub struct Decoded {
    /// The valid part of the cloud-config.
    pub config: CloudConfig,
    /// Syntax tree that it was decoded from.
    pub fitted: Fitted,
    /// Findings for files, extensions and sections that were dropped, because they cannot be decoded.
    pub undecodable: Vec<Finding>,
    /// Finding about `tls-secret`.
    pub secret: Option<Finding>,
}

impl CloudConfig {
    /// Decodes a cloud-config. Invalid parts are dropped and reported as findings. An error is
    /// returned only if the text is not a YAML map.
    pub fn read(source: &str) -> Result<Decoded, YamlError> {
        let (tree, spaces) = match map(source) {
            Ok(tree) => (tree, None),
            // Text that was copied from a web page contains them.
            Err(error) if source.contains(NO_BREAK_SPACE) => {
                let tree = map(&source.replace(NO_BREAK_SPACE, " ")).map_err(|_| error)?;
                let line = source.lines().position(|line| line.contains(NO_BREAK_SPACE));
                let message = "a no-break space is read as a space, here and below";
                (tree, line.map(|at| Finding::warning(at + 1, message)))
            }
            Err(error) => return Err(error),
        };
        let mut fitted = fit(&tree);
        fitted.structure.extend(spaces);
        let (tls_secret, secret) = TlsSecret::read(&tree, &fitted.tree);
        let (mut kubernetes, refusal) = Kubernetes::read(&tree, &fitted.tree, &tls_secret);
        let (mut membership, mistake) = Membership::read(&tree, &fitted.tree, &tls_secret);
        let mut undecodable: Vec<_> = refusal.into_iter().chain(mistake).collect();
        undecodable.extend(trust::needless_keys(&tree));
        let firewall = trust::firewall(&tree, &fitted.tree, &mut undecodable);
        fitted.structure.extend(trust::futile_sources(&tree, firewall.as_deref()));
        let tree = &fitted.tree;
        let files = elements(tree, "write_files").iter();
        let mut section = tree.get("coreos").map(|node| coreos(node, &mut undecodable));
        if let Some(section) = &mut section
            && fitted.unfilled.iter().any(|key| key == "etcd" || key == "etcd2")
        {
            // Without its settings a member would found a cluster of its own, and keep it.
            section
                .units
                .retain(|unit| unit.name != "etcd.service" && unit.name != "etcd2.service");
            kubernetes = Kubernetes::Absent;
            membership = Membership::Absent;
        }
        let config = Self {
            ssh_authorized_keys: texts(tree, "ssh_authorized_keys"),
            coreos: CoreOs {
                firewall,
                kubernetes,
                tls_secret,
                membership,
                ..section.unwrap_or_default()
            },
            write_files: files
                .filter_map(|file| write_file(file).map_err(|found| undecodable.push(found)).ok())
                .collect(),
            hostname: text(tree, "hostname"),
            users: elements(tree, "users").iter().map(user).collect(),
            manage_etc_hosts: text(tree, "manage_etc_hosts"),
        };
        Ok(Decoded { config, fitted, undecodable, secret })
    }

    /// Merges another part of the same user-data. The first hostname wins. For other single values
    /// the last one wins.
    pub fn add(&mut self, part: Self) {
        self.ssh_authorized_keys.extend(part.ssh_authorized_keys);
        self.write_files.extend(part.write_files);
        self.users.extend(part.users);
        if self.hostname.is_empty() {
            self.hostname = part.hostname;
        }
        if !part.manage_etc_hosts.is_empty() {
            self.manage_etc_hosts = part.manage_etc_hosts;
        }
        let coreos = &mut self.coreos;
        let other = part.coreos;
        coreos.units.extend(other.units);
        coreos.extensions.extend(other.extensions);
        if !other.address.is_empty() {
            coreos.address = other.address;
        }
        coreos.firewall = other.firewall.or(coreos.firewall.take());
        coreos.data_backups |= other.data_backups;
        coreos.isolates_stacks |= other.isolates_stacks;
        coreos.docker = other.docker.or(coreos.docker);
        for (settings, others) in [
            (&mut coreos.etcd, other.etcd),
            (&mut coreos.etcd2, other.etcd2),
            (&mut coreos.flannel, other.flannel),
            (&mut coreos.fleet, other.fleet),
            (&mut coreos.locksmith, other.locksmith),
            (&mut coreos.update.settings, other.update.settings),
        ] {
            settings.retain(|own| others.iter().all(|other| other.variable != own.variable));
            settings.extend(others);
        }
        coreos.tls_secret.add(other.tls_secret);
        coreos.former_tls_secret = other.former_tls_secret.or(coreos.former_tls_secret.take());
        if other.membership != Membership::Absent {
            coreos.membership = other.membership;
        }
        if other.kubernetes != Kubernetes::Absent {
            coreos.kubernetes = other.kubernetes;
        }
        if !other.oem.id.is_empty() {
            coreos.oem = other.oem;
        }
    }

    /// Decodes a cloud-config and ignores its findings.
    pub fn parse(source: &str) -> Result<Self, YamlError> {
        Self::read(source).map(|read| read.config)
    }
}

/// Parses a text that must be a map or empty.
fn map(source: &str) -> Result<Node, YamlError> {
    let tree = yaml::parse(source)?;
    match tree.value {
        Value::Null | Value::Map(_) => Ok(tree),
        Value::Plain(_) | Value::Quoted(_) | Value::Binary(_) | Value::List(_) => {
            let message = "a cloud-config must be a map of keys".to_owned();
            Err(YamlError { line: tree.line, message })
        }
    }
}

fn text(node: &Node, key: &str) -> String {
    node.get(key).and_then(Node::text).unwrap_or_default()
}

fn texts(node: &Node, key: &str) -> Vec<String> {
    elements(node, key).iter().filter_map(Node::text).collect()
}

fn is_set(node: &Node, key: &str) -> bool {
    scalar::as_bool(&text(node, key)).unwrap_or_default()
}

fn elements<'a>(node: &'a Node, key: &str) -> &'a [Node] {
    node.get(key).map_or(&[], Node::elements)
}

fn coreos(node: &Node, findings: &mut Vec<Finding>) -> CoreOs {
    let of = |key: &str, fields, prefix| {
        node.get(key).map_or_default(|node| settings(node, fields, prefix))
    };
    let mut update = of("update", schema::UPDATE, "");
    update.sort_by(|a, b| a.variable.cmp(&b.variable));
    let docker = text(node, "docker");
    CoreOs {
        address: text(node, "address"),
        own_address: None,
        firewall: None,
        data_backups: node.get("cluster").is_some_and(|cluster| is_set(cluster, "data_backups")),
        isolates_stacks: node.get("cluster").is_some_and(|it| is_set(it, "isolate_stacks")),
        docker: scalar::as_bool(&docker).filter(|_| !docker.is_empty()),
        extensions: extensions(elements(node, "extensions"), findings),
        etcd: of("etcd", schema::ETCD, "ETCD_"),
        etcd2: of("etcd2", schema::ETCD2, "ETCD_"),
        flannel: of("flannel", schema::FLANNEL, "FLANNELD_"),
        fleet: of("fleet", schema::FLEET, "FLEET_"),
        kubernetes: Kubernetes::Absent,
        locksmith: of("locksmith", schema::LOCKSMITH, "LOCKSMITHD_"),
        oem: node.get("oem").map_or_default(oem),
        tls_secret: TlsSecret::Absent,
        former_tls_secret: Some(text(node, "former_tls_secret")).filter(|text| !text.is_empty()),
        membership: Membership::Absent,
        update: Update { settings: update },
        units: elements(node, "units").iter().map(unit).collect(),
    }
}

fn settings(node: &Node, fields: &[Field], prefix: &str) -> Vec<Setting> {
    let set = fields.iter().filter_map(|field| {
        let value = setting(node.get(field.name)?, field.kind)?;
        Some(Setting { variable: field.environment(prefix), value })
    });
    set.collect()
}

/// Returns the value of a service's setting, or `None` for a zero value.
fn setting(node: &Node, kind: Type) -> Option<String> {
    let text = node.text()?;
    let value = match kind {
        Type::Flag => return scalar::as_bool(&text)?.then(|| "true".to_owned()),
        Type::Integer => scalar::as_integer(&text)?.to_string(),
        Type::Float => scalar::as_number(&text)?,
        Type::Text | Type::Struct(_) | Type::Texts | Type::Keys | Type::Structs(_) => {
            return Some(text).filter(|text| !text.is_empty());
        }
    };
    (value != "0").then_some(value)
}

fn extensions(nodes: &[Node], findings: &mut Vec<Finding>) -> Vec<Extension> {
    let mut extensions: Vec<Extension> = Vec::new();
    for node in nodes {
        let mut refuse = |key, message: String| {
            let line = node.entry(key).map_or(node.line, |entry| entry.line);
            findings.push(Finding::error(line, message));
        };
        match Extension::new(&text(node, "name"), &text(node, "url"), &text(node, "sha256")) {
            Ok(Extension { name, .. }) if extensions.iter().any(|first| first.name == name) => {
                refuse(
                    "name",
                    format!("the extension `{name}` is here again; the first one counts"),
                );
            }
            Ok(extension) => extensions.push(extension),
            Err(bad @ BadExtension::Name) => refuse("name", bad.to_string()),
            Err(bad @ BadExtension::Url) => refuse("url", bad.to_string()),
            Err(bad @ BadExtension::Sha256) => refuse("sha256", bad.to_string()),
        }
    }
    extensions
}

fn oem(node: &Node) -> Oem {
    Oem {
        id: text(node, "id"),
        name: text(node, "name"),
        version_id: text(node, "version_id"),
        home_url: text(node, "home_url"),
        bug_report_url: text(node, "bug_report_url"),
    }
}

fn unit(node: &Node) -> Unit {
    let drop_in = |node: &Node| DropIn { name: text(node, "name"), content: text(node, "content") };
    Unit {
        name: text(node, "name"),
        mask: is_set(node, "mask"),
        enable: is_set(node, "enable"),
        runtime: is_set(node, "runtime"),
        content: text(node, "content"),
        command: text(node, "command"),
        drop_ins: elements(node, "drop_ins").iter().map(drop_in).collect(),
    }
}

fn user(node: &Node) -> User {
    let mut github_users = vec![text(node, "coreos_ssh_import_github")];
    github_users.retain(|name| !name.is_empty());
    github_users.extend(texts(node, "coreos_ssh_import_github_users"));
    User {
        name: text(node, "name"),
        passwd: text(node, "passwd"),
        ssh_authorized_keys: texts(node, "ssh_authorized_keys"),
        github_users,
        import_url: text(node, "coreos_ssh_import_url"),
        gecos: text(node, "gecos"),
        homedir: text(node, "homedir"),
        no_create_home: is_set(node, "no_create_home"),
        primary_group: text(node, "primary_group"),
        groups: texts(node, "groups"),
        no_user_group: is_set(node, "no_user_group"),
        system: is_set(node, "system"),
        no_log_init: is_set(node, "no_log_init"),
        shell: text(node, "shell"),
    }
}

fn write_file(node: &Node) -> Result<WriteFile, Finding> {
    let encoding = text(node, "encoding");
    let line = node.entry("encoding").map_or(node.line, |entry| entry.line);
    let content = node.get("content").and_then(Node::bytes).unwrap_or_default();
    let permissions = text(node, "permissions");
    Ok(WriteFile {
        path: text(node, "path"),
        content: content::decode(content, &encoding)
            .map_err(|undecodable| Finding::error(line, undecodable.to_string()))?,
        owner: text(node, "owner"),
        // The pattern guarantees octal digits.
        mode: u32::from_str_radix(&permissions, 8).unwrap_or(FILE_MODE),
        line: node.entry("path").map_or(node.line, |entry| entry.line),
    })
}

/// Makes a path absolute and resolves `.` and `..` in it without access to the disk.
pub fn clean(path: &str) -> PathBuf {
    let mut clean = PathBuf::from("/");
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir => {
                clean.pop();
            }
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    clean
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::ssh_keys::tests::{ED25519, OTHER};

    fn parse(text: &str) -> CloudConfig {
        CloudConfig::parse(text).unwrap()
    }

    #[test]
    fn header_alone_is_an_empty_config() {
        for text in ["", "#cloud-config", "#cloud-config\r\n", "#cloud-config\ncoreos:\n"] {
            assert_eq!(parse(text), CloudConfig::default(), "{text:?}");
        }
    }

    #[test]
    fn unknown_keys_are_ignored() {
        let config = parse(
            "hostname: \"foo\"\nbogus: {a: 1}\nrandom_list: [1, {a: b}]\ncoreos:\n  bogus: 1\n  \
             etcd2:\n    discovery: \"https://discovery.etcd.io/x\"\n    bogus: 1\n  units:\n    \
             - name: a.service\n      fake: yes\nusers:\n  - name: fry\n    bogus: 1\n",
        );
        assert_eq!(config.hostname, "foo");
        assert_eq!(config.coreos.etcd2.len(), 1);
        assert_eq!(config.coreos.units[0].name, "a.service");
        assert_eq!(config.users[0].name, "fry");
    }

    #[test]
    fn scalars_are_accepted_as_text() {
        let config = parse("hostname: 4\nusers: [{groups: [0, 1.0, yes, 'a b']}]\n");
        assert_eq!(config.hostname, "4");
        assert_eq!(config.users[0].groups, ["0", "1.0", "yes", "a b"]);
    }

    #[test]
    fn dos_line_ends_are_accepted() {
        let config = parse("#cloud-config\r\nhostname: a\r\nwrite_files:\r\n  - path: /x\r\n");
        assert_eq!(config.hostname, "a");
        assert_eq!(config.write_files[0].path, "/x");
    }

    /// Checks that a complete config keeps its other parts if one line is replaced by `wrong`.
    fn keeps_the_rest(wrong: &str) {
        let text = format!(
            "hostname: here\nssh_authorized_keys: ['{ED25519}']\n{wrong}\nwrite_files:\n- path: \
             /after\n"
        );
        let config = parse(&text);
        assert_eq!(config.hostname, "here", "{wrong}");
        assert_eq!(config.ssh_authorized_keys, [ED25519], "{wrong}");
        assert_eq!(config.write_files.last().unwrap().path, "/after", "{wrong}");
    }

    #[test]
    fn invalid_value_is_dropped_alone() {
        for wrong in [
            "coreos: true",
            "coreos:\n  units: [a, {name: b.service}]",
            "coreos:\n  units: [{name: a.service, command: enable}]",
            "coreos:\n  etcd2: {snapshot_count: many}",
            "coreos:\n  fleet: {etcd_request_timeout: 3s}",
            "coreos:\n  update: {reboot_strategy: false}",
            "coreos:\n  locksmith: {window-start: Thursday 04:00}",
            "users: nobody",
            "users: [default, {name: ada, groups: 'sudo, docker'}]",
            "write_files: [{path: /a, encoding: b64, content: '*'}]",
            "write_files: [{path: /a, permissions: pants}]",
            "write_files: /a",
            "manage_etc_hosts: true",
            "hostname: [a]",
            "ssh_authorized_keys: {a: b}",
            "ssh_authorized_keys: [nonsense]",
        ] {
            keeps_the_rest(wrong);
        }
        let config = parse("coreos:\n  units: [{name: a.service, command: enable, content: x}]");
        assert_eq!((&*config.coreos.units[0].command, &*config.coreos.units[0].content), ("", "x"));
        let config = parse("users: [default, {name: ada, groups: 'sudo, docker'}]");
        assert_eq!(config.users, [User { name: "ada".to_owned(), ..User::default() }]);
    }

    #[test]
    fn repeated_section_is_merged() {
        let config = parse(
            "write_files: [{path: /a}]\ncoreos:\n  update: {group: a, reboot-strategy: off}\n  \
             units: \
             [{name: a.service}]\n  units: [{name: b.service}]\nhostname: a\nwrite-files: [{path: \
             /b}]\ncoreos:\n  units: [{name: c.service}]\n  update: {group: b}\ncoreos:\nhostname: b\n",
        );
        let paths: Vec<_> = config.write_files.iter().map(|file| &*file.path).collect();
        let units: Vec<_> = config.coreos.units.iter().map(|unit| &*unit.name).collect();
        assert_eq!(paths, ["/a", "/b"]);
        assert_eq!(units, ["a.service", "b.service", "c.service"]);
        assert_eq!(config.coreos.update.reboot_strategy(), Some("off"));
        assert_eq!(config.coreos.update.settings[0].value, "b");
        assert_eq!(config.hostname, "b");
    }

    #[test]
    fn no_break_spaces_are_spaces_if_nothing_else_parses() {
        let read =
            CloudConfig::read("a: 1\nhostname:\u{a0}b\ncoreos:\n\u{a0} units: []\n").unwrap();
        assert_eq!(read.config.hostname, "b");
        let message = "line 2: warning: a no-break space is read as a space, here and below";
        assert_eq!(read.fitted.structure.last().unwrap().to_string(), message);
        assert_eq!(parse("hostname: 'a\u{a0}b'").hostname, "a\u{a0}b");
    }

    #[test]
    fn parts_are_merged() {
        let mut config = parse(
            "hostname: a\ncoreos: {fleet: {metadata: a=b, verbosity: 1}, units: [{name: a}]}",
        );
        config.add(parse("hostname: b\ncoreos: {fleet: {metadata: c=d}, units: [{name: b}]}"));
        assert_eq!((&*config.hostname, config.coreos.units.len()), ("a", 2));
        let values: Vec<_> = config.coreos.fleet.iter().map(|setting| &*setting.value).collect();
        assert_eq!(values, ["1", "c=d"]);
    }

    #[test]
    fn invalid_keys_are_dropped_and_one_key_is_a_list() {
        let config =
            parse(&format!("ssh_authorized_keys:\n- ssh-rsa AAAA\n- {ED25519}\n- {{a: b}}\n"));
        assert_eq!(config.ssh_authorized_keys, [ED25519]);
        let config = parse(&format!("users:\n- name: a\n  ssh-authorized-keys: {ED25519}\n"));
        assert_eq!(config.users[0].ssh_authorized_keys, [ED25519]);
        let config = parse(&format!("ssh_authorized_keys:\n- |\n  {ED25519}\n  {OTHER}\n"));
        assert_eq!(config.ssh_authorized_keys, [ED25519, OTHER]);
    }

    #[test]
    fn unquoted_off_stays_a_text() {
        let update = parse("coreos:\n  update:\n    reboot-strategy: off\n").coreos.update;
        assert_eq!(update.reboot_strategy(), Some("off"));
        assert!(!update.affects_engine());
    }

    #[test]
    fn permissions_are_octal_in_every_notation() {
        let modes = |text: &str| parse(text).write_files[0].mode;
        for written in ["744", "0744", "'0744'", "\"744\""] {
            assert_eq!(modes(&format!("write_files:\n - permissions: {written}")), 0o744);
        }
        assert_eq!(modes("write_files:\n - path: /a"), 0o644);
        assert_eq!(modes("write_files:\n - permissions: '01777'"), 0o1777);
    }

    #[test]
    fn content_is_decoded_by_yaml_and_by_its_encoding() {
        let files = parse(
            "write_files:\n - content: !!binary aGVsbG8=\n - encoding: base64\n   content: \
             aGVsbG8=\n - encoding: gzip+base64\n   content: H4sIAAAAAAACAzMx4gIAMSmG0QMAAAA=\n \
             - encoding: gzip\n   content: !!binary H4sIAAAAAAACAzMx4gIAMSmG0QMAAAA=\n",
        )
        .write_files;
        let contents: Vec<_> = files.iter().map(|file| file.content.as_slice()).collect();
        assert_eq!(contents, [&b"hello"[..], b"hello", b"42\n", b"42\n"]);
    }

    #[test]
    fn user_has_all_its_fields() {
        let config = parse(&format!(
            "users:\n  - name: elroy\n    passwd: somehash\n    ssh-authorized-keys:\n      - \
             {ED25519}\n    gecos: arbitrary comment\n    homedir: /home/place\n    no-create-home: \
             yes\n    primary-group: things\n    groups: [ping, pong]\n    no-user-group: true\n    \
             system: y\n    no-log-init: True\n    shell: /bin/sh\n    coreos-ssh-import-github: \
             a\n    coreos-ssh-import-github-users: [b]\n    coreos-ssh-import-url: http://c/\n"
        ));
        let expected = User {
            name: "elroy".to_owned(),
            passwd: "somehash".to_owned(),
            ssh_authorized_keys: vec![ED25519.to_owned()],
            github_users: vec!["a".to_owned(), "b".to_owned()],
            import_url: "http://c/".to_owned(),
            gecos: "arbitrary comment".to_owned(),
            homedir: "/home/place".to_owned(),
            no_create_home: true,
            primary_group: "things".to_owned(),
            groups: vec!["ping".to_owned(), "pong".to_owned()],
            no_user_group: true,
            system: true,
            no_log_init: true,
            shell: "/bin/sh".to_owned(),
        };
        assert_eq!(config.users, [expected]);
    }
}
