//! Converts a cloud-config to Butane.
//!
//! A part without a counterpart stays a cloud-config, in a file that the machine applies at each boot.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::wire::cloud_config::config::{CloudConfig, Unit, User, WriteFile, clean};
use crate::wire::cloud_config::finding::{Finding, Kind as FindingKind};
use crate::wire::cloud_config::outputs;
use crate::wire::cloud_config::substitute::{Addresses, substitute};
use crate::wire::cloud_config::validate;
use crate::wire::extension::{Extension, NO_DOCKER};
use crate::wire::ignition::fit::{Dialect, Ordered, elements, elements_mut, push};
use crate::wire::ignition::merge::merge;
use crate::wire::ignition::schema::{CONFIG, Kind};
use crate::wire::ignition::{data_url, unit_file};
use base::yaml::scalar::{Scalar, resolve};
use base::yaml::{self, Node};

/// Cloud-config that each boot applies, if an Ignition config has written it.
pub(crate) const CLOUD_CONFIG: &str = "/etc/corebox/cloud-config.yml";

/// Sections of the cluster's services, with their units. They have no counterpart if one of them has none.
pub(crate) const SERVICES: [(&str, &str); 5] = [
    ("etcd", "etcd.service"),
    ("etcd2", "etcd2.service"),
    ("fleet", "fleet.service"),
    ("flannel", "flanneld.service"),
    ("locksmith", "locksmithd.service"),
];

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConvertError {
    #[error(transparent)]
    Parse(#[from] yaml::YamlError),
    #[error("{0}")]
    Invalid(Finding),
    #[error(transparent)]
    Serialize(#[from] serde_yaml::Error),
}

/// Returns the Butane for a cloud-config, and a line for each part that has no counterpart.
pub(crate) fn convert(text: &str) -> Result<(String, Vec<String>), ConvertError> {
    let (config, findings) = validate::read(text)?;
    if let Some(mistake) = findings.iter().find(|finding| finding.kind == FindingKind::Error) {
        return Err(ConvertError::Invalid(mistake.clone()));
    }
    let tree = CloudConfig::read(text)?.fitted.tree;
    let mut converter = Converter {
        butane: json!({}),
        rest: json!({}),
        notes: findings.iter().map(ToString::to_string).collect(),
    };
    converter.access(&config, &tree);
    for (file, node) in
        config.write_files.iter().zip(tree.get("write_files").map_or(&[][..], Node::elements))
    {
        if has_addresses(node)
            || clean(&file.path).starts_with("/run")
            || clean(&file.path).starts_with("/tmp")
        {
            let why = format!("the file {} is written anew at each boot", file.path);
            converter.keep(&["write_files", "*"], node, &why);
        } else {
            converter.file(file);
        }
    }
    if let Some(coreos) = tree.get("coreos") {
        converter.coreos(&config, coreos);
    }
    if converter.rest != json!({}) {
        let text = format!("#cloud-config\n{}", serde_yaml::to_string(&converter.rest)?);
        converter.text_file(CLOUD_CONFIG, &text, 0o600);
    }
    let yaml =
        serde_yaml::to_string(&Ordered(&converter.butane, Kind::Map(CONFIG), Dialect::Yaml))?;
    let body = yaml.lines().filter(|line| *line != "{}").map(|line| with_octal_mode(line) + "\n");
    Ok((format!("variant: flatcar\nversion: 1.1.0\n{}", body.collect::<String>()), converter.notes))
}

/// Rewrites the key `mode` of a file. Lines of a text are indented further.
fn with_octal_mode(line: &str) -> String {
    let mode = line.strip_prefix("    mode: ").and_then(|mode| mode.parse::<u32>().ok());
    mode.map_or_else(|| line.to_owned(), |mode| format!("    mode: 0{mode:o}"))
}

fn has_addresses(node: &Node) -> bool {
    !substitute(&node.to_json().to_string(), &Addresses::default()).missing.is_empty()
}

/// Converts a node to JSON. Numbers and flags keep their types, unless their spelling would change.
fn typed(node: &Node) -> Value {
    match &node.value {
        yaml::Value::Plain(text) => match resolve(text) {
            Scalar::Bool(flag) if text != "off" => flag.into(),
            Scalar::Integer(number) if number.to_string() == *text => number.into(),
            Scalar::Null
            | Scalar::Bool(_)
            | Scalar::Integer(_)
            | Scalar::Float(_)
            | Scalar::Text => text.as_str().into(),
        },
        yaml::Value::List(list) => list.iter().map(typed).collect(),
        yaml::Value::Map(entries) => {
            entries.iter().map(|entry| (&*entry.key, typed(&entry.node))).collect()
        }
        yaml::Value::Null | yaml::Value::Quoted(_) | yaml::Value::Binary(_) => node.to_json(),
    }
}

struct Converter {
    butane: Value,
    /// The parts that stay a cloud-config.
    rest: Value,
    notes: Vec<String>,
}

impl Converter {
    /// Leaves a node in the cloud-config. A `*` at the end of `keys` makes it an element of a list.
    fn keep(&mut self, keys: &[&str], node: &Node, why: &str) {
        let place =
            keys.iter().filter(|key| **key != "*").fold(&mut self.rest, |map, key| &mut map[key]);
        *place = if keys.ends_with(&["*"]) {
            elements(place).iter().cloned().chain([typed(node)]).collect()
        } else {
            typed(node)
        };
        self.notes.push(format!("line {}: {why}; it stays in {CLOUD_CONFIG}", node.line));
    }

    /// Adds an element. A second one with the same name or path changes the first.
    fn add(&mut self, section: &str, list: &str, element: Value) {
        let mut one = json!({});
        push(&mut one, section, list, element);
        self.butane = merge(self.butane.take(), one);
    }

    fn access(&mut self, config: &CloudConfig, tree: &Node) {
        match tree.get("hostname") {
            Some(node) if has_addresses(node) => {
                self.keep(&["hostname"], node, "the hostname has an address");
            }
            Some(_) => self.text_file("/etc/hostname", &format!("{}\n", config.hostname), 0o644),
            None => {}
        }
        if let Some(node) = tree.get("manage_etc_hosts") {
            self.keep(&["manage_etc_hosts"], node, "`manage_etc_hosts` has no counterpart");
        }
        if !config.ssh_authorized_keys.is_empty() {
            let keys = config.ssh_authorized_keys.clone();
            self.user(&User {
                name: "core".to_owned(),
                ssh_authorized_keys: keys,
                ..User::default()
            });
        }
        for (user, node) in
            config.users.iter().zip(tree.get("users").map_or(&[][..], Node::elements))
        {
            self.user(user);
            if !user.github_users.is_empty() || !user.import_url.is_empty() {
                self.keep(&["users", "*"], node, &format!("keys of {} are downloaded", user.name));
            }
        }
    }

    fn user(&mut self, user: &User) {
        let mut entry = json!({
            "name": user.name, "passwordHash": user.passwd, "gecos": user.gecos, "homeDir": user.homedir,
            "noCreateHome": user.no_create_home, "primaryGroup": user.primary_group, "groups": user.groups,
            "noUserGroup": user.no_user_group, "system": user.system, "noLogInit": user.no_log_init,
            "shell": user.shell, "sshAuthorizedKeys": user.ssh_authorized_keys.iter().collect::<BTreeSet<_>>(),
        });
        // A cloud-config changes no more of a user that exists.
        let is_kept = |key: &str| {
            !["core", "root"].contains(&&*user.name)
                || ["name", "passwordHash", "sshAuthorizedKeys"].contains(&key)
        };
        if let Some(map) = entry.as_object_mut() {
            map.retain(|key, value| is_kept(key) && *value != "" && *value != false);
        }
        self.add("passwd", "users", entry);
    }

    fn text_file(&mut self, path: &str, text: &str, mode: u32) {
        self.file(&WriteFile {
            path: path.to_owned(),
            content: text.into(),
            owner: String::new(),
            mode,
            line: 0,
        });
    }

    fn file(&mut self, file: &WriteFile) {
        let contents = match str::from_utf8(&file.content) {
            Ok(text) => json!({"inline": text}),
            Err(_) => json!({"source": data_url::shortest(&file.content)}),
        };
        let mut entry = json!({"path": clean(&file.path), "mode": file.mode, "overwrite": true, "contents": contents});
        let owners = ["user", "group"].into_iter().zip(file.owner.split(':'));
        for (key, owner) in owners.filter(|(_, owner)| !owner.is_empty()) {
            entry[key] = owner
                .parse::<u32>()
                .map_or_else(|_| json!({"name": owner}), |id| json!({"id": id}));
        }
        let files = elements_mut(&mut self.butane, "/storage/files");
        match files.iter_mut().find(|old| old["path"] == entry["path"]) {
            Some(old) => *old = entry,
            None => drop(push(&mut self.butane, "storage", "files", entry)),
        }
    }

    fn coreos(&mut self, config: &CloudConfig, tree: &Node) {
        let coreos = &config.coreos;
        let sections: Vec<_> = SERVICES
            .iter()
            .map(|(section, _)| *section)
            .chain([
                "tls_secret",
                "former_tls_secret",
                "cluster",
                "join",
                "kubernetes",
                "address",
                "firewall",
            ])
            .filter_map(|key| tree.entry(key))
            .collect();
        let stays = sections.iter().any(|entry| {
            entry.is("tls_secret")
                || entry.is("join")
                || entry.is("etcd")
                || has_addresses(&entry.node)
        });
        if stays {
            for entry in sections {
                let why = format!(
                    "`{}` needs addresses or certificates that each boot finds anew",
                    entry.key
                );
                self.keep(&["coreos", &entry.key], &entry.node, &why);
            }
        } else {
            let all =
                [&coreos.etcd, &coreos.etcd2, &coreos.fleet, &coreos.flannel, &coreos.locksmith];
            for ((_, unit), settings) in SERVICES.into_iter().zip(all) {
                let Some(contents) = outputs::drop_in(settings) else { continue };
                let drop_in = json!({"name": "20-cloudinit.conf", "contents": contents});
                self.add("systemd", "units", json!({"name": unit, "dropins": [drop_in]}));
            }
        }
        let update = outputs::update_conf(b"", &coreos.update).ok().flatten().unwrap_or_default();
        if !update.is_empty() {
            self.text_file("/etc/coreos/update.conf", &String::from_utf8_lossy(&update), 0o644);
        }
        if let Some(text) = outputs::oem_release(&coreos.oem) {
            self.text_file("/etc/oem-release", &text, 0o644);
        }
        if coreos.docker == Some(false) {
            self.text_file(NO_DOCKER, "", 0o644);
        }
        for (path, text) in coreos.extensions.iter().map(Extension::file) {
            self.text_file(&path, &text, 0o600);
        }
        for (unit, node) in
            coreos.units.iter().zip(tree.get("units").map_or(&[][..], Node::elements))
        {
            let name = &unit.name;
            let why = if has_addresses(node)
                || name.contains('/')
                || (stays && SERVICES.iter().any(|(_, service)| service == name))
            {
                format!("{name} needs settings that each boot finds anew")
            } else if !unit.command.is_empty() && (stays || self.rest.get("write_files").is_some())
            {
                format!("{name} must start after the parts that stay")
            } else if !["", "start", "restart"].contains(&&*unit.command) && !unit.mask {
                format!("`command: {}` has no counterpart", unit.command)
            } else {
                self.unit(unit);
                continue;
            };
            self.keep(&["coreos", "units", "*"], node, &why);
        }
    }

    fn unit(&mut self, unit: &Unit) {
        let name = &unit.name;
        if [".network", ".netdev", ".link"].iter().any(|kind| name.ends_with(kind)) {
            let drop_ins = unit
                .drop_ins
                .iter()
                .map(|drop_in| (format!("{name}.d/{}", drop_in.name), &drop_in.content));
            let files = [(name.clone(), &unit.content)].into_iter().chain(drop_ins);
            for (name, text) in files.filter(|(_, text)| !text.is_empty()) {
                self.text_file(&format!("/etc/systemd/network/{name}"), text, 0o644);
            }
            return;
        }
        let drop_ins = unit
            .drop_ins
            .iter()
            .map(|drop_in| json!({"name": drop_in.name, "contents": drop_in.content}));
        let mut entry = json!({"name": name, "dropins": drop_ins.collect::<Value>()});
        let starts = !unit.command.is_empty() && !unit.mask;
        let mut text = unit.content.clone();
        let is_installable = unit_file::parse(&text)
            .is_ok_and(|all| all.iter().any(|setting| setting.section == "Install"));
        if starts && !text.is_empty() && !is_installable {
            text = format!("{}\n\n[Install]\nWantedBy=multi-user.target\n", text.trim_end());
        }
        let given = [
            ("contents", text.into()),
            ("enabled", (starts || unit.enable).into()),
            ("mask", Value::from(unit.mask)),
        ];
        given
            .into_iter()
            .filter(|(_, value)| *value != "" && *value != false)
            .for_each(|(key, value)| entry[key] = value);
        self.add("systemd", "units", entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_starts_after_the_files_that_stay() {
        let text = "#cloud-config\nwrite_files: [{path: /run/a.env}]\n\
            coreos: {units: [{name: a.service, command: start}]}\n";
        let (butane, notes) = convert(text).unwrap();
        assert!(
            !butane.contains("enabled") && notes[1].contains("a.service must start after"),
            "{butane}"
        );
    }
}
